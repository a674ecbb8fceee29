//! A store with a thousand ranges and a gibibyte of data starts again; and so do all stores of a cluster with thousands.

use std::time::{Duration, Instant};

use anyhow::ensure;

use crate::preload::fill;
use crate::probe::Foreground;
use crate::{MINUTE, cluster, cut, start};

const RANGES: usize = 1_000;
const MANY_RANGES: usize = 8_000;
const VALUE_BYTES: usize = 16 << 10;
const VALUES: usize = (1 << 30) / VALUE_BYTES;
const BOUND: Duration = Duration::from_secs(5);

/// A row in one of the ranges, each getting its share.
fn row(number: usize) -> (String, Vec<u8>) {
    let value = (0..VALUE_BYTES).map(|at| (at * 31 + number * 7 + at / 251) as u8);
    (format!("{:03}-{number:06}", number % RANGES), value.collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_with_a_thousand_ranges_and_a_gibibyte_serves_within_seconds() -> anyhow::Result<()> {
    let cluster = cluster(3).await?;
    let admin = cluster.admin();
    admin.place_by_hand().await?;
    cut(&admin, RANGES).await?;
    fill(&cluster.client(), VALUES, 16, row).await?;
    admin.settled(3, 5 * MINUTE).await?;
    cluster.stop_member("store-2").await?;
    let stopped = start(&cluster, "store-2").await?;
    println!("after an ordered stop it serves after {stopped:.2?}");
    admin.settled(3, 5 * MINUTE).await?;
    cluster.kill("store-3")?;
    let killed = start(&cluster, "store-3").await?;
    println!("after kill -9 it serves after {killed:.2?}");
    admin.settled(3, 5 * MINUTE).await?;
    ensure!(stopped.max(killed) <= BOUND, "{stopped:?}, {killed:?}");
    Ok(())
}

/// As after a power cut, no range has a leader. To elect them all takes longer than a client waits. On two cores this needs a release.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn once_all_stores_are_started_no_request_fails_for_thousands_of_elections() -> anyhow::Result<()> {
    let stores = ["store-1", "store-2", "store-3"];
    let cluster = cluster(3).await?;
    let admin = cluster.admin();
    cut(&admin, MANY_RANGES).await?;
    let anywhere = |client| format!("{:03}-{client}", rand::random_range(0..MANY_RANGES));
    for trial in 1..=3 {
        admin.settled(3, 5 * MINUTE).await?;
        stores.iter().try_for_each(|name| cluster.kill(name))?;
        let begun = Instant::now();
        futures::future::try_join_all(stores.map(|name| start(&cluster, name))).await?;
        let ready = begun.elapsed();
        let clients = Foreground::roaming(&cluster.client(), 32, anywhere);
        tokio::time::sleep(2 * BOUND).await;
        let took = clients.stop().await?;
        let longest = took.per_mille(1_000);
        println!("trial {trial}: all serve after {ready:.2?}; then {took}, {longest:.2?} at most");
    }
    Ok(())
}
