//! Sealed batches: the entries of a leader that may have revisions but are not applied yet.
//! Performs no I/O.
//!
//! The leader *seals* a batch by closing it to new writes, and then requests its revisions. A read
//! at a later revision would miss those writes, so it waits for them (`docs/internals/mvcc.md`).

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;
use xxhash_rust::xxh3::xxh3_64;

/// Position of a batch in its replica's sealing order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BatchId(u64);

#[derive(Debug)]
struct SealedBatch {
    id: BatchId,
    term: u64,
    sealed_at: Instant,
    /// `None` until the sequencer has responded.
    first_revision: Option<Revision>,
    /// A collision only makes a read wait needlessly.
    key_hashes: Vec<u64>,
}

/// One replica's sealed batches.
///
/// For example, with two batches in flight:
///
/// ```text
/// batch  keys  first revision
/// 7      a, b  100             proposed
/// 8      c     unknown         waiting for the sequencer
///
/// read         waits for
/// GET a        7
/// GET d        nothing
/// GET a at 99  nothing: batch 7 follows that snapshot
/// scan at 99   8, until it turns out to have a higher revision
/// scan at 100  7, and 8 as above
/// ```
///
/// None of these reads waits for batch 9, which requests its revisions after they arrived.
#[derive(Debug, Default)]
pub(crate) struct SealedBatches {
    batches: Vec<SealedBatch>,
    last: BatchId,
    /// The latest term in which a batch ended with an unknown outcome.
    uncertain_term: Option<u64>,
}

impl SealedBatches {
    /// Registers a batch. Must be called before its revisions are requested.
    pub(super) fn seal<'a>(&mut self, term: u64, keys: impl Iterator<Item = &'a Key>) -> BatchId {
        self.last.0 += 1;
        self.batches.push(SealedBatch {
            id: self.last,
            term,
            sealed_at: clock::now(),
            first_revision: None,
            key_hashes: keys.map(|key| xxh3_64(key.as_ref())).collect(),
        });
        self.last
    }

    /// Records the first revision that the sequencer allocated to a batch.
    pub(super) fn set_revision(&mut self, id: BatchId, first: Revision) {
        if let Some(batch) = self.batches.iter_mut().find(|batch| batch.id == id) {
            batch.first_revision = Some(first);
        }
    }

    /// Removes a batch, if it is still registered. Its outcome is known if it was applied here or
    /// was never appended.
    pub(super) fn finish(&mut self, id: BatchId, is_outcome_known: bool) {
        if let Some(index) = self.batches.iter().position(|batch| batch.id == id) {
            let batch = self.batches.remove(index);
            if !is_outcome_known {
                self.uncertain_term = self.uncertain_term.max(Some(batch.term));
            }
        }
    }

    /// Returns the time at which the oldest batch was sealed.
    pub(crate) fn oldest(&self) -> Option<Instant> {
        Some(self.batches.first()?.sealed_at)
    }

    /// Returns the ID of the most recently sealed batch.
    pub(crate) fn last(&self) -> BatchId {
        self.last
    }

    /// Returns true if a batch up to `last` may change `key`, or any key if that is `None`, at or
    /// before `revision`.
    pub(crate) fn blocks(&self, last: BatchId, key: Option<&Key>, revision: Revision) -> bool {
        self.batches.iter().any(|batch| {
            let may_precede = batch.first_revision.is_none_or(|first| first <= revision);
            batch.id <= last
                && may_precede
                && key.is_none_or(|key| batch.key_hashes.contains(&xxh3_64(key.as_ref())))
        })
    }

    /// Returns the latest term with a batch that another leader may still commit. The replica must
    /// serve no more reads in that term.
    pub(crate) fn uncertain_term(&self) -> Option<u64> {
        self.uncertain_term
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_blocks_later_reads_of_its_keys_unless_its_revision_is_higher() {
        let (a, b) = (Key::new("a").unwrap(), Key::new("b").unwrap());
        let mut sealed = SealedBatches::default();
        let before = sealed.last();
        let id = sealed.seal(1, [&a].into_iter());
        assert!(!sealed.blocks(before, None, Revision::MAX));
        assert!(!sealed.blocks(id, Some(&b), Revision::MAX));
        assert!(sealed.blocks(id, Some(&a), Revision(9)));
        sealed.set_revision(id, Revision(10));
        assert!(!sealed.blocks(id, None, Revision(9)));
        assert!(sealed.blocks(id, None, Revision(10)));
        sealed.finish(id, true);
        assert!(!sealed.blocks(id, None, Revision::MAX));
        assert_eq!(sealed.uncertain_term(), None);
    }

    #[test]
    fn unknown_outcome_marks_the_term() {
        let mut sealed = SealedBatches::default();
        let id = sealed.seal(3, [].into_iter());
        sealed.finish(id, false);
        assert_eq!(sealed.uncertain_term(), Some(3));
    }
}
