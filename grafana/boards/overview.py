"""Overview dashboard: cluster health, traffic and capacity."""

from grafana_foundation_sdk.models.dashboard import ValueMap, ValueMappingResult
from presets import board, chart, single_stat
from promql import CLIENT_REQUESTS, quantile, rate

from .process import PROCESS
from .router import OPERATIONS
from .sequencer import SEQUENCER

OK, WARNING, CRITICAL = "green", "orange", "red"

HEALTH = [
    single_stat(
        "Routers ready",
        "Routers whose own requests to the sequencer and to a range succeed.",
        "sum(holdfast_router_ready{#})",
        ((None, CRITICAL), (1, OK)),
    ).span(12),
    single_stat(
        "Routers not ready",
        "Routers that are running but cannot serve requests.",
        "sum(1 - holdfast_router_ready{#})",
        ((None, OK), (1, CRITICAL)),
    ).span(12),
    single_stat(
        "Stores up",
        "Stores that are sending heartbeats and are not draining or being decommissioned.",
        'max(holdfast_placement_stores{#,state="up"})',
        ((None, CRITICAL), (1, OK)),
    ),
    single_stat(
        "Stores suspect or down",
        "Stores that have stopped sending heartbeats. The replicas of a store that stays down are "
        "rebuilt on other stores.",
        'max(holdfast_placement_stores{#,state="suspect"}) '
        '+ max(holdfast_placement_stores{#,state="down"})',
        ((None, OK), (1, CRITICAL)),
    ),
    single_stat(
        "Healthy ranges",
        "Ranges that have a leader and all their replicas on live stores.",
        'max(holdfast_placement_ranges{#,health="ok"})',
        ((None, CRITICAL), (1, OK)),
    ),
    single_stat(
        "Under-replicated ranges",
        "Ranges with too few replicas or with a replica on a down store. They remain available "
        "and are repaired automatically if another store has capacity.",
        'max(holdfast_placement_ranges{#,health="under"}) '
        '+ max(holdfast_placement_ranges{#,health="down_replica"})',
        ((None, OK), (1, WARNING)),
    ),
    single_stat(
        "Leaderless ranges",
        "Ranges that have no leader and cannot serve requests.",
        'max(holdfast_placement_ranges{#,health="no_leader"})',
        ((None, OK), (1, CRITICAL)),
    ),
    single_stat(
        "Placement leaders",
        "Placement members that report being the leader. Should be 1.",
        "sum(holdfast_placement_leader{#})",
        ((None, CRITICAL), (1, OK), (2, CRITICAL)),
    ),
    single_stat(
        "Sequencer unavailable",
        "1 if the sequencer has no leader or no quorum, so that all writes fail.",
        'min(holdfast_router_probe_failing{#,target="sequencer"}) > 0 '
        'or max(holdfast_placement_health_check_failing{#,check="sequencer_unavailable"})',
        ((None, OK), (1, CRITICAL)),
    ),
    single_stat(
        "Processes up",
        "Processes that Prometheus can scrape.",
        "sum(up{#})",
        ((None, CRITICAL), (1, OK)),
    ),
    single_stat(
        "Processes down",
        "Processes that Prometheus cannot scrape.",
        "count(up{#}) - sum(up{#})",
        ((None, OK), (1, CRITICAL)),
    ),
    single_stat(
        "Builds",
        "Number of distinct builds running. Should be 1 except during an upgrade.",
        "count(count by (version, commit) (holdfast_build_info{#}))",
        ((None, OK), (2, WARNING)),
    ),
    single_stat(
        "Max clock skew",
        "Largest difference between the clock of a process and that of Prometheus, including "
        "scrape latency. TTL expiry uses the range leader's clock.",
        "max(abs(holdfast_wall_clock_seconds{#} - timestamp(holdfast_wall_clock_seconds{#})))",
        ((None, OK), (0.25, WARNING), (0.5, CRITICAL)),
        unit="s",
    ),
    single_stat(
        "Backup age",
        "Time since the newest revision that a backup can restore.",
        "max(holdfast_placement_backup_age_seconds{#})",
        ((None, OK), (26 * 3600, WARNING)),
        unit="s",
    ).mappings([ValueMap(options={"0": ValueMappingResult(text="No backup", color="gray")})]),
]

TRAFFIC = [
    OPERATIONS,
    chart(
        "Requests",
        "HTTP requests completed by routers, by operation. A batch is one request.",
        "reqps",
        [("{{op}}", rate("holdfast_router_requests_total", "op", CLIENT_REQUESTS))],
    ),
    chart(
        "Error rate",
        "Fraction of client requests with a 5xx status. Excludes health checks and scrapes.",
        "percentunit",
        [
            (
                "5xx",
                rate("holdfast_router_requests_total", where=CLIENT_REQUESTS + ',code=~"5.."')
                + " / "
                + rate("holdfast_router_requests_total", where=CLIENT_REQUESTS),
            )
        ],
        thresholds=((None, "transparent"), (0.01, CRITICAL)),
    ),
    chart(
        "Latency",
        "Time from request headers to response headers, for successful requests.",
        "s",
        [
            (
                f"p{q * 100:g}",
                quantile(
                    q, "holdfast_router_request_duration_seconds", where=',outcome="ok",op!="other"'
                ),
            )
            for q in (0.5, 0.99, 0.999)
        ],
    ),
    chart(
        "Stores by state",
        "Number of stores in each state, as reported by the placement leader.",
        "none",
        [("{{state}}", "max by (state) (holdfast_placement_stores{#})")],
        stack=True,
    ),
    chart(
        "Ranges by health",
        "Number of ranges in each health state, as reported by the placement leader.",
        "none",
        [("{{health}}", "max by (health) (holdfast_placement_ranges{#})")],
        stack=True,
    ),
    chart(
        "Disk usage",
        "Fraction of each store's capacity in use, including by other programs. At 100% the store "
        "rejects puts.",
        "percentunit",
        [
            (
                "{{instance}}",
                '1 - holdfast_store_capacity_bytes{#,kind="available"} '
                '/ ignoring(kind) holdfast_store_capacity_bytes{#,kind="total"}',
            )
        ],
        thresholds=((None, "transparent"), (0.8, WARNING), (0.9, CRITICAL)),
    ),
]

OVERVIEW = board(
    "holdfast-overview",
    "Holdfast: overview",
    "Cluster health, traffic and capacity.",
    ".+",
    [("Health", HEALTH), ("Traffic and capacity", TRAFFIC), SEQUENCER, PROCESS],
)
