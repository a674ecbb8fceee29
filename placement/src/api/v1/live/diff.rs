//! Computes the changes that a live watcher has not received yet. Performs no I/O.
//!
//! Each watcher keeps only a fingerprint of every entity as it was last sent: eight bytes per
//! range. The data comes from the current snapshot, so repeated changes coalesce, and a slow
//! watcher holds at most the snapshot that it is being sent.

use std::collections::HashMap;

use holdfast_api::cluster::Cluster;
use holdfast_api::live::StateUpdate;
use holdfast_api::settings::Settings;

use super::state_cache::{Entities, LiveSnapshot};

/// Maximum number of ranges per event. The rest follow in the next event.
pub(super) const MAX_RANGES_PER_EVENT: usize = 1_000;

/// The state last sent to one watcher. Listed entities are kept as fingerprints, by ID.
#[derive(Default)]
pub(super) struct SnapshotDiffer {
    cluster: Option<Cluster>,
    config: Option<Settings>,
    stores: HashMap<u64, u64>,
    ranges: HashMap<u64, u64>,
    operators: HashMap<u64, u64>,
    decisions: HashMap<u64, u64>,
}

impl SnapshotDiffer {
    /// Returns true once the first diff has been computed.
    pub(super) fn has_started(&self) -> bool {
        self.cluster.is_some()
    }

    /// Returns the changes since the previous call.
    pub(super) fn diff(&mut self, snapshot: &LiveSnapshot) -> StateUpdate {
        let mut update = StateUpdate {
            first: !self.has_started(),
            cluster: diff_value(&mut self.cluster, &snapshot.cluster),
            config: diff_value(&mut self.config, &snapshot.config),
            ..StateUpdate::default()
        };
        (update.ranges, update.removed_ranges, update.more) =
            diff_entities(&mut self.ranges, &snapshot.ranges, MAX_RANGES_PER_EVENT);
        (update.stores, update.removed_stores, _) =
            diff_entities(&mut self.stores, &snapshot.stores, usize::MAX);
        (update.operators, update.removed_operators, _) =
            diff_entities(&mut self.operators, &snapshot.operators, usize::MAX);
        (update.decisions, update.removed_decisions, _) =
            diff_entities(&mut self.decisions, &snapshot.decisions, usize::MAX);
        update
    }
}

/// Returns `current` if it differs from the value that was last sent.
fn diff_value<T: Clone + PartialEq>(sent: &mut Option<T>, current: &T) -> Option<T> {
    (sent.as_ref() != Some(current)).then(|| sent.insert(current.clone()).clone())
}

/// Returns up to `limit` new or changed entities, the removed IDs, and whether more changes remain.
fn diff_entities<T: Clone>(
    sent: &mut HashMap<u64, u64>,
    current: &Entities<T>,
    limit: usize,
) -> (Vec<T>, Vec<u64>, bool) {
    let mut updated = Vec::new();
    let mut has_more = false;
    for (id, entity) in current {
        if sent.get(id) == Some(&entity.fingerprint) {
            continue;
        }
        if updated.len() == limit {
            has_more = true;
            break;
        }
        sent.insert(*id, entity.fingerprint);
        updated.push(entity.value.clone());
    }

    // A removed entity makes the two counts differ, unless new entities are still unsent.
    let mut removed = Vec::new();
    if sent.len() != current.len() || has_more {
        let gone = sent.extract_if(|id, _| !current.contains_key(id));
        removed.extend(gone.map(|(id, _)| id));
    }
    (updated, removed, has_more)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::api::v1::live::state_cache::Entity;
    use crate::coordinator::leader_state::SchedulingState;
    use crate::tests::mock_cluster::MockCluster;

    fn diff(differ: &mut SnapshotDiffer, cluster: &MockCluster) -> StateUpdate {
        let scheduling = SchedulingState::default();
        let previous = LiveSnapshot::default();
        differ.diff(&LiveSnapshot::build(
            &cluster.view(),
            &scheduling,
            Cluster::default(),
            &previous,
        ))
    }

    #[test]
    fn first_diff_is_complete_and_later_ones_are_incremental() {
        let mut cluster = MockCluster::new(&["a", "b", "c"]);
        let mut differ = SnapshotDiffer::default();
        let first = diff(&mut differ, &cluster);
        assert!(first.first && !first.more);
        assert_eq!((first.stores.len(), first.ranges.len()), (3, 1));
        assert_eq!(diff(&mut differ, &cluster), StateUpdate::default());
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
        let entity = |id| {
            (
                id,
                Arc::new(Entity {
                    fingerprint: id,
                    value: id,
                }),
            )
        };
        let current = (0..5).map(entity).collect();
        assert_eq!(
            diff_entities(&mut sent, &current, 2),
            (vec![0, 1], vec![7], true)
        );
        assert_eq!(
            diff_entities(&mut sent, &current, 2),
            (vec![2, 3], vec![], true)
        );
        assert_eq!(
            diff_entities(&mut sent, &current, 2),
            (vec![4], vec![], false)
        );
        assert_eq!(
            diff_entities(&mut sent, &current, 2),
            (vec![], vec![], false)
        );
        assert_eq!(
            diff_entities(&mut sent, &(1..6).map(entity).collect(), 2),
            (vec![5], vec![0], false)
        );
    }
}
