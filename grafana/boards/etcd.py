"""The etcd API and lease row of the router dashboard."""

from presets import chart
from promql import ON_SEQUENCER_LEADER, quantile, rate

CALLS = "holdfast_router_grpc_calls_total"

PANELS = [
    chart(
        "gRPC calls by method",
        "Finished gRPC and JSON gateway calls. A stream counts when it ends.",
        "reqps",
        [("{{method}}", rate(CALLS, "method"))],
    ),
    chart(
        "gRPC calls by code",
        "Finished calls, by status. Streams normally end with Canceled.",
        "reqps",
        [("{{code}}", rate(CALLS, "code"))],
    ),
    chart(
        "gRPC latency p99",
        "p99 latency of calls, except streams, Lock and Campaign.",
        "s",
        [("{{method}}", quantile(0.99, "holdfast_router_grpc_call_duration_seconds", "method"))],
    ),
    chart(
        "Watches",
        "Active watches of the HTTP and etcd APIs.",
        "none",
        [("{{instance}}", "holdfast_router_watches{@}")],
    ),
    chart(
        "Leases",
        "Leases in the cluster. An ended lease remains until a router has deleted its keys.",
        "none",
        [("{{state}}", f"sum by (state) (holdfast_leases{{#}}{ON_SEQUENCER_LEADER})")],
    ),
    chart(
        "Lease requests",
        "Requests to the lease service from all routers, and leases that expired.",
        "ops",
        [
            ("{{op}}", "sum by (op) (rate(holdfast_lease_requests_total{#}[$__rate_interval]))"),
            ("expired", "sum(rate(holdfast_lease_expirations_total{#}[$__rate_interval]))"),
        ],
    ),
]

ETCD = ("etcd API and leases", PANELS)
