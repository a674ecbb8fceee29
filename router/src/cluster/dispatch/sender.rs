//! The request sender: routes an operation to a store and retries until it succeeds or
//! [`decide`](retry::decide) gives up.
//!
//! An [`Operation`] supplies the request and its routing key. The sender selects a store, makes an
//! attempt, updates the [`RoutingTable`] from any rejection and follows the retry decision. No task
//! is spawned per request: the whole loop is one future, polled by the client's connection.
//!
//! A *worker* is one of the router's threads. Each has its own sender and connections. The router's
//! *known revision* is the highest one that it has seen allocated. If a new write gets a revision
//! that is not above it, the cluster was *rolled back*: its disks were restored from older copies
//! (`docs/internals/disk-rollback.md`).

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::txn::LockInfo;
use holdfast_common::proto::{kv, method};
use holdfast_common::rpc::Lane;
use holdfast_common::sequencer_client::SequencerClient;
use holdfast_common::types::ids::{LeaseId, RangeId, StoreId};
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;
use holdfast_common::{proto, rpc};
use serde::de::DeserializeOwned;

use super::lease_call;
use super::progress;
use super::retry::{self, AttemptFailure, RetryAction, RetryContext, RetryDecision};
use super::revisions::KnownRevisions;
use super::sessions::SessionPool;
use crate::cluster::diagnostics::timeline::{self, CallTimer};
use crate::cluster::routing::directory::{
    Destination, ReplicaSelector, RouteKey, RoutingTable, StoreConnections,
};
use crate::cluster::routing::range_cache::CachedRoute;
use crate::metrics::{CacheLookup, RouterMetrics};
use crate::problem::{Problem, ProblemCode};

/// Maximum number of sequencer clients. The sequencer's load grows with the number of clients, but
/// a worker that uses another's pays for two thread wake-ups, which a small machine would notice.
const MAX_SEQUENCER_CLIENTS: usize = 2;

/// An operation on one range, which can be re-encoded for whichever range currently holds its keys.
pub(crate) trait Operation {
    /// The store's response type.
    type Response: DeserializeOwned;

    /// The RPC method.
    const METHOD: u16;

    /// True if the operation modifies state.
    const IS_WRITE: bool = Self::METHOD == method::KV_WRITE;

    /// True if the request is applied at most once under a session. It then carries the router's
    /// known revision, so the sender obtains one before the first attempt.
    const HAS_SESSION: bool = false;

    /// True if the request may be resent after an attempt with an unknown outcome.
    const RETRY_IF_AMBIGUOUS: bool = true;

    /// Returns the key by which the operation is routed.
    fn route_key(&self) -> RouteKey<'_>;

    /// Returns the variant of [`Self::METHOD`] that this request uses.
    fn method(&self) -> u16 {
        Self::METHOD
    }

    /// Returns the replicas that may serve the operation.
    fn selector(&self) -> ReplicaSelector {
        ReplicaSelector::Leader
    }

    /// Returns the *lane*, which selects one of the connections to a store. Large messages use
    /// their own, so that they do not delay small ones.
    fn lane(&self) -> Lane {
        Lane::Fast
    }

    /// Encodes the request for the range of `route`.
    fn encode_request(&mut self, route: &CachedRoute) -> Bytes;

    /// Makes the next request use a new sequence number.
    fn reset_sequence(&mut self) {}

    /// Returns the keys that the operation may attach to leases.
    fn leased_keys(&self) -> Vec<(LeaseId, Key)> {
        Default::default()
    }

    /// Returns true if a caller still waits for the result. Otherwise the operation ends at the
    /// next failure.
    fn is_awaited(&self) -> bool {
        true
    }

    /// Returns true if `response` is consistent with the last request.
    fn is_valid_response(&self, _response: &Self::Response) -> bool {
        true
    }

    /// Returns true if `response` has a revision that was allocated before the request was first
    /// sent, although it needed a new one. The cluster was then rolled back.
    fn reuses_revision(&self, _response: &Self::Response) -> bool {
        false
    }

    /// Returns a revision that `response` proves to be allocated.
    fn allocated_revision(_response: &Self::Response) -> Option<Revision> {
        None
    }

    /// Returns the revision that a replica of the range must reach, so that its reads are not older
    /// than `response`.
    fn range_revision(response: &Self::Response) -> Option<Revision> {
        Self::allocated_revision(response)
    }
}

/// Final error of an operation, after all retries.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) struct RequestError {
    /// Error code for the client.
    pub code: ProblemCode,
    /// Failure of the last attempt.
    pub failure: AttemptFailure,
    /// Range and store name of the last attempt, if it had a destination.
    pub last_target: Option<(RangeId, Arc<str>)>,
}
/// The error for a write whose response the router cannot use.
pub(crate) const INVALID_RESPONSE: RequestError =
    RequestError::new(ProblemCode::OutcomeUnknown, AttemptFailure::InvalidResponse);

impl RequestError {
    /// Creates an error that is not attributed to a store.
    pub(crate) const fn new(code: ProblemCode, failure: AttemptFailure) -> Self {
        Self {
            code,
            failure,
            last_target: None,
        }
    }
}

impl From<AttemptFailure> for RequestError {
    /// Creates the error for a request that was not applied.
    fn from(failure: AttemptFailure) -> Self {
        Self::new(retry::rejection_code(failure), failure)
    }
}
impl From<RequestError> for Problem {
    fn from(error: RequestError) -> Self {
        Self::new(error.code, error.to_string())
    }
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.failure)?;
        match (self.code, &self.last_target) {
            // These errors need an operator's attention, so include the location.
            (
                ProblemCode::Unavailable | ProblemCode::OutcomeUnknown | ProblemCode::DiskFull,
                Some((range, store)),
            ) => {
                write!(f, " (range {range}, last tried store {store})")
            }
            _ => Ok(()),
        }
    }
}

/// Called with each lock that blocks a request. The transaction layer supplies it.
pub(crate) type LockConflictHandler = Arc<dyn Fn(&RequestSender, &LockInfo) + Send + Sync>;

/// Sends one worker's operations to the stores, with routing and retries.
#[derive(Clone)]
pub(crate) struct RequestSender {
    pub routing: Arc<RoutingTable>,
    /// Index of the worker whose connections are used.
    worker: usize,
    /// The one of `sequencers` that this worker uses.
    pub sequencer: SequencerClient,
    sequencers: Arc<[SequencerClient]>,
    pub(super) known_revisions: Arc<KnownRevisions>,
    pub sessions: Arc<SessionPool>,
    on_lock_conflict: LockConflictHandler,
    pub metrics: Arc<RouterMetrics>,
    attempt_timeout: Duration,
    /// Round-robin counter that spreads stale reads across replicas.
    next_replica: Arc<AtomicUsize>,
}

impl RequestSender {
    /// Creates the sender of the first worker. An attempt ends if its store has neither responded
    /// nor confirmed its leadership for `attempt_timeout`, which doubles each time that happens.
    pub(crate) fn new(
        routing: Arc<RoutingTable>,
        metrics: Arc<RouterMetrics>,
        attempt_timeout: Duration,
        on_lock_conflict: LockConflictHandler,
    ) -> Self {
        let sequencers = routing.sequencer_clients(MAX_SEQUENCER_CLIENTS);
        Self {
            sequencer: sequencers[0].clone(),
            sequencers,
            known_revisions: Arc::default(),
            routing,
            worker: 0,
            sessions: Arc::new(SessionPool::new()),
            on_lock_conflict,
            metrics,
            attempt_timeout,
            next_replica: Arc::default(),
        }
    }

    /// Returns a sender for another worker. All workers share the sessions, because a range retains
    /// only a few.
    pub(crate) fn for_worker(&self, worker: usize) -> Self {
        Self {
            worker,
            sequencer: self.sequencers[worker % self.sequencers.len()].clone(),
            next_replica: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns this worker's connection to a store.
    pub(crate) fn peer<'a>(&self, store: &'a StoreConnections, lane: Lane) -> &'a rpc::Peer {
        store.peer(self.worker, lane)
    }

    /// Reports a lock that blocks a request or a watch, so that it is resolved if it is abandoned.
    pub(crate) fn report_lock(&self, holder: &LockInfo) {
        (self.on_lock_conflict)(self, holder);
    }

    /// Returns the replica selector for a read with the given consistency.
    pub(crate) fn selector_for(&self, consistency: kv::Consistency) -> ReplicaSelector {
        match consistency {
            kv::Consistency::Linearizable
            | kv::Consistency::Snapshot(_)
            | kv::Consistency::Current => ReplicaSelector::Leader,
            kv::Consistency::Local(_) | kv::Consistency::Recent { .. } => ReplicaSelector::Nearest,
            kv::Consistency::Stale => {
                ReplicaSelector::Any(self.next_replica.fetch_add(1, Ordering::Relaxed))
            }
        }
    }

    /// Sends `operation`, with retries, and returns its response by `deadline`.
    pub(crate) async fn send<O: Operation>(
        &self,
        operation: &mut O,
        deadline: Instant,
    ) -> Result<O::Response, RequestError> {
        if O::HAS_SESSION {
            self.ensure_known_revision(operation.lane(), deadline).await;
        }

        let mut retry_state = RetryState::default();
        loop {
            // Each attempt is routed again, because failures and the map stream update the cache.
            let key = operation.route_key();
            let selector = operation.selector();
            let destination = self.routing.select(key, selector, &retry_state.tried);
            let result = match &destination {
                Ok(destination) => {
                    self.metrics.cache_lookups[CacheLookup::Hit].increment(1);
                    self.attempt(operation, destination, &mut retry_state, deadline)
                        .await
                }
                Err(error) => {
                    self.metrics.cache_lookups[CacheLookup::Miss].increment(1);
                    let failure = AttemptFailure::from(*error);
                    timeline::record_routing_failure(failure);
                    Err(failure)
                }
            };

            let failure = match result {
                // The write got a revision that was already used, so the cluster was rolled back.
                // Report an unknown outcome, because a retry would only return the same revision.
                Ok(response) if operation.reuses_revision(&response) => {
                    self.known_revisions.suspect_rollback.notify_one();
                    return Err(INVALID_RESPONSE);
                }
                Ok(response) => {
                    // Remember the leader, and the revisions that the response reveals.
                    if let (Ok(destination), ReplicaSelector::Leader) = (&destination, selector) {
                        self.routing.confirm_leader(destination);
                    }
                    if let Some(revision) = O::allocated_revision(&response) {
                        self.known_revisions.observe_allocated(revision);
                        if O::IS_WRITE {
                            self.known_revisions.record_refresh();
                        }
                    }
                    if let Ok(destination) = &destination
                        && let Some(revision) = O::range_revision(&response)
                    {
                        let range = destination.route.descriptor.id;
                        self.known_revisions.observe_in_range(range, revision);
                    }
                    // A request that makes progress is not counted as a server error if it later
                    // times out.
                    progress::record();
                    return Ok(response);
                }
                Err(failure) => failure,
            };

            let (backoff, action) = self.on_failure(
                operation,
                destination.ok().as_ref(),
                failure,
                &mut retry_state,
                deadline,
            )?;
            // Boxed so that its timers do not enlarge every request's future. Few requests get
            // here.
            Box::pin(self.prepare_retry(operation, backoff, action, deadline)).await;
        }
    }

    async fn attempt<O: Operation>(
        &self,
        operation: &mut O,
        destination: &Destination,
        retry_state: &mut RetryState,
        deadline: Instant,
    ) -> Result<O::Response, AttemptFailure> {
        let request = operation.encode_request(&destination.route);
        let now = clock::now();
        retry_state.sent_at = Some(now);
        // The timeout doubles with each attempt that has timed out, at most eight times.
        let timeout = self.attempt_timeout * (1 << retry_state.timeouts.min(8));

        let (RouteKey::At(key) | RouteKey::Before(key)) = operation.route_key();
        let target = (destination.route.descriptor.id, destination.store);
        let mut timer = CallTimer::start(operation.method(), Some(target), key, now);
        timer.route = Some(&destination.route);
        let peer = self.peer(&destination.connections, operation.lane());

        // Wait for half of the timeout. After that, wait only while the store proves that it leads.
        let mut call = peer.call_at(now, operation.method(), request, deadline);
        let result = match clock::timeout_at(now + timeout / 2, &mut call).await {
            Ok(result) => result,
            // Boxed to keep the future of a request small.
            Err(_) => Box::pin(self.wait_while_leading(call, destination, timeout / 2)).await,
        };

        let result = result
            .map_err(|error| transport_failure(destination, &error))
            .and_then(|response| {
                self.decode_response(operation, destination, &response, &mut timer)
            });
        timer.finish(result.as_ref().err());
        result
    }

    /// Waits for a slow call while its store confirms in every `interval` that it leads the range.
    ///
    /// No other store could serve the request then, and a second copy would add to the load of a
    /// slow disk or link. A store that hangs or has lost its quorum leaves time to try another.
    async fn wait_while_leading(
        &self,
        mut call: rpc::Call,
        destination: &Destination,
        interval: Duration,
    ) -> Result<Bytes, rpc::Error> {
        let peer = self.peer(&destination.connections, Lane::Control);

        // Only a confirmed leader returns a read index. A follower would send its applied index
        // here, and `u64::MAX` marks the caller as a router.
        let request = proto::encode(&(destination.route.descriptor.id, u64::MAX));
        loop {
            let end = clock::now() + interval;
            let check = peer.call(method::STORE_READ_INDEX, request.clone(), end);
            if let Ok(result) = clock::timeout_at(end, &mut call).await {
                return result;
            }

            let index = check.await.map(|body| proto::decode::<Option<u64>>(&body));
            if !matches!(index, Ok(Ok(Some(_)))) {
                return Err(rpc::Error::DeadlineExceeded { sent: true });
            }
        }
    }

    fn decode_response<O: Operation>(
        &self,
        operation: &O,
        destination: &Destination,
        response: &[u8],
        timer: &mut CallTimer<'_>,
    ) -> Result<O::Response, AttemptFailure> {
        let decoded = proto::timing::decode::<Result<O::Response, kv::Error>>(response);
        timer.call.store = decoded.as_ref().ok().and_then(|(_, timing)| *timing);
        match decoded.map(|(result, _)| result) {
            Ok(Ok(response)) if operation.is_valid_response(&response) => Ok(response),
            Ok(Ok(_)) => {
                tracing::error!(store = %destination.store_name(), "store response contradicts the \
                    request");
                Err(AttemptFailure::InvalidResponse)
            }
            Ok(Err(error)) => Err(self.on_rejection(destination, &error)),
            Err(error) => {
                tracing::error!(store = %destination.store_name(), %error, "cannot decode store \
                    response");
                Err(AttemptFailure::InvalidResponse)
            }
        }
    }

    /// Handles a store's rejection: logs it, updates the routing table and records any lock
    /// conflict.
    pub(crate) fn on_rejection(
        &self,
        destination: &Destination,
        error: &kv::Error,
    ) -> AttemptFailure {
        let store = destination.store_name();
        let range = destination.route.descriptor.id;
        match error {
            kv::Error::Invalid(reason) => {
                tracing::error!(%store, %range, reason, "invalid request")
            }
            _ => tracing::debug!(%store, %range, %error, "store rejected request"),
        }

        self.routing.on_rejection(destination, error);
        match error {
            kv::Error::Locked(holder) => self.report_lock(holder),
            kv::Error::SessionEvicted(current) => self.known_revisions.observe_allocated(*current),
            _ => {}
        }
        AttemptFailure::from(error)
    }

    /// Records a failed attempt and returns the backoff and the action to pass to
    /// [`Self::prepare_retry`].
    ///
    /// # Errors
    /// The request must not be retried.
    fn on_failure<O: Operation>(
        &self,
        operation: &O,
        destination: Option<&Destination>,
        failure: AttemptFailure,
        retry_state: &mut RetryState,
        deadline: Instant,
    ) -> Result<(Duration, RetryAction), RequestError> {
        let has_new_destination = self.advance_round(operation, destination, failure, retry_state);
        retry_state.attempts += 1;
        retry_state.attempts_since_backoff += 1;
        retry_state.timeouts += u32::from(failure == AttemptFailure::ResponseTimeout);
        retry_state.busy_attempts += u32::from(matches!(
            failure,
            AttemptFailure::Busy { .. } | AttemptFailure::StoreQueueFull
        ));

        // This is never reset: a later rejection proves nothing about an earlier attempt.
        retry_state.may_be_applied |= O::IS_WRITE && failure.may_have_applied();

        let attempt_time = retry_state
            .sent_at
            .take()
            .map_or(Duration::ZERO, |at| at.elapsed());

        if failure == AttemptFailure::NotReady {
            retry_state.not_ready_time = retry_state.not_ready_time.max(attempt_time);
        }

        let request_error = |code| RequestError {
            last_target: destination
                .map(|destination| (destination.route.descriptor.id, destination.store_name())),
            ..RequestError::new(code, failure)
        };
        if !O::RETRY_IF_AMBIGUOUS && retry_state.may_be_applied {
            return Err(request_error(ProblemCode::OutcomeUnknown));
        }

        // An operation that no caller awaits is treated as if its deadline had passed.
        let time_left = if operation.is_awaited() {
            deadline.saturating_duration_since(clock::now())
        } else {
            Duration::ZERO
        };
        let context = RetryContext {
            attempts: retry_state.attempts,
            attempts_since_backoff: retry_state.attempts_since_backoff,
            busy_attempts: retry_state.busy_attempts,
            is_large_write: O::IS_WRITE && operation.lane() == Lane::Bulk,
            time_left,
            attempt_time,
            write_rejection_time: O::IS_WRITE.then_some(retry_state.not_ready_time),
            may_be_applied: retry_state.may_be_applied,
            has_new_destination,
        };

        match retry::decide(failure, context) {
            RetryDecision::Fail(code) => Err(request_error(code)),
            RetryDecision::Retry { backoff, action } => {
                self.metrics.retries[failure.retry_reason()].increment(1);
                if !backoff.is_zero() {
                    retry_state.attempts_since_backoff = 0;
                }
                Ok((backoff, action))
            }
        }
    }

    /// Records the failed store and returns true if the next attempt has a destination not yet
    /// tried in this round. A round ends when every replica has been tried.
    fn advance_round<O: Operation>(
        &self,
        operation: &O,
        destination: Option<&Destination>,
        failure: AttemptFailure,
        retry_state: &mut RetryState,
    ) -> bool {
        let Some(destination) = destination else {
            retry_state.tried.clear();
            return false;
        };
        if !failure.should_try_another_store() {
            return false;
        }

        // A store that gave no valid response loses its place as the cached leader, so that other
        // requests do not wait for it too.
        if matches!(
            failure,
            AttemptFailure::NotLeader | AttemptFailure::StaleEpoch | AttemptFailure::NoSuchRange
        ) {
            self.metrics.cache_lookups[CacheLookup::Stale].increment(1);
        } else {
            self.routing.invalidate_leader(destination);
        }
        retry_state.tried.push(destination.store);

        // After a split or a merge, a store that failed for the old range may lead the new one.
        let key = operation.route_key();
        let selector = operation.selector();
        let Ok(next) = self.routing.select(key, selector, &[]) else {
            return false;
        };
        let is_new_range = next.route.target() != destination.route.target();
        let tried = &mut retry_state.tried;
        let has_untried = self.routing.select(key, selector, tried).is_ok();
        if is_new_range || !has_untried {
            tried.clear();
        }
        is_new_range || has_untried
    }

    /// Performs `action` and the backoff. Returns when the next attempt of `operation` may start.
    async fn prepare_retry<O: Operation>(
        &self,
        operation: &mut O,
        backoff: Duration,
        action: RetryAction,
        deadline: Instant,
    ) {
        match action {
            RetryAction::NewSequence => operation.reset_sequence(),
            RetryAction::WaitForRoute => {
                let routed = self.routing.wait_for_route(operation.route_key());
                let _ = clock::timeout_at(deadline, routed).await;
            }
            RetryAction::RegisterLeases => {
                lease_call::register(self, operation.leased_keys(), deadline).await;
            }
            RetryAction::Reroute => {}
        }
        if !backoff.is_zero() {
            clock::sleep_until(deadline.min(clock::now() + clock::jittered(backoff))).await;
        }
    }
}

/// Retry history of one request.
///
/// A write to a range on stores 1, 2 and 3, whose leader on store 1 hangs:
///
/// ```text
/// store  result           tried   timeouts  may_be_applied  next
/// 1      ResponseTimeout  [1]     1         true            store 2 at once, with twice the time
/// 2      NotLeader        [1, 2]  1         true            store 3 at once
/// 3      NotLeader        []      1         true            the round is over: back off
/// 2      success
/// ```
///
/// All four attempts carry one sequence number. If the deadline had passed after the third, the
/// error would be `OutcomeUnknown`, because the first may have been applied.
#[derive(Debug, Default)]
struct RetryState {
    attempts: u32,
    /// Number of attempts since the last backoff.
    attempts_since_backoff: u32,
    /// Number of attempts that timed out waiting for a response.
    timeouts: u32,
    /// Number of attempts rejected because of overload.
    busy_attempts: u32,
    /// Start of the current attempt.
    sent_at: Option<Instant>,
    /// Duration of the slowest attempt that was rejected as not ready.
    not_ready_time: Duration,
    may_be_applied: bool,
    /// Stores that have failed in this round.
    tried: Vec<StoreId>,
}

/// Logs and classifies a transport error of a request or a response stream.
pub(crate) fn transport_failure(destination: &Destination, error: &rpc::Error) -> AttemptFailure {
    let failure = AttemptFailure::from(error);
    if matches!(
        failure,
        AttemptFailure::InvalidRequest | AttemptFailure::Unsupported
    ) {
        tracing::error!(store = %destination.store_name(), %error, "store cannot accept this \
            router's request: invalid or unsupported");
    } else {
        tracing::debug!(store = %destination.store_name(), %error, "store RPC failed");
    }
    failure
}
