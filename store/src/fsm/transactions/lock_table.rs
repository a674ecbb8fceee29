//! A range's transaction lock table and conflict checks. Performs no I/O.
//!
//! Only applied log entries change the table. Requests that bypass the log see it as of the last
//! published entry ([`crate::fsm::applied_state`]).

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use holdfast_common::proto::kv::{self, Condition, Mutation, Txn};
use holdfast_common::proto::txn::{AttachedLeases, LockInfo, LockKeys, TxnId, TxnStep};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;
use serde::{Deserialize, Serialize};

use crate::fsm::command::Write;

/// Maximum number of locks per chunk.
const MAX_CHUNK_LOCKS: usize = 128;

/// A transaction's lock on a key or a span. It blocks all other writers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// The transaction that holds the lock.
    pub txn: TxnId,
    /// The transaction's smallest key (its primary, in Percolator's terms). The range that owns it
    /// decides the outcome.
    pub anchor: Key,
    /// The revision of the write that took the lock. The transaction commits at a later one.
    pub revision: Revision,
    /// True if the transaction may write the key, so that the lock also blocks readers.
    pub blocks_reads: bool,
    /// See [`LockInfo::grace_ms`].
    pub grace_ms: u32,
    /// The leases that the transaction may attach the keys to.
    pub leases: AttachedLeases,
    /// For a span lock, the locked span. It starts with the key under which the lock is stored.
    pub span: Option<Arc<Span>>,
}

impl Lock {
    /// Returns the span that this lock covers, given the key under which it is stored.
    pub(crate) fn extent(&self, key: &Key) -> Span {
        self.span
            .as_deref()
            .map_or_else(|| Span::single(key), Span::clone)
    }

    /// Returns the error for a request that conflicts with this lock on `key`.
    pub fn conflict_error(&self, key: &Key) -> kv::Error {
        kv::Error::Locked(self.holder(key))
    }

    /// Describes the holder of this lock on `key`.
    pub(crate) fn holder(&self, key: &Key) -> Box<LockInfo> {
        Box::new(LockInfo {
            key: key.clone(),
            txn: self.txn,
            anchor: self.anchor.clone(),
            grace_ms: self.grace_ms,
        })
    }
}

/// A copy-on-write map of disjoint locks by their first key. It may hold tens of thousands.
///
/// A clone is a cheap, immutable snapshot. An entry that changes locks copies only the chunks that
/// it modifies, once each.
///
/// Locks are disjoint, so only the last one that starts at or before a key can cover it:
///
/// ```text
/// first key  covers  holder  revision  blocks reads
/// b          b       T1      40        yes
/// d          d       T1      40        no: T1 only reads d
/// m          [m, p)  T2      45        yes
///
/// request      finds  result
/// put c        b      proceeds
/// put d        d      conflicts with T1
/// GET d        d      proceeds
/// put n        m      conflicts with T2, even if n does not exist
/// GET b at 40  b      proceeds, because T1 can only commit above 40
/// GET b at 41  b      waits for T1
/// ```
#[derive(Clone, Debug, Default)]
pub struct LockTable(Arc<Vec<Chunk>>);

/// A non-empty map of consecutive locks. Chunks are sorted by key.
type Chunk = Arc<BTreeMap<Key, Lock>>;

impl PartialEq for LockTable {
    /// Compares the locks only, since chunk boundaries depend on the insertion order.
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for LockTable {}

impl LockTable {
    /// Returns the lock that covers `key`, if any.
    pub fn get(&self, key: &[u8]) -> Option<&Lock> {
        self.covering(key).map(|(_, lock)| lock)
    }

    /// Returns the lock that covers `key`, with its first key.
    pub(super) fn covering(&self, key: &[u8]) -> Option<(&Key, &Lock)> {
        let chunk = self.0.get(self.chunk_index(key))?;
        let mut preceding = chunk.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        preceding
            .next_back()
            .filter(|(first, lock)| match &lock.span {
                Some(span) => span.contains(key),
                None => first.as_ref() == key,
            })
    }

    /// Returns true if no key is locked.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over all locks in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&Key, &Lock)> {
        self.0.iter().flat_map(|chunk| chunk.iter())
    }

    /// Returns true if one table is a clone of the other and neither has been modified since.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Iterates over the locks that overlap `span` and block readers. The first may start earlier.
    pub fn blocking_reads(&self, span: &Span) -> impl DoubleEndedIterator<Item = (&Key, &Lock)> {
        self.overlapping(span).filter(|(_, lock)| lock.blocks_reads)
    }

    /// Iterates over all locks that overlap `span`. The first may start earlier.
    pub(crate) fn overlapping(
        &self,
        span: &Span,
    ) -> impl DoubleEndedIterator<Item = (&Key, &Lock)> {
        let start = span.start();
        let (end, count) = match span.end() {
            end if end.is_empty() => (Bound::Unbounded, self.0.len()),
            end => (Bound::Excluded(&end[..]), self.chunk_index(end) + 1),
        };
        let bounds = (Bound::Excluded(&start[..]), end);
        let chunks = self.0.iter().take(count).skip(self.chunk_index(start));
        let later = chunks.flat_map(move |chunk| chunk.range::<[u8], _>(bounds));
        self.covering(start).into_iter().chain(later)
    }

    /// Checks a write for lock conflicts.
    ///
    /// # Errors
    /// Returns `Locked` if a transaction holds a conflicting lock.
    pub fn check_write(&self, write: &Write) -> Result<(), kv::Error> {
        match (&write.condition, &write.mutation) {
            (
                _,
                Mutation::Put { .. } | Mutation::Delete | Mutation::Expire | Mutation::Ingest(_),
            ) => self.check_unlocked([&write.key]),
            (condition, Mutation::Txn(txn)) => self.check_txn(condition, txn),
            (_, Mutation::Step(TxnStep::Lock(lock) | TxnStep::LockToDelete(lock))) => {
                self.check_lock(lock)
            }
            (_, Mutation::Step(TxnStep::Finish(_) | TxnStep::Decide(_) | TxnStep::Forget(_))) => {
                Ok(())
            }
        }
    }

    /// Checks that no lock overlaps the keys or spans of a lock request.
    ///
    /// # Errors
    /// Returns `Locked` for the first conflict.
    pub(crate) fn check_lock(&self, request: &LockKeys) -> Result<(), kv::Error> {
        match request
            .spans
            .iter()
            .find_map(|span| self.overlapping(span).next())
        {
            Some((key, lock)) => Err(lock.conflict_error(key)),
            None => self.check_unlocked(request.keys()),
        }
    }

    /// Checks that none of `keys` is locked.
    ///
    /// # Errors
    /// Returns `Locked` for the first locked key.
    pub(crate) fn check_unlocked<'a>(
        &self,
        keys: impl IntoIterator<Item = &'a Key>,
    ) -> Result<(), kv::Error> {
        let mut conflicts = keys
            .into_iter()
            .filter_map(|key| Some(self.get(key.as_ref())?.conflict_error(key)));
        conflicts.next().map_or(Ok(()), Err)
    }

    /// Checks a transaction's keys in this range for lock conflicts. It skips the keys that
    /// `condition` marks as secondary, which 2PC has locked separately. A write conflicts with any
    /// lock, and a read only with a lock that blocks readers.
    ///
    /// # Errors
    /// Returns `Locked` if a transaction holds a conflicting lock.
    pub(crate) fn check_txn(&self, condition: &Condition, txn: &Txn) -> Result<(), kv::Error> {
        let tested = txn.conditions.iter().map(|(key, _)| (key, false));
        let acted_on = txn
            .actions()
            .map(|action| (&action.key, action.kind.is_write()));
        for (key, writes) in tested.chain(acted_on) {
            if let Some(lock) = self.get(key.as_ref())
                && (writes || lock.blocks_reads)
                && !condition.is_secondary(key)
            {
                return Err(lock.conflict_error(key));
            }
        }
        Ok(())
    }

    /// Returns the first lock at or after `key`, wrapping around to the first lock.
    pub(super) fn next_wrapping(&self, key: &Key) -> Option<(&Key, &Lock)> {
        let chunks = self.0.iter().skip(self.chunk_index(key.as_bytes()));
        let mut following = chunks.flat_map(|chunk| chunk.range::<Key, _>(key..));
        following.next().or_else(|| self.iter().next())
    }

    pub(super) fn insert(&mut self, key: Key, lock: Lock) {
        let index = self.chunk_index(key.as_bytes());
        let chunks = Arc::make_mut(&mut self.0);
        let Some(chunk) = chunks.get_mut(index) else {
            chunks.push(Arc::new(BTreeMap::from([(key, lock)])));
            return;
        };
        let chunk = Arc::make_mut(chunk);
        chunk.insert(key, lock);
        if chunk.len() > MAX_CHUNK_LOCKS
            && let Some(middle) = chunk.keys().nth(MAX_CHUNK_LOCKS / 2).cloned()
        {
            let following = chunk.split_off(&middle);
            chunks.insert(index + 1, Arc::new(following));
        }
    }

    pub(super) fn remove(&mut self, key: &Key) -> Option<Lock> {
        let index = self.chunk_index(key.as_bytes());
        let chunks = Arc::make_mut(&mut self.0);
        let chunk = Arc::make_mut(chunks.get_mut(index)?);
        let lock = chunk.remove(key);
        if chunk.is_empty() {
            chunks.remove(index);
        }
        lock
    }

    /// Removes and returns the locks that start at or after `at`.
    pub(super) fn split_off(&mut self, at: &Key) -> Self {
        let original = std::mem::take(self);
        let mut right = Self::default();
        for (key, lock) in original.iter() {
            let half = if key < at { &mut *self } else { &mut right };
            half.insert(key.clone(), lock.clone());
        }
        right
    }

    /// Adds the locks of a table with disjoint keys.
    pub(super) fn merge(&mut self, other: &Self) {
        for (key, lock) in other.iter() {
            debug_assert_eq!(self.overlapping(&lock.extent(key)).next(), None);
            self.insert(key.clone(), lock.clone());
        }
    }

    /// Returns the index of the only chunk that can contain `key`.
    fn chunk_index(&self, key: &[u8]) -> usize {
        let starts_at_or_before = |chunk: &Chunk| {
            let first = chunk.keys().next();
            debug_assert!(first.is_some(), "an empty chunk breaks the binary search");
            first.is_some_and(|first| first.as_bytes()[..] <= *key)
        };
        self.0
            .partition_point(starts_at_or_before)
            .saturating_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::txn::TxnTimestamp;
    use proptest::prelude::*;

    use super::*;

    fn key(number: u16) -> Key {
        Key::new(format!("{number:05}")).unwrap()
    }

    fn lock(blocks_reads: bool) -> Lock {
        Lock {
            txn: TxnId {
                started_at: TxnTimestamp(1),
                router: 1,
            },
            anchor: key(0),
            revision: Revision(1),
            blocks_reads,
            grace_ms: 0,
            span: None,
            leases: Default::default(),
        }
    }

    proptest! {
        #[test]
        fn lock_table_matches_a_btree_map(
            changes in prop::collection::vec((0u16..900, any::<bool>()), 0..3_000),
            (at, length) in (0u16..900, 1u16..900),
        ) {
            let mut locks = LockTable::default();
            let mut model = BTreeMap::new();
            for (number, blocks_reads) in changes {
                // Toggle the lock on this key.
                let existing = model.remove(&key(number));
                prop_assert_eq!(locks.remove(&key(number)), existing.clone());
                if existing.is_none() {
                    model.insert(key(number), lock(blocks_reads));
                    locks.insert(key(number), lock(blocks_reads));
                }
            }
            prop_assert!(locks.iter().eq(&model));
            prop_assert_eq!(locks.get(key(at).as_ref()), model.get(&key(at)));
            let near = model.range(key(at)..).next().or_else(|| model.first_key_value());
            prop_assert_eq!(locks.next_wrapping(&key(at)), near);
            let span = Span::new(key(at), key(at + length)).unwrap();
            let mut blocking =
                model.range(key(at)..key(at + length)).filter(|(_, lock)| lock.blocks_reads);
            prop_assert_eq!(locks.blocking_reads(&span).next_back(), blocking.clone().next_back());
            prop_assert_eq!(locks.blocking_reads(&span).next(), blocking.next());

            let mut left = locks.clone();
            let right = left.split_off(&key(at));
            prop_assert!(
                left.iter().eq(model.range(..key(at))) && right.iter().eq(model.range(key(at)..))
            );
            left.merge(&right);
            prop_assert_eq!(left, locks);
        }
    }

    /// Locking or unlocking one key must not copy all of the range's locks.
    #[test]
    fn modification_copies_only_one_chunk() {
        let mut locks = LockTable::default();
        (0..10_000).for_each(|number| locks.insert(key(number), lock(true)));
        let before = locks.clone();
        locks.remove(&key(5_000));
        let is_shared = |chunk: &&Chunk| before.0.iter().any(|old| Arc::ptr_eq(old, chunk));
        let copied = locks.0.iter().filter(|chunk| !is_shared(chunk));
        assert_eq!(
            copied.map(|chunk| chunk.len()).sum::<usize>(),
            MAX_CHUNK_LOCKS / 2 - 1
        );
    }
}
