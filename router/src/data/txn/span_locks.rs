//! Transactions under span locks: lock first, then read, compute the writes and commit.
//!
//! They serve requests whose keys or values depend on the data, such as range deletes. A *span
//! lock* covers all keys of a span, including absent ones. The commit goes to the range of the
//! smallest locked key, the *anchor*. Unlike in other transactions, the keys of that range are
//! locked too, and the commit writes and releases them (`docs/internals/transactions.md`).
//!
//! The *plan* is the caller's function that reads the locked spans and returns the writes. A
//! request that waits too long for a lock aborts its holder, whose router may have failed. The
//! holder then restarts with a new *attempt*. Its *grace period* is the additional time for which
//! others wait before they abort it.

use std::mem;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Action, CommittedTxn, Condition, Mutation, Txn, WriteOutcome};
use holdfast_common::proto::lease::LeaseNonces;
use holdfast_common::proto::txn::{
    AttachedLeases, LockKeys, PreparedTxn, SecondaryActions, TxnId, TxnStep,
};
use holdfast_common::proto::{self, method};
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::{MAX_LOCK_SPANS, MAX_SPAN_TXN_WRITES, MAX_TXN_BYTES};
use holdfast_common::types::revision::Revision;
use holdfast_common::types::span_set::SpanSet;
use tokio_util::sync::CancellationToken;

use super::driver::{
    self, AttemptResult, Driver, Failure, NextStep, Protocol, after_commit_failure,
    after_lock_failure,
};
use super::lock_order::may_be_locked;
use super::lock_resolver::extend_grace;
use super::requests::sessionless_request;
use super::sender::TxnSender;
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::sender::{INVALID_RESPONSE, Operation, RequestError};
use crate::cluster::routing::directory::RouteKey;
use crate::cluster::routing::range_cache::CachedRoute;
use crate::data::kv::point::WriteOp;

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

/// A transaction to run under span locks.
pub(crate) struct SpanTxn {
    /// The keys that it may compare or write.
    pub spans: Vec<Span>,
    /// A request can lock at most `MAX_LOCK_SPANS` spans in one range. More are merged (*lock
    /// escalation*), which also locks the keys between them. These are the keys that a merged lock
    /// may cover, such as those within the client's rights.
    pub lockable: SpanSet,
    /// The leases that the puts may add keys to.
    pub leases: AttachedLeases,
    /// If set, the transaction fails instead of waiting longer for a range while it holds locks.
    pub max_wait: Option<Duration>,
}

impl SpanTxn {
    /// Returns true if merging within [`Self::lockable`] leaves few enough spans. Otherwise the
    /// transaction could lock keys outside that set.
    pub(crate) fn stays_within_lockable(&self) -> bool {
        escalate(normalize(self.spans.clone()), &self.lockable).len() <= MAX_LOCK_SPANS
    }
}

/// Locks the spans, calls `plan`, and commits the writes that it returns. Returns the revision of
/// the commit and the plan's other result.
///
/// The writes must have distinct keys within the spans. `plan` is called again after a restart, and
/// is dropped when all writes are applied.
///
/// # Errors
/// As for any write, nothing was applied unless the code is `OutcomeUnknown`.
pub(in crate::data) async fn execute_locked<T, E, F>(
    sender: &TxnSender,
    mut txn: SpanTxn,
    nonces: LeaseNonces,
    deadline: Instant,
    mut plan: impl FnMut(LockedSpans) -> F + Send + 'static,
) -> Result<(Revision, T), E>
where
    T: Send + 'static,
    E: From<RequestError> + Send + 'static,
    F: Future<Output = Result<(Vec<Action>, T), E>> + Send + 'static,
{
    txn.spans = normalize(txn.spans);

    // Without any key, there is nothing to lock or write. Report the current revision.
    let Some(anchor) = txn.spans.first().and_then(Span::first_key) else {
        let (_, output) = plan(LockedSpans::default()).await?;
        return Ok((sender.revision_bounds(deadline).await?.current, output));
    };

    let protocol = SpanLocks {
        // The plan needs about one read per span, so allow 0.25 ms for each.
        grace: Duration::from_millis(txn.spans.len() as u64 / 4),
        txn,
        nonces,
        plan,
    };
    driver::spawn(sender, anchor, deadline, CancellationToken::new(), protocol)?.await
}

/// The state that a transaction under span locks keeps between attempts.
struct SpanLocks<P> {
    /// Its spans are [normalized](normalize).
    txn: SpanTxn,
    nonces: LeaseNonces,
    /// See [`LockKeys::grace_ms`].
    grace: Duration,
    plan: P,
}

impl<T: Send, E: Send, F, P> Protocol<(Revision, T), E> for SpanLocks<P>
where
    P: FnMut(LockedSpans) -> F + Send + 'static,
    F: Future<Output = Result<(Vec<Action>, T), E>> + Send,
{
    const WAITS_FOR_UNLOCK: bool = false;

    fn into_cleanup_guard(self) -> impl Send {
        self.plan
    }

    async fn attempt(&mut self, driver: &mut Driver) -> AttemptResult<(Revision, T), E> {
        let started = clock::now();
        let mut attempt = SpanAttempt {
            id: driver.sender.manager.next_id(),
            driver,
            txn: &self.txn,
            nonces: &self.nonces,
            grace: self.grace,
            held: Vec::new(),
        };

        // Each attempt plans again, because the data can change while the spans are unlocked.
        let (next, error) = match attempt.lock(self.txn.spans.clone()).await {
            Ok(locked) => {
                let planned = (self.plan)(locked).await;
                let (writes, output) = planned.inspect_err(|_| attempt.abandon(NextStep::Fail))?;
                match attempt.commit(writes).await {
                    Ok(revision) => return Ok(ControlFlow::Break((revision, output))),
                    Err(failure) => failure,
                }
            }
            Err(error) if self.txn.max_wait.is_some() => (NextStep::Fail, error),
            Err(error) => (after_lock_failure(&error, false), error),
        };
        attempt.abandon(next);

        // The anchor range commits no transaction that started at or before `floor`. So give the
        // next attempt a later start time, and a longer grace period in case this one was aborted
        // for being slow.
        if let AttemptFailure::TxnAborted { floor } = error.failure {
            driver.sender.manager.advance_clock(floor);
            extend_grace(&mut self.grace, started);
        }
        Ok(ControlFlow::Continue((next, error)))
    }
}

/// One attempt under one transaction ID.
struct SpanAttempt<'a> {
    driver: &'a mut Driver,
    id: TxnId,
    txn: &'a SpanTxn,
    nonces: &'a LeaseNonces,
    grace: Duration,
    /// Spans that the attempt has or may have locked.
    held: Vec<Span>,
}

impl SpanAttempt<'_> {
    /// Locks one range at a time from the largest key down, which prevents deadlocks.
    async fn lock(&mut self, mut remaining: Vec<Span>) -> Result<LockedSpans, RequestError> {
        let mut locked = Vec::new();
        while let Some(last) = remaining.last() {
            let mut op = LockSpansOp {
                attempt: self,
                remaining: &remaining,
                end: last.end(),
                requested: Vec::new(),
            };
            let result = self.driver.sender.send(&mut op, self.deadline()).await;

            // If the outcome is unknown, the spans may be locked and must be released later.
            let requested = op.requested;
            if may_be_locked(&result) {
                self.held.extend_from_slice(&requested);
            }
            let (WriteOutcome::Locked(response), Some(first)) = (result?, requested.first()) else {
                return Err(INVALID_RESPONSE);
            };

            // Continue with the keys below those that are now locked.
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

        // The commit carries all writes, so that any router can apply them if this one fails.
        let committed = self.send_commit(writes.clone()).await;
        let committed = committed.map_err(|error| (after_commit_failure(&error), error))?;
        failpoint::reached(CrashPoint::TxnDecided);

        let is_large = writes.iter().any(|action| action.kind.is_span_delete());
        let revision = committed.revision;
        let mut actions = Vec::from_iter((0..).zip(writes));
        actions.sort_by(|(_, a), (_, b)| a.key.cmp(&b.key));
        let pending = SecondaryActions { revision, actions };
        let locked = mem::take(&mut self.held);
        self.driver
            .finish(self.id, pending, locked, committed.finished.as_ref());

        // A write that deletes a whole span is applied page by page, and keeps its keys locked for
        // seconds. The client's next request would have to wait for them. So delay this response
        // until they are released, but leave a quarter of the remaining time to report the success.
        if is_large {
            let time_left = self.driver.deadline.saturating_duration_since(clock::now());
            let _ = clock::timeout(time_left * 3 / 4, self.driver.wait_for_cleanup()).await;
        }
        Ok(revision)
    }

    async fn send_commit(&self, writes: Vec<Action>) -> Result<CommittedTxn, RequestError> {
        let condition = Condition::Prepared(Box::new(PreparedTxn {
            txn: self.id,
            first_locked_key: self.driver.anchor.clone(),
            conditions_met: true,
        }));
        let mutation = Mutation::Txn(Box::new(Txn {
            conditions: Vec::new(),
            then: writes,
            otherwise: Vec::new(),
        }));
        let sender = &self.driver.sender;
        let anchor = self.driver.anchor.clone();
        let write = WriteOp::new(sender, anchor, condition, mutation);
        let mut write = write.with_nonces(self.nonces);
        match sender.send(&mut write, self.deadline()).await? {
            WriteOutcome::Committed(committed) => Ok(*committed),
            _ => Err(INVALID_RESPONSE),
        }
    }

    fn abandon(&mut self, next: NextStep) {
        self.driver
            .abandon(self.id, mem::take(&mut self.held), next);
    }

    /// Returns the deadline for a request that is sent now.
    fn deadline(&self) -> Instant {
        match self.txn.max_wait {
            Some(wait) if !self.held.is_empty() => self.driver.deadline.min(clock::now() + wait),
            _ => self.driver.deadline,
        }
    }
}

/// Locks the parts of `remaining` that are in its last range. Like a request for key locks, it is
/// not resent after an unknown outcome.
struct LockSpansOp<'a> {
    attempt: &'a SpanAttempt<'a>,
    remaining: &'a [Span],
    /// The end of the last remaining span.
    end: &'a Bytes,
    /// The spans of the last request.
    requested: Vec<Span>,
}

impl Operation for LockSpansOp<'_> {
    type Response = WriteOutcome;
    const METHOD: u16 = method::KV_WRITE;
    const RETRY_IF_AMBIGUOUS: bool = false;

    fn route_key(&self) -> RouteKey<'_> {
        RouteKey::Before(self.end)
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        self.requested = spans_in_range(self.remaining, &route.span, &self.attempt.txn.lockable);
        let key = self.requested.first().and_then(Span::first_key);
        let step = TxnStep::Lock(Box::new(LockKeys {
            txn: self.attempt.id,
            anchor: self.attempt.driver.anchor.clone(),
            conditions: Vec::new(),
            reads: Vec::new(),
            writes: Vec::new(),
            spans: self.requested.clone(),
            leases: self.attempt.txn.leases,
            grace_ms: self.attempt.grace.as_millis() as u32,
            wait: true,
        }));
        let key = key.as_ref().unwrap_or(&self.attempt.driver.anchor);
        proto::encode(&sessionless_request(route, key, step))
    }

    fn is_awaited(&self) -> bool {
        !self.attempt.driver.client_disconnected.is_cancelled()
    }
}

/// Returns sorted, disjoint spans with the same keys, each of which starts with a valid key.
fn normalize(spans: Vec<Span>) -> Vec<Span> {
    let trim = |span: Span| Span::new(span.first_key()?, span.end().clone()).ok();
    let mut spans: Vec<_> = spans.into_iter().filter_map(trim).collect();
    spans.sort_unstable_by(|a, b| a.start().cmp(b.start()));
    spans.dedup_by(|next, merged| {
        let overlaps = merged.overlaps(next);
        if overlaps {
            *merged = merged.covering(next);
        }
        overlaps
    });
    spans
}

/// Returns the parts of the sorted `spans` in `range`, which contains the end of the last one. If
/// there are too many, merges them (lock escalation).
fn spans_in_range(spans: &[Span], range: &Span, lockable: &SpanSet) -> Vec<Span> {
    let first = spans.partition_point(|span| ends_by(span, range.start()));
    let parts: Vec<_> = spans[first..]
        .iter()
        .filter_map(|span| span.intersection(range))
        .collect();
    let parts = escalate(parts, lockable);

    // There may still be too many spans. A client's request is rejected before it gets here
    // (`stays_within_lockable`), so this is the deletion of an ended lease's keys. That must not
    // fail, so take one lock that covers all spans.
    match &parts[..] {
        [first, .., last] if parts.len() > MAX_LOCK_SPANS => vec![first.covering(last)],
        _ => parts,
    }
}

/// If there are too many of the sorted `spans`, merges those that only `lockable` keys separate.
fn escalate(mut spans: Vec<Span>, lockable: &SpanSet) -> Vec<Span> {
    if spans.len() > MAX_LOCK_SPANS {
        spans.dedup_by(|next, merged| {
            let both = merged.covering(next);
            lockable.covers(&both).then(|| *merged = both).is_some()
        });
    }
    spans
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

fn fits_in_commit(writes: &[Action]) -> bool {
    let sizes = writes.iter().map(Action::size);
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
            let spans: Vec<_> =
                bounds.iter().filter_map(|(start, end)| span(*start, *end)).collect();
            let mut remaining = normalize(spans.clone());
            let mut locked = Vec::new();
            for range in [span(12, 0), span(5, 12), span(0, 5)].into_iter().flatten() {
                let requested = spans_in_range(&remaining, &range, &SpanSet::default());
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
        let locks = |start| {
            spans_in_range(
                &spans,
                &span(start, 0).expect("valid span"),
                &SpanSet::default(),
            )
        };
        assert_eq!(locks(9), Vec::from_iter(span(10, 199)));
        assert_eq!(locks(100), spans[49..]);
    }

    #[test]
    fn escalation_skips_the_keys_of_others() {
        let keys = |prefix| (0..70).map(move |n| Span::prefix(vec![prefix, 2 * n]));
        let spans = Vec::from_iter(keys(b'a').chain(keys(b'z')));
        let lockable = SpanSet::from_iter([b"a", b"z"].map(|it| Span::prefix(it.to_vec())));
        let locked = SpanSet::from_iter(spans_in_range(&spans, &Span::everything(), &lockable));
        assert!(spans.iter().all(|it| locked.covers(it)) && !locked.contains(b"m"));
    }
}
