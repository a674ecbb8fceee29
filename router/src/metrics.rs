//! Router metrics. Handles are registered once at startup, so that every series exists from the
//! start and requests need no registry lookup.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::telemetry::catalogue::{Label, Metric, describe};
use http::StatusCode;
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

/// Renders all metrics of the process in the Prometheus text format.
pub type RenderMetrics = Arc<dyn Fn() -> Bytes + Send + Sync>;

/// Operation type of a request: the `op` label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestOp {
    /// Reads a key.
    Get,
    /// Writes a key.
    Put,
    /// Deletes a key.
    Delete,
    /// Deletes a range of keys.
    DeleteRange,
    /// Reads a range of keys or a key's history.
    Scan,
    /// Executes independent operations.
    Batch,
    /// Executes operations atomically.
    Txn,
    /// Streams changes.
    Watch,
    /// Grants, renews, reads or revokes leases.
    Lease,
    /// Health checks, metrics, `/v1/revision` and unknown paths.
    Other,
}

impl RequestOp {
    /// Returns the label value.
    pub(crate) fn name(self) -> &'static str {
        OPS[self as usize]
    }
}

/// Kind of an operation on the data. One request can contain many operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OperationKind {
    /// A read of one key.
    Read,
    /// A put or delete of one key.
    Write,
    /// A scan, count, export or key history.
    Scan,
}

/// Reason why admission control rejected a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RejectionReason {
    /// Too many connections.
    Connections,
    /// The memory budget for bodies is exhausted.
    Memory,
    /// Too many scans.
    Scans,
    /// Too many watches.
    Watches,
    /// Too many cross-range transactions.
    Transactions,
    /// A limit of the principal.
    Quota,
    /// A tenant has too many operations or transactions in flight.
    InFlight,
}

/// Cause of a retry: the `reason` label, in the order of [`RETRY_REASONS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryReason {
    NotLeader,
    StaleEpoch,
    Unreachable,
    Busy,
    NoResponse,
    NotReady,
    NoRoute,
    Locked,
    Other,
}

/// Result of a range cache lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CacheLookup {
    /// A route was cached.
    Hit,
    /// No route was cached.
    Miss,
    /// The cached route turned out to be outdated at the store.
    Stale,
}

/// Result of one attempt at a cross-range (2PC) transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CrossRangeTxnResult {
    /// The attempt committed.
    Committed,
    /// The attempt was aborted and followed by another.
    Restarted,
    /// The attempt failed and was not retried.
    Failed,
}

/// Result of resolving a lock that a transaction held for too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockResolution {
    /// The transaction had committed, and its pending action was applied.
    Finished,
    /// The transaction had not committed and never will, so the lock was released.
    Released,
}

/// Label values, indexed by [`RequestOp`].
const OPS: [&str; 10] = [
    "get",
    "put",
    "delete",
    "delete_range",
    "scan",
    "batch",
    "txn",
    "watch",
    "lease",
    "other",
];
/// Label values, indexed by [`OperationKind`].
const OPERATION_KINDS: [&str; 3] = ["read", "write", "scan"];
const OPERATION_RESULTS: [&str; 2] = ["ok", "failed"];
/// Label values, indexed by [`RejectionReason`].
const REJECTIONS: [&str; 7] = [
    "connections",
    "memory",
    "scans",
    "watches",
    "transactions",
    "quota",
    "in_flight",
];
/// Label values, indexed by [`CacheLookup`].
const LOOKUPS: [&str; 3] = ["hit", "miss", "stale"];

/// Label values, indexed by [`CrossRangeTxnResult`].
const TXN_RESULTS: [&str; 3] = ["committed", "restarted", "failed"];
/// Label values, indexed by [`LockResolution`].
const LOCK_RESOLUTIONS: [&str; 2] = ["finished", "released"];

/// HTTP statuses that the router returns, plus [`CLIENT_CLOSED`]. Any other status is counted as
/// `other`.
pub(crate) const CODES: [&str; 25] = [
    "200",
    "201",
    "204",
    "304",
    "400",
    "401",
    "403",
    "404",
    "405",
    "408",
    "409",
    "410",
    "412",
    "413",
    "414",
    "422",
    "429",
    "431",
    CLIENT_CLOSED,
    "500",
    "501",
    "503",
    "504",
    "507",
    "other",
];

/// Pseudo-status, as in nginx, for a client that disconnected before the response. It is never
/// sent.
const CLIENT_CLOSED: &str = "499";

/// Gauge for the version of the access rules in force. See [`crate::auth::authorizer`].
pub(crate) const ACCESS_VERSION: &str = "holdfast_router_access_version";

/// Counter of slow requests.
pub(crate) const SLOW_REQUESTS: &str = "holdfast_router_slow_requests_total";

/// Counter of sampled traces, by result.
pub(crate) const TRACES: &str = "holdfast_router_traces_total";
const TRACE_RESULTS: [&str; 3] = ["exported", "failed", "dropped"];

const OUTCOMES: [&str; 3] = ["ok", "client_error", "server_error"];

const RETRY_REASONS: [&str; 9] = [
    "not_leader",
    "epoch_stale",
    "unreachable",
    "busy",
    "no_response",
    "not_ready",
    "no_route",
    "locked",
    "other",
];

const OP: Label = Label::one_of("op", &OPS);

const GRPC_METHOD: Label = Label::dynamic("method", "the gRPC path, or `unknown`");

/// All router-specific metrics.
pub const METRICS: &[Metric] = &[
    Metric::counter(
        "holdfast_router_requests_total",
        &[OP, Label::one_of("code", &CODES)],
        "Requests by operation and response status. `op=\"other\"`: health checks, metrics, \
         `/v1/revision` and unknown paths. `code=\"499\"`: the client disconnected before the \
         response. A stream that ends with an error is counted again with that error's status.",
    ),
    Metric::counter(
        "holdfast_router_operations_total",
        &[
            Label::one_of("kind", &OPERATION_KINDS),
            Label::one_of("result", &OPERATION_RESULTS),
        ],
        "Keys read, keys written and scans, including each key of a batch, transaction or range \
         delete. `ok`: executed, even if the key was absent or a precondition did not hold. \
         `failed`: status 429 or 5xx. A batch, transaction or range delete that fails as a whole \
         is one failed write.",
    ),
    Metric::histogram(
        "holdfast_router_request_duration_seconds",
        &[OP, Label::one_of("outcome", &OUTCOMES)],
        "Request latency, from the request headers to the response headers or until the client \
         disconnected, which counts as `client_error`.",
    ),
    Metric::counter(
        "holdfast_router_grpc_calls_total",
        &[
            GRPC_METHOD,
            Label::dynamic("code", "the gRPC status, such as `OK`"),
        ],
        "Finished gRPC and JSON gateway calls. The request metrics count them too, with the \
         equivalent HTTP status.",
    ),
    Metric::histogram(
        "holdfast_router_grpc_call_duration_seconds",
        &[GRPC_METHOD],
        "Latency of gRPC and JSON gateway calls, except streams, `Lock` and `Campaign`.",
    ),
    Metric::counter(
        SLOW_REQUESTS,
        &[],
        "Requests that took at least `slow_request_ms`, including those that the log omits.",
    ),
    Metric::counter(
        TRACES,
        &[Label::one_of("result", &TRACE_RESULTS)],
        "Sampled traces. `failed`: the collector did not accept their batch. `dropped`: the export \
         queue was full.",
    ),
    Metric::gauge(
        "holdfast_router_requests_in_flight",
        &[],
        "Requests in flight.",
    ),
    Metric::gauge(
        "holdfast_router_connections",
        &[],
        "Open client connections.",
    ),
    Metric::counter(
        "holdfast_router_batched_writes_total",
        &[],
        "Write attempts that were delayed for batching: nearly all while batching lowers latency, \
         otherwise only those in trials.",
    ),
    Metric::gauge("holdfast_router_watches", &[], "Active watches."),
    Metric::counter(
        "holdfast_router_watch_events_total",
        &[],
        "Change events sent to watchers, counted once per delivery.",
    ),
    Metric::gauge(
        ACCESS_VERSION,
        &[],
        "Version of the access rules in force on this router; 0 until they have been received.",
    ),
    Metric::counter(
        "holdfast_router_request_bytes_total",
        &[OP],
        "Bytes of request bodies.",
    ),
    Metric::counter(
        "holdfast_router_response_bytes_total",
        &[OP],
        "Bytes of response bodies.",
    ),
    Metric::counter(
        "holdfast_router_retries_total",
        &[Label::one_of("reason", &RETRY_REASONS)],
        "Failed attempts at a store that were retried, by reason.",
    ),
    Metric::counter(
        "holdfast_router_transactions_total",
        &[Label::one_of("result", &TXN_RESULTS)],
        "Attempts at cross-range (2PC) transactions, by result. `restarted`: the attempt was \
         aborted and retried because it held locks for too long, conflicted with another \
         transaction, or lost a response.",
    ),
    Metric::counter(
        "holdfast_router_locks_resolved_total",
        &[Label::one_of("outcome", &LOCK_RESOLUTIONS)],
        "Locks resolved because an unfinished transaction held them for too long, for example \
         after its router crashed. `finished`: the transaction had committed, and its pending \
         action was applied. `released`: it had not committed, and the lock was released.",
    ),
    Metric::gauge(
        "holdfast_router_range_cache_entries",
        &[],
        "Ranges in the router's range cache.",
    ),
    Metric::counter(
        "holdfast_router_range_cache_lookups_total",
        &[Label::one_of("result", &LOOKUPS)],
        "Range cache lookups, by result. `stale`: the cached route turned out to be outdated at \
         the store.",
    ),
    Metric::counter(
        "holdfast_router_admission_rejections_total",
        &[Label::one_of("reason", &REJECTIONS)],
        "Requests and connections rejected by admission control, by the limit reached: \
         connections, memory for bodies, scans, watches, cross-range transactions or the quota of \
         a principal. Each rejected operation of a batch counts.",
    ),
];

/// Handles of the router's metrics.
pub(crate) struct RouterMetrics {
    ops: Vec<OpMetrics>,
    /// Indexed by [`OperationKind`], then like `OPERATION_RESULTS`.
    operations: [[Counter; 2]; 3],
    in_flight: Gauge,
    cache_entries: Gauge,
    connections: Gauge,
    watches: Gauge,
    watch_events: Counter,
    batched_writes: Counter,
    retries: Vec<Counter>,
    lookups: Vec<Counter>,
    rejections: Vec<Counter>,
    transactions: Vec<Counter>,
    locks_resolved: Vec<Counter>,
}

struct OpMetrics {
    requests: Vec<Counter>,
    /// Indexed like `OUTCOMES`.
    durations: Vec<Histogram>,
    request_bytes: Counter,
    response_bytes: Counter,
}

impl RouterMetrics {
    /// Registers all metrics with the installed recorder.
    pub(crate) fn new() -> Self {
        describe(METRICS);
        gauge!(ACCESS_VERSION).set(0.0);
        counter!(SLOW_REQUESTS).increment(0);
        for result in TRACE_RESULTS {
            counter!(TRACES, "result" => result).increment(0);
        }
        let retry =
            |reason: &'static str| counter!("holdfast_router_retries_total", "reason" => reason);
        let lookup = |result: &'static str| {
            counter!(
                "holdfast_router_range_cache_lookups_total",
                "result" => result
            )
        };
        let rejection = |reason: &'static str| {
            counter!(
                "holdfast_router_admission_rejections_total",
                "reason" => reason
            )
        };
        let txn_result = |result: &'static str| {
            counter!(
                "holdfast_router_transactions_total",
                "result" => result
            )
        };
        let resolved = |outcome: &'static str| {
            counter!(
                "holdfast_router_locks_resolved_total",
                "outcome" => outcome
            )
        };
        Self {
            ops: OPS.into_iter().map(OpMetrics::new).collect(),
            operations: OPERATION_KINDS.map(|kind| {
                OPERATION_RESULTS.map(|result| {
counter!("holdfast_router_operations_total", "kind" => kind, "result" => result)
})
            }),
            in_flight: gauge!("holdfast_router_requests_in_flight"),
            cache_entries: gauge!("holdfast_router_range_cache_entries"),
            connections: gauge!("holdfast_router_connections"),
            watches: gauge!("holdfast_router_watches"),
            watch_events: counter!("holdfast_router_watch_events_total"),
            batched_writes: counter!("holdfast_router_batched_writes_total"),
            retries: RETRY_REASONS.into_iter().map(retry).collect(),
            lookups: LOOKUPS.into_iter().map(lookup).collect(),
            rejections: REJECTIONS.into_iter().map(rejection).collect(),
            transactions: TXN_RESULTS.into_iter().map(txn_result).collect(),
            locks_resolved: LOCK_RESOLUTIONS.into_iter().map(resolved).collect(),
        }
    }

    /// Starts tracking a request. It is recorded when the guard is dropped, whatever its outcome.
    pub(crate) fn track_request(&self, started: Instant) -> RequestMetricsGuard<'_> {
        RequestMetricsGuard {
            metrics: self,
            _in_flight: GaugeGuard::new(&self.in_flight),
            started,
            op: RequestOp::Other,
            status: None,
        }
    }

    /// Records a finished request. `status` is `None` if the client disconnected before the
    /// response.
    fn record_request(&self, op: RequestOp, status: Option<StatusCode>, duration: Duration) {
        self.count_status(
            op,
            status.as_ref().map_or(CLIENT_CLOSED, StatusCode::as_str),
        );
        if let Some(status) = status {
            self.count_request_operation(op, status);
        }
        let outcome = match status {
            Some(status) if status.is_server_error() => 2,
            Some(status) if !status.is_client_error() => 0,
            _ => 1,
        };
        self.ops[op as usize].durations[outcome].record(duration.as_secs_f64());
    }

    /// Records an error that ended a streamed response after its headers were sent.
    pub(crate) fn record_stream_error(&self, op: RequestOp, status: StatusCode) {
        self.count_status(op, status.as_str());
        self.count_request_operation(op, status);
    }

    /// Counts a request as one operation, unless its handler counts the operations that it
    /// contains.
    fn count_request_operation(&self, op: RequestOp, status: StatusCode) {
        use RequestOp::{Batch, Delete, DeleteRange, Get, Lease, Other, Put, Scan, Txn, Watch};
        let kind = match op {
            Get => OperationKind::Read,
            Put | Delete => OperationKind::Write,
            Scan => OperationKind::Scan,
            Batch | Txn | DeleteRange if !status.is_success() => OperationKind::Write,
            Batch | Txn | DeleteRange | Watch | Lease | Other => return,
        };
        self.record_operations(kind, status.as_u16(), 1);
    }

    /// Records `count` operations that ended with an HTTP `status`. Invalid and unauthorized
    /// operations are not counted.
    pub(crate) fn record_operations(&self, kind: OperationKind, status: u16, count: usize) {
        let [ok, failed] = &self.operations[kind as usize];
        match status {
            ..400 | 404 | 412 => ok.increment(count as u64),
            429 | 500.. => failed.increment(count as u64),
            _ => {}
        }
    }

    fn count_status(&self, op: RequestOp, code: &str) {
        let index = CODES.iter().position(|index| *index == code);
        self.ops[op as usize].requests[index.unwrap_or(CODES.len() - 1)].increment(1);
    }

    /// Records the size of a request body.
    pub(crate) fn record_request_bytes(&self, op: RequestOp, bytes: usize) {
        self.ops[op as usize].request_bytes.increment(bytes as u64);
    }

    /// Records a response body, or a chunk of one, that is about to be sent.
    pub(crate) fn record_response_bytes(&self, op: RequestOp, bytes: usize) {
        self.ops[op as usize].response_bytes.increment(bytes as u64);
    }

    /// Records a failed attempt that is retried.
    pub(crate) fn record_retry(&self, reason: RetryReason) {
        self.retries[reason as usize].increment(1);
    }

    /// Records a range cache lookup.
    pub(crate) fn record_cache_lookup(&self, result: CacheLookup) {
        self.lookups[result as usize].increment(1);
    }

    /// Records a rejection by admission control.
    pub(crate) fn record_rejection(&self, reason: RejectionReason) {
        self.rejections[reason as usize].increment(1);
    }

    /// Records the result of an attempt at a cross-range transaction.
    pub(crate) fn record_cross_range_txn(&self, result: CrossRangeTxnResult) {
        self.transactions[result as usize].increment(1);
    }

    /// Records the resolution of a lock that was held for too long.
    pub(crate) fn record_lock_resolution(&self, outcome: LockResolution) {
        self.locks_resolved[outcome as usize].increment(1);
    }

    /// Sets the number of routes in the range cache.
    pub(crate) fn set_cache_entries(&self, routes: usize) {
        self.cache_entries.set(routes as f64);
    }

    /// Counts a client connection until the guard is dropped.
    pub(crate) fn track_connection(&self) -> GaugeGuard<'_> {
        GaugeGuard::new(&self.connections)
    }

    /// Counts a watch until the guard is dropped.
    pub(crate) fn track_watch(&self) -> WatchGaugeGuard {
        self.watches.increment(1.0);
        WatchGaugeGuard(self.watches.clone())
    }

    /// Records a write that is delayed for batching.
    pub(crate) fn record_batched_write(&self) {
        self.batched_writes.increment(1);
    }

    /// Records events that are about to be sent to a watcher.
    pub(crate) fn record_watch_events(&self, changes: u64) {
        self.watch_events.increment(changes);
    }
}

impl OpMetrics {
    fn new(op: &'static str) -> Self {
        let requests = |code: &'static str| {
            counter!(
                "holdfast_router_requests_total",
                "op" => op,
                "code" => code
            )
        };
        let duration = |outcome: &'static str| {
            histogram!(
                "holdfast_router_request_duration_seconds",
                "op" => op,
                "outcome" => outcome
            )
        };
        Self {
            requests: CODES.into_iter().map(requests).collect(),
            durations: OUTCOMES.into_iter().map(duration).collect(),
            request_bytes: counter!("holdfast_router_request_bytes_total", "op" => op),
            response_bytes: counter!("holdfast_router_response_bytes_total", "op" => op),
        }
    }
}

/// Handles of one gRPC method's metrics. Most codes never occur, so each is registered on first
/// use.
pub(crate) struct GrpcMethodMetrics {
    method: &'static str,
    /// Indexed by gRPC code.
    calls: [OnceLock<Counter>; 17],
    duration: OnceLock<Histogram>,
}

impl GrpcMethodMetrics {
    /// Creates the handles for the `method` label.
    pub(crate) const fn new(method: &'static str) -> Self {
        Self {
            method,
            calls: [const { OnceLock::new() }; 17],
            duration: OnceLock::new(),
        }
    }

    /// Records a call that ended with the gRPC status of this `number` and `name`.
    pub(crate) fn record(&self, number: usize, name: &'static str, duration: Option<Duration>) {
        let method = self.method;
        let calls =
            || counter!("holdfast_router_grpc_calls_total", "method" => method, "code" => name);
        self.calls[number].get_or_init(calls).increment(1);
        if let Some(duration) = duration {
            let durations =
                || histogram!("holdfast_router_grpc_call_duration_seconds", "method" => method);
            self.duration.get_or_init(durations).record(duration);
        }
    }
}

/// Tracks an in-flight request. If dropped without a response, the request counts as
/// [`CLIENT_CLOSED`].
pub(crate) struct RequestMetricsGuard<'a> {
    metrics: &'a RouterMetrics,
    _in_flight: GaugeGuard<'a>,
    started: Instant,
    /// Operation type; `Other` until it is known.
    pub op: RequestOp,
    /// Status to record. A gRPC call sets the HTTP equivalent of its code.
    pub status: Option<StatusCode>,
}

impl RequestMetricsGuard<'_> {
    /// Sets the response status, unless it is already set.
    pub(crate) fn finish(&mut self, status: StatusCode) {
        self.status.get_or_insert(status);
    }
}

impl Drop for RequestMetricsGuard<'_> {
    fn drop(&mut self) {
        self.metrics
            .record_request(self.op, self.status, clock::now() - self.started);
    }
}

/// Increments a gauge until dropped.
pub(crate) struct GaugeGuard<'a>(&'a Gauge);

impl<'a> GaugeGuard<'a> {
    fn new(gauge: &'a Gauge) -> Self {
        gauge.increment(1.0);
        Self(gauge)
    }
}

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

/// Decrements the watch gauge on drop.
pub(crate) struct WatchGaugeGuard(Gauge);

impl Drop for WatchGaugeGuard {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::HashMap;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use metrics::{Key, KeyName, Metadata, Recorder, SharedString, Unit};
    use parking_lot::Mutex;

    use super::*;

    /// Records counters by name and label values.
    #[derive(Default)]
    pub(crate) struct CounterRecorder(Mutex<HashMap<String, Arc<AtomicU64>>>);

    impl CounterRecorder {
        fn requests(&self, op: &str, code: &str) -> u64 {
            self.get(&format!("requests_total {op} {code}"))
        }

        /// Returns a counter, given its name without the prefix and then its label values.
        pub(crate) fn get(&self, series: &str) -> u64 {
            let series = format!("holdfast_router_{series}");
            self.0.lock()[&series].load(Ordering::Relaxed)
        }
    }

    impl Recorder for CounterRecorder {
        fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

        fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
            let mut series = key.name().to_owned();
            for label in key.labels() {
                series = format!("{series} {}", label.value());
            }
            Counter::from_arc(self.0.lock().entry(series).or_default().clone())
        }

        fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
            Gauge::noop()
        }

        fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
            Histogram::noop()
        }
    }

    #[test]
    fn cancelled_request_is_counted_as_499() {
        let counters = CounterRecorder::default();
        let metrics = metrics::with_local_recorder(&counters, RouterMetrics::new);
        let begin = || {
            let mut guard = metrics.track_request(clock::now());
            guard.op = RequestOp::Put;
            guard
        };
        begin().finish(StatusCode::CREATED);
        drop(begin());
        assert_eq!(counters.requests("put", "201"), 1);
        assert_eq!(counters.requests("put", "499"), 1);
        metrics.record_stream_error(RequestOp::Scan, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(counters.requests("scan", "503"), 1);
    }

    #[test]
    fn label_arrays_match_enum_order() {
        assert_eq!(OPS[RequestOp::Get as usize], "get");
        assert_eq!(OPS[RequestOp::Batch as usize], "batch");
        assert_eq!(OPS[RequestOp::Other as usize], "other");
        assert_eq!(REJECTIONS[RejectionReason::Watches as usize], "watches");
        assert_eq!(LOOKUPS[CacheLookup::Stale as usize], "stale");
        assert_eq!(TXN_RESULTS[CrossRangeTxnResult::Failed as usize], "failed");
        assert_eq!(
            LOCK_RESOLUTIONS[LockResolution::Released as usize],
            "released"
        );
    }

    #[test]
    fn unexpected_status_is_counted_as_other() {
        assert_eq!(CODES.last(), Some(&"other"));
        assert!(
            CODES
                .iter()
                .rev()
                .skip(1)
                .all(|code| StatusCode::from_bytes(code.as_bytes()).is_ok())
        );
    }
}
