//! Mock cluster for scheduling tests. Its stores execute steps instantly and report their replicas.

mod stores;
mod traffic;

use std::collections::BTreeMap;

use holdfast_common::proto::placement::{RegisterRequest, Step, StoreHeartbeat};
use holdfast_common::proto::recovery::LogEnd;
use holdfast_common::types::ids::{ClusterId, MemberId, OperatorId, RangeId, StoreId};
use holdfast_common::types::range::Descriptor;
use holdfast_common::types::version::ClusterVersion;

pub(crate) use self::stores::MockStores;
use crate::cluster::load_history::LoadHistory;
use crate::cluster::reports::StoreReports;
use crate::cluster::space::SpaceTracker;
use crate::cluster::view::{ClusterView, Millis};
use crate::execution::step::next_command;
use crate::execution::{OperatorProgress, check_progress};
use crate::fsm::command::{Command, PlacementResult, StateChanges};
use crate::fsm::settings;
use crate::fsm::state::{ClusterState, MemberRecord};
use crate::operator::{
    FIRST_RANGE, Operator, OperatorIntent, OperatorKind, OperatorStatus, PlanError, RecoverySpec,
    SYSTEM_RANGE,
};
use crate::plan::Planner;
use crate::schedule::OperatorController;

/// Time at which the placement leader was elected.
const LEADER_SINCE: Millis = 1_000_000;

/// Address of the only router.
pub(crate) const ROUTER: &str = "r:1";

/// The replicated state, the reports, and the mock stores that they describe.
#[derive(Default)]
pub(crate) struct MockCluster {
    pub(crate) state: ClusterState,
    pub(crate) reports: StoreReports,
    pub(crate) now: Millis,
    /// The actual state of the stores.
    pub(crate) stores: MockStores,
    sequence: u64,
}

/// Returns an unsafe recovery of a range from its first replica, which is assumed to be up to date.
pub(crate) fn recovery(range: &Descriptor) -> OperatorKind {
    OperatorKind::Recover(Box::new(RecoverySpec {
        survivor: range.replicas[0],
        log_end: LogEnd::default(),
        lost_stores: Vec::new(),
        span: range.span.clone(),
        max_epoch: range.epoch,
    }))
}

/// Returns the intent of a change that a test requests.
pub(crate) fn intent(range: RangeId, kind: OperatorKind) -> OperatorIntent {
    OperatorIntent {
        range,
        kind,
        source: "test".into(),
        reason: "requested by the test".into(),
    }
}

impl MockCluster {
    /// Creates a cluster with one store per entry of `zones`, and one range on the first store. It
    /// has no system range, so that tests of user ranges see only their own IDs and operators.
    pub(crate) fn new(zones: &[&str]) -> Self {
        let mut cluster = Self::registered(zones);
        let state = &mut cluster.state;
        // The first registration has started the operators that create both initial ranges. Keep
        // only that of the user range, and make the IDs of the other available again.
        if let Some(first) = std::mem::take(&mut state.operators).on_range(FIRST_RANGE) {
            state.operators.start(first.clone());
            state.next_ids.operator = first.id.0 + 1;
            state.next_ids.range_or_replica = SYSTEM_RANGE.0;
        }
        cluster.run();
        cluster
    }

    /// Creates a cluster with a user range and the system range, both fully replicated.
    pub(crate) fn with_sequencer(zones: &[&str]) -> Self {
        let mut cluster = Self::registered(zones);
        cluster.converge();
        cluster
    }

    /// Runs all schedulers and their operators until nothing changes.
    pub(crate) fn converge(&mut self) {
        self.run();
        assert!((0..100).any(|_| !self.schedule()), "scheduling converges");
    }

    /// Runs all schedulers once, and then their operators. Returns true if there were any.
    pub(crate) fn schedule(&mut self) -> bool {
        let reviewed = OperatorController::default().run_schedulers(&self.view());
        for intent in reviewed.into_iter().flat_map(|reviewed| reviewed.result) {
            self.start(intent.range.0, intent.kind).unwrap();
        }
        let has_operators = self.state.operators.running_len() > 0;
        self.run();
        has_operators
    }

    /// Creates a cluster whose stores have registered but have not created a range yet.
    pub(crate) fn registered(zones: &[&str]) -> Self {
        let mut cluster = Self {
            now: LEADER_SINCE,
            ..Self::default()
        };
        let member = MemberRecord {
            name: "p".into(),
            directory_id: 1,
            rpc_address: "p:1".into(),
            http_address: "p:2".into(),
            is_running: true,
            is_leaving: false,
            is_server: false,
        };
        cluster.apply(Command::Bootstrap {
            version: ClusterVersion::V0_3,
            cluster: ClusterId(7),
            member_id: MemberId(1),
            member,
            settings: settings::initial(MemberId(1)),
        });
        cluster
            .state
            .routers
            .insert(ROUTER.to_owned(), Default::default());
        for (i, zone) in zones.iter().enumerate() {
            cluster.register(i as u64 + 1, zone);
            cluster
                .stores
                .running
                .insert(StoreId(i as u64 + 1), BTreeMap::new());
        }
        cluster.heartbeats();
        cluster
    }

    /// Registers a store, and starts the creation of the initial ranges if it is the first.
    pub(crate) fn register(&mut self, number: u64, zone: &str) {
        let store = register(number, zone);
        self.apply(Command::RegisterStore { store, now_ms: 0 });
        self.plan(|planner| planner.add_initial_ranges());
    }

    /// Starts the operators that `add` plans.
    fn plan<T>(&mut self, add: impl FnOnce(&mut Planner<'_>) -> T) -> T {
        let mut planner = Planner::new(&self.state);
        let result = add(&mut planner);
        if let Some(command) = planner.finish(self.now) {
            assert_eq!(self.apply(command), PlacementResult::Applied(true));
        }
        result
    }

    pub(crate) fn apply(&mut self, command: Command) -> PlacementResult {
        let result = self.state.apply(&command, &mut StateChanges::default());
        self.state.validate().unwrap();
        result
    }

    pub(crate) fn view(&self) -> ClusterView<'_> {
        ClusterView::new(&self.state, &self.reports, self.now, LEADER_SINCE)
    }

    pub(crate) fn start(
        &mut self,
        range: u64,
        kind: OperatorKind,
    ) -> Result<OperatorId, PlanError> {
        self.start_intent(&intent(RangeId(range), kind))
    }

    pub(crate) fn start_intent(
        &mut self,
        intent: &OperatorIntent,
    ) -> Result<OperatorId, PlanError> {
        self.plan(|planner| planner.add(intent))
    }

    pub(crate) fn operator(&self, id: OperatorId) -> &Operator {
        self.state.operators.get(id).unwrap()
    }

    /// Adds voters of range 1 on the given stores and runs the operators to completion.
    pub(crate) fn replicate(&mut self, stores: &[u64]) {
        for store in stores {
            let id = self
                .start(
                    1,
                    OperatorKind::AddReplica {
                        to: StoreId(*store),
                    },
                )
                .unwrap();
            self.run();
            assert_eq!(self.operator(id).status, OperatorStatus::Done);
        }
    }

    /// Advances time by one second and applies a full heartbeat from every running store.
    pub(crate) fn heartbeats(&mut self) {
        self.now += 1_000;
        self.sequence += 1;
        self.reports
            .routers
            .insert(ROUTER.to_owned(), (self.now, Default::default()));
        self.stores.traffic.tick(&self.stores.ranges);
        let heartbeats: Vec<StoreHeartbeat> = self
            .stores
            .running
            .keys()
            .map(|store| self.stores.heartbeat(*store, store.0, self.sequence))
            .collect();
        for heartbeat in heartbeats {
            self.reports.apply_heartbeat(&heartbeat, self.now);
            let descriptors = heartbeat
                .replicas
                .iter()
                .map(|report| report.descriptor.clone())
                .collect();
            self.apply(Command::UpdateRanges(descriptors));
        }
        self.reports.space = SpaceTracker::observe(&self.view());
        self.reports.history = LoadHistory::observe(&self.view(), self.now);
    }

    /// Checks every running operator once and executes its next command. Returns a trace of the
    /// commands.
    pub(crate) fn tick(&mut self) -> Vec<String> {
        let mut trace = Vec::new();
        let view = self.view();
        let operators: Vec<Operator> = view.state.operators.running().cloned().collect();
        let checked: Vec<_> = operators
            .iter()
            .map(|operator| (operator.clone(), check_progress(operator, self.now, &view)))
            .collect();
        for (operator, progress) in checked {
            let id = operator.id;
            let now_ms = self.now;
            match progress {
                OperatorProgress::Wait => {}
                OperatorProgress::Advance => drop(self.apply(Command::AdvanceOperator {
                    id,
                    step: operator.current,
                    now_ms,
                })),
                OperatorProgress::End(status) => {
                    drop(self.apply(Command::EndOperator { id, status, now_ms }))
                }
            }
        }
        for operator in self.state.operators.running().cloned().collect::<Vec<_>>() {
            let command = next_command(&operator, &self.view());
            if let Some((store, step)) = command {
                trace.push(format!("store {store}: {}", describe(&step)));
                self.stores.execute(store, step);
            }
        }
        trace
    }

    /// Alternates ticks and heartbeats until no operator is running, for at most 50 rounds. Returns
    /// the trace without consecutive duplicates.
    pub(crate) fn run(&mut self) -> Vec<String> {
        let mut trace: Vec<String> = Vec::new();
        for _ in 0..50 {
            for line in self.tick() {
                if trace.last() != Some(&line) {
                    trace.push(line);
                }
            }
            self.heartbeats();
            if self.state.operators.running_len() == 0 {
                break;
            }
        }
        trace
    }
}

/// Returns the registration request of the store with this number.
pub(crate) fn register(number: u64, zone: &str) -> RegisterRequest {
    RegisterRequest {
        name: format!("store-{number}"),
        identity: None,
        directory_id: 1_000 + number,
        rpc_address: format!("s{number}:1"),
        http_address: format!("s{number}:2"),
        labels: BTreeMap::from([("zone".to_owned(), zone.to_owned())]),
    }
}

fn describe(step: &Step) -> String {
    match step {
        Step::CreateFirst { range, replica } | Step::CreateSystem { range, replica } => {
            format!("create range {range} with replica {replica}")
        }
        Step::CreateReplica { range, replica } => {
            format!("create replica {replica} of range {range}")
        }
        Step::AddLearner { replica, .. } => {
            format!("add learner {} on store {}", replica.id, replica.store)
        }
        Step::ChangeVoters { change, .. } => {
            let promote = &change.promote;
            let remove = &change.remove;
            format!("promote {promote:?}, remove {remove:?}").replace("ReplicaId", "")
        }
        Step::TransferLeader { to, .. } => format!("transfer leader to {to}"),
        Step::Split { at, right, .. } => format!(
            "split off {right} at {}",
            at.as_ref().map_or("the middle".into(), ToString::to_string)
        ),
        Step::DestroyReplica { replica, .. } => format!("destroy replica {replica}"),
        Step::Merge { range, .. } => format!("merge range {range} into its left neighbor"),
        Step::Recover { request, .. } => format!(
            "recover from replica {} as replica {}",
            request.from, request.to
        ),
        Step::Fence { replica, .. } => format!("fence replica {replica}"),
    }
}
