//! Lock conflict cache: rejects writes that hit a transaction lock without proposing them.
//!
//! Such writes are retried until the lock is released, and the leader knows that a key is locked
//! without going through the log.
//!
//! However, a write may have been applied before its key was locked. The range then has its
//! outcome, which is only returned through the log. A router gives a rejected write a new sequence
//! number unless it may have been applied, and a client's idempotency key never changes. So a retry
//! with the same identity goes through the log. If it is rejected there too, it can be rejected
//! early for as long as the same transaction holds the lock, because it cannot have been applied
//! since.

use std::collections::HashMap;

use holdfast_common::proto::kv::Error;
use holdfast_common::proto::txn::TxnId;
use holdfast_common::types::ids::RangeId;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use crate::fsm::command::Write;
use crate::storage::keys;

/// Number of most recent writes that are guaranteed to be cached. An evicted write is treated as a
/// first attempt.
const GENERATION_SIZE: usize = 4_096;

/// Writes that recently hit a lock, across all ranges of a store.
#[derive(Debug, Default)]
pub(crate) struct LockConflictCache(Mutex<ConflictGenerations>);

/// Identity by which a range deduplicates a write: its session and sequence number, or the hash of
/// its idempotency key.
type WriteIdentity = (RangeId, u128);

/// Maps each write to the transaction whose lock rejected it in the log, or to `None` if it was
/// only rejected early.
#[derive(Debug, Default)]
struct ConflictGenerations {
    recent: HashMap<WriteIdentity, Option<TxnId>>,
    /// The generation before `recent`.
    previous: HashMap<WriteIdentity, Option<TxnId>>,
}

impl LockConflictCache {
    /// Returns true if a write that hits a lock of `txn` may be rejected immediately. Otherwise it
    /// must go through the log.
    pub(crate) fn can_reject_early(&self, range: RangeId, write: &Write, txn: TxnId) -> bool {
        let Some(identity) = write_identity(range, write) else {
            return true;
        };
        let mut generations = self.0.lock();
        let entry = generations
            .recent
            .get(&identity)
            .or_else(|| generations.previous.get(&identity));
        match entry.copied() {
            Some(rejected_by) => rejected_by == Some(txn),
            None => {
                generations.insert(identity, None);
                true
            }
        }
    }

    /// Records that a write was rejected after going through the log.
    pub(crate) fn record_rejection(&self, range: RangeId, write: &Write, error: &Error) {
        if let Error::Locked(holder) = error
            && let Some(identity) = write_identity(range, write)
        {
            self.0.lock().insert(identity, Some(holder.txn));
        }
    }
}

impl ConflictGenerations {
    fn insert(&mut self, identity: WriteIdentity, rejected_by: Option<TxnId>) {
        if self.recent.len() >= GENERATION_SIZE {
            self.previous = std::mem::take(&mut self.recent);
        }
        self.recent.insert(identity, rejected_by);
    }
}

/// Returns `None` if the range does not deduplicate this write.
fn write_identity(range: RangeId, write: &Write) -> Option<WriteIdentity> {
    let identity = match &write.idempotency_key {
        Some(idempotency_key) => xxh3_128(&keys::idempotency_key(
            write.key.as_bytes(),
            &idempotency_key.bytes,
        )),
        None if write.session.is_some() => {
            u128::from(write.session.0) << 64 | u128::from(write.sequence)
        }
        None => return None,
    };
    Some((range, identity))
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::kv::{Condition, IdempotencyKey, Mutation};
    use holdfast_common::proto::txn::LockInfo;
    use holdfast_common::types::ids::SessionId;
    use holdfast_common::types::key::Key;
    use holdfast_common::types::revision::Revision;

    use super::*;

    const RANGE: RangeId = RangeId(1);

    fn txn(started: u64) -> TxnId {
        TxnId {
            started_at: Revision(started),
            router: 1,
        }
    }

    fn write(session: u64, sequence: u64, idempotency_key: Option<&'static str>) -> Write {
        Write {
            session: SessionId(session),
            sequence,
            finished_below: 0,
            key: Key::new("k").unwrap(),
            condition: Condition::None,
            mutation: Mutation::Delete,
            idempotency_key: idempotency_key.map(|idempotency_key| IdempotencyKey {
                bytes: idempotency_key.into(),
                window_ms: 1,
                done_below: 0,
            }),
        }
    }

    fn locked(started: u64) -> Error {
        Error::Locked(Box::new(LockInfo {
            key: Key::new("k").unwrap(),
            txn: txn(started),
            anchor: Key::new("a").unwrap(),
        }))
    }

    /// Returns for each of these consecutive writes to one key whether it is rejected early.
    fn rejected_early(cache: &LockConflictCache, started: u64, writes: &[Write]) -> Vec<bool> {
        let can_reject_early = |write| cache.can_reject_early(RANGE, write, txn(started));
        writes.iter().map(can_reject_early).collect()
    }

    #[test]
    fn retry_goes_through_log_once_per_transaction() {
        for attempts in [
            [write(1, 7, None), write(1, 7, None)],
            [write(1, 7, Some("t")), write(2, 9, Some("t"))],
        ] {
            let cache = LockConflictCache::default();
            assert_eq!(rejected_early(&cache, 5, &attempts), [true, false]);
            cache.record_rejection(RANGE, &attempts[1], &locked(5));
            assert_eq!(rejected_early(&cache, 5, &attempts), [true, true]);
            assert_eq!(rejected_early(&cache, 6, &attempts), [false, false]);
            cache.record_rejection(RANGE, &attempts[1], &locked(6));
            assert_eq!(rejected_early(&cache, 6, &attempts), [true, true]);
        }
    }

    #[test]
    fn first_attempts_are_rejected_early() {
        let others = [
            write(1, 7, None),
            write(1, 8, None),
            write(2, 7, None),
            write(1, 7, Some("t")),
            write(1, 7, Some("u")),
            // These writes are not deduplicated.
            write(0, 0, None),
            write(0, 0, None),
        ];
        assert_eq!(
            rejected_early(&LockConflictCache::default(), 5, &others),
            [true; 7]
        );
    }

    #[test]
    fn cache_is_bounded_and_keeps_recent_writes() {
        let cache = LockConflictCache::default();
        let all: Vec<_> = (0..10 * GENERATION_SIZE as u64)
            .map(|sequence| write(1, sequence, None))
            .collect();
        assert!(!rejected_early(&cache, 5, &all).contains(&false));
        let generations = cache.0.lock();
        assert!(generations.recent.len() + generations.previous.len() <= 2 * GENERATION_SIZE);
        drop(generations);
        let last = &all[all.len() - GENERATION_SIZE..];
        assert!(!rejected_early(&cache, 5, last).contains(&true));
    }
}
