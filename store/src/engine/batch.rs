//! A batch: rows that become visible, and durable, together.

use bytes::Bytes;

use super::row_key::RowKey;

/// Rows to write, in order; of several rows for one key the last counts.
#[derive(Debug, Default)]
pub struct Batch {
    rows: Vec<Row>,
    bytes: usize,
}

/// One row of a batch.
#[derive(Clone, Debug)]
pub struct Row {
    /// The stored key ([`crate::keys`]).
    pub key: RowKey,
    /// The value; none removes the row.
    pub value: Option<Bytes>,
    /// Promise of the writer: as the rows before this one leave it, the key has no value. None was ever written, or the last one was
    /// deleted. If the row is deleted before it reached the disk, neither its value nor a tombstone has to; but an earlier deletion of the
    /// key that has not reached it either still must.
    pub first: bool,
}

/// What a pending row costs beyond its key and value: its slots in the queue and in the overlay, about.
const ROW_OVERHEAD_BYTES: usize = 160;

impl Batch {
    /// An empty batch with room for `rows` rows.
    pub fn with_capacity(rows: usize) -> Self {
        Self {
            rows: Vec::with_capacity(rows),
            bytes: 0,
        }
    }

    /// Writes a row.
    pub fn put(&mut self, key: impl Into<RowKey>, value: Bytes) {
        self.push(Row {
            key: key.into(),
            value: Some(value),
            first: false,
        });
    }

    /// Writes a row whose key has no value; see [`Row::first`].
    pub fn put_first(&mut self, key: impl Into<RowKey>, value: Bytes) {
        self.push(Row {
            key: key.into(),
            value: Some(value),
            first: true,
        });
    }

    /// Removes a row, which need not exist.
    pub fn delete(&mut self, key: impl Into<RowKey>) {
        self.push(Row {
            key: key.into(),
            value: None,
            first: false,
        });
    }

    fn push(&mut self, row: Row) {
        self.bytes += ROW_OVERHEAD_BYTES + row.key.len() + row.value.as_ref().map_or(0, Bytes::len);
        self.rows.push(row);
    }

    /// Appends the rows of another batch.
    pub fn append(&mut self, mut other: Self) {
        self.bytes += other.bytes;
        self.rows.append(&mut other.rows);
    }

    /// The rows.
    pub fn rows(&self) -> &[Row] {
        &self.rows
    }

    pub(super) fn rows_mut(&mut self) -> &mut [Row] {
        &mut self.rows
    }

    /// Whether it has no rows.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Memory that it holds while it waits, about.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}
