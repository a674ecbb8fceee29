//! Tests pre-splitting, scatter and replication factor changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::{ClusterOptions, Writers, check_tiling};
use serde_json::json;

use crate::locks::Process;
use crate::start_cluster;

const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn presplit_scatters_and_can_be_repeated() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions {
        stores: 4,
        ..ClusterOptions::default()
    })
    .await?;
    let admin = cluster.admin();
    admin.disable_schedulers().await?;
    let keys: Vec<String> = (0..20).map(|n| format!("{n:02}")).collect();
    let split = format!("range split --key {}", keys.join(" --key "));
    Process::start(&cluster, &split, &["--scatter"])?
        .expect_exit(0)
        .await?;
    let ranges = admin.wait_settled(3, MINUTE).await?;
    check_tiling(&ranges)?;
    let start_keys: BTreeSet<&String> = ranges.iter().map(|range| &range.start).collect();
    ensure!(
        keys.iter().all(|key| start_keys.contains(key)),
        "{start_keys:?}"
    );
    let mut replica_counts = BTreeMap::new();
    let mut leader_counts = BTreeMap::new();
    for range in &ranges {
        for store in range.voters() {
            *replica_counts.entry(store).or_insert(0) += 1;
        }
        *leader_counts.entry(range.leader_store).or_insert(0) += 1;
    }
    // 63 replicas and 21 leaders over four stores. Before the scatter, all replicas were on three
    // stores and all leaders on one.
    ensure!(
        replica_counts.len() == 4 && replica_counts.values().all(|count| *count >= 8),
        "{replica_counts:?}"
    );
    ensure!(leader_counts.len() == 4, "{leader_counts:?}");
    // Repeating the split changes nothing, because every key already starts a range.
    Process::start(&cluster, &split, &[])?
        .expect_exit(0)
        .await?;
    ensure!(admin.ranges().await?.len() == ranges.len());
    cluster.assert_no_errors()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replication_factor_changes_under_load() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions::servers(5).heavy()).await?;
    let admin = cluster.admin();
    for key in ["g", "n", "t"] {
        admin.split(key).await?;
    }
    let writers = Writers::start(&cluster.client(), &["a", "h", "p", "w"], 6, 4);
    for factor in [1, 3, 5, 3, 1] {
        admin
            .configure(json!({"replication_factor": factor}))
            .await?;
        admin.wait_settled(factor, MINUTE).await?;
        writers.wait_for_progress(100, MINUTE).await?;
    }
    let history = writers.stop().await?;
    history.verify_no_failures(&cluster.client()).await?;
    cluster.assert_no_errors()
}
