//! Tests `kill -9` of a server, of separate roles and of all servers: no acknowledged write is
//! lost, and writes resume.

use std::time::{Duration, Instant};

use anyhow::ensure;
use holdfast_tests::{Cluster, ClusterOptions, WriteHistory, Writers};

use crate::placement_failover::leader;
use crate::start_cluster;

const SPLITS: [&str; 3] = ["b", "c", "d"];
const PREFIXES: [&str; 4] = ["a", "b", "c", "d"];
const WRITERS: usize = 32;
const MINUTE: Duration = Duration::from_secs(60);

async fn split_cluster(options: ClusterOptions) -> anyhow::Result<Cluster> {
    let cluster = start_cluster(options.heavy()).await?;
    for key in SPLITS {
        cluster.admin().split(key).await?;
    }
    cluster
        .admin()
        .wait_settled(3, Duration::from_secs(30))
        .await?;
    Ok(cluster)
}

fn prefix_index(key: &str) -> usize {
    PREFIXES
        .iter()
        .position(|prefix| key.starts_with(prefix))
        .unwrap_or_default()
}

/// Waits until the average writer has written to every range several times.
async fn make_progress(writers: &Writers) -> anyhow::Result<()> {
    writers
        .wait_for_progress(4 * WRITERS * PREFIXES.len(), MINUTE)
        .await
}

/// Stops the writers after a fault. Fails unless every range acknowledges writes again.
async fn stop_once_resumed(writers: Writers) -> anyhow::Result<WriteHistory> {
    // Responses that were in flight during the fault do not count.
    make_progress(&writers).await?;
    let from = Instant::now();
    make_progress(&writers).await?;

    let history = writers.stop().await?;
    let resumed = history.resumed_after(from, prefix_index, PREFIXES.len());
    ensure!(resumed.iter().all(Option::is_some), "{resumed:?}");
    Ok(history)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_after_the_busiest_server_is_killed() -> anyhow::Result<()> {
    let cluster = split_cluster(ClusterOptions::default()).await?;
    cluster.admin().disable_schedulers().await?;
    let victim = cluster.store(cluster.admin().busiest_store().await?)?.name;
    let writers = Writers::start(&cluster.client_avoiding(&victim), &PREFIXES, WRITERS, 4);
    make_progress(&writers).await?;

    cluster.kill(&victim)?;
    let history = stop_once_resumed(writers).await?;
    history.verify(&cluster.client()).await?;

    cluster.start_member(&victim).await?;
    cluster
        .admin()
        .wait_settled(3, Duration::from_secs(60))
        .await?;
    history.verify(&cluster.client()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_of_the_clients_server_loses_nothing() -> anyhow::Result<()> {
    let cluster = split_cluster(ClusterOptions::default()).await?;
    let writers = Writers::start(&cluster.client(), &PREFIXES, WRITERS, 4);
    make_progress(&writers).await?;
    cluster.kill("server-1")?;
    cluster.start_member("server-1").await?;
    let history = stop_once_resumed(writers).await?;
    history.verify(&cluster.client()).await?;
    cluster.assert_no_errors()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_path_is_unaffected_by_a_placement_crash() -> anyhow::Result<()> {
    let cluster = split_cluster(ClusterOptions::separate(1, 3, 1)).await?;
    let writers = Writers::start(&cluster.client(), &PREFIXES, WRITERS, 4);
    make_progress(&writers).await?;
    cluster.kill("placement-1")?;

    // The outage must outlast the timeouts of the calls to the placement driver.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let history = stop_once_resumed(writers).await?;
    history.verify_no_failures(&cluster.client()).await?;

    cluster.start_member("placement-1").await?;
    cluster
        .admin()
        .wait_settled(3, Duration::from_secs(30))
        .await?;
    cluster.admin().split("bb").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_cluster_crash_loses_no_acknowledged_write() -> anyhow::Result<()> {
    let cluster = split_cluster(ClusterOptions::default()).await?;
    let writers = Writers::start(&cluster.client(), &PREFIXES, WRITERS, 4);
    make_progress(&writers).await?;
    cluster.kill_all()?;
    let history = writers.stop().await?;
    ensure!(
        history.acknowledged() > 100,
        "only {} writes",
        history.acknowledged()
    );
    cluster.up().await?;
    history.verify(&cluster.client()).await?;
    cluster
        .admin()
        .wait_settled(3, Duration::from_secs(30))
        .await?;
    cluster.assert_no_errors()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranges_split_after_the_placement_leader_is_killed() -> anyhow::Result<()> {
    let cluster = split_cluster(ClusterOptions::default()).await?;
    let victim = leader(&cluster.admin()).await?;
    let writers = Writers::start(&cluster.client_avoiding(&victim), &PREFIXES, WRITERS, 4);
    make_progress(&writers).await?;

    cluster.kill(&victim)?;
    let admin = cluster.admin();
    let is_split = async || Ok(admin.split("cc").await.is_ok());
    admin
        .wait_until("a split succeeds", MINUTE, is_split)
        .await?;

    let history = writers.stop().await?;
    history.verify_no_failures(&cluster.client()).await
}
