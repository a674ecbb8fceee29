//! A batch: rows that become visible, and durable, together.

use bytes::Bytes;
use smallvec::SmallVec;

/// The stored key of a row. Most keys are short enough to need no allocation.
pub(super) type RowKey = SmallVec<[u8; 24]>;

/// Rows to write, in order; of several rows for one key the last counts.
#[derive(Debug, Default)]
pub struct Batch {
    rows: Vec<Row>,
    bytes: usize,
}

/// One row of a batch.
#[derive(Clone, Debug)]
pub struct Row {
    /// The stored key ([`crate::storage::keys`]).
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

/// How many of the last rows are looked through for one that a removal undoes. The data thread finds the others.
const UNDONE_WITHIN_ROWS: usize = 16;

impl Row {
    fn bytes(&self) -> usize {
        ROW_OVERHEAD_BYTES + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

impl Batch {
    /// An empty batch with room for `rows` rows.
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
            first: false,
        });
    }

    /// Writes a row whose key has no value; see [`Row::first`].
    pub fn put_first(&mut self, key: impl AsRef<[u8]>, value: Bytes) {
        self.push(Row {
            key: RowKey::from_slice(key.as_ref()),
            value: Some(value),
            first: true,
        });
    }

    /// Removes a row, which need not exist.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) {
        self.push(Row {
            key: RowKey::from_slice(key.as_ref()),
            value: None,
            first: false,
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

    /// As [`Self::append`], but a [first](Row::first) row that is removed soon after is left out, and so is its removal.
    pub(crate) fn follow_with(&mut self, later: Self) {
        if self.is_empty() {
            *self = later;
            return;
        }
        for row in later.rows {
            match self.undone_by(&row) {
                Some(at) => self.bytes -= self.rows.remove(at).bytes(),
                None => self.push(row),
            }
        }
    }

    /// The place of the row that `next` leaves no trace of.
    fn undone_by(&self, next: &Row) -> Option<usize> {
        if next.value.is_some() {
            return None;
        }
        let mut last = self.rows.iter().enumerate().rev().take(UNDONE_WITHIN_ROWS);
        let (at, row) = last.find(|(_, row)| *row.key == *next.key)?;
        row.first.then_some(at)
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Rows of one key: `f` is a first one, `p` any other, `d` a removal.
    fn batch(rows: &str) -> Batch {
        let mut batch = Batch::default();
        for row in rows.chars() {
            match row {
                'f' => batch.put_first(*b"key", "first".into()),
                'p' => batch.put(*b"key", "other".into()),
                _ => batch.delete(*b"key"),
            }
        }
        batch
    }

    #[test]
    fn a_removal_is_left_out_only_with_a_first_row_that_it_meets() {
        for (earlier, later, left) in [
            ("f", "d", ""),
            ("f", "df", "f"),
            ("df", "d", "d"),
            ("p", "d", "pd"),
            ("fp", "d", "fpd"),
            ("f", "p", "fp"),
        ] {
            let mut both = batch(earlier);
            both.follow_with(batch(later));
            assert_eq!(
                format!("{both:?}"),
                format!("{:?}", batch(left)),
                "{earlier} {later}"
            );
        }
    }
}
