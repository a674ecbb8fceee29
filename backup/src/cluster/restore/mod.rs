//! Restores a backup into a cluster (`docs/operations/restore.md`).
//!
//! * `whole` loads a whole backup into an empty cluster, with the original revisions.
//! * `config` restores that cluster's settings, placement rules and tokens.
//! * `prefix` writes some of the keys into a live cluster, with new revisions.
//! * `splits` prepares the ranges for either load.
//!
//! A restore keeps no checkpoint. It resumes by comparing the backup with the cluster.

mod access;
mod config;
mod prefix;
mod splits;
mod whole;

use std::pin::pin;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use holdfast_client::{Client, Record, Scan, ScanItem};
use holdfast_common::types::limits::MAX_BATCH_OPS;
use serde::Serialize;

use super::connection::Cluster;
use crate::catalog::{Catalog, Target};
use crate::error::{Error, Result};
use crate::progress::Progress;

/// Size from which a batch takes no more rows. With one more row of the maximum size, its base64
/// form is still within the router's body limit.
const BATCH_BYTES: usize = 512 << 10;

/// Maximum number of batches in flight.
const CONCURRENT_BATCHES: usize = 4;

/// The users, roles and tokens that a whole restore brings back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessSource {
    /// Only what was valid both at the restored point and in the newest backup.
    Both,
    /// Those of the last backup up to the restored point, even if they were withdrawn later.
    Point,
    /// Those of the newest backup, even if an intruder added them.
    Newest,
}

/// What a prefix restore does with an existing key that differs from the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnConflict {
    /// Writes nothing at all.
    Fail,
    /// Keeps the existing key.
    Keep,
    /// Replaces it.
    Overwrite,
}

/// The source, the destination and the options of a restore.
pub struct Restore {
    /// The backup location.
    pub catalog: Catalog,
    /// The cluster to write to.
    pub cluster: Cluster,
    /// The point to restore. The default is the newest one, unless a whole restore is resumed.
    pub target: Option<Target>,
    /// Bytes of keys and values to write per second, or 0 for no limit.
    pub rate_limit: u64,
}

impl Restore {
    /// Restores all keys, leases, settings, placement rules and tokens, with their revisions.
    ///
    /// # Errors
    /// Returns [`Error::PreconditionFailed`] unless the cluster is empty or has an unfinished
    /// restore of the same revision.
    pub async fn whole(&self, access: AccessSource) -> Result<RestoreSummary> {
        whole::restore(self, access).await
    }

    /// Writes the keys with `prefix` into a live cluster, with new revisions.
    ///
    /// # Errors
    /// Returns [`Error::PreconditionFailed`] if existing keys differ from the backup and
    /// `on_conflict` is `Fail`, and [`Error::NotFound`] if the backup has no such key.
    pub async fn prefix(&self, prefix: &[u8], on_conflict: OnConflict) -> Result<RestoreSummary> {
        prefix::restore(self, prefix, on_conflict).await
    }
}

/// The backup's keys, by outcome.
#[derive(Clone, Copy, Default, PartialEq, Serialize)]
pub struct KeyCounts {
    /// Written to the cluster.
    pub restored: u64,
    /// Already equal to the backup.
    pub existing: u64,
    /// Skipped because their TTL has passed.
    pub expired: u64,
    /// Skipped because their lease has ended.
    pub lease_ended: u64,
    /// Different in the cluster, and left unchanged.
    pub conflicts: u64,
}

/// The result of a restore.
#[derive(Serialize)]
pub struct RestoreSummary {
    /// The restored revision, in decimal.
    pub revision: String,
    /// The number of keys with each outcome.
    #[serde(flatten)]
    pub keys: KeyCounts,
    /// True if the backup omits some of the keys that the restore was to cover.
    pub partial: bool,
    /// A description of the keys that the backup covers.
    pub scope: String,
    /// The cluster's revision after a whole restore.
    pub current_revision: Option<String>,
    /// The admin token that a whole restore created.
    pub token: Option<String>,
}

async fn has_keys(client: &Client, scan: Scan) -> Result<bool> {
    let mut scan = pin!(client.scan(scan.keys_only().limit(1)));
    Ok(scan.try_next().await?.is_some())
}

fn row_bytes(row: &ScanItem) -> usize {
    row.key.len() + row.record.value.len()
}

fn is_expired(record: &Record, now_ms: u64) -> bool {
    record.expires_ms.is_some_and(|ms| ms <= now_ms)
}

/// Calls `process` on concurrent batches of `rows`, and adds up the results.
async fn for_each_batch(
    rows: impl Stream<Item = Result<ScanItem>> + Unpin,
    progress: Progress,
    process: impl AsyncFn(Vec<ScanItem>) -> Result<KeyCounts>,
) -> Result<KeyCounts> {
    let batches = stream::try_unfold(
        (rows.fuse(), progress),
        |(mut rows, mut progress)| async move {
            let mut batch = Vec::new();
            let mut bytes = 0;
            while batch.len() < MAX_BATCH_OPS
                && bytes < BATCH_BYTES
                && let Some(row) = rows.try_next().await?
            {
                bytes += row_bytes(&row);
                batch.push(row);
            }
            progress.advance(batch.len() as u64, bytes as u64).await;
            Ok::<_, Error>((!batch.is_empty()).then_some((batch, (rows, progress))))
        },
    );

    let mut results = pin!(
        batches
            .map_ok(|batch| process(batch))
            .try_buffer_unordered(CONCURRENT_BATCHES)
    );
    let mut total = KeyCounts::default();
    while let Some(counts) = results.try_next().await? {
        total.restored += counts.restored;
        total.existing += counts.existing;
        total.expired += counts.expired;
        total.lease_ended += counts.lease_ended;
        total.conflicts += counts.conflicts;
    }
    Ok(total)
}

/// Compares each of the sorted `rows` with its record in the cluster, which is the second argument
/// of `compare`. The result is `None` for an absent key.
async fn compare_with_cluster(
    client: &Client,
    rows: &[ScanItem],
    options: fn(Scan) -> Scan,
    compare: impl Fn(&Record, &Record) -> Option<bool>,
) -> Result<Vec<Option<bool>>> {
    let mut results = vec![None; rows.len()];
    if let (Some(first), Some(last)) = (rows.first(), rows.last()) {
        let end = Bytes::from([&last.key[..], &[0]].concat());
        let mut scan = pin!(client.scan(options(Scan::between(first.key.clone(), end))));
        while let Some(live) = scan.try_next().await? {
            if let Ok(index) = rows.binary_search_by_key(&&live.key, |row| &row.key) {
                results[index] = compare(&rows[index].record, &live.record);
            }
        }
    }
    Ok(results)
}
