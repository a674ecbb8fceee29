//! Messages for unsafe recovery of a range that has permanently lost its quorum
//! (`docs/operations/unsafe-recovery.md`). The surviving replicas report their state, and the
//! placement driver restarts the range from one of them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::ids::{ClusterId, RangeId, ReplicaId, StoreId};
use crate::types::key::Span;
use crate::types::range::{Descriptor, Epoch};
use crate::types::revision::Revision;

/// Maximum number of ranges in one [`RecoveryStatusRequest`].
pub const MAX_STATUS_RANGES: usize = 1_000;

/// The position of a log's last entry, ordered by Raft's up-to-date rule. The survivor with the
/// greatest value has every committed entry that any survivor has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogEnd {
    /// Term of the last entry.
    pub term: u64,
    /// Index of the last entry.
    pub index: u64,
}

impl fmt::Display for LogEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "entry {} of term {}", self.index, self.term)
    }
}

/// Requests the state of a store's replicas of these ranges.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryStatusRequest {
    /// The ranges, at most [`MAX_STATUS_RANGES`].
    pub ranges: Vec<RangeId>,
}

/// The response to a [`RecoveryStatusRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryStatusResponse {
    /// One item for each requested range that has a replica on the store.
    pub replicas: Vec<SurvivingReplica>,
    /// The highest revision that any replica on the store has applied.
    pub last_revision: Revision,
}

/// The Raft state of a surviving replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurvivingReplica {
    /// The replica.
    pub replica: ReplicaId,
    /// Its applied range descriptor, which has no voters if it has never received a snapshot.
    pub descriptor: Descriptor,
    /// The end of its log.
    pub log_end: LogEnd,
    /// The voters of the latest configuration in its log: one set, or two for a joint
    /// configuration.
    pub configs: Vec<Vec<ReplicaId>>,
    /// The store of each member of that configuration.
    pub members: Vec<(ReplicaId, StoreId)>,
    /// True if its leader, which may be this replica, reached a quorum when checked for this
    /// request.
    pub has_quorum: bool,
}

/// Instructs a store to restart a range from a single surviving replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoverRequest {
    /// The surviving replica, which gets a tombstone. [`ReplicaId::NONE`] if none survived, in
    /// which case the range is recreated empty.
    pub from: ReplicaId,
    /// The replica that replaces it, as the range's only voter.
    pub to: ReplicaId,
    /// The end of the survivor's log when it was chosen. The store rejects the request if this has
    /// changed, because the group was then still alive.
    pub log_end: LogEnd,
    /// The range's new epoch.
    pub epoch: Epoch,
    /// The part of its span that the range keeps. The rest now belongs to other ranges.
    pub span: Span,
}

/// Reports that a store found its data corrupt. The store never rejoins, and its replacement
/// registers as a new store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorruptionReport {
    /// The cluster.
    pub cluster: ClusterId,
    /// The store.
    pub store: StoreId,
    /// The directory ID that the store registered with, which proves that the report comes from
    /// this store.
    pub directory_id: u64,
    /// Human-readable description of the corruption.
    pub reason: String,
}
