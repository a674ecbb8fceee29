//! Range merge messages between the leaders of the source range and its left neighbor, the target
//! (`docs/internals/split-merge.md`).
//!
//! The source first *freezes*: it commits an entry after which it rejects all reads and writes. The
//! target then takes over its keys.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::ids::{RangeId, StoreId};

/// Asks the leader of the range to the left of `start` to merge in the source range, which begins
/// at `start`. Corresponds to TiKV's `CommitMerge`.
///
/// Idempotent: a target that already contains `start` has committed the merge and reports success.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitMergeRequest {
    /// The source range, which ceases to exist.
    pub source: RangeId,
    /// The source's bounds version as of the freeze. A range that contains `start` with a higher
    /// version has completed the merge.
    pub bounds: u64,
    /// The source's start key. Never empty.
    pub start: Bytes,
    /// The stores that host the source's replicas, in ascending order. The target must be on
    /// exactly these stores.
    pub stores: Vec<StoreId>,
    /// Index of the log entry that froze the source. `None` only checks whether the merge is
    /// possible, and only a leader that can reach a quorum confirms that.
    pub freeze_index: Option<u64>,
}
