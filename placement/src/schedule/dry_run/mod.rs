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

use holdfast_api::plan::{RejectedRemoval, StoreSummary};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::types::ids::{RangeId, StoreId};

pub use self::report::Violation;
pub use self::scenario::{FailureTarget, Scenario};
use self::sim_state::SimState;
use super::OperatorController;
use crate::cluster::rule_status::{self, RuleStatus};
use crate::cluster::view::{ClusterView, StoreHealth};
use crate::fsm::command::Command;
use crate::fsm::state::StoreIntent;
use crate::operator::{OperatorIntent, OperatorKind, OperatorStatus};

/// Maximum number of rounds in a dry run.
pub const MAX_ROUNDS: usize = 2_000;

/// Maximum number of changes in a dry run.
pub const MAX_CHANGES: usize = 50_000;

/// Maximum time spent computing a dry run.
const TIME_LIMIT: Duration = Duration::from_secs(10);

/// A change that the schedulers would make.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedChange {
    /// Round in which the change is made, starting at 1.
    pub round: usize,
    /// Name of the scheduler that proposes it.
    pub scheduler: String,
    /// The range to change.
    pub range: RangeId,
    /// The change.
    pub kind: OperatorKind,
    /// Approximate number of bytes moved.
    pub bytes: u64,
    /// The scheduler's reason.
    pub reason: String,
}

impl PlannedChange {
    /// Returns true if the change copies a replica to a store.
    pub fn is_move(&self) -> bool {
        matches!(
            self.kind,
            OperatorKind::MoveReplica { .. } | OperatorKind::AddReplica { .. }
        )
    }
}

/// The result of a dry run.
#[derive(Clone, Debug, PartialEq)]
pub struct DryRunResult {
    /// True if scheduling converged within the limits.
    pub converged: bool,
    /// Number of rounds simulated.
    pub rounds: usize,
    /// Stores whose decommissioning would be rejected.
    pub rejected: Vec<RejectedRemoval>,
    /// Reasons why placement rules cannot be satisfied at the end.
    pub rule_problems: Vec<String>,
    /// The changes, in order.
    pub changes: Vec<PlannedChange>,
    /// Estimated duration of the moves.
    pub duration: Duration,
    /// Contents of each store before the scenario.
    pub before: BTreeMap<StoreId, StoreSummary>,
    /// Contents of each store at the end.
    pub after: BTreeMap<StoreId, StoreSummary>,
    /// Violations right after the scenario, before any scheduling.
    pub initial_violations: Vec<Violation>,
    /// Violations that remain at the end.
    pub final_violations: Vec<Violation>,
    /// Problems that the schedulers found but could not fix in the last round.
    pub blocked: Vec<String>,
}

impl DryRunResult {
    /// Returns the approximate total number of bytes moved.
    pub fn bytes(&self) -> u64 {
        self.changes.iter().map(|change| change.bytes).sum()
    }
}

/// A simulation on a copy of the cluster state.
pub struct DryRun {
    sim: SimState,
    bytes_per_second: u64,
    started_at: Instant,
    changes: Vec<PlannedChange>,
    duration: Duration,
}

impl DryRun {
    /// Copies the cluster state. Data moves to or from each store at `bytes_per_second`.
    pub fn new(view: &ClusterView<'_>, bytes_per_second: u64) -> Self {
        Self {
            sim: SimState::new(view),
            bytes_per_second: bytes_per_second.max(1),
            started_at: clock::now(),
            changes: Vec::new(),
            duration: Duration::ZERO,
        }
    }

    /// Applies the scenario and runs the schedulers until they converge or a limit is reached.
    ///
    /// # Errors
    /// Fails if the scenario is invalid for this cluster.
    pub fn run(mut self, scenario: &Scenario) -> Result<DryRunResult, scenario::Error> {
        self.sim.finish_running_operators();
        let before = report::store_summaries(&self.sim.view());
        let rejected = scenario::apply(scenario, &mut self.sim)?;
        let initial_violations = report::violations(&self.sim.view());
        let mut controller = OperatorController::default();
        let (mut rounds, mut converged, mut blocked) = (0, false, Vec::new());
        while !converged && rounds < MAX_ROUNDS && self.is_within_limits() {
            rounds += 1;
            (converged, blocked) = self.run_round(rounds, &mut controller);
        }
        let view = self.sim.view();
        let rules = rule_status::evaluate(&view.state.rules, &view);
        Ok(DryRunResult {
            rule_problems: rules.values().flat_map(RuleStatus::problems).collect(),
            converged,
            rounds,
            rejected,
            duration: self.duration,
            before,
            after: report::store_summaries(&view),
            initial_violations,
            final_violations: report::violations(&view),
            blocked,
            changes: self.changes,
        })
    }

    fn is_within_limits(&self) -> bool {
        self.changes.len() < MAX_CHANGES && self.started_at.elapsed() < TIME_LIMIT
    }

    /// Runs one scheduling pass and executes its operators. Returns whether nothing changed, and
    /// the problems that could not be fixed.
    fn run_round(
        &mut self,
        round: usize,
        controller: &mut OperatorController,
    ) -> (bool, Vec<String>) {
        let reviewed = controller.run_schedulers(&self.sim.view());
        let mut blocked = BTreeSet::new();
        let mut bytes_moved: BTreeMap<StoreId, u64> = BTreeMap::new();
        let changes_before = self.changes.len();
        for reviewed in reviewed {
            match reviewed.result {
                Ok(intent) => self.execute(round, intent, controller, &mut bytes_moved),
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
        let max_bytes = bytes_moved.values().copied().max().unwrap_or(0);
        self.duration += Duration::from_secs_f64(max_bytes as f64 / self.bytes_per_second as f64);
        self.sim.advance_time();
        let is_idle = self.changes.len() == changes_before && !removed_any;
        (is_idle, blocked.into_iter().collect())
    }

    fn execute(
        &mut self,
        round: usize,
        intent: OperatorIntent,
        controller: &mut OperatorController,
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
            controller.on_operator_finished(&operator, &status, self.sim.now());
            return;
        }

        let mut change = PlannedChange {
            round,
            scheduler: intent.source,
            range: intent.range,
            kind: intent.kind,
            bytes: 0,
            reason: intent.reason,
        };
        if change.is_move() {
            change.bytes = size;
            for store in operator.affected_stores() {
                *bytes_moved.entry(store).or_default() += size;
            }
        }
        self.changes.push(change);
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

#[cfg(test)]
mod tests;
