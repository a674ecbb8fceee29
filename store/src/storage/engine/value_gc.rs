//! Deletes the value rows of history below the GC revision.
//!
//! The terms are those of `docs/internals/history.md`:
//!
//! * The *GC revision* is the revision below which this store may drop history.
//! * An *undo row* holds the record that a change replaced.
//! * A *value row* holds a large value. When that is replaced, the undo row becomes its *owner*.
//! * The *revision index* has an entry for each change. It is sorted by *bucket* of 1,024
//!   revisions, and by key within a bucket.
//! * An *ingestion* installs a Raft snapshot by writing SSTs directly.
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
use crate::storage::disk_budget::WriteKind;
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
    /// remain, because the disk budget has no room for their tombstones.
    pub(crate) async fn collect_values(&self) -> Result<bool, Error> {
        let gc = &self.0.shared.history.value_gc;
        let mut start = gc.start.lock().await;
        // Go back to any owner that was written below `start` since the last pass.
        start.0 = start
            .0
            .min(gc.lowest_written.swap(u64::MAX, Ordering::SeqCst));

        let end = self.gc_revision();
        let mut remaining = (*start < end).then(|| format::index_interval(*start, end));
        let mut has_deleted = false;
        while let Some(entries) = remaining {
            self.admit().await;
            let _exclusive = gc.ingestions.write().await;
            let read = move |view: &EngineSnapshot| {
                read_page(view, entries, |entry, batch| {
                    delete_value(view, entry, batch)
                })
            };
            let (deletes, rest) = self.read(read).await?;

            // On a full disk, the disk budget admits only a few writes per second, and other
            // writers could use all of that. These deletes free more than they take, so the first
            // page of a pass bypasses that limit.
            if !deletes.is_empty() {
                let budget = self.disk_budget();
                let has_room = (!has_deleted && budget.has_min_free())
                    || budget.try_admit(WriteKind::Finish, 0);
                if !has_room {
                    return Ok(false);
                }
                has_deleted = true;
                self.write(deletes);
            }

            // Record the progress, in case this pass ends early. The next one then reads the
            // unfinished bucket from its start. Stay below `end`, or it would not run at all.
            if let Some(next) = rest.as_ref().and_then(|it| format::revision_of(&it.start)) {
                *start = next.min(end.previous());
            }
            remaining = rest;
        }
        *start = end;
        Ok(true)
    }

    /// Discards the records that the changes at the GC revision have replaced.
    ///
    /// A watch can start at that revision, so its changes are kept. But no read can ask for the
    /// revision before it, and a user who deletes a secret and compacts up to that delete expects
    /// the value to be gone, as in etcd. Returns false if the disk budget has no room.
    pub(crate) async fn discard_oldest_records(&self) -> Result<bool, Error> {
        let revision = self.gc_revision();
        let mut remaining = Some(format::index_interval(revision, revision));
        while let Some(entries) = remaining {
            self.admit().await;
            let _exclusive = self.0.shared.history.value_gc.ingestions.write().await;
            let read = move |view: &EngineSnapshot| {
                read_page(view, entries, |entry, batch| {
                    discard_record(view, entry, revision, batch)
                })
            };
            let (batch, rest) = self.read(read).await?;
            if !batch.is_empty() && !self.disk_budget().try_admit(WriteKind::Finish, 0) {
                return Ok(false);
            }
            self.write(batch);
            remaining = rest;
        }
        Ok(true)
    }
}

/// Calls `visit` with the keys of the first index entries in `entries`. Returns the writes that it
/// adds, and the rest of that interval.
fn read_page(
    view: &EngineSnapshot,
    entries: Interval,
    visit: impl Fn(&[u8], &mut WriteBatch) -> Result<(), Error>,
) -> Result<(WriteBatch, Option<Interval>), Error> {
    let mut batch = WriteBatch::default();
    let mut cost = 0;
    let max_cost = table_limit(MAX_PAGE_COST, 16);
    for entry in view.scan(&entries, false) {
        let entry = entry?;
        if cost >= max_cost {
            let start = Bytes::copy_from_slice(&entry.key);
            return Ok((batch, Some(Interval { start, ..entries })));
        }
        cost += entry.cost;
        if entry.value.is_some() {
            visit(&entry.key, &mut batch)?;
        }
    }
    Ok((batch, None))
}

/// Deletes the undo row of an index entry and its value row, if it owns one and is below the GC
/// revision.
fn delete_value(view: &EngineSnapshot, entry: &[u8], batch: &mut WriteBatch) -> Result<(), Error> {
    if !format::owns_value(entry) || !format::is_below(entry, view.gc_revision()) {
        return Ok(());
    }

    // The engine deletes an index entry together with its undo row. But an ingestion can leave an
    // entry without its row, which applying the Raft log may yet write. Delete only the entry then.
    let undo_key = undo_key_of(entry)?;
    let Some(previous) = view.get(undo_key)? else {
        batch.delete(entry);
        return Ok(());
    };
    if let Some((value_key, _)) = format::owned_value(undo_key, &previous) {
        batch.delete(value_key);
    }
    batch.delete(undo_key);
    Ok(())
}

/// Marks the undo row of an index entry as discarded and deletes its value row, if the change is at
/// `revision`.
fn discard_record(
    view: &EngineSnapshot,
    entry: &[u8],
    revision: Revision,
    batch: &mut WriteBatch,
) -> Result<(), Error> {
    if format::revision_of(entry) != Some(revision) {
        return Ok(());
    }
    let undo_key = undo_key_of(entry)?;
    let previous = view.get(undo_key)?;
    let Some(previous) = previous.filter(|it| !it.is_empty() && it != format::DISCARDED) else {
        return Ok(());
    };
    if let Some((value_key, _)) = format::owned_value(undo_key, &previous) {
        batch.delete(value_key);
    }
    batch.put(undo_key, Bytes::from_static(format::DISCARDED));
    Ok(())
}

fn undo_key_of(entry: &[u8]) -> Result<&[u8], Corruption> {
    format::indexed_undo_key(entry).ok_or_else(|| Corruption::truncated("history key"))
}
