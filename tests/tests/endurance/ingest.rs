//! Inserts new records at the maximum rate for minutes, faster than compaction can keep up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::Client;
use reqwest::Method;
use tokio::task::JoinSet;

use crate::probe::ThroughputMonitor;
use crate::{MINUTE, presplit, start_cluster, test_duration};

const CLIENTS: u64 = 256;
const RANGES: usize = 8;
const VALUE_BYTES: u64 = 4 << 10;
const DURATION: Duration = Duration::from_secs(180);

/// Write counters shared by all clients.
#[derive(Default)]
struct WriteCounts {
    done: Arc<AtomicUsize>,
    rejected: AtomicUsize,
    stop: AtomicBool,
}

/// Maps each number to a distinct value far from those of its neighbors.
fn scrambled(number: u64) -> u64 {
    let spread = number.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (spread ^ (spread >> 32)).wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

/// Writes unique keys across the whole key space, with incompressible values.
async fn write(client: Client, number: u64, counts: Arc<WriteCounts>) -> anyhow::Result<()> {
    let mut sequence = number;
    while !counts.stop.load(Ordering::Relaxed) {
        sequence += CLIENTS;
        let key = scrambled(sequence);
        let path = format!("/v1/kv/{:03}-{key:016x}", key % RANGES as u64);
        // An SST block holds several values, so equal ones would be compressed.
        let words = (0..VALUE_BYTES / 8).map(|index| scrambled(key ^ index));
        let value: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
        let response = client
            .send(client.request(Method::PUT, &path).body(value))
            .await?;
        ensure!(
            matches!(response.status, 200..300 | 429),
            "{path}: {response:?}"
        );
        let count = if response.status == 429 {
            &counts.rejected
        } else {
            &*counts.done
        };
        count.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingest_beyond_compaction_is_throttled_not_rejected() -> anyhow::Result<()> {
    let cluster = start_cluster(3).await?;
    presplit(&cluster.admin(), RANGES).await?;
    cluster.admin().wait_settled(3, MINUTE).await?;
    let counts = Arc::<WriteCounts>::default();
    let mut tasks = JoinSet::new();
    for number in 0..CLIENTS {
        tasks.spawn(write(cluster.client(), number, counts.clone()));
    }
    let monitor = ThroughputMonitor::start(counts.done.clone());
    tokio::time::sleep(test_duration(DURATION)?).await;
    let throughput = monitor.throughput();
    counts.stop.store(true, Ordering::Relaxed);
    while let Some(result) = tasks.join_next().await {
        result??;
    }
    let [done, rejected] =
        [&*counts.done, &counts.rejected].map(|count| count.load(Ordering::Relaxed));
    println!("{done} writes, {rejected} rejected: {throughput}");
    ensure!(
        rejected <= done / 1_000,
        "more than 0.1% of the writes were rejected"
    );
    throughput.check_progress()?;
    cluster.assert_no_errors()
}
