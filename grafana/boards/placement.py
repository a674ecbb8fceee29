"""Placement dashboard: cluster state, operators and balance."""

from model import Dashboard, Panel, quantile

from .process import PROCESS

MEMBERS = [
    Panel(
        "Leader",
        "1 for the member that is the placement leader, 0 for the others.",
        "none",
        [("{{instance}}", "holdfast_placement_leader{@}")],
    ),
    Panel(
        "Stores by state",
        "Number of stores in each state.",
        "none",
        [("{{state}}", "max by (state) (holdfast_placement_stores{#})")],
        stack=True,
    ),
    Panel(
        "Ranges by health",
        "Number of ranges in each health state.",
        "none",
        [("{{health}}", "max by (health) (holdfast_placement_ranges{#})")],
        stack=True,
    ),
    Panel(
        "Store heartbeat age",
        "Time since each store's last heartbeat. Stores send about one per second.",
        "s",
        [("store {{store}}", "max by (store) (holdfast_placement_heartbeat_age_seconds{#})")],
        thresholds=((None, "transparent"), (15, "red")),
    ),
    Panel(
        "Raft log append p99",
        "p99 time until an append to the placement driver's Raft log is durable.",
        "s",
        [("{{instance}}", quantile(0.99, "holdfast_raft_log_append_seconds", "instance"))],
    ),
    Panel(
        "Raft log size",
        "Size of the placement driver's Raft log on disk.",
        "bytes",
        [("{{instance}}", "holdfast_raft_log_bytes{@}")],
    ),
]

OPERATORS = [
    Panel(
        "Running operators",
        "Operators in progress, by type.",
        "none",
        [("{{type}}", "max by (type) (holdfast_placement_operators_pending{#})")],
    ),
    Panel(
        "Finished operators",
        "Operators that finished, by type and final state.",
        "ops",
        [
            (
                "{{type}} {{state}}",
                "sum by (type, state) ("
                "rate(holdfast_placement_operators_total{#}[$__rate_interval]))",
            )
        ],
    ),
    Panel(
        "Operator duration p90",
        "p90 time from the start of an operator to its end.",
        "s",
        [
            (
                "{{type}}",
                "histogram_quantile(0.9, sum by (le, type) "
                "(rate(holdfast_placement_operator_duration_seconds_bucket{#}[$__rate_interval])))",
            )
        ],
    ),
]

BALANCE = [
    Panel(
        "Replicas",
        "Number of replicas on each store.",
        "none",
        [("store {{store}}", 'max by (store) (holdfast_placement_store_score{#,kind="replicas"})')],
    ),
    Panel(
        "Leaders",
        "Number of range leaders on each store.",
        "none",
        [("store {{store}}", 'max by (store) (holdfast_placement_store_score{#,kind="leaders"})')],
    ),
    Panel(
        "Load",
        "Load of each store, in work units per second.",
        "none",
        [("store {{store}}", 'max by (store) (holdfast_placement_store_score{#,kind="load"})')],
    ),
    Panel(
        "Hot ranges: reads",
        "Reads per second of the five most-read ranges, by rank. The console shows which ranges "
        "they are.",
        "ops",
        [
            (
                "rank {{rank}}",
                "max by (rank) "
                '(holdfast_placement_hot_range_ops_per_second{#,direction="read",rank=~"[1-5]"})',
            )
        ],
        width=12,
    ),
    Panel(
        "Hot ranges: writes",
        "Writes per second of the five most-written ranges, by rank.",
        "ops",
        [
            (
                "rank {{rank}}",
                "max by (rank) "
                '(holdfast_placement_hot_range_ops_per_second{#,direction="write",rank=~"[1-5]"})',
            )
        ],
        width=12,
    ),
]

PLACEMENT = Dashboard(
    "holdfast-placement",
    "Holdfast: placement",
    "Cluster state, operators and balance.",
    "placement",
    [
        ("Members and cluster state", MEMBERS),
        ("Operators", OPERATORS),
        ("Balance", BALANCE),
        PROCESS,
    ],
)
