//! A local Holdfast cluster started with `holdfast up`.
//!
//! The baseline may be an older release. This module therefore reads only the JSON fields that it
//! needs, and not the current types of the admin API.

use std::fs;
use std::process::Command;

use anyhow::{Context, ensure};
use holdfast_bench::{Key, KeySpace};
use reqwest::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::supervisor::{SETUP_TIMEOUT, Supervisor};
use crate::usage::Servers;

/// Maximum number of split keys per request.
const SPLIT_BATCH_SIZE: usize = 250;

/// A running cluster.
pub(crate) struct HoldfastCluster<'a> {
    supervisor: &'a Supervisor,
    http: reqwest::Client,
    members: Vec<Member>,
}

/// A member in the launcher's `cluster.json`.
#[derive(Deserialize)]
struct Member {
    role: String,
    http: String,
    pid: u32,
}

#[derive(Deserialize)]
struct Range {
    state: String,
}

impl<'a> HoldfastCluster<'a> {
    /// Starts the launcher and waits until the router is ready. The data directory is placed in the
    /// scratch directory, not in the launcher's temporary one, because it must be on the same disk
    /// as the reference system and it holds the member list.
    pub(crate) async fn start(
        name: &str,
        supervisor: &'a Supervisor,
        mut command: Command,
        base_port: u16,
    ) -> anyhow::Result<Self> {
        let data_dir = supervisor.scratch().join(name);
        command.args(["up", "--base-port", &base_port.to_string()]);
        command.arg("--data-dir").arg(&data_dir);
        supervisor.spawn(&format!("{name}-up"), &mut command)?;

        // The launcher starts the router last, so a list that has the router is complete.
        let connect = async || {
            let file = fs::read(data_dir.join("cluster.json")).context("no cluster.json")?;
            let http = reqwest::Client::builder().no_proxy().timeout(SETUP_TIMEOUT);
            let cluster = Self {
                supervisor,
                http: http.build()?,
                members: parse_list(&file, "members")?,
            };
            let ready = format!("{}/ready", cluster.url("router")?);
            cluster.http.get(ready).send().await?.error_for_status()?;
            Ok(cluster)
        };
        supervisor.retry(connect).await
    }

    /// Returns the URL of the first member with this role.
    pub(crate) fn url(&self, role: &str) -> anyhow::Result<&str> {
        let member = self.members.iter().find(|member| member.role == role);
        Ok(&member
            .with_context(|| format!("no {role} is running"))?
            .http)
    }

    pub(crate) fn servers(&self) -> Servers {
        let stores = self.members.iter().filter(|member| member.role == "store");
        Servers {
            pids: self.members.iter().map(|member| member.pid).collect(),
            replica_urls: stores.map(|store| store.http.clone()).collect(),
            entries_metric: "holdfast_wal_group_commit_entries_sum",
        }
    }

    /// Applies `config` and splits the key space evenly. The schedulers place the leaders.
    pub(crate) async fn prepare(&self, config: Option<Value>, ranges: u32) -> anyhow::Result<()> {
        if config.is_some() {
            self.send(Method::PATCH, "/v1/config", config).await?;
        }

        // Wait for full replication first, because a split inherits the parent's replicas.
        self.healthy_ranges(1).await?;
        let split_keys = KeySpace::new(1).split_points(ranges);
        for batch in split_keys.chunks(SPLIT_BATCH_SIZE) {
            let body = json!({"keys": Vec::from_iter(batch.iter().map(Key::as_str))});
            self.send(Method::POST, "/v1/ranges/split?wait=true", Some(body))
                .await?;
        }
        self.healthy_ranges(ranges).await.map(drop)
    }

    /// Waits until there are at least `min_count` ranges, each with a leader and all replicas.
    /// Returns their number.
    pub(crate) async fn healthy_ranges(&self, min_count: u32) -> anyhow::Result<usize> {
        let check = async || {
            let ranges: Vec<Range> = self.list("/v1/ranges?limit=1000").await?;
            let healthy = ranges.iter().filter(|range| range.state == "ok").count();
            let needed = ranges.len().max(min_count as usize);
            ensure!(
                healthy == needed,
                "{healthy} of {needed} ranges are healthy"
            );
            Ok(healthy)
        };
        self.supervisor.retry(check).await
    }

    async fn list<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<Vec<T>> {
        let response = self.send(Method::GET, path, None).await?;
        parse_list(response.as_bytes(), "items").with_context(|| format!("GET {path}"))
    }

    /// Calls the admin API, with retries, because a new cluster may reject a change at first.
    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> anyhow::Result<String> {
        let url = format!("{}{path}", self.url("placement")?);
        let attempt = async || {
            let mut request = self.http.request(method.clone(), &url);
            if let Some(body) = &body {
                request = request.json(body);
            }
            let response = request.send().await?;
            let (status, text) = (response.status(), response.text().await?);
            ensure!(status.is_success(), "{method} {path}: {status} {text}");
            Ok(text)
        };
        self.supervisor.retry(attempt).await
    }
}

/// Parses the array in one field of a JSON object.
fn parse_list<T: DeserializeOwned>(json: &[u8], field: &str) -> anyhow::Result<Vec<T>> {
    let object: Value = serde_json::from_slice(json)?;
    Ok(Vec::deserialize(&object[field])?)
}
