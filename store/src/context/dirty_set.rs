//! Dirty set: the ranges with changes that should be reported to the placement driver promptly.
//!
//! Ranges are tracked individually. When thousands of them change leaders one after another,
//! scanning all replicas for each change would use most of the CPU time.

use std::collections::HashSet;

use holdfast_common::types::ids::{IdHash, RangeId};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Collects changed ranges and wakes the heartbeat loop.
#[derive(Debug, Default)]
pub(crate) struct DirtySet {
    dirty: Mutex<DirtyRanges>,
    notify: Notify,
}

/// The ranges that changed since the last heartbeat.
#[derive(Debug, Default)]
pub(crate) struct DirtyRanges {
    /// True if all replicas must be scanned. Only a full scan detects removed replicas.
    pub all: bool,
    /// The ranges that were marked individually.
    pub ranges: HashSet<RangeId, IdHash>,
}

impl DirtySet {
    /// Marks the replica of `range` as new or changed.
    pub(crate) fn mark(&self, range: RangeId) {
        self.dirty.lock().ranges.insert(range);
        self.notify.notify_one();
    }

    /// Requests a full scan, because any replica may have changed or been removed.
    pub(crate) fn mark_all(&self) {
        self.dirty.lock().all = true;
        self.notify.notify_one();
    }

    /// Waits for a mark since this method last returned.
    pub(crate) async fn changed(&self) {
        self.notify.notified().await;
    }

    /// Returns and clears the set. Call this before scanning the replicas.
    pub(crate) fn take(&self) -> DirtyRanges {
        std::mem::take(&mut self.dirty.lock())
    }
}
