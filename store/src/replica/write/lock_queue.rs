//! Lock wait queue: holds writes that conflict with a transaction's locks, and admits them in
//! arrival order (like TiKV's `LockWaitQueues`). Performs no I/O.
//!
//! A write waits if one of its keys is locked, is *claimed* by a lock request that is still being
//! replicated, or is needed by an earlier waiter. A waiter is not yet in a batch and has no
//! revision, so reads do not wait for it. The queue only provides fairness: apply checks the locks
//! again.
//!
//! A transaction that already holds a lock in this range bypasses the waiters, which may be waiting
//! for it. Transactions that wait take their locks from the largest key down. It therefore waits
//! only for locks on smaller keys, and the queue adds no deadlocks.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Condition, Error, Mutation};
use holdfast_common::proto::txn::{LockInfo, TxnId, TxnStep};
use holdfast_common::types::key::Span;

use super::pending::{PendingWrite, Responder};
use super::span_map::SpanMap;
use crate::fsm::command::{Write, validation};
use crate::fsm::transactions::LockTable;

/// Maximum time that a request waits for one transaction. The router is then informed, so that it
/// can resolve the lock if the transaction was abandoned.
pub(crate) const MAX_LOCK_WAIT: Duration = Duration::from_millis(500);

/// A waiter is rejected this long before its deadline, so that the router learns that the write was
/// not applied.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);

/// Maximum number of keys and spans of all waiters. It bounds the work per completed entry.
const MAX_WAITING_KEYS: usize = 8_192;

/// A write that leaves the queue, with an error if it must be rejected rather than proposed.
pub(super) type Dequeued = (PendingWrite, Result<(), Error>);

/// The transaction that a write waits for, and since when.
type Wait = (TxnId, Instant);

/// One leader's waiting writes.
///
/// For example, while transaction T1 holds a lock on `a`:
///
/// ```text
/// event              result
/// T2 locks a and b   waits for T1
/// put b              waits behind T2, although b is not locked
/// put c              admitted
/// T1 unlocks a       T2 is admitted and claims a and b; the put of b now waits for T2
/// ```
#[derive(Default)]
pub(super) struct LockQueue {
    /// In arrival order.
    waiters: Vec<(PendingWrite, Wait)>,
    key_count: usize,
    /// The keys of all waiters, each with the lock that its last waiter waits for.
    needed: SpanMap<Arc<LockInfo>>,
    /// The keys of admitted lock requests. A claim ends when its request is dropped.
    claimed: SpanMap<Weak<LockInfo>>,
    /// The transactions with locks in this range. Computed on demand, and cleared by each `wake`.
    holders: OnceCell<BTreeSet<TxnId>>,
}

impl LockQueue {
    /// Offers a new write. Returns `None` if it waits.
    pub(super) fn offer(&mut self, pending: PendingWrite, locks: &LockTable) -> Option<Dequeued> {
        let now = pending.arrived;
        self.evaluate(pending, None, locks, now)
    }

    /// Returns the waiters that no longer wait, in arrival order.
    pub(super) fn wake(&mut self, locks: &LockTable, now: Instant) -> Vec<Dequeued> {
        self.claimed.retain(|claim| claim.strong_count() > 0);
        let waiters = self.take_waiters().into_iter();
        waiters
            .filter_map(|(pending, wait)| self.evaluate(pending, Some(wait), locks, now))
            .collect()
    }

    /// Removes all waiters.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = PendingWrite> + use<> {
        self.take_waiters().into_iter().map(|(pending, _)| pending)
    }

    /// Returns the number of waiters.
    pub(super) fn len(&self) -> usize {
        self.waiters.len()
    }

    fn take_waiters(&mut self) -> Vec<(PendingWrite, Wait)> {
        self.needed = SpanMap::default();
        self.holders.take();
        self.key_count = 0;
        std::mem::take(&mut self.waiters)
    }

    /// Admits or rejects a write, or queues it and returns `None`. `wait` is set if it has been
    /// waiting already.
    fn evaluate(
        &mut self,
        mut pending: PendingWrite,
        wait: Option<Wait>,
        locks: &LockTable,
        now: Instant,
    ) -> Option<Dequeued> {
        let Some(blocker) = self.blocker(&pending.write, locks) else {
            return Some(self.admit(pending));
        };

        // A transaction that locks its ranges in parallel must not wait, because it could deadlock.
        let may_wait = match &pending.write.mutation {
            Mutation::Step(TxnStep::Lock(lock)) => lock.wait,
            Mutation::Expire => false,
            _ => true,
        };
        if !may_wait || pending.is_expired(now + DEADLINE_MARGIN) {
            let blocker = Box::new(Arc::unwrap_or_clone(blocker));
            return Some((pending, Err(Error::Locked(blocker))));
        }

        // The timeout restarts with each new holder. It detects abandoned locks, not long queues.
        let (txn, since) = wait
            .filter(|(txn, _)| *txn == blocker.txn)
            .unwrap_or((blocker.txn, now));
        if now >= since + MAX_LOCK_WAIT {
            // The wait is over, but do not reject the write here. It may be the duplicate of one
            // that was applied before the key was locked. Only apply can tell, and it returns
            // either that outcome or `Locked`.
            return Some((pending, Ok(())));
        }

        if self.key_count >= MAX_WAITING_KEYS {
            return Some((pending, Err(super::QUEUE_FULL)));
        }

        // Later writes to any of these keys queue behind this one, so they cannot starve it.
        for span in spans(&pending.write) {
            self.key_count += 1;
            self.needed.insert(&span, blocker.clone());
        }

        // Flow control admits only a limited amount of writes at a time. Give up this write's part,
        // or waiters could keep out the commit that releases their lock.
        if let Responder::Rpc { reservation, .. } = &mut pending.responder {
            reservation.leave_window();
        }
        self.waiters.push((pending, (txn, since)));
        None
    }

    fn admit(&mut self, mut pending: PendingWrite) -> Dequeued {
        // The lock table shows a lock only once it is applied. Until then, the claim holds back
        // writes that apply would reject.
        if let Mutation::Step(TxnStep::Lock(lock)) = &pending.write.mutation {
            let claim = pending.claim.insert(Arc::new(LockInfo {
                key: pending.write.key.clone(),
                txn: lock.txn,
                anchor: lock.anchor.clone(),
                grace_ms: lock.grace_ms,
            }));
            for span in spans(&pending.write) {
                self.claimed.insert(&span, Arc::downgrade(claim));
            }
        }
        (pending, Ok(()))
    }

    /// Returns the lock that `write` must wait for, directly or behind another waiter.
    fn blocker(&self, write: &Write, locks: &LockTable) -> Option<Arc<LockInfo>> {
        let is_uncontended = locks.is_empty() && self.claimed.is_empty() && self.needed.is_empty();
        if is_uncontended || validation::releases_locks(write) {
            return None;
        }

        if let Err(Error::Locked(holder)) = locks.check_write(write) {
            return Some(holder.into());
        }
        spans(write).find_map(|span| {
            let mut claims = self.claimed.overlapping(&span);
            if let Some(claim) = claims.find_map(|(_, claim)| claim.upgrade()) {
                // Copy it, because another reference would keep the claim alive.
                return Some(Arc::new(LockInfo::clone(&claim)));
            }
            let (_, blocker) = self.needed.overlapping(&span).next()?;
            (!self.passes_waiters(write, locks)).then(|| blocker.clone())
        })
    }

    /// Returns true if `write` need not queue behind earlier waiters. That applies to the commit or
    /// the lock request of a transaction that holds a lock here, and to the expiry of a key's TTL.
    fn passes_waiters(&self, write: &Write, locks: &LockTable) -> bool {
        let txn = match (&write.condition, &write.mutation) {
            (Condition::Prepared(prepared), _) => prepared.txn,
            (_, Mutation::Step(TxnStep::Lock(lock))) => lock.txn,
            // An expiry bypasses the waiters, because reads wait for it. A waiting write could not
            // be applied before the expiry anyway.
            (_, mutation) => return *mutation == Mutation::Expire,
        };
        let holders = || locks.iter().map(|(_, lock)| lock.txn).collect();
        self.holders.get_or_init(holders).contains(&txn)
    }
}

/// Returns the keys and spans that a write needs, with duplicates.
pub(super) fn spans(write: &Write) -> impl Iterator<Item = Span> {
    let spans = match &write.mutation {
        Mutation::Step(TxnStep::Lock(lock)) => &lock.spans[..],
        _ => &[],
    };
    write.keys().map(Span::single).chain(spans.iter().cloned())
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;
    use holdfast_common::proto::kv::Txn;
    use holdfast_common::proto::txn::{LockKeys, PreparedTxn, TxnTimestamp};
    use holdfast_common::types::key::Key;
    use holdfast_common::types::revision::Revision;

    use super::*;
    use crate::fsm::transactions::{Lock, TxnTable};
    use crate::storage::engine::WriteBatch;

    /// Returns the lock request of transaction `number`.
    fn lock(number: u64, keys: &[&'static str], wait: bool) -> PendingWrite {
        let writes: Vec<_> = keys.iter().map(|key| Key::new(*key).unwrap()).collect();
        let (mut pending, _) = PendingWrite::expire(writes[0].clone());
        pending.write.sequence = number;
        pending.write.mutation = Mutation::Step(TxnStep::Lock(Box::new(LockKeys {
            txn: TxnId {
                started_at: TxnTimestamp(number),
                router: 1,
            },
            anchor: writes[0].clone(),
            conditions: Vec::new(),
            reads: Vec::new(),
            writes,
            spans: Vec::new(),
            grace_ms: 0,
            wait,
            leases: Default::default(),
        })));
        pending
    }

    fn lock_span(number: u64, start: &'static str, end: &'static str) -> PendingWrite {
        let mut pending = lock(number, &[start], true);
        if let Mutation::Step(TxnStep::Lock(lock)) = &mut pending.write.mutation {
            lock.writes.clear();
            lock.spans.push(Span::new(start, end).unwrap());
        }
        pending
    }

    fn admitted(dequeued: &[Dequeued]) -> Vec<u64> {
        let admitted = dequeued.iter().filter(|(_, result)| result.is_ok());
        admitted
            .map(|(pending, _)| pending.write.sequence)
            .collect()
    }

    #[test]
    fn later_request_does_not_overtake_a_waiter_for_several_keys() {
        let mut queue = LockQueue::default();
        let locks = LockTable::default();
        let now = clock::now();
        let first = queue.offer(lock(1, &["a"], true), &locks);
        assert!(queue.offer(lock(2, &["a", "b"], true), &locks).is_none());
        assert!(queue.offer(lock(3, &["b"], true), &locks).is_none());
        let impatient = queue.offer(lock(4, &["b"], false), &locks);
        assert!(matches!(impatient, Some((_, Err(Error::Locked(_))))));
        let expiry = queue.offer(PendingWrite::expire(Key::new("b").unwrap()).0, &locks);
        assert!(matches!(expiry, Some((_, Ok(())))));
        let unrelated = queue.offer(lock(5, &["c"], false), &locks);
        assert!(matches!(unrelated, Some((_, Ok(())))));
        assert!(queue.wake(&locks, now).is_empty());
        drop(first);
        assert_eq!(admitted(&queue.wake(&locks, now)), [2]);
        assert_eq!(admitted(&queue.wake(&locks, now)), [3]);
    }

    #[test]
    fn later_requests_do_not_overtake_a_waiter_for_a_span() {
        let mut queue = LockQueue::default();
        let locks = LockTable::default();
        let now = clock::now();
        let first = queue.offer(lock(1, &["c"], true), &locks);
        for waiter in [
            lock_span(2, "b", "m"),
            lock(3, &["d"], true),
            lock_span(4, "k", ""),
        ] {
            assert!(queue.offer(waiter, &locks).is_none());
        }
        assert!(queue.offer(lock_span(5, "a", "b"), &locks).is_some());
        drop(first);
        assert_eq!(admitted(&queue.wake(&locks, now)), [2]);
        assert_eq!(admitted(&queue.wake(&locks, now)), [3, 4]);
    }

    #[test]
    fn lock_holder_does_not_queue_behind_its_waiters() {
        let mut queue = LockQueue::default();
        let mut table = TxnTable::default();
        let txn = TxnId {
            started_at: TxnTimestamp(1),
            router: 1,
        };
        let anchor = Key::new("b").unwrap();
        let held = Lock {
            txn,
            anchor: anchor.clone(),
            revision: Revision(1),
            blocks_reads: true,
            grace_ms: 0,
            span: None,
            leases: Default::default(),
        };
        table.lock(&Key::new("m").unwrap(), held, &mut WriteBatch::default());
        assert!(queue.offer(lock_span(2, "a", ""), table.locks()).is_none());
        let (mut commit, _) = PendingWrite::expire(anchor.clone());
        commit.write.condition = Condition::Prepared(Box::new(PreparedTxn {
            txn,
            first_locked_key: anchor,
            conditions_met: true,
        }));
        commit.write.mutation = Mutation::Txn(Box::new(Txn {
            conditions: Vec::new(),
            then: Vec::new(),
            otherwise: Vec::new(),
        }));
        let dequeued = [lock_span(1, "b", "m"), commit].map(|it| queue.offer(it, table.locks()));
        assert!(matches!(dequeued, [Some((_, Ok(()))), Some((_, Ok(())))]));
    }

    #[test]
    fn wait_is_limited_per_holder() {
        let mut queue = LockQueue::default();
        let locks = LockTable::default();
        drop([1, 2, 3].map(|number| queue.offer(lock(number, &["a"], true), &locks)));
        let later = clock::now() + MAX_LOCK_WAIT;
        let second = queue.wake(&locks, later);
        assert_eq!(admitted(&second), [2]);
        assert_eq!(admitted(&queue.wake(&locks, later + MAX_LOCK_WAIT)), [3]);
    }

    #[test]
    fn waiter_is_rejected_before_its_deadline() {
        let mut queue = LockQueue::default();
        let locks = LockTable::default();
        let _holder = queue.offer(lock(1, &["a"], true), &locks);
        let mut waiter = lock(2, &["a"], true);
        let arrived = waiter.arrived;
        waiter.deadline = Some(arrived + 2 * DEADLINE_MARGIN);
        assert!(queue.offer(waiter, &locks).is_none());
        let dequeued = queue.wake(&locks, arrived + DEADLINE_MARGIN);
        assert!(matches!(dequeued[..], [(_, Err(Error::Locked(_)))]));
    }
}
