//! Metrics of the Raft log and the Raft network, shared by stores and placement members.

use std::sync::LazyLock;

use holdfast_common::telemetry::disk;
use holdfast_common::{declare_labels, declare_metrics};

pub(crate) static METRICS: LazyLock<RaftMetrics> = LazyLock::new(RaftMetrics::register);

/// Creates the Raft and disk series. Call it after the recorder is installed.
pub fn init() {
    LazyLock::force(&METRICS);
    disk::init();
}

declare_metrics! {
    pub(crate) struct RaftMetrics {
        /// Time from a log append until it is durable locally, including the wait for the previous
        /// batch and the fsync. This is the second stage of a write. On the leader it runs
        /// concurrently with replication.
        append_duration: Histogram = "holdfast_raft_log_append_seconds",

        /// Time from sending log entries to a follower until the leader receives its
        /// acknowledgment, including the follower's fsync. Excludes heartbeats and empty appends.
        follower_ack: Histogram = "holdfast_raft_follower_ack_seconds",

        /// Size of the Raft log on disk in bytes, including WAL files.
        log_bytes: Gauge = "holdfast_raft_log_bytes",

        /// Raft messages passed to the transport, by type. One `heartbeats` message carries the
        /// heartbeats of many ranges.
        sent: Counter[type: MessageType] = "holdfast_raft_messages_sent_total",

        /// Raft messages dropped, by reason. `unreachable`, `timeout`, `lost`, `rejected` and
        /// `bad_response` count failed sends. The other reasons count received messages that were
        /// not processed.
        dropped: Counter[reason: DropReason] = "holdfast_raft_messages_dropped_total",

        /// Round-trip time of a Raft heartbeat batch.
        peer_rtt: Histogram[
            peer_store: "the peer's ID, or `other` for all peers after the first 64",
        ] = "holdfast_raft_peer_rtt_seconds",

        /// Finished snapshot transfers, by direction and result. `cancelled` means that the other
        /// side did not complete the transfer.
        snapshots: Counter[direction: Direction, result: TransferResult] =
            "holdfast_raft_snapshots_total",

        /// Snapshot bytes transferred, including retransmissions.
        snapshot_bytes: Counter[direction: Direction] = "holdfast_raft_snapshot_bytes_total",

        /// Duration of each successful snapshot phase. On the sender, `build` writes the file and
        /// `send` delivers it. On the receiver, `receive` lasts until the file is verified and
        /// `install` applies it.
        snapshot_duration: Histogram[phase: SnapshotPhase] =
            "holdfast_raft_snapshot_duration_seconds",

        /// Duration of one fsync of the Raft log. One fsync covers all groups with pending writes.
        fsync_duration: Histogram = "holdfast_wal_fsync_seconds",

        /// Raft entries made durable by one fsync.
        commit_entries: Histogram = "holdfast_wal_group_commit_entries",

        /// Bytes made durable by one fsync.
        commit_bytes: Histogram = "holdfast_wal_group_commit_bytes",
    }
}

declare_labels! {
    pub(crate) enum MessageType { Append, Vote, PreVote, Transfer, Heartbeats, Snapshot }
    pub(crate) enum Direction { Send, Receive }
    pub(crate) enum TransferResult { Ok, Failed, Cancelled }
    pub(crate) enum SnapshotPhase { Build, Send, Receive, Install }

    pub(crate) enum DropReason {
        /// The peer was unreachable, so the message was not delivered.
        Unreachable,
        /// No response arrived before the deadline.
        Timeout,
        /// The connection broke before the response arrived.
        Lost,
        /// The peer rejected the message.
        Rejected,
        /// The response was malformed or invalid.
        BadResponse,
        /// The target replica does not exist here.
        UnknownReplica,
        /// The target replica does not vote yet.
        NotVotingYet,
        /// The target replica has stopped.
        Stopped,
        /// Too many requests were in flight.
        Busy,
        /// The message was malformed or invalid.
        Malformed,
    }
}
