//! Planning of the initial ranges, which one store creates from scratch: the first user range and
//! the system range. Performs no I/O.
//!
//! Two stores must never both create one: clients would write to one and later be routed to the
//! other. The lack of a report does not prove that a store has not created the range, because both
//! the command and the report can be delayed or lost. Another store is therefore chosen only after
//! the first has left the cluster permanently, however long it is unresponsive. A range that the
//! first store created unnoticed, or creates later, is harmless:
//!
//! - *It is never published.* Clients learn of ranges only from the map. For an initial range,
//!   the map accepts only the requested replica, and only while its store is a cluster member.
//!   So no client has written to any other.
//! - *It is never the newer one.* The next store creates the range in a later generation, like a
//!   range recovered without a survivor (`docs/operations/unsafe-recovery.md`), so a late report
//!   cannot replace it.
//! - *No other store executes the command.* It is sent in responses to the intended store's
//!   heartbeats, not to an address that another store may have by now
//!   ([`OperatorStep::creates_empty_range`]).
//!
//! The choice of store takes effect when a command is applied to the replicated state. Successive
//! placement leaders and duplicate commands therefore cannot choose two stores.
//!
//! If the placement state was rebuilt from the stores (an adoption) or its disk was rolled back,
//! the system range may exist without any record of it. Only unsafe recovery assigns it to a store
//! then.
//!
//! A range's *generation* is the part of its epoch that counts its unsafe recoveries.

use holdfast_common::proto::recovery::{LogEnd, RecoverRequest};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Replica, Role};

use super::Planner;
use crate::fsm::state::{ClusterState, IdCounters};
use crate::operator::{
    FIRST_RANGE, OperatorIntent, OperatorKind, OperatorStep, PlanError, SYSTEM_RANGE,
};

/// The operator's source, as shown in the operator list.
const SOURCE: &str = "bootstrap";

impl Planner<'_> {
    /// Plans both initial ranges on the first live store, unless they were planned before.
    pub fn add_initial_ranges(&mut self) {
        let first = self.state.live_stores().next();
        // The first plan allocates the first ID, so a higher counter means that a plan exists.
        let Some(on) = first.filter(|_| self.ids.range_or_replica == FIRST_RANGE.0) else {
            return;
        };
        for range in [FIRST_RANGE, SYSTEM_RANGE] {
            // The range's replica gets the next ID.
            self.ids.range_or_replica = range.0 + 1;
            // Cannot fail: no range or operator exists before the first ID is allocated.
            let _ = self.add(&intent(range, on.id, "first store registered".to_owned()));
        }
    }
}

/// Returns the intent to create an initial range on store `on`.
pub fn intent(range: RangeId, on: StoreId, reason: String) -> OperatorIntent {
    OperatorIntent {
        range,
        kind: OperatorKind::CreateFirst { on },
        source: SOURCE.to_owned(),
        reason,
    }
}

/// Returns an initial range whose store left the cluster without reporting it, and that store.
pub fn abandoned_range(state: &ClusterState) -> Option<(RangeId, StoreId)> {
    let running = state.operators.running();
    let mut running = running.filter(|operator| may_create(state, operator.range()));
    running.find_map(|operator| {
        let (store, ..) = operator.first_replica()?;
        (!state.is_live_store(store)).then_some((operator.range(), store))
    })
}

/// Plans an initial range. Supersedes a running operator only if that operator's store has left the
/// cluster.
pub(super) fn plan(
    state: &ClusterState,
    range: RangeId,
    on: StoreId,
    ids: &mut IdCounters,
) -> Result<Vec<OperatorStep>, PlanError> {
    if !may_create(state, range) {
        return Err(PlanError::Conflict(format!(
            "range {range} may already exist"
        )));
    }
    if !state.is_live_store(on) {
        return Err(PlanError::NoSuchStore(on));
    }

    let replica = Replica {
        id: ReplicaId(ids.allocate()),
        store: on,
        role: Role::Voter,
    };
    let Some(previous) = state.operators.on_range(range) else {
        return Ok(vec![OperatorStep::CreateFirst { replica }]);
    };

    // The previous store may have created the range unnoticed. Wait until it has left permanently,
    // and then use a later generation, so that its range can never replace this one.
    let target = previous.first_replica();
    let Some((.., epoch)) = target.filter(|(store, ..)| !state.is_live_store(*store)) else {
        return Err(PlanError::RangeBusy(range, previous.id));
    };
    let request = RecoverRequest {
        from: ReplicaId::NONE,
        to: replica.id,
        log_end: LogEnd::default(),
        epoch: epoch.after_unsafe_recovery(),
        span: if range == SYSTEM_RANGE {
            Span::system()
        } else {
            Span::everything()
        },
    };
    Ok(vec![OperatorStep::Recover {
        store: on,
        request: Box::new(request),
    }])
}

/// Returns true if an initial range has never been in use.
fn may_create(state: &ClusterState, range: RangeId) -> bool {
    if range == SYSTEM_RANGE {
        state.map.system().is_none() && !state.has_lost_history()
    } else {
        state.map.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use holdfast_common::types::range::{Descriptor, Epoch};

    use super::*;
    use crate::execution::reassign_initial_range;
    use crate::fsm::command::{Command, PlacementResult};
    use crate::operator::OperatorStatus;
    use crate::tests::mock_cluster::{MockCluster, register};

    const RANGE: RangeId = RangeId(1);

    /// Returns a cluster of registered stores. Store 1 was chosen to create the first range and has
    /// been unresponsive since.
    fn bootstrapping_cluster(stores: u64) -> MockCluster {
        let mut cluster = MockCluster::new(&[]);
        for number in 1..=stores {
            cluster.register(number, "a");
            if number > 1 {
                cluster
                    .stores
                    .running
                    .insert(StoreId(number), BTreeMap::new());
            }
        }
        cluster.heartbeats();
        cluster
    }

    fn mark_lost(cluster: &mut MockCluster, number: u64) {
        let store = StoreId(number);
        let directory_id = register(number, "a").directory_id;
        let result = cluster.apply(Command::MarkStoreLost {
            store,
            directory_id,
        });
        assert_eq!(result, PlacementResult::Applied(true));
    }

    fn create_on(store: u64) -> OperatorKind {
        OperatorKind::CreateFirst { on: StoreId(store) }
    }

    /// Returns the delayed report in which store 1 has created the range after all.
    fn late_report() -> Command {
        let replica = Replica {
            id: ReplicaId(2),
            store: StoreId(1),
            role: Role::Voter,
        };
        let epoch = Epoch {
            bounds: 1,
            membership: 5,
        };
        Command::UpdateRanges(vec![Descriptor {
            id: RANGE,
            span: Span::everything(),
            epoch,
            replicas: vec![replica],
        }])
    }

    #[test]
    fn initial_ranges_are_planned_once() {
        let cluster = bootstrapping_cluster(2);
        let kinds = cluster.state.operators.running().map(|it| &it.intent.kind);
        assert_eq!(Vec::from_iter(kinds), [&create_on(1); 2]);
    }

    #[test]
    fn first_range_is_reassigned_only_after_store_leaves() {
        let mut cluster = bootstrapping_cluster(3);
        cluster.run();
        assert_eq!(
            reassign_initial_range(&cluster.view()),
            None,
            "the store may have created the range and may come back"
        );
        let result = cluster.start(1, create_on(2));
        assert!(
            matches!(result, Err(PlanError::RangeBusy(..))),
            "{result:?}"
        );

        mark_lost(&mut cluster, 1);
        let intent = reassign_initial_range(&cluster.view()).expect("reassign to another store");
        assert_eq!((intent.range, &intent.kind), (RANGE, &create_on(2)));
        let operator = cluster.start(1, intent.kind).expect("start the operator");
        let intent =
            reassign_initial_range(&cluster.view()).expect("reassign the system range too");
        cluster
            .start(SYSTEM_RANGE.0, intent.kind)
            .expect("start the operator");
        assert_eq!(
            reassign_initial_range(&cluster.view()),
            None,
            "only one store is asked at a time"
        );
        let result = cluster.start(1, create_on(3));
        assert!(
            matches!(result, Err(PlanError::RangeBusy(..))),
            "{result:?}"
        );

        cluster.run();
        assert_eq!(cluster.operator(operator).status, OperatorStatus::Done);
        let range = cluster
            .state
            .map
            .get(RANGE)
            .expect("the first range exists");
        assert!(range.replicas.len() == 1 && range.replica_on(StoreId(2)).is_some());
        let result = cluster.start(1, create_on(3));
        assert!(matches!(result, Err(PlanError::Conflict(_))), "{result:?}");
        let system = cluster.state.map.system().expect("the system range exists");
        assert!(system.replica_on(StoreId(2)).is_some() && system.epoch.generation() == 1);
        assert!(cluster.start(SYSTEM_RANGE.0, create_on(3)).is_err());
    }

    #[test]
    fn system_range_is_not_reassigned_after_a_rollback() {
        let mut cluster = bootstrapping_cluster(2);
        cluster.apply(late_report());
        cluster.state.was_rolled_back = true;
        mark_lost(&mut cluster, 1);
        assert_eq!(reassign_initial_range(&cluster.view()), None);
        assert!(cluster.start(SYSTEM_RANGE.0, create_on(2)).is_err());
    }

    #[test]
    fn report_from_departed_store_is_ignored() {
        let mut cluster = bootstrapping_cluster(2);
        mark_lost(&mut cluster, 1);
        cluster.apply(late_report());
        assert!(
            cluster.state.map.is_empty(),
            "no store would serve the range"
        );
        cluster.start(1, create_on(2)).expect("start the operator");
        cluster.apply(late_report());
        assert!(cluster.state.map.is_empty());
        cluster.run();
        let map = cluster.state.map.clone();
        assert!(map.has_replica_on(StoreId(2)));
        cluster.apply(late_report());
        assert_eq!(cluster.state.map, map);
    }

    #[test]
    fn late_report_from_chosen_store_is_accepted() {
        let mut cluster = bootstrapping_cluster(2);
        cluster.run();
        cluster.apply(late_report());
        assert!(cluster.state.map.has_replica_on(StoreId(1)));
        assert_eq!(reassign_initial_range(&cluster.view()), None);
    }

    #[test]
    fn each_reassignment_starts_a_new_generation() {
        let mut cluster = bootstrapping_cluster(3);
        mark_lost(&mut cluster, 1);
        cluster.start(1, create_on(2)).expect("start the operator");
        mark_lost(&mut cluster, 2);
        cluster.start(1, create_on(3)).expect("start the operator");
        cluster.run();
        let range = cluster
            .state
            .map
            .get(RANGE)
            .expect("the first range exists");
        assert!(range.replica_on(StoreId(3)).is_some());
        assert_eq!(range.epoch.generation(), 2);
    }
}
