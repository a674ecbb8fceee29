//! Starts the operators that the leader has [planned](crate::plan). Performs no I/O.
//!
//! The state can change between planning and apply. A plan therefore names the state that it
//! depends on, and has no effect in any other. That state includes the ID counters, so no ID is
//! allocated twice, and a duplicate of the command starts nothing.

use holdfast_common::types::ids::OperatorId;
use holdfast_common::types::range::{Descriptor, Epoch};
use serde::{Deserialize, Serialize};

use super::state::{ClusterState, IdCounters, StoreIntent};
use crate::operator::{Operator, OperatorIntent, OperatorStatus, OperatorStep};

/// Operators that start together or not at all.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The state from which the steps were derived.
    pub(crate) basis: PlanBasis,
    /// The operators. They get the next operator IDs, in order.
    pub(crate) operators: Vec<(OperatorIntent, Vec<OperatorStep>)>,
    /// The number of range and replica IDs that the steps use, starting at the next one.
    pub(crate) new_ids: u32,
    /// Wall-clock time in milliseconds.
    pub(crate) now_ms: u64,
}

/// The parts of the state that a plan depends on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PlanBasis {
    next_ids: IdCounters,
    settings_version: u64,
    /// The target states of all stores, in ID order.
    stores: Vec<StoreIntent>,
    has_user_range: bool,
    has_system_range: bool,
    /// The epoch and the running operator of each range that the plan changes.
    ranges: Vec<(Option<Epoch>, Option<OperatorId>)>,
}

impl ClusterState {
    /// Returns the current basis for a plan of `operators`.
    pub(crate) fn plan_basis(
        &self,
        operators: &[(OperatorIntent, Vec<OperatorStep>)],
    ) -> PlanBasis {
        let ranges = operators.iter().flat_map(|(intent, _)| intent.ranges());
        let ranges = ranges.map(|id| {
            let epoch = self.map.get(id).map(|range| range.epoch);
            (epoch, self.operators.on_range(id).map(|it| it.id))
        });
        PlanBasis {
            next_ids: self.next_ids,
            settings_version: self.settings_version,
            stores: self.stores.values().map(|store| store.intent).collect(),
            has_user_range: !self.map.is_empty(),
            has_system_range: self.map.system().is_some(),
            ranges: ranges.collect(),
        }
    }

    /// Starts the operators of a plan. Returns false, and changes nothing, if the plan is stale.
    pub(super) fn start_operators(&mut self, plan: &Plan) -> bool {
        if plan.basis != self.plan_basis(&plan.operators) {
            return false;
        }

        self.next_ids.range_or_replica += u64::from(plan.new_ids);
        for (intent, steps) in &plan.operators {
            let id = OperatorId(self.next_ids.operator);
            self.next_ids.operator += 1;

            // The planner accepts a range that has an operator only if the new one supersedes it.
            if let Some(previous) = self.operators.on_range(intent.range) {
                let status = OperatorStatus::Cancelled(format!("superseded by operator {id}"));
                self.operators.end(previous.id, status, plan.now_ms);
            }
            self.operators.start(Operator {
                id,
                intent: intent.clone(),
                steps: steps.clone(),
                current: 0,
                status: OperatorStatus::Running,
                created_ms: plan.now_ms,
                ended_ms: None,
            });
        }
        true
    }

    /// Returns true if the range map may accept a reported range.
    ///
    /// If the store that was chosen to create an [initial range](crate::plan::bootstrap) leaves the
    /// cluster, another is chosen, and both may report one. So accept only the replica that the
    /// running operator names. A state that was rebuilt from the stores (an adoption) or rolled
    /// back may lack that operator, and skips this check.
    pub(super) fn is_expected(&self, reported: &Descriptor) -> bool {
        let exists = if reported.span.is_system() {
            self.map.system().is_some()
        } else {
            !self.map.is_empty()
        };
        if exists || self.has_lost_history() {
            return true;
        }
        let operator = self.operators.on_range(reported.id);
        operator
            .and_then(Operator::first_replica)
            .is_some_and(|(store, id, _)| {
                self.is_live_store(store) && reported.replica(id).is_some()
            })
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::{RangeId, StoreId};

    use super::*;
    use crate::fsm::command::{Command, StateChanges};
    use crate::operator::{FIRST_RANGE, OperatorKind, PlanError, SYSTEM_RANGE};
    use crate::plan::Planner;
    use crate::tests::mock_cluster::{MockCluster, intent, recovery};

    fn add_replica(range: RangeId) -> OperatorIntent {
        intent(range, OperatorKind::AddReplica { to: StoreId(2) })
    }

    fn plan(state: &ClusterState, intent: &OperatorIntent) -> Command {
        let mut planner = Planner::new(state);
        planner.add(intent).unwrap();
        planner.finish(0).unwrap()
    }

    /// Returns a cluster of two stores, with both initial ranges on the first.
    fn two_ranges() -> MockCluster {
        let mut cluster = MockCluster::registered(&["a", "b"]);
        cluster.run();
        cluster
    }

    fn assert_stale(cluster: &mut MockCluster, command: &Command) {
        let (before, mut changes) = (cluster.state.clone(), StateChanges::default());
        cluster.state.apply(command, &mut changes);
        assert_eq!(cluster.state, before);
        assert_eq!(changes, StateChanges::default());
    }

    #[test]
    fn plan_has_no_effect_after_its_basis_changes() {
        let changes: [fn(&mut MockCluster); 4] = [
            |cluster| cluster.state.settings_version += 1,
            |cluster| drop(cluster.start_intent(&add_replica(SYSTEM_RANGE))),
            |cluster| {
                let (store, intent) = (StoreId(2), StoreIntent::Decommissioning);
                cluster.apply(Command::SetStoreIntent { store, intent });
            },
            |cluster| {
                let mut range = cluster.state.map.get(FIRST_RANGE).unwrap().clone();
                range.epoch.membership += 1;
                cluster.apply(Command::UpdateRanges(vec![range]));
            },
        ];
        for change in changes {
            let mut cluster = two_ranges();
            let command = plan(&cluster.state, &add_replica(FIRST_RANGE));
            change(&mut cluster);
            assert_stale(&mut cluster, &command);
        }
    }

    #[test]
    fn plan_supersedes_only_the_operator_that_it_saw() {
        let mut cluster = two_ranges();
        let id = cluster.start_intent(&add_replica(FIRST_RANGE)).unwrap();
        let kind = recovery(cluster.state.map.get(FIRST_RANGE).unwrap());
        let command = plan(&cluster.state, &intent(FIRST_RANGE, kind));
        cluster.state.operators.end(id, OperatorStatus::Done, 0);
        assert_stale(&mut cluster, &command);
    }

    #[test]
    fn duplicate_starts_nothing_even_after_the_operator_has_ended() {
        let mut cluster = two_ranges();
        let kind = OperatorKind::TransferLeader { to: StoreId(1) };
        let command = plan(&cluster.state, &intent(FIRST_RANGE, kind));
        cluster.apply(command.clone());
        let id = cluster.state.operators.on_range(FIRST_RANGE).unwrap().id;
        cluster.state.operators.end(id, OperatorStatus::Done, 0);
        assert_stale(&mut cluster, &command);
    }

    #[test]
    fn operators_of_one_plan_share_no_range_or_id_and_respect_the_limit() {
        let mut cluster = two_ranges();
        cluster.state.settings.max_operators = 2;
        let mut planner = Planner::new(&cluster.state);
        let first = planner.add(&add_replica(FIRST_RANGE)).unwrap();
        let busy = PlanError::RangeBusy(FIRST_RANGE, first);
        assert_eq!(planner.add(&add_replica(FIRST_RANGE)), Err(busy));
        let second = planner.add(&add_replica(SYSTEM_RANGE)).unwrap();
        let limit = PlanError::TooManyOperators(2);
        assert_eq!(planner.add(&add_replica(RangeId(9))), Err(limit));

        let command = planner.finish(0).unwrap();
        cluster.apply(command);
        cluster.run();
        let replicas = [first, second].map(|id| {
            let range = cluster.state.map.get(cluster.operator(id).range()).unwrap();
            range.replica_on(StoreId(2)).unwrap().id.0
        });
        assert_eq!(
            (replicas, cluster.state.next_ids.range_or_replica),
            ([5, 6], 7)
        );
    }
}
