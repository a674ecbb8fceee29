//! Decides when a store that has started is ready, so that the next one may stop. Performs no I/O.
//!
//! A rolling restart stops the next store as soon as the previous one is ready. If that one's
//! replicas were still behind, their ranges would have to wait for them to reach a quorum. So a
//! store is ready only when no range *waits for* it: its voters have caught up, and no range lacks
//! a voter that the store could provide.
//!
//! A range that has no quorum even with this store does not wait for it. The store would otherwise
//! stay out of service for as long as an unrelated outage lasts.

use holdfast_common::types::ids::StoreId;
use holdfast_common::types::range::Descriptor;

use super::view::{ClusterView, Millis, StoreHealth};
use crate::fsm::state::StoreRecord;
use crate::operator::OperatorKind;

/// Number of log entries by which a follower of a busy range may trail its leader.
pub(super) const MAX_LAG: u64 = 128;

/// Returns true if no range waits for a store that started `uptime` ago.
pub(crate) fn has_caught_up(id: StoreId, uptime: Millis, view: &ClusterView<'_>) -> bool {
    let Some(store) = view.state.stores.get(&id) else {
        return true;
    };

    // The reports must be complete, and come from the new process.
    let has_reported =
        view.heartbeat_age(id) < uptime && !view.awaits_report(id) && !view.is_unresponsive(id);

    // While a new cluster creates its first ranges, they are not in the map, so the check below
    // would pass too early.
    let mut operators = view.state.operators.running();
    let is_founding =
        operators.any(|it| matches!(it.intent.kind, OperatorKind::CreateFirst { .. }));

    let mut ranges = view.state.map.iter_with_system();
    has_reported && !is_founding && !ranges.any(|range| waits_for(range, store, uptime, view))
}

/// Returns true if the store's voter is behind, or if the range lacks a voter that it can provide.
fn waits_for(
    range: &Descriptor,
    store: &StoreRecord,
    uptime: Millis,
    view: &ClusterView<'_>,
) -> bool {
    let Some(voter) = range.voters().find(|voter| voter.store == store.id) else {
        // The store has no voter. The range waits if repair is about to give it one.
        let voters = range.staying_voters();
        let intact = voters.filter(|voter| !view.is_replica_lost(range.id, voter));

        // A store that is ready stays ready. So only stores that are down count against the quorum
        // here, or a short outage of another store would end the wait too early.
        return intact.count() < view.target_voters(range)
            && !view.lacks_quorum(range.id, |it| {
                view.store_health(it.store) == StoreHealth::Down
            })
            && view.state.settings.schedulers.repair
            && (range.replica_on(store.id).is_some() || view.is_valid_target(store, range));
    };

    // The store has a voter, and the leader reports its progress. A report from before the start
    // describes the previous process, and would show the voter as caught up.
    let leader = view.leader(range.id);
    let leader = leader.filter(|leader| view.heartbeat_age(leader.store) < uptime);
    let is_current = leader.is_some_and(|leader| {
        leader.replica == voter.id || view.is_caught_up(range.id, voter.id, MAX_LAG)
    });
    (!is_current || range.is_joint())
        && !view.lacks_quorum(range.id, |it| view.is_unresponsive(it.store))
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::RangeId;

    use super::*;
    use crate::tests::mock_cluster::MockCluster;

    fn range_waits(cluster: &MockCluster, store: u64, uptime: Millis) -> bool {
        let state = &cluster.state;
        let view = cluster.view();
        let range = state.map.get(RangeId(1)).unwrap();
        waits_for(range, &state.stores[&StoreId(store)], uptime, &view)
    }

    #[test]
    fn range_waits_for_a_missing_or_lagging_voter() {
        let mut cluster = MockCluster::new(&["a", "b", "c", "d"]);
        assert!(range_waits(&cluster, 2, 500));
        cluster.replicate(&[2, 3]);
        assert!((1..=4).all(|store| !range_waits(&cluster, store, 500)));

        cluster.now += 600;
        assert!(range_waits(&cluster, 2, 500), "the report is too old");
        cluster.stores.range_mut(RangeId(1)).lag = MAX_LAG + 1;
        cluster.heartbeats();
        assert!(range_waits(&cluster, 2, 500));
    }

    #[test]
    fn store_waits_for_the_first_ranges() {
        let cluster = MockCluster::registered(&["a"]);
        assert!(!has_caught_up(StoreId(1), 500, &cluster.view()));
    }

    #[test]
    fn empty_store_keeps_waiting_while_another_restarts() {
        let mut cluster = MockCluster::new(&["a", "b", "c"]);
        cluster.stores.running.remove(&StoreId(1));
        for (elapsed, expected) in [(5_000, false), (30_000, true)] {
            cluster.now += elapsed;
            cluster.heartbeats();
            assert_eq!(has_caught_up(StoreId(3), 500, &cluster.view()), expected);
        }
    }
}
