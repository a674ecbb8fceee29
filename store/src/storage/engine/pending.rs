//! Pending writes: batches that readers already see, but that are not yet *committed*, which here
//! means written to the LSM database. Performs no I/O.
//!
//! They are held in two places. The *overlay* is an in-memory table for point reads, which also
//! caches committed rows. The *commit queue* has the batches in order for the *data thread*, which
//! writes them to the database.
//!
//! A write enters both atomically. A reader checks the overlay, then the database. The data thread
//! *drains* batches from the queue in order, commits them, and only then *retires* their rows: it
//! removes those that the overlay does not cache, unless the key has a newer write. So a value is
//! never missing from both between a reader's two lookups.
//!
//! # Example
//! ```text
//! event                     queue   overlay (key=value@batch)   database
//! write 1: a=1, new b=1     1       a=1@1  b=1@1                c=0
//! write 2: a=2, delete b, c 1 2     a=2@2  b=-@2  c=-@2         c=0
//! drain 1 and 2                     a=2@2  b=-@2  c=-@2         c=0
//! write 3: c=3              3       a=2@2  b=-@2  c=3@3         c=0
//! commit a=2, delete c      3       a=2@2  b=-@2  c=3@3         a=2
//! retire up to 2            3       a=2@2         c=3@3         a=2
//! ```
//!
//! The commit omits the first value of `a`, and `b`, which the database never had. Afterwards `a`
//! stays in the overlay as a cache entry, and `c` stays because its write is newer than the commit.
//!
//! In the example, `new` means that the writer knows that the key had no value (`Row::is_new`), and
//! `-` is a delete.

use std::collections::VecDeque;

use bytes::Bytes;

use super::batch::{Row, WriteBatch};
use super::overlay::{CacheLimit, Overlay};
use crate::storage::keys;
use crate::storage::keys::Interval;

/// Sequence number of a batch. Later batches have higher numbers.
pub(crate) type Sequence = u64;

/// Consecutive queued batches are concatenated up to this size. A small batch's allocation is then
/// reused while it is still in the CPU cache, and the data thread reads contiguous rows.
const MAX_MERGED_BATCH_BYTES: usize = 32 << 10;

/// Visible writes that are not yet committed to the database.
pub(crate) struct PendingWrites {
    overlay: Overlay,
    /// Concatenated batches, each with the sequence number of its first batch.
    queue: VecDeque<(Sequence, WriteBatch)>,
    last: Sequence,
}

/// Batches taken off the queue, to be committed together.
#[derive(Default)]
pub(crate) struct DrainedBatches {
    batches: Vec<WriteBatch>,
    /// Sequence number of the last batch drained, by this drain or, if it is empty, an earlier one.
    pub(crate) upto: Sequence,
    /// Memory used by the batches.
    pub(crate) bytes: usize,
    /// The overlay's limit, which decides whether a row stays cached after the commit.
    limit: CacheLimit,
}

impl PendingWrites {
    /// Creates an empty queue whose overlay caches at most `cache_limit` bytes of committed rows.
    pub(crate) fn new(cache_limit: usize) -> Self {
        Self {
            overlay: Overlay::new(cache_limit),
            queue: VecDeque::new(),
            last: 0,
        }
    }

    /// Returns `Some(value)`, `Some(None)` for a deleted key, or `None` if the database must be
    /// consulted.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.overlay.get(key)
    }

    /// Makes a batch visible and queues it.
    pub(crate) fn write(&mut self, batch: WriteBatch) {
        self.last += 1;
        for row in batch.rows() {
            self.overlay.insert(row, self.last);
        }
        match self.queue.back_mut() {
            Some((_, tail)) if tail.bytes() + batch.bytes() <= MAX_MERGED_BATCH_BYTES => {
                tail.append(batch)
            }
            _ => self.queue.push_back((self.last, batch)),
        }
    }

    /// Returns the sequence number of the newest batch.
    pub(crate) fn last(&self) -> Sequence {
        self.last
    }

    /// Returns true if the commit queue is empty.
    pub(crate) fn is_drained(&self) -> bool {
        self.queue.is_empty()
    }

    /// Takes the oldest batches up to `max_bytes`, and at least one unless the queue is empty.
    pub(crate) fn drain(&mut self, max_bytes: usize) -> DrainedBatches {
        let mut drained = DrainedBatches {
            upto: self.last,
            limit: self.overlay.limit(),
            ..DrainedBatches::default()
        };
        while let Some((sequence, batch)) = self.queue.front() {
            if drained.bytes > 0 && drained.bytes + batch.bytes() > max_bytes {
                drained.upto = sequence - 1;
                break;
            }
            drained.bytes += batch.bytes();
            drained
                .batches
                .extend(self.queue.pop_front().map(|(_, batch)| batch));
        }
        drained
    }

    /// Marks all batches up to `upto` as committed and drops `rows`; see [`Overlay::retire`].
    pub(crate) fn retire<'a>(&mut self, rows: impl Iterator<Item = &'a Row>, upto: Sequence) {
        self.overlay.retire(rows, upto);
    }

    /// Evicts some cached rows if the overlay is over its limit. Returns true if it should be
    /// called again.
    pub(crate) fn evict_excess(&mut self) -> bool {
        self.overlay.evict_excess()
    }

    /// Drops the cached rows in `intervals`, which an ingestion is about to change in the database.
    pub(crate) fn invalidate(&mut self, intervals: &[Interval]) {
        self.overlay.invalidate(intervals);
    }
}

impl DrainedBatches {
    /// Returns the rows to commit: the newest version of each key, except rows that were both
    /// created and deleted within these batches.
    pub(crate) fn coalesce(&mut self) -> CoalescedRows<'_> {
        let limit = self.limit;
        let count = self.batches.iter().map(|batch| batch.rows().len()).sum();
        let mut versions: Vec<RowVersion<'_>> = Vec::with_capacity(count);
        let in_order = self.batches.iter_mut().flat_map(WriteBatch::rows_mut);
        versions.extend(in_order.zip(0..).map(|(row, position)| RowVersion {
            may_exist: !row.is_new,
            row,
            position,
        }));

        // Sort by key, newest version first. Key order is wanted anyway: it speeds up memtable
        // inserts.
        versions
            .sort_unstable_by(|a, b| a.row.key.cmp(&b.row.key).then(b.position.cmp(&a.position)));
        versions.dedup_by(|older, newest| {
            let is_same = older.row.key == newest.row.key;
            if is_same {
                // Only the oldest version shows whether the database has the key. A later one may
                // be marked new because of a delete in these batches, which the database has not
                // seen yet.
                newest.may_exist = older.may_exist;
            }
            is_same
        });

        let newest = versions.into_iter().map(|version| {
            let RowVersion { row, may_exist, .. } = version;
            let cached = limit.cached_bytes(row.key.first(), row.key.len(), row.value.as_ref());
            NewestRow {
                must_write: row.value.is_some() || may_exist,
                // The first byte of a key is its tag. Rows with some tags never enter the overlay,
                // so they need no removal.
                is_evictable: cached == 0
                    && !row
                        .key
                        .first()
                        .is_some_and(|tag| keys::bypasses_overlay(*tag)),
                row,
            }
        });
        CoalescedRows(newest.collect())
    }
}

/// One version of a row.
struct RowVersion<'a> {
    row: &'a mut Row,
    /// Position among all drained rows.
    position: usize,
    /// The database may have the key.
    may_exist: bool,
}

/// The newest row of every key in the drained batches.
pub(crate) struct CoalescedRows<'a>(Vec<NewestRow<'a>>);

struct NewestRow<'a> {
    row: &'a mut Row,
    /// The row must be written to the database.
    must_write: bool,
    /// The row is in the overlay and is not cacheable after the commit.
    is_evictable: bool,
}

impl CoalescedRows<'_> {
    /// Returns the rows to write to the database, in key order. The caller may take their values.
    pub(crate) fn rows(&mut self) -> impl Iterator<Item = &mut Row> {
        let to_write = self.0.iter_mut().filter(|newest| newest.must_write);
        to_write.map(|newest| &mut *newest.row)
    }

    /// Returns the number of rows that [`Self::rows`] yields.
    pub(crate) fn len(&self) -> usize {
        self.0.iter().filter(|newest| newest.must_write).count()
    }

    /// Returns the rows to drop from the overlay after the commit, including those that cancelled
    /// out. Their values may have been taken.
    pub(crate) fn evictable(&self) -> impl Iterator<Item = &Row> {
        let evictable = self.0.iter().filter(|newest| newest.is_evictable);
        evictable.map(|newest| &*newest.row)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn batch(rows: &[(&'static str, Option<&'static str>)]) -> WriteBatch {
        let mut batch = WriteBatch::default();
        for (key, value) in rows {
            match value {
                Some(value) => batch.put(
                    Bytes::from_static(key.as_bytes()),
                    Bytes::from_static(value.as_bytes()),
                ),
                None => batch.delete(Bytes::from_static(key.as_bytes())),
            }
        }
        batch
    }

    fn committed(drained: &mut DrainedBatches) -> Vec<(&str, Option<&str>)> {
        let text = |bytes| std::str::from_utf8(bytes).unwrap();
        let to_write = drained
            .coalesce()
            .0
            .into_iter()
            .filter(|newest| newest.must_write);
        let rows = to_write.map(|newest| &*newest.row);
        rows.map(|row| (text(&row.key), row.value.as_deref().map(text)))
            .collect()
    }

    fn retire(pending: &mut PendingWrites, drained: &mut DrainedBatches) {
        let upto = drained.upto;
        pending.retire(drained.coalesce().evictable(), upto);
    }

    #[test]
    fn value_stays_visible_until_committed() {
        let mut pending = PendingWrites::new(0);
        pending.write(batch(&[("a", Some("1")), ("b", None)]));
        let mut drained = pending.drain(usize::MAX);
        assert_eq!(
            pending.get(b"a"),
            Some(Some("1".into())),
            "drained but not yet committed"
        );
        assert_eq!(
            pending.get(b"b"),
            Some(None),
            "a delete hides the database's value"
        );
        retire(&mut pending, &mut drained);
        assert_eq!(pending.get(b"a"), None);
        assert_eq!(pending.get(b"b"), None);
    }

    #[test]
    fn newer_version_survives_the_commit_of_an_older_one() {
        let mut pending = PendingWrites::new(0);
        pending.write(batch(&[("a", Some("1"))]));
        let mut drained = pending.drain(usize::MAX);
        pending.write(batch(&[("a", Some("2"))]));
        retire(&mut pending, &mut drained);
        assert_eq!(pending.get(b"a"), Some(Some("2".into())));
        let mut drained = pending.drain(usize::MAX);
        retire(&mut pending, &mut drained);
        assert_eq!(pending.get(b"a"), None);
    }

    #[test]
    fn only_the_newest_version_is_committed() {
        let mut pending = PendingWrites::new(0);
        pending.write(batch(&[("a", Some("1")), ("b", Some("1"))]));
        pending.write(batch(&[("a", Some("2")), ("c", None)]));
        pending.write(batch(&[("a", Some("3"))]));
        let mut drained = pending.drain(usize::MAX);
        assert_eq!(
            committed(&mut drained),
            [("a", Some("3")), ("b", Some("1")), ("c", None)]
        );
    }

    #[test]
    fn row_created_and_deleted_in_one_commit_is_skipped() {
        let mut pending = PendingWrites::new(0);
        let mut created = batch(&[("kept", Some("1"))]);
        created.put_new(*b"once", "1".into());
        pending.write(created);
        pending.write(batch(&[("once", None), ("kept", None)]));
        let mut drained = pending.drain(usize::MAX);
        assert_eq!(committed(&mut drained), [("kept", None)]);
        retire(&mut pending, &mut drained);
        assert_eq!(pending.get(b"once"), None);
    }

    #[test]
    fn row_created_in_an_earlier_commit_gets_a_tombstone() {
        let mut pending = PendingWrites::new(0);
        let mut created = WriteBatch::default();
        created.put_new(*b"once", "1".into());
        pending.write(created);
        pending.drain(usize::MAX);
        pending.write(batch(&[("once", None)]));
        assert_eq!(committed(&mut pending.drain(usize::MAX)), [("once", None)]);
    }

    /// Models a lock that is acquired and released repeatedly.
    #[test]
    fn recreated_row_needs_a_tombstone_only_if_committed() {
        let create = |pending: &mut PendingWrites| {
            let mut created = WriteBatch::default();
            created.put_new(*b"again", "1".into());
            pending.write(created);
        };
        let delete = |pending: &mut PendingWrites| pending.write(batch(&[("again", None)]));
        let mut pending = PendingWrites::new(0);
        for _ in 0..3 {
            create(&mut pending);
            delete(&mut pending);
        }
        assert!(committed(&mut pending.drain(usize::MAX)).is_empty());
        create(&mut pending);
        assert_eq!(
            committed(&mut pending.drain(usize::MAX)),
            [("again", Some("1"))]
        );
        // The database has the row. Recreating it before the final delete must not cancel the
        // tombstone.
        delete(&mut pending);
        create(&mut pending);
        delete(&mut pending);
        assert_eq!(committed(&mut pending.drain(usize::MAX)), [("again", None)]);
    }

    #[test]
    fn drain_is_bounded_ordered_and_reports_its_sequence() {
        let mut pending = PendingWrites::new(0);
        for number in 1..=1_000 {
            let mut batch = WriteBatch::default();
            batch.put(*b"a", number.to_string().into());
            pending.write(batch);
        }
        let mut upto = 0;
        while !pending.is_drained() {
            assert_eq!(pending.get(b"a"), Some(Some("1000".into())));
            let mut drained = pending.drain(1);
            assert!(drained.bytes <= MAX_MERGED_BATCH_BYTES && drained.upto > upto);
            upto = drained.upto;
            assert_eq!(committed(&mut drained), [("a", Some(&*upto.to_string()))]);
            retire(&mut pending, &mut drained);
        }
        assert_eq!((upto, pending.get(b"a")), (1_000, None));
    }

    /// Generates keys that differ in the last byte, the first byte or only in length.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        let byte = prop_oneof![Just(0), Just(1), Just(255)];
        (0..30_usize, byte.clone(), byte).prop_map(|(zeroes, first, last)| {
            let mut key = vec![0; zeroes];
            key.push(last);
            key[0] = key[0].max(first);
            key
        })
    }

    proptest! {
        #[test]
        fn coalesce_yields_newest_versions_in_key_order(
            versions in vec((key(), any::<u8>()), 0..60),
        ) {
            let mut pending = PendingWrites::new(0);
            let mut expected = BTreeMap::new();
            for (key, value) in versions {
                let mut batch = WriteBatch::default();
                batch.put(Bytes::from(key.clone()), vec![value].into());
                pending.write(batch);
                expected.insert(key, vec![value]);
            }
            let mut drained = pending.drain(usize::MAX);
            let mut coalesced = drained.coalesce();
            let rows: Vec<_> = coalesced
                .rows()
                .map(|row| (row.key.to_vec(), row.value.as_ref().expect("a value").to_vec()))
                .collect();
            prop_assert_eq!(rows, Vec::from_iter(expected));
        }
    }
}
