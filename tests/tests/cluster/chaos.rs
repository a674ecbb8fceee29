//! Chaos test: a long sequence of concurrent random splits, merges, moves and leader transfers
//! under load.
//!
//! `HOLDFAST_CHANGES` sets the number of changes (default 200) and `HOLDFAST_SEED` the random seed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::{Admin, Client, ClusterOptions, Range, Writers, check_tiling};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use crate::{env_or, start_cluster};

const MINUTE: Duration = Duration::from_secs(60);

/// Number of stores. Each range has replicas on three of them.
const STORES: u64 = 5;

/// Number of changes requested concurrently.
const WORKERS: u64 = 4;

/// Bounds within which the number of ranges is kept.
const RANGES: std::ops::Range<usize> = 8..40;

/// An admin request: its name, path and body.
type RangeChange = (&'static str, String, Value);

fn choose_change(ranges: &[Range], rng: &mut StdRng) -> Option<RangeChange> {
    let range = ranges.choose(rng)?;
    let id = range.id;
    let kinds = if ranges.len() <= RANGES.start {
        0..1
    } else if ranges.len() >= RANGES.end {
        1..2
    } else {
        0..4
    };
    let change = match rng.random_range(kinds) {
        0 => {
            let letter = char::from(rng.random_range(b'a'..=b'h'));
            let key = format!(
                "{letter}{:03}-{:02}",
                rng.random_range(0..8),
                rng.random_range(0..20)
            );
            ("split", "/v1/ranges/split".to_owned(), json!({"key": key}))
        }
        1 => ("merge", format!("/v1/ranges/{id}/merge"), json!({})),
        2 => {
            let voters = range.voters();
            let spare_stores: Vec<u64> = (1..=STORES)
                .filter(|store| !voters.contains(store))
                .collect();
            let body =
                json!({"from_store": voters.choose(rng)?, "to_store": spare_stores.choose(rng)?});
            ("move", format!("/v1/ranges/{id}/move"), body)
        }
        _ => {
            let body = json!({"to_store": range.voters().choose(rng)?});
            ("transfer", format!("/v1/ranges/{id}/transfer-leader"), body)
        }
    };
    Some(change)
}

/// Requests changes until `done` reaches `target_count`, and returns the count of each outcome. A
/// change that is rejected because it conflicts with another does not count toward the target.
async fn make_changes(
    admin: Admin,
    mut rng: StdRng,
    done: Arc<AtomicUsize>,
    target_count: usize,
) -> anyhow::Result<BTreeMap<String, usize>> {
    let mut counts = BTreeMap::new();
    while done.load(Ordering::Relaxed) < target_count {
        let ranges = admin.ranges().await?;
        let Some((kind, path, body)) = choose_change(&ranges, &mut rng) else {
            continue;
        };
        let (status, response) = admin.post_json(&format!("{path}?wait=true"), &body).await?;
        let outcome = match (status, response["state"].as_str()) {
            (200, Some("done")) => {
                done.fetch_add(1, Ordering::Relaxed);
                kind.to_owned()
            }
            // The operator may have become obsolete while it ran, because another worker split or
            // moved one of its ranges.
            (200 | 202, Some(state)) => format!("{kind}: {state}"),
            (400 | 404 | 409 | 429 | 503, _) => format!("{kind}: rejected"),
            _ => anyhow::bail!("{kind} {body}: {status}: {response}"),
        };
        *counts.entry(outcome).or_default() += 1;
    }
    Ok(counts)
}

/// Checks that all replicas of every range have the same rows: a scan returns the same result
/// whichever replica is the leader.
async fn check_replicas(admin: &Admin, client: &Client, ranges: &[Range]) -> anyhow::Result<()> {
    let mut first = None;
    for index in 0..3 {
        for range in ranges {
            let store = range.voters()[index];
            admin
                .wait_until("the replica becomes leader", MINUTE, async || {
                    let path = format!("/v1/ranges/{}/transfer-leader?wait=true", range.id);
                    let (_, response) = admin.post_json(&path, &json!({"to_store": store})).await?;
                    Ok(response["state"] == "done")
                })
                .await?;
        }
        let rows = client.scan_all().await?;
        let expected = first.get_or_insert_with(|| rows.clone());
        ensure!(
            *expected == rows,
            "replicas diverge: got {} rows, expected {}",
            rows.len(),
            expected.len()
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_range_changes_lose_no_writes() -> anyhow::Result<()> {
    let target_count = usize::try_from(env_or("HOLDFAST_CHANGES", 200)?)?;
    let seed = env_or("HOLDFAST_SEED", 7)?;
    let cluster = start_cluster(ClusterOptions::servers(STORES.try_into()?).heavy()).await?;
    let admin = cluster.admin();
    admin.disable_schedulers().await?;
    let writers = Writers::start(
        &cluster.client(),
        &["a", "b", "c", "d", "e", "f", "g", "h"],
        8,
        20,
    );

    let done = Arc::new(AtomicUsize::new(0));
    let workers = (0..WORKERS).map(|worker| {
        let rng = StdRng::seed_from_u64(seed.wrapping_mul(WORKERS) + worker);
        tokio::spawn(make_changes(admin.clone(), rng, done.clone(), target_count))
    });
    let mut counts = BTreeMap::<String, usize>::new();
    for worker in workers.collect::<Vec<_>>() {
        for (kind, count) in worker.await?? {
            *counts.entry(kind).or_default() += count;
        }
    }
    println!("{counts:#?}");
    for kind in ["split", "merge", "move", "transfer"] {
        ensure!(
            counts.contains_key(kind),
            "no {kind} succeeded: {counts:#?}"
        );
    }

    let history = writers.stop().await?;
    println!("{} writes acknowledged", history.acknowledged());
    history.verify_no_failures(&cluster.client()).await?;
    let ranges = admin.wait_settled(3, MINUTE).await?;
    check_tiling(&ranges)?;
    check_replicas(&admin, &cluster.client(), &ranges).await?;
    cluster.assert_no_errors()
}
