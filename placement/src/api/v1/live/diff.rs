//! Computes the changes that a live watcher has not received yet. Performs no I/O.
//!
//! Each watcher keeps only a fingerprint of every entity as it was last sent: eight bytes per
//! range. The data comes from the current snapshot, so repeated changes coalesce, and a slow
//! watcher holds at most the snapshot that it is being sent.

use std::collections::HashMap;
use std::hash::Hash;

use holdfast_common::types::ids::{OperatorId, RangeId, StoreId};

use super::state_cache::{Entities, LiveSnapshot};

/// Maximum number of ranges per event. The rest follow in the next event.
pub(super) const MAX_RANGES_PER_EVENT: usize = 1_000;

/// Fingerprints of the entities last sent to one watcher.
#[derive(Default)]
pub(super) struct SnapshotDiffer {
    singletons: HashMap<&'static str, u64>,
    stores: HashMap<StoreId, u64>,
    ranges: HashMap<RangeId, u64>,
    operators: HashMap<OperatorId, u64>,
    decisions: HashMap<u64, u64>,
    has_started: bool,
}

/// IDs of the entities to send to a watcher.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SnapshotDiff {
    /// True for the watcher's first diff.
    pub(super) is_first: bool,
    /// True if more changes are ready to be sent immediately.
    pub(super) has_more: bool,
    pub(super) singletons: Vec<&'static str>,
    pub(super) stores: Vec<StoreId>,
    pub(super) removed_stores: Vec<StoreId>,
    pub(super) ranges: Vec<RangeId>,
    pub(super) removed_ranges: Vec<RangeId>,
    pub(super) operators: Vec<OperatorId>,
    pub(super) removed_operators: Vec<OperatorId>,
    pub(super) decisions: Vec<u64>,
    pub(super) removed_decisions: Vec<u64>,
}

impl SnapshotDiffer {
    /// Returns true once the first diff has been computed.
    pub(super) fn has_started(&self) -> bool {
        self.has_started
    }

    /// Returns the changes since the previous call.
    pub(super) fn diff(&mut self, snapshot: &LiveSnapshot) -> SnapshotDiff {
        let (singletons, ..) = diff_entities(
            &mut self.singletons,
            fingerprints(&snapshot.singletons),
            usize::MAX,
        );
        let (stores, removed_stores, _) =
            diff_entities(&mut self.stores, fingerprints(&snapshot.stores), usize::MAX);
        let (ranges, removed_ranges, has_more) = diff_entities(
            &mut self.ranges,
            fingerprints(&snapshot.ranges),
            MAX_RANGES_PER_EVENT,
        );
        let (operators, removed_operators, _) = diff_entities(
            &mut self.operators,
            fingerprints(&snapshot.operators),
            usize::MAX,
        );
        let (decisions, removed_decisions, _) = diff_entities(
            &mut self.decisions,
            fingerprints(&snapshot.decisions),
            usize::MAX,
        );
        SnapshotDiff {
            is_first: !std::mem::replace(&mut self.has_started, true),
            has_more,
            singletons,
            stores,
            removed_stores,
            ranges,
            removed_ranges,
            operators,
            removed_operators,
            decisions,
            removed_decisions,
        }
    }
}

fn fingerprints<K: Copy>(entities: &Entities<K>) -> impl Iterator<Item = (K, u64)> {
    entities
        .iter()
        .map(|(id, entity)| (*id, entity.fingerprint))
}

/// Returns up to `limit` new or changed IDs, the removed IDs, and whether more changes remain.
fn diff_entities<K: Copy + Eq + Hash + Ord>(
    sent: &mut HashMap<K, u64>,
    current: impl Iterator<Item = (K, u64)>,
    limit: usize,
) -> (Vec<K>, Vec<K>, bool) {
    let (mut updated, mut present, mut has_more) = (Vec::new(), Vec::new(), false);
    for (id, fingerprint) in current {
        present.push(id);
        if sent.get(&id) == Some(&fingerprint) {
            continue;
        }
        if updated.len() < limit {
            sent.insert(id, fingerprint);
            updated.push(id);
        } else {
            has_more = true;
        }
    }
    let mut removed = Vec::new();
    // A removed entity makes the two counts differ, unless new entities are still unsent.
    if sent.len() != present.len() || has_more {
        present.sort_unstable();
        sent.retain(|id, _| {
            let is_present = present.binary_search(id).is_ok();
            if !is_present {
                removed.push(*id);
            }
            is_present
        });
    }
    (updated, removed, has_more)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::coordinator::leader_state::SchedulingState;
    use crate::tests::mock_cluster::MockCluster;

    fn diff(differ: &mut SnapshotDiffer, cluster: &MockCluster) -> SnapshotDiff {
        let (scheduling, previous) = (SchedulingState::default(), LiveSnapshot::default());
        differ.diff(&LiveSnapshot::build(
            &cluster.view(),
            &scheduling,
            Value::Null,
            &previous,
        ))
    }

    #[test]
    fn first_diff_is_complete_and_later_ones_are_incremental() {
        let mut cluster = MockCluster::new(&["a", "b", "c"]);
        let mut differ = SnapshotDiffer::default();
        let first = diff(&mut differ, &cluster);
        assert!(first.is_first && !first.has_more);
        assert_eq!((first.stores.len(), first.ranges.len()), (3, 1));
        assert_eq!(diff(&mut differ, &cluster), SnapshotDiff::default());
        cluster.now += 5_000;
        let silent = diff(&mut differ, &cluster);
        assert_eq!(
            (silent.stores.len(), silent.ranges.len()),
            (3, 0),
            "{silent:?}"
        );
        cluster.heartbeats();
        assert_eq!(diff(&mut differ, &cluster).stores.len(), 3);
    }

    #[test]
    fn large_diff_is_split_without_losing_changes() {
        let mut sent = HashMap::from([(7_u64, 1)]);
        let current = || (0..5_u64).map(|id| (id, id));
        assert_eq!(
            diff_entities(&mut sent, current(), 2),
            (vec![0, 1], vec![7], true)
        );
        assert_eq!(
            diff_entities(&mut sent, current(), 2),
            (vec![2, 3], vec![], true)
        );
        assert_eq!(
            diff_entities(&mut sent, current(), 2),
            (vec![4], vec![], false)
        );
        assert_eq!(
            diff_entities(&mut sent, current(), 2),
            (vec![], vec![], false)
        );
        assert_eq!(
            diff_entities(&mut sent, (1..6_u64).map(|id| (id, id)), 2),
            (vec![5], vec![0], false)
        );
    }
}
