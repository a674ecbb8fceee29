//! The lock resolver: cleans up the locks of abandoned transactions.
//!
//! A request that hits a lock waits at the range's leader. If the lock is held for long, the leader
//! rejects the request and names the holder, and the router resends it. Watch streams report lock
//! holders too. Once the same transaction has been blocking this router for a while, the router
//! asks its anchor range for the outcome. If the transaction has committed, the router writes the
//! keys that are still locked. Otherwise it releases the locks.
//!
//! The *anchor range* holds the transaction's smallest key, and aborts the transaction unless it
//! has committed. A slow transaction could thus be aborted on every attempt, so each lock carries a
//! *grace period* for which other routers wait in addition (`docs/internals/transactions.md`).
//!
//! The number of concurrent resolutions is limited. Transactions that cannot be resolved, for
//! example because a range has no leader, must not starve the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::WriteOutcome;
use holdfast_common::proto::txn::{LockInfo, TxnId, TxnStep};
use holdfast_common::types::key::{Key, Span};
use parking_lot::Mutex;

use super::finish::{Unfinished, forget};
use super::requests::{AnchorOp, send_despite_overload};
use crate::cluster::dispatch::sender::{LockConflictHandler, RequestSender};
use crate::metrics::LockResolution;

/// Maximum number of tracked blocking transactions.
const MAX_TRACKED_TXNS: usize = 1_024;

/// Maximum number of concurrent resolutions.
const MAX_RESOLVING: usize = 16;

/// A failed resolution is retried only while fewer than this many are running.
const MAX_RESOLVING_RETRIES: usize = MAX_RESOLVING / 2;

/// Number of times that the backoff after a failed resolution doubles. It grows from a quarter of
/// the lock timeout to twice the lock timeout: once the range is available again, its transactions
/// should not block requests much longer.
const MAX_BACKOFF_DOUBLINGS: u32 = 3;

/// Maximum number of conflicting keys recorded per transaction.
const MAX_KEYS_PER_TXN: usize = 16;

/// Maximum grace period of a lock, and thus the longest additional wait after a router failure.
const MAX_GRACE: Duration = Duration::from_secs(30);

/// Extends a transaction's grace period after an attempt that began at `started` was aborted.
/// Waiting requests would otherwise abort every attempt of a slow transaction.
pub(super) fn extend_grace(grace: &mut Duration, started: Instant) {
    *grace = (*grace).max(2 * started.elapsed()).min(MAX_GRACE);
}

/// Returns a handler that records lock conflicts, and starts resolving a holder once it has been
/// blocking other requests for about `lock_timeout`.
pub(crate) fn conflict_handler(lock_timeout: Duration) -> LockConflictHandler {
    let conflicts = Arc::new(Mutex::new(ConflictTracker::default()));
    Arc::new(move |sender, holder| {
        // A blocked request waits at the leader for half of the default lock timeout before it is
        // rejected, so conflicts arrive at that interval. `delay` counts from the first one. It is
        // shorter than the interval, so that the second conflict starts the resolution, after about
        // one lock timeout in all.
        let delay = lock_timeout / 3 + Duration::from_millis(holder.grace_ms.into());
        let Some(keys) = conflicts
            .lock()
            .record_conflict(holder, clock::now(), delay)
        else {
            return;
        };

        let txn = holder.txn;
        let anchor = holder.anchor.clone();
        tracing::info!(key = %holder.key, %anchor, started_at = ?txn.started_at, "transaction has \
            held a lock for too long; resolving it");
        let sender = sender.clone();
        let conflicts = conflicts.clone();
        let locked = Vec::from_iter(keys.iter().map(Span::single));
        tokio::spawn(async move {
            // A later conflict retries with more time, in case the anchor range is only slow.
            let failures = conflicts
                .lock()
                .entries
                .get(&txn)
                .map_or(0, |it| it.failures);
            let timeout = lock_timeout * (2 << failures.min(MAX_BACKOFF_DOUBLINGS));
            let is_resolved = resolve_txn(&sender, txn, &anchor, &locked, timeout).await;
            let mut conflicts = conflicts.lock();
            conflicts.finish_resolving(txn, is_resolved, clock::now(), lock_timeout);
        });
    })
}

/// Resolves a transaction. If it committed, applies its pending actions. Otherwise ensures that it
/// never commits. Releases its locks in the ranges of `locked`. Returns false if the anchor range
/// does not decide within `timeout`, or if a key stays locked.
pub(super) async fn resolve_txn(
    sender: &RequestSender,
    id: TxnId,
    anchor: &Key,
    locked: &[Span],
    timeout: Duration,
) -> bool {
    // The anchor range aborts a transaction that has not committed, so its response is final even
    // if the coordinator is still running.
    let mut request = AnchorOp(anchor.clone(), TxnStep::Decide(id));
    let decided = send_despite_overload(sender, &mut request, clock::now() + timeout).await;
    let (pending, outcome) = match decided {
        Ok(WriteOutcome::Decided(Some(pending))) => (*pending, LockResolution::Finished),
        Ok(WriteOutcome::Decided(None)) => (Default::default(), LockResolution::Released),
        // The next request that hits the lock retries.
        Ok(_) => return false,
        Err(error) => {
            tracing::debug!(%anchor, %error, "cannot determine transaction status");
            return false;
        }
    };

    // Apply the remaining writes, if any, and release the locks. The anchor range stores those
    // writes as the transaction's *decision*, which can be deleted afterwards.
    let work = Unfinished::new(id, pending, locked, None);
    let is_resolved = work.finish(sender, anchor).await;
    if is_resolved {
        if work.has_decision() {
            forget(sender, id, anchor.clone()).await;
        }
        sender.metrics.locks_resolved[outcome].increment(1);
    }
    is_resolved
}

/// Tracks the transactions whose locks have blocked requests. Performs no I/O.
#[derive(Debug, Default)]
struct ConflictTracker {
    entries: BTreeMap<TxnId, ConflictEntry>,
    /// Total number of conflicts. Serves as a logical clock for LRU eviction.
    conflict_count: u64,
    /// Transactions that are being resolved.
    resolving: BTreeSet<TxnId>,
}

#[derive(Debug)]
struct ConflictEntry {
    /// Time from which a conflict triggers resolution.
    due: Instant,
    /// Number of failed resolutions.
    failures: u32,
    /// True if the transaction needed resolution and was resolved.
    is_resolved: bool,
    /// Conflicting keys seen since the last resolution started.
    keys: BTreeSet<Key>,
    /// Value of the conflict counter at the latest conflict.
    last_conflict: u64,
}

impl ConflictTracker {
    /// Records a conflict. If the holder should be resolved now, returns its conflicting keys. It
    /// is due `lock_timeout` after its first conflict, or at once if its router seems to have
    /// crashed.
    fn record_conflict(
        &mut self,
        holder: &LockInfo,
        now: Instant,
        lock_timeout: Duration,
    ) -> Option<Vec<Key>> {
        let txn = holder.txn;
        if !self.entries.contains_key(&txn) && self.entries.len() >= MAX_TRACKED_TXNS {
            // Evict the least recently seen entry, not the oldest: the oldest is the abandoned one.
            let least_recent = self
                .entries
                .iter()
                .min_by_key(|(_, entry)| entry.last_conflict);
            if let Some(txn) = least_recent.map(|(txn, _)| *txn) {
                self.entries.remove(&txn);
            }
        }

        let is_likely_abandoned = holder.grace_ms == 0 && self.is_likely_abandoned(txn);
        self.conflict_count += 1;
        let entry = self.entries.entry(txn).or_insert(ConflictEntry {
            due: now + lock_timeout,
            failures: 0,
            is_resolved: false,
            keys: BTreeSet::new(),
            last_conflict: 0,
        });
        entry.last_conflict = self.conflict_count;
        if entry.keys.len() < MAX_KEYS_PER_TXN {
            entry.keys.insert(holder.key.clone());
        }

        // Retries get only some of the slots, so that transactions in an unavailable range cannot
        // keep the others from being resolved.
        let (is_due, limit) = match entry.failures {
            0 => (is_likely_abandoned || now >= entry.due, MAX_RESOLVING),
            _ => (now >= entry.due, MAX_RESOLVING_RETRIES),
        };
        let should_resolve = is_due && self.resolving.len() < limit && self.resolving.insert(txn);
        should_resolve.then(|| std::mem::take(&mut entry.keys).into_iter().collect())
    }

    /// Returns true if a transaction of the same router that started no earlier than `txn` already
    /// had to be resolved. That router has then probably crashed, so there is no point in waiting
    /// for its older transactions. A wrong guess is safe: a live router restarts the aborted
    /// transaction.
    fn is_likely_abandoned(&self, txn: TxnId) -> bool {
        let mut later = self.entries.range(txn..);
        later.any(|(other, entry)| other.router == txn.router && entry.is_resolved)
    }

    /// Records the end of a resolution, and backs off if it failed.
    fn finish_resolving(
        &mut self,
        txn: TxnId,
        is_resolved: bool,
        now: Instant,
        lock_timeout: Duration,
    ) {
        self.resolving.remove(&txn);
        let Some(entry) = self.entries.get_mut(&txn) else {
            return;
        };
        if is_resolved {
            entry.is_resolved = true;
        } else {
            entry.due = now + lock_timeout / 4 * (1 << entry.failures.min(MAX_BACKOFF_DOUBLINGS));
            entry.failures += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use holdfast_common::proto::txn::TxnTimestamp;

    use super::*;

    const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

    fn id(started_at: u64) -> TxnId {
        TxnId {
            started_at: TxnTimestamp(started_at),
            router: 1,
        }
    }

    /// Returns a lock on `key` held by `txn`.
    fn holder(txn: TxnId, key: &'static str) -> LockInfo {
        let [key, anchor] = [key, "a"].map(|key| Key::new(key).expect("valid key"));
        LockInfo {
            key,
            txn,
            anchor,
            grace_ms: 0,
        }
    }

    impl ConflictTracker {
        /// Records a conflict with `txn` and returns true if it should be resolved.
        fn triggers_resolution(
            &mut self,
            txn: TxnId,
            now: Instant,
            lock_timeout: Duration,
        ) -> bool {
            self.record_conflict(&holder(txn, "k"), now, lock_timeout)
                .is_some()
        }
    }

    #[test]
    fn txn_is_resolved_after_lock_timeout() {
        let mut conflicts = ConflictTracker::default();
        let start = clock::now();
        let later = start + LOCK_TIMEOUT;
        assert!(!conflicts.triggers_resolution(id(1), start, LOCK_TIMEOUT));
        assert!(
            !conflicts.triggers_resolution(id(2), later, LOCK_TIMEOUT),
            "different transaction"
        );
        assert!(conflicts.triggers_resolution(id(1), later, LOCK_TIMEOUT));
        assert!(
            !conflicts.triggers_resolution(id(1), later, LOCK_TIMEOUT),
            "already being resolved"
        );
        conflicts.finish_resolving(id(1), true, later, LOCK_TIMEOUT);
        assert!(
            conflicts.triggers_resolution(id(1), later, LOCK_TIMEOUT),
            "still holds another key"
        );
    }

    #[test]
    fn older_txns_of_failed_router_are_resolved_immediately() {
        let mut conflicts = ConflictTracker::default();
        let start = clock::now();
        let later = start + LOCK_TIMEOUT;
        conflicts.triggers_resolution(id(5), start, LOCK_TIMEOUT);
        assert!(
            conflicts.triggers_resolution(id(5), later, LOCK_TIMEOUT)
                && !conflicts.triggers_resolution(id(3), later, LOCK_TIMEOUT)
        );
        conflicts.finish_resolving(id(5), true, later, LOCK_TIMEOUT);
        assert!(
            conflicts.triggers_resolution(id(3), later, LOCK_TIMEOUT)
                && conflicts.triggers_resolution(id(4), later, LOCK_TIMEOUT)
        );
        let other_router = TxnId { router: 2, ..id(4) };
        assert!(
            !conflicts.triggers_resolution(id(6), later, LOCK_TIMEOUT)
                && !conflicts.triggers_resolution(other_router, later, LOCK_TIMEOUT)
        );
        conflicts.finish_resolving(id(4), false, later, LOCK_TIMEOUT);
        assert!(
            !conflicts.triggers_resolution(id(4), later, LOCK_TIMEOUT),
            "backs off like any other"
        );
    }

    #[test]
    fn conflicting_keys_are_released_together() {
        let mut conflicts = ConflictTracker::default();
        let now = clock::now();
        let later = now + LOCK_TIMEOUT;
        for key in ["x", "y", "x"] {
            assert_eq!(
                conflicts.record_conflict(&holder(id(1), key), now, LOCK_TIMEOUT),
                None
            );
        }
        let keys = ["x", "y", "z"].map(|key| holder(id(1), key).key);
        assert_eq!(
            conflicts.record_conflict(&holder(id(1), "z"), later, LOCK_TIMEOUT),
            Some(keys.to_vec())
        );
    }

    #[test]
    fn failed_resolution_backs_off_exponentially() {
        let mut conflicts = ConflictTracker::default();
        let mut now = clock::now();
        conflicts.triggers_resolution(id(1), now, LOCK_TIMEOUT);
        now += LOCK_TIMEOUT;
        for backoff in [250, 500, 1_000, 2_000, 2_000].map(Duration::from_millis) {
            assert!(
                conflicts.triggers_resolution(id(1), now, LOCK_TIMEOUT),
                "before {backoff:?}"
            );
            conflicts.finish_resolving(id(1), false, now, LOCK_TIMEOUT);
            let just_before = now + backoff - Duration::from_millis(1);
            assert!(
                !conflicts.triggers_resolution(id(1), just_before, LOCK_TIMEOUT),
                "{backoff:?}"
            );
            now += backoff;
        }
    }

    #[test]
    fn failed_resolutions_do_not_starve_others() {
        let mut conflicts = ConflictTracker::default();
        let now = clock::now();
        for started_at in 0..100 {
            assert!(conflicts.triggers_resolution(id(started_at), now, Duration::ZERO));
            conflicts.finish_resolving(id(started_at), false, now, Duration::ZERO);
        }
        let mut count_started = |started_at: Range<u64>| {
            let due = started_at.filter(|started_at| {
                conflicts.triggers_resolution(id(*started_at), now, Duration::ZERO)
            });
            due.count()
        };
        assert_eq!(count_started(0..100), MAX_RESOLVING_RETRIES);
        assert_eq!(
            count_started(100..200),
            MAX_RESOLVING - MAX_RESOLVING_RETRIES
        );
    }

    #[test]
    fn recurring_conflict_is_not_evicted() {
        let mut conflicts = ConflictTracker::default();
        let start = clock::now();
        conflicts.triggers_resolution(id(1), start, LOCK_TIMEOUT);
        for started_at in 2..10_000 {
            conflicts.triggers_resolution(id(started_at), start, LOCK_TIMEOUT);
            if started_at % 1_000 == 0 {
                conflicts.triggers_resolution(id(1), start, LOCK_TIMEOUT);
            }
        }
        assert_eq!(conflicts.entries.len(), MAX_TRACKED_TXNS);
        assert!(conflicts.triggers_resolution(id(1), start + LOCK_TIMEOUT, LOCK_TIMEOUT));
    }
}
