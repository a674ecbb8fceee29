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
    /// The writer guarantees that the key has no value after the preceding rows: it was never
    /// written, or was deleted. If this row is deleted before it is committed, neither the value
    /// nor a tombstone needs to be written. An earlier uncommitted delete of the key must still be
    /// written.
    pub is_new: bool,
}

/// Approximate memory overhead of a pending row: its slots in the queue and the overlay.
const ROW_OVERHEAD_BYTES: usize = 160;

/// Number of trailing rows searched for a put that a delete cancels. The data thread finds the rest
/// when it coalesces.
const CANCEL_WINDOW_ROWS: usize = 16;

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

    /// Like [`Self::append`], but omits both a [new](Row::is_new) row and a delete of it that
    /// follows closely.
    pub(crate) fn append_coalescing(&mut self, later: Self) {
        if self.is_empty() {
            *self = later;
            return;
        }
        for row in later.rows {
            match self.cancelled_by(&row) {
                Some(index) => self.bytes -= self.rows.remove(index).bytes(),
                None => self.push(row),
            }
        }
    }

    /// Returns the index of the new row that the delete `next` cancels, if any.
    fn cancelled_by(&self, next: &Row) -> Option<usize> {
        if next.value.is_some() {
            return None;
        }
        let mut recent = self.rows.iter().enumerate().rev().take(CANCEL_WINDOW_ROWS);
        let (index, row) = recent.find(|(_, row)| *row.key == *next.key)?;
        row.is_new.then_some(index)
    }

    /// Returns the rows in order.
    pub fn rows(&self) -> &[Row] {
        &self.rows
    }

    pub(super) fn rows_mut(&mut self) -> &mut [Row] {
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
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds rows for one key: `f` is a put of a new row, `p` any other put, `d` a delete.
    fn batch(rows: &str) -> WriteBatch {
        let mut batch = WriteBatch::default();
        for row in rows.chars() {
            match row {
                'f' => batch.put_new(*b"key", "first".into()),
                'p' => batch.put(*b"key", "other".into()),
                _ => batch.delete(*b"key"),
            }
        }
        batch
    }

    #[test]
    fn delete_cancels_only_a_directly_preceding_new_row() {
        for (earlier, later, expected) in [
            ("f", "d", ""),
            ("f", "df", "f"),
            ("df", "d", "d"),
            ("p", "d", "pd"),
            ("fp", "d", "fpd"),
            ("f", "p", "fp"),
        ] {
            let mut combined = batch(earlier);
            combined.append_coalescing(batch(later));
            assert_eq!(
                format!("{combined:?}"),
                format!("{:?}", batch(expected)),
                "{earlier} {later}"
            );
        }
    }
}
