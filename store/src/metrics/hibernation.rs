//! Hibernation metrics.

use std::sync::LazyLock;

use metrics::{Counter, Gauge, counter, gauge};

/// Reason that a hibernated replica woke.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WakeCause {
    /// A request is making no progress.
    StalledRequest,
    /// The replica is the leader and received a stale read.
    Read,
    /// A Raft message arrived from a replica other than the leader that it hibernated under.
    Message,
    /// An operator step is about to change the range.
    Step,
    /// Another replica of the group woke or is serving a read.
    PeerRequest,
    /// The leader's store stopped responding.
    LeaderLost,
    /// A store that the replica relied on restarted, or an unreachable store came back.
    StoreBack,
    /// The group's leader or term changed.
    LeaderChanged,
    /// The group failed to hibernate.
    HibernateRejected,
}

pub(super) const WAKE_CAUSES: [&str; 9] = [
    "stalled_request",
    "read",
    "message",
    "step",
    "peer_request",
    "leader_lost",
    "store_back",
    "leader_changed",
    "hibernate_rejected",
];
pub(super) const HIBERNATION_ROLES: [&str; 2] = ["leader", "follower"];

struct Handles {
    hibernating: [Gauge; 2],
    hibernations: [Counter; 2],
    wakes: [Counter; 9],
}

static HANDLES: LazyLock<Handles> = LazyLock::new(|| Handles {
    hibernating: HIBERNATION_ROLES.map(|role| gauge!("holdfast_raft_hibernating", "role" => role)),
    hibernations: HIBERNATION_ROLES
        .map(|role| counter!("holdfast_raft_hibernations_total", "role" => role)),
    wakes: WAKE_CAUSES.map(|cause| counter!("holdfast_raft_wakes_total", "cause" => cause)),
});

pub(super) fn init() {
    LazyLock::force(&HANDLES);
}

/// Sets the number of hibernated leaders and non-leaders.
pub(crate) fn set_hibernating(leaders: usize, followers: usize) {
    HANDLES.hibernating[0].set(leaders as f64);
    HANDLES.hibernating[1].set(followers as f64);
}

/// Counts a replica entering hibernation.
pub(crate) fn record_hibernation(is_leader: bool) {
    HANDLES.hibernations[usize::from(!is_leader)].increment(1);
}

/// Counts a replica waking.
pub(crate) fn record_wake(cause: WakeCause) {
    HANDLES.wakes[cause as usize].increment(1);
}
