//! Deletes the value rows of history below the GC revision.
//!
//! The key of a value row does not show whether it is still needed, because an old value can be a
//! key's current one. So the compaction filter leaves value rows, and the undo rows that own them.
//! A *pass* finds those undo rows in the revision index, and deletes each with its value row.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use holdfast_common::env::table_limit;
use holdfast_common::types::revision::Revision;
use tokio::sync::{Mutex, RwLock};

use super::{Engine, EngineSnapshot, Error, WriteBatch};
use crate::storage::corruption::Corruption;
use crate::storage::history::format;
use crate::storage::keys::Interval;

/// Scan cost at which a page of a pass ends: about this many index entries.
const MAX_PAGE_COST: usize = 4096;

/// The progress of the passes. It is not stored, so the first pass reads the index from its start.
#[derive(Default)]
pub(super) struct ValueGc {
    /// The revision at which the next pass starts. Locked during a pass.
    start: Mutex<Revision>,
    /// The lowest revision of the owners that were written since the last pass started. A replica
    /// that catches up writes them below `start`.
    lowest_written: AtomicU64,
    /// Held exclusively from reading a page until its deletes are written, and shared by
    /// ingestions. An ingestion in between could give a value row a new owner.
    pub(super) ingestions: Arc<RwLock<()>>,
}

impl ValueGc {
    /// Records a row that the next commit or a running ingestion will add.
    pub(super) fn record_put(&self, key: &[u8]) {
        if format::owns_value(key)
            && let Some(revision) = format::revision_of(key)
        {
            self.lowest_written.fetch_min(revision.0, Ordering::SeqCst);
        }
    }
}

impl Engine {
    /// Deletes the value rows that were replaced below the GC revision. Returns false if some
    /// remain, because the tombstones have used up `budget_bytes`. The last page can exceed it.
    pub(crate) async fn collect_values(&self, mut budget_bytes: u64) -> Result<bool, Error> {
        let gc = &self.0.shared.history.value_gc;
        let mut start = gc.start.lock().await;
        start.0 = start
            .0
            .min(gc.lowest_written.swap(u64::MAX, Ordering::SeqCst));

        let end = self.gc_revision();
        let mut remaining = (*start < end).then(|| format::index_interval(*start, end));
        while let Some(entries) = remaining {
            self.admit().await;
            let _exclusive = gc.ingestions.write().await;
            let (deletes, rest) = self.read(move |view| read_page(view, entries)).await?;
            if budget_bytes == 0 && !deletes.is_empty() {
                return Ok(false);
            }
            budget_bytes = budget_bytes.saturating_sub(deletes.bytes() as u64);
            self.write(deletes);

            // A pass that ends early is resumed at the start of the unfinished bucket.
            if let Some(next) = rest.as_ref().and_then(|it| format::revision_of(&it.start)) {
                *start = next.min(end.previous());
            }
            remaining = rest;
        }
        *start = end;
        Ok(true)
    }
}

/// Returns the deletes for the first index entries in `entries`, and the rest of that interval.
fn read_page(
    view: &EngineSnapshot,
    entries: Interval,
) -> Result<(WriteBatch, Option<Interval>), Error> {
    let mut deletes = WriteBatch::default();
    let mut cost = 0;
    let max_cost = table_limit(MAX_PAGE_COST, 16);
    for entry in view.scan(&entries, false) {
        let entry = entry?;
        if cost >= max_cost {
            let start = Bytes::copy_from_slice(&entry.key);
            return Ok((deletes, Some(Interval { start, ..entries })));
        }
        cost += entry.cost;
        if entry.value.is_none()
            || !format::owns_value(&entry.key)
            || !format::is_below(&entry.key, view.gc_revision())
        {
            continue;
        }

        // Deleting an undo row also deletes its index entry. An ingestion can leave an entry
        // without its row, which the log may yet write.
        let undo_key = format::indexed_undo_key(&entry.key)
            .ok_or_else(|| Corruption::truncated("history key"))?;
        let Some(previous) = view.get(undo_key)? else {
            deletes.delete(&entry.key[..]);
            continue;
        };
        if let Some((value_key, _)) = format::owned_value(undo_key, &previous) {
            deletes.delete(value_key);
        }
        deletes.delete(undo_key);
    }
    Ok((deletes, None))
}
