"""Overview dashboard: health, latency and the state of each host."""

from presets import CRITICAL, OK, UNKNOWN, WARNING, board, chart, states, tiles
from promql import CLIENT_REQUESTS, PROCESSES, active, from_leader, gauge, named, quantile, rate

from .raft import FSYNC
from .router import DURATION, REQUESTS, SUCCESSFUL


REQUEST_RATE = rate(REQUESTS, where=CLIENT_REQUESTS)
SERVER_ERRORS = rate(REQUESTS, where=CLIENT_REQUESTS + ',code=~"5.."')
ERROR_RATIO = f"{SERVER_ERRORS} / {REQUEST_RATE}"

# These need no placement leader. `group` has the value 1.
UNAVAILABLE = "group(up{#}) unless group(holdfast_router_ready{#} == 1)"
NO_LEADER = "group(up{#}) unless group(holdfast_placement_leader{#} == 1)"


def problem(expression, name):
    return f'label_replace({expression}, "check", "{name}", "", "")'


HEALTH = [
    tiles(
        "Health",
        "The health that `holdfast status` reports. Unavailable means that no router is ready.",
        f"3 * ({UNAVAILABLE}) or 2 * ({NO_LEADER}) or max(holdfast_placement_health{{#}})",
    ).mappings(
        states(("OK", OK), ("Degraded", WARNING), ("Critical", CRITICAL), ("Unavailable", CRITICAL))
    ),
    tiles(
        "Requests",
        "Client requests. A batch is one request.",
        REQUEST_RATE,
        unit="reqps",
    ),
    tiles(
        "Errors",
        "Fraction of client requests with a 5xx status.",
        ERROR_RATIO,
        ((None, OK), (0.001, WARNING), (0.01, CRITICAL)),
        unit="percentunit",
    ),
    tiles(
        "Latency p99",
        "p99 latency of successful requests.",
        quantile(0.99, DURATION, where=SUCCESSFUL),
        ((None, OK), (0.25, WARNING), (1, CRITICAL)),
        unit="s",
    ),
    tiles(
        "Certificate expiry",
        "Time until the first TLS certificate of a running process expires.",
        "clamp_min(min(holdfast_tls_certificate_not_after_seconds{#}) - time(), 1) "
        "or 0 * group(holdfast_build_info{#})",
        ((None, CRITICAL), (3 * 86400, WARNING), (14 * 86400, OK)),
        unit="s",
    ).mappings(states(("No TLS", UNKNOWN), ("Expired", CRITICAL))),
    tiles(
        "Backup age",
        "Time since the newest revision that a backup can restore.",
        from_leader("holdfast_placement_backup_age_seconds"),
        ((None, OK), (26 * 3600, WARNING)),
        unit="s",
    ).mappings(states(("No backup", WARNING))),
    tiles(
        "Processes",
        "Each server or separate process. It is down if Prometheus cannot scrape it or it sends "
        "no heartbeats, and not ready if its router cannot serve requests.",
        "2 * group by (name) (name:holdfast_process:down{#}) "
        f"or group by (name) ({PROCESSES}{{#}} "
        "and on (job, instance) holdfast_router_ready{#} == 0) "
        f"or 0 * group by (name) ({PROCESSES}{{#}})",
        legend="{{name}}",
    )
    .mappings(states(("Up", OK), ("Not ready", WARNING), ("Down", CRITICAL)))
    .span(12)
    .height(4),
    tiles(
        "Problems",
        "Failing health checks. `holdfast status` gives their reasons and remedies.",
        " or ".join(
            [
                problem(f"2 * ({UNAVAILABLE})", "no_ready_router"),
                problem(f"2 * ({NO_LEADER})", "no_placement_leader"),
                active(from_leader("holdfast_placement_health_check_failing", "check")),
                problem("max(holdfast_placement_health{#}) == 0", "None"),
            ]
        ),
        ((None, OK), (1, WARNING), (2, CRITICAL)),
        legend="{{check}}",
    )
    .text_mode("name")
    .span(12)
    .height(4),
    chart(
        "Operations",
        "Keys read, keys written and scans, including each key of a batch, transaction or range "
        "delete. Failed operations had status 429 or 5xx.",
        "ops",
        [
            ("{{kind}}", active(rate("holdfast_router_operations_total", "kind", ',result="ok"'))),
            ("failed", active(rate("holdfast_router_operations_total", where=',result="failed"'))),
        ],
    ),
    chart(
        "Error rate",
        "Fraction of client requests with a 5xx status.",
        "percentunit",
        [("5xx", ERROR_RATIO)],
        faults=True,
    ).axis_soft_max(0.01),
    chart(
        "Latency",
        "Time from request headers to response headers, for successful requests.",
        "s",
        [(f"p{q * 100:g}", quantile(q, DURATION, where=SUCCESSFUL)) for q in (0.5, 0.99)],
    ),
]

HOSTS = [
    chart(
        "Latency p99 by router",
        "p99 latency of the successful requests that each router served.",
        "s",
        [("{{name}}", quantile(0.99, DURATION, "name", SUCCESSFUL))],
    ),
    FSYNC,
    chart(
        "CPU",
        "CPU usage of each process. 100% is one core.",
        "percentunit",
        [("{{name}}", rate("process_cpu_seconds_total", "name"))],
    ),
    chart(
        "Memory",
        "Resident memory (RSS).",
        "bytes",
        [("{{name}}", gauge("process_resident_memory_bytes"))],
    ),
    chart(
        "Disk usage",
        "Fraction of each store's capacity in use, including by other programs. At 100% the store"
        " rejects puts.",
        "percentunit",
        [("{{name}}", named("1 - instance:holdfast_store_available:ratio{#}", aggregate="max"))],
        thresholds=((None, "transparent"), (0.8, WARNING), (0.9, CRITICAL)),
    ).max(1),
    chart(
        "File descriptors",
        "Open file descriptors as a fraction of the limit. Each connection and each open SST uses"
        " one.",
        "percentunit",
        [("{{name}}", named("process_open_fds{#} / process_max_fds{#}", aggregate="max"))],
    ).max(1),
]

AVAILABILITY = [
    chart(
        "Processes down",
        "Processes that Prometheus could not scrape, or that sent no heartbeats.",
        "none",
        [("{{name}}", active("name:holdfast_process:down{#}"))],
        stack=True,
        faults=True,
    ),
    chart(
        "Ranges by health",
        "Number of ranges in each state. Without a placement leader, the ranges whose quorum no "
        "router can reach.",
        "none",
        [
            ("{{health}}", active(from_leader("holdfast_placement_ranges", "health"))),
            (
                "unreachable",
                active(
                    "min(holdfast_router_unreachable_ranges{#}) * "
                    "(1 - max(holdfast_placement_leader{#}) or vector(1))"
                ),
            ),
        ],
        stack=True,
    ),
    chart(
        "Builds",
        "Processes by build. There should be one build, except during an upgrade.",
        "none",
        [("{{version}} ({{commit}})", "count by (version, commit) (holdfast_build_info{#})")],
        stack=True,
    ),
]

VERSIONS = [
    tiles(
        "Cluster version",
        "The version whose formats the cluster uses. `holdfast upgrade finalize` raises it.",
        active(from_leader("holdfast_cluster_version_info", "version")),
        legend="{{version}}",
    ).text_mode("name"),
    tiles(
        "Upgrade",
        "An upgrade is unfinished from the first process of a later minor release until it is "
        "finalized or rolled back. `holdfast upgrade status` shows the next step.",
        from_leader("holdfast_upgrade_unfinished"),
    ).mappings(states(("None", OK), ("Unfinished", WARNING))),
    tiles(
        "Releases",
        "The release of each running process.",
        gauge("holdfast_build_info", "name, version", aggregate="max"),
        legend="{{name}}: {{version}}",
    )
    .text_mode("name")
    .span(16),
]

OVERVIEW = board(
    "holdfast-overview",
    "Holdfast: overview",
    "Health, latency and the state of each host.",
    ".*",
    [("Health", HEALTH), ("Hosts", HOSTS), ("Availability", AVAILABILITY), ("Versions", VERSIONS)],
)
