//! Sends 90% of the requests to 1% of the keys and checks that the range is split and the load is
//! spread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use holdfast_tests::{Admin, ClusterOptions};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::{MINUTE, start_cluster_with};

const KEYS: u32 = 10_000;
const HOT: std::ops::Range<u32> = 4_200..4_300;

/// Returns the busiest store's load as a multiple of an even share, and the number of ranges.
async fn imbalance(admin: &Admin) -> anyhow::Result<(f64, usize)> {
    let page = admin.get("/v1/ranges?limit=500").await?;
    let ranges = page["items"].as_array().cloned().unwrap_or_default();
    let mut stores = BTreeMap::<u64, f64>::new();
    for range in &ranges {
        let rate = |name: &str| range[name].as_f64().unwrap_or(0.0);
        // Count only the leader's load. With three stores, each has a replica of every range, so a
        // write loads all of them.
        let (reads, writes) = (rate("reads_per_second"), rate("writes_per_second"));
        if let Some(leader) = range["leader_store"].as_u64() {
            *stores.entry(leader).or_default() += reads + writes;
        }
    }
    let total: f64 = stores.values().sum();
    let max = stores.values().copied().fold(0.0, f64::max);
    Ok((max * 3.0 / total.max(1.0), ranges.len()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_range_is_split_and_spread() -> anyhow::Result<()> {
    // Stores that share a machine gain nothing from spreading. So make each report a saturated CPU
    // at a load of 500 units per second, as if it had its own machine.
    let cluster = start_cluster_with(ClusterOptions {
        environment: &[("HOLDFAST_SERVER_MODELED_CAPACITY", "500")],
        ..ClusterOptions::default()
    })
    .await?;
    let admin = cluster.admin();
    let stop = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> = (0..16)
        .map(|number| {
            let client = cluster.client();
            let stop = stop.clone();
            tokio::spawn(async move {
                let mut rng = StdRng::seed_from_u64(number);
                let mut count = 0;
                let mut interval = tokio::time::interval(Duration::from_millis(20));
                while !stop.load(Ordering::Relaxed) {
                    let is_hot = rng.random_ratio(9, 10);
                    let key = if is_hot {
                        rng.random_range(HOT)
                    } else {
                        rng.random_range(0..KEYS)
                    };
                    let key = format!("{key:05}");
                    let response = if rng.random_ratio(1, 5) {
                        client.put(&key, "value").await?
                    } else {
                        client.get(&key).await?
                    };
                    ensure!(
                        matches!(response.status, 200 | 201 | 204 | 404),
                        "{key}: {response:?}"
                    );
                    count += 1;
                    // About 800 requests per second saturate one store, but not all three.
                    interval.tick().await;
                }
                anyhow::Ok(count)
            })
        })
        .collect();
    let started_at = Instant::now();
    let mut consecutive_ok = 0;
    admin
        .wait_until(
            "no store has more than 1.4 times its share, ten times in a row",
            6 * MINUTE,
            async || {
                tokio::time::sleep(Duration::from_secs(2)).await;
                let (share, ranges) = imbalance(&admin).await?;
                println!(
                    "{:>5.0?}: {ranges} ranges, the busiest store has {share:.2} times its share",
                    started_at.elapsed()
                );
                consecutive_ok = if share <= 1.4 { consecutive_ok + 1 } else { 0 };
                Ok(consecutive_ok == 10)
            },
        )
        .await?;
    stop.store(true, Ordering::Relaxed);
    let mut count = 0;
    for client in clients {
        count += client.await??;
    }
    println!("{count} requests, none failed");
    cluster.assert_no_errors()
}
