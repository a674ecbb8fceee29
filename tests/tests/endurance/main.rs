//! Endurance tests: minutes of load and faults on clusters of real processes. Run them with
//! `just endurance`.
//!
//! A test fails on wrong data, failed requests, unbounded memory or a lack of progress. Throughput,
//! latency and CPU time depend on the machine, so it only prints them. `HOLDFAST_SECONDS` overrides
//! the duration of the slowloris, overload, outage, ingest and fairness tests.

mod catch_up;
mod decommission;
mod default_budget;
mod failover;
mod fairness;
mod hot;
mod idle;
mod ingest;
mod large_cluster;
mod large_move;
mod memory;
mod merging;
mod outage;
mod overload;
mod preload;
mod probe;
mod restart;
mod rolling;
mod scale_out;
mod scan;
mod slow_disk;
mod slowloris;
mod steady;

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::launcher::Load;
use holdfast_tests::{Admin, Cluster, ClusterOptions, MemberRole};

/// Returns the `holdfast` binary under test: `$HOLDFAST` if set (use a release build for
/// measurements), otherwise this workspace's.
fn program() -> String {
    let default = env!("CARGO_BIN_EXE_holdfast-under-test");
    std::env::var("HOLDFAST").unwrap_or_else(|_| default.to_owned())
}

const MINUTE: Duration = Duration::from_secs(60);

/// Returns `HOLDFAST_SECONDS` as a duration, or `default` if it is not set.
fn test_duration(default: Duration) -> anyhow::Result<Duration> {
    let Ok(value) = std::env::var("HOLDFAST_SECONDS") else {
        return Ok(default);
    };
    let seconds = value
        .parse()
        .with_context(|| format!("HOLDFAST_SECONDS={value}"))?;
    Ok(Duration::from_secs(seconds))
}

/// Starts a cluster and waits until its ranges are fully replicated.
async fn start_cluster(servers: u16) -> anyhow::Result<Cluster> {
    start_cluster_with(ClusterOptions::servers(servers)).await
}

/// Like [`start_cluster`], with the memory budget that the limits on memory growth assume: 1 GiB
/// each for the store and the router. By default, the caches grow with the machine's memory.
async fn start_cluster_with_fixed_memory(servers: u16) -> anyhow::Result<Cluster> {
    start_cluster_with(ClusterOptions {
        environment: &[("HOLDFAST_SERVER_MEMORY_BYTES", "2147483648")],
        ..ClusterOptions::servers(servers)
    })
    .await
}

/// Like [`start_cluster`], with custom options.
async fn start_cluster_with(options: ClusterOptions) -> anyhow::Result<Cluster> {
    let load = Load::Exclusive;
    Cluster::start(&program(), ClusterOptions { load, ..options }).await
}

/// Splits the empty key space into `ranges` ranges, at the keys `001`, `002` and so on.
async fn presplit(admin: &Admin, ranges: usize) -> anyhow::Result<()> {
    let keys: Vec<String> = (1..ranges).map(|number| format!("{number:03}")).collect();
    admin.presplit(&keys).await
}

/// Returns a key prefix in every `step`-th range created by [`presplit`].
fn prefixes(ranges: usize, step: usize) -> Vec<String> {
    (0..ranges)
        .step_by(step)
        .map(|number| format!("{number:03}-"))
        .collect()
}

/// Returns, for each running store, the sum of the metric series that start with `prefix`.
async fn store_metric(cluster: &Cluster, prefix: &str) -> anyhow::Result<Vec<f64>> {
    let mut sums = Vec::new();
    let stores = cluster.with_role(MemberRole::Store).into_iter();
    for store in stores.filter(|store| store.pid.is_some()) {
        let response = reqwest::get(format!("{}/metrics", store.http)).await?;
        let text = response.text().await?;
        let series = text.lines().filter(|line| line.starts_with(prefix));
        let values = series.filter_map(|line| Some(line.rsplit_once(' ')?.1.parse()));
        let values: Vec<f64> = values.collect::<Result<_, _>>()?;
        ensure!(!values.is_empty(), "{} has no {prefix}", store.name);
        sums.push(values.iter().sum());
    }
    Ok(sums)
}

/// Returns the sum of [`store_metric`] over the running stores.
async fn cluster_metric(cluster: &Cluster, prefix: &str) -> anyhow::Result<f64> {
    Ok(store_metric(cluster, prefix).await?.iter().sum())
}
