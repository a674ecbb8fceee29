//! Metric handles for the Raft network. They are created once, so that counting costs one atomic
//! add and every series exists from startup.

use std::time::Duration;

use holdfast_common::telemetry::peer_label;
use holdfast_common::types::ids::StoreId;
use metrics::{Counter, Histogram, counter, histogram};

/// Messages passed to the transport, by type.
const SENT: &str = "holdfast_raft_messages_sent_total";
/// Dropped messages, by reason.
const DROPPED: &str = "holdfast_raft_messages_dropped_total";
/// Round-trip time of a heartbeat batch, by peer.
const RTT: &str = "holdfast_raft_peer_rtt_seconds";
/// Time until a follower acknowledges log entries.
const FOLLOWER_ACK: &str = "holdfast_raft_follower_ack_seconds";
/// Finished snapshot transfers, by direction and result.
const SNAPSHOTS: &str = "holdfast_raft_snapshots_total";
/// Snapshot bytes transferred, by direction.
const SNAPSHOT_BYTES: &str = "holdfast_raft_snapshot_bytes_total";
/// Duration of each snapshot phase.
const SNAPSHOT_SECONDS: &str = "holdfast_raft_snapshot_duration_seconds";
/// Values of the `phase` label: two for the sender, then two for the receiver.
pub(crate) const SNAPSHOT_PHASES: [&str; 4] = ["build", "send", "receive", "install"];

/// Metrics for outgoing messages.
pub(super) struct SendMetrics {
    pub(super) append: Counter,
    pub(super) vote: Counter,
    pub(super) pre_vote: Counter,
    pub(super) transfer: Counter,
    pub(super) heartbeats: Counter,
    pub(super) snapshot: Counter,
    /// The peer was unreachable, so the message was not delivered.
    pub(super) unreachable: Counter,
    /// No response arrived before the deadline.
    pub(super) timeout: Counter,
    /// The connection broke before the response arrived.
    pub(super) lost: Counter,
    /// The peer rejected the message.
    pub(super) rejected: Counter,
    /// The response was malformed or invalid.
    pub(super) bad_response: Counter,
    pub(super) follower_ack: Histogram,
    pub(super) snapshots: SnapshotMetrics,
}

/// Metrics for incoming messages.
pub(super) struct ReceiveMetrics {
    /// The target replica does not exist here.
    pub(super) unknown_replica: Counter,
    /// The target replica does not vote yet.
    pub(super) not_voting_yet: Counter,
    /// The target replica has stopped.
    pub(super) stopped: Counter,
    /// Too many requests were in flight.
    pub(super) busy: Counter,
    /// The message was malformed or invalid.
    pub(super) malformed: Counter,
    pub(super) snapshots: SnapshotMetrics,
}

/// Snapshot metrics for one direction.
#[derive(Clone)]
pub(super) struct SnapshotMetrics {
    ok: Counter,
    pub(super) failed: Counter,
    pub(super) cancelled: Counter,
    pub(super) bytes: Counter,
    /// Time to build the file on the sender, or to receive it on the receiver.
    staging_seconds: Histogram,
    /// Time to deliver the file on the sender, or to install it on the receiver.
    completion_seconds: Histogram,
}

impl SendMetrics {
    pub(super) fn new() -> Self {
        let sent = |kind: &'static str| counter!(SENT, "type" => kind);
        Self {
            append: sent("append"),
            vote: sent("vote"),
            pre_vote: sent("pre_vote"),
            transfer: sent("transfer"),
            heartbeats: sent("heartbeats"),
            snapshot: sent("snapshot"),
            unreachable: dropped("unreachable"),
            timeout: dropped("timeout"),
            lost: dropped("lost"),
            rejected: dropped("rejected"),
            bad_response: dropped("bad_response"),
            follower_ack: histogram!(FOLLOWER_ACK),
            snapshots: SnapshotMetrics::new("send", ["build", "send"]),
        }
    }
}

impl ReceiveMetrics {
    pub(super) fn new() -> Self {
        Self {
            unknown_replica: dropped("unknown_replica"),
            not_voting_yet: dropped("not_voting_yet"),
            stopped: dropped("stopped"),
            busy: dropped("busy"),
            malformed: dropped("malformed"),
            snapshots: SnapshotMetrics::new("receive", ["receive", "install"]),
        }
    }
}

impl SnapshotMetrics {
    fn new(direction: &'static str, [staging_phase, completion_phase]: [&'static str; 2]) -> Self {
        let phase_histogram = |phase: &'static str| histogram!(SNAPSHOT_SECONDS, "phase" => phase);
        let result_counter = |result: &'static str| {
            counter!(
                SNAPSHOTS,
                "direction" => direction,
                "result" => result
            )
        };
        Self {
            ok: result_counter("ok"),
            failed: result_counter("failed"),
            cancelled: result_counter("cancelled"),
            bytes: counter!(SNAPSHOT_BYTES, "direction" => direction),
            staging_seconds: phase_histogram(staging_phase),
            completion_seconds: phase_histogram(completion_phase),
        }
    }

    /// Records that a snapshot was built or received.
    pub(super) fn record_staged(&self, elapsed: Duration) {
        self.staging_seconds.record(elapsed);
    }

    /// Records that a snapshot was delivered or installed, and counts it as successful.
    pub(super) fn record_completed(&self, elapsed: Duration) {
        self.completion_seconds.record(elapsed);
        self.ok.increment(1);
    }
}

/// Returns the round-trip time histogram for `peer`.
pub(super) fn rtt(peer: StoreId) -> Histogram {
    histogram!(RTT, "peer_store" => peer_label(peer))
}

fn dropped(reason: &'static str) -> Counter {
    counter!(DROPPED, "reason" => reason)
}
