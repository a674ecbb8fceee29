//! Property test of operators, schedulers and the replica checker under store failures, placement
//! leader changes, and lost, delayed and duplicated messages.
//!
//! Safety: no voter is destroyed, no destroyed replica becomes a voter again, and a fully
//! replicated range never loses a voter. Liveness: once all stores are back, every range converges
//! to the replication factor and no orphan remains. An *orphan* is a replica that still exists on
//! its store but is not a member of its range. The *replica checker* destroys orphans, and repairs
//! the other leftovers of crashes and lost messages.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::proto::placement::Step;
use holdfast_common::types::ids::{OperatorId, RangeId, StoreId};
use holdfast_common::types::key::Key;
use holdfast_common::types::range::Role;
use proptest::prelude::*;
use proptest::sample::Index;

use super::mock_cluster::MockCluster;
use crate::cluster::reports::StoreReports;
use crate::cluster::view::{ClusterView, Millis};
use crate::coordinator::replica_checker::ReplicaChecker;
use crate::execution::step::next_command;
use crate::execution::{OperatorProgress, check_progress};
use crate::fsm::command::Command;
use crate::operator::{Operator, OperatorIntent, OperatorKind, OperatorStatus};
use crate::schedule::OperatorController;

const STORES: u64 = 6;
const VOTERS: usize = 3;

/// A step delayed for longer than this is dropped, because its request has timed out.
const STEP_TTL_MS: Millis = 10_000;

/// Maximum number of one-second rounds until the cluster must have converged.
const MAX_RECOVERY_ROUNDS: usize = 2_000;

#[derive(Clone, Debug)]
enum Event {
    /// Advances time by this many seconds and runs a scheduling pass.
    Schedule(u8),
    /// Every running store sends a heartbeat.
    Heartbeat,
    /// Delivers a message. If the flag is set, a duplicate stays in flight.
    Deliver(Index, bool),
    /// Drops a message.
    DropMessage(Index),
    StopStore(u64),
    RestartStore(u64),
    /// Elects a new placement leader, which has only the replicated state.
    ChangeLeader,
    /// Sets whether membership changes stall in the joint configuration.
    StallInJoint(bool),
    Request(Index, AdminRequest),
    Cancel(Index),
}

#[derive(Clone, Debug)]
enum AdminRequest {
    Split(u8),
    Move(Index, u64),
    TransferLeader(Index),
    Merge,
}

fn event() -> impl Strategy<Value = Event> {
    let store = 1..=STORES;
    let request = prop_oneof![
        any::<u8>().prop_map(AdminRequest::Split),
        (any::<Index>(), store.clone()).prop_map(|(from, to)| AdminRequest::Move(from, to)),
        any::<Index>().prop_map(AdminRequest::TransferLeader),
        Just(AdminRequest::Merge),
    ];
    prop_oneof![
        8 => (0..20_u8).prop_map(Event::Schedule),
        6 => Just(Event::Heartbeat),
        12 => (any::<Index>(), prop::bool::weighted(0.2))
            .prop_map(|(index, duplicate)| Event::Deliver(index, duplicate)),
        2 => any::<Index>().prop_map(Event::DropMessage),
        1 => store.clone().prop_map(Event::StopStore),
        2 => store.prop_map(Event::RestartStore),
        1 => Just(Event::ChangeLeader),
        1 => any::<bool>().prop_map(Event::StallInJoint),
        3 => (any::<Index>(), request).prop_map(|(range, request)| Event::Request(range, request)),
        1 => any::<Index>().prop_map(Event::Cancel),
    ]
}

struct ChaosTest {
    cluster: MockCluster,
    controller: OperatorController,
    checker: ReplicaChecker,
    /// The index of each operator's current step, and the time at which that step started.
    step_started: BTreeMap<OperatorId, (usize, Millis)>,
    /// The time at which the current placement leader was elected.
    leader_since: Millis,
    /// The steps that are not delivered yet, each with the time it was sent and its destination.
    in_flight: Vec<(Millis, StoreId, Step)>,
    /// Highest number of voters that each range has had.
    max_voters: BTreeMap<RangeId, usize>,
}

impl ChaosTest {
    fn new() -> Self {
        // Six stores in three zones.
        let mut cluster = MockCluster::with_sequencer(&["a", "b", "c", "a", "b", "c"]);
        cluster.state.settings.store_replace_after_ms = 60_000;
        let leader_since = cluster.now;
        let max_voters = BTreeMap::new();
        Self {
            cluster,
            controller: OperatorController::default(),
            checker: ReplicaChecker::default(),
            step_started: BTreeMap::new(),
            leader_since,
            in_flight: Vec::new(),
            max_voters,
        }
    }

    fn handle(&mut self, event: &Event) {
        match event {
            Event::Schedule(seconds) => {
                self.cluster.now += u64::from(*seconds) * 1_000;
                self.schedule();
            }
            Event::Heartbeat => self.cluster.heartbeats(),
            Event::Deliver(index, duplicate) => self.deliver(index, *duplicate),
            Event::DropMessage(index) => {
                if !self.in_flight.is_empty() {
                    self.in_flight
                        .swap_remove(index.index(self.in_flight.len()));
                }
            }
            // Keep a majority of the stores running, so that the cluster can be repaired.
            Event::StopStore(store) if self.cluster.stores.stopped.len() < 2 => {
                self.cluster.stores.stop(StoreId(*store))
            }
            Event::StopStore(_) => {}
            Event::RestartStore(store) => self.cluster.stores.restart(StoreId(*store)),
            Event::ChangeLeader => {
                (self.cluster.reports, self.step_started) =
                    (StoreReports::default(), BTreeMap::new());
                (self.controller, self.checker) =
                    (OperatorController::default(), ReplicaChecker::default());
                self.leader_since = self.cluster.now;
            }
            Event::StallInJoint(stall) => self.cluster.stores.stall_in_joint = *stall,
            Event::Request(range, request) => self.submit(range, request),
            Event::Cancel(index) => {
                let running: Vec<OperatorId> = self
                    .cluster
                    .state
                    .operators
                    .running()
                    .map(|operator| operator.id)
                    .collect();
                if !running.is_empty() {
                    let id = running[index.index(running.len())];
                    let now_ms = self.cluster.now;
                    self.cluster.apply(Command::EndOperator {
                        id,
                        status: OperatorStatus::Cancelled("chaos".into()),
                        now_ms,
                    });
                }
            }
        }
        self.check_invariants();
    }

    fn submit(&mut self, range: &Index, request: &AdminRequest) {
        let ranges: Vec<_> = self.cluster.state.map.iter_with_system().cloned().collect();
        let range = &ranges[range.index(ranges.len())];
        let replicas = &range.replicas;
        let kind = match request {
            // Limit the number of ranges to keep the test fast.
            AdminRequest::Split(_) if ranges.len() >= 5 => return,
            AdminRequest::Split(at) => OperatorKind::Split {
                at: vec![Key::new(vec![*at]).unwrap()],
            },
            AdminRequest::Move(from, to) => OperatorKind::MoveReplica {
                from: replicas[from.index(replicas.len())].store,
                to: StoreId(*to),
            },
            AdminRequest::TransferLeader(to) => OperatorKind::TransferLeader {
                to: replicas[to.index(replicas.len())].store,
            },
            AdminRequest::Merge => {
                let left = ranges
                    .iter()
                    .find(|left| left.span.join(&range.span).is_some());
                let Some(left) = left else { return };
                OperatorKind::Merge { into: left.id }
            }
        };
        // Invalid requests are rejected, which is fine here.
        let _ = self.cluster.start(range.id.0, kind);
    }

    /// Runs one pass of the placement leader (operators, schedulers, replica checker) and sends the
    /// steps that are due.
    fn schedule(&mut self) {
        for (operator, progress) in self.check_operators() {
            let id = operator.id;
            let now_ms = self.cluster.now;
            match progress {
                OperatorProgress::Wait => {}
                OperatorProgress::Advance => drop(self.cluster.apply(Command::AdvanceOperator {
                    id,
                    step: operator.current,
                    now_ms,
                })),
                OperatorProgress::End(status) => {
                    self.controller
                        .on_operator_finished(&operator, &status, self.cluster.now);
                    self.cluster
                        .apply(Command::EndOperator { id, status, now_ms });
                }
            }
        }
        let view = ClusterView::new(
            &self.cluster.state,
            &self.cluster.reports,
            self.cluster.now,
            self.leader_since,
        );
        self.checker.check(&view);
        let intents: Vec<OperatorIntent> = self
            .controller
            .run_schedulers(&view)
            .into_iter()
            .filter_map(|reviewed| reviewed.result.ok())
            .collect();
        for intent in intents {
            let _ = self.cluster.start_intent(&intent);
        }
        let view = ClusterView::new(
            &self.cluster.state,
            &self.cluster.reports,
            self.cluster.now,
            self.leader_since,
        );
        let operators = view.state.operators.running();
        let planned = operators.filter_map(|operator| next_command(operator, &view));
        let corrections = (1..=STORES).flat_map(|store| {
            self.checker
                .pending_steps(StoreId(store))
                .iter()
                .map(move |step| (StoreId(store), step.clone()))
        });
        let due: Vec<_> = planned.chain(corrections).collect();
        self.in_flight.extend(
            due.into_iter()
                .map(|(store, step)| (self.cluster.now, store, step)),
        );
        // Drop the steps that have timed out.
        let now = self.cluster.now;
        self.in_flight
            .retain(|(sent_at, _, _)| now - sent_at <= STEP_TTL_MS);
    }

    fn check_operators(&mut self) -> Vec<(Operator, OperatorProgress)> {
        let view = ClusterView::new(
            &self.cluster.state,
            &self.cluster.reports,
            self.cluster.now,
            self.leader_since,
        );
        let mut check_operators = Vec::new();
        for operator in view.state.operators.running() {
            let step_started = self
                .step_started
                .entry(operator.id)
                .or_insert((operator.current, view.now));
            if step_started.0 != operator.current {
                *step_started = (operator.current, view.now);
            }
            check_operators.push((
                operator.clone(),
                check_progress(operator, step_started.1, &view),
            ));
        }
        check_operators
    }

    fn deliver(&mut self, index: &Index, duplicate: bool) {
        if self.in_flight.is_empty() {
            return;
        }
        let position = index.index(self.in_flight.len());
        let (sent_at, store, step) = self.in_flight[position].clone();
        if !duplicate {
            self.in_flight.swap_remove(position);
        }
        if self.cluster.now - sent_at <= STEP_TTL_MS {
            self.cluster.stores.execute(store, step);
            self.cluster.stores.elect_leaders();
        }
    }

    fn check_invariants(&mut self) {
        let stores = &self.cluster.stores;
        for (id, mock_range) in &stores.ranges {
            for replica in &mock_range.descriptor.replicas {
                let is_learner = replica.role == Role::Learner;
                assert!(
                    is_learner || !stores.tombstones.contains(&replica.id),
                    "voter {replica:?} of range {id} was destroyed"
                );
            }
            let voters = mock_range.descriptor.voters().count();
            let max_voters = self.max_voters.entry(*id).or_insert(voters);
            *max_voters = voters.max(*max_voters);
            assert!(
                voters >= VOTERS.min(*max_voters),
                "range {id} has only {voters} voters left"
            );
        }
    }

    /// Restarts all stores and lets membership changes complete.
    fn heal(&mut self) {
        (1..=STORES).for_each(|store| self.cluster.stores.restart(StoreId(store)));
        self.cluster.stores.stall_in_joint = false;
    }

    /// Describes a reason why the cluster has not converged yet, if there is one.
    fn find_problem(&self) -> Option<String> {
        let stores = &self.cluster.stores;
        if let Some(operator) = self.cluster.state.operators.running().next() {
            return Some(format!("operator {operator:?}"));
        }
        for (id, mock_range) in &stores.ranges {
            let is_healthy = mock_range
                .descriptor
                .replicas
                .iter()
                .all(|replica| replica.role == Role::Voter && stores.is_live(replica));
            // With this many stores, the system range has more voters than a user range.
            let voters = if mock_range.descriptor.span.is_system() {
                5
            } else {
                VOTERS
            };
            if !is_healthy || mock_range.descriptor.replicas.len() != voters {
                return Some(format!(
                    "range {id}: {mock_range:?}, stores {:?}",
                    stores.running
                ));
            }
        }
        let members = stores.ranges.values().flat_map(|mock_range| {
            mock_range
                .descriptor
                .replicas
                .iter()
                .map(|replica| replica.id)
        });
        let members: BTreeSet<_> = members.collect();
        let orphan = stores
            .running
            .values()
            .flat_map(BTreeMap::keys)
            .find(|id| !members.contains(*id));
        orphan.map(|orphan| format!("replica {orphan} is an orphan"))
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn cluster_stays_safe_and_converges_under_faults(
        events in prop::collection::vec(event(), 1..300),
    ) {
        let mut chaos = ChaosTest::new();
        events.iter().for_each(|event| chaos.handle(event));
        // End the faults, and deliver every message until the cluster has converged.
        chaos.heal();
        for _ in 0..MAX_RECOVERY_ROUNDS {
            for (_, store, step) in std::mem::take(&mut chaos.in_flight) {
                chaos.cluster.stores.execute(store, step);
                chaos.cluster.stores.elect_leaders();
                chaos.check_invariants();
            }
            chaos.cluster.heartbeats();
            chaos.schedule();
            if chaos.find_problem().is_none() && chaos.in_flight.is_empty() {
                break;
            }
        }
        prop_assert_eq!(chaos.find_problem(), None);

        // The range map must match the ranges as they are on the stores.
        let now: BTreeMap<_, _> = chaos
            .cluster
            .stores
            .ranges
            .iter()
            .map(|(id, mock_range)| (*id, mock_range.descriptor.clone()))
            .collect();
        let mapped: BTreeMap<_, _> = chaos
            .cluster
            .state
            .map
            .iter_with_system()
            .map(|range| (range.id, range.clone()))
            .collect();
        prop_assert_eq!(mapped, now);
        prop_assert_eq!(chaos.cluster.state.map.holes(), Vec::new());
    }
}
