//! MVCC history: the earlier versions of records (`docs/internals/history.md`).
//!
//! A key's newest version stays in its record. Each change also writes an *undo row* with the
//! record that it replaced, if any. The engine's writer thread derives two more rows from an undo
//! row. One is its entry in the *revision index*, which groups changes into *buckets* of 1,024
//! revisions. The other, for a few undo rows, is a *size sample*, from which the size of the
//! history is estimated. Compactions drop all three once they are below the store's *GC revision*.
//!
//! A large value is stored outside its record, in a *value row*. It is not copied: the undo row
//! takes over the value row, and the engine deletes the two together.
//!
//! A change's *position* is the index of its action in its transaction. It orders the changes that
//! share a revision.
//!
//! # Example
//! Key `k` is set to "a" at revision 10 and to "b" at 20, deleted at 1030, and set to "c" at 1040:
//!
//! ```text
//! record       k                    "c", revision 1040
//! undo rows    k, 20, put           "a", revision 10
//!              k, 1030, delete      "b", revision 20
//! index        bucket 0: (k, 10) (k, 20)      bucket 1: (k, 1030) (k, 1040)
//! ```
//!
//! * A read at 1040 or later uses only the record.
//! * A read at 25 finds that the record is too new. The first undo row after 25 holds "b".
//! * A read at 1035 finds no version that is old enough, so the key was absent.
//! * A watch on a span from 1025 starts at bucket 1 of the index, and visits no unchanged key.
//! * A GC revision of 25 drops the rows of revisions 10 and 20. The read at 25 needs neither.

mod changes;
pub(crate) mod format;
mod read;
pub(super) mod recent_deletes;
mod scan;
mod size;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use holdfast_common::env::table_limit;
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;

pub(crate) use self::changes::{bucket_intervals, changes, next_bucket};
pub use self::format::{UndoKind, is_below, owned_value};
pub(crate) use self::read::{ReadError, key_history, owned_values, record_at};
pub(crate) use self::scan::{DeletedKeys, RevisionCursor};
pub(crate) use self::size::HistorySize;
use super::engine::WriteBatch;
use super::record::StoredRecord;

/// Minimum number of deletes in a batch that form a run. Each run costs all readers of its revision
/// two seeks, whatever their spans.
const MIN_RUN_LEN: usize = 64;

/// Adds the undo row for a change to `rows`. `previous` is the stored record that the change
/// replaces. Each change to a key must have a higher revision than the one before.
pub fn record_change(
    rows: &mut WriteBatch,
    key: &Key,
    revision: Revision,
    position: u32,
    kind: UndoKind,
    previous: Option<&StoredRecord>,
) {
    // Copied, because a slice would pin a whole SST block or a separate value.
    let value = previous.map(|record| Bytes::copy_from_slice(&record.disk_form()));
    rows.put(
        format::undo_key(key.as_bytes(), revision, position, kind, previous),
        value.unwrap_or_default(),
    );
}

/// Marks the *runs* among the undo rows of one log entry: many deletes with the same revision and
/// position, as a span delete writes them. The index stores a run apart from the rest of its bucket
/// and in the order of delivery, so that a reader can skip it or resume in it with a seek.
///
/// Readers merge marked and unmarked changes, so the choice affects only their speed.
pub(crate) fn mark_runs(batch: &mut WriteBatch) {
    let keys = batch.rows_mut().iter_mut().map(|row| &mut row.key);
    let mut deletes: Vec<_> = keys
        .filter(|key| format::is_delete(key))
        .filter_map(|key| Some((format::order_of(key)?, key.last_mut()?)))
        .collect();
    for run in deletes.chunk_by_mut(|a, b| a.0 == b.0) {
        if run.len() >= table_limit(MIN_RUN_LEN, 1) {
            for (_, kind) in run {
                **kind |= format::IN_RUN;
            }
        }
    }
}
