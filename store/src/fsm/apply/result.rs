//! Results of applied commands, as returned to the proposer.

use bytes::Bytes;
use holdfast_common::proto::{self, kv, sequencer};
use holdfast_raft::types::ApplyResult;
use serde::{Deserialize, Serialize};

/// The result of [`Command::Writes`](crate::fsm::command::Command::Writes): one item per write, in
/// order.
pub type WriteResults = Vec<Result<kv::WriteOutcome, kv::Error>>;

/// The result of [`Command::Split`](crate::fsm::command::Command::Split).
pub type SplitResult = Result<(), SplitRejection>;

/// The reason a split was rejected. The range is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum SplitRejection {
    /// The range's bounds changed after the split was planned.
    #[error("stale epoch: bounds version is {current}, but the split expects {expected}")]
    StaleBounds {
        /// The bounds version that the split was planned for.
        expected: u64,
        /// The current bounds version.
        current: u64,
    },
    /// The split key is not strictly inside the range.
    #[error("the split key is not strictly inside the range")]
    KeyOutOfRange,
    /// The range is in a joint configuration.
    #[error("a membership change is in progress")]
    JointConfig,
    /// The new replica IDs do not match the range's members.
    #[error("the new replica IDs do not match the range's members: {0}")]
    InvalidReplicas(String),
    /// The range is being merged into its left neighbor.
    #[error("the range is being merged")]
    Merging,
}

/// The result of a merge command. The right range of a merge *freezes* to stop serving. It then
/// either *unfreezes* to give up, or *yields* to make the merge irrevocable. Its left neighbor then
/// *commits* the merge (`docs/internals/split-merge.md`).
pub type MergeResult = Result<(), MergeRejection>;

/// The reason a merge command was rejected. The range is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum MergeRejection {
    /// The range's bounds changed after the merge was planned.
    #[error("stale epoch: bounds version is {current}, but the merge expects {expected}")]
    StaleBounds {
        /// The bounds version that the merge was planned for.
        expected: u64,
        /// The current bounds version.
        current: u64,
    },
    /// The range's membership changed after the merge was planned.
    #[error("stale epoch: membership version is {current}, but the merge expects {expected}")]
    StaleMembership {
        /// The membership version that the merge was planned for.
        expected: u64,
        /// The current membership version.
        current: u64,
    },
    /// The range is already being merged.
    #[error("the range is being merged")]
    Merging,
    /// The range was never frozen, or has been unfrozen.
    #[error("the range is not frozen")]
    NotFrozen,
    /// The range is the first in the key space.
    #[error("the range has no left neighbor")]
    NoLeftNeighbor,
    /// The range has learners or is in a joint configuration.
    #[error("the range has learners, or a membership change is in progress")]
    NonVoters,
}

/// The result of a command, before encoding.
#[derive(Clone, Debug, PartialEq)]
pub enum CommandResult {
    /// The result of a batch of writes, encoded as [`WriteResults`].
    Writes(WriteResults),
    /// The result of a split, encoded as [`SplitResult`].
    Split(SplitResult),
    /// The result of a merge command, encoded as [`MergeResult`].
    Merge(MergeResult),
    /// The result of a sequencer command.
    Sequencer(Result<(), sequencer::Error>),
    /// The result of a lease command: true if its rows were written.
    Leases(bool),
    /// The result of a consistency check command, which changes nothing. Encoded as `()`.
    ConsistencyCheck,
    /// The result of a command that corrects the range's estimated size: true if it was applied.
    CorrectSize(bool),
    /// The result of a command that only carries a stamp, which is its leader's cluster version.
    /// Encoded as `()`.
    Stamp,
}

impl CommandResult {
    /// Converts the result into the form that Raft returns to the proposer.
    pub fn into_apply_result(self) -> ApplyResult {
        match self {
            Self::Writes(results) => ApplyResult::Writes(results),
            other => ApplyResult::Encoded(other.encode()),
        }
    }

    /// Encodes the result with [`proto::encode`].
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Writes(results) => proto::encode(results),
            Self::Split(result) => proto::encode(result),
            Self::Sequencer(result) => proto::encode(result),
            Self::Leases(result) | Self::CorrectSize(result) => proto::encode(result),
            Self::Merge(result) => proto::encode(result),
            Self::ConsistencyCheck | Self::Stamp => proto::encode(&()),
        }
    }
}
