"""Placement dashboard: cluster state, operators and balance."""

from presets import board, chart
from promql import quantile

from .process import PROCESS

MEMBERS = [
    chart(
        "Leader",
        "1 for the member that is the placement leader, 0 for the others.",
        "none",
        [("{{instance}}", "holdfast_placement_leader{@}")],
    ),
    chart(
        "Stores by state",
        "Number of stores in each state.",
        "none",
        [("{{state}}", "max by (state) (holdfast_placement_stores{#})")],
        stack=True,
    ),
    chart(
        "Ranges by health",
        "Number of ranges in each health state.",
        "none",
        [("{{health}}", "max by (health) (holdfast_placement_ranges{#})")],
        stack=True,
    ),
    chart(
        "Store heartbeat age",
        "Time since each store's last heartbeat. Stores send about one per second.",
        "s",
        [("store {{store}}", "max by (store) (holdfast_placement_heartbeat_age_seconds{#})")],
        thresholds=((None, "transparent"), (15, "red")),
    ),
    chart(
        "Raft log append p99",
        "p99 time until an append to the placement driver's Raft log is durable.",
        "s",
        [("{{instance}}", quantile(0.99, "holdfast_raft_log_append_seconds", "instance"))],
    ),
    chart(
        "Raft log size",
        "Size of the placement driver's Raft log on disk.",
        "bytes",
        [("{{instance}}", "holdfast_raft_log_bytes{@}")],
    ),
]

OPERATORS = [
    chart(
        "Running operators",
        "Operators in progress, by type.",
        "none",
        [("{{type}}", "max by (type) (holdfast_placement_operators_pending{#})")],
    ),
    chart(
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
    chart(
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
    chart(
        "Replicas",
        "Number of replicas on each store.",
        "none",
        [("store {{store}}", 'max by (store) (holdfast_placement_store_score{#,kind="replicas"})')],
    ),
    chart(
        "Leaders",
        "Number of range leaders on each store. They gather on one store until it is busy.",
        "none",
        [("store {{store}}", 'max by (store) (holdfast_placement_store_score{#,kind="leaders"})')],
    ),
    chart(
        "Load",
        "Load of each store, in work units per second.",
        "none",
        [("store {{store}}", 'max by (store) (holdfast_placement_store_score{#,kind="load"})')],
    ),
    chart(
        "Utilization",
        "Utilization of each store's busiest resource. Load spreads from 80% if another store has "
        "clearly more headroom.",
        "percentunit",
        [("store {{store}}", "max by (store) (holdfast_placement_store_utilization_ratio{#})")],
        width=12,
    ),
    chart(
        "Spreading",
        "1 while load is spread over the stores, and 0 while leaders gather with the sequencer.",
        "none",
        [("spreading", "max(holdfast_placement_spreading{#})")],
        width=12,
    ),
    chart(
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
    chart(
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

BACKUP_AND_RULES = [
    chart(
        "Backup age",
        "Time since the newest revision that a backup can restore, or 0 if there is no backup.",
        "s",
        [("age", "max(holdfast_placement_backup_age_seconds{#})")],
        width=12,
    ),
    chart(
        "Placement rule violations",
        "1 while a placement rule is not met. Run `holdfast rule ls` for the reason.",
        "none",
        [("violated", 'max(holdfast_placement_health_check_failing{#,check="rule_violated"})')],
        width=12,
    ),
]

PLACEMENT = board(
    "holdfast-placement",
    "Holdfast: placement",
    "Cluster state, operators and balance.",
    "placement",
    [
        ("Members and cluster state", MEMBERS),
        ("Operators", OPERATORS),
        ("Balance", BALANCE),
        ("Backup and placement rules", BACKUP_AND_RULES),
        PROCESS,
    ],
)
