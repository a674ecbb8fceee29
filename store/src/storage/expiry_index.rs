//! The expiry index: one empty row for each record with a TTL, ordered by expiry time.
//!
//! ```text
//! tag | expiry u64, big endian | user key
//! ```
//!
//! The index covers the whole store, so splits and merges do not change it. Each store derives it
//! from its records, and updates it atomically with them: in apply, in an ingestion, and when it
//! destroys a replica. Raft snapshots and checksums do not include it.

use bytes::Bytes;
use smallvec::SmallVec;

use super::engine::WriteBatch;
use super::keys::{EXPIRY, Interval, RECORD};
use super::record::Header;

/// The key of an index row, stored on the stack unless it is long.
type IndexKey = SmallVec<[u8; 128]>;

/// Returns the key of an index row. With an empty `user_key`, it precedes all rows of that time.
pub(crate) fn key(expires_ms: u64, user_key: &[u8]) -> IndexKey {
    let mut key = IndexKey::from_slice(&[EXPIRY]);
    key.extend_from_slice(&expires_ms.to_be_bytes());
    key.extend_from_slice(user_key);
    key
}

/// Returns the expiry time and the user key of an index row, or `None` for any other key.
pub(crate) fn decode_key(key: &[u8]) -> Option<(u64, &[u8])> {
    let (expiry, user_key) = key.strip_prefix(&[EXPIRY])?.split_first_chunk()?;
    Some((u64::from_be_bytes(*expiry), user_key))
}

/// Returns the interval of all index rows.
pub(crate) fn all() -> Interval {
    Interval::of_tag(EXPIRY)
}

/// Returns the index key for a stored row, if that row is a record with a TTL.
pub(crate) fn key_for_row(row_key: &[u8], value: &[u8]) -> Option<IndexKey> {
    let user_key = row_key.strip_prefix(&[RECORD])?;
    let (header, _) = Header::read(value).ok()?;
    (header.expires_ms != 0).then(|| key(header.expires_ms, user_key))
}

/// Records that a key's expiry time changes. A time of 0 means no record or no TTL.
pub(crate) fn update(rows: &mut WriteBatch, user_key: &[u8], old_ms: u64, new_ms: u64) {
    if old_ms != 0 {
        rows.delete(key(old_ms, user_key));
    }
    if new_ms != 0 {
        rows.put_new(key(new_ms, user_key), Bytes::new());
    }
}

/// Returns the earliest expiry time that a batch adds to the index.
pub(super) fn earliest_added(batch: &WriteBatch) -> Option<u64> {
    let puts = batch.rows().iter().filter(|row| row.value.is_some());
    puts.filter_map(|row| Some(decode_key(&row.key)?.0)).min()
}

/// The changes to the index that an ingestion causes. They must be sorted, so they are collected in
/// memory: one key for each old and each new record with a TTL.
#[derive(Default)]
pub(super) struct IndexChanges(Vec<(Box<[u8]>, bool)>);

impl IndexChanges {
    /// Records that a stored row is added or, unless `is_added` is set, removed.
    pub(super) fn record(&mut self, (row_key, value): &(Bytes, Bytes), is_added: bool) {
        self.0
            .extend(key_for_row(row_key, value).map(|key| (key[..].into(), is_added)));
    }

    /// Returns the index rows to put or delete, in key order.
    pub(super) fn sorted(&mut self) -> impl Iterator<Item = (&[u8], Option<Bytes>)> {
        self.0.sort_unstable();
        self.0
            .chunk_by(|a, b| a.0 == b.0)
            .filter_map(|changes| match changes {
                [(key, is_added)] => Some((&key[..], is_added.then(Bytes::new))),
                // The old and the new record have the same expiry time.
                _ => None,
            })
    }
}
