//! What whoever looks after a cluster is told.

use std::fs::File;
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::{Cluster, Options};

use crate::cluster;

/// An admin command, with what it said.
fn admin(cluster: &Cluster, words: &[&str], token: &str) -> anyhow::Result<Output> {
    let placement = cluster.member("placement-1")?.http;
    let mut command = Command::new(cluster.program());
    command.args(words).args(["--placement", &placement]);
    Ok(command.env("HOLDFAST_TOKEN", token).output()?)
}

fn text(said: &[u8]) -> String {
    String::from_utf8_lossy(said).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_refuses_writes_is_critical_and_says_where() -> anyhow::Result<()> {
    let cluster = cluster(Options {
        stores: 1,
        environment: &[("HOLDFAST_STORE_DISK_SOFT_LIMIT_BYTES", "4294967296")],
        ..Options::default()
    })
    .await?;
    let alone = admin(&cluster, &["status"], "")?;
    let said = text(&alone.stdout);
    ensure!(
        alone.status.success() && said.contains(": degraded") && said.contains("there are stores for 1"),
        "{alone:?}"
    );

    let store = cluster.member("store-1")?;
    let ballast = store.data_dir.context("a directory")?.join("ballast");
    // Its length counts; on the disk there is nothing of it.
    File::create(ballast)?.set_len(5 << 30)?;
    let is_critical = async || Ok(cluster.admin().cluster().await?["health"] == "critical");
    cluster
        .admin()
        .until("the driver has heard of it", Duration::from_secs(30), is_critical)
        .await?;
    ensure!(cluster.client().put("k", "v").await?.status == 507);
    let full = admin(&cluster, &["status"], "")?;
    ensure!(
        full.status.code() == Some(8) && full.stderr.is_empty(),
        "{full:?}"
    );
    ensure!(
        text(&full.stdout).contains("refused for want of room by store 1 (store-1)"),
        "{full:?}"
    );
    // Alerts go by this.
    let no_room = "holdfast_store_capacity_bytes{kind=\"available\"} 0";
    cluster.await_metric("store-1", no_room).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_makes_the_first_token_is_told_that_it_closes_the_cluster() -> anyhow::Result<()> {
    let cluster = cluster(Options {
        stores: 1,
        ..Options::default()
    })
    .await?;
    let create = |name, token: &str| {
        let words = ["token", "create", "--role", "admin", "--name", name];
        admin(&cluster, &words, token)
    };
    let hint = "holdfast token require off";
    let first = create("root", "")?;
    let token = text(&first.stdout);
    ensure!(
        token.starts_with("hf_") && token.lines().count() == 1 && text(&first.stderr).contains(hint),
        "{first:?}"
    );
    let second = create("other", token.trim())?;
    ensure!(
        second.status.success() && !text(&second.stderr).contains(hint),
        "{second:?}"
    );
    Ok(())
}
