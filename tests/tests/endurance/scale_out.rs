//! Adds two servers to three and checks that the cluster rebalances automatically and then stays
//! stable.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::ensure;
use holdfast_tests::{Admin, Writers};

use crate::{MINUTE, prefixes, presplit, start_cluster};

const RANGES: usize = 60;

/// Returns the replica and leader counts of each store.
async fn count_per_store(admin: &Admin) -> anyhow::Result<BTreeMap<u64, (usize, usize)>> {
    let mut counts: BTreeMap<u64, (usize, usize)> = BTreeMap::new();
    for range in admin.ranges().await? {
        for store in range.replicas.iter().map(|replica| replica.store_id) {
            counts.entry(store).or_default().0 += 1;
        }
        if let Some(leader) = range.leader_store {
            counts.entry(leader).or_default().1 += 1;
        }
    }
    Ok(counts)
}

/// Returns true if every count is within 10% of `mean`, or within 1 if that is more.
fn is_balanced(counts: impl Iterator<Item = usize>, mean: usize) -> bool {
    let slack = (mean / 10).max(1);
    let mut counts = counts;
    counts.all(|count| count.abs_diff(mean) <= slack)
}

/// Returns recent decisions that changed something, by ID. Each is described by its scheduler, kind
/// and reason.
async fn taken_decisions(admin: &Admin) -> anyhow::Result<BTreeMap<u64, String>> {
    let page = admin.get("/v1/decisions?limit=500").await?;
    let decisions = page["items"].as_array().cloned().unwrap_or_default();
    let taken_decisions = decisions
        .iter()
        .filter(|decision| decision["verdict"] == "taken");
    let described = taken_decisions.map(|decision| {
        let description = format!(
            "{} {}: {}",
            decision["scheduler"], decision["kind"], decision["why"]
        );
        (decision["id"].as_u64().unwrap_or_default(), description)
    });
    Ok(described.collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_rebalances_after_adding_two_servers() -> anyhow::Result<()> {
    let cluster = start_cluster(3).await?;
    let admin = cluster.admin();
    presplit(&admin, RANGES).await?;
    admin.wait_settled(3, MINUTE).await?;
    let prefixes = prefixes(RANGES, 1);
    let prefixes: Vec<&str> = prefixes.iter().map(String::as_str).collect();
    let writers = Writers::start(&cluster.client(), &prefixes, 8, 2);
    cluster.add_server("node4").await?;
    cluster.add_server("node5").await?;

    let started_at = Instant::now();
    admin
        .wait_until(
            "ranges are balanced over five stores",
            3 * MINUTE,
            async || {
                let counts = count_per_store(&admin).await?;
                Ok(counts.len() == 5
                    && is_balanced(
                        counts.values().map(|(replicas, _)| *replicas),
                        3 * RANGES / 5,
                    ))
            },
        )
        .await?;
    println!(
        "balanced after {:.1?}: {:?}",
        started_at.elapsed(),
        count_per_store(&admin).await?
    );
    // Let in-flight operators finish. After that, no new ones may start.
    tokio::time::sleep(Duration::from_secs(20)).await;
    let last = taken_decisions(&admin).await?.into_keys().max();
    let final_counts = count_per_store(&admin).await?;
    tokio::time::sleep(5 * MINUTE).await;
    let later: Vec<String> = taken_decisions(&admin)
        .await?
        .into_iter()
        .filter_map(|(id, description)| (Some(id) > last).then_some(description))
        .collect();
    ensure!(
        later.is_empty(),
        "schedulers kept making changes: {later:#?}"
    );
    println!("stable for five minutes: {final_counts:?}");

    let history = writers.stop().await?;
    println!(
        "{} writes acknowledged, none failed",
        history.acknowledged()
    );
    history.verify_no_failures(&cluster.client()).await?;
    cluster.assert_no_errors()
}
