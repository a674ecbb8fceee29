//! Tests the status output and hints that the CLI shows to operators.

use std::fs::File;
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::{Cluster, ClusterOptions};
use serde_json::json;

use crate::start_cluster;

/// Runs an admin command and returns its output.
fn run_admin(cluster: &Cluster, args: &[&str], token: &str) -> anyhow::Result<Output> {
    let placement = cluster.member("placement-1")?.http;
    let mut command = Command::new(cluster.program());
    command.args(args).args(["--placement", &placement]);
    Ok(command.env("HOLDFAST_TOKEN", token).output()?)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Waits until the cluster has this health, with a reason that contains `reason`.
async fn await_health(cluster: &Cluster, health: &str, reason: &str) -> anyhow::Result<()> {
    let admin = cluster.admin();
    let matches = async || {
        let status = admin.cluster().await.unwrap_or_default();
        Ok(status["health"] == health && status["reasons"].to_string().contains(reason))
    };
    let description = format!("health is {health} ({reason})");
    admin
        .wait_until(&description, Duration::from_secs(60), matches)
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_tracks_routers_and_stopping_stores() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(1, 1, 2)).await?;
    let admin = cluster.admin();
    // With these timeouts, only the store's own report can reveal that it has stopped.
    let settings = json!({
        "replication_factor": 1,
        "store_suspect_after_ms": 500_000,
        "store_down_after_ms": 600_000,
    });
    admin.configure(settings).await?;
    await_health(&cluster, "ok", "").await?;
    admin.get("/router/v1/kv").await?;

    // A dead router must be reported even by a placement member that has restarted since, until an
    // admin removes it.
    let address = cluster.member("router-2")?.http.replace("http://", "");
    cluster.kill("router-2")?;
    cluster.kill("placement-1")?;
    cluster.start_member("placement-1").await?;
    await_health(&cluster, "degraded", &format!("router {address} is down")).await?;
    let removed = run_admin(&cluster, &["router", "remove", &address], "")?;
    ensure!(removed.status.success(), "{removed:?}");
    await_health(&cluster, "ok", "").await?;

    cluster.stop_member("store-1").await?;
    await_health(&cluster, "critical", "store-1 is not responding").await?;
    await_health(&cluster, "critical", "the sequencer is unreachable").await?;
    cluster.start_member("store-1").await?;
    await_health(&cluster, "ok", "").await?;

    // A router that shuts down gracefully leaves the list, and it was the last one.
    cluster.stop_member("router-1").await?;
    await_health(&cluster, "critical", "no router").await?;
    ensure!(admin.cluster().await?["routers"] == json!([]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_makes_status_critical_and_names_the_store() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions {
        stores: 1,
        environment: &[("HOLDFAST_SERVER_DISK_SOFT_LIMIT_BYTES", "4294967296")],
        ..ClusterOptions::default()
    })
    .await?;

    // The only store may use 4 GiB. Before it is full, the only problem is the lack of replicas.
    let degraded = run_admin(&cluster, &["status"], "")?;
    let stdout = text(&degraded.stdout);
    ensure!(
        degraded.status.success()
            && stdout.contains(": degraded")
            && stdout.contains("no redundancy"),
        "{degraded:?}"
    );

    let store = cluster.member("store-1")?;
    let ballast = store
        .data_dir
        .context("member has no data directory")?
        .join("ballast");
    // A sparse file counts toward the limit by its length but uses no disk space.
    File::create(ballast)?.set_len(5 << 30)?;
    let is_critical = async || Ok(cluster.admin().cluster().await?["health"] == "critical");
    cluster
        .admin()
        .wait_until(
            "the placement driver reports critical health",
            Duration::from_secs(30),
            is_critical,
        )
        .await?;
    ensure!(cluster.client().put("k", "v").await?.status == 507);

    // Exit code 8 means that health is critical.
    let full = run_admin(&cluster, &["status"], "")?;
    ensure!(
        full.status.code() == Some(8) && full.stderr.is_empty(),
        "{full:?}"
    );
    ensure!(
        text(&full.stdout).contains("rejected because the disk is full on store server-1"),
        "{full:?}"
    );
    // Alerts rely on this metric.
    let no_free_space = "holdfast_store_capacity_bytes{kind=\"available\"} 0";
    cluster.await_metric("store-1", no_free_space).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_token_warns_that_authentication_is_now_required() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    let create = |name, token: &str| {
        let args = ["token", "create", "--role", "admin", "--name", name];
        run_admin(&cluster, &args, token)
    };
    let hint = "holdfast token require off";
    let first = create("root", "")?;
    let token = text(&first.stdout);
    ensure!(
        token.starts_with("hf_")
            && token.lines().count() == 1
            && text(&first.stderr).contains(hint),
        "{first:?}"
    );
    let second = create("other", token.trim())?;
    ensure!(
        second.status.success() && !text(&second.stderr).contains(hint),
        "{second:?}"
    );
    ensure!(!run_admin(&cluster, &["status"], "")?.status.success());
    run_admin(&cluster, &["token", "require", "off"], token.trim())?;
    ensure!(run_admin(&cluster, &["status"], "")?.status.success());
    Ok(())
}
