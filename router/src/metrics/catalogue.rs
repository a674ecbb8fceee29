//! What a router measures.

use holdfast_common::telemetry::catalogue::{Label, Metric};

use super::{ACCESS_VERSION, ACROSS, CODES, LOOKUPS, OPS, OUTCOMES, REJECTIONS, RESOLVED, RETRY_REASONS};

const OP: Label = Label::one_of("op", &OPS);

/// The metrics.
pub const METRICS: &[Metric] = &[
    Metric::counter(
        "holdfast_router_requests_total",
        &[OP, Label::one_of("code", &CODES)],
        "Requests that were answered, by what they asked for and the status of the answer. `op=\"other\"`: health, metrics, and \
         what is not served; `code=\"499\"`: the client left before there was an answer. A stream that breaks off with an error is \
         counted once more, by the status of that error.",
    ),
    Metric::histogram(
        "holdfast_router_request_duration_seconds",
        &[OP, Label::one_of("outcome", &OUTCOMES)],
        "Time from the head of a request to the head of its answer, or until its client left, which is a `client_error`.",
    ),
    Metric::gauge(
        "holdfast_router_requests_in_flight",
        &[],
        "Requests being served.",
    ),
    Metric::gauge("holdfast_router_connections", &[], "Clients connected."),
    Metric::counter(
        "holdfast_router_writes_in_waves_total",
        &[],
        "Attempts to write that waited to leave with others: nearly all while that has writes answered sooner, else only those of trials.",
    ),
    Metric::gauge("holdfast_router_watches", &[], "Watches that go on."),
    Metric::counter(
        "holdfast_router_watched_changes_total",
        &[],
        "Changes that were told to watchers, each as often as it was.",
    ),
    Metric::gauge(
        ACCESS_VERSION,
        &[],
        "Version of the rules of who may do what that the router goes by; 0 until it has heard of them.",
    ),
    Metric::counter(
        "holdfast_router_request_bytes_total",
        &[OP],
        "Bytes of the bodies of requests.",
    ),
    Metric::counter(
        "holdfast_router_response_bytes_total",
        &[OP],
        "Bytes of the bodies of answers.",
    ),
    Metric::counter(
        "holdfast_router_retries_total",
        &[Label::one_of("reason", &RETRY_REASONS)],
        "Attempts at a store that failed and were followed by another, by why.",
    ),
    Metric::counter(
        "holdfast_router_transactions_total",
        &[Label::one_of("result", &ACROSS)],
        "Attempts at transactions whose keys lie in several ranges, by how they ended. `given_up`: another one followed, because the \
         transaction had taken too long for others, others were in its way, or an answer was lost.",
    ),
    Metric::counter(
        "holdfast_router_locks_resolved_total",
        &[Label::one_of("outcome", &RESOLVED)],
        "Keys that were held for too long by transactions that were not done, because their router had died, say. `finished`: the \
         transaction had committed, and what it had left to do was done; `released`: it had not, and the key was let go.",
    ),
    Metric::gauge(
        "holdfast_router_range_cache_entries",
        &[],
        "Ranges to which the router knows the way.",
    ),
    Metric::counter(
        "holdfast_router_range_cache_lookups_total",
        &[Label::one_of("result", &LOOKUPS)],
        "Looks into the range cache. `stale`: there was a route, and the store that it led to knew better.",
    ),
    Metric::counter(
        "holdfast_router_admission_rejections_total",
        &[Label::one_of("reason", &REJECTIONS)],
        "Requests and connections that were turned away before they began: too many connections, bytes of bodies in memory, \
         scans, or watches.",
    ),
];
