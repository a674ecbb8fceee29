//! Tests that idle ranges hibernate, and that they wake and accept writes again after the store
//! with the most leaders is killed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::ensure;
use holdfast_tests::{Cluster, ClusterOptions, MemberRole};

use crate::locks::Process;
use crate::start_cluster;

/// Number of ranges in addition to the first.
const SPLITS: usize = 30;

const MINUTE: Duration = Duration::from_secs(60);

/// Maximum time to retry a write after a store is killed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);

fn keys() -> Vec<String> {
    (0..SPLITS).map(|number| format!("k{number:03}")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hibernated_ranges_accept_writes_after_a_leader_crash() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::default().heavy()).await?;
    cluster.admin().disable_schedulers().await?;
    let split = format!("range split --key {}", keys().join(" --key "));
    Process::start(&cluster, &split, &[])?
        .expect_exit(0)
        .await?;
    cluster
        .admin()
        .wait_until("the ranges are split", MINUTE, async || {
            Ok(cluster.admin().ranges().await?.len() == SPLITS + 1)
        })
        .await?;
    cluster.admin().wait_settled(3, MINUTE).await?;
    let mut written = BTreeMap::new();
    for key in keys() {
        write(&cluster, &mut written, &key, "before").await?;
    }
    wait_for_hibernated(&cluster, 3 * (SPLITS + 1)).await?;
    ensure!(
        wake_count(&cluster, "leader_lost").await? == 0,
        "replicas woke although no leader was lost"
    );

    let victim = cluster.store(cluster.admin().busiest_store().await?)?.name;
    cluster.kill(&victim)?;
    for key in keys() {
        write(&cluster, &mut written, &key, "after").await?;
    }
    // Ranges that received no write have also woken, elected a leader and hibernated again, with
    // two replicas each.
    wait_for_hibernated(&cluster, 2 * (SPLITS + 1)).await?;

    cluster.start_member(&victim).await?;
    cluster.admin().wait_settled(3, MINUTE).await?;
    wait_for_hibernated(&cluster, 3 * (SPLITS + 1)).await?;
    for (key, value) in &written {
        let read = cluster.client().get(key).await?;
        ensure!(
            read.body == value.as_bytes(),
            "{key} is {:?}",
            String::from_utf8_lossy(&read.body)
        );
    }
    cluster.assert_no_errors()
}

/// Retries a write until it is acknowledged.
async fn write(
    cluster: &Cluster,
    written: &mut BTreeMap<String, String>,
    key: &str,
    value: &str,
) -> anyhow::Result<()> {
    let started_at = Instant::now();
    loop {
        let response = cluster.client().put(key, value).await?;
        if response.status < 300 {
            written.insert(key.to_owned(), value.to_owned());
            return Ok(());
        }
        ensure!(
            started_at.elapsed() < WRITE_TIMEOUT,
            "write to {key} keeps failing: {} {:?}",
            response.status,
            response.code()
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits until exactly `replicas` replicas are hibernated.
async fn wait_for_hibernated(cluster: &Cluster, replicas: usize) -> anyhow::Result<()> {
    let started_at = Instant::now();
    loop {
        let hibernated = sum_metric(cluster, "holdfast_raft_hibernating", "state", "").await?;
        if hibernated == replicas as f64 {
            return Ok(());
        }
        ensure!(
            started_at.elapsed() < 2 * MINUTE,
            "only {hibernated} of {replicas} replicas are hibernated"
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn wake_count(cluster: &Cluster, cause: &str) -> anyhow::Result<usize> {
    Ok(sum_metric(cluster, "holdfast_raft_wakes_total", "cause", cause).await? as usize)
}

/// Sums the series whose `label` is `value` over all running stores. An empty `value` matches every
/// series.
async fn sum_metric(
    cluster: &Cluster,
    metric: &str,
    label: &str,
    value: &str,
) -> anyhow::Result<f64> {
    let mut total = 0.0;
    let stores = cluster.with_role(MemberRole::Store).into_iter();
    for store in stores.filter(|member| member.pid.is_some()) {
        // A store that is still starting does not serve metrics yet.
        let Ok(response) = reqwest::get(format!("{}/metrics", store.http)).await else {
            continue;
        };
        let text = response.text().await?;
        let prefix = format!("{metric}{{{label}=\"{value}");
        let series = text.lines().filter(|line| line.starts_with(&prefix));
        let values = series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        total += values.sum::<f64>();
    }
    Ok(total)
}
