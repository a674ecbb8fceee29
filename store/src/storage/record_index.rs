//! The secondary indexes of records: one empty row for each record with a TTL, and one for each
//! record with a lease.
//!
//! ```text
//! tag | expiry time or lease ID: u64, big endian | user key
//! ```
//!
//! An index covers the whole store, so splits and merges do not change it. Each store derives it
//! from its records, and updates it atomically with them: in apply, in an ingestion, and when it
//! destroys a replica. Raft snapshots and checksums do not include it.

use bytes::Bytes;
use holdfast_common::types::key::Span;
use smallvec::SmallVec;

use super::engine::WriteBatch;
use super::keys::{EXPIRY, Interval, LEASED_KEY, RECORD};
use super::record::Header;

/// The key of an index row, stored on the stack unless it is long.
type IndexKey = SmallVec<[u8; 128]>;

/// An index of one field of the records. A record whose field is 0 has no row.
#[derive(Clone, Copy)]
pub(crate) struct RecordIndex {
    tag: u8,
    field: fn(Header) -> u64,
}

/// The index by expiry time, in milliseconds since the Unix epoch.
pub(crate) const EXPIRY_INDEX: RecordIndex = RecordIndex {
    tag: EXPIRY,
    field: |header| header.expires_ms,
};

/// The index by lease ID.
pub(crate) const LEASE_INDEX: RecordIndex = RecordIndex {
    tag: LEASED_KEY,
    field: |header| header.lease.0,
};

const INDEXES: [RecordIndex; 2] = [EXPIRY_INDEX, LEASE_INDEX];

impl RecordIndex {
    /// Returns the key of a row. With an empty `user_key`, it precedes that field value's rows.
    pub(crate) fn key(self, field: u64, user_key: &[u8]) -> IndexKey {
        let mut key = IndexKey::from_slice(&[self.tag]);
        key.extend_from_slice(&field.to_be_bytes());
        key.extend_from_slice(user_key);
        key
    }

    /// Returns the field value and the user key of a row, or `None` for any other key.
    pub(crate) fn decode_key(self, key: &[u8]) -> Option<(u64, &[u8])> {
        let (field, user_key) = key.strip_prefix(&[self.tag])?.split_first_chunk()?;
        Some((u64::from_be_bytes(*field), user_key))
    }

    /// Returns the interval of all rows.
    pub(crate) fn all(self) -> Interval {
        Interval::of_tag(self.tag)
    }

    /// Returns the interval of the rows with this field value and a user key in `span`.
    pub(crate) fn rows(self, field: u64, span: &Span) -> Interval {
        let bound = |user_key: &[u8]| Bytes::copy_from_slice(&self.key(field, user_key));
        let end = if span.end().is_empty() {
            Span::prefix(bound(&[])).end().clone()
        } else {
            bound(span.end())
        };
        Interval {
            start: bound(span.start()),
            end,
        }
    }
}

/// Returns the index keys for a stored row. Only records have any.
pub(crate) fn keys_for_row(row_key: &[u8], value: &[u8]) -> impl Iterator<Item = IndexKey> {
    INDEXES.into_iter().filter_map(|index| {
        let user_key = row_key.strip_prefix(&[RECORD])?;
        let field = (index.field)(Header::read(value).ok()?.0);
        (field != 0).then(|| index.key(field, user_key))
    })
}

/// Updates the indexes for a change of a key's record.
pub(crate) fn update(
    rows: &mut WriteBatch,
    user_key: &[u8],
    old: Option<Header>,
    new: Option<Header>,
) {
    for index in INDEXES {
        let [old, new] = [old, new].map(|header| header.map_or(0, index.field));
        if old != new && old != 0 {
            rows.delete(index.key(old, user_key));
        }
        if old != new && new != 0 {
            rows.put_new(index.key(new, user_key), Bytes::new());
        }
    }
}

/// Returns the number of index rows that a batch adds, less those that it deletes.
pub(crate) fn net_added(batch: &WriteBatch) -> i64 {
    let is_index = |key: &[u8]| matches!(key.first(), Some(&(EXPIRY | LEASED_KEY)));
    let rows = batch.rows().iter().filter(|row| is_index(&row.key));
    rows.map(|row| if row.value.is_some() { 1 } else { -1 })
        .sum()
}

/// Returns the earliest expiry time that a batch adds to the index.
pub(super) fn earliest_added(batch: &WriteBatch) -> Option<u64> {
    let puts = batch.rows().iter().filter(|row| row.value.is_some());
    puts.filter_map(|row| Some(EXPIRY_INDEX.decode_key(&row.key)?.0))
        .min()
}

/// The index changes that an ingestion causes. They must be sorted, so they are collected in
/// memory: one key for each old and each new record with a TTL or a lease.
#[derive(Default)]
pub(super) struct IndexChanges(Vec<(Box<[u8]>, bool)>);

impl IndexChanges {
    /// Records that a stored row is added or, unless `is_added` is set, removed.
    pub(super) fn record(&mut self, (row_key, value): &(Bytes, Bytes), is_added: bool) {
        self.0
            .extend(keys_for_row(row_key, value).map(|key| (key[..].into(), is_added)));
    }

    /// Returns the index rows to put or delete, in key order.
    pub(super) fn sorted(&mut self) -> impl Iterator<Item = (&[u8], Option<Bytes>)> {
        self.0.sort_unstable();
        self.0
            .chunk_by(|a, b| a.0 == b.0)
            .filter_map(|changes| match changes {
                [(key, is_added)] => Some((&key[..], is_added.then(Bytes::new))),
                // The old and the new record have the same index row.
                _ => None,
            })
    }
}
