//! The overlay: an in-memory write buffer and row cache in front of the database. Performs no I/O.
//!
//! A *row* is any key-value pair of the data engine, and a *record* is the row that holds a user
//! key's current value. Rows are written in batches with increasing sequence numbers. A batch is
//! *committed* once it is in the database, which is unrelated to a Raft commit.
//!
//! A row enters when it is written and stays at least until it is committed. A committed record may
//! stay longer as a cache entry, which serves point reads, including the read before every write,
//! without an LSM lookup. Only writes insert rows, so the overlay is never older than the database.
//! Range metadata and history bypass the overlay: they are read only through engine snapshots,
//! which see committed data.
//!
//! The overlay serves hundreds of thousands of lookups per second while other work evicts the CPU
//! caches, so touching an entry costs a cache miss. Entries therefore have no committed flag; that
//! follows from their sequence number. There is no LRU list either: eviction samples a few adjacent
//! hash buckets and drops the least recently written entry.
//!
//! # Example
//! Batches up to 7 are committed:
//!
//! ```text
//! key        sequence  value     get          leaves the overlay
//! record a   5         "x"       "x"          when it is evicted, from now on
//! record b   8         "y"       "y"          when it is evicted, after batch 8 is committed
//! record c   9         deleted   no value     when batch 9 is committed
//! record d   (no entry)          the database's value
//! ```
//!
//! The entry for `c` hides the value that the database still has.

use bytes::Bytes;
use hashbrown::HashTable;
use holdfast_common::env::clock;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::batch::{Row, RowKey};
use super::pending::Sequence;
use crate::storage::keys;
use crate::storage::keys::{Interval, RECORD};

/// Approximate memory overhead of an entry beyond its key and value.
const OVERHEAD_BYTES: usize = 160;

/// Number of adjacent buckets sampled per eviction.
const EVICTION_CANDIDATES: usize = 8;

/// Maximum eviction attempts per lock acquisition, so that readers never wait long.
const MAX_EVICTION_ROUNDS: usize = 64;

/// Hash table of uncommitted rows and recently written records.
pub(crate) struct Overlay {
    rows: HashTable<OverlayEntry>,
    /// Random hash seed, so that clients cannot choose colliding keys.
    seed: u64,
    /// All batches up to this sequence number are committed.
    committed: Sequence,
    /// Total size of the cacheable rows, committed or not.
    cached_bytes: usize,
    limit: CacheLimit,
    /// Clock hand: the bucket at which the next eviction starts.
    hand: usize,
}

/// Size limit of the row cache, in bytes. Uncommitted records count toward it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CacheLimit(usize);

struct OverlayEntry {
    /// An owned copy, inline for most keys. A slice would pin the first log entry that wrote the
    /// key.
    key: RowKey,
    sequence: Sequence,
    value: Option<Bytes>,
}

impl Overlay {
    /// Creates an overlay that evicts committed rows when its records exceed `cache_limit` bytes.
    pub(crate) fn new(cache_limit: usize) -> Self {
        Self {
            rows: HashTable::new(),
            seed: clock::random_id(),
            committed: 0,
            cached_bytes: 0,
            limit: CacheLimit(cache_limit),
            hand: 0,
        }
    }

    /// Returns `Some(value)`, `Some(None)` for a deleted key, or `None` if the database must be
    /// consulted.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        let entry = self.rows.find(xxh3_64_with_seed(key, self.seed), |entry| {
            entry.has_key(key)
        });
        Some(entry?.value.clone())
    }

    /// Inserts a row of the newest batch, which has number `sequence`.
    pub(crate) fn insert(&mut self, row: &Row, sequence: Sequence) {
        if row
            .key
            .first()
            .is_some_and(|tag| keys::bypasses_overlay(*tag))
        {
            return;
        }

        let (key, value) = (&row.key[..], row.value.clone());
        let seed = self.seed;
        let limit = self.limit;
        match self
            .rows
            .find_mut(xxh3_64_with_seed(key, seed), |entry| entry.has_key(key))
        {
            Some(entry) => {
                self.cached_bytes -= entry.cached_bytes(limit);
                (entry.sequence, entry.value) = (sequence, value);
                self.cached_bytes += entry.cached_bytes(limit);
            }
            None => {
                let key = row.key.clone();
                let entry = OverlayEntry {
                    key,
                    sequence,
                    value,
                };
                self.cached_bytes += entry.cached_bytes(limit);
                let hash_of = |entry: &OverlayEntry| xxh3_64_with_seed(&entry.key, seed);
                self.rows
                    .insert_unique(xxh3_64_with_seed(&entry.key, seed), entry, hash_of);
            }
        }
    }

    /// Returns the limit that decides which rows are cacheable.
    pub(crate) fn limit(&self) -> CacheLimit {
        self.limit
    }

    /// Marks all batches up to `upto` as committed. Removes those of `rows` that are not cacheable,
    /// unless a newer write has replaced them.
    pub(crate) fn retire<'a>(&mut self, rows: impl Iterator<Item = &'a Row>, upto: Sequence) {
        self.committed = self.committed.max(upto);
        let limit = self.limit;
        for row in rows {
            let key = &row.key[..];
            let slot = self
                .rows
                .find_entry(xxh3_64_with_seed(key, self.seed), |entry| {
                    entry.has_key(key)
                });
            if let Ok(slot) = slot
                && slot.get().sequence <= upto
                && slot.get().cached_bytes(limit) == 0
            {
                slot.remove();
            }
        }
    }

    /// Evicts committed rows while the cache is over its limit. Each call does bounded work and
    /// returns true if it should be called again.
    pub(crate) fn evict_excess(&mut self) -> bool {
        let mut evicted = false;
        for _ in 0..MAX_EVICTION_ROUNDS {
            if self.cached_bytes <= self.limit.0 {
                return false;
            }
            evicted |= self.evict_one();
        }
        evicted
    }

    /// Evicts the least recently written committed row in the next few buckets. Returns false if
    /// they have none.
    fn evict_one(&mut self) -> bool {
        let buckets = self.rows.num_buckets();
        let start = if self.hand < buckets { self.hand } else { 0 };
        self.hand = start + EVICTION_CANDIDATES;
        let candidates = (start..buckets.min(self.hand)).filter_map(|bucket| {
            let entry = self.rows.get_bucket(bucket)?;
            let evictable = entry.sequence <= self.committed && entry.cached_bytes(self.limit) > 0;
            evictable.then_some((entry.sequence, bucket))
        });
        let Some((_, oldest)) = candidates.min() else {
            return false;
        };
        let Ok(slot) = self.rows.get_bucket_entry(oldest) else {
            return false;
        };
        let (entry, _) = slot.remove();
        self.cached_bytes -= entry.cached_bytes(self.limit);
        true
    }

    /// Drops the committed rows in `intervals`. An ingestion of SSTs is about to change them
    /// directly in the database, which would leave the cached copies stale.
    pub(crate) fn invalidate(&mut self, intervals: &[Interval]) {
        let committed = self.committed;
        let limit = self.limit;
        let removed = self.rows.extract_if(|entry| {
            entry.sequence <= committed
                && intervals
                    .iter()
                    .any(|interval| interval.contains(&entry.key))
        });
        self.cached_bytes -= removed
            .map(|entry| entry.cached_bytes(limit))
            .sum::<usize>();
    }
}

impl OverlayEntry {
    fn has_key(&self, key: &[u8]) -> bool {
        self.key[..] == *key
    }

    fn cached_bytes(&self, limit: CacheLimit) -> usize {
        limit.cached_bytes(self.key.first(), self.key.len(), self.value.as_ref())
    }
}

impl CacheLimit {
    /// Returns a row's size in the cache, or zero if it is not cacheable. `tag` is the first byte
    /// of its key, which gives the kind of row.
    ///
    /// Only records are cached, and not their deletes. A record above 1/64 of the limit is left out
    /// too, because it would evict many small ones.
    pub(super) fn cached_bytes(
        self,
        tag: Option<&u8>,
        key_len: usize,
        value: Option<&Bytes>,
    ) -> usize {
        let Some(value) = value.filter(|_| tag == Some(&RECORD)) else {
            return 0;
        };
        let bytes = key_len + value.len() + OVERHEAD_BYTES;
        if bytes <= self.0 / 64 { bytes } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(key: &str, value: Option<&str>) -> Row {
        let key = [&[RECORD], key.as_bytes()].concat();
        Row {
            key: Bytes::from(key)[..].into(),
            value: value.map(|value| value.to_owned().into()),
            is_new: false,
        }
    }

    fn value(overlay: &Overlay, key: &str) -> Option<Option<Bytes>> {
        overlay.get(&record(key, None).key)
    }

    /// Creates an overlay sized for `rows` rows with keys of `key_len` bytes and one-byte values.
    fn overlay_for(rows: usize, key_len: usize) -> Overlay {
        Overlay::new((rows * (OVERHEAD_BYTES + 1 + key_len + 1)).max(64 * 200))
    }

    fn commit(overlay: &mut Overlay, row: Row, sequence: Sequence) {
        overlay.insert(&row, sequence);
        overlay.retire([row].iter(), sequence);
        while overlay.evict_excess() {}
    }

    #[test]
    fn committed_records_are_cached_but_deletes_are_not() {
        let mut overlay = overlay_for(100, 1);
        overlay.insert(&record("a", Some("1")), 1);
        overlay.insert(&record("b", None), 1);
        overlay.insert(
            &Row {
                key: (*b"\x01range")[..].into(),
                value: Some("1".into()),
                is_new: false,
            },
            2,
        );
        let rows = [record("a", Some("1")), record("b", None)];
        overlay.retire(rows.iter(), 1);
        assert_eq!(value(&overlay, "a"), Some(Some("1".into())));
        assert_eq!(value(&overlay, "b"), None);
        assert_eq!(
            overlay.get(b"\x01range"),
            None,
            "range metadata bypasses the overlay"
        );
    }

    #[test]
    fn eviction_keeps_recently_written_rows() {
        const ROWS: usize = 20_000;
        let mut overlay = overlay_for(ROWS, 5);
        let key = |index: usize| format!("{index:05}");
        let mut sequence = 0;
        let mut write = |overlay: &mut Overlay, rows: std::ops::Range<usize>| {
            for index in rows {
                sequence += 1;
                commit(overlay, record(&key(index), Some("1")), sequence);
                assert!(overlay.cached_bytes <= overlay.limit.0);
            }
        };
        let cached = |overlay: &Overlay, rows: std::ops::Range<usize>| {
            rows.filter(|index| value(overlay, &key(*index)).is_some())
                .count()
        };
        write(&mut overlay, 0..ROWS);
        assert_eq!(cached(&overlay, 0..ROWS), ROWS);
        write(&mut overlay, 0..ROWS / 2);
        write(&mut overlay, ROWS..ROWS + ROWS / 4);
        assert_eq!(cached(&overlay, 0..2 * ROWS), ROWS);
        // Sampled eviction nearly always picks a row that was not rewritten.
        let recent = cached(&overlay, 0..ROWS / 2) + cached(&overlay, ROWS..2 * ROWS);
        assert!(recent > ROWS * 3 / 4 * 95 / 100, "{recent}");
    }

    #[test]
    fn uncommitted_rows_are_never_evicted() {
        let mut overlay = overlay_for(100, 3);
        let rows: Vec<Row> = (0..500)
            .map(|index| record(&format!("{index:03}"), Some("1")))
            .collect();
        rows.iter().for_each(|row| overlay.insert(row, 1));
        overlay.retire([].iter(), 0);
        assert!(!overlay.evict_excess());
        assert_eq!(overlay.rows.len(), 500);
        overlay.retire([].iter(), 1);
        while overlay.evict_excess() {}
        assert_eq!(overlay.rows.len(), 100);
    }

    #[test]
    fn rewritten_row_is_kept_until_its_commit() {
        let mut overlay = Overlay::new(0);
        overlay.insert(&record("a", Some("1")), 1);
        overlay.insert(&record("a", Some("2")), 2);
        overlay.retire([record("a", Some("1"))].iter(), 1);
        assert_eq!(value(&overlay, "a"), Some(Some("2".into())));
        overlay.retire([record("a", Some("2"))].iter(), 2);
        assert_eq!(value(&overlay, "a"), None);
    }

    #[test]
    fn invalidate_keeps_uncommitted_rows() {
        let mut overlay = overlay_for(100, 1);
        for (key, sequence) in [("a", 1), ("b", 1), ("c", 2)] {
            overlay.insert(&record(key, Some("1")), sequence);
        }
        let rows = ["a", "b", "c"].map(|key| record(key, Some("1")));
        overlay.retire(rows.iter(), 1);
        let interval = Interval {
            start: Bytes::copy_from_slice(&record("b", None).key),
            end: Bytes::copy_from_slice(&record("z", None).key),
        };
        overlay.invalidate(&[interval]);
        assert_eq!(value(&overlay, "a"), Some(Some("1".into())));
        assert_eq!(value(&overlay, "b"), None);
        assert_eq!(value(&overlay, "c"), Some(Some("1".into())));
        assert_eq!(overlay.cached_bytes, 2 * (OVERHEAD_BYTES + 3));
    }

    #[test]
    fn rewritten_row_is_counted_once() {
        let mut overlay = overlay_for(100, 1);
        for sequence in 1..10_000 {
            let row = record(&format!("{:03}", sequence % 10), Some("1"));
            commit(&mut overlay, row, sequence);
        }
        assert_eq!(overlay.rows.len(), 10);
        assert!((0..10).all(|index| value(&overlay, &format!("{index:03}")).is_some()));
        let bytes: usize = overlay
            .rows
            .iter()
            .map(|entry| entry.cached_bytes(overlay.limit))
            .sum();
        assert_eq!(bytes, overlay.cached_bytes);
    }
}
