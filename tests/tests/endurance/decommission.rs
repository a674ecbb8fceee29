//! Decommissions a store and, midway, permanently kills another one.

use std::time::Instant;

use anyhow::{Context, ensure};
use holdfast_tests::{Range, Writers, check_tiling};
use serde_json::json;

use crate::{MINUTE, prefixes, presplit, start_cluster};

const RANGES: usize = 40;

/// Returns a range that has no quorum without the killed store, if there is one.
fn find_without_quorum(ranges: &[Range], killed: u64) -> Option<&Range> {
    ranges.iter().find(|range| {
        let voters = range.voters();
        let alive = voters.iter().filter(|store| **store != killed).count();
        2 * alive <= voters.len()
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_is_killed_while_another_is_decommissioned() -> anyhow::Result<()> {
    let cluster = start_cluster(5).await?;
    let admin = cluster.admin();
    // The clients use the first server, which stays.
    let leaving = cluster.member("server-2")?.id.context("no store ID")?;
    admin
        .configure(json!({
            "store_suspect_after_ms": 3_000,
            "store_down_after_ms": 5_000,
            "store_replace_after_ms": 10_000,
            // Move one replica at a time, so that the kill can happen midway.
            "max_operators_per_store": 1,
        }))
        .await?;
    presplit(&admin, RANGES).await?;
    admin.wait_settled(3, MINUTE).await?;
    let prefixes = prefixes(RANGES, 1);
    let prefixes: Vec<&str> = prefixes.iter().map(String::as_str).collect();
    let writers = Writers::start(&cluster.client(), &prefixes, 8, 2);

    let started_at = Instant::now();
    let replica_count = |ranges: &[Range], store: u64| {
        let has_replica = |range: &&Range| {
            range
                .replicas
                .iter()
                .any(|replica| replica.store_id == store)
        };
        ranges.iter().filter(has_replica).count()
    };
    let initial = replica_count(&admin.ranges().await?, leaving);
    let (status, response) = admin
        .post(&format!("/v1/stores/{leaving}/decommission"))
        .await?;
    ensure!(status == 202 || status == 200, "{status}: {response}");
    admin
        .wait_until("some replicas have moved", MINUTE, async || {
            Ok(replica_count(&admin.ranges().await?, leaving) < initial)
        })
        .await?;
    let remaining = replica_count(&admin.ranges().await?, leaving);
    ensure!(remaining > 0, "the decommission finished before the kill");
    let killed = cluster.member("server-3")?.id.context("no store ID")?;
    cluster.kill(&cluster.store(killed)?.name)?;
    println!(
        "killed store {killed} when store {leaving} had {remaining} of {initial} replicas \
         left"
    );

    admin
        .wait_until(
            "the store is removed and the dead store's replicas are replaced",
            5 * MINUTE,
            async || {
                let ranges = admin.ranges().await?;
                if let Some(range) = find_without_quorum(&ranges, killed) {
                    anyhow::bail!("range has no quorum: {range:#?}");
                }
                let store = admin.get(&format!("/v1/stores/{leaving}")).await?;
                let moved =
                    replica_count(&ranges, leaving) == 0 && replica_count(&ranges, killed) == 0;
                Ok(moved && store["state"] == "removed")
            },
        )
        .await?;
    println!("done after {:.1?}", started_at.elapsed());
    writers.wait_for_progress(500, MINUTE).await?;
    let history = writers.stop().await?;
    println!(
        "{} writes acknowledged; failed: {:?}",
        history.acknowledged(),
        history.failures
    );
    history.verify(&cluster.client()).await?;
    let ranges = admin.wait_settled(3, MINUTE).await?;
    check_tiling(&ranges)?;
    ranges.first().context("cluster has no ranges")?;
    Ok(())
}
