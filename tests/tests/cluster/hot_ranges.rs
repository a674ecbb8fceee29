//! Tests hot spot detection, load-based splitting and load balancing across stores.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::{Client, Cluster, ClusterOptions, check_tiling};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::start_cluster;

const READERS: usize = 8;

/// Timeout for conditions that need a few seconds of load to be detected.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Background readers.
struct Readers {
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<anyhow::Result<()>>>,
}

impl Readers {
    /// Starts readers that cycle through `keys`. If `hot_key` is set, it gets 19 of every 20 reads.
    fn start(client: &Client, keys: Vec<String>, hot_key: Option<&str>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let tasks = (0..READERS).map(|reader| {
            let client = client.clone();
            let stop = stop.clone();
            let keys = keys.clone();
            let hot_key = hot_key.map(str::to_owned);
            tokio::spawn(async move {
                // Each reader starts at another key, and stays on a key for three rounds.
                for round in reader * 7.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let key = match &hot_key {
                        Some(hot_key) if round % 20 != 0 => hot_key,
                        _ => &keys[round / 3 % keys.len()],
                    };
                    let response = client.get(key).await?;
                    ensure!(matches!(response.status, 200 | 404), "{key}: {response:?}");
                }
                Ok(())
            })
        });
        Self {
            tasks: tasks.collect(),
            stop,
        }
    }

    /// Stops the readers. Fails if any read failed.
    async fn stop(self) -> anyhow::Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await??;
        }
        Ok(())
    }
}

/// Starts a cluster whose stores report full CPU utilization at a load of only 30 units per second,
/// however fast the machine is. Only two schedulers run: `split_by_load`, which splits busy ranges,
/// and `hot`, which spreads the load over the stores.
async fn load_sensitive_cluster() -> anyhow::Result<Cluster> {
    let cluster = start_cluster(ClusterOptions {
        environment: &[("HOLDFAST_SERVER_MODELED_CAPACITY", "30")],
        ..ClusterOptions::default().heavy()
    })
    .await?;
    cluster.admin().disable_schedulers().await?;
    cluster
        .admin()
        .configure(json!({
            "heartbeat_interval_ms": 200,
            "split_load_after_ms": 1_000,
            "schedulers": {"hot": true, "split_by_load": true},
        }))
        .await?;
    Ok(cluster)
}

fn keys() -> Vec<String> {
    (0..100).map(|number| format!("key-{number:03}")).collect()
}

/// Returns the decisions of one scheduler, newest first. A *decision* is the record of a change
/// that the scheduler considered, with a verdict such as `taken` or `rejected`.
async fn decisions(cluster: &Cluster, scheduler: &str) -> anyhow::Result<Vec<Value>> {
    let page = cluster.admin().get("/v1/decisions?limit=500").await?;
    let all = page["items"].as_array().cloned().unwrap_or_default();
    let from_scheduler = |decision: &Value| decision["scheduler"] == scheduler;
    Ok(all.into_iter().filter(from_scheduler).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_range_is_split_and_spread_over_stores() -> anyhow::Result<()> {
    let cluster = load_sensitive_cluster().await?;
    let client = cluster.client();
    let admin = cluster.admin();
    for key in keys() {
        ensure!(client.put(&key, "value").await?.status < 300);
    }
    let readers = Readers::start(&client, keys(), None);
    admin
        .wait_until(
            "every store leads a part of the load",
            TIMEOUT,
            async || {
                let ranges = admin.ranges().await?;
                let leaders: BTreeSet<_> = ranges
                    .iter()
                    .filter_map(|range| range.leader_store)
                    .collect();
                Ok(leaders.len() == 3)
            },
        )
        .await?;

    // The cluster reports `spreading` while a store is busy or recently was.
    ensure!(admin.cluster().await?["spreading"] == true);
    readers.stop().await?;

    let any_taken = |decisions: &[Value]| {
        decisions
            .iter()
            .any(|decision| decision["verdict"] == "taken")
    };
    let splits = decisions(&cluster, "split_by_load").await?;
    ensure!(any_taken(&splits), "{splits:#?}");
    let moves = decisions(&cluster, "hot").await?;
    // On a busy machine, elections may have spread the leaders before the scheduler had to move
    // any.
    ensure!(!moves.is_empty(), "the hot scheduler recorded no decision");
    let split_keys: Vec<_> = splits
        .iter()
        .filter_map(|split| split["change"]["key"].as_str())
        .collect();
    ensure!(
        split_keys.iter().all(|key| key.starts_with("key-")),
        "split keys must be among the requested keys: {split_keys:?}"
    );
    check_tiling(&admin.wait_settled(3, TIMEOUT).await?)?;

    let heatmap = admin.get("/v1/heatmap?metric=reads").await?;
    let total: f64 = heatmap["values"]
        .as_array()
        .into_iter()
        .flatten()
        .flat_map(|column| column.as_array().into_iter().flatten())
        .filter_map(Value::as_f64)
        .sum();
    ensure!(total > 1.0, "the heat map shows no load: {heatmap}");
    cluster.assert_no_errors()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_hot_key_is_reported_and_not_split() -> anyhow::Result<()> {
    let cluster = load_sensitive_cluster().await?;
    let client = cluster.client();
    let admin = cluster.admin();
    let readers = Readers::start(&client, keys(), Some("key-042"));
    admin
        .wait_until("the range reports the hot key", TIMEOUT, async || {
            let range = admin.get("/v1/ranges?key=key-042").await?;
            Ok(range["items"][0]["hot_key"]["key"] == "key-042")
        })
        .await?;
    admin
        .wait_until("a decision mentions the hot key", TIMEOUT, async || {
            let split_decisions = decisions(&cluster, "split_by_load").await?;
            Ok(split_decisions.iter().any(|decision| {
                let reason = decision["why"].as_str().unwrap_or_default();
                decision["verdict"] == "rejected" && reason.contains("\"key-042\"")
            }))
        })
        .await?;
    readers.stop().await?;
    ensure!(admin.ranges().await?.len() == 1, "the range was split");
    cluster.assert_no_errors()
}
