"""Raft dashboard: write latency by stage, elections, replication and snapshots."""

from presets import board, chart
from promql import STORE_ROLE, active, gauge, mean, quantile, rate


# Appends and follower acks overlap the commit stage, so they are left out.
STAGES = [
    ("propose wait", "holdfast_raft_propose_wait_seconds"),
    ("commit", "holdfast_raft_log_commit_seconds"),
    ("apply wait", "holdfast_raft_apply_wait_seconds"),
    ("apply", "holdfast_raft_apply_seconds"),
]

# Colors follow the order of the series. Empty series keep each store's color as in other charts.
OTHER_PEERS = (
    " or NaN * group by (peer) "
    '(label_replace(holdfast_placement_store_state{#}, "peer", "$1", "store", "(.*)"))'
)

FSYNC = chart(
    "WAL fsync p99 by store",
    "p99 duration of one fsync of the Raft log.",
    "s",
    [("{{name}}", quantile(0.99, "holdfast_wal_fsync_seconds", "name", STORE_ROLE))],
)

PIPELINE = [
    chart(
        "Write latency breakdown",
        "Mean time in each stage, stacked: waiting for a revision and to be proposed, replicating"
        " to a quorum, waiting to be applied, and applying.",
        "s",
        [(name, mean(metric)) for name, metric in STAGES],
        stack=True,
    ),
    chart(
        "Sequencer latency p99",
        "p99 time for each store to get revisions. Every write waits for one.",
        "s",
        [
            (
                "{{name}}",
                quantile(0.99, "holdfast_sequencer_batch_duration_seconds", "name", STORE_ROLE),
            )
        ],
    ),
    chart(
        "Reads by path",
        "Read batches, by consistency mechanism: lease, ReadIndex or stale.",
        "ops",
        [("{{path}}", active(rate("holdfast_raft_read_seconds_count", "path")))],
    ),
    FSYNC,
    chart(
        "Append p99 by store",
        "p99 time until a Raft log append is durable.",
        "s",
        [("{{name}}", quantile(0.99, "holdfast_raft_log_append_seconds", "name", STORE_ROLE))],
    ),
    chart(
        "Apply p99 by store",
        "p99 time to apply an entry.",
        "s",
        [("{{name}}", quantile(0.99, "holdfast_raft_apply_seconds", "name"))],
    ),
]

GROUPS = [
    chart(
        "Elections",
        "Elections by result. They are expected when a store stops or a leader moves.",
        "ops",
        [("{{result}}", active(rate("holdfast_raft_elections_total", "result")))],
        stack=True,
    ),
    chart(
        "Unavailable ranges",
        "Ranges without a leader, or whose quorum no router can reach.",
        "none",
        [
            (
                "ranges",
                active(
                    'max(holdfast_placement_ranges{#,health="no_leader"} '
                    "or min(holdfast_router_unreachable_ranges{#}))"
                ),
            )
        ],
        faults=True,
        stack=True,
    ),
    chart(
        "Follower lag by store",
        "Lag of the slowest follower on each store, in entries.",
        "none",
        [
            (
                "{{peer}}",
                gauge("holdfast_raft_replication_lag_max_entries", "peer", aggregate="max")
                + OTHER_PEERS,
            )
        ],
    ),
]

NETWORK = [
    chart(
        "Heartbeat RTT by store",
        "Longest round-trip time of the latest heartbeats to each store.",
        "s",
        [
            (
                "{{peer}}",
                gauge("holdfast_raft_peer_last_rtt_seconds", "peer", STORE_ROLE, "max")
                + OTHER_PEERS,
            )
        ],
    ),
    chart(
        "Messages dropped",
        "Raft messages that failed after sending or were ignored on receipt, by reason.",
        "ops",
        [
            (
                "{{reason}}",
                active(rate("holdfast_raft_messages_dropped_total", "reason", STORE_ROLE)),
            )
        ],
        faults=True,
        stack=True,
    ),
    chart(
        "Snapshot throughput",
        "Raft snapshot bytes that each store receives.",
        "Bps",
        [
            (
                "{{name}}",
                active(
                    rate(
                        "holdfast_raft_snapshot_bytes_total",
                        "name",
                        STORE_ROLE + ',direction="receive"',
                    )
                ),
            )
        ],
        stack=True,
    ),
]

RAFT = board(
    "holdfast-raft",
    "Holdfast: Raft and write pipeline",
    "Write latency by stage, elections, replication and snapshots.",
    "store",
    [("Writes and reads", PIPELINE), ("Raft groups", GROUPS), ("Network", NETWORK)],
)
