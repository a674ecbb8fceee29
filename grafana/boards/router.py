"""Router dashboard: client requests, latency, load and retries."""

from presets import board, chart
from promql import CLIENT_REQUESTS, active, gauge, quantile, rate


REQUESTS = "holdfast_router_requests_total"
DURATION = "holdfast_router_request_duration_seconds"
SUCCESSFUL = CLIENT_REQUESTS + ',outcome="ok"'


TRAFFIC = [
    chart(
        "Requests by operation",
        "Completed requests of both APIs. A batch is one request.",
        "reqps",
        [("{{op}}", active(rate(REQUESTS, "op", CLIENT_REQUESTS)))],
    ),
    chart(
        "Requests by status",
        "Completed requests, by HTTP status or its gRPC equivalent.",
        "reqps",
        [("{{code}}", active(rate(REQUESTS, "code", CLIENT_REQUESTS)))],
    ),
    chart(
        "Requests by router",
        "Completed requests per router. The rates should be similar.",
        "reqps",
        [("{{name}}", rate(REQUESTS, "name", CLIENT_REQUESTS))],
    ),
    chart(
        "Latency p50",
        "Median latency of successful requests.",
        "s",
        [("{{op}}", active(quantile(0.5, DURATION, "op", SUCCESSFUL)))],
    ),
    chart(
        "Latency p99",
        "p99 latency of successful requests.",
        "s",
        [("{{op}}", active(quantile(0.99, DURATION, "op", SUCCESSFUL)))],
    ),
    chart(
        "Throughput",
        "Request and response body bytes.",
        "Bps",
        [
            ("in", active(rate("holdfast_router_request_bytes_total"))),
            ("out", active(rate("holdfast_router_response_bytes_total", where=CLIENT_REQUESTS))),
        ],
    ),
]


def by_user(metric):
    """Returns the rate of each user. Only an authorized scrape has their names."""
    expression = rate(f"holdfast_router_user_{metric}_total", "user, user_name")
    return [("{{user}} {{user_name}}", active(expression))]


USERS = [
    chart(
        "Requests by user",
        "Requests and operations of the heaviest users, by ID. holdfast user ls lists the IDs.",
        "reqps",
        by_user("requests"),
        width=6,
    ),
    chart("Bytes in by user", "Request body bytes.", "Bps", by_user("request_bytes"), width=6),
    chart(
        "Bytes out by user",
        "Response body bytes, including watches and streams.",
        "Bps",
        by_user("response_bytes"),
        width=6,
    ),
    chart(
        "Throttled time by user",
        "Share of time in which a rate limit rejected or delayed requests, summed over routers.",
        "percentunit",
        by_user("throttled_seconds"),
        width=6,
    ),
]

LOAD = [
    chart(
        "Requests in flight",
        "Requests currently being served.",
        "none",
        [("{{name}}", gauge("holdfast_router_requests_in_flight"))],
    ),
    chart(
        "Connections",
        "Open client connections.",
        "none",
        [("{{name}}", gauge("holdfast_router_connections"))],
    ),
    chart(
        "Cross-range transactions",
        "2PC attempts by result, and abandoned locks by resolution. Lock resolution is rare "
        "unless a router has crashed.",
        "ops",
        [
            ("{{result}}", active(rate("holdfast_router_transactions_total", "result"))),
            ("lock {{outcome}}", active(rate("holdfast_router_locks_resolved_total", "outcome"))),
        ],
    ),
    chart(
        "Retries",
        "Store requests that failed and were retried, by reason. Brief spikes follow leader "
        "changes.",
        "ops",
        [("{{reason}}", active(rate("holdfast_router_retries_total", "reason")))],
        faults=True,
        stack=True,
    ),
    chart(
        "Rejected",
        "Requests and connections rejected by admission control, by limit, and waits for memory.",
        "reqps",
        [
            ("{{reason}}", active(rate("holdfast_router_admission_rejections_total", "reason"))),
            ("waited for memory", active(rate("holdfast_router_memory_waits_total"))),
        ],
        faults=True,
        stack=True,
    ),
    chart(
        "Slow requests",
        "Requests that took longer than slow_request_ms. The console shows where they spent their"
        " time.",
        "reqps",
        [("slow", active(rate("holdfast_router_slow_requests_total")))],
        faults=True,
        stack=True,
    ),
]

ETCD = [
    chart(
        "gRPC calls by method",
        "Finished gRPC and JSON gateway calls. A stream counts when it ends.",
        "reqps",
        [("{{method}}", active(rate("holdfast_router_grpc_calls_total", "method")))],
    ),
    chart(
        "Watches",
        "Active watches of the HTTP and etcd APIs.",
        "none",
        [("{{name}}", gauge("holdfast_router_watches"))],
    ),
    chart(
        "Leases",
        "Leases in the cluster. An ended lease remains until a router has deleted its keys.",
        "none",
        [("{{state}} leases", active("max by (state) (holdfast_leases{#})"))],
    ),
]

ROUTER = board(
    "holdfast-router",
    "Holdfast: router",
    "Client requests, latency, load and retries.",
    "router",
    [
        ("Requests", TRAFFIC),
        ("Users", USERS),
        ("Load and retries", LOAD),
        ("etcd API, watches and leases", ETCD),
    ],
)
