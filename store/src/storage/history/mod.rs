//! MVCC history: the earlier versions of records (`docs/internals/history.md`).
//!
//! A key's newest version stays in its record. Each change also writes an *undo row* with the
//! record that it replaced. The data thread derives two more rows from an undo row: its entry in
//! the *revision index* and, for a few, a *size sample*. Compactions drop all three once they are
//! below the store's *GC revision*.

mod changes;
pub(crate) mod format;
mod read;
pub(super) mod recent_deletes;
mod scan;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;

pub(crate) use self::changes::{changes, next_bucket};
pub use self::format::{UndoKind, is_below};
pub(crate) use self::read::{ReadError, key_history, record_at, retained_bytes};
pub(crate) use self::scan::{DeletedKeys, RevisionCursor};
use super::engine::WriteBatch;

/// Records below this size are copied, because they may be slices that pin a whole SST block.
const COPY_BELOW_BYTES: usize = 4096;

/// Adds the undo row for a change to `rows`. `previous` is the stored record that the change
/// replaces. Each change to a key must have a higher revision than the one before.
pub fn record_change(
    rows: &mut WriteBatch,
    key: &Key,
    revision: Revision,
    position: u32,
    kind: UndoKind,
    previous: Option<&Bytes>,
) {
    let value = match previous {
        None => Bytes::new(),
        Some(stored) if stored.len() < COPY_BELOW_BYTES => Bytes::copy_from_slice(stored),
        Some(stored) => stored.clone(),
    };
    rows.put(
        format::undo_key(key.as_bytes(), revision, position, kind),
        value,
    );
}
