//! Write batches: rows that become visible and durable atomically.

use bytes::Bytes;
use smallvec::SmallVec;

/// The stored key of a row. Most keys are short enough to need no allocation.
pub(super) type RowKey = SmallVec<[u8; 24]>;

/// An ordered list of puts and deletes. The last row for a key wins.
#[derive(Debug, Default)]
pub struct WriteBatch {
    rows: Vec<Row>,
    bytes: usize,
}

/// One row of a batch.
#[derive(Clone, Debug)]
pub struct Row {
    /// The stored key ([`crate::storage::keys`]).
    pub key: RowKey,
    /// The value, or `None` to delete the row.
    pub value: Option<Bytes>,
    /// True if the writer guarantees that the key has no value before this row: it was never
    /// written, or was deleted. The engine collects many batches before it commits them. If the row
    /// is deleted again in that time, neither the value nor a tombstone needs to be written. An
    /// earlier uncommitted delete of the key must still be written.
    pub is_new: bool,
}

/// Approximate memory overhead of a *pending* row, which is written but not yet committed to fjall.
/// It has a slot in the commit queue, and one in the in-memory overlay that serves reads meanwhile.
const ROW_OVERHEAD_BYTES: usize = 160;

impl Row {
    fn bytes(&self) -> usize {
        ROW_OVERHEAD_BYTES + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

impl WriteBatch {
    /// Creates an empty batch with capacity for `rows` rows.
    pub fn with_capacity(rows: usize) -> Self {
        Self {
            rows: Vec::with_capacity(rows),
            bytes: 0,
        }
    }

    /// Writes a row.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: Bytes) {
        self.push(Row {
            key: RowKey::from_slice(key.as_ref()),
            value: Some(value),
            is_new: false,
        });
    }

    /// Writes a row whose key has no value; see [`Row::is_new`].
    pub fn put_new(&mut self, key: impl AsRef<[u8]>, value: Bytes) {
        self.push(Row {
            key: RowKey::from_slice(key.as_ref()),
            value: Some(value),
            is_new: true,
        });
    }

    /// Deletes a row, which need not exist.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) {
        self.push(Row {
            key: RowKey::from_slice(key.as_ref()),
            value: None,
            is_new: false,
        });
    }

    fn push(&mut self, row: Row) {
        self.bytes += row.bytes();
        self.rows.push(row);
    }

    /// Appends the rows of another batch.
    pub fn append(&mut self, mut other: Self) {
        self.bytes += other.bytes;
        self.rows.append(&mut other.rows);
    }

    /// Returns the rows in order.
    pub fn rows(&self) -> &[Row] {
        &self.rows
    }

    pub(in crate::storage) fn rows_mut(&mut self) -> &mut [Row] {
        &mut self.rows
    }

    /// Returns true if the batch has no rows.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the approximate memory that the batch uses while pending, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the total length of the keys and values.
    pub(crate) fn data_bytes(&self) -> usize {
        self.bytes - self.rows.len() * ROW_OVERHEAD_BYTES
    }
}
