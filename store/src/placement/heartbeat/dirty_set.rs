//! What has happened on a store that the placement driver should hear of soon.
//!
//! It names the ranges. When thousands are elected or handed over one after the other, a look at all of them for each would take most of the
//! time that there is.

use std::collections::HashSet;

use holdfast_common::types::ids::{IdHash, RangeId};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct News {
    subjects: Mutex<Subjects>,
    has_come: Notify,
}

/// Of which replicas there is news.
#[derive(Debug, Default)]
pub(super) struct Subjects {
    all: bool,
    ranges: HashSet<RangeId, IdHash>,
}

impl Subjects {
    /// Whether all have to be looked at, which alone shows who is gone.
    pub(super) fn are_all(&self) -> bool {
        self.all
    }

    /// Whether `range` was named.
    pub(super) fn name(&self, range: RangeId) -> bool {
        self.ranges.contains(&range)
    }
}

impl News {
    /// The replica of `range` is new, or has changed.
    pub(crate) fn of(&self, range: RangeId) {
        self.subjects.lock().ranges.insert(range);
        self.has_come.notify_one();
    }

    /// Any replica may have changed, or be gone.
    pub(crate) fn of_all(&self) {
        self.subjects.lock().all = true;
        self.has_come.notify_one();
    }

    /// Returns once there has been any since this last returned.
    pub(super) async fn comes(&self) {
        self.has_come.notified().await;
    }

    /// What there has been since this was last asked. To be asked before the replicas are looked at.
    pub(super) fn take(&self) -> Subjects {
        std::mem::take(&mut self.subjects.lock())
    }
}
