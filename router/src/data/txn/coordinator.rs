//! The coordinator of transactions on a known set of keys. It chooses how each attempt locks, and
//! uses the idempotency key to determine whether a failed attempt or an earlier request committed.
//!
//! The *anchor range* holds the transaction's smallest key. It decides the outcome and stores the
//! idempotency key (`docs/internals/transactions.md`).
//!
//! An *attempt* locks the keys in the other ranges, and then commits in the anchor range. A commit
//! is *ambiguous* if the router cannot tell whether it was applied. `driver` runs the attempts
//! until one has a result.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::kv::{Condition, Txn};
use holdfast_common::proto::txn::{TxnId, TxnStep};
use holdfast_common::types::key::Key;

use super::attempt::TxnAttempt;
use super::context::{ReserveReadBytes, TxnContext, TxnOutcome};
use super::driver::{self, AttemptResult, Driver, NextStep, Protocol};
use super::lock_order::LockStrategy;
use super::lock_resolver::extend_grace;
use super::requests::{self, AnchorOp, send_despite_overload};
use super::sender::TxnSender;
use super::snapshot;
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::sender::{RequestError, RequestSender};
use crate::problem::ProblemCode;

/// Commits in one phase if one range holds all keys. With an idempotency key, this also returns the
/// result of an earlier execution, even one that spanned several ranges. Returns `None` if neither
/// applies.
pub(super) async fn try_one_phase(
    sender: &RequestSender,
    ctx: &TxnContext,
) -> Result<Option<TxnOutcome>, RequestError> {
    match requests::commit(sender, ctx, Condition::None).await {
        Ok(committed) => {
            let outcome = TxnOutcome::new(&ctx.txn, &Condition::None, committed, BTreeMap::new());
            Ok(Some(outcome))
        }
        Err(error) if driver::after_commit_failure(&error) == NextStep::LockMore => Ok(None),
        Err(error) => Err(error),
    }
}

/// Commits in two phases, unless the conditions are checked on a snapshot and already fail there.
pub(super) async fn execute(
    sender: &TxnSender,
    ctx: Arc<TxnContext>,
    reservation: impl Send + 'static,
    mut reserve_reads: ReserveReadBytes,
) -> Result<TxnOutcome, RequestError> {
    // A transaction that writes nothing if its conditions fail can check them on a snapshot first,
    // without locks. That does not work with an idempotency key: the request may be a retry, whose
    // own earlier write makes the conditions fail. Only the anchor range can tell.
    let txn = &ctx.txn;
    if ctx.idempotency_key.is_some()
        || txn.conditions.is_empty()
        || txn.otherwise.iter().any(|action| action.kind.is_write())
    {
        return commit_with_locks(sender, ctx, reservation, reserve_reads).await;
    }

    // The check saves a failing transaction its locks, but costs any other two round trips. So run
    // it only if a failure is likely: if many recent transactions have failed, or if another one on
    // this router held a *latch*, an in-memory mutex for a key that both test and write.
    let manager = &sender.manager;
    let latches = manager
        .latches
        .acquire(swapped_keys(txn), ctx.deadline)
        .await;
    let mut failed = None;
    if latches.were_contended || manager.failures.is_high() {
        failed = fail_on_snapshot(sender, &ctx, &mut reserve_reads).await?;
    }
    let outcome = match failed {
        Some(outcome) => Ok(outcome),
        None => commit_with_locks(sender, ctx, reservation, reserve_reads).await,
    };

    // Count an error as a failure too, so that later transactions run the check. On a full disk,
    // for example, locks are rejected, and only the check can give a result.
    let has_succeeded = outcome.as_ref().is_ok_and(|it| it.succeeded);
    manager.failures.record(!has_succeeded);
    outcome
}

/// Returns the outcome of a transaction whose conditions fail at the current revision.
async fn fail_on_snapshot(
    sender: &TxnSender,
    ctx: &TxnContext,
    reserve_reads: &mut ReserveReadBytes,
) -> Result<Option<TxnOutcome>, RequestError> {
    // An *overdue* record is past its expiry time, but not deleted yet. A transaction that may
    // write must first commit that expiry, which a snapshot cannot do. It then takes the locks.
    let (outcome, has_overdue) = snapshot::evaluate_conditions(sender, ctx).await?;
    if outcome.succeeded || has_overdue {
        return Ok(None);
    }
    let outcome = snapshot::read_branch(sender, ctx, outcome, reserve_reads).await?;
    let has_overdue = outcome.reads.values().flatten().any(snapshot::is_overdue);
    Ok((!has_overdue).then_some(outcome))
}

async fn commit_with_locks(
    sender: &TxnSender,
    ctx: Arc<TxnContext>,
    reservation: impl Send + 'static,
    reserve_reads: ReserveReadBytes,
) -> Result<TxnOutcome, RequestError> {
    let protocol = KeyLocks {
        ctx: ctx.clone(),
        order: LockStrategy::Parallel,
        grace: Duration::ZERO,
        reserve_reads,
        reservation: Box::new(reservation),
    };
    let anchor = ctx.anchor.clone();
    let disconnected = ctx.client_disconnected.clone();
    driver::spawn(sender, anchor, ctx.deadline, disconnected, protocol)?.await
}

/// Returns the keys that `txn` tests, and writes if the tests succeed.
fn swapped_keys(txn: &Txn) -> BTreeSet<Key> {
    let tested = BTreeSet::from_iter(txn.conditions.iter().map(|(key, _)| key));
    let swaps = txn
        .then
        .iter()
        .filter(|it| it.kind.is_write() && tested.contains(&it.key));
    swaps.map(|action| action.key.clone()).collect()
}

/// The state that a transaction under key locks keeps between attempts.
struct KeyLocks {
    ctx: Arc<TxnContext>,
    order: LockStrategy,
    /// Time for which waiting requests must not abort this transaction. See [`extend_grace`].
    grace: Duration,
    reserve_reads: ReserveReadBytes,
    /// The request's resources, which are held until the locks have been cleaned up.
    reservation: Box<dyn Send>,
}

impl Protocol<TxnOutcome, RequestError> for KeyLocks {
    const WAITS_FOR_UNLOCK: bool = true;

    fn into_cleanup_guard(self) -> impl Send {
        self.reservation
    }

    async fn attempt(&mut self, driver: &mut Driver) -> AttemptResult<TxnOutcome, RequestError> {
        let sender = &driver.sender.clone();
        let ctx = &*self.ctx;
        let has_idempotency_key = ctx.idempotency_key.is_some();

        // With an idempotency key, this may be a client's retry of a transaction that has
        // committed. The anchor range alone can return that outcome. So the first attempt fails
        // fast, instead of waiting until the deadline for another range that is unavailable.
        let fail_fast = has_idempotency_key && driver.failures == 0;
        let reserve = &mut self.reserve_reads;
        let attempt = TxnAttempt::new(sender, ctx, self.grace, fail_fast, self.order, reserve);
        let id = attempt.id;
        let started = clock::now();
        let (next, error) = match attempt.run(driver).await {
            Ok(outcome) => return Ok(ControlFlow::Break(outcome)),
            Err(failure) => failure,
        };

        // Later attempts lock sequentially and wait for conflicting locks, so that no transaction
        // starves. After an abort, the anchor range rejects every transaction that started at or
        // before `floor`, so later attempts must start after it.
        self.order = LockStrategy::Sequential;
        if let AttemptFailure::TxnAborted { floor } = error.failure {
            sender.manager.advance_clock(floor);
            extend_grace(&mut self.grace, started);
        }
        if ctx.client_disconnected.is_cancelled() {
            return Err(error);
        }

        // Without an idempotency key an ambiguous commit stays ambiguous: a range that has dropped
        // the router's session rejects it in the same way whether or not it was applied.
        if !has_idempotency_key {
            return Ok(ControlFlow::Continue((next, error)));
        }

        // If this attempt or an earlier request committed, the client must get that result.
        let committed = match next {
            NextStep::Resolve => resolve_ambiguous_commit(sender, ctx, id, &error).await?,
            _ if may_have_committed_before(next, &error, fail_fast) => {
                match try_one_phase(sender, ctx).await {
                    // The range checks the idempotency key before it returns this error. So it has
                    // no outcome for the key, even if an earlier response was lost.
                    Err(error) if error.failure == AttemptFailure::CrossRange => None,
                    lookup => lookup?,
                }
            }
            _ => None,
        };
        if let Some(outcome) = committed {
            return Ok(ControlFlow::Break(outcome));
        }

        let next = match next {
            // The anchor range has confirmed that the attempt will never commit.
            NextStep::Resolve => NextStep::Restart,
            // The attempt failed fast and did not use the full deadline.
            NextStep::Fail if fail_fast && error.code == ProblemCode::Unavailable => {
                NextStep::Restart
            }
            next => next,
        };
        Ok(ControlFlow::Continue((next, error)))
    }
}

/// Returns true if the router must look up the idempotency key after this failure, because an
/// earlier request may have committed the transaction.
///
/// That is so after an abort, which is how the anchor range rejects a duplicate that holds locks.
/// It is so before the router reports a failure as "not applied". It is also so after the first
/// attempt (`is_first`), so that a client's retry gets its result without further attempts.
fn may_have_committed_before(next: NextStep, error: &RequestError, is_first: bool) -> bool {
    match next {
        NextStep::Restart => is_first || matches!(error.failure, AttemptFailure::TxnAborted { .. }),
        NextStep::Fail => error.code != ProblemCode::IdempotencyKeyReused,
        NextStep::LockMore | NextStep::RestartSequential | NextStep::Resolve => false,
    }
}

/// Determines the outcome of an ambiguous commit that has an idempotency key. Returns `None` if it
/// has not committed and never will.
///
/// # Errors
/// The outcome cannot be determined.
async fn resolve_ambiguous_commit(
    sender: &RequestSender,
    ctx: &TxnContext,
    id: TxnId,
    error: &RequestError,
) -> Result<Option<TxnOutcome>, RequestError> {
    // After this, the range rejects any copy of the commit that is still in flight.
    let mut decide = AnchorOp(ctx.anchor.clone(), TxnStep::Decide(id));
    if send_despite_overload(sender, &mut decide, ctx.deadline)
        .await
        .is_err()
    {
        return Err(error.clone());
    }

    // A lookup of the idempotency key that finds nothing does not prove that the commit failed,
    // because the key's window may be shorter than the request's timeout. These two errors do: the
    // range returns them only after it has found no outcome for the commit's sequence number.
    let is_known_uncommitted = matches!(
        error.failure,
        AttemptFailure::TxnAborted { .. } | AttemptFailure::CrossRange
    );
    match try_one_phase(sender, ctx).await {
        Ok(Some(result)) => Ok(Some(result)),
        Ok(None) if is_known_uncommitted => Ok(None),
        // A failure of the lookup says nothing about the commit, so return the original error.
        _ => Err(error.clone()),
    }
}
