//! Has purged entries swept out without a write for each.
//!
//! A purge takes effect with one row, the group's new bounds. Nobody deletes the entries below: once that row is on disk, whoever writes a
//! memtable out or merges tables leaves them out. What may come back is an entry that was written over, below the bounds, where nobody reads.
//!
//! Tombstones are not left out, and no start reads a journal again for what was (see the committer's `seal`). So what reads as absent stays
//! absent, [`LogEngine::drop_group`](super::LogEngine::drop_group) deletes the rest, and a group that begins anew under the same ids meets
//! nothing of the old one.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};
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

/// Which entries nobody will read again: for each group, those up to an index, inclusive. Clones share it. That a panic elsewhere does no harm
/// to it is what lsm-tree wants to be told.
#[derive(Debug, Clone, Default)]
pub(super) struct Garbage(Arc<AssertUnwindSafe<RwLock<HashMap<GroupId, u64>>>>);

impl Garbage {
    pub(super) fn add(&self, group: GroupId, last: u64) {
        self.0.write().insert(group, last);
    }

    pub(super) fn remove(&self, group: GroupId) {
        self.0.write().remove(&group);
    }
}

/// For memtables that are written out.
impl Factory for Garbage {
    fn name(&self) -> &str {
        "purged entries"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(self.clone())
    }

    fn forgets(&self, key: &[u8]) -> bool {
        let Some((group, index)) = keys::entry_of(key) else {
            return false;
        };
        self.0.read().get(&group).is_some_and(|last| index <= *last)
    }
}

/// For tables that are merged.
impl CompactionFilter for Garbage {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        Ok(if self.forgets(item.key()) {
            Verdict::Destroy
        } else {
            Verdict::Keep
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{RangeId, ReplicaId};

    #[test]
    fn entries_up_to_an_index_are_garbage_until_the_group_is_dropped() {
        let group = |replica| GroupId {
            range: RangeId(1),
            replica: ReplicaId(replica),
        };
        let garbage = Garbage::default();
        garbage.add(group(1), 4);
        garbage.add(group(1), 7);
        let forgotten = |replica, index| garbage.forgets(&keys::entry(group(replica), index));
        assert!(forgotten(1, 0) && forgotten(1, 7) && !forgotten(1, 8) && !forgotten(2, 7));
        assert!(!garbage.forgets(keys::PULSE));
        garbage.remove(group(1));
        assert!(!forgotten(1, 0));
    }
}
