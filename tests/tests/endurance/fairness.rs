//! Checks that repeated full scans and a hot key do not starve a few clients that use other keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::StreamExt;
use futures::future::try_join_all;
use holdfast_tests::Client;
use reqwest::{Method, header};
use tokio::runtime::Builder;
use tokio::task::JoinHandle;

use crate::memory::ClusterMemoryMonitor;
use crate::preload::fill;
use crate::probe::{ForegroundLoad, Latencies};
use crate::{cluster_metric, start_cluster_with_fixed_memory, test_duration};

const ROWS: usize = 100_000;
const CLIENTS: usize = 4;
/// Number of hot key clients. Half of them write.
const HOT_KEY_CLIENTS: usize = 16;
const DURATION: Duration = Duration::from_secs(20);
/// Memory growth allowed for a server. The cache of recently written rows, the active and flushing
/// memtables and the Raft log's memtable each grow to 64 MiB. The store and the router each get as
/// much for requests.
const MAX_EXTRA_MIB: u64 = 6 * 64;
/// Foreground requests that must be served for each page that a store scans.
const MIN_REQUESTS_PER_PAGE: f64 = 1.0;
/// Foreground requests that must be served for each request to the hot key: a quarter of the share
/// that equal treatment of all clients would give.
const MIN_REQUESTS_PER_HOT_REQUEST: f64 = CLIENTS as f64 / HOT_KEY_CLIENTS as f64 / 4.0;
const SCAN_PAGES: &str = r#"holdfast_store_ops_total{op="scan",result="ok"}"#;

/// Background tasks, each returning its number of completed operations.
type BackgroundTasks = Vec<JoinHandle<anyhow::Result<usize>>>;

/// Streams all rows and returns their number.
pub(crate) async fn read_everything(client: &Client) -> anyhow::Result<usize> {
    let request = client
        .request(Method::GET, "/v1/kv?prefix=row/")
        .header(header::ACCEPT, "application/x-ndjson");
    let mut body = request.send().await?.error_for_status()?.bytes_stream();
    let mut lines = 0;
    while let Some(chunk) = body.next().await {
        lines += chunk?.iter().filter(|byte| **byte == b'\n').count();
    }
    lines.checked_sub(1).context("stream has no final line")
}

/// Spawns a task that scans all rows until stopped and returns the number of scans.
fn start_scanner(client: &Client, stop: &Arc<AtomicBool>) -> BackgroundTasks {
    let client = client.clone();
    let stop = stop.clone();
    vec![tokio::spawn(async move {
        let mut count = 0;
        while !stop.load(Ordering::Relaxed) {
            let rows = read_everything(&client).await?;
            ensure!(rows == ROWS, "{rows} of {ROWS} rows");
            count += 1;
        }
        Ok(count)
    })]
}

/// Spawns clients that write or read the hot key until stopped. Each returns its number of
/// requests.
fn start_hot_key_clients(client: &Client, stop: &Arc<AtomicBool>) -> BackgroundTasks {
    let spawn_client = |number: usize| {
        let client = client.clone();
        let stop = stop.clone();
        tokio::spawn(async move {
            let mut count = 0;
            while !stop.load(Ordering::Relaxed) {
                let response = match number % 2 {
                    0 => client.put("hot", "a hot value").await?,
                    _ => client.get("hot").await?,
                };
                ensure!(matches!(response.status, 200..300 | 404), "{response:?}");
                count += 1;
            }
            Ok(count)
        })
    };
    (0..HOT_KEY_CLIENTS).map(spawn_client).collect()
}

/// Foreground latencies, and the number of background operations that ran concurrently.
#[derive(Default)]
struct Scenario {
    latencies: Latencies,
    done: usize,
}

impl Scenario {
    /// Measures one more round. The background load has its own thread and connections, like an
    /// unrelated client.
    async fn run_round(
        &mut self,
        client: &Client,
        background: fn(&Client, &Arc<AtomicBool>) -> BackgroundTasks,
    ) -> anyhow::Result<()> {
        let stop = Arc::new(AtomicBool::new(false));
        let background_client = Client::new(client.url().to_owned());
        let background_stop = stop.clone();
        let background = tokio::task::spawn_blocking(move || {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let done = runtime.block_on(async {
                try_join_all(background(&background_client, &background_stop)).await
            })?;
            done.into_iter().sum::<anyhow::Result<usize>>()
        });
        let foreground = ForegroundLoad::start(client, "work/", CLIENTS);
        tokio::time::sleep(Duration::from_secs(1)).await;
        let latencies = foreground.stop().await;
        stop.store(true, Ordering::Relaxed);
        self.done += background.await.context("background task panicked")??;
        self.latencies.merge(latencies?);
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_scan_and_hot_key_do_not_starve_other_clients() -> anyhow::Result<()> {
    let cluster = start_cluster_with_fixed_memory(3).await?;
    let admin = cluster.admin();
    let client = cluster.client();
    for key in [
        "hot",
        "row/",
        "row/025000",
        "row/050000",
        "row/075000",
        "work",
    ] {
        admin.split(key).await?;
    }
    fill(&client, ROWS, 64, |row| {
        (format!("row/{row:06}"), vec![b'x'; 100])
    })
    .await?;
    // Warm the block caches first, so that filling them does not count as memory growth.
    read_everything(&client).await?;
    let monitor = ClusterMemoryMonitor::start(&cluster)?;
    let pages_before = cluster_metric(&cluster, SCAN_PAGES).await?;

    // Alternate in one-second rounds, so that machine noise affects all three scenarios equally.
    let [mut alone, mut with_scan, mut with_hot_key] = <[Scenario; 3]>::default();
    for _ in 0..test_duration(DURATION)?.as_secs() {
        alone.run_round(&client, |_, _| Vec::new()).await?;
        with_scan.run_round(&client, start_scanner).await?;
        with_hot_key
            .run_round(&client, start_hot_key_clients)
            .await?;
    }

    let pages = cluster_metric(&cluster, SCAN_PAGES).await? - pages_before;

    println!("alone: {}", alone.latencies);
    println!(
        "during {} scans of {ROWS} rows: {}",
        with_scan.done, with_scan.latencies
    );
    println!(
        "during {} hot key requests: {}",
        with_hot_key.done, with_hot_key.latencies
    );
    let extras = monitor.extra_mib();
    println!("extra memory, MiB: {extras:?}");
    for (name, scenario) in [("scans", &with_scan), ("a hot key", &with_hot_key)] {
        let p99 = scenario.latencies.per_mille(990);
        let factor = p99.div_duration_f64(alone.latencies.per_mille(990));
        println!("foreground p99 with {name}: {factor:.1} times that without");
        ensure!(
            scenario.done > 0 && scenario.latencies.count() > 0,
            "no progress with {name}"
        );
    }

    // A slow machine reduces the foreground and the background alike, so the ratios remain.
    let per_page = with_scan.latencies.count() as f64 / pages;
    let per_hot_request = with_hot_key.latencies.count() as f64 / with_hot_key.done as f64;
    let ratios = format!(
        "{per_page:.2} foreground requests for each of {pages} scan pages, and \
         {per_hot_request:.2} for each hot key request"
    );
    println!("{ratios}");
    ensure!(pages > 0.0 && per_page >= MIN_REQUESTS_PER_PAGE, "{ratios}");
    ensure!(per_hot_request >= MIN_REQUESTS_PER_HOT_REQUEST, "{ratios}");
    ensure!(
        extras.iter().all(|(_, extra)| *extra < MAX_EXTRA_MIB),
        "{extras:?} MiB"
    );
    cluster.assert_no_errors()
}
