//! Router metrics. Handles are registered once at startup, so that every series exists from the
//! start and requests need no registry lookup.

use std::borrow::Borrow;
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::telemetry::declare::LabelValue;
use holdfast_common::telemetry::stats::{mirror_counter, mirror_requests};
use holdfast_common::types::stats::{Count, RequestClass};
use holdfast_common::{declare_labels, declare_metrics};
use http::StatusCode;
use metrics::{Counter, Gauge, Histogram};
use strum::VariantArray;

/// Handles for code that has no access to a router's [`RouterMetrics`]. Both record to the same
/// series, except in tests that give a router its own recorder.
pub(crate) static METRICS: LazyLock<RouterMetrics> = LazyLock::new(RouterMetrics::new);

declare_metrics! {
    pub(crate) struct RouterMetrics {
        /// Requests by operation and response status. `op="other"`: health checks, metrics,
        /// `/v1/revision` and unknown paths. `code="499"`: the client cancelled or timed out within
        /// 500 ms while the readiness probe passed, or while it waited for a lock. Any other
        /// cancellation counts as 504, and an unsupported request as 400. Each etcd keep-alive
        /// counts. A stream or batch with an error is counted again with that error's status.
        requests: Counter[op: RequestOp, code: StatusLabel] = "holdfast_router_requests_total",

        /// Keys read, keys written and scans, including each key of a batch, transaction or range
        /// delete. `ok`: executed, even if the key was absent or a precondition did not hold.
        /// `failed`: status 429 or 5xx. A batch, transaction or range delete that fails as a whole
        /// is one failed write.
        operations: Counter[kind: OperationKind, result: OperationResult] =
            "holdfast_router_operations_total",

        /// Request latency, from the request headers to the response headers or until the client
        /// disconnected. Omits gRPC streams, and lock requests that waited for another holder.
        request_duration: Histogram[op: RequestOp, outcome: RequestOutcome] =
            "holdfast_router_request_duration_seconds",

        /// Finished gRPC and JSON gateway calls. The request metrics count them too, with the
        /// equivalent HTTP status.
        grpc_calls: Counter[
            method: "the gRPC path, or `unknown`",
            code: "the gRPC status, such as `OK`",
        ] = "holdfast_router_grpc_calls_total",

        /// Latency of gRPC and JSON gateway calls, except streams, `Lock` and `Campaign`.
        grpc_duration: Histogram[method: "the gRPC path, or `unknown`"] =
            "holdfast_router_grpc_call_duration_seconds",

        /// Requests that took at least `slow_request_ms`, including those that the log omits.
        slow_requests: Counter = "holdfast_router_slow_requests_total",

        /// Sampled traces. `failed`: the collector did not accept their batch. `dropped`: the
        /// export queue was full.
        traces: Counter[result: TraceResult] = "holdfast_router_traces_total",

        /// 1 if the router is ready, otherwise 0.
        ready: Gauge = "holdfast_router_ready",

        /// 1 if the readiness probe gets no response from the sequencer, or from any range.
        probe_failing: Gauge[target: ProbeTarget] = "holdfast_router_probe_failing",

        /// Cached ranges for which this router cannot reach the stores of a majority of the voters.
        unreachable_ranges: Gauge = "holdfast_router_unreachable_ranges",

        /// Requests in flight.
        in_flight: Gauge = "holdfast_router_requests_in_flight",

        /// Open client connections.
        connections: Gauge = "holdfast_router_connections",

        /// Active watches.
        watches: Gauge = "holdfast_router_watches",

        /// Change events sent to watchers, counted once per delivery.
        watch_events: Counter = "holdfast_router_watch_events_total",

        /// Version of the access rules in force on this router; 0 until they have been received.
        access_version: Gauge = "holdfast_router_access_version",

        /// Bytes of request bodies.
        request_bytes: Counter[op: RequestOp] = "holdfast_router_request_bytes_total",

        /// Bytes of response bodies.
        response_bytes: Counter[op: RequestOp] = "holdfast_router_response_bytes_total",

        /// Requests of the 50 heaviest users, and of the rest as `other`. As in rate limits, each
        /// operation of a batch or transaction and each request in a stream counts.
        user_requests: ScopedCounter[user: "the user ID, `anonymous` or `other`"] =
            "holdfast_router_user_requests_total",

        /// Bytes of request bodies, by user.
        user_request_bytes: ScopedCounter[user: "the user ID, `anonymous` or `other`"] =
            "holdfast_router_user_request_bytes_total",

        /// Bytes of response bodies, including watches and streams, by user.
        user_response_bytes: ScopedCounter[user: "the user ID, `anonymous` or `other`"] =
            "holdfast_router_user_response_bytes_total",

        /// Time during which a rate limit rejected or delayed the user's requests.
        user_throttled: ScopedCounter[user: "the user ID, `anonymous` or `other`"] =
            "holdfast_router_user_throttled_seconds_total",

        /// Failed attempts at a store that were retried, by reason.
        retries: Counter[reason: RetryReason] = "holdfast_router_retries_total",

        /// Attempts at cross-range (2PC) transactions, by result. `restarted`: the attempt was
        /// aborted and retried because it held locks for too long, conflicted with another
        /// transaction, or lost a response.
        transactions: Counter[result: CrossRangeTxnResult] = "holdfast_router_transactions_total",

        /// Locks resolved because an unfinished transaction held them for too long, for example
        /// after its router crashed. `finished`: the transaction had committed, and its pending
        /// action was applied. `released`: it had not committed, and the lock was released.
        locks_resolved: Counter[outcome: LockResolution] = "holdfast_router_locks_resolved_total",

        /// Ranges in the router's range cache.
        cache_entries: Gauge = "holdfast_router_range_cache_entries",

        /// Range cache lookups, by result. `stale`: the cached route turned out to be outdated at
        /// the store.
        cache_lookups: Counter[result: CacheLookup] = "holdfast_router_range_cache_lookups_total",

        /// Times that a request had to wait for the router's memory budget.
        memory_waits: Counter = "holdfast_router_memory_waits_total",

        /// Requests and connections rejected by admission control, by the limit reached:
        /// connections, memory for bodies, scans, watches, cross-range transactions or the quota of
        /// a principal. Each rejected operation of a batch counts.
        rejections: Counter[reason: RejectionReason] = "holdfast_router_admission_rejections_total",
    }
}

declare_labels! {
    /// Operation type of a request: the `op` label.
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
        /// Calls etcd's lock or election service.
        Lock,
        /// Health checks, metrics, `/v1/revision` and unknown paths.
        Other,
    }

    /// Kind of an operation on the data. One request can contain many operations.
    pub(crate) enum OperationKind {
        /// A read of one key.
        Read,
        /// A put or delete of one key.
        Write,
        /// A scan, count, export or key history.
        Scan,
    }

    /// Reason why admission control rejected a request.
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
        /// A rate limit of the principal, not a storage quota. The name is the value of the label.
        Quota,
        /// A tenant has too many operations or transactions in flight.
        InFlight,
    }

    /// Cause of a retry.
    pub(crate) enum RetryReason {
        NotLeader,
        #[strum(serialize = "epoch_stale")]
        StaleEpoch,
        Unreachable,
        Busy,
        NoResponse,
        NotReady,
        NoRoute,
        Locked,
        Other,
    }

    pub(crate) enum ProbeTarget { Sequencer, Ranges }
    pub(crate) enum OperationResult { Ok, Failed }
    pub(crate) enum RequestOutcome { Ok, ClientError, ServerError }
    pub(crate) enum TraceResult { Exported, Failed, Dropped }
    pub(crate) enum CrossRangeTxnResult { Committed, Restarted, Failed }
    pub(crate) enum LockResolution { Finished, Released }
    pub(crate) enum CacheLookup { Hit, Miss, Stale }
}

/// HTTP statuses that the router returns, plus [`CLIENT_CLOSED`]. Any other status is counted as
/// `other`.
pub(crate) const CODES: [&str; 25] = [
    "200", "201", "204", "304", "400", "401", "403", "404", "405", "408", "409", "410", "412",
    "413", "414", "422", "429", "431", "499", "500", "501", "503", "504", "507", "other",
];

/// Pseudo-status, as in nginx, for a client that disconnected before the response. It is never
/// sent.
const CLIENT_CLOSED: &str = "499";

/// The `code` label: the response status, or `None` for [`CLIENT_CLOSED`].
#[derive(Clone, Copy)]
pub(crate) struct StatusLabel(Option<StatusCode>);

impl LabelValue for StatusLabel {
    const NAMES: &'static [&'static str] = &CODES;

    fn position(self) -> usize {
        let code = self.0.as_ref().map_or(CLIENT_CLOSED, StatusCode::as_str);
        let position = CODES.iter().position(|known| *known == code);
        position.unwrap_or(CODES.len() - 1)
    }
}

impl RouterMetrics {
    /// Registers the metrics. Those that the console charts are *mirrored*: they also add to the
    /// totals in `telemetry::stats`.
    pub(crate) fn new() -> Self {
        let mut metrics = Self::register();
        for (kind, count) in [
            (OperationKind::Read, Count::Reads),
            (OperationKind::Write, Count::Writes),
            (OperationKind::Scan, Count::Scans),
        ] {
            let results = &mut metrics.operations[kind];
            mirror_counter(&mut results[OperationResult::Ok], count);
            mirror_counter(&mut results[OperationResult::Failed], Count::Failed);
        }

        for &op in <RequestOp as VariantArray>::VARIANTS {
            let class = match op {
                RequestOp::Get => RequestClass::Read,
                RequestOp::Put | RequestOp::Delete => RequestClass::Write,
                RequestOp::Batch | RequestOp::Txn => RequestClass::Batch,
                RequestOp::Scan => RequestClass::Scan,
                _ => RequestClass::Other,
            };
            for &outcome in <RequestOutcome as VariantArray>::VARIANTS {
                mirror_requests(&mut metrics.request_duration[op][outcome], class);
            }

            // Health checks and scrapes are not client traffic.
            if op != RequestOp::Other {
                mirror_counter(&mut metrics.request_bytes[op], Count::BytesIn);
                mirror_counter(&mut metrics.response_bytes[op], Count::BytesOut);
            }
        }
        metrics
    }

    /// Starts tracking a request. It is recorded when the guard is dropped, whatever its outcome.
    pub(crate) fn track_request(&self, started: Instant) -> RequestMetricsGuard<'_> {
        RequestMetricsGuard {
            metrics: self,
            _in_flight: GaugeGuard::new(&self.in_flight),
            started,
            op: RequestOp::Other,
            status: None,
            records_latency: true,
            is_finished: false,
        }
    }

    /// Records a finished request. `status` is `None` if the client disconnected before the
    /// response.
    fn record_request(
        &self,
        op: RequestOp,
        status: Option<StatusCode>,
        duration: Option<Duration>,
    ) {
        self.requests[op][StatusLabel(status)].increment(1);
        if let Some(status) = status {
            self.count_request_operation(op, status);
        }
        let outcome = match status {
            Some(status) if status.is_server_error() => RequestOutcome::ServerError,
            Some(status) if !status.is_client_error() => RequestOutcome::Ok,
            _ => RequestOutcome::ClientError,
        };
        if let Some(duration) = duration {
            self.request_duration[op][outcome].record(duration);
        }
    }

    /// Records an error that ended a streamed response after its headers were sent.
    pub(crate) fn record_stream_error(&self, op: RequestOp, status: Option<StatusCode>) {
        self.record_request(op, status, None);
    }

    /// Records that an operation of a batch failed, which the batch's own status does not show.
    pub(crate) fn record_batch_error(&self, status: Option<StatusCode>) {
        self.requests[RequestOp::Batch][StatusLabel(status)].increment(1);
    }

    /// Counts a request as one operation, unless its handler counts the operations that it
    /// contains.
    fn count_request_operation(&self, op: RequestOp, status: StatusCode) {
        use RequestOp::{
            Batch, Delete, DeleteRange, Get, Lease, Lock, Other, Put, Scan, Txn, Watch,
        };
        let kind = match op {
            Get => OperationKind::Read,
            Put | Delete => OperationKind::Write,
            Scan => OperationKind::Scan,
            Batch | Txn | DeleteRange if !status.is_success() => OperationKind::Write,
            Batch | Txn | DeleteRange | Watch | Lease | Lock | Other => return,
        };
        self.record_operations(kind, status.as_u16(), 1);
    }

    /// Records `count` operations that ended with an HTTP `status`. Invalid and unauthorized
    /// operations are not counted.
    pub(crate) fn record_operations(&self, kind: OperationKind, status: u16, count: usize) {
        let result = match status {
            // An absent key (404) or a failed precondition (412) is the result of an operation that
            // was executed.
            ..400 | 404 | 412 => OperationResult::Ok,
            429 | 500.. => OperationResult::Failed,
            _ => return,
        };
        self.operations[kind][result].increment(count as u64);
    }

    /// Counts a client connection until the guard is dropped.
    pub(crate) fn track_connection(&self) -> GaugeGuard {
        GaugeGuard::new(self.connections.clone())
    }

    /// Counts a watch until the guard is dropped.
    pub(crate) fn track_watch(&self) -> GaugeGuard {
        GaugeGuard::new(self.watches.clone())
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
        let calls = || METRICS.grpc_calls.with(self.method).with(name);
        self.calls[number].get_or_init(calls).increment(1);
        if let Some(duration) = duration {
            let durations = || METRICS.grpc_duration.with(self.method);
            self.duration.get_or_init(durations).record(duration);
        }
    }
}

/// Tracks an in-flight request. If dropped without a response, the request counts as
/// [`CLIENT_CLOSED`].
pub(crate) struct RequestMetricsGuard<'a> {
    metrics: &'a RouterMetrics,
    _in_flight: GaugeGuard<&'a Gauge>,
    /// Start of the recorded latency, which excludes the wait for the request body.
    pub started: Instant,
    /// Operation type; `Other` until it is known.
    pub op: RequestOp,
    /// Status to record. A gRPC call sets the HTTP equivalent of its code.
    pub status: Option<StatusCode>,
    /// False if the duration says nothing about the server, as for a stream or a wait for a lock.
    pub records_latency: bool,
    is_finished: bool,
}

impl RequestMetricsGuard<'_> {
    /// Sets the status to record. Only the first call has an effect.
    pub(crate) fn finish(&mut self, status: Option<StatusCode>) {
        if !std::mem::replace(&mut self.is_finished, true) {
            self.status = status;
        }
    }
}

impl Drop for RequestMetricsGuard<'_> {
    fn drop(&mut self) {
        let duration = self.records_latency.then(|| clock::now() - self.started);
        self.metrics.record_request(self.op, self.status, duration);
    }
}

/// Increments a gauge until dropped.
pub(crate) struct GaugeGuard<G: Borrow<Gauge> = Gauge>(G);

impl<G: Borrow<Gauge>> GaugeGuard<G> {
    fn new(gauge: G) -> Self {
        gauge.borrow().increment(1.0);
        Self(gauge)
    }
}

impl<G: Borrow<Gauge>> Drop for GaugeGuard<G> {
    fn drop(&mut self) {
        self.0.borrow().decrement(1.0);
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
    pub(crate) struct CounterRecorder(Mutex<HashMap<String, Arc<AtomicU64>>>, pub Arc<Latencies>);

    /// The recorded request durations, in seconds.
    #[derive(Default)]
    pub(crate) struct Latencies(pub Mutex<Vec<f64>>);

    impl metrics::HistogramFn for Latencies {
        fn record(&self, value: f64) {
            self.0.lock().push(value);
        }
    }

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

        fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
            match key.name() {
                "holdfast_router_request_duration_seconds" => Histogram::from_arc(self.1.clone()),
                _ => Histogram::noop(),
            }
        }
    }

    #[test]
    fn cancelled_request_is_counted_as_499() {
        let counters = CounterRecorder::default();
        let metrics = metrics::with_local_recorder(&counters, RouterMetrics::register);
        let begin = || {
            let mut guard = metrics.track_request(clock::now());
            guard.op = RequestOp::Put;
            guard
        };
        begin().finish(Some(StatusCode::CREATED));
        drop(begin());
        assert_eq!(counters.requests("put", "201"), 1);
        assert_eq!(counters.requests("put", "499"), 1);
        metrics.record_stream_error(RequestOp::Scan, Some(StatusCode::SERVICE_UNAVAILABLE));
        assert_eq!(counters.requests("scan", "503"), 1);
    }

    #[test]
    fn labels_are_derived_from_variant_names() {
        assert_eq!(RetryReason::StaleEpoch.label(), "epoch_stale");
        assert_eq!(RequestOp::Get.label(), "get");
        assert_eq!(RequestOp::Batch.label(), "batch");
        assert_eq!(RequestOp::Other.label(), "other");
        assert_eq!(RejectionReason::Watches.label(), "watches");
        assert_eq!(CacheLookup::Stale.label(), "stale");
        assert_eq!(CrossRangeTxnResult::Failed.label(), "failed");
        assert_eq!(LockResolution::Released.label(), "released");
    }

    #[test]
    fn unexpected_status_is_counted_as_other() {
        assert_eq!(StatusLabel(Some(StatusCode::IM_USED)).label(), "other");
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
