//! Tests `holdfast backup create` across compactions, and the endpoints that it uses.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::TryStreamExt;
use holdfast_client::{Client, Scan};
use holdfast_tests::{Cluster, ClusterOptions};
use reqwest::Method;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::{PROGRAM, start_cluster};

const TIMEOUT: Duration = Duration::from_secs(60);

fn command(cluster: &Cluster, args: &str) -> Result<Command> {
    let mut command = Command::new(PROGRAM);
    command
        .arg("backup")
        .args(args.split(' '))
        .arg(cluster.dir().join("backup"))
        .env("HOLDFAST_ROUTER", cluster.member("router-1")?.http)
        .env("HOLDFAST_PLACEMENT", cluster.member("placement-1")?.http)
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    Ok(command)
}

/// Runs a command, checks its exit code, and returns stdout followed by stderr.
async fn backup(cluster: &Cluster, args: &str, code: i32) -> Result<String> {
    let output = command(cluster, args)?.output().await?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.code() == Some(code), "{args}: {text}");
    Ok(text)
}

/// Requests compaction of all history. Returns true unless a hold prevents it.
async fn compact(cluster: &Cluster, client: &Client) -> Result<bool> {
    let (http, revision) = (cluster.client(), client.revision().await?.current);
    let request = http.request(Method::POST, "/v3/kv/compaction");
    ensure!(
        http.send(request.json(&json!({"revision": revision})))
            .await?
            .status
            == 200
    );
    Ok(client.revision().await?.compact == revision)
}

async fn status(cluster: &Cluster) -> Result<Value> {
    Ok(cluster.admin().cluster().await?["backup"].take())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_continues_across_compactions() -> Result<()> {
    let cluster = &start_cluster(ClusterOptions {
        stores: 1,
        ..ClusterOptions::default()
    })
    .await?;
    let client = &Client::new(&cluster.member("router-1")?.http)?;
    for key in ["k/changed", "k/deleted", "k/same"] {
        client.put(key, "1").await?;
    }
    backup(cluster, "ls", 3).await?;
    ensure!(status(cluster).await?.is_null());
    ensure!(
        backup(cluster, "create", 0)
            .await?
            .starts_with("full backup")
    );

    client.put("k/changed", "2").await?;
    let skipped = client.revision().await?.current;
    client.delete("k/deleted").await?;
    client.put("k/new", "2").await?;
    ensure!(compact(cluster, client).await?, "the hold was not released");
    let text = backup(cluster, "create", 0).await?;
    ensure!(
        text.starts_with("differential") && text.contains(": 3 rows"),
        "{text}"
    );
    backup(
        cluster,
        &format!("restore --prefix k/ --to-revision {skipped}"),
        4,
    )
    .await?;

    let mut killed = follow(cluster).await?;
    backup(cluster, "create", 4).await?;
    killed.kill().await?;
    client.put("k/new", "3").await?;
    ensure!(
        !compact(cluster, client).await?,
        "the hold ended with the process"
    );
    ensure!(
        backup(cluster, "create", 0)
            .await?
            .starts_with("incremental")
    );

    let mut stopped = follow(cluster).await?;
    client.put("k/last", "4").await?;
    let pid = stopped.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    kill_process(pid.context("the backup has exited")?, Signal::TERM)?;
    ensure!(stopped.wait().await?.success());
    ensure!(status(cluster).await?["continuous"] == false);
    restore_undoes_deletes(cluster, client).await?;

    backup(cluster, "create --full", 0).await?;
    backup(cluster, "prune --keep 1", 0).await?;
    let text = backup(cluster, "verify", 0).await?;
    ensure!(
        text.contains("full") && !text.contains("differential"),
        "{text}"
    );
    restore_undoes_deletes(cluster, client).await?;
    cluster.assert_no_errors()
}

/// Starts a continuous backup whose next increment is its last.
async fn follow(cluster: &Cluster) -> Result<tokio::process::Child> {
    let child = command(cluster, "create --follow --interval 1h")?.spawn()?;
    let is_following = async || Ok(status(cluster).await?["continuous"] == true);
    cluster
        .admin()
        .wait_until("the backup is continuous", TIMEOUT, is_following)
        .await?;
    cluster
        .await_metric("placement-1", "holdfast_placement_backup_continuous 1")
        .await?;
    Ok(child)
}

async fn restore_undoes_deletes(cluster: &Cluster, client: &Client) -> Result<()> {
    let rows = || {
        let rows = client
            .scan(Scan::all())
            .map_ok(|row| (row.key, row.record.value));
        rows.try_collect::<Vec<_>>()
    };
    let before = rows().await?;
    for (key, _) in &before {
        client.delete(key).await?;
    }
    backup(cluster, "restore --prefix k/", 0).await?;
    assert_eq!(rows().await?, before);
    Ok(())
}
