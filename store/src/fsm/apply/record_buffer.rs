//! Write buffer for the records of one log entry.
//!
//! A *record* is the row with a key's current state. A large value is *separate*: it has its own
//! row, to which the record refers. Each change also writes an *undo row* with the record that it
//! replaces, and updates the indexes of records by expiry time and by lease. See
//! `docs/internals/history.md`.

use std::collections::HashMap;

use holdfast_common::proto::history::{Change, ChangeKind};
use holdfast_common::proto::kv::Record;
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;

use super::{ApplyError, RowReader};
use crate::storage::engine::WriteBatch;
use crate::storage::history::{self, UndoKind};
use crate::storage::keys::RecordKey;
use crate::storage::record::StoredRecord;
use crate::storage::record_index;

/// Limit on the total length of the separate values that an entry replaces. Above it, the entry's
/// changes are not collected in memory, and watches read them from disk. Only a transaction reaches
/// it, because it cannot be divided between entries.
const MAX_PUBLISHED_BYTES: usize = 32 << 20;

/// Bytes that a row counts for in addition to its key and value. Once an entry's rows are too
/// large, its remaining writes are deferred to a later entry. All replicas must defer the same
/// writes, so this must be the same in every release, and cannot be the engine's estimate of its
/// memory use.
const BYTES_PER_ROW: usize = 160;

/// The revision of a change and its [position](Change::position), which orders the changes of one
/// transaction.
pub(super) type ChangeOrder = (Revision, u32);

/// Collects an entry's records, so that each of its writes sees the writes before it.
pub(super) struct RecordBuffer<'a> {
    /// The rows of earlier entries.
    pub(super) reader: &'a dyn RowReader,
    batch: WriteBatch,
    /// The position in `batch` of the newest row of each user key.
    newest: HashMap<Key, usize>,
    /// Total length of the separate values that the entry has replaced.
    replaced_bytes: usize,
    /// Receives the entry's changes if the range is watched.
    changes: &'a mut Option<Vec<Change>>,
}

impl<'a> RecordBuffer<'a> {
    /// Reserves space for `writes` records, their history rows and the metadata rows.
    pub(super) fn new(
        reader: &'a dyn RowReader,
        writes: usize,
        changes: &'a mut Option<Vec<Change>>,
    ) -> Self {
        Self {
            reader,
            batch: WriteBatch::with_capacity(2 * writes + 4),
            newest: HashMap::with_capacity(writes),
            replaced_bytes: 0,
            changes,
        }
    }

    /// Returns the stored record of a key, including the entry's writes so far.
    pub(super) fn current(&self, key: &Key) -> Result<Option<StoredRecord>, ApplyError> {
        let key: &[u8] = key.as_ref();
        let stored = match self.newest.get(key) {
            Some(&position) => self.batch.rows()[position].value.clone(),
            None => self.reader.get(RecordKey::new(key).as_ref())?,
        };
        Ok(stored.map(StoredRecord::decode).transpose()?)
    }

    /// Like [`current`](Self::current), but also reads a separate value.
    pub(super) fn read(&self, key: &Key) -> Result<Option<Record>, ApplyError> {
        load(key, self.current(key)?.as_ref(), self.reader)
    }

    /// Replaces the `previous` record of a key, and updates the history and the indexes.
    pub(super) fn change(
        &mut self,
        key: &Key,
        (revision, position): ChangeOrder,
        kind: UndoKind,
        previous: Option<&StoredRecord>,
        new: Option<StoredRecord>,
    ) -> Result<(), ApplyError> {
        debug_assert!(previous.is_some() || new.is_some(), "{key} does not change");
        debug_assert_eq!(new.is_some(), kind == UndoKind::Put);
        debug_assert!(new.as_ref().is_none_or(|it| it.header.revision == revision));

        let separate = previous.filter(|previous| previous.is_separate());
        self.replaced_bytes += separate.map_or(0, StoredRecord::value_len);
        if self.replaced_bytes > MAX_PUBLISHED_BYTES {
            *self.changes = None;
        }

        if let Some(changes) = self.changes {
            changes.push(Change {
                key: key.clone(),
                revision,
                position,
                kind: match (load(key, new.as_ref(), self.reader)?, kind) {
                    (Some(new), _) => ChangeKind::Put(new),
                    (None, UndoKind::Expire) => ChangeKind::Expired,
                    (None, _) => ChangeKind::Deleted,
                },
                previous: load(key, previous, self.reader)?,
            });
        }

        history::record_change(&mut self.batch, key, revision, position, kind, previous);
        self.replace(key, previous, new);
        Ok(())
    }

    /// Replaces the `previous` record of a key and updates the indexes, without any history.
    pub(super) fn replace(
        &mut self,
        key: &Key,
        previous: Option<&StoredRecord>,
        new: Option<StoredRecord>,
    ) {
        let [old_header, new_header] = [previous, new.as_ref()].map(|it| it.map(|it| it.header));
        record_index::update(&mut self.batch, key.as_ref(), old_header, new_header);
        if let Some(new) = &new
            && let Some(value_key) = new.value_key(key.as_ref())
            && let Some(value) = new.value()
        {
            self.batch.put(value_key, value);
        }

        self.newest.insert(key.clone(), self.batch.rows().len());
        let key: &[u8] = key.as_ref();
        match new {
            Some(new) => self.batch.put(RecordKey::new(key), new.into_bytes()),
            None => self.batch.delete(RecordKey::new(key)),
        }
    }

    /// Returns the size of the rows so far, in bytes. It includes the replaced values, which
    /// a watched range holds in memory.
    pub(super) fn bytes(&self) -> usize {
        self.batch.data_bytes() + self.batch.rows().len() * BYTES_PER_ROW + self.replaced_bytes
    }

    pub(super) fn into_batch(mut self) -> WriteBatch {
        // A span delete writes many undo rows with one revision. Mark them as a *run*, in which a
        // watch can resume with one seek.
        history::mark_runs(&mut self.batch);
        self.batch
    }
}

fn load(
    key: &Key,
    stored: Option<&StoredRecord>,
    reader: &dyn RowReader,
) -> Result<Option<Record>, ApplyError> {
    let record = stored.map(|stored| stored.load(key.as_ref(), |row| reader.get(row)));
    Ok(record.transpose()?)
}
