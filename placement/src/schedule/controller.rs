//! Operator controller: runs the schedulers and admits their proposals within the concurrency
//! limits.
//!
//! A *proposal* is a change to a range that a scheduler wants. A *pass* runs each scheduler once,
//! in priority order, and an admitted proposal becomes an operator. After a failure, the scheduler
//! *backs off* from that range for a while.

use std::collections::{BTreeMap, HashMap, HashSet};

use holdfast_common::types::ids::{RangeId, StoreId};

use super::{Proposal, schedulers};
use crate::cluster::view::{ClusterView, Millis, StoreHealth};
use crate::operator::{
    Operator, OperatorIntent, OperatorKind, OperatorStatus, OperatorStep, source,
};
use crate::plan::is_sequencer_repair;

/// Time for which a scheduler backs off from a range after one of its operators there failed or
/// timed out.
const BACKOFF_MS: Millis = 60_000;

/// The shorter backoff for urgent work. It applies after a failed repair, because the range still
/// has too few replicas. It also applies after a failed leader transfer of the `evacuate`
/// scheduler, because the drain of a store is waiting for that transfer.
const URGENT_BACKOFF_MS: Millis = 10_000;

/// Time for which a store is penalized after a new replica on it timed out. A penalized store
/// receives a missing replica only if no other store can.
///
/// The store may be partitioned from the other stores while still reaching the placement driver. As
/// the emptiest store, it would otherwise be chosen again and again.
const PENALTY_MS: Millis = 3_600_000;

/// A proposal and the result of its admission check.
#[derive(Debug)]
pub struct ReviewedProposal {
    /// Name of the scheduler.
    pub scheduler: &'static str,
    /// The scheduler's proposal.
    pub proposal: Proposal,
    /// The operator to start, or the reason for the rejection.
    pub result: Result<OperatorIntent, String>,
}

/// Runs the schedulers, and applies limits and backoff to their proposals.
#[derive(Default)]
pub struct OperatorController {
    /// End of the backoff period, by scheduler and range.
    backoff_until: HashMap<(String, RangeId), Millis>,
    /// End of each store's penalty period.
    penalized_until: HashMap<StoreId, Millis>,
}

impl OperatorController {
    /// Runs all enabled schedulers and checks each proposal against the limits. Returns nothing
    /// until every live store has sent a complete report.
    #[cfg(test)]
    pub fn run_schedulers(&mut self, view: &ClusterView<'_>) -> Vec<ReviewedProposal> {
        let mut pass = SchedulerPass::default();
        while self.run_next(&mut pass, view) {}
        pass.reviewed
    }

    /// Runs the next scheduler of a pass, if it is enabled. Returns false if the pass has ended.
    /// The cluster may change between two calls.
    pub fn run_next(&mut self, pass: &mut SchedulerPass, view: &ClusterView<'_>) -> bool {
        self.backoff_until.retain(|_, until| *until > view.now);
        self.penalized_until.retain(|_, until| *until > view.now);

        let schedulers = schedulers(&view.state.settings);
        let next = schedulers.get(pass.next_scheduler);
        let Some(&(scheduler, is_enabled, propose)) = next.filter(|_| view.has_all_reports())
        else {
            return false;
        };
        pass.next_scheduler += 1;
        if !is_enabled {
            return true;
        }

        let view = &view
            .with_penalized(self.penalized_until.keys().copied().collect())
            .with_backoff(self.backed_off_ranges(scheduler, view));
        for proposal in propose(view) {
            let result = match &proposal.change {
                None => Err("no change is possible".to_owned()),
                Some(_) if view.is_backed_off(proposal.range) => {
                    let key = (scheduler.to_owned(), proposal.range);
                    Err(if self.backoff_until.contains_key(&key) {
                        "backing off after a failed attempt".to_owned()
                    } else {
                        "an administrator has moved the range in the last hour".to_owned()
                    })
                }
                Some(kind) => {
                    let intent = OperatorIntent {
                        range: proposal.range,
                        kind: kind.clone(),
                        source: scheduler.to_owned(),
                        reason: proposal.reason.clone(),
                    };
                    pass.admit(&intent, view).map(|()| intent)
                }
            };
            pass.reviewed.push(ReviewedProposal {
                scheduler,
                proposal,
                result,
            });
        }
        true
    }

    /// Returns the ranges that a scheduler is backing off from: those on which it has failed, and
    /// for the schedulers that only even out the stores, those that were moved by hand.
    fn backed_off_ranges(&self, scheduler: &str, view: &ClusterView<'_>) -> HashSet<RangeId> {
        let own = self
            .backoff_until
            .keys()
            .filter(|(name, _)| name == scheduler);
        let mut ranges = HashSet::from_iter(own.map(|(_, range)| *range));
        if matches!(scheduler, source::BALANCE | source::HOT) {
            ranges.extend(view.state.manual.pinned(view.reports.history.wall_ms));
        }
        ranges
    }

    /// Records how an operator ended, and starts a backoff or penalty period if needed.
    pub fn on_operator_finished(
        &mut self,
        operator: &Operator,
        status: &OperatorStatus,
        now: Millis,
    ) {
        if let OperatorStatus::Failed(_) | OperatorStatus::TimedOut(_) = status {
            let OperatorIntent { kind, source, .. } = &operator.intent;
            let is_urgent = match kind {
                OperatorKind::TransferLeader { .. } => source == source::EVACUATE,
                _ => source == source::REPAIR && matches!(status, OperatorStatus::Failed(_)),
            };
            let backoff = if is_urgent {
                URGENT_BACKOFF_MS
            } else {
                BACKOFF_MS
            };
            self.backoff_until
                .insert((source.clone(), operator.range()), now + backoff);
        }

        let step = operator.current_step();
        if let OperatorStatus::TimedOut(_) = status
            && let Some(target) = step.and_then(OperatorStep::receiving_store)
        {
            self.penalized_until.insert(target, now + PENALTY_MS);
        }
    }
}

/// One run of all schedulers, and the share of the operator limits that it has used.
#[derive(Default)]
pub struct SchedulerPass {
    /// The proposals so far, in priority order.
    pub reviewed: Vec<ReviewedProposal>,
    next_scheduler: usize,
    admitted: usize,
    claimed_ranges: HashSet<RangeId>,
    move_counts: BTreeMap<StoreId, usize>,
    /// The scheduler that moves leaders to or from each store.
    leaders_moved_by: BTreeMap<StoreId, String>,
}

impl SchedulerPass {
    /// Checks `intent` against the limits and counts it, or returns the reason for its rejection.
    fn admit(&mut self, intent: &OperatorIntent, view: &ClusterView<'_>) -> Result<(), String> {
        // Every write depends on the sequencer, so its repair must not wait for other operators.
        let is_limited = !is_sequencer_repair(intent, view.state);
        let running = view.state.operators.len_for_limit();
        if is_limited && running + self.admitted >= view.state.settings.max_operators as usize {
            return Err(format!(
                "max_operators reached: {running} operators are running"
            ));
        }

        for range in intent.ranges() {
            if self.claimed_ranges.contains(&range) || view.has_operator(range) {
                return Err(format!("another operator is running on range {range}"));
            }
            if view.leader(range).is_none() {
                return Err(format!("range {range} has no leader"));
            }
        }

        let mut stores = affected_stores(intent, view);
        if is_limited && !stores.is_empty() && self.must_wait_for_sequencer(intent, view) {
            return Err("the sequencer is being spread over the zones first".to_owned());
        }

        // A move away from a down store takes its data from the other replicas. So the down store's
        // limit does not apply, which would only slow down its replacement.
        stores.retain(|store| view.store_health(*store) != StoreHealth::Down);
        let limit = view.state.settings.max_operators_per_store as usize;
        for store in &stores {
            let moves = view.move_count(*store) + self.move_counts.get(store).copied().unwrap_or(0);
            if is_limited && moves >= limit {
                return Err(format!(
                    "max_operators_per_store reached: {moves} operators are moving data to or from \
                     store {store}",
                    store = view.state.store_name(*store)
                ));
            }
        }

        // A scheduler does not see the other proposals of its pass. If two of them corrected the
        // same imbalance, they would reverse it, and move the leaders back in the next pass.
        if let OperatorKind::TransferLeader { to } = intent.kind
            && let Some(leader) = view.leader(intent.range)
        {
            let ends = [leader.store, to];
            let mut movers = ends.iter().filter_map(|end| self.leaders_moved_by.get(end));
            if let Some(other) = movers.find(|mover| **mover != intent.source) {
                return Err(format!(
                    "{other} is moving leaders to or from the same store"
                ));
            }
            let claims = ends.map(|end| (end, intent.source.clone()));
            self.leaders_moved_by.extend(claims);
        }

        // Admitted operators are not in the state yet, so the pass counts them itself.
        for store in stores {
            *self.move_counts.entry(store).or_default() += 1;
        }
        self.admitted += 1;
        self.claimed_ranges.extend(intent.ranges());
        Ok(())
    }

    /// Returns true if a move must wait while the sequencer is moved out of a zone. A store
    /// transfers only two snapshots at a time, so other moves could delay that for minutes. A range
    /// that lacks a voter does not wait.
    fn must_wait_for_sequencer(&self, intent: &OperatorIntent, view: &ClusterView<'_>) -> bool {
        let map = &view.state.map;
        let is_spreading = map.system().is_some_and(|system| {
            (self.claimed_ranges.contains(&system.id) || view.has_operator(system.id))
                && view.range_status(system).majority_zone.is_some()
        });
        let range = map.get(intent.range);
        is_spreading && range.is_some_and(|range| view.is_fully_replicated(range))
    }
}

/// Returns the stores that a change moves data to or from.
fn affected_stores(intent: &OperatorIntent, view: &ClusterView<'_>) -> Vec<StoreId> {
    match &intent.kind {
        // A merge first moves replicas until both ranges are on the same stores.
        OperatorKind::Merge { into } => {
            let stores = |range| -> HashSet<StoreId> {
                let range = view.state.map.get(range);
                let replicas = range.into_iter().flat_map(|range| &range.replicas);
                replicas.map(|replica| replica.store).collect()
            };
            let (from, to) = (stores(intent.range), stores(*into));
            from.symmetric_difference(&to).copied().collect()
        }
        OperatorKind::MoveReplica { from, to } => vec![*from, *to],
        OperatorKind::AddReplica { to } => vec![*to],
        OperatorKind::Scatter { moves, .. } => moves
            .iter()
            .flat_map(|replica_move| [replica_move.from, replica_move.to])
            .collect(),
        OperatorKind::CreateFirst { .. }
        | OperatorKind::Split { .. }
        | OperatorKind::RemoveReplica { .. }
        | OperatorKind::TransferLeader { .. }
        | OperatorKind::Recover(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_api::settings::Schedulers;
    use holdfast_common::types::ids::OperatorId;

    use super::*;
    use crate::cluster::reports::StoreReports;
    use crate::fsm::command::Command;
    use crate::fsm::state::StoreIntent;
    use crate::schedule::MAX_PROPOSALS;
    use crate::schedule::decision::{DecisionLog, DecisionOutcome};
    use crate::tests::mock_cluster::{MockCluster, recovery};

    fn admitted_count(controller: &mut OperatorController, cluster: &MockCluster) -> usize {
        controller
            .run_schedulers(&cluster.view())
            .iter()
            .filter(|reviewed| reviewed.result.is_ok())
            .count()
    }

    /// Returns a cluster of two stores, with four single-voter ranges on the first.
    fn four_range_cluster() -> MockCluster {
        split_in_four(MockCluster::new(&["a", "b"]))
    }

    fn split_in_four(mut cluster: MockCluster) -> MockCluster {
        cluster.state.settings.schedulers.repair = false;
        for at in ["g", "p", "t"] {
            let range = cluster.state.map.find(at.as_bytes()).unwrap().id.0;
            let kind = OperatorKind::Split {
                at: vec![holdfast_common::types::key::Key::new(at).unwrap()],
            };
            cluster.start(range, kind).unwrap();
            cluster.run();
        }
        cluster.state.settings.schedulers.repair = true;
        cluster
    }

    #[test]
    fn nothing_is_scheduled_before_stores_report() {
        let mut cluster = four_range_cluster();
        assert_eq!(
            admitted_count(&mut OperatorController::default(), &cluster),
            4
        );
        cluster.reports = StoreReports::default();
        assert_eq!(
            admitted_count(&mut OperatorController::default(), &cluster),
            0
        );
    }

    #[test]
    fn one_scheduler_per_pass_moves_the_leaders_of_a_store() {
        let cluster = four_range_cluster();
        let mut pass = SchedulerPass::default();
        let proposals = [(b"a", "hot"), (b"h", "hot"), (b"u", "balance_leaders")];
        let admitted = proposals.map(|(key, scheduler)| {
            let intent = OperatorIntent {
                range: cluster.state.map.find(key).unwrap().id,
                kind: OperatorKind::TransferLeader { to: StoreId(2) },
                source: scheduler.to_owned(),
                reason: String::new(),
            };
            pass.admit(&intent, &cluster.view()).is_ok()
        });
        assert_eq!(admitted, [true, true, false]);
    }

    #[test]
    fn operator_limits_are_enforced() {
        let mut cluster = four_range_cluster();
        cluster.state.settings.max_operators_per_store = 3;
        let reviewed = OperatorController::default().run_schedulers(&cluster.view());
        let rejected: Vec<_> = reviewed
            .iter()
            .filter_map(|reviewed| reviewed.result.as_ref().err())
            .collect();
        assert_eq!(
            rejected,
            [
                "max_operators_per_store reached: 3 operators are moving data to or from store \
                 store-2"
            ]
        );
        cluster.state.settings.max_operators = 2;
        assert_eq!(
            admitted_count(&mut OperatorController::default(), &cluster),
            2
        );
    }

    #[test]
    fn operator_started_during_a_pass_counts_toward_the_limit() {
        let mut cluster = four_range_cluster();
        cluster.state.settings.schedulers.repair = false;
        cluster.state.settings.max_operators = 1;
        let [large, other] = [b"h", b"u"].map(|key| cluster.state.map.find(key).unwrap().id);
        cluster.stores.range_mut(large).size_bytes = 2 << 30;
        cluster.heartbeats();
        let mut controller = OperatorController::default();
        assert_eq!(admitted_count(&mut controller, &cluster), 1);

        let mut pass = SchedulerPass::default();
        assert!(controller.run_next(&mut pass, &cluster.view()));
        cluster
            .start(other.0, OperatorKind::Split { at: Vec::new() })
            .unwrap();
        while controller.run_next(&mut pass, &cluster.view()) {}
        let reason = pass.reviewed[0].result.as_ref().unwrap_err();
        assert!(reason.starts_with("max_operators reached"), "{reason}");
    }

    #[test]
    fn disabled_scheduler_proposes_nothing() {
        let mut cluster = four_range_cluster();
        cluster.state.settings.schedulers.repair = false;
        assert_eq!(
            OperatorController::default()
                .run_schedulers(&cluster.view())
                .len(),
            0
        );
    }

    #[test]
    fn largest_range_is_split_first() {
        let mut cluster = four_range_cluster();
        cluster.state.settings.schedulers.repair = false;
        let large: Vec<RangeId> = cluster
            .stores
            .ranges
            .keys()
            .copied()
            .skip(1)
            .take(2)
            .collect();
        cluster.stores.range_mut(large[0]).size_bytes = 1 << 30;
        cluster.stores.range_mut(large[1]).size_bytes = 2 << 30;
        cluster.heartbeats();
        let reviewed = OperatorController::default().run_schedulers(&cluster.view());
        let ranges: Vec<_> = reviewed
            .iter()
            .map(|reviewed| reviewed.proposal.range)
            .collect();
        assert_eq!(ranges, [large[1], large[0]]);
        assert_eq!(
            reviewed[0].result.as_ref().unwrap().kind,
            OperatorKind::Split { at: Vec::new() }
        );
    }

    #[test]
    fn scheduler_backs_off_after_failure() {
        let mut cluster = MockCluster::new(&["a", "b"]);
        let mut controller = OperatorController::default();
        let intent = controller
            .run_schedulers(&cluster.view())
            .remove(0)
            .result
            .unwrap();
        cluster.start_intent(&intent).unwrap();
        let operator = cluster.state.operators.running().next().unwrap().clone();
        let status = OperatorStatus::Failed("injected failure".into());
        controller.on_operator_finished(&operator, &status, cluster.now);
        cluster.apply(Command::EndOperator {
            id: operator.id,
            status,
            now_ms: cluster.now,
        });
        assert_eq!(admitted_count(&mut controller, &cluster), 0);
        for _ in 0..61 {
            cluster.heartbeats();
        }
        assert_eq!(admitted_count(&mut controller, &cluster), 1);
    }

    #[test]
    fn backed_off_ranges_do_not_starve_others() {
        let mut cluster = MockCluster::new(&["a"]);
        for at in 0..MAX_PROPOSALS {
            let at = holdfast_common::types::key::Key::new(format!("{at:02}")).unwrap();
            let range = cluster.state.map.find(at.as_bytes()).unwrap().id.0;
            cluster
                .start(range, OperatorKind::Split { at: vec![at] })
                .unwrap();
            cluster.run();
        }
        let ranges: Vec<_> = cluster.stores.ranges.keys().copied().collect();
        for range in &ranges {
            cluster.stores.range_mut(*range).size_bytes = 1 << 30;
        }
        cluster.heartbeats();
        let mut controller = OperatorController::default();
        let first = controller.run_schedulers(&cluster.view());
        for reviewed in first {
            let intent = reviewed.result.unwrap();
            let now_ms = cluster.now;
            let id = cluster.start_intent(&intent).unwrap();
            let status = OperatorStatus::Failed("injected failure".into());
            controller.on_operator_finished(cluster.operator(id), &status, now_ms);
            cluster.apply(Command::EndOperator { id, status, now_ms });
        }
        assert_eq!(ranges.len(), MAX_PROPOSALS + 1);
        assert_eq!(admitted_count(&mut controller, &cluster), 1);
    }

    #[test]
    fn repeated_decision_is_counted() {
        let cluster = MockCluster::new(&["a", "b"]);
        let proposal = || {
            OperatorController::default()
                .run_schedulers(&cluster.view())
                .remove(0)
                .proposal
        };
        let mut decisions = DecisionLog::default();
        for now in 0..3 {
            decisions.record(
                "repair",
                proposal(),
                DecisionOutcome::Rejected("later".into()),
                now,
            );
        }
        decisions.record(
            "repair",
            proposal(),
            DecisionOutcome::Started(OperatorId(1)),
            9,
        );
        let recorded: Vec<_> = decisions
            .iter()
            .map(|decision| (decision.id, decision.count, decision.at_ms))
            .collect();
        assert_eq!(recorded, [(2, 1, 9), (1, 3, 2)]);
    }

    /// Disables all schedulers except `repair`.
    fn repair_only(cluster: &mut MockCluster) {
        cluster.state.settings.schedulers = Schedulers {
            repair: true,
            ..Schedulers::OFF
        };
    }

    /// Runs one pass and starts the admitted operators.
    fn start_admitted(
        controller: &mut OperatorController,
        cluster: &mut MockCluster,
    ) -> Vec<OperatorKind> {
        let reviewed = controller.run_schedulers(&cluster.view()).into_iter();
        let admitted: Vec<OperatorIntent> = reviewed
            .filter_map(|reviewed| reviewed.result.ok())
            .collect();
        let kinds = admitted.iter().map(|intent| intent.kind.clone()).collect();
        for intent in admitted {
            cluster.start_intent(&intent).unwrap();
        }
        kinds
    }

    #[test]
    fn irrevocable_operator_does_not_count_against_limit() {
        let mut cluster = four_range_cluster();
        repair_only(&mut cluster);
        cluster.state.settings.max_operators = 1;
        let range = cluster.state.map.iter().next().unwrap().clone();
        // The recovery stays running, because its store does not respond.
        cluster.start(range.id.0, recovery(&range)).unwrap();
        assert_eq!(
            start_admitted(&mut OperatorController::default(), &mut cluster).len(),
            1
        );
    }

    #[test]
    fn down_store_does_not_limit_its_replacement() {
        let mut cluster = MockCluster::new(&["a"; 5]);
        cluster.replicate(&[2, 3]);
        let mut cluster = split_in_four(cluster);
        repair_only(&mut cluster);
        cluster.state.settings.max_operators_per_store = 2;
        cluster.stores.stop(StoreId(3));
        cluster.now += cluster.state.settings.store_replace_after_ms;
        cluster.heartbeats();
        let mut controller = OperatorController::default();
        assert_eq!(
            start_admitted(&mut controller, &mut cluster).len(),
            2,
            "to store 4"
        );
        assert_eq!(
            start_admitted(&mut controller, &mut cluster).len(),
            2,
            "to store 5"
        );
    }

    #[test]
    fn repairs_do_not_queue_for_the_emptiest_store() {
        let mut cluster = split_in_four(MockCluster::new(&["a"; 3]));
        repair_only(&mut cluster);
        cluster.state.settings.replication_factor = 2;
        cluster.state.settings.max_operators_per_store = 1;
        let ranges: Vec<RangeId> = cluster.state.map.iter().map(|range| range.id).collect();
        for range in &ranges[..2] {
            cluster
                .start(range.0, OperatorKind::AddReplica { to: StoreId(3) })
                .unwrap();
            cluster.run();
        }
        let mut controller = OperatorController::default();
        let add = |to| [OperatorKind::AddReplica { to: StoreId(to) }];
        assert_eq!(start_admitted(&mut controller, &mut cluster), add(2));
        // The first operator never finishes.
        assert_eq!(start_admitted(&mut controller, &mut cluster), add(3));
    }

    #[test]
    fn failed_transfer_delays_a_drain_only_briefly() {
        let mut cluster = MockCluster::new(&["a"; 2]);
        repair_only(&mut cluster);
        let mut controller = OperatorController::default();
        start_admitted(&mut controller, &mut cluster);
        cluster.run();
        cluster.state.stores.get_mut(&StoreId(1)).unwrap().intent = StoreIntent::Draining;

        let transfer = [OperatorKind::TransferLeader { to: StoreId(2) }];
        assert_brief_backoff(&mut cluster, &transfer);
    }

    #[test]
    fn failed_repair_is_retried_soon() {
        let mut cluster = MockCluster::new(&["a"; 2]);
        repair_only(&mut cluster);
        assert_brief_backoff(&mut cluster, &[OperatorKind::AddReplica { to: StoreId(2) }]);
    }

    fn assert_brief_backoff(cluster: &mut MockCluster, expected: &[OperatorKind]) {
        let mut controller = OperatorController::default();
        assert_eq!(start_admitted(&mut controller, cluster), expected);
        let operator = cluster.state.operators.running().next().unwrap().clone();
        let id = operator.id;
        let now_ms = cluster.now;
        let status = OperatorStatus::Failed("injected failure".into());
        controller.on_operator_finished(&operator, &status, now_ms);
        cluster.apply(Command::EndOperator { id, status, now_ms });

        assert_eq!(start_admitted(&mut controller, cluster), []);
        (0..11).for_each(|_| cluster.heartbeats());
        assert_eq!(start_admitted(&mut controller, cluster), expected);
    }

    #[test]
    fn store_is_penalized_after_a_timeout() {
        let mut cluster = MockCluster::new(&["a"; 3]);
        repair_only(&mut cluster);
        cluster.state.settings.replication_factor = 2;
        let mut controller = OperatorController::default();
        let add = |to| [OperatorKind::AddReplica { to: StoreId(to) }];
        for (wait, target) in [(0, 2), (61, 3), (3_700, 2)] {
            (0..wait).for_each(|_| cluster.heartbeats());
            assert_eq!(start_admitted(&mut controller, &mut cluster), add(target));
            let operator = cluster.state.operators.running().next().unwrap().clone();
            let id = operator.id;
            let now_ms = cluster.now;
            let status = OperatorStatus::TimedOut("injected timeout".into());
            controller.on_operator_finished(&operator, &status, now_ms);
            cluster.apply(Command::EndOperator { id, status, now_ms });
        }
    }

    #[test]
    fn store_is_not_penalized_for_a_leader_timeout() {
        let mut cluster = MockCluster::new(&["a"; 3]);
        repair_only(&mut cluster);
        cluster.state.settings.replication_factor = 2;
        let mut controller = OperatorController::default();
        for wait in [0, 61] {
            (0..wait).for_each(|_| cluster.heartbeats());
            let add = [OperatorKind::AddReplica { to: StoreId(2) }];
            assert_eq!(start_admitted(&mut controller, &mut cluster), add);
            let mut operator = cluster.state.operators.running().next().unwrap().clone();
            let id = operator.id;
            let now_ms = cluster.now;
            operator.current = 1;
            assert!(matches!(
                operator.current_step(),
                Some(OperatorStep::AddLearner { .. })
            ));
            let status = OperatorStatus::TimedOut("the range has no leader".into());
            controller.on_operator_finished(&operator, &status, now_ms);
            cluster.apply(Command::EndOperator { id, status, now_ms });
        }
    }
}
