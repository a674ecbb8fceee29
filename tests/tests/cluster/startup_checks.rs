//! Tests that members refuse to start with a wiped or foreign data directory or a second bootstrap,
//! and tests offline verification.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use holdfast_tests::{Cluster, ClusterOptions};

use crate::start_cluster;

/// Runs a member that must fail to start and returns its stderr.
pub(crate) fn run_expecting_failure(command: &mut Command) -> anyhow::Result<String> {
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let deadline = Instant::now() + Duration::from_secs(20);
    while child.try_wait()?.is_none() {
        if Instant::now() > deadline {
            child.kill()?;
            anyhow::bail!("process did not exit: {command:?}");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    let output = child.wait_with_output()?;
    ensure!(
        !output.status.success(),
        "process exited successfully, expected a failure"
    );
    Ok(String::from_utf8_lossy(&output.stderr).into_owned())
}

fn store_command(cluster: &Cluster, name: &str, dir: &Path) -> Command {
    let mut command = Command::new(cluster.program());
    command.args([
        "store",
        "--name",
        name,
        "--http",
        "127.0.0.1:0",
        "--rpc",
        "127.0.0.1:0",
        "--placement",
        &cluster.placement_rpc(),
    ]);
    command.arg("--data-dir").arg(dir);
    command
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_store_takes_over_a_name_only_once_the_old_store_has_stopped() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(1, 3, 1)).await?;
    let empty = tempfile::tempdir()?;
    let stderr = run_expecting_failure(&mut store_command(&cluster, "store-3", empty.path()))?;
    ensure!(stderr.contains("stop it"), "{stderr}");

    cluster.stop_member("store-3").await?;
    let dir = cluster.member("store-3")?.data_dir;
    std::fs::remove_dir_all(dir.context("store has no data directory")?)?;
    cluster.start_member("store-3").await?;
    let admin = cluster.admin();

    // The empty store registers under the next ID, which is 4.
    let is_rebuilt = async || Ok(admin.range_of("k").await?.voters().contains(&4));
    admin
        .wait_until("the store is rebuilt", Duration::from_secs(60), is_rebuilt)
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_verify_checks_a_stopped_store() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    for row in 0..20 {
        ensure!(cluster.client().put(&format!("k{row}"), "v").await?.status == 201);
    }
    let dir = cluster
        .member("server-1")?
        .data_dir
        .context("member has no data directory")?;
    let verify = || {
        let mut command = Command::new(cluster.program());
        command
            .args(["store", "verify", "-o", "json", "--data-dir"])
            .arg(&dir)
            .output()
    };

    // Exit code 5 means unavailable, and 7 means corrupt.
    let running = verify()?;
    ensure!(
        running.status.code() == Some(5),
        "verify must reject a running store: {running:?}"
    );
    cluster.stop_member("server-1").await?;
    let healthy = verify()?;
    let report: serde_json::Value = serde_json::from_slice(&healthy.stdout)?;
    ensure!(
        healthy.status.success() && report["records"] == 20 && report["corrupt"] == 0,
        "{healthy:?}"
    );

    // Damage the Raft log's database by taking away fjall's version file.
    let marker = dir.join("raft").join("version");
    std::fs::rename(&marker, dir.join("version"))?;
    let corrupt = verify()?;
    let report: serde_json::Value = serde_json::from_slice(&corrupt.stdout)?;
    ensure!(
        corrupt.status.code() == Some(7) && report["corrupt"] == 1 && report["records"] == 20,
        "{corrupt:?}"
    );
    let stderr = String::from_utf8_lossy(&corrupt.stderr);
    ensure!(
        stderr.contains("version marker"),
        "error does not name the corrupt file: {stderr}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_of_another_cluster_is_rejected() -> anyhow::Result<()> {
    let foreign = tempfile::tempdir()?;
    {
        let other = start_cluster(ClusterOptions::servers(1)).await?;
        let dir = other
            .member("server-1")?
            .data_dir
            .context("store has no data directory")?;
        other.down().await?;
        // Move the directory instead of copying it, because a copy would be rejected for being a
        // copy.
        std::fs::rename(dir, foreign.path().join("store"))?;
    }
    let cluster = start_cluster(ClusterOptions::servers(1)).await?;
    let stderr = run_expecting_failure(&mut store_command(
        &cluster,
        "server-1",
        &foreign.path().join("store"),
    ))?;
    ensure!(
        stderr.contains("belongs to cluster"),
        "error does not give the reason: {stderr}"
    );

    cluster.add_store("new").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_bootstrap_is_rejected() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::separate(1, 1, 1)).await?;
    cluster.stop_member("placement-1").await?;
    let stderr = run_expecting_failure(cluster.command("placement-1")?.arg("--bootstrap"))?;
    ensure!(
        stderr.contains("bootstrap"),
        "error does not give the reason: {stderr}"
    );

    // The rejected bootstrap must not have replaced the cluster: after a normal restart, the old
    // store still serves.
    cluster.start_member("placement-1").await?;
    ensure!(
        cluster.client().put("k", "v").await?.status == 201,
        "the original cluster must keep serving"
    );
    Ok(())
}
