//! Catalogue of the router's metrics, with their labels and help texts.

use holdfast_common::telemetry::catalogue::{Label, Metric};

use super::{
    ACCESS_VERSION, CODES, LOCK_RESOLUTIONS, LOOKUPS, OPS, OUTCOMES, REJECTIONS, RETRY_REASONS,
    TXN_RESULTS,
};

const OP: Label = Label::one_of("op", &OPS);

/// All router-specific metrics.
pub const METRICS: &[Metric] = &[
    Metric::counter(
        "holdfast_router_requests_total",
        &[OP, Label::one_of("code", &CODES)],
        "Requests by operation and response status. `op=\"other\"`: health checks, metrics and \
         unknown paths. `code=\"499\"`: the client disconnected before the response. A stream that \
         ends with an error is counted again with the status of that error.",
    ),
    Metric::histogram(
        "holdfast_router_request_duration_seconds",
        &[OP, Label::one_of("outcome", &OUTCOMES)],
        "Request latency, from the request headers to the response headers or until the client \
         disconnected, which counts as `client_error`.",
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
         connections, memory for bodies, scans or watches.",
    ),
];
