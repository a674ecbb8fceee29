//! The router's HTTP API: request dispatch and response assembly.
//!
//! [`HttpService::serve`] assigns a request ID, selects the resource by the raw path, and turns the
//! handler's result or [`Problem`] into a response. Each resource has its own module, such as
//! [`v1::kv`], [`v1::scan`], [`v1::export`], [`v1::watch`] and [`health`]. [`compat`] serves the
//! compatibility routes of Holdfast's predecessors, and [`grpc`] the etcd v3 API.

mod authorization;
pub(crate) mod codec;
mod compat;
pub mod fuzzing;
mod grpc;
mod health;
mod openapi;
mod problem;
mod resource;
pub(crate) mod transport;
pub(crate) mod v1;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::IdempotencyKey;
use holdfast_common::security::acl::Principal;
use holdfast_common::security::budget::{Budget, Reservation};
use holdfast_common::security::fair_share::PrincipalId;
use http::header::{CONNECTION, CONTENT_LENGTH, EXPECT, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use http::request::Parts;
use http::{Method, Response, Version};
use tokio_util::sync::CancellationToken;

use self::authorization::AccessGrant;
use self::codec::request_id::{RequestId, RequestIdGenerator, X_REQUEST_ID};
use self::problem::{Problem, ProblemCode};
use self::resource::Resource;
pub(crate) use self::transport::body::BodyReadLimits;
use self::transport::body::{Body, ReceivedBody, SMALL_BYTES};
use self::transport::incoming_body::IncomingBody;
use self::transport::timeout_io::ConnState;
pub(crate) use self::transport::timeout_io::ConnTimeouts;
use self::v1::page_size::ForegroundLoad;
use crate::auth::authorizer::Authorizer;
use crate::auth::conn_quota::ConnQuota;
use crate::auth::quota::QuotaGuard;
use crate::diagnostics::{Recording, timeline};
use crate::dispatch::sender::RequestSender;
use crate::kv::count::RemainingCountCache;
use crate::membership::Membership;
use crate::metrics::{
    RejectionReason, RenderMetrics, RequestMetricsGuard, RequestOp, RouterMetrics,
};
use crate::routing::directory::RoutingTable;
use crate::txn::MAX_IN_FLIGHT_TXNS;
use crate::watch::Feeds;

/// Maximum size in bytes of a request line plus headers; larger ones get a 431. A percent-encoded
/// key can take 3 x 4 KiB, a scan's bounds twice that, and its cursor as much again.
const MAX_HEAD_BYTES: usize = 64 * 1024;

/// Maximum number of in-flight operations of all tenants. It equals a store's request limit per
/// connection, and each tenant gets only a share, so no tenant can exhaust that limit.
const MAX_IN_FLIGHT_OPS: usize = 65_536;

/// Reason why a connection ended early. Used only for logging.
type ConnError = Box<dyn std::error::Error + Send + Sync>;

/// Limits on the work and memory that requests can use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestLimits {
    /// Limits for reading a request body.
    pub read: BodyReadLimits,
    /// Maximum bytes of bodies in memory across all requests.
    pub body_bytes: usize,
    /// Maximum number of concurrent scans.
    pub scans: usize,
    /// Maximum number of concurrent watches.
    pub watches: usize,
    /// Interval of watch keepalives.
    pub keepalive_interval: Duration,
    /// Maximum number of connections.
    pub connections: usize,
    /// Maximum number of connections per principal.
    pub principal_connections: usize,
    /// Time, in milliseconds, for which idempotency keys are remembered.
    pub idempotency_window_ms: u64,
}

/// State shared by all requests on one worker.
pub(crate) struct HttpService {
    sender: RequestSender,
    routing: Arc<RoutingTable>,
    metrics: Arc<RouterMetrics>,
    render_metrics: RenderMetrics,
    authorizer: Arc<Authorizer>,
    conn_quota: Arc<ConnQuota>,
    request_ids: RequestIdGenerator,
    read_limits: BodyReadLimits,
    /// Memory for request and response bodies. The router rejects a request that does not fit
    /// instead of queuing it. Only watches and other gRPC response streams wait for memory.
    budget: Budget,
    operations: Budget,
    txns: Budget,
    scans: Budget,
    remaining_counts: Arc<RemainingCountCache>,
    foreground_load: Arc<ForegroundLoad>,
    exports: Budget,
    watches: Budget,
    feeds: Feeds,
    keepalive_interval: Duration,
    idempotency_window_ms: u64,
    shutdown: CancellationToken,
    membership: Arc<Membership>,
}

/// State of one in-flight request.
pub(crate) struct RequestContext<'a> {
    service: &'a Arc<HttpService>,
    head: Parts,
    body: RequestBody,
    id: RequestId,
    started: Instant,
    metrics_guard: RequestMetricsGuard<'a>,
    /// `None` if the request can be neither traced nor logged as slow.
    recording: Option<Recording>,
    /// The authenticated principal; `Anonymous` until the request is admitted.
    principal: Principal,
    quota_guard: Option<QuotaGuard>,
    remote_addr: SocketAddr,
    /// Close the connection after the response.
    close_connection: bool,
}

/// Read state of a request body.
enum RequestBody {
    Unread(IncomingBody),
    Read,
    /// The body was too large, too slow or malformed.
    Failed,
}

/// Removes the body of a `HEAD` response but keeps its `Content-Length`. HTTP/1 connections do this
/// themselves; HTTP/2 connections do not.
fn strip_body(response: &mut Response<Body>) {
    let body = std::mem::replace(response.body_mut(), Body::Empty);
    if let Some(length) = body.known_len().filter(|length| *length > 0) {
        let headers = response.headers_mut();
        headers.entry(CONTENT_LENGTH).or_insert(length.into());
    }
}

impl HttpService {
    /// Creates the service.
    pub(crate) fn new(
        sender: RequestSender,
        routing: Arc<RoutingTable>,
        metrics: Arc<RouterMetrics>,
        render_metrics: RenderMetrics,
        authorizer: Arc<Authorizer>,
        limits: RequestLimits,
        membership: Arc<Membership>,
    ) -> Self {
        Self {
            feeds: Feeds::new(sender.clone_handle()),
            sender,
            routing,
            metrics,
            render_metrics,
            authorizer,
            conn_quota: ConnQuota::new(limits.connections, limits.principal_connections),
            request_ids: RequestIdGenerator::new(),
            read_limits: limits.read,
            budget: Budget::new(limits.body_bytes),
            operations: Budget::new(MAX_IN_FLIGHT_OPS),
            txns: Budget::new(MAX_IN_FLIGHT_TXNS as usize),
            scans: Budget::new(limits.scans),
            remaining_counts: Arc::default(),
            foreground_load: Arc::new(ForegroundLoad::new(clock::now())),
            exports: Budget::new(v1::export::MAX_CONCURRENT),
            watches: Budget::new(limits.watches),
            keepalive_interval: limits.keepalive_interval,
            idempotency_window_ms: limits.idempotency_window_ms,
            shutdown: membership.shutdown.clone(),
            membership,
        }
    }

    /// Returns the service for worker number `worker`. Limits are shared across all workers.
    pub(crate) fn for_worker(&self, worker: usize) -> Self {
        let sender = self.sender.for_worker(worker);
        Self {
            feeds: Feeds::new(sender.clone_handle()),
            sender,
            routing: self.routing.clone(),
            metrics: self.metrics.clone(),
            render_metrics: self.render_metrics.clone(),
            authorizer: self.authorizer.clone(),
            conn_quota: self.conn_quota.clone(),
            request_ids: RequestIdGenerator::new(),
            read_limits: self.read_limits,
            budget: self.budget.clone(),
            operations: self.operations.clone(),
            txns: self.txns.clone(),
            scans: self.scans.clone(),
            remaining_counts: self.remaining_counts.clone(),
            foreground_load: self.foreground_load.clone(),
            exports: self.exports.clone(),
            watches: self.watches.clone(),
            keepalive_interval: self.keepalive_interval,
            idempotency_window_ms: self.idempotency_window_ms,
            shutdown: self.shutdown.clone(),
            membership: self.membership.clone(),
        }
    }

    /// Counts `problem` as a rejection if the memory budget or a quota caused it.
    fn record_rejection(&self, problem: &Problem) {
        if *problem == Problem::memory_exhausted() {
            self.metrics.record_rejection(RejectionReason::Memory);
        } else if problem.code == ProblemCode::LimitExceeded {
            self.metrics.record_rejection(RejectionReason::Quota);
        }
    }

    /// Reserves one of the principal's slots for concurrent scans.
    fn reserve_scan(&self, principal: PrincipalId) -> Result<Reservation, Problem> {
        self.scans.share(principal).reserve(1).ok_or_else(|| {
            self.metrics.record_rejection(RejectionReason::Scans);
            let detail = "too many concurrent scans (limits.max_scans); retry later";
            Problem::new(ProblemCode::Overloaded, detail)
        })
    }

    /// Charges in-flight work to a tenant. Other principals are not charged, because a lower layer
    /// enforces the overall limit.
    fn reserve_in_flight(
        &self,
        principal: PrincipalId,
        budget: &Budget,
        amount: usize,
    ) -> Result<Option<Reservation>, Problem> {
        if !principal.is_tenant() {
            return Ok(None);
        }
        budget
            .share(principal)
            .reserve(amount)
            .map(Some)
            .ok_or_else(|| {
                self.metrics.record_rejection(RejectionReason::InFlight);
                let detail = "the credential has used its share of in-flight requests; retry later";
                Problem::new(ProblemCode::Overloaded, detail)
            })
    }

    /// Reserves one of the principal's slots for concurrent watches.
    fn reserve_watch(&self, principal: PrincipalId) -> Result<Reservation, Problem> {
        self.watches.share(principal).reserve(1).ok_or_else(|| {
            self.metrics.record_rejection(RejectionReason::Watches);
            let detail =
                "too many concurrent watches on this router (limits.max_watches); retry later";
            Problem::new(ProblemCode::Overloaded, detail)
        })
    }

    /// Serves a request that arrived at `started`. Not an `async fn`, whose future would store the
    /// arguments twice; there is one such future per in-flight request.
    fn serve<'a>(
        self: &'a Arc<Self>,
        head: Parts,
        body: Option<IncomingBody>,
        conn_state: &'a Arc<ConnState>,
        started: Instant,
    ) -> impl Future<Output = Response<Body>> + use<'a> {
        let response_guard = conn_state.begin_request();
        let mut ctx = RequestContext {
            service: self,
            id: self.request_ids.id_for(&head.headers),
            recording: self.membership.diagnostics.begin(&head.headers, started),
            head,
            body: body.map_or(RequestBody::Read, RequestBody::Unread),
            started,
            metrics_guard: self.metrics.track_request(started),
            principal: Principal::Anonymous,
            quota_guard: None,
            remote_addr: conn_state.client().addr,
            close_connection: false,
        };
        async move {
            let timeline = ctx.recording.as_ref().map(Recording::timeline);
            let result = timeline::scope(timeline, ctx.dispatch(conn_state)).await;
            ctx.drain_small_body().await;
            // A short response counts as written immediately. With a long one, the request stays in
            // flight until it is written.
            ctx.finish(result, conn_state)
                .map(|body| body.with_guard(response_guard))
        }
    }
}

impl Drop for RequestContext<'_> {
    fn drop(&mut self) {
        // Also record a request whose client has disconnected, because these are often the slowest.
        self.end_recording();
    }
}

impl RequestContext<'_> {
    async fn dispatch(&mut self, conn_state: &Arc<ConnState>) -> Result<Response<Body>, Problem> {
        let resource = Resource::from_path(self.head.uri.path());
        if matches!(resource, Resource::Unknown)
            && let Some(protocol) = grpc::Protocol::of(&self.head)
        {
            return Ok(Box::pin(grpc::handle(self, conn_state, protocol)).await);
        }
        if self.head.method == Method::OPTIONS {
            return resource.options();
        }
        self.metrics_guard.op = resource.op(&self.head.method);
        self.check_origin()?;
        if !resource.is_public() {
            self.admit(conn_state).await?;
        }
        self.check_host()?;
        // Conditional headers apply only to a single key. Batches and transactions carry their
        // conditions in the body.
        if !self.head.method.is_safe() && !matches!(resource, Resource::Key(_)) {
            v1::kv::reject_headers(&self.head.headers, &[IF_MATCH, IF_NONE_MATCH])?;
        }
        if matches!(resource, Resource::Key(_) | Resource::Batch | Resource::Txn) {
            self.service.foreground_load.record_request(self.started);
        }
        let operations = match resource {
            Resource::Batch => v1::batch::CONCURRENCY,
            _ => 1,
        };
        let _in_flight = self.reserve_in_flight(&self.service.operations, operations)?;
        // The other async handlers are boxed to keep the future of single-key requests small.
        match resource {
            Resource::Key(key_offset) => v1::kv::handle(self, key_offset).await,
            Resource::Explain(key_offset) => Box::pin(v1::explain::handle(self, key_offset)).await,
            Resource::History(key_offset) => Box::pin(v1::history::handle(self, key_offset)).await,
            Resource::Revision => Box::pin(v1::revision::handle(self)).await,
            Resource::Hold => Box::pin(v1::holds::handle(self)).await,
            Resource::Keys => Box::pin(v1::scan::handle(self)).await,
            Resource::Export => Box::pin(v1::export::handle(self)).await,
            Resource::Batch => Box::pin(v1::batch::handle(self)).await,
            Resource::Ingest => Box::pin(v1::ingest::handle(self)).await,
            Resource::Txn => Box::pin(v1::txn::handle(self)).await,
            Resource::Leases(route) => Box::pin(v1::leases::handle(self, route)).await,
            Resource::Watch => Box::pin(v1::watch::handle(self)).await,
            Resource::Health => health::health(self),
            Resource::Ready => health::ready(self),
            Resource::Version => health::version(self),
            Resource::Metrics => health::metrics(self),
            Resource::OpenApi => openapi::handle(self),
            Resource::Compat(route) => Box::pin(compat::handle(self, route)).await,
            Resource::Unknown => Err(Problem::unknown_path()),
        }
    }

    /// Builds the response from the handler's result, records metrics, and decides whether to close
    /// the connection.
    fn finish(
        mut self,
        result: Result<Response<Body>, Problem>,
        conn_state: &ConnState,
    ) -> Response<Body> {
        let mut response = result.unwrap_or_else(|problem| {
            self.service.record_rejection(&problem);
            problem.into_response(&self.id)
        });
        // In HTTP/2, a stream can end early without affecting the others on its connection.
        let is_http1 = self.head.version < Version::HTTP_2;
        let has_unread_body = is_http1 && !matches!(self.body, RequestBody::Read);
        if has_unread_body {
            conn_state.mark_unread_body();
        }
        if self.close_connection {
            conn_state.request_close();
        }
        let status = response.status();
        let headers = response.headers_mut();
        if has_unread_body || (self.close_connection && is_http1) {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        self.metrics_guard.finish(status);
        self.end_recording();
        let id = std::mem::replace(&mut self.id, RequestId::from_static("0"));
        headers.insert(X_REQUEST_ID, id.into_header());
        if self.head.method == Method::HEAD && !is_http1 {
            strip_body(&mut response);
        }
        let bytes = response.body().known_len().unwrap_or(0);
        self.service
            .metrics
            .record_response_bytes(self.metrics_guard.op, bytes);
        match self.quota_guard.take() {
            Some(quota_guard) => response.map(|body| body.with_quota(quota_guard)),
            None => response,
        }
    }

    /// Passes the request to the slow-request log and the trace exporter, at most once.
    fn end_recording(&mut self) {
        if let Some(recording) = self.recording.take() {
            let (op, status) = (self.metrics_guard.op, self.metrics_guard.status);
            let diagnostics = &self.service.membership.diagnostics;
            diagnostics.end(recording, self.id.as_str(), &self.principal, op, status);
        }
    }

    /// Returns the request's idempotency key, if it has one, in its principal's namespace.
    fn idempotency_key(&self) -> Result<Option<IdempotencyKey>, Problem> {
        let key =
            codec::idempotency::parse(&self.head.headers, self.service.idempotency_window_ms)?;
        Ok(key.map(|key| IdempotencyKey {
            bytes: self.principal.id().scope(&key.bytes),
            ..key
        }))
    }

    /// Returns the principal's share of a resource.
    fn share(&self, budget: &Budget) -> Budget {
        budget.share(self.principal.id())
    }

    /// Returns the principal's share of the memory for bodies.
    fn memory(&self) -> Budget {
        self.share(&self.service.budget)
    }

    fn reserve_scan(&self) -> Result<Reservation, Problem> {
        self.service.reserve_scan(self.principal.id())
    }

    fn reserve_in_flight(
        &self,
        budget: &Budget,
        amount: usize,
    ) -> Result<Option<Reservation>, Problem> {
        self.service
            .reserve_in_flight(self.principal.id(), budget, amount)
    }

    /// Reads and discards a small body that the handler did not need, so that the connection can be
    /// reused. A large body is not worth reading, and one held back by `Expect: 100-continue` never
    /// arrives.
    async fn drain_small_body(&mut self) {
        if let RequestBody::Unread(body) = &mut self.body
            && body
                .declared_len
                .is_some_and(|bytes| bytes <= SMALL_BYTES as u64)
            && !self.head.headers.contains_key(EXPECT)
            && transport::body::read(body, self.service.read_limits, &self.service.budget)
                .await
                .is_ok()
        {
            self.body = RequestBody::Read;
        }
    }

    /// Reads the request body, limited to the maximum value size.
    async fn read_body(&mut self, op: RequestOp) -> Result<ReceivedBody, Problem> {
        self.read_body_with_limits(op, self.service.read_limits)
            .await
    }

    /// Reads the request body within `limits`.
    async fn read_body_with_limits(
        &mut self,
        op: RequestOp,
        limits: BodyReadLimits,
    ) -> Result<ReceivedBody, Problem> {
        let memory = self.memory();
        match &mut self.body {
            RequestBody::Read | RequestBody::Failed => Ok(ReceivedBody::empty()),
            RequestBody::Unread(body) => {
                let received = transport::body::read(body, limits, &memory).await;
                self.body = if received.is_ok() {
                    RequestBody::Read
                } else {
                    RequestBody::Failed
                };
                let received = received?;
                self.service
                    .metrics
                    .record_request_bytes(op, received.bytes.len());
                if let Some(quota_guard) = &self.quota_guard {
                    quota_guard.charge_bytes(received.bytes.len());
                }
                // The credential may have been revoked while the body was arriving.
                AccessGrant::for_request(self).revalidate()?;
                Ok(received)
            }
        }
    }
}
