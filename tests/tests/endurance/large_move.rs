//! Moves a 1 GiB range to another store under foreground load.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::json;

use crate::memory::MemoryMonitor;
use crate::preload::fill;
use crate::probe::{ForegroundLoad, Latencies};
use crate::{MINUTE, start_cluster_with_fixed_memory};

const VALUE_BYTES: usize = 64 << 10;
const VALUES: usize = (1 << 30) / VALUE_BYTES;
const CLIENTS: usize = 8;

/// Returns incompressible bytes, so that the size on disk equals the logical size.
fn value(seed: usize) -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64 ^ seed as u64;
    let mut bytes = Vec::with_capacity(VALUE_BYTES);
    while bytes.len() < VALUE_BYTES {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes
}

fn print_latencies(phase: &str, latencies: &Latencies) {
    println!(
        "{phase}: {} requests, p50 {:.1?}, p99 {:.1?}",
        latencies.count(),
        latencies.per_mille(500),
        latencies.per_mille(990)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_gib_range_moves_under_foreground_load() -> anyhow::Result<()> {
    let cluster = start_cluster_with_fixed_memory(4).await?;
    let admin = cluster.admin();
    let client = cluster.client();
    admin.disable_schedulers().await?;
    admin
        .configure(json!({"split_bytes": 1_u64 << 36, "schedulers": {"split": false}}))
        .await?;
    admin.split("large/").await?;
    let started_at = Instant::now();
    fill(&client, VALUES, 8, |number| {
        (format!("large/{number:06}"), value(number))
    })
    .await?;
    println!("filled after {:.0?}", started_at.elapsed());
    // Fill the leader's block cache, as on a store in production. Its size is configured and should
    // not count against the move. A count would not read the values.
    for number in 0..VALUES / 2 {
        let status = client.get(format!("large/{number:06}")).await?.status;
        ensure!(status == 200, "value {number}: status {status}");
    }
    // Let pending compactions finish, so that they are not attributed to the move.
    tokio::time::sleep(Duration::from_secs(30)).await;

    let foreground = ForegroundLoad::start(&client, "front/", CLIENTS);
    tokio::time::sleep(Duration::from_secs(20)).await;
    let before = foreground.stop().await?;
    print_latencies("before", &before);

    let range = admin.range_of("large/000000").await?;
    let from = range.leader_store.context("no leader")?;
    let to = (1..=4)
        .find(|store| !range.voters().contains(store))
        .context("no store without a replica of the range")?;
    let follower = range
        .voters()
        .into_iter()
        .find(|store| *store != from)
        .context("range has no follower")?;
    let sides = [("leader", from), ("target", to)];
    let monitors = sides
        .iter()
        .map(|(_, store)| MemoryMonitor::start(cluster.store(*store)?.pid))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let foreground = ForegroundLoad::start(&client, "front/", CLIENTS);
    let started_at = Instant::now();
    let (_, operator) = admin
        .post_json(
            &format!("/v1/ranges/{}/move", range.id),
            &json!({"from_store": follower, "to_store": to}),
        )
        .await?;
    let id = operator["id"].to_string();
    admin
        .wait_until("the move is done", 10 * MINUTE, async || {
            let operator = admin.get(&format!("/v1/operators/{id}")).await?;
            ensure!(
                matches!(operator["state"].as_str(), Some("running" | "done")),
                "{operator}"
            );
            Ok(operator["state"] == "done")
        })
        .await?;
    println!("moved after {:.1?}", started_at.elapsed());
    let during = foreground.stop().await?;
    print_latencies("during", &during);
    let extras: Vec<u64> = monitors.iter().map(|memory| memory.extra() >> 20).collect();
    for ((name, store), (memory, extra)) in sides.iter().zip(monitors.iter().zip(&extras)) {
        println!(
            "{name}, store {store}, process {}: {extra} MiB of extra memory",
            memory.pid()
        );
    }
    ensure!(extras.iter().all(|extra| *extra < 64), "{extras:?} MiB");
    cluster.assert_no_errors()
}
