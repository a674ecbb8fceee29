//! Write buffer for the records of one log entry.

use std::collections::HashMap;

use bytes::{Bytes, BytesMut};

use super::{ApplyError, RowReader};
use crate::storage::engine::WriteBatch;
use crate::storage::keys::RecordKey;
use crate::storage::record::{Header, MAX_HEADER_BYTES};

/// Collects an entry's records, so that each of its writes sees the writes before it.
///
/// Every record is copied into its own allocation. A slice would keep the whole entry in memory for
/// as long as the record stays in a cache or a memtable.
pub(super) struct RecordBuffer<'a> {
    batch: WriteBatch,
    /// The position in `batch` of the newest row of each user key.
    newest: HashMap<&'a [u8], usize>,
}

impl<'a> RecordBuffer<'a> {
    /// Reserves space for `writes` records and for the metadata rows that follow them.
    pub(super) fn with_capacity(writes: usize) -> Self {
        Self {
            batch: WriteBatch::with_capacity(writes + 4),
            newest: HashMap::with_capacity(writes),
        }
    }

    /// Returns the stored record of a key, including the entry's writes so far.
    pub(super) fn current(
        &self,
        key: &impl AsRef<[u8]>,
        reader: &impl RowReader,
    ) -> Result<Option<Bytes>, ApplyError> {
        match self.newest.get(key.as_ref()) {
            Some(&position) => Ok(self.batch.rows()[position].value.clone()),
            None => Ok(reader.get(RecordKey::new(key.as_ref()).as_ref())?),
        }
    }

    /// Writes a record and returns its length in bytes.
    pub(super) fn put(&mut self, key: &'a impl AsRef<[u8]>, header: Header, value: &[u8]) -> usize {
        let mut record = BytesMut::with_capacity(MAX_HEADER_BYTES + value.len());
        header.put(&mut record);
        record.extend_from_slice(value);
        let length = record.len();
        self.newest.insert(key.as_ref(), self.batch.rows().len());
        self.batch
            .put(RecordKey::new(key.as_ref()), record.freeze());
        length
    }

    pub(super) fn delete(&mut self, key: &'a impl AsRef<[u8]>) {
        self.newest.insert(key.as_ref(), self.batch.rows().len());
        self.batch.delete(RecordKey::new(key.as_ref()));
    }

    pub(super) fn into_batch(self) -> WriteBatch {
        self.batch
    }
}
