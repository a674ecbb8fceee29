//! The context of one gRPC call: its principal, deadline, rate limits and budgets.
//!
//! The *principal* is the authenticated client. Its limit on concurrent requests gives each call a
//! *concurrency slot*. A call is *long-lived* if it streams or waits for as long as the client
//! wants, like `Watch` or `Lock`. The memory pools are those of `api::memory`, and each principal
//! has a *share* of them.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicIsize, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_common::budget::Reservation;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::security::tls::CertIdentity;
use holdfast_common::types::limits::{DEFAULT_DEADLINE, MAX_DEADLINE};
use holdfast_common::types::revision::Revision;
use holdfast_grpc::etcdserverpb::ResponseHeader;
use http::header::{AUTHORIZATION, HeaderValue};
use http::uri::Authority;
use parking_lot::Mutex;
use tonic::{Code, Status};

use super::methods::{Kind, Method};
use super::{Protocol, gateway, status};
use crate::api::memory;
use crate::api::request::{RequestContext, Requester};
use crate::api::transport::body::SMALL_BYTES;
use crate::api::transport::timeout_io::ConnState;
use crate::auth::rate_limit::LimitGuard;
use crate::cluster::probe::{DataPath, Verdict};
use crate::data::txn::TxnSender;
use crate::metrics::RequestOp;
use crate::problem::{Problem, ProblemCode};

/// The term in every response. Ranges have separate terms, and some clients reject an endpoint
/// whose term is lower than one they have seen.
pub(super) const RAFT_TERM: u64 = 1;

/// Maximum time that a read without a deadline waits for memory.
const MAX_MEMORY_WAIT: Duration = Duration::from_secs(300);

/// Approximate memory of a buffered row beyond its key and value.
const ROW_OVERHEAD_BYTES: usize = 256;

/// An admitted call. Its concurrency slot and memory are released with the last clone.
pub(super) type Call = Arc<CallState>;

/// The state of a [`Call`]. Dereferences to its [`Requester`].
pub(super) struct CallState {
    requester: Requester,
    pub method: &'static Method,
    /// Holds the concurrency slot, and charges the principal's rate limits.
    pub limit_guard: Option<LimitGuard>,
    /// The address under which the client reached this router.
    pub authority: Option<Authority>,
    /// The client's token, unless the call is long-lived.
    pub authorization: Option<HeaderValue>,
    /// The client's certificate, if the method needs no credential. A login uses it to decide
    /// whether authentication is off for this client.
    pub certificate: Option<CertIdentity>,
    deadline: Instant,
    /// The client's own deadline, if it sent one. Unlike `deadline`, it has no default and no
    /// maximum.
    pub expiry: Option<Instant>,
    pub protocol: Protocol,
    /// True if the client sent etcd's `hasleader` header, which makes a call fail while the cluster
    /// has no leader. Ranges have separate leaders, so the router's readiness probe decides that.
    requires_leader: bool,
    /// Set once the duration of a long-lived call depends on clients, so that it does not count as
    /// latency. Shared with [`RequestContext::waits_for_clients`].
    waits_for_clients: Option<Arc<AtomicBool>>,
    /// See [`Self::keep_stream_memory`].
    memory: Mutex<Vec<Reservation>>,
    /// The bytes read from the stores, less those sent to the client.
    unsent_bytes: AtomicIsize,
    /// The highest revision in the response headers on this connection. Shared with
    /// [`ConnState::seen_revision`].
    seen_revision: Arc<AtomicU64>,
}

impl Drop for CallState {
    /// Charges the rate limits for the bytes that the call read but did not send, because it only
    /// compared, counted or filtered them. This applies even if the call has failed.
    fn drop(&mut self) {
        let unsent = *self.unsent_bytes.get_mut();
        self.requester.charge_read(unsent.max(0).cast_unsigned());
    }
}

impl Deref for CallState {
    type Target = Requester;

    fn deref(&self) -> &Requester {
        &self.requester
    }
}

impl CallState {
    /// Takes over the principal and the concurrency slot of an admitted request.
    pub(super) fn new(
        ctx: &mut RequestContext<'_>,
        conn_state: &ConnState,
        method: &'static Method,
        protocol: Protocol,
        timeout: Option<Duration>,
    ) -> Arc<Self> {
        ctx.waits_for_clients = method
            .is_long_lived()
            .then(|| Arc::new(method.is_stream().into()));
        let has_leader = ctx.head.headers.get("hasleader");
        let host = || ctx.head.headers.get("host")?.as_bytes().try_into().ok();
        let authorization = ctx.head.headers.get(AUTHORIZATION);
        let identity = conn_state.identity.as_ref();

        // A serializable read must not be older than a response that the client has seen. On a new
        // connection, that could be any earlier response of this router, so start at the highest
        // revision that the router knows.
        let seen_revision = conn_state.seen_revision.clone();
        if seen_revision.load(Ordering::Relaxed) == 0 {
            seen_revision.fetch_max(ctx.service.sender.known_revision().0, Ordering::Relaxed);
        }

        Arc::new(Self {
            requester: Requester {
                grpc_path: Some(method.path),
                ..ctx.requester.clone()
            },
            method,
            authority: ctx.head.uri.authority().cloned().or_else(host),
            authorization: authorization.filter(|_| !method.is_long_lived()).cloned(),
            certificate: identity.filter(|_| method.kind == Kind::Public).cloned(),
            limit_guard: ctx.limit_guard.take(),
            deadline: ctx.started + timeout.unwrap_or(DEFAULT_DEADLINE).min(MAX_DEADLINE),
            expiry: timeout.and_then(|timeout| ctx.started.checked_add(timeout)),
            protocol,
            requires_leader: has_leader.is_some_and(|value| value == "true"),
            waits_for_clients: ctx.waits_for_clients.clone(),
            memory: Mutex::default(),
            unsent_bytes: AtomicIsize::new(0),
            seen_revision,
        })
    }

    pub(super) fn requester(&self) -> &Requester {
        &self.requester
    }

    pub(super) fn sender(&self) -> &TxnSender {
        &self.service.sender
    }

    /// Returns the deadline for an operation that starts now. In a stream or a call that waits for
    /// a lock, each operation gets the default timeout.
    pub(super) fn deadline(&self) -> Instant {
        if self.method.is_long_lived() {
            clock::now() + DEFAULT_DEADLINE
        } else {
            self.deadline
        }
    }

    /// Returns the deadline for the next store call of a read. As in etcd, only the client limits
    /// the duration of the whole read.
    pub(super) fn read_deadline(&self) -> Instant {
        match self.expiry {
            Some(expiry) if !self.method.is_long_lived() => expiry.min(clock::now() + MAX_DEADLINE),
            _ => clock::now() + DEFAULT_DEADLINE,
        }
    }

    /// Returns the time until which a read may wait for memory.
    pub(super) fn memory_deadline(&self) -> Instant {
        self.expiry
            .unwrap_or_else(|| clock::now() + MAX_MEMORY_WAIT)
    }

    /// Returns the highest revision in the headers on this call's connection.
    pub(super) fn seen_revision(&self) -> Revision {
        Revision(self.seen_revision.load(Ordering::Relaxed))
    }

    /// Returns the header of a response at `revision`.
    pub(super) fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        self.seen_revision.fetch_max(revision.0, Ordering::Relaxed);
        let membership = &self.service.membership;
        Some(ResponseHeader {
            cluster_id: membership.placement.cluster_id().0,
            member_id: membership.member_id(),
            revision: revision.0.cast_signed(),
            raft_term: RAFT_TERM,
        })
    }

    /// Records that the call waits for another client, which must not count as latency. Releases
    /// its concurrency slot, which the holder of a lock may need to unlock it.
    pub(super) fn mark_waiting(&self) {
        if let Some(limit_guard) = &self.limit_guard {
            limit_guard.release_slot();
        }
        if let Some(waits) = &self.waits_for_clients {
            waits.store(true, Ordering::Relaxed);
        }
    }

    /// Fails if the client requires a leader and the readiness probe fails.
    pub(super) fn check_leader(&self) -> Result<(), Status> {
        let data_path = &self.service.membership.data_path;
        if self.requires_leader && self.lacks_leader(&data_path.borrow()) {
            Err(status::no_leader())
        } else {
            Ok(())
        }
    }

    /// Waits until [`Self::check_leader`] would fail. As in etcd, this ends only streams: any other
    /// call may already have been applied.
    pub(super) async fn leader_lost(&self) {
        if !self.requires_leader || !self.method.is_stream() {
            return std::future::pending().await;
        }
        // The channel stays open, because this call keeps its sender alive.
        let mut changes = self.service.membership.data_path.subscribe();
        let _ = changes.wait_for(|path| self.lacks_leader(path)).await;
    }

    fn lacks_leader(&self, data_path: &DataPath) -> bool {
        match self.method.op {
            // Leases keep expiring as long as the sequencer works, even if user ranges are down.
            // Their clients must then be able to renew them, so only the sequencer counts here.
            RequestOp::Lease => data_path.sequencer == Verdict::Failing,
            _ => data_path.is_failing(),
        }
    }

    /// Fails if the principal would no longer be admitted.
    pub(super) fn check_credential(&self) -> Result<(), Status> {
        // If the login of a client with a password is no longer valid, it can log in again for a
        // new stream. But Go clients resume their watches only after `Unavailable`, so return that
        // instead of `Unauthenticated`.
        let may_log_in = self.method.is_stream() && self.principal.credential().is_none();
        self.revalidate()
            .inspect_err(|problem| self.service.record_rejection(problem))
            .map_err(|problem| match problem.code {
                ProblemCode::Unauthenticated if may_log_in => Status::unavailable(problem.detail),
                _ => status::not_admitted(problem),
            })
    }

    /// Charges one message of a stream as a request. Waits while the principal is over its rate,
    /// because an error would end all the watches or keep-alives on the stream.
    pub(super) async fn throttle(&self) {
        let charge = LimitGuard::charge_request;
        self.meter.add_requests(1);
        while let Some(Err(exceeded)) = self.limit_guard.as_ref().map(charge) {
            // Check at least once a second, because the limit may be raised during a long wait.
            let delay = exceeded.retry_after.min(Duration::from_secs(1));
            self.meter.add_throttled(delay);
            clock::sleep(delay.max(Duration::from_millis(1))).await;
        }
    }

    /// Charges bytes received or sent to the principal's rate limits.
    pub(super) fn charge_bytes(&self, bytes: usize) {
        if let Some(limit_guard) = &self.limit_guard {
            limit_guard.charge_bytes(bytes);
        }
    }

    /// Records bytes read from the stores. They are charged once, whether or not they are sent.
    pub(super) fn record_read(&self, bytes: usize) {
        self.unsent_bytes
            .fetch_add(bytes.cast_signed(), Ordering::Relaxed);
    }

    /// Charges bytes of a response.
    pub(super) fn charge_sent(&self, bytes: usize) {
        self.unsent_bytes
            .fetch_sub(bytes.cast_signed(), Ordering::Relaxed);
        self.charge_bytes(bytes);
    }

    /// Charges and counts the bytes of a request.
    pub(super) fn record_received(&self, bytes: usize) {
        self.charge_bytes(bytes);
        self.count_received(self.method.op, bytes);
    }

    /// Reserves memory for an open stream. A quarter of that pool is left for lease keep-alives.
    pub(super) fn reserve_stream_memory(&self, bytes: usize) -> Result<Reservation, Status> {
        let pool = self.share(&self.service.memory.streams);
        let quarters_left = match self.method.op {
            RequestOp::Lease => 0,
            _ => 1,
        };
        memory::reserve_leaving(&pool, bytes, quarters_left).map_err(|problem| self.reject(problem))
    }

    /// Like [`Self::reserve_stream_memory`], until the call ends. Up to [`SMALL_BYTES`] are free.
    pub(super) fn keep_stream_memory(&self, bytes: usize) -> Result<(), Status> {
        if bytes > SMALL_BYTES {
            self.memory.lock().push(self.reserve_stream_memory(bytes)?);
        }
        Ok(())
    }

    /// Waits for the memory to decode a request. Up to [`SMALL_BYTES`] are free.
    pub(super) async fn reserve_decoding(
        &self,
        bytes: usize,
    ) -> Result<Option<Reservation>, Status> {
        if bytes <= SMALL_BYTES {
            return Ok(None);
        }
        let pools = &self.service.memory;
        if bytes > pools.responses.limit() {
            let detail = "the decoded request can never fit in the router's memory: divide it, or \
                raise limits.max_body_bytes_in_flight";
            return Err(Problem::new(ProblemCode::ValueTooLarge, detail).into());
        }
        let pool = self.share(&pools.decoding);
        let reserved = pools.wait(self.deadline(), memory::reserve_capped(&pool, bytes));
        reserved.await.map(Some).map_err(|it| self.reject(it))
    }

    /// Returns the memory that a response needs for `rows` with `bytes` of keys and values.
    pub(super) fn response_bytes(&self, rows: usize, bytes: usize) -> usize {
        let decoded = bytes + rows * ROW_OVERHEAD_BYTES;
        match self.protocol {
            Protocol::Grpc => decoded,
            Protocol::Json => decoded * gateway::EXPANSION + rows * gateway::OBJECT_BYTES,
        }
    }

    /// Waits for response memory if the lack of it caused `error`, and otherwise returns `error`.
    /// The caller must hold no rows and no locks, and then repeats what has failed.
    pub(super) async fn wait_for_memory(
        &self,
        error: Status,
        deadline: Instant,
    ) -> Result<(), Status> {
        if error.code() != Code::ResourceExhausted {
            return Err(error);
        }
        match self.response_memory.wait_if_refused(deadline).await {
            Ok(true) => self.check_credential(),
            Ok(false) => Err(error),
            Err(problem) => Err(self.reject(problem)),
        }
    }

    /// Releases the memory of a read that is only one step of a long-lived call.
    pub(super) fn end_read(&self) {
        if self.method.is_long_lived() {
            self.response_memory.shrink_to(0);
        }
    }

    /// Waits for one of the slots that limit concurrent scans. It does not reject the call at once,
    /// because etcd's clients do not retry a rejection.
    pub(super) async fn scan_slot(&self) -> Result<Reservation, Status> {
        let slots = self.share(&self.service.etcd_scans);
        let slot = clock::timeout_at(self.read_deadline(), slots.reserve_when_available(1)).await;
        slot.map_err(|_| self.too_many_scans().into())
    }

    /// Converts `problem`, and counts it if the memory budget or a rate limit caused it.
    pub(super) fn reject(&self, problem: Problem) -> Status {
        self.service.record_rejection(&problem);
        problem.into()
    }
}
