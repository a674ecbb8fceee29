//! Tests `holdfast up`: its control API, and the state that it keeps across restarts.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::launcher::{Load, Process, Site};
use holdfast_tests::{Admin, Client};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::sync::{Mutex, MutexGuard};

use crate::PROGRAM;
use crate::placement_failover::{leader, wait_for_voters};
use crate::placement_scale_out::assert_fails_over;

const MINUTE: Duration = Duration::from_secs(60);

/// `holdfast up` listens only on 127.0.0.1, so another one could take its ports during a restart.
static PORTS: Mutex<()> = Mutex::const_new(());

/// A data directory of `holdfast up`, and the launcher that runs on it.
struct LocalCluster {
    launcher: Option<Process>,
    /// Zero until the launcher has chosen the ports. Restarts use the same ones.
    base_port: u16,
    site: Site,
    _ports: MutexGuard<'static, ()>,
}

impl LocalCluster {
    async fn start(flags: &str) -> Result<Self> {
        let ports = PORTS.lock().await;
        let mut cluster = Self {
            launcher: None,
            base_port: 0,
            site: Site::reserve(Load::Light).await?,
            _ports: ports,
        };
        cluster.up(flags).await?;
        Ok(cluster)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(PROGRAM);
        command.args(line.split(' ')).current_dir(self.site.dir());
        command
    }

    fn read(&self, file: &str) -> Result<String> {
        Ok(fs::read_to_string(self.site.dir().join(file))?)
    }

    async fn up(&mut self, flags: &str) -> Result<()> {
        let line = format!("up --data-dir . --base-port {} {flags}", self.base_port);
        let log = self.site.dir().join("launcher.log");
        fs::write(&log, "")?;
        let launcher = Process::spawn(&mut self.command(&line), &log)?;

        // The launcher exits if the cluster does not become ready.
        while !self.read("launcher.log")?.contains("Ctrl-C stops it") {
            ensure!(launcher.pid().is_some(), self.read("launcher.log")?);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.launcher = Some(launcher);
        let router = reqwest::Url::parse(&self.url("router-1")?)?;
        self.base_port = router.port().context("the router has no port")?;
        Ok(())
    }

    fn down(&mut self) -> Result<()> {
        let launcher = self.launcher.take().context("not running")?;
        launcher.signal(Signal::TERM)?;
        ensure!(launcher.wait()?.success(), self.read("launcher.log")?);
        Ok(())
    }

    fn members(&self) -> Result<Vec<Value>> {
        let mut file: Value = serde_json::from_str(&self.read("cluster.json")?)?;
        Ok(serde_json::from_value(file["members"].take())?)
    }

    fn member(&self, name: &str) -> Result<Value> {
        let member = self.members()?.into_iter().find(|it| it["name"] == name);
        member.with_context(|| format!("no member {name}"))
    }

    fn url(&self, name: &str) -> Result<String> {
        Ok(serde_json::from_value(self.member(name)?["http"].take())?)
    }

    fn stores(&self) -> Result<Vec<Value>> {
        let stores = self
            .members()?
            .into_iter()
            .filter(|it| it["role"] == "store");
        let mut names = Vec::from_iter(stores.map(|mut store| store["name"].take()));
        names.sort_by_key(Value::to_string);
        Ok(names)
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        // Only a graceful shutdown waits for the members, which still write to the directory.
        let _ = self.down();
    }
}

/// Calls the control API through a placement member.
async fn control(admin: &Admin, action: &str, name: &str) -> Result<()> {
    let path = format!("/api/control/{action}");
    let (status, response) = match action {
        "add" => admin.post_json(&path, &json!({"node_id": name})).await?,
        _ => admin.post(&format!("{path}/{name}")).await?,
    };
    ensure!(status < 300, "{action} {name}: {response}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_restarts_without_removed_stores() -> Result<()> {
    let mut cluster = LocalCluster::start("--stores 4").await?;
    let admin = Admin::new(cluster.url("placement-1")?);
    let client = Client::new(cluster.url("router-1")?);
    ensure!(client.put("k", "kept").await?.status == 201);
    let fourth = &cluster.member("store-4")?["id"];
    let path = format!("/v1/stores/{fourth}/decommission?wait=true");
    let (status, store) = admin.post(&path).await?;
    ensure!(status == 200 && store["state"] == "removed", "{store}");

    // The store's directory still exists, and the requested store count still includes it.
    cluster.down()?;
    cluster.up("--stores 4").await?;
    ensure!(cluster.stores()? == ["store-1", "store-2", "store-3"]);

    for action in ["add", "delete", "add"] {
        control(&admin, action, "node5").await?;
    }
    let id = &cluster.member("node5")?["id"];
    let store = admin.get(&format!("/v1/stores/{id}")).await?;
    ensure!(
        store["state"] != "removed",
        "the name still refers to the removed store: {store}"
    );

    // The members of a killed launcher exit too. An unreaped zombie has an empty command line.
    control(&admin, "delete", "store-2").await?;
    let members = cluster.members()?;
    cluster.launcher = None;
    let is_alive = |it: &Value| {
        fs::read(format!("/proc/{}/cmdline", it["pid"])).is_ok_and(|line| !line.is_empty())
    };
    let have_exited = async || Ok(!members.iter().any(is_alive));
    admin
        .wait_until("all members have exited", MINUTE, have_exited)
        .await?;

    cluster.up("--stores 4").await?;
    ensure!(cluster.stores()? == ["node5", "store-1", "store-3"]);
    let read = client.get("k").await?;
    ensure!(read.status == 200 && read.body == b"kept", "{read:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_restarts_with_more_placement_members() -> Result<()> {
    let mut cluster = LocalCluster::start("--placements 1").await?;
    cluster.down()?;
    cluster.up("--placements 3").await?;
    let admin = Admin::new(cluster.url("placement-2")?);
    wait_for_voters(&admin, 3).await?;
    control(&admin, "stop", "placement-1").await?;
    assert_fails_over(&admin, "placement-1", "m").await?;
    control(&admin, "start", "placement-1").await?;

    // A follower handles a control request itself, so it must also audit it.
    let follower = match leader(&admin).await?.as_str() {
        "placement-2" => "placement-3",
        _ => "placement-2",
    };
    control(&Admin::new(cluster.url(follower)?), "add", "node4").await?;
    let is_audited = async || {
        let log = cluster.read(&format!("logs/{follower}.log"))?;
        let parts = ["audit", "/api/control/add", "node4"];
        Ok(log
            .lines()
            .any(|line| parts.iter().all(|part| line.contains(part))))
    };
    admin
        .wait_until("the request is audited", MINUTE, is_audited)
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn existing_cluster_enables_tls_with_the_suggested_ca() -> Result<()> {
    let mut cluster = LocalCluster::start("--stores 1").await?;
    let status = Admin::new(cluster.url("placement-1")?).cluster().await?;
    let id = status["id"].as_str().context("no ID")?;
    cluster.down()?;

    let refused = cluster
        .command("up --tls --data-dir . --base-port 0")
        .output()?;
    let has_hint = str::from_utf8(&refused.stderr)?.contains("--cluster-id");
    ensure!(refused.status.code() == Some(2) && has_hint, "{refused:?}");
    let remedy = format!("cert create-ca --cluster-id {id} --out pki");
    ensure!(cluster.command(&remedy).output()?.status.success());
    cluster.up("--stores 1 --tls").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_admins_add_and_delete_the_stores_of_a_tls_cluster() -> Result<()> {
    let cluster = LocalCluster::start("--tls").await?;
    let ca = cluster.read("pki/ca.pem")?;
    let anonymous = reqwest::Client::builder()
        .add_root_certificate(reqwest::Certificate::from_pem(ca.as_bytes())?)
        .no_proxy()
        .build()?;
    // The launcher's own control port must reject a client that bypasses the placement member.
    let port = cluster.base_port + 9;
    let stop = anonymous.post(format!("https://127.0.0.1:{port}/api/control/stop/store-1"));
    ensure!(stop.send().await?.status() == 403);

    let admin = Admin::with_tls(cluster.url("placement-1")?, &cluster.site.dir().join("pki"))?;
    let issue = "cert create-client --name app --ca pki --out pki";
    ensure!(cluster.command(issue).output()?.status.success());
    // A new store's certificate and key are named after it, so these names would overwrite other
    // files in `pki`.
    for name in ["ca", "admin", "app", "store-1-key"] {
        let error = control(&admin, "add", name).await.err().context(name)?;
        ensure!(error.to_string().contains("is reserved"), "{error}");
    }
    ensure!(cluster.read("pki/ca.pem")? == ca);

    control(&admin, "add", "node4").await?;
    ensure!(cluster.member("node4")?["id"].is_u64(), "did not register");
    control(&admin, "delete", "node4").await
}
