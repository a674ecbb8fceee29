//! Metrics of the Raft log, the Raft network and the disk, shared by stores and placement members.

use std::sync::OnceLock;

use holdfast_common::telemetry::stats::mirror_stage;
use holdfast_common::types::role::Role;
use holdfast_common::types::stats::Stage;
use holdfast_common::{declare_labels, declare_metrics};
use holdfast_lsm::IoDelta;

/// Returns the metrics of the placement member or of the store. The first call creates the series.
pub(crate) fn of(role: Role) -> &'static RaftMetrics {
    static PLACEMENT: OnceLock<RaftMetrics> = OnceLock::new();
    static STORE: OnceLock<RaftMetrics> = OnceLock::new();
    let metrics = if role == Role::Placement {
        &PLACEMENT
    } else {
        &STORE
    };
    metrics.get_or_init(|| {
        let mut metrics = RaftMetrics::register(role);
        if role == Role::Store {
            mirror_stage(&mut metrics.append_duration, Stage::LogAppend);
            mirror_stage(&mut metrics.fsync_duration, Stage::Fsync);
            mirror_stage(&mut metrics.follower_ack, Stage::FollowerAck);
        }
        metrics
    })
}

/// Creates the series of `role`. Call it after the recorder is installed.
pub fn init(role: Role) {
    of(role);
}

/// Records that `role` wrote `bytes` to a WAL.
pub fn record_wal_write(role: Role, bytes: u64) {
    of(role).record_write(DiskIoKind::Wal, bytes);
}

/// Adds the bytes of `activity` to the disk I/O metrics of `role`.
pub fn record_sst_activity(role: Role, activity: &IoDelta) {
    let metrics = of(role);
    metrics.record_write(DiskIoKind::Flush, activity.flushed_bytes);
    metrics.record_read(DiskIoKind::Compaction, activity.compaction_read_bytes);
    metrics.record_write(DiskIoKind::Compaction, activity.compaction_written_bytes);
    metrics.record_read(DiskIoKind::Foreground, activity.loaded_bytes);
}

declare_metrics! {
    pub(crate) struct RaftMetrics(role) {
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
        rtt: Histogram = "holdfast_raft_peer_rtt_seconds",

        /// Round-trip time of the last Raft heartbeat batch to a peer; absent if it failed.
        last_rtt: ScopedGauge[peer: "the peer's name"] = "holdfast_raft_peer_last_rtt_seconds",

        /// Finished snapshot transfers, by direction and result. `cancelled` means that the other
        /// side did not complete the transfer.
        snapshots: Counter[direction: Direction, result: TransferResult] =
            "holdfast_raft_snapshots_total",

        /// Snapshot bytes transferred, including retransmissions.
        snapshot_bytes: Counter[direction: Direction] = "holdfast_raft_snapshot_bytes_total",

        /// Duration of each successful snapshot phase. On the sender, `send` reads and delivers
        /// it. On the receiver, `receive` lasts until the file is verified and `install` applies
        /// it.
        snapshot_duration: Histogram[phase: SnapshotPhase] =
            "holdfast_raft_snapshot_duration_seconds",

        /// Duration of one fsync of the Raft log. One fsync covers all groups with pending writes.
        fsync_duration: Histogram = "holdfast_wal_fsync_seconds",

        /// Raft entries made durable by one fsync.
        commit_entries: Histogram = "holdfast_wal_group_commit_entries",

        /// Bytes made durable by one fsync.
        commit_bytes: Histogram = "holdfast_wal_group_commit_bytes",

        /// Bytes read from and written to files, including page cache hits. `wal`: the WALs of the
        /// Raft log and of the data; `flush`: files written by memtable flushes and snapshot
        /// ingestion; `compaction`: input SSTs and output files of compactions and reclamation;
        /// `snapshot`: snapshot transfers; `foreground`: SST blocks read on a block cache miss.
        io_bytes: Counter[dir: IoDirection, kind: DiskIoKind] = "holdfast_disk_io_bytes_total",
    }
}

impl RaftMetrics {
    pub(crate) fn record_read(&self, kind: DiskIoKind, bytes: u64) {
        self.io_bytes[IoDirection::Read][kind].increment(bytes);
    }

    pub(crate) fn record_write(&self, kind: DiskIoKind, bytes: u64) {
        self.io_bytes[IoDirection::Write][kind].increment(bytes);
    }
}

declare_labels! {
    pub(crate) enum IoDirection { Read, Write }
    pub(crate) enum DiskIoKind { Wal, Flush, Compaction, Snapshot, Foreground }
    pub(crate) enum MessageType { Append, Vote, PreVote, Transfer, Heartbeats, Snapshot }
    pub(crate) enum Direction { Send, Receive }
    pub(crate) enum TransferResult { Ok, Failed, Cancelled }
    pub(crate) enum SnapshotPhase { Send, Receive, Install }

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
