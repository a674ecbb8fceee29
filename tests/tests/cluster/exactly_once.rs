//! Checks that every counter increment is applied exactly once while responses are lost and ranges
//! split, merge, move and change leaders.
//!
//! `HOLDFAST_INCREMENTS` sets the total number of increments over all counters (default 2,000).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use holdfast_tests::{Admin, Client, ClusterOptions, check_tiling};
use serde_json::json;

use crate::{env_or, start_cluster};

/// Number of counters, each with two competing clients. There are many because a client stalls for
/// a while after a lost response.
const COUNTERS: usize = 64;

/// Key at which the range is split.
const SPLIT_KEY: &str = "counter-32";

const MINUTE: Duration = Duration::from_secs(60);

/// Responses received by the clients of one counter.
#[derive(Default)]
struct CounterStats {
    key: String,
    acknowledged: AtomicUsize,
    /// Number of 504 responses. Such an increment may or may not have been applied.
    unknown: AtomicUsize,
}

/// Returns a counter's value and revision. Retries, because responses to reads are lost too.
async fn read_counter(client: &Client, key: &str) -> anyhow::Result<(usize, u64)> {
    let started_at = Instant::now();
    loop {
        let response = client.get(key).await?;
        if matches!(response.status, 503 | 504) && started_at.elapsed() < MINUTE {
            continue;
        }
        ensure!(response.status == 200, "{key}: {response:?}");
        let value = str::from_utf8(&response.body)?.parse()?;
        return Ok((
            value,
            response.revision.context("response has no revision")?,
        ));
    }
}

/// Increments the counter until `target_count` increments are acknowledged.
async fn increment(
    client: Client,
    stats: Arc<CounterStats>,
    target_count: usize,
) -> anyhow::Result<()> {
    while stats.acknowledged.load(Ordering::Relaxed) < target_count {
        let (value, revision) = read_counter(&client, &stats.key).await?;
        let write = client
            .compare_and_set(&stats.key, revision, (value + 1).to_string())
            .await?;
        match write.status {
            200 | 204 => drop(stats.acknowledged.fetch_add(1, Ordering::Relaxed)),
            504 => drop(stats.unknown.fetch_add(1, Ordering::Relaxed)),
            412 | 503 => {}
            _ => anyhow::bail!("{write:?}"),
        }
    }
    Ok(())
}

/// Repeatedly splits between the counters, moves a replica of the right range, transfers its
/// leadership and merges it back.
async fn churn_ranges(admin: Admin, stop: Arc<AtomicBool>) -> anyhow::Result<usize> {
    let mut rounds = 0;
    while !stop.load(Ordering::Relaxed) {
        for path in ["split", "move", "transfer-leader", "merge"] {
            let range = admin.range_of(SPLIT_KEY).await?;
            let voters = range.voters();
            let Some(spare_store) = (1..=4).find(|store| !voters.contains(store)) else {
                continue;
            };
            let (path, body) = match path {
                "split" => ("/v1/ranges/split".to_owned(), json!({"key": SPLIT_KEY})),
                "move" => (
                    format!("/v1/ranges/{}/move", range.id),
                    json!({"from_store": voters[rounds % voters.len()], "to_store": spare_store}),
                ),
                "transfer-leader" => (
                    format!("/v1/ranges/{}/transfer-leader", range.id),
                    json!({"to_store": voters[(rounds + 1) % voters.len()]}),
                ),
                _ => {
                    let left = admin.range_of("a").await?;
                    (format!("/v1/ranges/{}/merge", left.id), json!({}))
                }
            };
            // An operation that is rejected now is retried in a later round.
            admin.post_json(&format!("{path}?wait=true"), &body).await?;
        }
        rounds += 1;
    }
    Ok(rounds)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn increments_apply_once_despite_lost_responses() -> anyhow::Result<()> {
    let increments = usize::try_from(env_or("HOLDFAST_INCREMENTS", 2_000)?)?;
    let cluster = start_cluster(ClusterOptions {
        stores: 4,
        failpoints: "answer-lost=5%return",
        ..ClusterOptions::default().heavy()
    })
    .await?;
    let admin = cluster.admin();
    let client = cluster.client();
    admin.disable_schedulers().await?;
    let stats = |number| CounterStats {
        key: format!("counter-{number:02}"),
        ..CounterStats::default()
    };
    let counters: Vec<_> = (0..COUNTERS)
        .map(|number| Arc::new(stats(number)))
        .collect();
    for stats in &counters {
        ensure!(client.put(&stats.key, "0").await?.status < 300);
    }
    let stop = Arc::new(AtomicBool::new(false));
    let churn = tokio::spawn(churn_ranges(admin.clone(), stop.clone()));
    let clients: Vec<_> = counters
        .iter()
        .chain(&counters)
        .map(|stats| {
            tokio::spawn(increment(
                client.clone(),
                stats.clone(),
                increments / COUNTERS,
            ))
        })
        .collect();
    for client in clients {
        client.await??;
    }
    stop.store(true, Ordering::Relaxed);
    let rounds = churn.await??;

    let mut totals = (0, 0);
    for stats in &counters {
        let key = &stats.key;
        let (value, _) = read_counter(&client, key).await?;
        let acknowledged = stats.acknowledged.load(Ordering::Relaxed);
        let unknown = stats.unknown.load(Ordering::Relaxed);
        ensure!(
            (acknowledged..=acknowledged + unknown).contains(&value),
            "{key}: value is {value}, but {acknowledged} acknowledged and {unknown} unknown"
        );
        totals = (totals.0 + acknowledged, totals.1 + unknown);
    }
    println!(
        "{} acknowledged, {} unknown, {rounds} rounds of changes",
        totals.0, totals.1
    );
    ensure!(rounds > 0, "no round of range changes completed");
    check_tiling(&admin.wait_settled(3, MINUTE).await?)
}
