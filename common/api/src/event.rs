//! The list of events.

use serde::{Deserialize, Serialize};

/// A change in the cluster's state, such as a process that went down.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Event {
    /// Time of the event, in milliseconds since the Unix epoch. Unique among events.
    pub at_ms: u64,
    /// The type of change.
    pub kind: EventKind,
    /// The effect on the cluster.
    pub severity: EventSeverity,
    /// A sentence that describes the event.
    pub message: String,
}

named_enums! {
    /// The type of an event. Later releases may add more.
    pub enum EventKind {
        /// A server, or a separate store, router or placement member, has stopped responding.
        ProcessDown = "process_down",
        /// It responds again.
        ProcessUp = "process_up",
        /// A range, the sequencer or the placement driver has no leader or no quorum.
        QuorumLost = "quorum_lost",
        /// All of them have a leader and a quorum again.
        QuorumRestored = "quorum_restored",
        /// A store has no space for puts.
        DiskFull = "disk_full",
        /// It has space again.
        DiskFreed = "disk_freed",
        /// Another member has become the placement leader.
        PlacementLeader = "placement_leader",
        /// An upgrade has reached another state.
        Upgrade = "upgrade",
    }

    /// The severity of an event, in increasing order.
    pub enum EventSeverity {
        /// No action is needed.
        Info = "info",
        /// The cluster has less redundancy.
        Warning = "warning",
        /// Some requests may fail.
        Critical = "critical",
    }
}
