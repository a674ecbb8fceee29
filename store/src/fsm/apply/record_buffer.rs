//! Write buffer for the records of one log entry.

use std::collections::HashMap;

use bytes::Bytes;
use holdfast_common::proto::history::{Change, ChangeKind};
use holdfast_common::proto::kv::Record;
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;

use super::{ApplyError, RowReader};
use crate::storage::engine::WriteBatch;
use crate::storage::history::{self, UndoKind};
use crate::storage::keys::RecordKey;
use crate::storage::record::Header;
use crate::storage::record_index;

/// The revision of a change and its [position](Change::position) within that revision.
pub(super) type ChangeOrder = (Revision, u32);

/// A record in its stored form, with the header decoded.
pub(super) struct StoredRecord {
    pub(super) header: Header,
    header_len: usize,
    pub(super) bytes: Bytes,
}

impl StoredRecord {
    pub(super) fn new(header: Header, value: &[u8]) -> Self {
        let bytes = header.encode(value);
        Self {
            header,
            header_len: bytes.len() - value.len(),
            bytes,
        }
    }

    pub(super) fn value(&self) -> &[u8] {
        &self.bytes[self.header_len..]
    }

    pub(super) fn to_record(&self) -> Record {
        self.header.with_value(self.bytes.slice(self.header_len..))
    }
}

/// Collects an entry's records, so that each of its writes sees the writes before it.
///
/// Every record is copied into its own allocation. A slice would keep the whole entry in memory for
/// as long as the record stays in a cache or a memtable.
pub(super) struct RecordBuffer<'a> {
    batch: WriteBatch,
    /// The position in `batch` of the newest row of each user key.
    newest: HashMap<Key, usize>,
    /// Receives the entry's changes if the range is watched.
    changes: Option<&'a mut Vec<Change>>,
}

impl<'a> RecordBuffer<'a> {
    /// Reserves space for `writes` records, their history rows and the metadata rows.
    pub(super) fn new(writes: usize, changes: Option<&'a mut Vec<Change>>) -> Self {
        Self {
            batch: WriteBatch::with_capacity(2 * writes + 4),
            newest: HashMap::with_capacity(writes),
            changes,
        }
    }

    /// Returns the stored record of a key, including the entry's writes so far.
    pub(super) fn current(
        &self,
        key: &Key,
        reader: &impl RowReader,
    ) -> Result<Option<StoredRecord>, ApplyError> {
        let key: &[u8] = key.as_ref();
        let stored = match self.newest.get(key) {
            Some(&position) => self.batch.rows()[position].value.clone(),
            None => reader.get(RecordKey::new(key).as_ref())?,
        };
        let Some(bytes) = stored else {
            return Ok(None);
        };
        let (header, header_len) = Header::read(&bytes)?;
        Ok(Some(StoredRecord {
            header,
            header_len,
            bytes,
        }))
    }

    /// Replaces the `previous` record of a key, and updates the history and the indexes.
    pub(super) fn change(
        &mut self,
        key: &Key,
        (revision, position): ChangeOrder,
        kind: UndoKind,
        previous: Option<&StoredRecord>,
        new: Option<StoredRecord>,
    ) {
        if let Some(changes) = &mut self.changes {
            changes.push(Change {
                key: key.clone(),
                revision,
                position,
                kind: match (&new, kind) {
                    (Some(new), _) => ChangeKind::Put(new.to_record()),
                    (None, UndoKind::Expire) => ChangeKind::Expired,
                    (None, _) => ChangeKind::Deleted,
                },
                previous: previous.map(StoredRecord::to_record),
            });
        }
        let undo = previous.map(|previous| &previous.bytes);
        history::record_change(&mut self.batch, key, revision, position, kind, undo);
        self.replace(key, previous, new);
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
        self.newest.insert(key.clone(), self.batch.rows().len());
        let key: &[u8] = key.as_ref();
        match new {
            Some(new) => self.batch.put(RecordKey::new(key), new.bytes),
            None => self.batch.delete(RecordKey::new(key)),
        }
    }

    /// Returns the size of the rows so far, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.batch.bytes()
    }

    pub(super) fn into_batch(mut self) -> WriteBatch {
        history::mark_runs(&mut self.batch);
        self.batch
    }
}
