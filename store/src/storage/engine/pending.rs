//! Writes that are visible but not committed: in the overlay over the database, and in the queue behind it. Pure.
//!
//! A write enters both at once. A reader looks into the overlay, then into the database. The data thread takes batches
//! off the queue in order, commits them, and only then retires their rows from the overlay, each only if no newer write
//! of that key has come meanwhile. So between the two lookups of a reader a value is never missing from both.

use std::collections::VecDeque;

use bytes::Bytes;

use super::batch::{Batch, Row};
use super::overlay::{CacheLimit, Overlay};
use crate::storage::keys;
use crate::storage::keys::Interval;

/// Counts batches; a batch is at most as new as a later one.
pub(crate) type Sequence = u64;

/// Batches that follow each other in the queue are joined up to this size, bytes. So the memory of a small one is used again while a cache has
/// it, and the data thread finds rows side by side.
const JOINED_BYTES: usize = 32 << 10;

/// Visible writes that the database does not hold yet.
pub(crate) struct Pending {
    overlay: Overlay,
    /// Each with the number of the first of the batches that were joined in it.
    queue: VecDeque<(Sequence, Batch)>,
    last: Sequence,
}

/// Batches taken off the queue, to be committed together.
#[derive(Default)]
pub(crate) struct Drained {
    batches: Vec<Batch>,
    /// The last batch among them, or the last that was taken before when there is none.
    pub(crate) upto: Sequence,
    /// What they hold in memory.
    pub(crate) bytes: usize,
    limit: CacheLimit,
}

impl Pending {
    /// Keeps at most `cache_limit` bytes of rows that are committed.
    pub(crate) fn new(cache_limit: usize) -> Self {
        Self {
            overlay: Overlay::new(cache_limit),
            queue: VecDeque::new(),
            last: 0,
        }
    }

    /// The newest value of `key`, or its removal; none when only the database knows.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.overlay.get(key)
    }

    /// Makes a batch visible and queues it.
    pub(crate) fn write(&mut self, batch: Batch) {
        self.last += 1;
        for row in batch.rows() {
            self.overlay.insert(row, self.last);
        }
        match self.queue.back_mut() {
            Some((_, before)) if before.bytes() + batch.bytes() <= JOINED_BYTES => before.append(batch),
            _ => self.queue.push_back((self.last, batch)),
        }
    }

    /// The newest batch.
    pub(crate) fn last(&self) -> Sequence {
        self.last
    }

    /// Whether nothing waits to be committed.
    pub(crate) fn is_drained(&self) -> bool {
        self.queue.is_empty()
    }

    /// Takes the oldest batches, as many as fit `max_bytes` but at least one if any wait.
    pub(crate) fn drain(&mut self, max_bytes: usize) -> Drained {
        let mut drained = Drained {
            upto: self.last,
            limit: self.overlay.limit(),
            ..Drained::default()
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

    /// The database holds everything up to `upto`, and these rows are of no use any more; see [`Overlay::retire`].
    pub(crate) fn retire<'a>(&mut self, rows: impl Iterator<Item = &'a Row>, upto: Sequence) {
        self.overlay.retire(rows, upto);
    }

    /// See [`Overlay::tidy`].
    pub(crate) fn tidy(&mut self) -> bool {
        self.overlay.tidy()
    }

    /// See [`Overlay::forget`].
    pub(crate) fn forget(&mut self, intervals: &[Interval]) {
        self.overlay.forget(intervals);
    }
}

impl Drained {
    /// The rows to commit: the newest of each key, without rows that were born and removed in between.
    pub(crate) fn coalesce(&mut self) -> Coalesced<'_> {
        let limit = self.limit;
        let count = self.batches.iter().map(|batch| batch.rows().len()).sum();
        let mut versions: Vec<Version<'_>> = Vec::with_capacity(count);
        let in_order = self.batches.iter_mut().flat_map(Batch::rows_mut);
        versions.extend(in_order.zip(0..).map(|(row, at)| Version {
            is_known: !row.first,
            row,
            at,
        }));
        // The newest of a key first. They must be in the order of their keys anyway: neighbours are found faster in the
        // memtable one after the other.
        versions.sort_unstable_by(|a, b| a.row.key.cmp(&b.row.key).then(b.at.cmp(&a.at)));
        versions.dedup_by(|older, newest| {
            let is_same = older.row.key == newest.row.key;
            if is_same {
                // The database has what the oldest of them met. One that came later may have met nothing because of a removal among them,
                // which the database has yet to see.
                newest.is_known = older.is_known;
            }
            is_same
        });
        let newest = versions.into_iter().map(|version| {
            let Version { row, is_known, .. } = version;
            let cached = limit.cached_bytes(row.key.first(), row.key.len(), row.value.as_ref());
            Newest {
                lives: row.value.is_some() || is_known,
                passes: cached == 0 && !row.key.first().is_some_and(|tag| keys::is_note(*tag)),
                row,
            }
        });
        Coalesced(newest.collect())
    }
}

/// One version of a row.
struct Version<'a> {
    row: &'a mut Row,
    /// Its place among all that were drained.
    at: usize,
    /// The database may have the key.
    is_known: bool,
}

/// What is left of drained batches: the newest row of every key.
pub(crate) struct Coalesced<'a>(Vec<Newest<'a>>);

struct Newest<'a> {
    row: &'a mut Row,
    /// The database must see it.
    lives: bool,
    /// It is of no use once it is committed.
    passes: bool,
}

impl Coalesced<'_> {
    /// The rows that the database must see, in the order of their keys. The caller may take their values.
    pub(crate) fn rows(&mut self) -> impl Iterator<Item = &mut Row> {
        let living = self.0.iter_mut().filter(|newest| newest.lives);
        living.map(|newest| &mut *newest.row)
    }

    /// How many rows [`Self::rows`] gives.
    pub(crate) fn len(&self) -> usize {
        self.0.iter().filter(|newest| newest.lives).count()
    }

    /// The rows that are of no use once they are committed, those that cancelled out among them. Their values may have been taken.
    pub(crate) fn passing(&self) -> impl Iterator<Item = &Row> {
        let passing = self.0.iter().filter(|newest| newest.passes);
        passing.map(|newest| &*newest.row)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn batch(rows: &[(&'static str, Option<&'static str>)]) -> Batch {
        let mut batch = Batch::default();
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

    fn committed(drained: &mut Drained) -> Vec<(&str, Option<&str>)> {
        let text = |bytes| std::str::from_utf8(bytes).unwrap();
        let living = drained.coalesce().0.into_iter().filter(|newest| newest.lives);
        let rows = living.map(|newest| &*newest.row);
        rows.map(|row| (text(&row.key), row.value.as_deref().map(text)))
            .collect()
    }

    fn retire(pending: &mut Pending, drained: &mut Drained) {
        let upto = drained.upto;
        pending.retire(drained.coalesce().passing(), upto);
    }

    #[test]
    fn a_value_stays_until_it_is_committed() {
        let mut pending = Pending::new(0);
        pending.write(batch(&[("a", Some("1")), ("b", None)]));
        let mut drained = pending.drain(usize::MAX);
        assert_eq!(
            pending.get(b"a"),
            Some(Some("1".into())),
            "drained is not committed"
        );
        assert_eq!(
            pending.get(b"b"),
            Some(None),
            "a removal hides what the database holds"
        );
        retire(&mut pending, &mut drained);
        assert_eq!(pending.get(b"a"), None);
        assert_eq!(pending.get(b"b"), None);
    }

    #[test]
    fn a_newer_version_outlives_the_commit_of_an_older_one() {
        let mut pending = Pending::new(0);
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
        let mut pending = Pending::new(0);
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
    fn a_row_born_and_removed_in_one_commit_leaves_no_trace() {
        let mut pending = Pending::new(0);
        let mut born = batch(&[("kept", Some("1"))]);
        born.put_first(*b"once", "1".into());
        pending.write(born);
        pending.write(batch(&[("once", None), ("kept", None)]));
        let mut drained = pending.drain(usize::MAX);
        assert_eq!(committed(&mut drained), [("kept", None)]);
        retire(&mut pending, &mut drained);
        assert_eq!(pending.get(b"once"), None);
    }

    #[test]
    fn a_row_born_in_an_earlier_commit_gets_its_tombstone() {
        let mut pending = Pending::new(0);
        let mut born = Batch::default();
        born.put_first(*b"once", "1".into());
        pending.write(born);
        pending.drain(usize::MAX);
        pending.write(batch(&[("once", None)]));
        assert_eq!(committed(&mut pending.drain(usize::MAX)), [("once", None)]);
    }

    /// As a lock that is taken again and again.
    #[test]
    fn a_row_that_comes_back_leaves_a_trace_only_where_there_was_one() {
        let came = |pending: &mut Pending| {
            let mut born = Batch::default();
            born.put_first(*b"again", "1".into());
            pending.write(born);
        };
        let went = |pending: &mut Pending| pending.write(batch(&[("again", None)]));
        let mut pending = Pending::new(0);
        for _ in 0..3 {
            came(&mut pending);
            went(&mut pending);
        }
        assert!(committed(&mut pending.drain(usize::MAX)).is_empty());
        came(&mut pending);
        assert_eq!(committed(&mut pending.drain(usize::MAX)), [("again", Some("1"))]);
        // The database has it, and must not keep it because it was written anew before it went for good.
        went(&mut pending);
        came(&mut pending);
        went(&mut pending);
        assert_eq!(committed(&mut pending.drain(usize::MAX)), [("again", None)]);
    }

    #[test]
    fn a_drain_is_bounded_and_in_order_and_tells_exactly_how_far_it_goes() {
        let mut pending = Pending::new(0);
        for number in 1..=1_000 {
            let mut batch = Batch::default();
            batch.put(*b"a", number.to_string().into());
            pending.write(batch);
        }
        let mut upto = 0;
        while !pending.is_drained() {
            assert_eq!(pending.get(b"a"), Some(Some("1000".into())));
            let mut drained = pending.drain(1);
            assert!(drained.bytes <= JOINED_BYTES && drained.upto > upto);
            upto = drained.upto;
            assert_eq!(committed(&mut drained), [("a", Some(&*upto.to_string()))]);
            retire(&mut pending, &mut drained);
        }
        assert_eq!((upto, pending.get(b"a")), (1_000, None));
    }

    /// Keys that differ late, early, or in length alone.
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
        fn the_newest_version_of_each_key_is_left_in_the_order_of_keys(
            versions in vec((key(), any::<u8>()), 0..60),
        ) {
            let mut pending = Pending::new(0);
            let mut expected = BTreeMap::new();
            for (key, value) in versions {
                let mut batch = Batch::default();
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
