//! Removes purged entries without writing a tombstone for each.
//!
//! A purge writes one row, the group's new bounds. Once that row is durable, compactions drop the
//! entries below the bounds. This can expose an overwritten entry, but only below the bounds, where
//! no reader looks.
//!
//! The filter never drops tombstones, and recovery does not replay flushed entries (see the
//! committer's `seal`). So an absent entry stays absent,
//! [`LogEngine::drop_group`](super::LogEngine::drop_group) deletes the rest, and a new group with
//! the same IDs sees nothing of the old one.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::RwLock;

use super::keys::{self, GroupId};

/// What a write asks of the sweep.
#[derive(Debug, Clone, Copy)]
pub(super) enum SweepOrder {
    /// The group's entries up to this index, inclusive, are purged by the same write.
    Purged(GroupId, u64),
    /// The group is being dropped: nothing of it is to be swept out any more.
    Cancel(GroupId),
}

/// The last durably purged index of each group. Clones share the map.
#[derive(Debug, Clone, Default)]
pub(super) struct Garbage(Arc<RwLock<HashMap<GroupId, u64>>>);

impl Garbage {
    pub(super) fn add(&self, group: GroupId, last: u64) {
        self.0.write().insert(group, last);
    }

    pub(super) fn remove(&self, group: GroupId) {
        self.0.write().remove(&group);
    }

    /// True if `key` is the key of a purged entry.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let Some((group, index)) = keys::entry_of(key) else {
            return false;
        };
        self.0.read().get(&group).is_some_and(|last| index <= *last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::{RangeId, ReplicaId};

    #[test]
    fn entries_up_to_an_index_are_garbage_until_the_group_is_dropped() {
        let group = |replica| GroupId {
            range: RangeId(1),
            replica: ReplicaId(replica),
        };
        let garbage = Garbage::default();
        garbage.add(group(1), 4);
        garbage.add(group(1), 7);
        let forgotten = |replica, index| garbage.contains(&keys::entry(group(replica), index));
        assert!(forgotten(1, 0) && forgotten(1, 7) && !forgotten(1, 8) && !forgotten(2, 7));
        assert!(!garbage.contains(keys::PULSE));
        garbage.remove(group(1));
        assert!(!forgotten(1, 0));
    }
}
