//! Metric definitions for the Raft log and the Raft network, shared by stores and placement
//! members.

use holdfast_common::telemetry::catalogue::{Label, Metric, describe};
use holdfast_common::telemetry::disk;

use super::{log, network};

/// Values of the `type` label of sent messages.
pub(super) const MESSAGE_TYPES: [&str; 6] = [
    "append",
    "vote",
    "pre_vote",
    "transfer",
    "heartbeats",
    "snapshot",
];

/// Values of the `reason` label of dropped messages.
pub(super) const DROP_REASONS: [&str; 10] = [
    "unreachable",
    "timeout",
    "lost",
    "rejected",
    "bad_response",
    "unknown_replica",
    "not_voting_yet",
    "stopped",
    "busy",
    "malformed",
];

const DIRECTION: Label = Label::one_of("direction", &["send", "receive"]);

/// All Raft metrics.
pub const METRICS: &[Metric] = &[
    Metric::histogram(
        "holdfast_raft_log_append_seconds",
        &[],
        "Time from a log append until it is durable locally, including the wait for the previous \
         batch and the fsync. This is the second stage of a write. On the leader it runs \
         concurrently with replication.",
    ),
    Metric::histogram(
        "holdfast_raft_follower_ack_seconds",
        &[],
        "Time from sending log entries to a follower until the leader receives its \
         acknowledgment, including the follower's fsync. Excludes heartbeats and empty appends.",
    ),
    Metric::gauge(
        "holdfast_raft_log_bytes",
        &[],
        "Size of the Raft log on disk in bytes, including WAL files.",
    ),
    Metric::counter(
        "holdfast_raft_messages_sent_total",
        &[Label::one_of("type", &MESSAGE_TYPES)],
        "Raft messages passed to the transport, by type. One `heartbeats` message carries the \
         heartbeats of many ranges.",
    ),
    Metric::counter(
        "holdfast_raft_messages_dropped_total",
        &[Label::one_of("reason", &DROP_REASONS)],
        "Raft messages dropped, by reason. `unreachable`, `timeout`, `lost`, `rejected` and \
         `bad_response` count failed sends. The other reasons count received messages that were \
         not processed.",
    ),
    Metric::histogram(
        "holdfast_raft_peer_rtt_seconds",
        &[Label::dynamic(
            "peer_store",
            "the peer's ID, or `other` for all peers after the first 64",
        )],
        "Round-trip time of a Raft heartbeat batch.",
    ),
    Metric::counter(
        "holdfast_raft_snapshots_total",
        &[
            DIRECTION,
            Label::one_of("result", &["ok", "failed", "cancelled"]),
        ],
        "Finished snapshot transfers, by direction and result. `cancelled` means that the other \
         side did not complete the transfer.",
    ),
    Metric::counter(
        "holdfast_raft_snapshot_bytes_total",
        &[DIRECTION],
        "Snapshot bytes transferred, including retransmissions.",
    ),
    Metric::histogram(
        "holdfast_raft_snapshot_duration_seconds",
        &[Label::one_of("phase", &network::SNAPSHOT_PHASES)],
        "Duration of each successful snapshot phase. On the sender, `build` writes the file and \
         `send` delivers it. On the receiver, `receive` lasts until the file is verified and \
         `install` applies it.",
    ),
    Metric::histogram(
        "holdfast_wal_fsync_seconds",
        &[],
        "Duration of one fsync of the Raft log. One fsync covers all groups with pending writes.",
    ),
    Metric::histogram(
        "holdfast_wal_group_commit_entries",
        &[],
        "Raft entries made durable by one fsync.",
    ),
    Metric::histogram(
        "holdfast_wal_group_commit_bytes",
        &[],
        "Bytes made durable by one fsync.",
    ),
];

/// Registers the metric descriptions and initializes every series to zero.
pub fn init() {
    describe(METRICS);
    describe(disk::METRICS);
    disk::init();
    log::init_metrics();
    network::init_metrics();
}
