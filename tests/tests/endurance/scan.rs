//! Scans all keys through the router while their ranges are being split.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_tests::{Admin, Client, Cluster};
use reqwest::{Method, header};
use serde_json::{Value, json};

use crate::memory::ClusterMemoryMonitor;
use crate::{MINUTE, start_cluster_with_fixed_memory, store_metric};

const KEYS: usize = 5_000_000;
const BATCH: usize = 1_000;
/// Initial number of ranges.
const RANGES: usize = 8;
/// Memory growth allowed for a server: 64 MiB each for its store and its router.
const MAX_EXTRA_MIB: u64 = 2 * 64;
const PENDING_COMPACTION: &str = "holdfast_engine_pending_compaction_bytes";
const CACHE_MISSES: &str = r#"holdfast_engine_cache_requests_total{cache="blocks",result="miss"}"#;

fn key(number: usize) -> String {
    format!("row/{number:08}")
}

async fn fill(client: &Client) -> anyhow::Result<()> {
    stream::iter((0..KEYS).step_by(BATCH))
        .map(|from| async move {
            let put = |number| {
                json!({"put": {"key": key(number), "value": format!("value of {number}")}})
            };
            let body = json!({ "ops": (from..from + BATCH).map(put).collect::<Vec<_>>() });
            loop {
                let response = client
                    .send(client.request(Method::POST, "/v1/batch").json(&body))
                    .await?;
                let parsed: Value = serde_json::from_slice(&response.body)?;
                let results = parsed["results"].as_array().map_or(&[][..], Vec::as_slice);
                let is_done = |result: &Value| matches!(result["status"].as_u64(), Some(200 | 201));
                if response.status == 200 && results.len() == BATCH && results.iter().all(is_done) {
                    return anyhow::Ok(());
                }
                // The store is applying backpressure. Back off and retry the whole batch.
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        })
        .buffer_unordered(4)
        .try_collect()
        .await
}

/// Splits ranges one at a time until stopped, and returns the number of splits.
async fn keep_splitting(admin: Admin, stop: Arc<AtomicBool>) -> anyhow::Result<usize> {
    let mut splits = 0;
    while !stop.load(Ordering::Relaxed) {
        // A step coprime with the number of keys keeps the split keys far apart and never repeats
        // one.
        splits += 1;
        admin.split(&key(splits * 1_234_567 % KEYS)).await?;
    }
    Ok(splits)
}

/// Progress of a streaming scan.
#[derive(Default)]
struct ScanProgress {
    rows: usize,
    next_cursor: Option<String>,
    is_complete: bool,
}

impl ScanProgress {
    fn consume_line(&mut self, line: &[u8]) -> anyhow::Result<()> {
        ensure!(!self.is_complete, "a line after the last one");
        let line: Value = serde_json::from_slice(line)?;
        if let Some(actual) = line["key"].as_str() {
            ensure!(
                actual == key(self.rows),
                "{actual} instead of {}",
                key(self.rows)
            );
            ensure!(line["value"] == format!("value of {}", self.rows), "{line}");
            self.rows += 1;
            return Ok(());
        }
        ensure!(line.get("error").is_none(), "{line}");
        self.is_complete = line.get("next_cursor").is_some();
        self.next_cursor = line["next_cursor"].as_str().map(str::to_owned);
        Ok(())
    }
}

/// Streams one page of a million lines.
async fn read_page(client: &Client, progress: &mut ScanProgress) -> anyhow::Result<()> {
    let cursor = progress
        .next_cursor
        .take()
        .map(|cursor| format!("&cursor={cursor}"));
    let path = format!("/v1/kv?prefix=row/{}", cursor.unwrap_or_default());
    let request = client
        .request(Method::GET, &path)
        .header(header::ACCEPT, "application/x-ndjson");
    let response = request
        .timeout(30 * MINUTE)
        .send()
        .await?
        .error_for_status()?;
    progress.is_complete = false;
    let mut body = response.bytes_stream();
    let mut buffer = Vec::new();
    while let Some(chunk) = body.next().await {
        buffer.extend_from_slice(&chunk?);
        let lines = buffer
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |end| end + 1);
        for line in buffer[..lines]
            .split(|byte| *byte == b'\n')
            .filter(|line| !line.is_empty())
        {
            progress.consume_line(line)?;
        }
        buffer.drain(..lines);
    }
    ensure!(
        progress.is_complete,
        "stream was truncated after {} rows",
        progress.rows
    );
    Ok(())
}

/// Counts all rows, following the cursor across requests.
async fn count(client: &Client) -> anyhow::Result<()> {
    let mut rows = 0;
    let mut cursor = String::new();
    loop {
        let path = format!("/v1/kv?count=true&prefix=row/&timeout_ms=60000{cursor}");
        let response = client
            .send(client.request(Method::GET, &path).timeout(2 * MINUTE))
            .await?;
        let response: Value = serde_json::from_slice(&response.body)?;
        rows += response["count"]
            .as_u64()
            .with_context(|| response.to_string())?;
        match response["next_cursor"].as_str() {
            Some(next) => cursor = format!("&cursor={next}"),
            None => break,
        }
    }
    ensure!(rows == KEYS as u64, "{rows} of {KEYS} keys");
    Ok(())
}

/// Waits until no store has a compaction pending or running.
async fn wait_for_compactions(cluster: &Cluster) -> anyhow::Result<()> {
    let is_idle = async || {
        // The metric does not include a flush that is still running.
        tokio::time::sleep(Duration::from_secs(10)).await;
        let pending = store_metric(cluster, PENDING_COMPACTION).await?;
        anyhow::Ok(pending.iter().all(|bytes| *bytes == 0.0))
    };
    cluster
        .admin()
        .wait_until("compactions have finished", 5 * MINUTE, is_idle)
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_million_keys_are_read_while_ranges_split() -> anyhow::Result<()> {
    let cluster = start_cluster_with_fixed_memory(3).await?;
    let admin = cluster.admin();
    let client = cluster.client();
    admin.disable_schedulers().await?;
    for part in 1..RANGES {
        admin.split(&key(part * KEYS / RANGES)).await?;
    }
    let started_at = Instant::now();
    fill(&client).await?;
    println!("{KEYS} keys filled after {:.0?}", started_at.elapsed());

    // Fill the block caches, as on stores in production. Their size is configured and should not
    // count against the scan. A later compaction would replace the SSTs, and the scan would cache
    // the same rows a second time.
    wait_for_compactions(&cluster).await?;
    count(&client).await?;
    let misses_before = store_metric(&cluster, CACHE_MISSES).await?;

    let monitor = ClusterMemoryMonitor::start(&cluster)?;
    let stop = Arc::new(AtomicBool::new(false));
    let splitting = tokio::spawn(keep_splitting(admin.clone(), stop.clone()));
    let started_at = Instant::now();
    let mut progress = ScanProgress::default();
    let mut pages = 0;
    while pages == 0 || progress.next_cursor.is_some() {
        read_page(&client, &mut progress).await?;
        pages += 1;
    }
    let elapsed = started_at.elapsed();
    stop.store(true, Ordering::Relaxed);
    let splits = splitting.await.context("split task panicked")??;
    println!(
        "{} keys in {pages} streams, {elapsed:.1?}, during {splits} splits",
        progress.rows
    );
    let extras = monitor.extra_mib();
    println!("extra memory, MiB: {extras:?}");
    let misses_after = store_metric(&cluster, CACHE_MISSES).await?;
    println!("block cache misses: {misses_before:?} before the scan, {misses_after:?} after");
    ensure!(progress.rows == KEYS, "{} of {KEYS} keys", progress.rows);
    ensure!(splits > 0, "no range was split");
    ensure!(
        extras.iter().all(|(_, extra)| *extra < MAX_EXTRA_MIB),
        "{extras:?} MiB"
    );
    cluster.assert_no_errors()
}
