//! The HTTP side: from a parsed request to its answer.
//!
//! [`Front::serve`] names the request, finds the resource by its raw path, and turns whatever the resource says, answer or
//! [`Problem`], into a response. One file a resource: [`v1::kv`], [`v1::scan`], [`v1::export`], [`v1::watch`], [`health`]; and
//! [`compat`], the routes of the systems that this one grew out of.

mod authorization;
pub(crate) mod codec;
mod compat;
pub mod fuzzing;
mod health;
pub(crate) mod memory_budget;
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
use holdfast_common::proto::kv::Once;
use holdfast_common::rpc::server::MAX_STREAMS;
use holdfast_common::security::acl::Principal;
use holdfast_common::security::csrf;
use http::header::{CONNECTION, CONTENT_LENGTH, EXPECT, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use http::request::Parts;
use http::{Method, Response, Version};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use self::authorization::Leave;
use self::codec::request_id::{RequestId, RequestIds, X_REQUEST_ID};
use self::memory_budget::Budget;
use self::problem::{Code, Problem};
use self::resource::Resource;
pub(crate) use self::transport::body::ReadLimits;
use self::transport::body::{Body, Received, SMALL_BYTES};
use self::transport::incoming_body::Upload;
use self::transport::timeout_io::Activity;
pub(crate) use self::transport::timeout_io::Patience;
use self::v1::page_size::Company;
use crate::RenderMetrics;
use crate::auth::authorizer::Gate;
use crate::auth::conn_quota::Places;
use crate::auth::quota::Spending;
use crate::dispatch::sender::Sender;
use crate::metrics::{Metrics, Op, Rejection, Underway};
use crate::routing::directory::Directory;

/// Most bytes of a request's line and headers; more is answered with 431. A key may take three times 4 KiB, the bounds of a
/// scan twice that and its cursor as much again.
const MAX_HEAD_BYTES: usize = 64 * 1024;

/// Why a connection has ended early: for the log alone.
type Ended = Box<dyn std::error::Error + Send + Sync>;

/// Bounds on what clients may make the router do and hold.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// On reading a request's body.
    pub read: ReadLimits,
    /// Most bytes of bodies in memory, over all requests.
    pub body_bytes: usize,
    /// Most scans at a time.
    pub scans: usize,
    /// Most watches at a time.
    pub watches: usize,
    /// How often those give a sign of life, and stores do to them.
    pub pulse: Duration,
    /// Most connections of one principal.
    pub principal_connections: usize,
    /// How long clients' names for writes are remembered, milliseconds.
    pub idempotency_window_ms: u64,
}

/// What the requests of a worker share.
pub(crate) struct Front {
    sender: Sender,
    directory: Arc<Directory>,
    metrics: Arc<Metrics>,
    render_metrics: RenderMetrics,
    gate: Arc<Gate>,
    places: Arc<Places>,
    request_ids: RequestIds,
    read_limits: ReadLimits,
    budget: Budget,
    scans: Arc<Semaphore>,
    company: Arc<Company>,
    exports: Arc<Semaphore>,
    watches: Arc<Semaphore>,
    /// Streams by which stores tell them what changes: all may come by one connection.
    feeds: Arc<Semaphore>,
    pulse: Duration,
    idempotency_window_ms: u64,
    shutdown: CancellationToken,
}

/// A request while it is served.
pub(crate) struct Exchange<'a> {
    front: &'a Arc<Front>,
    head: Parts,
    body: RequestBody,
    id: RequestId,
    started: Instant,
    underway: Underway<'a>,
    /// Who makes it, once that is known.
    principal: Principal,
    spending: Option<Spending>,
    from: SocketAddr,
    /// The connection is to end with the answer.
    is_last: bool,
}

/// A request's body, until it is read.
enum RequestBody {
    Unread(Upload),
    Read,
    /// It was too large, too slow or malformed.
    Failed,
}

/// Leaves the body out and its length in: for `HEAD`, where connections of HTTP/1 do so by themselves and those of HTTP/2 don't.
fn leave_body_out(response: &mut Response<Body>) {
    let body = std::mem::replace(response.body_mut(), Body::Empty);
    if let Some(length) = body.known_len().filter(|length| *length > 0) {
        let headers = response.headers_mut();
        headers.entry(CONTENT_LENGTH).or_insert(length.into());
    }
}

impl Front {
    /// Serves with what `sender` and `directory` know. Not ready any more once `shutdown` has begun.
    pub(crate) fn new(
        sender: Sender,
        directory: Arc<Directory>,
        metrics: Arc<Metrics>,
        render_metrics: RenderMetrics,
        gate: Arc<Gate>,
        bounds: Bounds,
        shutdown: CancellationToken,
    ) -> Self {
        Self {
            sender,
            directory,
            metrics,
            render_metrics,
            gate,
            places: Places::new(bounds.principal_connections),
            request_ids: RequestIds::new(),
            read_limits: bounds.read,
            budget: Budget::new(bounds.body_bytes),
            scans: Arc::new(Semaphore::new(bounds.scans)),
            company: Arc::new(Company::new(clock::now())),
            exports: Arc::new(Semaphore::new(v1::export::MOST)),
            watches: Arc::new(Semaphore::new(bounds.watches)),
            feeds: Arc::new(Semaphore::new(MAX_STREAMS)),
            pulse: bounds.pulse,
            idempotency_window_ms: bounds.idempotency_window_ms,
            shutdown,
        }
    }

    /// The same for the worker with this number. What is bounded is bounded over all workers.
    pub(crate) fn of(&self, worker: usize) -> Self {
        Self {
            sender: self.sender.of(worker),
            directory: self.directory.clone(),
            metrics: self.metrics.clone(),
            render_metrics: self.render_metrics.clone(),
            gate: self.gate.clone(),
            places: self.places.clone(),
            request_ids: RequestIds::new(),
            read_limits: self.read_limits,
            budget: self.budget.clone(),
            scans: self.scans.clone(),
            company: self.company.clone(),
            exports: self.exports.clone(),
            watches: self.watches.clone(),
            feeds: self.feeds.clone(),
            pulse: self.pulse,
            idempotency_window_ms: self.idempotency_window_ms,
            shutdown: self.shutdown.clone(),
        }
    }

    /// Counts a request that was turned away because bodies take all the memory that they may.
    fn note_rejection(&self, problem: &Problem) {
        if problem.code == Code::Overloaded {
            self.metrics.rejected(Rejection::Memory);
        }
    }

    /// Answers a request that came at `started`. Not an `async fn`, which would carry its arguments twice: there is one of these for each request under way.
    fn serve<'a>(
        self: &'a Arc<Self>,
        head: Parts,
        body: Option<Upload>,
        activity: &'a Arc<Activity>,
        started: Instant,
    ) -> impl Future<Output = Response<Body>> + use<'a> {
        let answering = activity.begin();
        let mut exchange = Exchange {
            front: self,
            id: self.request_ids.name(&head.headers),
            head,
            body: body.map_or(RequestBody::Read, RequestBody::Unread),
            started,
            underway: self.metrics.begin(started),
            principal: Principal::Anyone,
            spending: None,
            from: activity.caller().addr,
            is_last: false,
        };
        async move {
            let answer = exchange.dispatch(activity).await;
            exchange.drop_small_body().await;
            // A short answer is as good as written; with a long one the request lasts until it is.
            exchange
                .conclude(answer, activity)
                .map(|body| body.keeping(answering))
        }
    }
}

impl Exchange<'_> {
    async fn dispatch(&mut self, activity: &Activity) -> Result<Response<Body>, Problem> {
        let resource = Resource::at(self.head.uri.path());
        if self.head.method == Method::OPTIONS {
            return resource.options();
        }
        if !self.head.method.is_safe() && csrf::is_foreign(&self.head.headers, &self.head.uri) {
            let why = "this request comes from a page of another site";
            return Err(Problem::new(Code::Forbidden, why));
        }
        if !resource.is_public() {
            self.admit(activity).await?;
        }
        if self.front.gate.is_misnamed(&self.head.headers, &self.head.uri) {
            return Err(Problem::new(Code::Forbidden, csrf::misnamed("advertise")));
        }
        self.underway.op = resource.op(&self.head.method);
        // Headers state conditions on one key alone; bodies have their own.
        if !self.head.method.is_safe() && !matches!(resource, Resource::Key(_)) {
            v1::kv::refuse_headers(&self.head.headers, &[IF_MATCH, IF_NONE_MATCH])?;
        }
        if matches!(resource, Resource::Key(_) | Resource::Batch | Resource::Txn) {
            self.front.company.note(self.started);
        }
        // What else waits has a place of its own, so that requests for one key need not carry it.
        match resource {
            Resource::Key(at) => v1::kv::answer(self, at).await,
            Resource::Explain(at) => Box::pin(v1::explain::answer(self, at)).await,
            Resource::Keys => Box::pin(v1::scan::answer(self)).await,
            Resource::Export => Box::pin(v1::export::answer(self)).await,
            Resource::Batch => Box::pin(v1::batch::answer(self)).await,
            Resource::Txn => Box::pin(v1::txn::answer(self)).await,
            Resource::Watch => Box::pin(v1::watch::answer(self)).await,
            Resource::Health => health::health(self),
            Resource::Ready => health::ready(self),
            Resource::Metrics => health::metrics(self),
            Resource::OpenApi => openapi::answer(self),
            Resource::Seed(route) => Box::pin(compat::answer(self, route)).await,
            Resource::Nothing => Err(Problem::unknown_path()),
        }
    }

    /// Makes a response of what the resource has said, counts it, and sees to what becomes of the connection.
    fn conclude(self, answer: Result<Response<Body>, Problem>, activity: &Activity) -> Response<Body> {
        let mut response = answer.unwrap_or_else(|problem| problem.into_response(&self.id));
        // Of requests side by side one can end early without the others.
        let is_alone = self.head.version < Version::HTTP_2;
        let cut_short = is_alone && !matches!(self.body, RequestBody::Read);
        if cut_short {
            activity.cut_short();
        }
        if self.is_last {
            activity.dismiss();
        }
        let headers = response.headers_mut();
        if cut_short || (self.is_last && is_alone) {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        headers.insert(X_REQUEST_ID, self.id.into_header());
        if self.head.method == Method::HEAD && !is_alone {
            leave_body_out(&mut response);
        }
        let bytes = response.body().known_len().unwrap_or(0);
        self.front.metrics.response_bytes(self.underway.op, bytes);
        self.underway.answered(response.status());
        match self.spending {
            Some(spending) => response.map(|body| body.charged_to(spending)),
            None => response,
        }
    }

    /// The client's name for its write.
    fn once(&self) -> Result<Option<Once>, Problem> {
        codec::idempotency::name(&self.head.headers, self.front.idempotency_window_ms)
    }

    /// Reads and drops a small body that the answer did not depend on, so that the connection can go on. A large one is
    /// not worth it, and one that the client waits to be asked for never comes.
    async fn drop_small_body(&mut self) {
        if let RequestBody::Unread(body) = &mut self.body
            && body.announced.is_some_and(|bytes| bytes <= SMALL_BYTES as u64)
            && !self.head.headers.contains_key(EXPECT)
            && transport::body::read(body, self.front.read_limits, &self.front.budget)
                .await
                .is_ok()
        {
            self.body = RequestBody::Read;
        }
    }

    /// Reads the request's body, at most as large as a value.
    async fn read_body(&mut self, op: Op) -> Result<Received, Problem> {
        self.read_body_within(op, self.front.read_limits).await
    }

    /// Reads the request's body, within these bounds.
    async fn read_body_within(&mut self, op: Op, limits: ReadLimits) -> Result<Received, Problem> {
        match &mut self.body {
            RequestBody::Read | RequestBody::Failed => Ok(Received::nothing()),
            RequestBody::Unread(body) => {
                let received = transport::body::read(body, limits, &self.front.budget).await;
                self.body = if received.is_ok() {
                    RequestBody::Read
                } else {
                    RequestBody::Failed
                };
                let received = received.inspect_err(|problem| self.front.note_rejection(problem))?;
                self.front.metrics.request_bytes(op, received.bytes.len());
                if let Some(spending) = &self.spending {
                    spending.bytes(received.bytes.len());
                }
                // It may have taken long to arrive.
                Leave::of(self).holds()?;
                Ok(received)
            }
        }
    }
}
