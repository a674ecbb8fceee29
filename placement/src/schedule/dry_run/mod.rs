//! Dry run (`holdfast plan`): runs the real schedulers on a copy of the placement leader's state to
//! predict the effect of a scenario. Changes nothing and performs no I/O.
//!
//! A dry run proceeds in rounds. In each round the operator controller runs the schedulers as
//! usual, and every operator that it admits completes instantly ([`effect`]). The run ends when a
//! round changes nothing, or at a limit. The duration is estimated from the bytes that each store
//! sends or receives per round. Only splits at the bounds of placement rules are simulated. Other
//! splits and merges change the set of ranges, not their placement.

mod effect;
mod report;
mod scenario;
mod sim_state;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_api::operator::ChangeKind;
use holdfast_api::plan::{Plan, PlanRequest, PlannedChange, PlannedStore};
use holdfast_common::env::clock;
use holdfast_common::types::ids::StoreId;

use self::sim_state::SimState;
use super::OperatorController;
use crate::cluster::rule_status::{self, RuleStatus};
use crate::cluster::view::{ClusterView, StoreHealth};
use crate::fsm::command::Command;
use crate::fsm::state::StoreIntent;
use crate::operator::{OperatorIntent, OperatorStatus};

/// Maximum number of rounds in a dry run.
pub const MAX_ROUNDS: usize = 2_000;

/// Maximum number of changes in a dry run.
pub const MAX_CHANGES: usize = 50_000;

/// Maximum time spent computing a dry run.
const TIME_LIMIT: Duration = Duration::from_secs(10);

/// Maximum length of each list in the result. Further items are only counted.
const MAX_LISTED: usize = 1_000;

/// A simulation on a copy of the cluster state.
pub struct DryRun {
    sim: SimState,
    controller: OperatorController,
    changes: Vec<PlannedChange>,
    /// Sum over all rounds of the bytes that the busiest store sends or receives.
    bottleneck_bytes: u64,
}

impl DryRun {
    /// Copies the cluster state.  
    pub fn new(view: &ClusterView<'_>) -> Self {
        Self {
            sim: SimState::new(view),
            controller: OperatorController::default(),
            changes: Vec::new(),
            bottleneck_bytes: 0,
        }
    }

    /// Applies the scenario and runs the schedulers until they converge or a limit is reached.
    ///
    /// # Errors
    /// Fails if the scenario is invalid for this cluster.
    pub fn run(mut self, scenario: &PlanRequest) -> Result<Plan, String> {
        let deadline = clock::now() + TIME_LIMIT;
        self.sim.finish_running_operators();
        let before = report::store_summaries(&self.sim.view());
        let refused = scenario::apply(scenario, &mut self.sim)?;
        let initial_violations = report::violations(&self.sim.view());

        let mut rounds = 0;
        let mut converged = false;
        let mut blocked = BTreeSet::new();
        while !converged
            && rounds < MAX_ROUNDS
            && self.changes.len() < MAX_CHANGES
            && clock::now() < deadline
        {
            rounds += 1;
            (converged, blocked) = self.run_round(rounds);
        }

        let view = self.sim.view();
        let after = report::store_summaries(&view);
        let stores = BTreeSet::from_iter(before.keys().chain(after.keys()));
        let stores = stores.into_iter().map(|store| PlannedStore {
            id: store.0,
            before: before.get(store).copied(),
            after: after.get(store).copied(),
        });
        let rules = rule_status::evaluate(&view.state.rules, &view);
        let default_rate = view.state.settings.move_bytes_per_second;
        let bytes_per_second = scenario.bytes_per_second.unwrap_or(default_rate);
        Ok(Plan {
            converged,
            rounds,
            refused,
            rule_problems: rules.values().flat_map(RuleStatus::problems).collect(),
            changes_total: self.changes.len(),
            moves_total: self.changes.iter().filter(|it| is_move(it.kind)).count(),
            size_bytes: self.changes.iter().map(|it| it.size_bytes).sum(),
            changes: self.changes.into_iter().take(MAX_LISTED).collect(),
            bytes_per_second,
            seconds: self.bottleneck_bytes as f64 / bytes_per_second.max(1) as f64,
            stores: stores.collect(),
            initial_violations,
            violations: report::violations(&view),
            stuck: blocked.into_iter().take(MAX_LISTED).collect(),
        })
    }

    /// Runs one scheduling pass and executes its operators. Returns whether nothing changed, and
    /// the problems that could not be fixed.
    fn run_round(&mut self, round: usize) -> (bool, BTreeSet<String>) {
        let reviewed = self.controller.run_schedulers(&self.sim.view());
        let mut blocked = BTreeSet::new();
        let mut bytes_moved: BTreeMap<StoreId, u64> = BTreeMap::new();
        let changes_before = self.changes.len();
        for reviewed in reviewed {
            match reviewed.result {
                Ok(intent) => self.execute(round, intent, &mut bytes_moved),
                Err(reason) if reviewed.proposal.change.is_none() => {
                    blocked.insert(format!(
                        "range {}: {} ({reason})",
                        reviewed.proposal.range, reviewed.proposal.reason
                    ));
                }
                Err(_) => {}
            }
        }
        let removed_any = self.remove_empty_stores();
        self.bottleneck_bytes += bytes_moved.into_values().max().unwrap_or(0);
        self.sim.advance_time();
        let is_idle = self.changes.len() == changes_before && !removed_any;
        (is_idle, blocked)
    }

    fn execute(
        &mut self,
        round: usize,
        intent: OperatorIntent,
        bytes_moved: &mut BTreeMap<StoreId, u64>,
    ) {
        let size = self.sim.range_size(intent.range);
        let Some(operator) = self.sim.start(&intent) else {
            return;
        };
        if !self.sim.complete(&operator) {
            // The operator does not change placement. Fail it, so that the scheduler backs off from
            // the range.
            let status = OperatorStatus::Failed("not simulated in a dry run".to_owned());
            self.controller
                .on_operator_finished(&operator, &status, self.sim.now);
            return;
        }

        let kind = intent.kind.change_kind();
        let size_bytes = if is_move(kind) { size } else { 0 };
        for store in operator.affected_stores() {
            *bytes_moved.entry(store).or_default() += size_bytes;
        }
        self.changes.push(PlannedChange {
            round,
            scheduler: intent.source,
            range_id: intent.range.0,
            kind,
            change: intent.kind.change(),
            size_bytes,
            why: intent.reason,
        });
    }

    /// Removes the decommissioning stores that are empty, as the placement leader would. Returns
    /// true if there were any.
    fn remove_empty_stores(&mut self) -> bool {
        let view = self.sim.view();
        let leaving = view.state.stores.values();
        let empty: Vec<StoreId> = leaving
            .filter(|store| store.is_leaving() && !view.state.map.has_replica_on(store.id))
            .map(|store| store.id)
            .collect();
        for store in &empty {
            self.sim.apply(&Command::SetStoreIntent {
                store: *store,
                intent: StoreIntent::Removed,
            });
        }
        !empty.is_empty()
    }
}

/// Returns true if a store is up.
fn is_up(store: StoreId, view: &ClusterView<'_>) -> bool {
    view.store_health(store) == StoreHealth::Up
}

/// Returns true if a change copies a replica to a store.
fn is_move(kind: ChangeKind) -> bool {
    matches!(kind, ChangeKind::MoveReplica | ChangeKind::AddReplica)
}

#[cfg(test)]
mod tests;
