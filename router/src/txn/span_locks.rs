//! Transactions under span locks: lock first, then read, compute the writes and commit.
//!
//! They serve requests whose keys or values depend on the data, such as range deletes. All keys are
//! secondaries, so the commit only stores the decision (`docs/internals/transactions.md`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Action, ActionKind, Condition, Mutation, Txn, WriteOutcome};
use holdfast_common::proto::txn::{LockKeys, PreparedTxn, SecondaryActions, TxnId, TxnStep};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::security::fair_share::PrincipalId;
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::{MAX_LOCK_SPANS, MAX_SPAN_TXN_WRITES, MAX_TXN_BYTES};
use holdfast_common::types::revision::Revision;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::attempt::{NextStep, abandon, after_commit_failure, after_lock_failure};
use super::coordinator::acquire_permit;
use super::lock_order::may_be_locked;
use super::lock_resolver::schedule_cleanup;
use super::requests::{INVALID_RESPONSE, back_off, sessionless_request};
use super::secondaries::{commit_secondaries, one_per_range};
use crate::diagnostics::timeline;
use crate::dispatch::retry::{AttemptFailure, FailureCode};
use crate::dispatch::sender::{Operation, RequestError, RequestSender};
use crate::kv::point::WriteOp;
use crate::lease;
use crate::metrics::CrossRangeTxnResult;
use crate::routing::directory::{ReplicaSelector, RouteKey};
use crate::routing::range_cache::CachedRoute;

/// Maximum grace period of a lock, and thus the longest additional wait after a router failure.
const MAX_GRACE: Duration = Duration::from_secs(30);

/// The spans that a transaction has locked, in key order, with the revisions of their locks.
#[derive(Clone, Debug, Default)]
pub(crate) struct LockedSpans(Arc<[(Span, Revision)]>);

impl LockedSpans {
    /// Returns the locked parts of `span` in key order, each with the revision to read it at. A
    /// read at a later revision would wait for the transaction's own locks.
    pub(crate) fn parts(&self, span: &Span) -> Vec<(Span, Revision)> {
        let first = self
            .0
            .partition_point(|(locked, _)| ends_by(locked, span.start()));
        self.0[first..]
            .iter()
            .map_while(|(locked, revision)| Some((locked.intersection(span)?, *revision)))
            .collect()
    }
}

/// Locks `spans`, calls `plan`, and commits the writes that it returns. Returns the revision of the
/// commit and the plan's other result.
///
/// The writes must have distinct keys within the spans. `plan` is called again after a restart, and
/// is dropped when all writes are applied. `caller` must be allowed to use the leases of the puts.
///
/// # Errors
/// As for any write, nothing was applied unless the code is [`FailureCode::OutcomeUnknown`].
pub(crate) async fn execute_locked<T, E, F>(
    sender: &RequestSender,
    spans: Vec<Span>,
    caller: Option<PrincipalId>,
    deadline: Instant,
    mut plan: impl FnMut(LockedSpans) -> F + Send + 'static,
) -> Result<(Revision, T), E>
where
    T: Send + 'static,
    E: From<RequestError> + Send + 'static,
    F: Future<Output = Result<(Vec<Action>, T), E>> + Send + 'static,
{
    let spans = normalize(spans);
    let Some(anchor) = spans.first().and_then(Span::first_key) else {
        let (_, output) = plan(LockedSpans::default()).await?;
        return Ok((sender.revision_bounds(deadline).await?.current, output));
    };
    let permit = acquire_permit(sender)?;
    let mut txn = SpanTxn {
        sender: sender.clone_handle(),
        // The plan needs about one read per span, so allow 0.25 ms for each.
        grace: Duration::from_millis(spans.len() as u64 / 4),
        spans,
        anchor,
        caller,
        deadline,
        client_disconnected: CancellationToken::new(),
        id: sender.txn_manager().next_id(),
        held: Vec::new(),
        failures: 0,
        cleanup_tasks: JoinSet::new(),
    };
    let _cancel_on_drop = txn.client_disconnected.clone().drop_guard();
    let (result_tx, result_rx) = oneshot::channel();
    // The task releases the locks even if the caller is dropped.
    tokio::spawn(timeline::inherit(async move {
        let _permit = permit;
        let result = txn.run(&mut plan).await;
        txn.sender.metrics().record_cross_range_txn(match result {
            Ok(_) => CrossRangeTxnResult::Committed,
            Err(_) => CrossRangeTxnResult::Failed,
        });
        let _ = result_tx.send(result);
        while txn.cleanup_tasks.join_next().await.is_some() {}
    }));
    let stopped = RequestError::new(FailureCode::OutcomeUnknown, AttemptFailure::ShuttingDown);
    result_rx.await.map_err(|_| stopped)?
}

/// The next step and the error of a failed attempt.
type Failure = (NextStep, RequestError);

/// The coordinator of one transaction.
struct SpanTxn {
    sender: RequestSender,
    /// The spans to lock, [normalized](normalize).
    spans: Vec<Span>,
    anchor: Key,
    caller: Option<PrincipalId>,
    deadline: Instant,
    client_disconnected: CancellationToken,
    /// ID of the current attempt.
    id: TxnId,
    /// Spans that the current attempt has or may have locked.
    held: Vec<Span>,
    /// See [`LockKeys::grace_ms`].
    grace: Duration,
    failures: u32,
    cleanup_tasks: JoinSet<()>,
}

impl SpanTxn {
    async fn run<T, E, F>(
        &mut self,
        plan: &mut impl FnMut(LockedSpans) -> F,
    ) -> Result<(Revision, T), E>
    where
        E: From<RequestError>,
        F: Future<Output = Result<(Vec<Action>, T), E>>,
    {
        loop {
            let started = clock::now();
            let failure = match self.lock().await {
                Ok(locked) => {
                    let planned = plan(locked).await;
                    let (writes, output) = planned.inspect_err(|_| self.abandon(NextStep::Fail))?;
                    match self.commit(writes).await {
                        Ok(revision) => return Ok((revision, output)),
                        Err(failure) => failure,
                    }
                }
                Err(error) => (after_lock_failure(&error, false), error),
            };
            self.restart(failure, started.elapsed()).await?;
        }
    }

    /// Locks one range at a time from the largest key down, which prevents deadlocks.
    async fn lock(&mut self) -> Result<LockedSpans, RequestError> {
        let (mut remaining, mut locked) = (self.spans.clone(), Vec::new());
        while let Some(last) = remaining.last() {
            let mut op = LockSpansOp {
                txn: self,
                remaining: &remaining,
                end: last.end(),
                requested: Vec::new(),
            };
            let result = self.sender.send(&mut op, self.deadline).await;
            let requested = op.requested;
            if may_be_locked(&result) {
                self.held.extend_from_slice(&requested);
            }
            let (WriteOutcome::Locked(response), Some(first)) = (result?, requested.first()) else {
                return Err(INVALID_RESPONSE);
            };
            truncate_at(&mut remaining, first.start());
            locked.extend(
                requested
                    .into_iter()
                    .rev()
                    .map(|span| (span, response.revision)),
            );
        }
        failpoint::reached(CrashPoint::KeysLocked);
        Ok(LockedSpans(locked.into_iter().rev().collect()))
    }

    /// Commits at the anchor range and starts applying the writes. A commit without writes is still
    /// needed, to prove that the locks were held while the plan was reading.
    async fn commit(&mut self, writes: Vec<Action>) -> Result<Revision, Failure> {
        if !fits_in_commit(&writes) {
            return Err((NextStep::Fail, AttemptFailure::TxnTooLarge.into()));
        }
        let attached = lease::attach(&self.sender, self.caller, &writes, self.deadline).await;
        attached.map_err(|error| (NextStep::Fail, error))?;
        let revision = self.send_commit(writes.clone()).await;
        let revision = revision.map_err(|error| (after_commit_failure(&error), error))?;
        failpoint::reached(CrashPoint::TxnDecided);
        let actions = (0..).zip(writes).collect();
        let pending = SecondaryActions { revision, actions };
        let (sender, id, anchor) = (self.sender.clone_handle(), self.id, self.anchor.clone());
        let locked = self.take_locked_keys();
        self.cleanup_tasks.spawn(async move {
            let handle = sender.clone_handle();
            if !commit_secondaries(handle, id, anchor.clone(), pending, locked.clone()).await {
                schedule_cleanup(&sender, id, anchor, locked);
            }
        });
        Ok(revision)
    }

    async fn send_commit(&self, writes: Vec<Action>) -> Result<Revision, RequestError> {
        let condition = Condition::Prepared(Box::new(PreparedTxn {
            txn: self.id,
            first_locked_key: self.anchor.clone(),
            conditions_met: true,
        }));
        let mutation = Mutation::Txn(Box::new(Txn {
            conditions: Vec::new(),
            then: writes,
            otherwise: Vec::new(),
        }));
        let mut write = WriteOp::new(&self.sender, self.anchor.clone(), condition, mutation);
        match self.sender.send(&mut write, self.deadline).await? {
            WriteOutcome::Committed(committed) => Ok(committed.revision),
            _ => Err(INVALID_RESPONSE),
        }
    }

    /// Ends an attempt that failed after `elapsed`, and prepares the next one.
    ///
    /// # Errors
    /// The transaction must not be retried.
    async fn restart(&mut self, failure: Failure, elapsed: Duration) -> Result<(), RequestError> {
        let (next, error) = failure;
        self.abandon(next);
        if let AttemptFailure::TxnAborted { floor } = error.failure {
            self.sender.txn_manager().advance_clock(floor);
            // Extend the grace period, or waiting requests would abort every attempt of a slow
            // transaction.
            self.grace = self.grace.max(2 * elapsed).min(MAX_GRACE);
        }
        if next != NextStep::Restart
            && !lease::prepare_retry(&self.sender, &error, self.failures == 0, self.deadline)
                .await?
        {
            return Err(error);
        }
        self.failures += 1;
        back_off(self.failures, self.deadline).await;
        if self.client_disconnected.is_cancelled() || clock::now() >= self.deadline {
            // The transaction has not committed, so it was not applied, even if a lock request had
            // an unknown outcome.
            let code = FailureCode::Unavailable;
            return Err(RequestError { code, ..error });
        }
        self.sender
            .metrics()
            .record_cross_range_txn(CrossRangeTxnResult::Restarted);
        self.id = self.sender.txn_manager().next_id();
        Ok(())
    }

    fn abandon(&mut self, next: NextStep) {
        let (sender, anchor) = (self.sender.clone_handle(), self.anchor.clone());
        let locked = self.take_locked_keys();
        self.cleanup_tasks
            .spawn(abandon(sender, self.id, anchor, locked, next));
    }

    /// Returns one key to unlock in each locked range. If the range cache has missed a split, lock
    /// resolution releases the remaining locks.
    fn take_locked_keys(&mut self) -> Vec<Key> {
        let mut keys = Vec::new();
        for span in self.held.drain(..) {
            let parts = self.sender.split_by_range(&span, false, usize::MAX);
            keys.extend(parts.iter().chain([&span]).filter_map(Span::first_key));
        }
        one_per_range(&self.sender, keys)
    }
}

/// Locks the parts of `remaining` that are in its last range. Like a request for key locks, it is
/// not resent after an unknown outcome.
struct LockSpansOp<'a> {
    txn: &'a SpanTxn,
    remaining: &'a [Span],
    /// The end of the last remaining span.
    end: &'a Bytes,
    /// The spans of the last request.
    requested: Vec<Span>,
}

impl Operation for LockSpansOp<'_> {
    type Response = WriteOutcome;
    const IS_WRITE: bool = true;
    const RETRY_IF_AMBIGUOUS: bool = false;

    fn route_key(&self) -> RouteKey<'_> {
        RouteKey::Before(self.end)
    }

    fn method(&self) -> u16 {
        method::KV_WRITE
    }

    fn selector(&self) -> ReplicaSelector {
        ReplicaSelector::Leader
    }

    fn lane(&self) -> Lane {
        Lane::Fast
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        self.requested = spans_in_range(self.remaining, &route.span);
        let key = self.requested.first().and_then(Span::first_key);
        let step = TxnStep::Lock(Box::new(LockKeys {
            txn: self.txn.id,
            anchor: self.txn.anchor.clone(),
            conditions: Vec::new(),
            reads: Vec::new(),
            writes: Vec::new(),
            spans: self.requested.clone(),
            grace_ms: self.txn.grace.as_millis() as u32,
            wait: true,
        }));
        let key = key.as_ref().unwrap_or(&self.txn.anchor);
        proto::encode(&sessionless_request(route, key, step))
    }

    fn prior_timeouts(&self) -> u32 {
        self.txn.failures
    }

    fn is_awaited(&self) -> bool {
        !self.txn.client_disconnected.is_cancelled()
    }
}

/// Returns sorted, disjoint spans with the same keys, each of which starts with a valid key.
fn normalize(spans: Vec<Span>) -> Vec<Span> {
    let trim = |span: Span| Span::new(span.first_key()?, span.end().clone()).ok();
    let mut spans: Vec<_> = spans.into_iter().filter_map(trim).collect();
    spans.sort_unstable_by(|a, b| a.start().cmp(b.start()));
    spans.dedup_by(|next, merged| {
        let overlaps = merged.overlaps(next);
        if overlaps && !merged.covers(next) {
            *merged = covering(merged, next);
        }
        overlaps
    });
    spans
}

/// Returns the parts of the sorted `spans` in `range`, which contains the end of the last one. If
/// there are too many, returns one span that covers them (lock escalation).
fn spans_in_range(spans: &[Span], range: &Span) -> Vec<Span> {
    let first = spans.partition_point(|span| ends_by(span, range.start()));
    let parts: Vec<_> = spans[first..]
        .iter()
        .filter_map(|span| span.intersection(range))
        .collect();
    match &parts[..] {
        [first, .., last] if parts.len() > MAX_LOCK_SPANS => vec![covering(first, last)],
        _ => parts,
    }
}

/// Removes all keys from `start` on from the sorted `spans`.
fn truncate_at(spans: &mut Vec<Span>, start: &Bytes) {
    spans.truncate(spans.partition_point(|span| span.start() < start));
    if let Some(last) = spans.pop_if(|last| !ends_by(last, start)) {
        spans.extend(Span::new(last.start().clone(), start.clone()));
    }
}

/// Returns true if all keys of `span` are less than `bound`.
fn ends_by(span: &Span, bound: &Bytes) -> bool {
    !span.end().is_empty() && span.end() <= bound
}

/// Returns the span from the start of `first` to the end of `last`, which starts no earlier.
fn covering(first: &Span, last: &Span) -> Span {
    Span::new(first.start().clone(), last.end().clone()).unwrap_or_else(|_| first.clone())
}

fn fits_in_commit(writes: &[Action]) -> bool {
    let sizes = writes.iter().map(|action| match &action.kind {
        ActionKind::Put { value, .. } => action.key.as_bytes().len() + value.len(),
        _ => action.key.as_bytes().len(),
    });
    writes.len() <= MAX_SPAN_TXN_WRITES && sizes.sum::<usize>() <= MAX_TXN_BYTES
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Returns a span of one-byte keys. The bound 0 stands for no bound.
    fn span(start: u8, end: u8) -> Option<Span> {
        let bound = |byte| if byte == 0 { vec![] } else { vec![byte] };
        Span::new(bound(start), bound(end)).ok()
    }

    proptest! {
        #[test]
        fn each_requested_key_is_locked_once(bounds in vec((0..20u8, 0..20u8), 0..6)) {
            let spans: Vec<_> = bounds.iter().filter_map(|(start, end)| span(*start, *end)).collect();
            let (mut remaining, mut locked) = (normalize(spans.clone()), Vec::new());
            for range in [span(12, 0), span(5, 12), span(0, 5)].into_iter().flatten() {
                let requested = spans_in_range(&remaining, &range);
                if let Some(first) = requested.first() {
                    truncate_at(&mut remaining, first.start());
                }
                locked.splice(..0, requested.into_iter().map(|span| (span, Revision(1))));
            }
            prop_assert!(remaining.is_empty());
            let locked = LockedSpans(locked.into());
            for key in 0..22 {
                let is_requested = spans.iter().any(|span| span.contains(&[key]));
                let parts = locked.parts(&Span::prefix(vec![key]));
                prop_assert_eq!(parts.len(), usize::from(is_requested));
            }
        }
    }

    #[test]
    fn many_spans_in_one_range_become_one_lock() {
        let spans: Vec<_> = (1..100).filter_map(|i| span(2 * i, 2 * i + 1)).collect();
        let locks = |start| spans_in_range(&spans, &span(start, 0).expect("valid span"));
        assert_eq!(locks(9), Vec::from_iter(span(10, 199)));
        assert_eq!(locks(100), spans[49..]);
    }
}
