//! Messages for the consistency check, which compares the checksums of a range's replicas
//! (`docs/internals/testing.md`). The placement driver requests a check, the stores run it, and
//! they report any divergence back.

use serde::{Deserialize, Serialize};

use super::raft::LogId;
use crate::types::ids::{RangeId, ReplicaId, StoreId};
use crate::types::range::Epoch;

/// Maximum number of ranges in a [`DivergenceReport`].
pub const MAX_DIVERGED_RANGES: usize = 64;

/// Asks the store that leads a range to compare its replicas. The response is sent when the check
/// has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsistencyCheckRequest {
    /// The range.
    pub range: RangeId,
}

/// Asks a store for its replica's checksum as of the check's log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChecksumRequest {
    /// The range.
    pub range: RangeId,
    /// The replica to checksum.
    pub replica: ReplicaId,
    /// The ID of the check.
    pub check_id: u64,
    /// Index of the log entry that carries the check.
    pub index: u64,
}

/// The response to a [`ChecksumRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChecksumResponse {
    /// The checksum, if available.
    pub status: ChecksumStatus,
    /// True if the store still has the range recorded as diverged.
    pub has_divergence: bool,
}

/// The state of a replica's checksum computation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChecksumStatus {
    /// The checksum has been computed.
    Ready(ReplicaChecksum),
    /// The replica has not applied the entry yet, or is still scanning its rows.
    Pending,
    /// No checksum will be produced, for the given reason. This is no evidence of divergence.
    Unavailable(String),
}

/// A summary of a replica's entire contents at exactly one applied entry. It must be equal on all
/// replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaChecksum {
    /// The last applied entry.
    pub applied: LogId,
    /// The range's epoch.
    pub epoch: Epoch,
    /// Number of rows.
    pub rows: u64,
    /// Total size of the keys and values in bytes.
    pub bytes: u64,
    /// XXH3-128 of the keys and values.
    pub checksum: u128,
}

/// The result for one replica in a [`CheckReport`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaCheckResult {
    /// The replica.
    pub replica: ReplicaId,
    /// Its store.
    pub store: StoreId,
    /// Its checksum, or the reason why it is unavailable.
    pub checksum: Result<ReplicaChecksum, String>,
}

/// The result of a consistency check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckReport {
    /// The range.
    pub range: RangeId,
    /// The ID of the check.
    pub check_id: u64,
    /// Log index at which the replicas were compared.
    pub index: u64,
    /// One result for each replica of the range.
    pub replicas: Vec<ReplicaCheckResult>,
    /// The conclusion drawn from those results.
    pub outcome: CheckOutcome,
}

/// The conclusion of a consistency check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckOutcome {
    /// All replicas have the same checksum.
    Consistent,
    /// The available checksums are equal, but some replicas did not provide one.
    Inconclusive,
    /// At least two checksums differ.
    Diverged {
        /// The replicas that disagree with the majority. Empty if there is no majority.
        suspects: Vec<ReplicaId>,
    },
}

/// All diverged ranges that a store knows of, sent to the placement leader. Replaces the store's
/// previous report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DivergenceReport {
    /// The store.
    pub store: StoreId,
    /// At most [`MAX_DIVERGED_RANGES`] reports.
    pub diverged: Vec<CheckReport>,
}
