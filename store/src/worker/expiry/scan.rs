//! Incremental scans of the expiry index.
//!
//! The index has one row for each record with a TTL on this store, sorted by expiry time and then
//! by key. The expiry worker reads its overdue rows in chunks of bounded size, and deletes their
//! records.

use bytes::Bytes;
use holdfast_common::types::key::Key;

use crate::storage::engine::{Cursor, EngineSnapshot, Error};
use crate::storage::record_index::EXPIRY_INDEX;

/// Size of the index rows after which a chunk ends, including tombstones, in bytes.
const CHUNK_BYTES: usize = 1 << 20;

/// Bytes charged for each visited row in addition to its user key.
const ROW_OVERHEAD_BYTES: usize = 64;

/// A position in the expiry index. Positions sort like its rows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct IndexPosition {
    pub(super) expires_ms: u64,
    user_key: Vec<u8>,
}

impl IndexPosition {
    /// A position that never becomes due.
    pub(super) const END: Self = Self::at(u64::MAX);

    /// Returns the position before all rows that expire at `expires_ms`.
    pub(super) const fn at(expires_ms: u64) -> Self {
        Self {
            expires_ms,
            user_key: Vec::new(),
        }
    }

    /// Moves back to `other`, if it is earlier.
    pub(super) fn rewind(&mut self, other: Self) {
        if other < *self {
            *self = other;
        }
    }
}

/// Consecutive rows of the expiry index whose time has passed.
pub(super) struct OverdueChunk {
    /// Their user keys, in key order.
    pub(super) keys: Vec<Key>,
    /// The position of the first of these rows, or the end if there are none.
    pub(super) first: IndexPosition,
    /// The position at which the scan continues.
    pub(super) next: IndexPosition,
}

impl OverdueChunk {
    /// Reads the rows from `start` on that are due at `now_ms`, up to the chunk size. Blocks.
    pub(super) fn read(
        snapshot: &EngineSnapshot,
        start: &IndexPosition,
        now_ms: u64,
    ) -> Result<Self, Error> {
        let mut interval = EXPIRY_INDEX.all();
        interval.start = EXPIRY_INDEX
            .key(start.expires_ms, &start.user_key)
            .to_vec()
            .into();
        let mut chunk = Self {
            keys: Vec::new(),
            first: IndexPosition::END,
            next: IndexPosition::END,
        };

        let mut bytes = 0;
        for row in Cursor::new(snapshot, interval, false) {
            let row = row?;
            let Some((expires_ms, user_key)) = EXPIRY_INDEX.decode_key(&row.key) else {
                continue;
            };
            let position = || IndexPosition {
                expires_ms,
                user_key: user_key.to_vec(),
            };
            if expires_ms > now_ms || bytes >= CHUNK_BYTES {
                chunk.next = position();
                break;
            }

            // A row without a value is a tombstone. It has no key to delete, but counts toward the
            // chunk's size so that the work of one call is bounded.
            bytes += ROW_OVERHEAD_BYTES + user_key.len();
            if row.value.is_some() {
                if chunk.keys.is_empty() {
                    chunk.first = position();
                }
                chunk
                    .keys
                    .extend(Key::new(Bytes::copy_from_slice(user_key)));
            }
        }

        chunk.keys.sort_unstable();
        Ok(chunk)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::engine::{Engine, Options, WriteBatch};

    #[tokio::test]
    async fn chunks_return_each_overdue_key_once() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), Options::default()).unwrap();
        assert_eq!(engine.take_earliest_expiry(), 0);
        let keys: Vec<_> = (0..400)
            .map(|n| Key::new(format!("{n:04000}")).unwrap())
            .collect();
        let mut rows = WriteBatch::default();
        for key in &keys {
            rows.put(EXPIRY_INDEX.key(10, key.as_ref()), "".into());
        }
        rows.delete(EXPIRY_INDEX.key(10, keys[0].as_ref()));
        rows.put(EXPIRY_INDEX.key(11, keys[0].as_ref()), "".into());
        engine.write(rows);
        let start = IndexPosition::at(engine.take_earliest_expiry());
        assert_eq!(engine.take_earliest_expiry(), u64::MAX);

        let snapshot = engine.snapshot().await.unwrap();
        let read = |start, now_ms| OverdueChunk::read(&snapshot, start, now_ms).unwrap();
        assert!(read(&start, 9).keys.is_empty());
        let first = read(&start, 10);
        let second = read(&first.next, 10);
        assert_eq!((first.next.expires_ms, second.next.expires_ms), (10, 11));
        assert!(first.keys.iter().chain(&second.keys).eq(&keys[1..]));
        let renewed = read(&second.next, 11);
        assert_eq!(renewed.keys, keys[..1]);
        assert_eq!(renewed.next, IndexPosition::END);
    }
}
