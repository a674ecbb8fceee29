//! Compaction filter that removes purged entries without writing a tombstone for each.
//!
//! A purge removes entries from the start of a log, and writes only one row: the ID of the last
//! purged entry. Once that row is durable, flushes and compactions drop the entries up to it. If an
//! index was written twice, dropping the newer entry can expose the older one. That is harmless,
//! because readers never access a purged index.
//!
//! When a group is dropped, a new group with the same IDs must see none of its entries.
//! [`LogEngine::drop_group`](super::LogEngine::drop_group) deletes only the entries that it finds,
//! so an absent entry must stay absent. It does, because the filter never drops tombstones, and
//! recovery does not replay flushed entries.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::RwLock;

use super::keys::{self, GroupId};

/// A change to the [`PurgeFilter`] that accompanies a write.
#[derive(Debug, Clone, Copy)]
pub(super) enum PurgeFilterUpdate {
    /// The write purges the group's entries up to and including this index.
    Purged(GroupId, u64),
    /// The group is being dropped, so compactions must stop filtering its entries.
    Cancel(GroupId),
}

/// The last durably purged index of each group. Clones share the map.
#[derive(Debug, Clone, Default)]
pub(super) struct PurgeFilter(Arc<RwLock<HashMap<GroupId, u64>>>);

impl PurgeFilter {
    pub(super) fn add(&self, group: GroupId, last: u64) {
        self.0.write().insert(group, last);
    }

    pub(super) fn remove(&self, group: GroupId) {
        self.0.write().remove(&group);
    }

    /// Returns true if `key` is the key of a purged entry.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let Some((group, index)) = keys::parse_entry(key) else {
            return false;
        };
        self.0.read().get(&group).is_some_and(|last| index <= *last)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::{RangeId, ReplicaId};

    use super::*;

    #[test]
    fn filter_matches_purged_entries_until_group_is_dropped() {
        let group = |replica| GroupId {
            range: RangeId(1),
            replica: ReplicaId(replica),
        };
        let filter = PurgeFilter::default();
        filter.add(group(1), 4);
        filter.add(group(1), 7);
        let is_purged = |replica, index| filter.contains(&keys::entry(group(replica), index));
        assert!(is_purged(1, 0) && is_purged(1, 7) && !is_purged(1, 8) && !is_purged(2, 7));
        assert!(!filter.contains(&[0xff]));
        filter.remove(group(1));
        assert!(!is_purged(1, 0));
    }
}
