//! Measures restarts: one store with 1,000 ranges and 1 GiB of data, and all stores of a cluster
//! with thousands of ranges.

use std::time::{Duration, Instant};

use holdfast_tests::Cluster;
use serde_json::Value;

use crate::preload::fill;
use crate::probe::ForegroundLoad;
use crate::{MINUTE, presplit, start_cluster};

const RANGES: usize = 1_000;
const MANY_RANGES: usize = 8_000;
const VALUE_BYTES: usize = 16 << 10;
const VALUES: usize = (1 << 30) / VALUE_BYTES;
const LOAD_DURATION: Duration = Duration::from_secs(10);

/// Returns a row. Rows are distributed evenly over the ranges.
fn row(number: usize) -> (String, Vec<u8>) {
    let value = (0..VALUE_BYTES).map(|offset| (offset * 31 + number * 7 + offset / 251) as u8);
    (
        format!("{:03}-{number:06}", number % RANGES),
        value.collect(),
    )
}

/// Starts a server and returns the time until its store's readiness probe reports one of `states`.
async fn start_until(cluster: &Cluster, name: &str, states: &[&str]) -> anyhow::Result<Duration> {
    let started_at = Instant::now();
    cluster.spawn(name)?;
    let url = format!("{}/ready", cluster.member(name)?.http);
    let probe = async || reqwest::get(&url).await?.json::<Value>().await;
    let has_state = |body: Value| states.iter().any(|state| body["status"] == *state);
    let is_reached = async || Ok(probe().await.is_ok_and(has_state));
    cluster
        .admin()
        .wait_until("the store has started", MINUTE, is_reached)
        .await?;
    Ok(started_at.elapsed())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_with_1000_ranges_and_1_gib_restarts() -> anyhow::Result<()> {
    let cluster = start_cluster(3).await?;
    let admin = cluster.admin();
    admin.disable_schedulers().await?;
    presplit(&admin, RANGES).await?;
    fill(&cluster.client(), VALUES, 16, row).await?;
    admin.wait_settled(3, 5 * MINUTE).await?;
    cluster.stop_member("server-2").await?;
    let stopped = start_until(&cluster, "server-2", &["ready"]).await?;
    println!("ready {stopped:.2?} after a restart from a graceful shutdown");
    admin.wait_settled(3, 5 * MINUTE).await?;
    cluster.kill("server-3")?;
    let killed = start_until(&cluster, "server-3", &["ready"]).await?;
    println!("ready {killed:.2?} after a restart from kill -9");
    admin.wait_settled(3, 5 * MINUTE).await?;
    Ok(())
}

/// As after a power failure, no range has a leader, and electing all of them takes longer than a
/// client's timeout. Requires a release build on two cores.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_during_elections_after_a_full_restart() -> anyhow::Result<()> {
    let stores = ["server-1", "server-2", "server-3"];
    let cluster = start_cluster(3).await?;
    let admin = cluster.admin();
    presplit(&admin, MANY_RANGES).await?;
    // The router keeps its routes, so that requests wait only for the elections.
    let client = cluster.add_router("router").await?;
    let random_key = |client| format!("{:03}-{client}", rand::random_range(0..MANY_RANGES));
    for trial in 1..=3 {
        admin.wait_settled(3, 5 * MINUTE).await?;
        stores.iter().try_for_each(|name| cluster.kill(name))?;
        let started_at = Instant::now();
        // A store is ready only after the elections.
        let start = |name| start_until(&cluster, name, &["catching up", "ready"]);
        futures::future::try_join_all(stores.map(start)).await?;
        let ready = started_at.elapsed();
        let clients = ForegroundLoad::with_key_fn(&client, 32, random_key);
        tokio::time::sleep(LOAD_DURATION).await;
        let latencies = clients.stop().await?;
        let longest = latencies.per_mille(1_000);
        println!(
            "trial {trial}: all stores up after {ready:.2?}; then {latencies}, max {longest:.2?}"
        );
    }
    Ok(())
}
