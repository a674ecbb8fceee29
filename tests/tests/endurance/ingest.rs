//! Minutes of new records, as fast as they are taken: faster than tables are merged.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::Client;
use reqwest::Method;
use tokio::task::JoinSet;

use crate::probe::EachSecond;
use crate::{MINUTE, cluster, cut, length};

const CLIENTS: u64 = 256;
const RANGES: usize = 8;
const VALUE_BYTES: u64 = 4 << 10;
const LENGTH: Duration = Duration::from_secs(180);

/// What became of writes.
#[derive(Default)]
struct Counts {
    done: Arc<AtomicUsize>,
    refused: AtomicUsize,
    stop: AtomicBool,
}

/// Another number for each, and none near its neighbours'.
fn scrambled(number: u64) -> u64 {
    let spread = number.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (spread ^ (spread >> 32)).wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

/// Writes keys of its own, all over the key space, with a value that does not compress.
async fn write(client: Client, number: u64, counts: Arc<Counts>) -> anyhow::Result<()> {
    let words = (0..VALUE_BYTES / 8).map(scrambled);
    let value: Vec<_> = words.flat_map(u64::to_le_bytes).collect();
    let mut at = number;
    while !counts.stop.load(Ordering::Relaxed) {
        at += CLIENTS;
        let key = scrambled(at);
        let path = format!("/v1/kv/{:03}-{key:016x}", key % RANGES as u64);
        let answer = client
            .send(client.request(Method::PUT, &path).body(value.clone()))
            .await?;
        ensure!(matches!(answer.status, 200..300 | 429), "{path}: {answer:?}");
        let count = if answer.status == 429 {
            &counts.refused
        } else {
            &*counts.done
        };
        count.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_than_is_merged_is_slowed_and_not_turned_away() -> anyhow::Result<()> {
    let cluster = cluster(3).await?;
    cut(&cluster.admin(), RANGES).await?;
    cluster.admin().settled(3, MINUTE).await?;
    let counts = Arc::<Counts>::default();
    let mut tasks = JoinSet::new();
    for number in 0..CLIENTS {
        tasks.spawn(write(cluster.client(), number, counts.clone()));
    }
    let watched = EachSecond::watch(counts.done.clone());
    tokio::time::sleep(length(LENGTH)?).await;
    let seconds = watched.seconds();
    counts.stop.store(true, Ordering::Relaxed);
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    let [done, refused] = [&*counts.done, &counts.refused].map(|count| count.load(Ordering::Relaxed));
    println!("{done} writes, and {refused} turned away: {seconds}");
    ensure!(
        refused <= done / 1_000,
        "more than one of a thousand was turned away"
    );
    // The more there is, the more each write takes to merge: the last seconds are slower than those in the middle.
    ensure!(
        4 * seconds.least() >= seconds.middle(),
        "a second with less than a quarter of the writes of others"
    );
    cluster.assert_no_errors()
}
