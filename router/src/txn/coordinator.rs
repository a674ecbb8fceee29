//! The 2PC coordinator: retries a cross-range transaction until an attempt commits, another attempt
//! would not help, or the client stops waiting.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::proto::txn::TxnId;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::task::JoinSet;

use super::attempt::{NextStep, TxnAttempt};
use super::lock_order::LockStrategy;
use super::requests::{AnchorOp, back_off, send_despite_overload};
use super::{ReserveReadBytes, TxnContext, TxnOutcome, try_one_phase};
use crate::diagnostics::timeline;
use crate::dispatch::retry::{AttemptFailure, FailureCode};
use crate::dispatch::sender::{RequestError, RequestSender};
use crate::lease;
use crate::metrics::{CrossRangeTxnResult, RejectionReason};

/// Runs the transaction in its own task, which completes even if the caller is dropped. Any other
/// way of releasing its locks would take longer.
pub(super) async fn execute(
    sender: &RequestSender,
    ctx: Arc<TxnContext>,
    reservation: impl Send + 'static,
    reserve_reads: ReserveReadBytes,
) -> Result<TxnOutcome, RequestError> {
    let _cancel_on_drop = ctx.client_disconnected.clone().drop_guard();
    let result_rx = spawn_coordinator(sender, ctx, reservation, reserve_reads)?;
    result_rx.await.unwrap_or(Err(RequestError::new(
        FailureCode::OutcomeUnknown,
        AttemptFailure::ShuttingDown,
    )))
}

/// Not inlined: the task's future is built on the stack, which would add 7 kB to the stack frame of
/// every request.
#[inline(never)]
fn spawn_coordinator(
    sender: &RequestSender,
    ctx: Arc<TxnContext>,
    reservation: impl Send + 'static,
    reserve_reads: ReserveReadBytes,
) -> Result<oneshot::Receiver<Result<TxnOutcome, RequestError>>, RequestError> {
    let permit = acquire_permit(sender)?;
    let (result_tx, result_rx) = oneshot::channel();
    let sender = sender.clone_handle();
    tokio::spawn(timeline::inherit(async move {
        let _guards = (reservation, permit);
        let mut cleanup_tasks = JoinSet::new();
        let result = run_attempts(&sender, &ctx, reserve_reads, &mut cleanup_tasks).await;
        sender.metrics().record_cross_range_txn(match result {
            Ok(_) => CrossRangeTxnResult::Committed,
            Err(_) => CrossRangeTxnResult::Failed,
        });
        let _ = result_tx.send(result);
        while cleanup_tasks.join_next().await.is_some() {}
    }));
    Ok(result_rx)
}

/// Returns a permit for one in-flight transaction, or an overload error.
pub(super) fn acquire_permit(sender: &RequestSender) -> Result<OwnedSemaphorePermit, RequestError> {
    sender.txn_manager().try_acquire_permit().ok_or_else(|| {
        sender
            .metrics()
            .record_rejection(RejectionReason::Transactions);
        AttemptFailure::RouterOverloaded.into()
    })
}

async fn run_attempts(
    sender: &RequestSender,
    ctx: &TxnContext,
    mut reserve_reads: ReserveReadBytes,
    cleanup_tasks: &mut JoinSet<()>,
) -> Result<TxnOutcome, RequestError> {
    let (mut failures, mut timeouts) = (0, 0);
    let has_idempotency_key = ctx.idempotency_key.is_some();
    // Later attempts lock sequentially and wait for conflicting locks, so that no transaction
    // starves.
    let mut order = LockStrategy::Parallel;
    loop {
        // This may be a client's retry, which need not wait for every range: only the anchor range
        // knows the outcome of the original.
        let fail_fast = has_idempotency_key && failures == 0;
        let attempt = TxnAttempt::new(sender, ctx, timeouts, fail_fast, order, &mut reserve_reads);
        let id = attempt.id;
        order = LockStrategy::Sequential;
        let (next, error) = match attempt.run(cleanup_tasks).await {
            Ok(result) => return Ok(result),
            Err(failure) => failure,
        };
        if let AttemptFailure::TxnAborted { floor } = error.failure {
            sender.txn_manager().advance_clock(floor);
        }
        if ctx.client_disconnected.is_cancelled() {
            return Err(error);
        }
        timeouts += u32::from(error.failure == AttemptFailure::ResponseTimeout);
        let prior_result = match next {
            NextStep::Resolve if has_idempotency_key => {
                resolve_ambiguous_commit(sender, ctx, id, &error).await?
            }
            _ if has_idempotency_key && may_have_committed_before(next, &error, fail_fast) => {
                match try_one_phase(sender, ctx).await {
                    // The range checks the idempotency key before it returns this error, regardless
                    // of any earlier lost response.
                    Err(error) if error.failure == AttemptFailure::CrossRange => None,
                    lookup => lookup?,
                }
            }
            _ => None,
        };
        if let Some(result) = prior_result {
            return Ok(result);
        }
        let should_retry = match next {
            NextStep::Restart | NextStep::RestartSequential => true,
            // Without an idempotency key an ambiguous commit stays ambiguous: a range that has
            // dropped the router's session rejects it in the same way whether or not it was
            // applied.
            NextStep::Resolve => has_idempotency_key,
            // The attempt failed fast and did not use the full deadline.
            NextStep::Fail => fail_fast && error.code == FailureCode::Unavailable,
            NextStep::LockMore => false,
        };
        if !should_retry
            && !lease::prepare_retry(sender, &error, failures == 0, ctx.deadline).await?
        {
            return Err(error);
        }
        // The next attempt would conflict with this attempt's locks.
        let unlocked = async { while cleanup_tasks.join_next().await.is_some() {} };
        let _ = clock::timeout_at(ctx.deadline, unlocked).await;
        // A switch to sequential locking needs no backoff, because it waits at the conflicting
        // lock.
        if next != NextStep::RestartSequential {
            failures += 1;
            back_off(failures, ctx.deadline).await;
        }
        if ctx.client_disconnected.is_cancelled() || clock::now() >= ctx.deadline {
            // Only locks are in doubt. The transaction has not committed.
            return Err(RequestError {
                code: FailureCode::Unavailable,
                ..error
            });
        }
        sender
            .metrics()
            .record_cross_range_txn(CrossRangeTxnResult::Restarted);
    }
}

/// Returns true if a transaction with an idempotency key may have been committed by an earlier
/// request. The anchor range then aborts any other attempt with that key. No other failure may be
/// reported as "not applied" until this has been checked, and after the first attempt it has not
/// been checked yet.
fn may_have_committed_before(next: NextStep, error: &RequestError, is_first: bool) -> bool {
    match next {
        NextStep::Restart => is_first || matches!(error.failure, AttemptFailure::TxnAborted { .. }),
        NextStep::Fail => error.code != FailureCode::IdempotencyKeyReused,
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
    let mut decide = AnchorOp::decide(ctx.anchor.clone(), id);
    if send_despite_overload(sender, &mut decide, ctx.deadline)
        .await
        .is_err()
    {
        return Err(error.clone());
    }
    // The range checks the commit's sequence number before it returns these errors. The idempotency
    // key alone is not proof, because it expires early if a clock is wrong.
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
