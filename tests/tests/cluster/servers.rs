//! Tests how servers found, join and rejoin a cluster. Each refusal is followed by its remedy.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::metrics::exposition::Exposition;
use holdfast_tests::metrics::role_metrics;
use holdfast_tests::{Admin, Client};
use reqwest::Method;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::PROGRAM;
use crate::plaintext::KillOnDrop;
use crate::startup_checks::run_expecting_failure;

const MINUTE: Duration = Duration::from_secs(60);

/// Numbered hosts, each with its own loopback address and data directory.
struct Hosts {
    root: TempDir,
    subnet: [u8; 2],
}

impl Hosts {
    fn new() -> anyhow::Result<Self> {
        let (root, subnet) = (tempfile::tempdir()?, rand::random());
        Ok(Self { root, subnet })
    }

    fn ip(&self, host: u8) -> String {
        format!("127.{}.{}.{host}", self.subnet[0], self.subnet[1])
    }

    fn dir(&self, host: u8) -> PathBuf {
        self.root.path().join(host.to_string())
    }

    fn command(&self, host: u8, name: &str, join: &[u8]) -> Command {
        let mut command = Command::new(PROGRAM);
        command.args(["server", "--name", name, "--base-port", "7300"]);
        command.args(["--listen", &self.ip(host), "--data-dir"]);
        command.arg(self.dir(host)).stderr(Stdio::null());
        command.args(
            join.iter()
                .map(|it| format!("--join={}:7300", self.ip(*it))),
        );
        command
    }

    fn spawn(&self, host: u8, name: &str, join: &[u8]) -> anyhow::Result<KillOnDrop> {
        Ok(KillOnDrop(self.command(host, name, join).spawn()?))
    }

    /// Starts a server and waits until it is ready.
    async fn start(&self, host: u8, name: &str, join: &[u8]) -> anyhow::Result<KillOnDrop> {
        let (process, client) = (self.spawn(host, name, join)?, self.client(host));
        let is_ready = async || {
            let response = client.send(client.request(Method::GET, "/ready")).await;
            Ok(response.is_ok_and(|response| response.status == 200))
        };
        let what = format!("{name} is ready on host {host}");
        self.admin(host).wait_until(&what, MINUTE, is_ready).await?;
        Ok(process)
    }

    fn expect_refusal(&self, host: u8, name: &str, join: &[u8], text: &str) -> anyhow::Result<()> {
        let stderr = run_expecting_failure(&mut self.command(host, name, join))?;
        ensure!(stderr.contains(text), "{stderr}");
        Ok(())
    }

    fn client(&self, host: u8) -> Client {
        Client::new(format!("http://{}:7300", self.ip(host)))
    }

    fn admin(&self, host: u8) -> Admin {
        Admin::new(format!("http://{}:7310", self.ip(host)))
    }

    /// Waits until `/v1/cluster` satisfies `check`.
    async fn wait_for(&self, host: u8, check: impl Fn(&Value) -> bool) -> anyhow::Result<()> {
        let admin = self.admin(host);
        let holds = async || Ok(admin.cluster().await.is_ok_and(|cluster| check(&cluster)));
        let result = admin
            .wait_until("the cluster has changed", MINUTE, holds)
            .await;
        result.context(format!("{:?}", admin.cluster().await))
    }
}

fn member<'a>(cluster: &'a Value, name: &str) -> &'a Value {
    let mut members = cluster["members"].as_array().into_iter().flatten();
    members
        .find(|it| it["name"] == name)
        .unwrap_or(&Value::Null)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_server_is_ready_only_once_another_may_fail() -> anyhow::Result<()> {
    let hosts = Hosts::new()?;
    let first = hosts.start(1, "a", &[]).await?;
    ensure!(hosts.client(1).put("k", "v").await?.status == 201);
    let second = hosts.start(2, "b", &[1]).await?;
    hosts.expect_refusal(3, "b", &[1], "use another name")?;
    fs::remove_dir_all(hosts.dir(3))?;
    let _third = hosts.start(3, "c", &[2]).await?;

    drop(first);
    fs::rename(hosts.dir(1), hosts.dir(4))?;
    let _first = hosts.start(1, "a", &[2]).await?;
    drop(second);
    hosts
        .wait_for(1, |cluster| member(cluster, "a")["id"] == 101)
        .await?;
    holdfast_tests::liveness::wait_writable(&[hosts.client(1).url().to_owned()]).await?;
    ensure!(hosts.client(1).get("k").await?.body == b"v");

    // The old disk turns up again.
    hosts.expect_refusal(4, "a", &[], "empty")?;
    fs::remove_dir_all(hosts.dir(4))?;
    hosts.start(4, "d", &[1]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_of_a_server_keep_its_roles_apart() -> anyhow::Result<()> {
    let hosts = Hosts::new()?;
    let (_server, client) = (hosts.start(1, "a", &[]).await?, hosts.client(1));
    let response = client.request(Method::GET, "/metrics").send().await?;
    let text = response.text().await?;
    let differences = Exposition::parse(&text).differences(&role_metrics("server"));
    ensure!(differences.is_empty(), "{differences:#?}");

    for series in [
        r#"role="server",name="a"}"#,
        r#"wal_fsync_seconds_count{role="placement"}"#,
        r#"wal_fsync_seconds_count{role="store"}"#,
    ] {
        let is_recorded = |line: &str| line.contains(series) && !line.ends_with(" 0");
        ensure!(text.lines().any(is_recorded), "{series}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_a_range_needs_is_not_replaced() -> anyhow::Result<()> {
    let hosts = Hosts::new()?;
    let _first = hosts.start(1, "a", &[]).await?;
    let second = hosts.start(2, "b", &[1]).await?;
    drop(second);
    fs::rename(hosts.dir(2), hosts.dir(3))?;
    hosts.expect_refusal(2, "b", &[1], "restore its data directory")?;

    fs::remove_dir_all(hosts.dir(2))?;
    fs::rename(hosts.dir(3), hosts.dir(2))?;
    let _second = hosts.start(2, "b", &[1]).await?;
    let admin = hosts.admin(1);
    ensure!(member(&admin.cluster().await?, "b")["id"] == 2);
    ensure!(admin.store_names().await?.len() == 2);

    // A member that is removed without its store rejoins.
    admin
        .post_json("/v1/placement/remove", &json!({"name": "b"}))
        .await?;
    hosts
        .wait_for(2, |cluster| member(cluster, "b")["id"] == 102)
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_without_placement_data_adopts_its_store() -> anyhow::Result<()> {
    let hosts = Hosts::new()?;
    let server = hosts.start(1, "a", &[]).await?;
    ensure!(hosts.client(1).put("k", "v").await?.status == 201);
    let cluster = hosts.admin(1).cluster().await?;
    drop(server);
    fs::remove_dir_all(hosts.dir(1).join("placement"))?;
    hosts.expect_refusal(1, "a", &[], "unsafe-recovery.md")?;

    let adopt = ["--adopt", cluster["id"].as_str().context("no ID")?];
    let _server = KillOnDrop(hosts.command(1, "a", &[]).args(adopt).spawn()?);
    hosts
        .wait_for(1, |cluster| cluster["health"] == "degraded")
        .await?;
    holdfast_tests::liveness::wait_writable(&[hosts.client(1).url().to_owned()]).await?;
    ensure!(hosts.client(1).get("k").await?.body == b"v");
    Ok(())
}
