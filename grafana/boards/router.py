"""Router dashboard: client requests, latency, load and routing."""

from presets import board, chart, heat_map
from promql import CLIENT_REQUESTS, quantile, rate

from .etcd import ETCD
from .process import PROCESS

DURATION_METRIC = "holdfast_router_request_duration_seconds"

OPERATIONS = chart(
    "Operations",
    "Keys read, keys written and scans, including each key of a batch, transaction or range "
    "delete. Failed operations had status 429 or 5xx.",
    "ops",
    [
        ("{{kind}}", rate("holdfast_router_operations_total", "kind", ',result="ok"')),
        ("failed", rate("holdfast_router_operations_total", where=',result="failed"')),
    ],
    width=24,
)

REQUESTS = [
    OPERATIONS,
    chart(
        "Requests by operation",
        "Completed HTTP requests, by operation. A batch is one request.",
        "reqps",
        [("{{op}}", rate("holdfast_router_requests_total", "op", CLIENT_REQUESTS))],
    ),
    chart(
        "Requests by status",
        "Completed requests, by HTTP status.",
        "reqps",
        [("{{code}}", rate("holdfast_router_requests_total", "code", CLIENT_REQUESTS))],
    ),
    chart(
        "Requests by router",
        "Completed requests per router. The rates should be similar.",
        "reqps",
        [("{{instance}}", rate("holdfast_router_requests_total", "instance", CLIENT_REQUESTS))],
    ),
    chart(
        "Latency p50",
        "Median latency of successful requests.",
        "s",
        [("{{op}}", quantile(0.5, DURATION_METRIC, "op", ',outcome="ok"'))],
    ),
    chart(
        "Latency p99",
        "p99 latency of successful requests.",
        "s",
        [("{{op}}", quantile(0.99, DURATION_METRIC, "op", ',outcome="ok"'))],
    ),
    chart(
        "Error latency p99",
        "p99 latency of requests that failed with a server error. Approaches the client deadline "
        "when a range is unreachable.",
        "s",
        [("{{op}}", quantile(0.99, DURATION_METRIC, "op", ',outcome="server_error"'))],
    ),
    heat_map(
        "Latency heatmap",
        "Latency distribution of client requests.",
        "s",
        [
            (
                "{{le}}",
                "sum by (le) ("
                f"increase({DURATION_METRIC}_bucket{{@{CLIENT_REQUESTS}}}[$__rate_interval]))",
            )
        ],
    ),
]

LOAD = [
    chart(
        "Requests in flight",
        "Requests currently being served.",
        "none",
        [("{{instance}}", "holdfast_router_requests_in_flight{@}")],
    ),
    chart(
        "Connections",
        "Open client connections.",
        "none",
        [("{{instance}}", "holdfast_router_connections{@}")],
    ),
    chart(
        "Throughput",
        "Request and response body bytes.",
        "Bps",
        [
            ("in", rate("holdfast_router_request_bytes_total")),
            ("out", rate("holdfast_router_response_bytes_total", where=CLIENT_REQUESTS)),
        ],
    ),
    chart(
        "Rejected",
        "Requests and connections rejected by admission control, by limit, and waits for memory.",
        "reqps",
        [
            ("{{reason}}", rate("holdfast_router_admission_rejections_total", "reason")),
            ("waited for memory", rate("holdfast_router_memory_waits_total")),
        ],
    ),
]

ROUTING = [
    chart(
        "Retries",
        "Store requests that failed and were retried, by reason. Brief spikes follow leader "
        "changes; the sustained rate should be low.",
        "ops",
        [("{{reason}}", rate("holdfast_router_retries_total", "reason"))],
    ),
    chart(
        "Range cache lookups",
        "Lookups by result. A lookup is stale if the store reported that the cached route was "
        "outdated.",
        "ops",
        [("{{result}}", rate("holdfast_router_range_cache_lookups_total", "result"))],
    ),
    chart(
        "Cross-range transactions",
        "2PC attempts by result, and abandoned locks by resolution. A restarted attempt was "
        "followed by another. Lock resolution is rare unless a router has crashed.",
        "ops",
        [
            ("{{result}}", rate("holdfast_router_transactions_total", "result")),
            ("lock {{outcome}}", rate("holdfast_router_locks_resolved_total", "outcome")),
        ],
    ),
    chart(
        "Range cache entries",
        "Ranges in each router's cache. Should equal the number of ranges in the cluster.",
        "none",
        [("{{instance}}", "holdfast_router_range_cache_entries{@}")],
    ),
]

DIAGNOSTICS = [
    chart(
        "Slow requests",
        "Requests that took longer than slow_request_ms. The console shows where they spent "
        "their time.",
        "reqps",
        [("{{instance}}", rate("holdfast_router_slow_requests_total", "instance"))],
        width=12,
    ),
    chart(
        "Traces",
        "Sampled traces, by the result of their export to the OTLP receiver.",
        "ops",
        [("{{result}}", rate("holdfast_router_traces_total", "result"))],
        width=12,
    ),
]

ROUTER = board(
    "holdfast-router",
    "Holdfast: router",
    "Client requests, latency, load and routing.",
    "router",
    [
        ("Requests", REQUESTS),
        ("Load", LOAD),
        ("Routing", ROUTING),
        ETCD,
        ("Diagnostics", DIAGNOSTICS),
        PROCESS,
    ],
)
