//! Precheck for draining or decommissioning a store: what would have to move, and whether it can.
//! Performs no I/O.
//!
//! *Draining* transfers a store's leaders away, and *decommissioning* moves its replicas too. Both
//! are an *evacuation*. A store's *intent* is its target state.

use std::collections::BTreeMap;

use holdfast_api::store::{EvacuationPlan, PlannedMove};
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::range::{Descriptor, Replica, Role};

use super::StoreScore;
use super::selector::{count_zone_peers, is_schedulable, rank_targets_with_assigned};
use crate::cluster::view::ClusterView;
use crate::fsm::state::{StoreIntent, StoreRecord};
use crate::operator::OperatorKind;

/// Maximum number of problems listed. Further ones are only counted.
const MAX_LISTED_PROBLEMS: usize = 8;

/// Computes what would happen to a store's replicas and leaders if its intent were `intent`.
pub fn plan_evacuation(
    store: &StoreRecord,
    intent: StoreIntent,
    view: &ClusterView<'_>,
) -> EvacuationPlan {
    let mut planner = EvacuationPlanner {
        view,
        plan: EvacuationPlan::default(),
        assigned: BTreeMap::new(),
        assigned_bytes: BTreeMap::new(),
        omitted_problems: 0,
    };
    if intent == StoreIntent::Decommissioning {
        planner.check_remaining_stores(store);
    }
    for range in view.state.map.iter_with_system() {
        if let Some(replica) = range.replica_on(store.id).copied() {
            planner.count_replica(range, replica, intent);
        }
        if intent == StoreIntent::Decommissioning
            && let Some(range) = projected_descriptor(range, view)
            && let Some(replica) = range.replica_on(store.id).copied()
        {
            planner.place_replica(&range, replica);
        }
    }

    let mut plan = planner.plan;
    let omitted = planner.omitted_problems;
    if omitted > 0 {
        plan.problems.push(format!("and {omitted} more"));
    }
    plan.possible = plan.problems.is_empty();
    plan
}

/// Returns a range's descriptor after its running operator or unfinished membership change, or
/// `None` if it is being merged away. A replica that is being moved thus counts only on its target
/// store.
fn projected_descriptor(range: &Descriptor, view: &ClusterView<'_>) -> Option<Descriptor> {
    let running = view.state.operators.on_range(range.id);
    let is_merge_source = running.is_some_and(|operator| {
        operator.range() == range.id && matches!(operator.intent.kind, OperatorKind::Merge { .. })
    });
    if is_merge_source {
        return None;
    }
    let mut projected = running.map_or_else(
        || range.clone(),
        |operator| operator.resulting_descriptor(range),
    );
    // Leftover learners will be removed.
    projected
        .replicas
        .retain(|replica| replica.role == Role::Voter);
    Some(projected)
}

/// Builds an [`EvacuationPlan`] range by range.
struct EvacuationPlanner<'a> {
    view: &'a ClusterView<'a>,
    plan: EvacuationPlan,
    /// Number and size of the replicas assigned to each store so far.
    assigned: BTreeMap<StoreId, usize>,
    assigned_bytes: BTreeMap<StoreId, u64>,
    /// Number of problems beyond those listed.
    omitted_problems: usize,
}

impl EvacuationPlanner<'_> {
    /// Checks that enough other stores remain for the replication factor, and for each placement
    /// rule that allows replicas on `store`.
    fn check_remaining_stores(&mut self, store: &StoreRecord) {
        let state = self.view.state;
        let stays = |other: &&StoreRecord| other.id != store.id && other.is_staying();
        let others = state.stores.values().filter(stays).count();
        let replication_factor = state.replication_factor();
        if others < replication_factor && !state.map.is_empty() {
            self.add_problem(format!(
                "only {others} stores would remain, but replication_factor is \
                 {replication_factor}: add a store first"
            ));
        }
        let placing = state.rules.iter().filter(|rule| rule.affects_placement());
        for rule in placing.filter(|rule| rule.allows(store)) {
            let others = state.stores.values().filter(stays);
            let allowed = others.filter(|other| rule.allows(other)).count();
            let name = &rule.name;
            let replicas = state.required_voters(Some(rule));
            if allowed < replicas {
                self.add_problem(format!(
                    "only {allowed} stores would remain for rule {name}, which needs {replicas}: \
                     add a store or change the rule first"
                ));
            }
        }
    }

    /// Adds a replica to the plan's totals. For a drain, checks that its leadership can move.
    fn count_replica(&mut self, range: &Descriptor, replica: Replica, intent: StoreIntent) {
        let is_leader = self.view.leader_store(range.id) == Some(replica.store);
        if range.span.is_system() {
            self.plan.sequencer_replica = true;
            self.plan.sequencer_leader = is_leader;
        } else {
            self.plan.ranges += 1;
            self.plan.size_bytes += self.view.replica_bytes(range.id);
            self.plan.leaders += usize::from(is_leader);
        }
        // A voter that is lagging or briefly unreachable is not a problem: the drain waits for it.
        let may_lead = |other: &Replica| {
            other.store != replica.store && is_schedulable(other.store, self.view)
        };
        if intent == StoreIntent::Draining && is_leader && !range.voters().any(may_lead) {
            self.add_problem(format!(
                "range {}: no other voter can become leader",
                range.id
            ));
        }
    }

    /// Finds a target store for a replica, unless its range has a surplus voter and the replica can
    /// simply be removed.
    fn place_replica(&mut self, range: &Descriptor, replica: Replica) {
        if range.voters().count() > self.view.required_voters(range) {
            return;
        }
        let bytes = self.view.replica_bytes(range.id);
        let scores = rank_targets_with_assigned(range, replica, &self.assigned, self.view);
        let fits = |score: &&StoreScore| self.has_space_for(score.store, bytes);
        let Some(to) = scores.iter().find(fits).map(|best| best.store) else {
            return self.add_problem(format!("range {}: no eligible target store", range.id));
        };

        // The sequencer's range needs a target too, but the plan lists only the moves of user
        // ranges.
        if range.span.is_system() {
            return;
        }
        *self.assigned.entry(to).or_default() += 1;
        *self.assigned_bytes.entry(to).or_default() += bytes;
        let shares_zone = count_zone_peers(range, Some(replica), to, self.view) > 0;
        self.plan.shared_zones += usize::from(shares_zone);
        self.plan.moves.push(PlannedMove {
            range_id: range.id.0,
            to_store: to.0,
            size_bytes: bytes,
        });
    }

    /// Returns true if a store has space for `bytes` in addition to the replicas already assigned
    /// to it.
    fn has_space_for(&self, store: StoreId, bytes: u64) -> bool {
        let assigned = self.assigned_bytes.get(&store).copied().unwrap_or(0);
        self.view.can_store(store, assigned.saturating_add(bytes))
    }

    fn add_problem(&mut self, problem: String) {
        if self.plan.problems.len() < MAX_LISTED_PROBLEMS {
            self.plan.problems.push(problem);
        } else {
            self.omitted_problems += 1;
        }
    }
}
