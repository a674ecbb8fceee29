//! The state that the requests on one worker thread share.
//!
//! Each `Budget` limits the amount of one kind of work that is in flight on the whole router. A
//! *tenant* is a user without the role `root`, and can take only a share of a budget.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::budget::Budget;
use holdfast_common::env::clock;
use holdfast_common::env::shared_call::SharedCall;
use holdfast_common::process::Process;
use holdfast_common::proto::router::HealthResponse;
use http::StatusCode;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::attribution;
use super::id::RequestIdGenerator;
use super::page_size::ForegroundLoad;
use crate::api::memory::MemoryPools;
use crate::api::request::cors::Cors;
use crate::api::transport::upload::BodyReadLimits;
use crate::auth::authorizer::Authorizer;
use crate::cluster::dispatch::progress;
use crate::cluster::membership::Membership;
use crate::config::Limits;
use crate::data::kv::count::RemainingCountCache;
use crate::data::txn::MAX_IN_FLIGHT_TXNS;
use crate::data::txn::TxnSender;
use crate::data::watch::Feeds;
use crate::metrics::{RejectionReason, RouterMetrics};
use crate::problem::{Problem, ProblemCode};

/// Maximum number of in-flight operations of all tenants. It equals a store's request limit per
/// connection, and each tenant gets only a share, so no tenant can exhaust that limit.
const MAX_IN_FLIGHT_OPS: usize = 65_536;

/// Maximum number of concurrent exports. Each one holds back the compact revision.
pub(crate) const MAX_EXPORTS: usize = 16;

/// Maximum number of concurrent calls of etcd's `Snapshot`. Each needs about 50 MiB outside the
/// memory budget.
const MAX_SNAPSHOTS: usize = 2;

/// Maximum time without data on a watch response.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// State shared by all requests on one worker.
#[derive(Clone)]
pub(crate) struct Service {
    pub sender: TxnSender,
    pub metrics: Arc<RouterMetrics>,
    pub process: Process,
    pub authorizer: Arc<Authorizer>,
    /// True if only probes and metrics work without a client certificate.
    pub requires_certificate: bool,
    pub cors: Cors,
    /// Time without use after which a login expires.
    pub login_ttl: Duration,
    pub request_ids: Arc<RequestIdGenerator>,
    pub read_limits: BodyReadLimits,
    pub memory: Arc<MemoryPools>,
    /// Slots for the tenants' in-flight operations.
    pub operations: Budget,
    /// Slots for the tenants' in-flight transactions.
    pub txns: Budget,
    /// Slots for the scans of the HTTP API.
    pub scans: Budget,
    /// Slots for the scans of etcd calls. Unlike `scans`, they are held only during store calls, so
    /// a wait for one never depends on a client or on memory.
    pub etcd_scans: Budget,
    /// Caches the number of keys that remain after a page of an etcd Range request, because etcd
    /// returns the total count with every page.
    pub remaining_counts: Arc<RemainingCountCache>,
    /// The call for the cluster's health that requests for `/status` share.
    pub health_check: Arc<SharedCall<Result<HealthResponse, String>>>,
    /// Tracks whether single-key, batch or transaction requests have arrived recently.
    pub foreground_load: Arc<ForegroundLoad>,
    pub exports: Budget,
    pub snapshots: Arc<Semaphore>,
    pub watches: Budget,
    /// The readers of changes that this worker's watches share.
    pub feeds: Arc<Feeds>,
    pub keepalive_interval: Duration,
    pub idempotency_window_ms: u64,
    pub max_txn_ops: usize,
    pub shutdown: CancellationToken,
    pub membership: Arc<Membership>,
}

impl Service {
    /// Creates the service.
    pub(crate) fn new(
        sender: TxnSender,
        process: Process,
        limits: &Limits,
        membership: Arc<Membership>,
    ) -> Self {
        let metrics = sender.metrics.clone();
        let memory = MemoryPools::new(
            limits.max_body_bytes_in_flight,
            metrics.memory_waits.clone(),
        );
        let progress_interval = Duration::from_millis(limits.watch_progress_interval_ms);
        Self {
            feeds: Feeds::new(&sender, &memory.watches, progress_interval),
            sender,
            metrics,
            process,
            authorizer: membership.authorizer.clone(),
            requires_certificate: false,
            cors: Cors::default(),
            login_ttl: Duration::from_secs(limits.login_ttl_seconds.max(1)),
            request_ids: Arc::new(RequestIdGenerator::new()),
            read_limits: BodyReadLimits {
                bytes: limits.max_value_bytes,
                idle: Duration::from_millis(limits.body_idle_timeout_ms),
                total: Duration::from_millis(limits.body_timeout_ms),
            },
            memory: Arc::new(memory),
            operations: Budget::new(MAX_IN_FLIGHT_OPS),
            txns: Budget::new(MAX_IN_FLIGHT_TXNS as usize),
            scans: Budget::new(limits.max_scans),
            etcd_scans: Budget::new(limits.max_scans),
            remaining_counts: Arc::default(),
            health_check: Arc::default(),
            foreground_load: Arc::new(ForegroundLoad::new(clock::now())),
            exports: Budget::new(MAX_EXPORTS),
            snapshots: Arc::new(Semaphore::new(MAX_SNAPSHOTS)),
            watches: Budget::new(limits.max_watches),
            // Send keepalives before an idle watch response would hit the idle timeout.
            keepalive_interval: KEEPALIVE_INTERVAL
                .min(Duration::from_millis(limits.idle_timeout_ms) / 3),
            idempotency_window_ms: limits.idempotency_window_ms,
            max_txn_ops: limits.max_txn_ops,
            shutdown: membership.shutdown.clone(),
            membership,
        }
    }

    /// Returns the service for worker number `worker`. Limits are shared across all workers.
    pub(crate) fn for_worker(&self, worker: usize) -> Self {
        let sender = self.sender.for_worker(worker);
        Self {
            feeds: self.feeds.for_worker(&sender),
            sender,
            request_ids: Arc::new(RequestIdGenerator::new()),
            memory: Arc::new(MemoryPools::clone(&self.memory)),
            ..self.clone()
        }
    }

    /// Returns the status under which the metrics count a request. A timeout is not a server error
    /// if the client has `allowed` too little time, apart from the time in which the request made
    /// progress. See [`attribution::counted_status`].
    pub(crate) fn counted_status(
        &self,
        status: Option<StatusCode>,
        allowed: Duration,
    ) -> Option<StatusCode> {
        let allowed = allowed.saturating_sub(progress::total());
        attribution::counted_status(status, allowed, || self.membership.is_probe_failing())
    }

    /// Counts `problem` as a rejection if the memory budget or a rate limit caused it.
    pub(crate) fn record_rejection(&self, problem: &Problem) {
        if [Problem::memory_exhausted(), Problem::exceeds_memory()].contains(problem) {
            self.metrics.rejections[RejectionReason::Memory].increment(1);
        } else if problem.code == ProblemCode::LimitExceeded {
            self.metrics.rejections[RejectionReason::Quota].increment(1);
        }
    }
}
