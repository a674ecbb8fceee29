"""Placement dashboard: leaders, balance, hot ranges and operators."""

from presets import OK, WARNING, board, chart, states, tiles
from promql import PROCESSES, active, from_leader, quantile, rate


HOT_RANGES = "holdfast_placement_hot_range_ops_per_second"

STATE = [
    tiles(
        "Placement leader",
        "The member that leads the placement driver.",
        f"{PROCESSES}{{#}} and on (job, instance) holdfast_placement_leader{{#}} == 1",
        legend="{{name}}",
    )
    .text_mode("name")
    .span(6),
    tiles(
        "Sequencer leader",
        "The store that allocates the revisions of all writes.",
        from_leader("holdfast_placement_sequencer_leader", "store"),
        legend="{{store}}",
    )
    .text_mode("name")
    .span(6),
    tiles(
        "Sequencer voters missing",
        "Voters that are down or have yet to be added. All writes need a majority.",
        'clamp_min(max(holdfast_placement_sequencer_voters{#,kind="target"}) '
        '- max(holdfast_placement_sequencer_voters{#,kind="live"}), 0)',
        ((None, OK), (1, WARNING)),
    ).span(6),
    tiles(
        "Range leaders",
        "Leaders gather with the sequencer, and spread when its store is busy.",
        from_leader("holdfast_placement_spreading"),
    )
    .mappings(states(("Gathering", None), ("Spreading", None)))
    .span(6),
    chart(
        "Stores by state",
        "Number of stores in each state.",
        "none",
        [
            (
                "{{state}}",
                active(from_leader("holdfast_placement_stores", "state", ',state!="removed"')),
            )
        ],
        stack=True,
    ),
    chart(
        "Overdue heartbeats",
        "Time since a store's last heartbeat, once it exceeds five seconds.",
        "s",
        [("{{store}}", from_leader("holdfast_placement_heartbeat_age_seconds", "store") + " > 5")],
        faults=True,
    ),
    chart(
        "Raft log append p99",
        "p99 time until an append to the placement driver's Raft log is durable.",
        "s",
        [
            (
                "{{name}}",
                quantile(0.99, "holdfast_raft_log_append_seconds", "name", ',role="placement"'),
            )
        ],
    ),
]

# The process selector does not apply, because this dashboard's selector lists no separate stores.
ENTRIES = (
    "sum by (name) (rate(holdfast_raft_proposal_entries_count{#}[$__rate_interval])"
    f" * on (job, instance) group_left (name) {PROCESSES}{{#}})"
)
IS_OUTSIDE = (
    "max by (name) (label_replace(holdfast_placement_store_outside_sequencer_zone{#},"
    ' "name", "$1", "store", "(.*)"))'
)

BALANCE = [
    chart(
        "Replicas",
        "Number of replicas on each store, stacked.",
        "none",
        [("{{store}}", from_leader("holdfast_placement_store_score", "store", ',kind="replicas"'))],
        stack=True,
    ),
    chart(
        "Leaders",
        "Number of range leaders on each store.",
        "none",
        [("{{store}}", from_leader("holdfast_placement_store_score", "store", ',kind="leaders"'))],
        stack=True,
    ),
    chart(
        "Utilization",
        "Utilization of each store's busiest resource. Load spreads from 80% if another store has"
        " clearly more headroom.",
        "percentunit",
        [("{{store}}", from_leader("holdfast_placement_store_utilization_ratio", "store"))],
    ).max(1),
    chart(
        "Entries that cross a zone",
        "Share of the Raft entries whose leader gets their revisions from a sequencer in another"
        " zone, which adds a round trip. A store without a zone label is a zone of its own.",
        "percentunit",
        [("entries", f"sum({ENTRIES} * on (name) {IS_OUTSIDE}) / sum({ENTRIES})")],
    ).max(1),
    chart(
        "Hot ranges: reads",
        "The five most read ranges. `holdfast range show ID` prints the keys and the leader.",
        "ops",
        [
            (
                "range {{range}}",
                from_leader(HOT_RANGES, "range", ',direction="read"'),
            )
        ],
    ),
    chart(
        "Hot ranges: writes",
        "The five most written ranges. `holdfast range show ID` prints the keys and the leader.",
        "ops",
        [
            (
                "range {{range}}",
                from_leader(HOT_RANGES, "range", ',direction="write"'),
            )
        ],
    ),
]

OPERATORS = [
    chart(
        "Running operators",
        "Operators in progress, by type.",
        "none",
        [("{{type}}", active(from_leader("holdfast_placement_operators_pending", "type")))],
        width=12,
        stack=True,
    ),
    chart(
        "Finished operators",
        "Operators that finished, by final state.",
        "ops",
        [("{{state}}", active(rate("holdfast_placement_operators_total", "state")))],
        width=12,
        stack=True,
    ),
]

PLACEMENT = board(
    "holdfast-placement",
    "Holdfast: placement",
    "Leaders, balance, hot ranges and operators.",
    "placement",
    [("Cluster state", STATE), ("Balance", BALANCE), ("Operators", OPERATORS)],
)
