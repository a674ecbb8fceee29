//! The requests of the 2PC protocol: lock, commit, and the status and cleanup requests to the
//! anchor range.
//!
//! The *anchor range* holds the transaction's smallest key and decides its outcome
//! (`docs/internals/transactions.md`).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{
    Action, ActionKind, CommittedTxn, Condition, Mutation, WriteOutcome, WriteRequest,
};
use holdfast_common::proto::txn::{LockKeys, LockKeysResponse, TxnId, TxnStep};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::SessionId;
use holdfast_common::types::key::Key;
use holdfast_common::types::version::ClusterVersion;

use super::context::TxnContext;
use crate::cluster::dispatch::origin;
use crate::cluster::dispatch::retry::restart_backoff;
use crate::cluster::dispatch::sender::{INVALID_RESPONSE, Operation, RequestError, RequestSender};
use crate::cluster::routing::directory::RouteKey;
use crate::cluster::routing::range_cache::CachedRoute;
use crate::data::kv::point::{WriteOp, lane_for_size};
use crate::problem::ProblemCode;

/// Commits at the anchor range, which executes the actions on the keys that are not locked.
/// `condition` names the first locked key, if there is one.
///
/// # Errors
/// The failure is `CrossRange` if the anchor range does not hold all keys of those actions.
pub(super) async fn commit(
    sender: &RequestSender,
    ctx: &TxnContext,
    condition: Condition,
) -> Result<CommittedTxn, RequestError> {
    let mutation = Mutation::Txn(Box::new(ctx.txn.clone()));
    let write = WriteOp::new(sender, ctx.anchor.clone(), condition, mutation);
    let mut write = write
        .with_idempotency_key(ctx.idempotency_key.clone())
        .with_nonces(&ctx.nonces);
    match sender.send(&mut write, ctx.deadline).await? {
        WriteOutcome::Committed(committed) => Ok(*committed),
        _ => Err(INVALID_RESPONSE),
    }
}

/// Sends a request that releases locks or leads to their release. Unlike other requests, it is
/// retried until the deadline while the range is overloaded, because releasing the locks reduces
/// the load.
pub(super) async fn send_despite_overload<O: Operation>(
    sender: &RequestSender,
    operation: &mut O,
    deadline: Instant,
) -> Result<O::Response, RequestError> {
    let mut failures = 0;
    loop {
        let result = sender.send(operation, deadline).await;
        let is_overloaded = matches!(&result, Err(error) if error.code == ProblemCode::Overloaded);
        if !is_overloaded || clock::now() >= deadline {
            return result;
        }
        failures += 1;
        back_off(failures, deadline).await;
    }
}

/// Sleeps for the restart backoff after `failures` failures, at most until the deadline.
pub(super) async fn back_off(failures: u32, deadline: Instant) {
    let delay = clock::jittered(restart_backoff(failures));
    clock::sleep_until(deadline.min(clock::now() + delay)).await;
}

/// Locks the largest of the given keys, together with the others that are in the same range.
///
/// It is not resent after an unknown outcome: a delayed copy could lock keys for a transaction that
/// finished long ago.
pub(super) struct LockOp<'a> {
    ctx: &'a TxnContext,
    id: TxnId,
    /// Sorted in ascending order.
    keys: &'a [Key],
    last: &'a Key,
    /// True if the request waits for conflicting locks and unavailable ranges. Otherwise it locks
    /// all keys or none, so that other ranges can be locked concurrently.
    pub wait_on_conflict: bool,
    /// Index of the first key included in the last request.
    pub first_requested: usize,
    /// Keys that the last request reads, in the order of [`LockKeysResponse::reads`].
    pub reads: Vec<Key>,
    lane: Lane,
    /// See [`LockKeys::grace_ms`].
    grace: Duration,
    /// The cluster version when the request was first sent.
    version: ClusterVersion,
}

impl<'a> LockOp<'a> {
    /// Creates a request that locks the last of `keys` for transaction `id`.
    pub(super) fn new(ctx: &'a TxnContext, id: TxnId, keys: &'a [Key], grace: Duration) -> Self {
        Self {
            ctx,
            id,
            keys,
            // `keys` is never empty.
            last: keys.last().unwrap_or(&ctx.anchor),
            wait_on_conflict: true,
            first_requested: keys.len(),
            reads: Vec::new(),
            lane: Lane::Fast,
            grace,
            version: ClusterVersion::V0_4,
        }
    }

    /// Sends the lock request and returns its result by `deadline`.
    pub(super) async fn send(
        &mut self,
        sender: &RequestSender,
        deadline: Instant,
    ) -> Result<LockKeysResponse, RequestError> {
        self.version = sender.routing.cluster_version();
        match sender.send(self, deadline).await? {
            WriteOutcome::Locked(locked) => Ok(*locked),
            _ => Err(INVALID_RESPONSE),
        }
    }
}

impl Operation for LockOp<'_> {
    type Response = WriteOutcome;
    const METHOD: u16 = method::KV_WRITE;
    const RETRY_IF_AMBIGUOUS: bool = false;

    fn route_key(&self) -> RouteKey<'_> {
        RouteKey::At(self.last.as_bytes())
    }

    fn lane(&self) -> Lane {
        self.lane
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        // The request goes to the range of the largest key. Include the keys from its start on.
        let start = route.span.start();
        self.first_requested = if self.wait_on_conflict {
            self.keys.partition_point(|key| key.as_bytes() < start)
        } else {
            // Request all keys. If the range has split, it rejects the request.
            0
        };
        let keys = &self.keys[self.first_requested..];
        let mut lock = lock_keys(self.ctx, self.id, keys, self.wait_on_conflict);
        lock.grace_ms = self.grace.as_millis() as u32;
        self.reads = lock.reads.clone();

        // A store with a full disk rejects `Lock`, but clients must still be able to delete keys.
        // So use `LockToDelete` if none of these keys gets a put. It needs cluster version 0.5.
        let is_put = |it: &&Action| matches!(it.kind, ActionKind::Put { .. });
        let mut puts = self.ctx.txn.actions().filter(is_put);
        let has_puts = puts.any(|put| keys.binary_search(&put.key).is_ok());
        let step = if has_puts || self.version < ClusterVersion::V0_5 {
            TxnStep::Lock(Box::new(lock))
        } else {
            TxnStep::LockToDelete(Box::new(lock))
        };

        let request = proto::encode(&sessionless_request(route, self.last, step));
        self.lane = lane_for_size(request.len());
        request
    }

    fn is_awaited(&self) -> bool {
        // Returning false ends the request at its next failure. A request that must not wait always
        // ends there. So does one whose client has disconnected, unless the transaction already
        // holds locks, which it releases soonest by continuing.
        let holds_others = self.keys.len() < self.ctx.keys.len();
        self.wait_on_conflict && (holds_others || !self.ctx.client_disconnected.is_cancelled())
    }

    fn is_valid_response(&self, outcome: &WriteOutcome) -> bool {
        matches!(outcome, WriteOutcome::Locked(locked) if locked.reads.len() == self.reads.len())
    }
}

/// Builds the conditions, reads and writes of a transaction that concern the sorted `keys`.
fn lock_keys(ctx: &TxnContext, id: TxnId, keys: &[Key], wait: bool) -> LockKeys {
    let TxnContext { txn, anchor, .. } = ctx;
    let is_requested = |key: &Key| keys.binary_search(key).is_ok();
    let conditions = txn.conditions.iter().filter(|(key, _)| is_requested(key));
    let actions = || txn.actions().filter(|it| is_requested(&it.key));
    let keys_where = |is_write: bool| {
        let matching = actions().filter(|it| it.kind.is_write() == is_write);
        let keys: BTreeSet<&Key> = matching.map(|it| &it.key).collect();
        keys.into_iter().cloned().collect()
    };
    LockKeys {
        txn: id,
        anchor: anchor.clone(),
        conditions: conditions.cloned().collect(),
        reads: keys_where(false),
        writes: keys_where(true),
        spans: Vec::new(),
        leases: actions().map(|it| it.kind.lease()).collect(),
        grace_ms: 0,
        wait,
    }
}

/// A request to the range of an anchor key. [`TxnStep::Decide`] returns a transaction's outcome,
/// and aborts it if it has not committed. [`TxnStep::Forget`] deletes the record of its commit,
/// once its locked keys are written.
pub(super) struct AnchorOp(pub Key, pub TxnStep);

impl Operation for AnchorOp {
    type Response = WriteOutcome;
    const METHOD: u16 = method::KV_WRITE;

    fn route_key(&self) -> RouteKey<'_> {
        RouteKey::At(self.0.as_bytes())
    }

    fn lane(&self) -> Lane {
        // The response may contain all of the transaction's writes.
        Lane::Bulk
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        proto::encode(&sessionless_request(route, &self.0, self.1.clone()))
    }

    fn is_valid_response(&self, outcome: &WriteOutcome) -> bool {
        match outcome {
            WriteOutcome::Decided(_) => matches!(self.1, TxnStep::Decide(_)),
            WriteOutcome::WasAbsent => matches!(self.1, TxnStep::Forget(_)),
            _ => false,
        }
    }
}

/// Builds a request without a session, for a step that the range need not deduplicate.
pub(super) fn sessionless_request(route: &CachedRoute, key: &Key, step: TxnStep) -> WriteRequest {
    WriteRequest {
        target: route.target(),
        origin: origin::current(),
        session: SessionId::NONE,
        sequence: 0,
        finished_below: 0,
        known_revision: None,
        key: key.clone(),
        condition: Condition::None,
        mutation: Mutation::Step(step),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use holdfast_common::proto::kv::{Action, ActionKind, Txn};
    use holdfast_common::proto::txn::TxnTimestamp;
    use holdfast_common::types::ids::RangeId;
    use holdfast_common::types::key::Span;
    use holdfast_common::types::range::{Descriptor, Epoch};

    use super::*;

    fn key(name: &'static str) -> Key {
        Key::new(name).expect("valid key")
    }

    fn action(name: &'static str, act: ActionKind) -> Action {
        Action {
            key: key(name),
            kind: act,
        }
    }

    fn txn_context() -> TxnContext {
        let txn = Txn {
            conditions: vec![(key("a"), Condition::Exists), (key("p"), Condition::Absent)],
            then: vec![
                action("z", ActionKind::Delete),
                action("n", ActionKind::Get),
                action("c", ActionKind::Get),
            ],
            otherwise: vec![
                action("n", ActionKind::Delete),
                action("z", ActionKind::Delete),
            ],
        };
        TxnContext::new(txn, None, clock::now()).expect("keys")
    }

    fn route(start: &'static str) -> CachedRoute {
        let span = Span::new(start, "").expect("valid span");
        let epoch = Epoch {
            bounds: 1,
            membership: 1,
        };
        let descriptor = Descriptor {
            id: RangeId(1),
            span: span.clone(),
            epoch,
            replicas: Vec::new(),
        };
        CachedRoute::new(span, Arc::new(descriptor), None)
    }

    const ID: TxnId = TxnId {
        started_at: TxnTimestamp(1),
        router: 1,
    };

    /// Returns the lock request that a range starting at `start` receives, and its routing key.
    fn lock_request(ctx: &TxnContext, start: &'static str) -> (LockKeys, Key) {
        encoded_lock(LockOp::new(ctx, ID, &ctx.keys, Duration::ZERO), start)
    }

    #[test]
    fn lock_without_puts_is_marked_once_the_stores_support_that() {
        let key = |name| Key::new(name).expect("valid key");
        let put = ActionKind::Put {
            value: Bytes::new(),
            ttl_ms: 0,
            lease: Default::default(),
        };
        let action = |(name, kind)| Action {
            key: key(name),
            kind,
        };
        let txn = Txn {
            conditions: Vec::new(),
            then: [("a", put), ("m", ActionKind::Delete)].map(action).into(),
            otherwise: Vec::new(),
        };
        let ctx = TxnContext::new(txn, None, clock::now()).expect("it has keys");
        for (version, range_start, is_marked) in [
            (ClusterVersion::V0_5, "m", true),
            (ClusterVersion::V0_5, "", false),
            (ClusterVersion::V0_4, "m", false),
        ] {
            let mut lock = LockOp::new(&ctx, ID, &ctx.keys, Duration::ZERO);
            lock.version = version;
            let request: WriteRequest =
                proto::decode(&lock.encode_request(&route(range_start))).expect("valid request");
            let is_for_deletes =
                matches!(request.mutation, Mutation::Step(TxnStep::LockToDelete(_)));
            assert_eq!(is_for_deletes, is_marked, "{version} at {range_start:?}");
        }
    }

    fn encoded_lock(mut lock: LockOp<'_>, start: &'static str) -> (LockKeys, Key) {
        let request: WriteRequest =
            proto::decode(&lock.encode_request(&route(start))).expect("valid request");
        match request.mutation {
            Mutation::Step(TxnStep::Lock(lock)) => (*lock, request.key),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn lock_request_includes_all_keys_in_range() {
        let ctx = txn_context();
        let (lock, routing_key) = lock_request(&ctx, "m");
        assert!(lock.wait);
        assert_eq!(lock.conditions, [(key("p"), Condition::Absent)]);
        assert_eq!(
            (lock.reads, lock.writes),
            (vec![key("n")], vec![key("n"), key("z")])
        );
        assert_eq!((lock.anchor, routing_key), (key("a"), key("z")));
        // After a split.
        let (lock, _) = lock_request(&ctx, "x");
        assert_eq!(
            (lock.conditions, lock.reads, lock.writes),
            (vec![], vec![], vec![key("z")])
        );
        // After a merge.
        let (lock, _) = lock_request(&ctx, "");
        assert_eq!(
            (lock.conditions.len(), lock.reads),
            (2, vec![key("c"), key("n")])
        );
    }

    /// If the request were trimmed to the range, the coordinator would not notice the missing keys.
    #[test]
    fn parallel_lock_request_includes_whole_group() {
        let ctx = txn_context();
        let part = &ctx.keys[2..];
        assert_eq!(part, [key("n"), key("p"), key("z")]);
        for start in ["m", "x", ""] {
            let mut op = LockOp::new(&ctx, ID, part, Duration::ZERO);
            op.wait_on_conflict = false;
            let (lock, routing_key) = encoded_lock(op, start);
            assert!(!lock.wait);
            assert_eq!(
                (
                    lock.conditions.len(),
                    lock.reads,
                    lock.writes.len(),
                    routing_key
                ),
                (1, vec![key("n")], 2, key("z")),
                "{start}"
            );
        }
    }
}
