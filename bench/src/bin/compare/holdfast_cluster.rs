//! A local Holdfast cluster: three servers, or the separate processes of `holdfast up`.
//!
//! The baseline may be an older release. This module therefore reads only the JSON fields that it
//! needs, and not the current types of the admin API.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::process::Command;

use anyhow::{Context, ensure};
use holdfast_bench::KeySpace;
use reqwest::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::supervisor::{SETUP_TIMEOUT, Supervisor};
use crate::usage::Servers;

/// The offsets of the servers' base ports. A server uses two adjacent ports for RPC.
const SERVER_OFFSETS: [u16; 3] = [0, 2, 4];

/// A running cluster.
pub(crate) struct HoldfastCluster<'a> {
    supervisor: &'a Supervisor,
    http: reqwest::Client,
    members: Vec<Member>,
}

/// One role of a process, as in the launcher's `cluster.json`.
#[derive(Clone, Deserialize)]
struct Member {
    name: String,
    role: String,
    http: String,
    pid: u32,
}

#[derive(Deserialize)]
struct Range {
    state: String,
    leader_store: Option<u64>,
}

#[derive(Deserialize)]
struct Store {
    id: u64,
    name: String,
}

impl<'a> HoldfastCluster<'a> {
    /// Starts three servers and waits until they are ready. A `base_port` of 0 selects free ports.
    pub(crate) async fn start_servers(
        name: &str,
        supervisor: &'a Supervisor,
        command: impl Fn() -> Command,
        base_port: u16,
    ) -> anyhow::Result<Self> {
        let base_port = if base_port == 0 {
            free_base_port()?
        } else {
            base_port
        };
        let ports = SERVER_OFFSETS.map(|offset| base_port + offset);
        let initial_cluster = ports.map(|port| format!("127.0.0.1:{port}")).join(",");

        let mut members = Vec::new();
        for (port, number) in ports.into_iter().zip(1..) {
            let name = format!("{name}-{number}");
            let mut command = command();
            command.args(["server", "--name", &name, "--base-port", &port.to_string()]);
            command.args(["--initial-cluster", &initial_cluster]);
            command
                .arg("--data-dir")
                .arg(supervisor.scratch().join(&name));
            let pid = supervisor.spawn(&name, &mut command)?;
            for (role, offset) in [("router", 0), ("placement", 10), ("store", 20)] {
                members.push(Member {
                    name: name.clone(),
                    role: role.to_owned(),
                    http: format!("http://127.0.0.1:{}", port + offset),
                    pid,
                });
            }
        }
        supervisor
            .retry(|| Self::connect(supervisor, members.clone()))
            .await
    }

    /// Starts the launcher and waits until the router is ready. The data directory is placed in the
    /// scratch directory, not in the launcher's temporary one, because it must be on the same disk
    /// as the reference system and it holds the member list.
    pub(crate) async fn start_separate(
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
            Self::connect(supervisor, parse_list(&file, "members")?).await
        };
        supervisor.retry(connect).await
    }

    /// Fails unless there is a router, and all routers are ready.
    async fn connect(supervisor: &'a Supervisor, members: Vec<Member>) -> anyhow::Result<Self> {
        let http = reqwest::Client::builder().no_proxy().timeout(SETUP_TIMEOUT);
        let cluster = Self {
            supervisor,
            http: http.build()?,
            members,
        };
        cluster.url("router")?;
        for url in cluster.urls("router") {
            let response = cluster.http.get(format!("{url}/ready")).send().await?;
            response.error_for_status()?;
        }
        Ok(cluster)
    }

    /// Returns the URLs of the members with this role.
    pub(crate) fn urls(&self, role: &str) -> Vec<String> {
        let members = self.members.iter().filter(|member| member.role == role);
        members.map(|member| member.http.clone()).collect()
    }

    fn url(&self, role: &str) -> anyhow::Result<String> {
        let first = self.urls(role).into_iter().next();
        first.with_context(|| format!("no {role} is running"))
    }

    /// Returns the URL of the server that leads the most ranges, or of the separate router.
    pub(crate) async fn leader_url(&self) -> anyhow::Result<String> {
        let ranges: Vec<Range> = self.list("/v1/ranges?limit=1000").await?;
        let stores: Vec<Store> = self.list("/v1/stores").await?;
        let led_by = |router: &&Member| {
            let id = stores.iter().find(|store| store.name == router.name)?.id;
            Some(
                ranges
                    .iter()
                    .filter(|it| it.leader_store == Some(id))
                    .count(),
            )
        };
        let routers = self.members.iter().filter(|member| member.role == "router");
        Ok(routers
            .max_by_key(led_by)
            .context("no router")?
            .http
            .clone())
    }

    pub(crate) fn servers(&self) -> Servers {
        // The roles of a server are adjacent, and its process must count once.
        let mut pids = Vec::from_iter(self.members.iter().map(|member| member.pid));
        pids.dedup();
        Servers {
            pids,
            replica_urls: self.urls("store"),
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
        for key in split_keys {
            let body = json!({"key": key.as_str()});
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
            let status = response.status();
            let text = response.text().await?;
            ensure!(status.is_success(), "{method} {path}: {status} {text}");
            Ok(text)
        };
        self.supervisor.retry(attempt).await
    }
}

/// Returns the first of 100 free ports, below those that the OS gives to outgoing connections.
fn free_base_port() -> anyhow::Result<u16> {
    let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    (0..100)
        .map(|_| 100 * rand::random_range(100..320u16))
        .find(|base| (*base..base + 100).all(is_free))
        .context("no free ports; pass --base-port")
}

/// Parses the array in one field of a JSON object.
fn parse_list<T: DeserializeOwned>(json: &[u8], field: &str) -> anyhow::Result<Vec<T>> {
    let object: Value = serde_json::from_slice(json)?;
    Ok(Vec::deserialize(&object[field])?)
}
