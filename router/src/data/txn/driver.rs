//! The retry driver for transactions that take locks, on keys or on spans.
//!
//! It runs attempts, each under a new transaction ID, until one commits, another would not help, or
//! the client stops waiting. An attempt is repeated only if it has not committed and never will.
//!
//! An attempt commits in the *anchor range*, which holds the transaction's smallest key. Its
//! *cleanup* then writes and releases the locked keys, or only releases them after a failure
//! (`docs/internals/transactions.md`).
//!
//! An attempt can lock ranges in parallel as long as it waits for no lock. To wait without a
//! deadlock, it must lock *sequentially*, from the largest key down.

use std::ops::ControlFlow;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::txn::{SecondaryActions, TxnId};
use holdfast_common::types::key::{Key, Span};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::finish::{CLEANUP_TIMEOUT, Unfinished};
use super::lock_resolver::resolve_txn;
use super::requests::back_off;
use super::sender::{TxnSender, forget_in_batch, schedule_cleanup};
use crate::cluster::diagnostics::timeline;
use crate::cluster::dispatch::origin;
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::sender::RequestError;
use crate::metrics::{CrossRangeTxnResult, RejectionReason};
use crate::problem::ProblemCode;

/// Next step after a request of an attempt has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextStep {
    /// The anchor range holds fewer of the keys than expected. Lock the others too.
    LockMore,
    /// The attempt has not committed and never will. A new attempt may succeed.
    Restart,
    /// Like `Restart`, but the attempt holds keys smaller than the one that it would have to wait
    /// for. The next attempt locks sequentially.
    RestartSequential,
    /// The attempt has not committed and never will, and a new attempt would fail too.
    Fail,
    /// The attempt may have committed, or still may. The anchor range must decide.
    Resolve,
}

/// Returns the next step after lock requests failed. Nothing commits without its locks.
/// `has_stray_locks` means that keys smaller than the rejected ones are locked.
pub(super) fn after_lock_failure(error: &RequestError, has_stray_locks: bool) -> NextStep {
    match error.code {
        ProblemCode::OutcomeUnknown => NextStep::Restart,
        _ if has_stray_locks => NextStep::RestartSequential,
        _ => NextStep::Fail,
    }
}

/// Returns the next step after the commit failed. If the error's code is `OutcomeUnknown`, the
/// reason for the last rejection does not matter, because an earlier copy of the request may still
/// be applied.
pub(super) fn after_commit_failure(error: &RequestError) -> NextStep {
    match (error.code, error.failure) {
        (ProblemCode::OutcomeUnknown, _) => NextStep::Resolve,
        (_, AttemptFailure::CrossRange) => NextStep::LockMore,
        (_, AttemptFailure::TxnAborted { .. }) => NextStep::Restart,
        _ => NextStep::Fail,
    }
}

/// The next step and the error of a failed attempt.
pub(super) type Failure = (NextStep, RequestError);

/// The result of a committed attempt (`Break`), a failure for the driver to handle (`Continue`), or
/// an error that ends the transaction.
pub(super) type AttemptResult<T, E> = Result<ControlFlow<T, Failure>, E>;

/// A way of locking and committing a transaction with result `T` and error `E`.
pub(super) trait Protocol<T, E>: Send + 'static {
    /// True if a new attempt starts only after the previous one has released its locks.
    const WAITS_FOR_UNLOCK: bool;

    /// Runs one attempt, and passes its locks to [`Driver::finish`] or [`Driver::abandon`].
    fn attempt(&mut self, driver: &mut Driver) -> impl Future<Output = AttemptResult<T, E>> + Send;

    /// Returns the resources to hold until the cleanup ends. The others are released before the
    /// result is returned, because the response may need their memory.
    fn into_cleanup_guard(self) -> impl Send;
}

/// The retry state of one transaction.
pub(super) struct Driver {
    pub sender: TxnSender,
    pub anchor: Key,
    pub deadline: Instant,
    /// Cancelled when the client stops waiting.
    pub client_disconnected: CancellationToken,
    /// Number of failed attempts, except those that only caused a switch to sequential locking.
    pub failures: u32,
    /// Work that the client need not wait for.
    cleanup_tasks: JoinSet<()>,
}

/// Runs a transaction in its own task, which completes even if the returned future is dropped. Any
/// other way of releasing its locks would take longer.
///
/// Not inlined: the task's future is built on the stack, which would add about 7 kB to the stack
/// frame of every request.
///
/// # Errors
/// The router has too many transactions in flight.
#[inline(never)]
pub(super) fn spawn<T: Send + 'static, E: From<RequestError> + Send + 'static>(
    sender: &TxnSender,
    anchor: Key,
    deadline: Instant,
    client_disconnected: CancellationToken,
    mut protocol: impl Protocol<T, E>,
) -> Result<impl Future<Output = Result<T, E>>, RequestError> {
    let Some(permit) = sender.manager.try_acquire_permit() else {
        sender.metrics.rejections[RejectionReason::Transactions].increment(1);
        return Err(AttemptFailure::RouterOverloaded.into());
    };
    let cancel_on_drop = client_disconnected.clone().drop_guard();
    let mut driver = Driver {
        sender: sender.clone(),
        anchor,
        deadline,
        client_disconnected,
        failures: 0,
        cleanup_tasks: JoinSet::new(),
    };

    // The permit also covers the cleanup, which bounds that work and makes a shutdown wait for it.
    let (result_tx, result_rx) = oneshot::channel();
    let task = timeline::inherit(async move {
        let _permit = permit;
        let result = driver.run_attempts(&mut protocol).await;
        driver.record(match result {
            Ok(_) => CrossRangeTxnResult::Committed,
            Err(_) => CrossRangeTxnResult::Failed,
        });
        let _guard = protocol.into_cleanup_guard();
        let _ = result_tx.send(result);
        driver.wait_for_cleanup().await;
    });
    tokio::spawn(origin::scope(origin::current(), task));

    Ok(async move {
        let _cancel_on_drop = cancel_on_drop;
        // A task that ended without a result may have sent the commit.
        let stopped = RequestError::new(ProblemCode::OutcomeUnknown, AttemptFailure::ShuttingDown);
        result_rx.await.map_err(|_| stopped)?
    })
}

impl Driver {
    async fn run_attempts<T, E: From<RequestError>, P: Protocol<T, E>>(
        &mut self,
        protocol: &mut P,
    ) -> Result<T, E> {
        loop {
            let (next, error) = match protocol.attempt(self).await? {
                ControlFlow::Break(output) => return Ok(output),
                ControlFlow::Continue(failure) => failure,
            };

            // An ambiguous commit ends here with its own code, since a retry could apply it twice.
            if !matches!(next, NextStep::Restart | NextStep::RestartSequential) {
                return Err(error.into());
            }

            // The next attempt has another ID, so it would conflict with this attempt's locks.
            if P::WAITS_FOR_UNLOCK {
                let _ = clock::timeout_at(self.deadline, self.wait_for_cleanup()).await;
            }

            // A switch to sequential locking needs no backoff, because it waits at the conflicting
            // lock.
            if next != NextStep::RestartSequential {
                self.failures += 1;
                back_off(self.failures, self.deadline).await;
            }

            // The transaction has not committed, so it was not applied, even if a lock request had
            // an unknown outcome.
            if self.client_disconnected.is_cancelled() || clock::now() >= self.deadline {
                let code = ProblemCode::Unavailable;
                return Err(RequestError { code, ..error }.into());
            }
            self.record(CrossRangeTxnResult::Restarted);
        }
    }

    /// Starts applying the `pending` writes of a committed attempt, which holds locks at `locked`.
    /// `finished` is the part of those that the commit itself has already written and released.
    pub(super) fn finish(
        &mut self,
        id: TxnId,
        pending: SecondaryActions,
        locked: Vec<Span>,
        finished: Option<&Span>,
    ) {
        // The client learns of the commit before these writes, and may then read any replica.
        self.sender.observe_commit(&locked, pending.revision);

        let work = Unfinished::new(id, pending, &locked, finished);
        let sender = self.sender.clone();
        let anchor = self.anchor.clone();
        self.cleanup_tasks.spawn(async move {
            // If a range is unavailable, retry in the background. Otherwise the anchor range no
            // longer needs its record of the commit (the *decision*).
            if !work.finish(&sender, &anchor).await {
                schedule_cleanup(&sender, id, anchor, locked);
            } else if work.has_decision() {
                forget_in_batch(sender, id, anchor).await;
            }
        });
    }

    /// Starts releasing the locks of a failed attempt, or finishing it if it turns out to have
    /// committed.
    pub(super) fn abandon(&mut self, id: TxnId, locked: Vec<Span>, next: NextStep) {
        if locked.is_empty() {
            return;
        }

        let sender = self.sender.clone();
        let anchor = self.anchor.clone();
        self.cleanup_tasks.spawn(async move {
            let is_released = match next {
                // Releasing the locks of a committed transaction would lose its pending writes.
                NextStep::Resolve => {
                    resolve_txn(&sender, id, &anchor, &locked, CLEANUP_TIMEOUT).await
                }
                _ => {
                    Unfinished::new(id, SecondaryActions::default(), &locked, None)
                        .finish(&sender, &anchor)
                        .await
                }
            };
            if !is_released {
                schedule_cleanup(&sender, id, anchor, locked);
            }
        });
    }

    /// Waits for the work that [`Self::finish`] and [`Self::abandon`] have started.
    pub(super) async fn wait_for_cleanup(&mut self) {
        while self.cleanup_tasks.join_next().await.is_some() {}
    }

    fn record(&self, result: CrossRangeTxnResult) {
        self.sender.metrics.transactions[result].increment(1);
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::txn::TxnTimestamp;

    use super::*;

    #[test]
    fn ambiguous_commit_is_always_resolved() {
        let aborted = AttemptFailure::TxnAborted {
            floor: TxnTimestamp(7),
        };
        let table = [
            (
                ProblemCode::Internal,
                AttemptFailure::CrossRange,
                NextStep::LockMore,
            ),
            (ProblemCode::Unavailable, aborted, NextStep::Restart),
            (
                ProblemCode::Unavailable,
                AttemptFailure::Locked,
                NextStep::Fail,
            ),
            (
                ProblemCode::IdempotencyKeyReused,
                AttemptFailure::IdempotencyKeyReused,
                NextStep::Fail,
            ),
            (
                ProblemCode::DiskFull,
                AttemptFailure::DiskFull,
                NextStep::Fail,
            ),
        ];
        for (code, failure, next) in table {
            assert_eq!(
                after_commit_failure(&RequestError::new(code, failure)),
                next,
                "{failure:?}"
            );
            let code = ProblemCode::OutcomeUnknown;
            assert_eq!(
                after_commit_failure(&RequestError::new(code, failure)),
                NextStep::Resolve,
                "{failure:?}"
            );
        }
    }

    #[test]
    fn ambiguous_lock_restarts_with_new_id() {
        let code = ProblemCode::OutcomeUnknown;
        let failure = AttemptFailure::ConnectionLost;
        for has_stray_locks in [false, true] {
            let next = after_lock_failure(&RequestError::new(code, failure), has_stray_locks);
            assert_eq!(next, NextStep::Restart);
        }
        let code = ProblemCode::NotImplemented;
        let failure = AttemptFailure::Unsupported;
        for (has_stray_locks, next) in
            [(false, NextStep::Fail), (true, NextStep::RestartSequential)]
        {
            assert_eq!(
                after_lock_failure(&RequestError::new(code, failure), has_stray_locks),
                next
            );
        }
    }
}
