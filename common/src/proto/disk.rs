//! Slow-disk reports, which a store sends to the placement driver separately from its heartbeats.

use serde::{Deserialize, Serialize};

use crate::types::ids::StoreId;

/// Reports whether a store's disk keeps up with its Raft log. Sent when the status changes, and
/// every ten seconds while the disk is slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowDiskReport {
    /// The store.
    pub store: StoreId,
    /// True if the disk is slow, in which case no leaders should be moved to the store.
    pub is_slow: bool,
}
