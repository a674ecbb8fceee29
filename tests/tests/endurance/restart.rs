//! Measures restarts: one store with 1,000 ranges and 1 GiB of data, and all stores of a cluster
//! with thousands of ranges.

use std::time::{Duration, Instant};

use anyhow::ensure;

use crate::preload::fill;
use crate::probe::ForegroundLoad;
use crate::{MINUTE, presplit, start_cluster, start_store, start_store_until};

const RANGES: usize = 1_000;
const MANY_RANGES: usize = 8_000;
const VALUE_BYTES: usize = 16 << 10;
const VALUES: usize = (1 << 30) / VALUE_BYTES;
const MAX_STARTUP: Duration = Duration::from_secs(5);

/// Returns a row. Rows are distributed evenly over the ranges.
fn row(number: usize) -> (String, Vec<u8>) {
    let value = (0..VALUE_BYTES).map(|offset| (offset * 31 + number * 7 + offset / 251) as u8);
    (
        format!("{:03}-{number:06}", number % RANGES),
        value.collect(),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_with_1000_ranges_and_1_gib_starts_in_seconds() -> anyhow::Result<()> {
    let cluster = start_cluster(3).await?;
    let admin = cluster.admin();
    admin.disable_schedulers().await?;
    presplit(&admin, RANGES).await?;
    fill(&cluster.client(), VALUES, 16, row).await?;
    admin.wait_settled(3, 5 * MINUTE).await?;
    cluster.stop_member("store-2").await?;
    let stopped = start_store(&cluster, "store-2").await?;
    println!("ready {stopped:.2?} after a restart from a graceful shutdown");
    admin.wait_settled(3, 5 * MINUTE).await?;
    cluster.kill("store-3")?;
    let killed = start_store(&cluster, "store-3").await?;
    println!("ready {killed:.2?} after a restart from kill -9");
    admin.wait_settled(3, 5 * MINUTE).await?;
    ensure!(
        stopped.max(killed) <= MAX_STARTUP,
        "{stopped:?}, {killed:?}"
    );
    Ok(())
}

/// As after a power failure, no range has a leader, and electing all of them takes longer than a
/// client's timeout. Requires a release build on two cores.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_during_elections_after_a_full_restart() -> anyhow::Result<()> {
    let stores = ["store-1", "store-2", "store-3"];
    let cluster = start_cluster(3).await?;
    let admin = cluster.admin();
    presplit(&admin, MANY_RANGES).await?;
    let random_key = |client| format!("{:03}-{client}", rand::random_range(0..MANY_RANGES));
    for trial in 1..=3 {
        admin.wait_settled(3, 5 * MINUTE).await?;
        stores.iter().try_for_each(|name| cluster.kill(name))?;
        let started_at = Instant::now();
        // A store is ready only after the elections.
        let start = |name| start_store_until(&cluster, name, &["catching up", "ready"]);
        futures::future::try_join_all(stores.map(start)).await?;
        let ready = started_at.elapsed();
        let clients = ForegroundLoad::with_key_fn(&cluster.client(), 32, random_key);
        tokio::time::sleep(2 * MAX_STARTUP).await;
        let latencies = clients.stop().await?;
        let longest = latencies.per_mille(1_000);
        println!(
            "trial {trial}: all stores up after {ready:.2?}; then {latencies}, max {longest:.2?}"
        );
    }
    Ok(())
}
