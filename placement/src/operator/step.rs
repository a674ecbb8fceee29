//! Operator steps and their timeouts.

use std::time::Duration;

use holdfast_api::operator::StepName;
use holdfast_common::proto::placement::VoterChange;
use holdfast_common::proto::recovery::RecoverRequest;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Key;
use holdfast_common::types::range::{Descriptor, Replica};
use serde::{Deserialize, Serialize};

/// One step of an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperatorStep {
    /// Creates the first user range or the system range.
    CreateFirst {
        /// The range's only replica.
        replica: Replica,
    },
    /// Creates an empty replica on its store.
    CreateReplica {
        /// The new replica.
        replica: Replica,
    },
    /// Adds the replica to the Raft group as a learner.
    AddLearner {
        /// The new replica.
        replica: Replica,
    },
    /// Waits until the learner has nearly caught up with the leader.
    CatchUp {
        /// The learner.
        replica: Replica,
    },
    /// Promotes learners and removes other replicas in one joint consensus change. If the leader is
    /// to be removed, it transfers leadership first, so a remaining voter runs the change.
    ChangeVoters(VoterChange),
    /// Transfers leadership.
    TransferLeader {
        /// The voter that becomes leader.
        to: Replica,
    },
    /// Splits the range.
    Split {
        /// Bounds version that the range must have before the split.
        bounds: u64,
        /// Start key of the right half, or `None` to split at the middle of the data.
        at: Option<Key>,
        /// Range ID of the right half.
        right: RangeId,
        /// Replica IDs of the right half, by store.
        replicas: Vec<(StoreId, ReplicaId)>,
    },
    /// Destroys a replica that was removed from the range.
    DestroyReplica {
        /// The removed replica.
        replica: Replica,
    },
    /// Merges the range into its left neighbor, whose replicas are on the same stores.
    Merge {
        /// Bounds version that the range must have before the merge.
        bounds: u64,
    },
    /// Restarts the range from a single survivor (unsafe recovery).
    Recover {
        /// The survivor's store.
        store: StoreId,
        /// The request sent to that store.
        request: Box<RecoverRequest>,
    },
}

impl OperatorStep {
    /// Returns the name used in the admin API.
    pub fn name(&self) -> StepName {
        match self {
            Self::CreateFirst { .. } => StepName::CreateFirst,
            Self::CreateReplica { .. } => StepName::CreateReplica,
            Self::AddLearner { .. } => StepName::AddLearner,
            Self::CatchUp { .. } => StepName::CatchUp,
            Self::ChangeVoters { .. } => StepName::ChangeVoters,
            Self::TransferLeader { .. } => StepName::TransferLeader,
            Self::Split { .. } => StepName::Split,
            Self::DestroyReplica { .. } => StepName::DestroyReplica,
            Self::Merge { .. } => StepName::Merge,
            Self::Recover { .. } => StepName::Recover,
        }
    }

    /// Returns the step's timeout, not counting the time to transfer a snapshot, or `None` if
    /// it never times out.
    pub fn timeout(&self) -> Option<Duration> {
        match self {
            // A retry on another store could create a second first range.
            Self::CreateFirst { .. } => None,
            // A retry with another survivor could create a second Raft group.
            Self::Recover { .. } => None,
            Self::TransferLeader { .. } => Some(Duration::from_secs(15)),
            Self::CreateReplica { .. } | Self::AddLearner { .. } | Self::ChangeVoters { .. } => {
                Some(Duration::from_secs(60))
            }
            // A split scans the whole range.
            Self::Split { .. } => Some(Duration::from_secs(10 * 60)),
            Self::DestroyReplica { .. } => Some(Duration::from_secs(120)),
            // The range leaders finish or roll back a started merge on their own, and no other
            // operator should change the ranges meanwhile.
            Self::Merge { .. } => Some(Duration::from_secs(10 * 60)),
            // A snapshot of the whole range is sent, possibly queued behind others.
            Self::CatchUp { .. } => Some(Duration::from_secs(30 * 60)),
        }
    }

    /// Returns the store that receives a new replica, if the step depends on that store. Adding the
    /// learner depends on the range's leader instead.
    pub fn receiving_store(&self) -> Option<StoreId> {
        match self {
            Self::CreateReplica { replica } | Self::CatchUp { replica } => Some(replica.store),
            _ => None,
        }
    }

    /// Returns true if the step may add or remove this replica.
    pub fn involves_replica(&self, id: ReplicaId) -> bool {
        match self {
            Self::CreateFirst { replica }
            | Self::CreateReplica { replica }
            | Self::AddLearner { replica }
            | Self::CatchUp { replica }
            | Self::DestroyReplica { replica } => replica.id == id,
            Self::TransferLeader { .. } => false,
            Self::ChangeVoters(change) => {
                change.promote.contains(&id) || change.remove.contains(&id)
            }
            Self::Split { replicas, .. } => replicas.iter().any(|(_, replica)| *replica == id),
            Self::Merge { .. } => false,
            Self::Recover { request, .. } => request.to == id,
        }
    }

    /// Returns true if the step creates a range from scratch. Such a command is only sent in
    /// responses to the intended store's heartbeats.
    pub fn creates_empty_range(&self) -> bool {
        match self {
            Self::CreateFirst { .. } => true,
            Self::Recover { request, .. } => !request.from.is_some(),
            _ => false,
        }
    }
}

/// Returns the sorted IDs of a range's voters, as listed in a [`VoterChange`].
pub fn voter_ids(range: &Descriptor) -> Vec<ReplicaId> {
    let mut voters: Vec<_> = range.voters().map(|voter| voter.id).collect();
    voters.sort_unstable();
    voters
}
