//! Corrupts blob files while a running store has them open and has some of their values cached.

use std::io::ErrorKind;

use anyhow::{Context, ensure};
use futures::future::try_join_all;
use holdfast_tests::{Client, ClusterOptions};

use crate::corruption::{
    MINUTE, PAGE, files, flip_bit, store_id, wait_for_corruption_exit, wait_until_rebuilt,
};
use crate::start_cluster;

/// The smallest memory budget that a server accepts. Its caches hold about a third of the rows.
const MIN_MEMORY_BYTES: &str = "268435456";
const ROWS: u64 = 5_000;
const VALUE_BYTES: u64 = 16 << 10;
const WRITERS: u64 = 16;

fn key(number: u64) -> String {
    format!("k{number:06}")
}

/// Returns an incompressible value that is unique to the key.
fn value(number: u64) -> Vec<u8> {
    let mut state = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let words = (0..VALUE_BYTES / 8).flat_map(|_| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (state ^ (state >> 33)).to_le_bytes()
    });
    words.collect()
}

async fn fill(client: &Client) -> anyhow::Result<()> {
    let writers = (0..WRITERS).map(|writer| async move {
        for number in (writer..ROWS).step_by(WRITERS as usize) {
            while client.put(key(number), value(number)).await?.status >= 300 {}
        }
        anyhow::Ok(())
    });
    try_join_all(writers).await.map(drop)
}

/// Scans all rows. Returns false if the scan fails, and an error if rows are missing or wrong.
async fn scan_and_verify(client: &Client) -> anyhow::Result<bool> {
    let Ok(rows) = client.scan_all().await else {
        return Ok(false);
    };
    ensure!(rows.len() as u64 == ROWS, "{} rows", rows.len());
    for (number, row) in (0..ROWS).zip(rows) {
        let expected = (key(number).into_bytes(), value(number));
        ensure!(row == expected, "{} has the wrong value", key(number));
    }
    Ok(true)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blob_files_corrupted_at_runtime_never_return_wrong_data() -> anyhow::Result<()> {
    let cluster = start_cluster(ClusterOptions {
        environment: &[("HOLDFAST_SERVER_MEMORY_BYTES", MIN_MEMORY_BYTES)],
        ..ClusterOptions::default().heavy()
    })
    .await?;
    let admin = cluster.admin();
    let client = cluster.client();
    // Write more than the caches hold, and wait until server 2 has at least half of it in blob
    // files. Then read all rows, so that the files are open and some values are cached.
    fill(&client).await?;
    let dir = cluster
        .member("server-2")?
        .data_dir
        .context("member has no data directory")?;
    let blob_dir = dir.join("data/keyspaces/2/blobs");
    let is_flushed = async || {
        let sizes = files(&blob_dir)?
            .into_iter()
            .filter_map(|file| Some(file.metadata().ok()?.len()));
        Ok(sizes.sum::<u64>() > ROWS * VALUE_BYTES / 2)
    };
    admin
        .wait_until("values are flushed to blob files", MINUTE, is_flushed)
        .await?;
    ensure!(scan_and_verify(&client).await?, "full scan failed");

    // Make server 2 the leader of all ranges, so that scans read its files.
    let id = store_id(&admin, "server-2")
        .await?
        .context("store ID is unknown")?;
    admin.disable_schedulers().await?;
    for range in admin.ranges().await? {
        let path = format!("/v1/ranges/{}/transfer-leader?wait=true", range.id);
        admin
            .post_json(&path, &serde_json::json!({ "to_store": id }))
            .await?;
    }

    // Flip one bit in each page of each blob file.
    for file in files(&blob_dir)? {
        let pages = (0..file.metadata().map_or(0, |file| file.len())).step_by(PAGE as usize);
        for offset in pages {
            match flip_bit(&file, offset) {
                // Reclamation has just deleted this file.
                Err(error) if is_not_found(&error) => break,
                result => result?,
            }
        }
    }

    // Scan until the store reads a corrupted value. A scan may fail, but not return wrong data.
    let has_exited = async || {
        scan_and_verify(&client).await?;
        Ok(cluster.member("server-2")?.pid.is_none())
    };
    admin
        .wait_until(
            "the store detects the corruption and exits",
            MINUTE,
            has_exited,
        )
        .await?;
    wait_for_corruption_exit(&cluster, "server-2").await?;
    let is_readable = async || scan_and_verify(&client).await;
    admin
        .wait_until("the other replicas serve all rows", MINUTE, is_readable)
        .await?;

    // After a restart, the server replaces the corrupt store with a new one.
    cluster.start_member("server-2").await?;
    wait_until_rebuilt(&cluster, "server-2", id).await?;
    ensure!(scan_and_verify(&client).await?, "full scan failed");
    Ok(())
}

fn is_not_found(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<std::io::Error>()
        .is_some_and(|error| error.kind() == ErrorKind::NotFound)
}
