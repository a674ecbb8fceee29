//! Disk space of the stores, projected to when the running operators are done. Performs no I/O.
//!
//! The space of a removed replica is reclaimed only by compaction, which may happen much later. If
//! only free space counted, a nearly full store would keep shedding replicas until it was empty,
//! and get them all back later.
//!
//! So stores are compared by the *weight* of their replicas relative to their *usable capacity*. A
//! replica's weight is its size plus a small constant. The usable capacity is the used plus the
//! free bytes, which compaction does not change. Balancing does not move a replica to a store that
//! is *fuller* by this measure. The rule applies only once that store is a third full, or small
//! disks would stay empty.

use std::collections::BTreeMap;

use holdfast_common::types::ids::StoreId;

use crate::cluster::view::{ClusterView, headroom};
use crate::operator::OperatorStep;

/// Projected disk space of every store that has reported its capacity.
#[derive(Debug)]
pub(super) struct ProjectedSpace(BTreeMap<StoreId, StoreSpace>);

#[derive(Clone, Copy, Debug)]
struct StoreSpace {
    /// Bytes that should stay free, so that replicas can move away before the store rejects puts.
    /// This is 5% of `usable`.
    reserve: u64,
    /// Free bytes.
    free: u64,
    /// Bytes that would be free if the store were empty.
    usable: u64,
}

impl ProjectedSpace {
    /// Computes the projection. A running operator counts in full until it is done.
    pub(super) fn new(view: &ClusterView<'_>) -> Self {
        let reported = view
            .reports
            .stores()
            .filter(|(_, report)| report.capacity.total > 0);
        let space = reported.map(|(store, report)| {
            let capacity = report.capacity;
            let disk = StoreSpace {
                reserve: headroom(capacity),
                free: capacity.available,
                usable: capacity.used.saturating_add(capacity.available),
            };
            (store, disk)
        });

        let mut space = Self(space.collect());
        for operator in view.state.operators.running() {
            let bytes = view.replica_bytes(operator.range());
            for step in &operator.steps {
                match step {
                    OperatorStep::CreateReplica { replica } => {
                        space.add_replica(replica.store, bytes)
                    }
                    OperatorStep::DestroyReplica { replica } => {
                        space.remove_replica(replica.store, bytes)
                    }
                    _ => {}
                }
            }
        }
        space
    }

    /// Returns the stores with less free space than their reserve, worst first.
    pub(super) fn nearly_full(&self) -> Vec<StoreId> {
        let nearly_full = self.0.iter().filter(|(_, disk)| disk.free < disk.reserve);
        let mut nearly_full: Vec<(u64, StoreId)> = nearly_full
            .map(|(store, disk)| (disk.free, *store))
            .collect();
        nearly_full.sort_unstable();
        nearly_full.into_iter().map(|(_, store)| store).collect()
    }

    /// Returns true if a store can take `bytes` and keep 1.5 times its reserve free, so that it
    /// does not become nearly full right away.
    pub(super) fn can_accept(&self, store: StoreId, bytes: u64) -> bool {
        self.0.get(&store).is_none_or(|disk| {
            disk.free
                >= bytes
                    .saturating_add(disk.reserve)
                    .saturating_add(disk.reserve / 2)
        })
    }

    /// Returns true if a store can take `bytes` and keep a quarter of its usable capacity free. A
    /// store that is alone in its zone cannot shed replicas later.
    pub(super) fn has_ample_space(&self, store: StoreId, bytes: u64) -> bool {
        let keeps_a_quarter =
            |disk: &StoreSpace| disk.free >= bytes.saturating_add(disk.usable / 4);
        self.can_accept(store, bytes) && self.0.get(&store).is_none_or(keeps_a_quarter)
    }

    /// Returns true if replicas of this weight exceed a third of a store's usable capacity. Above
    /// that, relative fullness matters.
    pub(super) fn is_space_constrained(&self, store: StoreId, weight: u64) -> bool {
        self.0
            .get(&store)
            .is_some_and(|disk| weight > disk.usable / 3)
    }

    /// Returns true if the first store is fuller than the second, given the weight of each store's
    /// replicas.
    pub(super) fn is_fuller(
        &self,
        (one, weight): (StoreId, u64),
        (other, other_weight): (StoreId, u64),
    ) -> bool {
        let both = self.0.get(&one).zip(self.0.get(&other));
        both.is_some_and(|(disk, other_space)| {
            u128::from(weight) * u128::from(other_space.usable)
                > u128::from(other_weight) * u128::from(disk.usable)
        })
    }

    /// Accounts for the move of a replica of size `bytes`.
    pub(super) fn apply_move(&mut self, from: StoreId, to: StoreId, bytes: u64) {
        self.remove_replica(from, bytes);
        self.add_replica(to, bytes);
    }

    fn add_replica(&mut self, store: StoreId, bytes: u64) {
        if let Some(disk) = self.0.get_mut(&store) {
            disk.free = disk.free.saturating_sub(bytes);
        }
    }

    fn remove_replica(&mut self, store: StoreId, bytes: u64) {
        if let Some(disk) = self.0.get_mut(&store) {
            disk.free = disk.free.saturating_add(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fullness_does_not_depend_on_compaction() {
        let (one, other) = (StoreId(1), StoreId(2));
        let space = |used, free| {
            let reserve = 50;
            let usable = used + free;
            let disk = |free, usable| StoreSpace {
                reserve,
                free,
                usable,
            };
            ProjectedSpace(BTreeMap::from([
                (one, disk(free, usable)),
                (other, disk(600, 1_000)),
            ]))
        };
        // The store had 900 bytes of replicas and shed 500. The cases are before and after
        // compaction.
        for (used, free) in [(960, 40), (460, 540)] {
            let space = space(used, free);
            assert!(!space.is_fuller((one, 400), (other, 400)));
            assert!(space.is_fuller((one, 401), (other, 400)));
        }
        assert_eq!(space(960, 40).nearly_full(), [one]);
        assert!(space(900, 100).can_accept(one, 25) && !space(900, 100).can_accept(one, 26));
        assert!(
            space(600, 400).has_ample_space(one, 150) && !space(600, 400).has_ample_space(one, 151)
        );
        assert!(
            !space(0, 900).is_space_constrained(one, 300)
                && space(0, 900).is_space_constrained(one, 301)
        );
    }
}
