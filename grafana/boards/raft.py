"""Raft dashboard: write latency by stage, reads, group state and snapshots."""

from presets import board, chart
from promql import mean, quantile, rate

# Appends and follower acks overlap the commit stage, so they are left out of the stacked panel.
STAGES = [
    ("1 propose wait", "holdfast_raft_propose_wait_seconds"),
    ("3 commit", "holdfast_raft_log_commit_seconds"),
    ("4 apply wait", "holdfast_raft_apply_wait_seconds"),
    ("5 apply", "holdfast_raft_apply_seconds"),
]
ALL_STAGES = [
    STAGES[0],
    ("1 revision allocation", "holdfast_sequencer_batch_duration_seconds"),
    ("2 append", "holdfast_raft_log_append_seconds"),
    ("2 follower ack", "holdfast_raft_follower_ack_seconds"),
    *STAGES[1:],
]

PIPELINE = [
    chart(
        "Write latency breakdown",
        "Mean time in each stage on the leader, stacked: waiting to be proposed, replicating to a "
        "quorum, waiting to be applied, and applying. The apply time includes followers.",
        "s",
        [(name, mean(metric)) for name, metric in STAGES],
        width=12,
        stack=True,
    ),
    chart(
        "Stage latency p99",
        "The append stage covers the local log writes of leaders and followers. It and the "
        "follower acknowledgment overlap the commit stage. The propose wait includes the revision "
        "allocation.",
        "s",
        [(name, quantile(0.99, metric)) for name, metric in ALL_STAGES],
        width=12,
    ),
    chart(
        "Append p99 by store",
        "p99 time until a Raft log append is durable.",
        "s",
        [("{{instance}}", quantile(0.99, "holdfast_raft_log_append_seconds", "instance"))],
    ),
    chart(
        "Apply p99 by store",
        "p99 time to apply an entry.",
        "s",
        [("{{instance}}", quantile(0.99, "holdfast_raft_apply_seconds", "instance"))],
    ),
    chart(
        "WAL fsync p99 by store",
        "p99 duration of one fsync of the Raft log.",
        "s",
        [("{{instance}}", quantile(0.99, "holdfast_wal_fsync_seconds", "instance"))],
    ),
    chart(
        "Proposals",
        "Proposed entries, by result.",
        "ops",
        [("{{result}}", rate("holdfast_raft_proposals_total", "result"))],
    ),
    chart(
        "Writes per entry",
        "Mean number of writes batched into a proposed entry. Busier ranges form larger batches.",
        "none",
        [("{{instance}}", mean("holdfast_raft_proposal_entries", "instance"))],
    ),
    chart(
        "Raft log size",
        "Size of the Raft log on disk.",
        "bytes",
        [("{{instance}}", "holdfast_raft_log_bytes{@}")],
    ),
]

READS = [
    chart(
        "Reads by path",
        "Read batches, by consistency mechanism: lease, ReadIndex or stale.",
        "ops",
        [("{{path}}", rate("holdfast_raft_read_seconds_count", "path"))],
        width=12,
    ),
    chart(
        "Read latency p99 by path",
        "p99 time to confirm that a read batch meets its consistency level.",
        "s",
        [("{{path}}", quantile(0.99, "holdfast_raft_read_seconds", "path"))],
        width=12,
    ),
]

GROUPS = [
    chart(
        "Elections",
        "Elections started, by result. Expected when a store stops; otherwise there should be "
        "none.",
        "ops",
        [("{{result}}", rate("holdfast_raft_elections_total", "result"))],
    ),
    chart(
        "Role changes",
        "Replica transitions to leader, candidate, follower or learner.",
        "ops",
        [("{{to}}", rate("holdfast_raft_state_changes_total", "to"))],
    ),
    chart(
        "Leaderless replicas",
        "Replicas with no known leader, by store.",
        "none",
        [("{{instance}}", 'holdfast_raft_groups{@,state="no_leader"}')],
    ),
    chart(
        "Hibernated replicas",
        "Replicas whose Raft timers are stopped. They still serve requests.",
        "none",
        [("{{role}}", "sum by (role) (holdfast_raft_hibernating{@})")],
        stack=True,
    ),
    chart(
        "Hibernations and wake-ups",
        "Replicas that hibernated, by role, and that woke, by cause.",
        "ops",
        [
            ("hibernate: {{role}}", rate("holdfast_raft_hibernations_total", "role")),
            ("wake: {{cause}}", rate("holdfast_raft_wakes_total", "cause")),
        ],
    ),
    chart(
        "Follower lag",
        "Number of entries by which followers trail their leader.",
        "none",
        [
            (f"p{q * 100:g}", quantile(q, "holdfast_raft_replication_lag_entries"))
            for q in (0.5, 0.99)
        ],
    ),
    chart(
        "Max follower lag by store",
        "Lag of the slowest follower on each store, in entries.",
        "none",
        [
            (
                "store {{peer_store}}",
                "max by (peer_store) (holdfast_raft_replication_lag_max_entries{@})",
            )
        ],
    ),
    chart(
        "Heartbeat RTT p99 by store",
        "p99 time from sending a heartbeat to receiving its response.",
        "s",
        [("store {{peer_store}}", quantile(0.99, "holdfast_raft_peer_rtt_seconds", "peer_store"))],
    ),
]

NETWORK = [
    chart(
        "Messages sent",
        "Raft messages passed to the transport, by type.",
        "ops",
        [("{{type}}", rate("holdfast_raft_messages_sent_total", "type"))],
        width=12,
    ),
    chart(
        "Messages dropped",
        "Raft messages that failed after sending or were ignored on receipt, by reason.",
        "ops",
        [("{{reason}}", rate("holdfast_raft_messages_dropped_total", "reason"))],
        width=12,
    ),
    chart(
        "Snapshots",
        "Finished Raft snapshot transfers, by direction and result.",
        "ops",
        [("{{direction}} {{result}}", rate("holdfast_raft_snapshots_total", "direction, result"))],
    ),
    chart(
        "Snapshot throughput",
        "Raft snapshot bytes sent and received.",
        "Bps",
        [("{{direction}}", rate("holdfast_raft_snapshot_bytes_total", "direction"))],
    ),
    chart(
        "Snapshot duration p90",
        "p90 duration of each snapshot phase: build, send, receive and install.",
        "s",
        [("{{phase}}", quantile(0.9, "holdfast_raft_snapshot_duration_seconds", "phase"))],
    ),
]

RAFT = board(
    "holdfast-raft",
    "Holdfast: Raft and write pipeline",
    "Write latency by stage, reads, Raft group state and snapshots.",
    "store",
    [
        ("Write pipeline", PIPELINE),
        ("Reads", READS),
        ("Raft groups", GROUPS),
        ("Network and snapshots", NETWORK),
    ],
)
