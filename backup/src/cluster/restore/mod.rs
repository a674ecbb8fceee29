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

use std::cell::Cell;
use std::pin::pin;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_client::{Client, Record, Scan, ScanItem};
use serde::Serialize;

use super::connection::Cluster;
use super::parallel::{cut, next_batch, row_bytes};
use super::state::State;
use crate::catalog::{Catalog, Target};
use crate::error::Result;
use crate::progress::Progress;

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
    /// Returns [`crate::Error::PreconditionFailed`] unless the cluster is empty or has an
    /// unfinished restore of the same revision.
    pub async fn whole(&self, access: AccessSource) -> Result<RestoreSummary> {
        whole::restore(self, access).await
    }

    /// Writes the keys with `prefix` into a live cluster, with new revisions.
    ///
    /// # Errors
    /// Returns [`crate::Error::PreconditionFailed`] if existing keys differ from the backup and
    /// `on_conflict` is `Fail`, and [`crate::Error::NotFound`] if the backup has no such key.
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

impl KeyCounts {
    fn plus(self, other: Self) -> Self {
        Self {
            restored: self.restored + other.restored,
            existing: self.existing + other.existing,
            expired: self.expired + other.expired,
            lease_ended: self.lease_ended + other.lease_ended,
            conflicts: self.conflicts + other.conflicts,
        }
    }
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

fn is_expired(record: &Record, now_ms: u64) -> bool {
    record.expires_ms.is_some_and(|ms| ms <= now_ms)
}

/// Divides `state`, the backup's keys at the restored point, into up to `streams` spans of similar
/// size. Calls `process` on the batches of all spans concurrently, so that they load different
/// ranges, and adds up the results.
///
/// `process` must be safe to repeat. The client backs off and retries until its timeout, but in an
/// overloaded cluster one batch can wait longer. It is repeated while other batches succeed.
pub(crate) async fn for_each_batch(
    state: &State,
    streams: u64,
    progress: Progress,
    process: impl AsyncFn(Vec<ScanItem>) -> Result<KeyCounts>,
) -> Result<KeyCounts> {
    let total = Cell::new(KeyCounts::default());
    let load = async |span| -> Result {
        let mut rows = state.rows(span).fuse();
        loop {
            let batch = next_batch(&mut rows).await?;
            if batch.is_empty() {
                return Ok(());
            }
            let bytes: usize = batch.iter().map(row_bytes).sum();
            progress.advance(batch.len() as u64, bytes as u64).await;

            let counts = loop {
                let before = total.get();
                match process(batch.clone()).await {
                    // Retry only if another batch has succeeded during this attempt.
                    Err(error) if error.is_transient() && total.get() != before => {}
                    result => break result?,
                }
            };
            total.set(total.get().plus(counts));
        }
    };

    // `cut` removes the `holes` from a span. These are empty, so they only divide it.
    let keys = state.split_keys(streams).into_iter();
    let holes = Vec::from_iter(keys.map(|key| (key.clone(), key)));
    stream::iter(cut(state.span.clone(), &holes))
        .map(Ok)
        .try_for_each_concurrent(None, load)
        .await?;
    Ok(total.get())
}

/// Scans the cluster over the span of the sorted `rows`, with `options` applied to the scan.
/// Returns one result for each row: `compare(saved, live)`, or `None` if the cluster lacks its key.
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
