//! One 2PC attempt under one transaction ID: lock the secondaries, commit at the anchor, then
//! commit the secondaries.
//!
//! The *anchor* is the transaction's smallest key, and its range decides the outcome. The
//! *secondaries* are the keys in other ranges (`docs/internals/transactions.md`).
//!
//! Once the commit has been sent and may have arrived, the locks may be released only after asking
//! the anchor range ([`NextStep::Resolve`]). Every other request of such a transaction may safely
//! be repeated or arrive late.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{CommittedTxn, Condition, Record};
use holdfast_common::proto::txn::{LockKeysResponse, PreparedTxn, SecondaryActions, TxnId};
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::types::key::{Key, Span};

use super::context::{ReserveReadBytes, TxnContext, TxnOutcome, charge_reads};
use super::driver::{Driver, Failure, NextStep, after_commit_failure, after_lock_failure};
use super::lock_order::LockStrategy;
use super::requests::LockOp;
use super::sender::TxnSender;
use super::{lock_order, requests};
use crate::cluster::dispatch::sender::RequestError;

/// Maximum lock wait of a fail-fast attempt.
const FAIL_FAST_LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// State of one 2PC attempt.
pub(super) struct TxnAttempt<'a> {
    sender: &'a TxnSender,
    ctx: &'a TxnContext,
    /// Transaction ID of this attempt.
    pub(super) id: TxnId,
    /// Additional time for which other requests wait for the locks before they abort the attempt.
    grace: Duration,
    /// See [`Self::new`].
    fail_fast: bool,
    /// Locking strategy for the remaining ranges.
    order: LockStrategy,
    /// Number of keys that are not locked. Locking proceeds from the largest key down, so these are
    /// `ctx.keys[..unlocked_len]`.
    unlocked_len: usize,
    /// Keys that a parallel request has or may have locked, although the request for larger keys
    /// failed. Waiting for those larger keys could deadlock, so the attempt must end.
    stray_locks: Vec<Key>,
    /// True if the conditions on the locked keys hold.
    conditions_met: bool,
    /// Records read from the locked keys.
    reads: BTreeMap<Key, Option<Record>>,
    read_bytes: usize,
    reserve_reads: &'a mut ReserveReadBytes,
}

impl<'a> TxnAttempt<'a> {
    /// Creates an attempt with a new ID.
    ///
    /// A transaction with an idempotency key may be the retry of one that has committed. It then
    /// needs only the anchor range, and should not spend its deadline on another range's locks.
    /// With `fail_fast`, the attempt ends if a lock is not granted quickly, which leaves time to
    /// ask the anchor range.
    pub(super) fn new(
        sender: &'a TxnSender,
        ctx: &'a TxnContext,
        grace: Duration,
        fail_fast: bool,
        order: LockStrategy,
        reserve_reads: &'a mut ReserveReadBytes,
    ) -> Self {
        Self {
            sender,
            ctx,
            id: sender.manager.next_id(),
            grace,
            fail_fast,
            order,
            unlocked_len: ctx.keys.len(),
            stray_locks: Vec::new(),
            conditions_met: true,
            reads: BTreeMap::new(),
            read_bytes: 0,
            reserve_reads,
        }
    }

    /// Runs the attempt. Work that the client need not wait for is left to `driver`.
    ///
    /// # Errors
    /// The next step, which is never [`NextStep::LockMore`], and the failure.
    pub(super) async fn run(mut self, driver: &mut Driver) -> Result<TxnOutcome, Failure> {
        loop {
            let (next, error) = match self.prepare().await {
                Ok(()) => {
                    match requests::commit(self.sender, self.ctx, self.commit_condition()).await {
                        Ok(committed) => return Ok(self.finish_commit(committed, driver)),
                        Err(error) => (after_commit_failure(&error), error),
                    }
                }
                Err(error) => (
                    after_lock_failure(&error, !self.stray_locks.is_empty()),
                    error,
                ),
            };

            // After a split of the anchor range, the attempt keeps its ID and its locks. The keys
            // that it still needs are smaller than those that it holds, so it may wait for them.
            if next != NextStep::LockMore {
                let mut locked = self.stray_locks;
                locked.extend_from_slice(&self.ctx.keys[self.unlocked_len..]);
                driver.abandon(self.id, locked.iter().map(Span::single).collect(), next);
                return Err((next, error));
            }
        }
    }

    /// Locks the keys outside the anchor range: in parallel while there are no conflicts, otherwise
    /// sequentially from the largest key down. This prevents deadlocks, since a transaction that
    /// waits for a lock holds only larger keys.
    async fn prepare(&mut self) -> Result<(), RequestError> {
        let ctx = self.ctx;
        // Each round locks a limited number of ranges.
        while self.order == LockStrategy::Parallel {
            self.order = self.lock_parallel().await?;
        }
        while let Some(last) = ctx.keys[..self.unlocked_len].last()
            && ctx.needs_lock(self.sender, last)
        {
            self.lock_next_range().await?;
        }
        failpoint::reached(CrashPoint::KeysLocked);
        Ok(())
    }

    /// Locks keys in several ranges in parallel. None of these requests waits for a lock, so the
    /// locks held meanwhile cannot cause a deadlock. Returns the strategy for the remaining ranges.
    async fn lock_parallel(&mut self) -> Result<LockStrategy, RequestError> {
        let sender = self.sender;
        let ctx = self.ctx;
        let deadline = self.lock_deadline();
        let in_same_range = |first: &Key, last: &Key| {
            sender
                .routing
                .in_same_range(first.as_bytes(), last.as_bytes())
        };
        let parts = lock_order::group_by_range(&ctx.keys[..self.unlocked_len], in_same_range);
        // After a recent conflict on this router, some transactions lock sequentially from the
        // start.
        if parts.len() < 2 || !sender.manager.contention.allow_parallel() {
            return Ok(LockStrategy::Sequential);
        }

        let id = self.id;
        let grace = self.grace;
        let lock = |part: &Range<usize>| {
            let mut lock = LockOp::new(ctx, id, &ctx.keys[part.clone()], grace);
            lock.wait_on_conflict = false;
            lock
        };
        let mut locks: Vec<LockOp<'_>> = parts.iter().map(lock).collect();
        let results = join_all(locks.iter_mut().map(|lock| lock.send(sender, deadline))).await;

        // The attempt continues only if the locked groups are the largest ones. Otherwise it would
        // wait for a key while it holds a smaller one, and could deadlock.
        let locked = lock_order::locked_prefix_len(&results).inspect_err(|_| {
            sender.manager.contention.record_conflict();
            for (part, result) in parts.iter().zip(&results) {
                if lock_order::may_be_locked(result) {
                    self.stray_locks.extend_from_slice(&ctx.keys[part.clone()]);
                }
            }
        })?;

        // Record the locks before charging the reads, which can fail. The cleanup would otherwise
        // miss them.
        if let Some(smallest) = parts[..locked].last() {
            self.unlocked_len = smallest.start;
        }
        for (lock, result) in locks.into_iter().zip(results).take(locked) {
            self.record_lock_result(lock, result?)?;
        }

        let all_locked = locked == parts.len();
        Ok(if all_locked {
            LockStrategy::Parallel
        } else {
            LockStrategy::Sequential
        })
    }

    /// Locks the largest unlocked key, together with the other keys in its range.
    async fn lock_next_range(&mut self) -> Result<(), RequestError> {
        let ctx = self.ctx;
        let mut lock = LockOp::new(ctx, self.id, &ctx.keys[..self.unlocked_len], self.grace);
        let result = lock.send(self.sender, self.lock_deadline()).await;
        // If the outcome is unknown, the keys may be locked and must be released later.
        if lock_order::may_be_locked(&result) {
            self.unlocked_len = lock.first_requested;
        }
        self.record_lock_result(lock, result?)
    }

    /// Records the condition result and the reads from a lock response.
    fn record_lock_result(
        &mut self,
        lock: LockOp<'_>,
        locked: LockKeysResponse,
    ) -> Result<(), RequestError> {
        self.conditions_met &= locked.conditions_met;
        let records = locked.reads.iter().flatten();
        self.read_bytes += records.map(|record| record.value.len()).sum::<usize>();
        charge_reads(self.reserve_reads, self.read_bytes)?;
        self.reads.extend(lock.reads.into_iter().zip(locked.reads));
        Ok(())
    }

    /// Returns the deadline for a lock request that is sent now.
    fn lock_deadline(&self) -> Instant {
        let now = clock::now();
        let deadline = self.ctx.deadline;
        if self.fail_fast {
            now + FAIL_FAST_LOCK_TIMEOUT.min(deadline.saturating_duration_since(now) / 2)
        } else {
            deadline
        }
    }

    /// Returns the condition for the commit request.
    fn commit_condition(&self) -> Condition {
        match self.ctx.keys.get(self.unlocked_len) {
            Some(first_locked_key) => Condition::Prepared(Box::new(PreparedTxn {
                txn: self.id,
                first_locked_key: first_locked_key.clone(),
                conditions_met: self.conditions_met,
            })),
            // The ranges have merged, so no key is locked.
            None => Condition::None,
        }
    }

    /// Starts committing the secondaries. The client does not wait for that, because their locks
    /// keep readers from seeing the old values.
    fn finish_commit(self, committed: CommittedTxn, driver: &mut Driver) -> TxnOutcome {
        failpoint::reached(CrashPoint::TxnDecided);
        let ctx = self.ctx;
        let condition = self.commit_condition();
        if let Some(first_locked_key) = ctx.keys.get(self.unlocked_len) {
            let pending = SecondaryActions {
                revision: committed.revision,
                actions: ctx
                    .txn
                    .secondary_actions(first_locked_key, committed.conditions_met),
            };
            let locked = ctx.keys[self.unlocked_len..]
                .iter()
                .map(Span::single)
                .collect();
            driver.finish(self.id, pending, locked, committed.finished.as_ref());
        }
        TxnOutcome::new(&ctx.txn, &condition, committed, self.reads)
    }
}
