//! Simulated cluster state of a dry run: replicated state, store reports and clock, kept consistent
//! with each other.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::proto::placement::{
    Capacity, LeaderStats, PeerProgress, ReplicaReport, StoreHeartbeat,
};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::range::Descriptor;

use super::effect;
use crate::cluster::reports::StoreReports;
use crate::cluster::view::{ClusterView, Millis};
use crate::fsm::command::{Command, PlacementResult, StateChanges};
use crate::fsm::state::ClusterState;
use crate::operator::{Operator, OperatorIntent, OperatorStatus};

/// Simulated time between two rounds.
const ROUND_MS: Millis = 1_000;

/// A private copy of the replicated state, the reports and the clock.
pub(super) struct SimState {
    pub(super) state: ClusterState,
    reports: StoreReports,
    pub(super) now: Millis,
    leader_since: Millis,
    /// The disk of each live store.
    live_stores: BTreeMap<StoreId, Capacity>,
    /// Size and request rates of each range.
    stats: BTreeMap<RangeId, LeaderStats>,
}

impl SimState {
    pub(super) fn new(view: &ClusterView<'_>) -> Self {
        let reports = view.reports.stores();
        let up = reports.filter(|(store, _)| super::is_up(*store, view));
        let ranges = view.state.map.iter_with_system();
        let stats = ranges
            .filter_map(|range| Some((range.id, view.reports.leader_stats(range.id)?.clone())));
        Self {
            state: view.state.clone(),
            reports: view.reports.clone(),
            now: view.now,
            leader_since: view.leader_since,
            live_stores: up.map(|(id, report)| (id, report.capacity)).collect(),
            stats: stats.collect(),
        }
    }

    pub(super) fn view(&self) -> ClusterView<'_> {
        ClusterView::new(&self.state, &self.reports, self.now, self.leader_since)
    }

    pub(super) fn apply(&mut self, command: &Command) -> PlacementResult {
        self.state.apply(command, &mut StateChanges::default())
    }

    /// Returns the approximate size of a range, in bytes.
    pub(super) fn range_size(&self, range: RangeId) -> u64 {
        self.stats.get(&range).map_or(0, |stats| stats.size_bytes)
    }

    /// Starts an operator. Returns `None` if it is rejected.
    pub(super) fn start(&mut self, intent: &OperatorIntent) -> Option<Operator> {
        let command = Command::StartOperator {
            intent: intent.clone(),
            now_ms: self.now,
        };
        match self.apply(&command) {
            PlacementResult::Started(Ok(id)) => self.state.operators.get(id).cloned(),
            _ => None,
        }
    }

    /// Completes the operators that were running when the dry run started.
    pub(super) fn finish_running_operators(&mut self) {
        let running: Vec<Operator> = self.state.operators.running().cloned().collect();
        for operator in running {
            self.complete(&operator);
        }
        self.advance_time();
    }

    /// Completes an operator instantly. If it is not simulated, cancels it and returns false.
    pub(super) fn complete(&mut self, operator: &Operator) -> bool {
        let is_simulated = self.apply_effect(operator).is_some();
        let status = match is_simulated {
            true => OperatorStatus::Done,
            false => OperatorStatus::Cancelled("not simulated in a dry run".to_owned()),
        };
        self.state.operators.end(operator.id, status, self.now);
        is_simulated
    }

    fn apply_effect(&mut self, operator: &Operator) -> Option<()> {
        let before = self.state.map.get(operator.range())?.clone();
        let leader = self.view().leader_store(before.id);
        if let Some(halves) = effect::split_for_rule(operator, &before) {
            self.split(halves, leader);
        } else {
            let (after, leader) = effect::apply_operator(operator, &before, leader)?;
            self.apply(&Command::UpdateRanges(vec![after.clone()]));
            self.update_capacities(&before, &after);
            self.report_range(&before, &after, leader);
        }
        Some(())
    }

    /// Replaces a range with its halves. The distribution of its keys is unknown, so each is
    /// assumed to get half of its data and load.
    fn split(&mut self, halves: [Descriptor; 2], leader: Option<StoreId>) {
        let stats = self.stats.remove(&halves[0].id).map(|stats| LeaderStats {
            size_bytes: stats.size_bytes / 2,
            history_bytes: stats.history_bytes / 2,
            keys: stats.keys / 2,
            reads_per_second: stats.reads_per_second / 2.0,
            writes_per_second: stats.writes_per_second / 2.0,
            read_bytes_per_second: stats.read_bytes_per_second / 2.0,
            written_bytes_per_second: stats.written_bytes_per_second / 2.0,
            hot: None,
            ..stats
        });
        self.apply(&Command::UpdateRanges(halves.to_vec()));
        for half in &halves {
            self.stats
                .extend(stats.clone().map(|stats| (half.id, stats)));
            self.report_range(half, half, leader);
        }
    }

    /// Adjusts the disk usage of the stores that gain or lose a replica.
    fn update_capacities(&mut self, before: &Descriptor, after: &Descriptor) {
        let size = i64::try_from(self.range_size(after.id)).unwrap_or(i64::MAX);
        for (store, disk) in &mut self.live_stores {
            let gained = match (before.replica_on(*store), after.replica_on(*store)) {
                (None, Some(_)) => size,
                (Some(_), None) => -size,
                _ => continue,
            };
            disk.used = disk.used.saturating_add_signed(gained);
            disk.available = disk.available.saturating_add_signed(-gained);
        }
    }

    /// Sends a heartbeat with the range's new state from every store that has or had a replica.
    fn report_range(&mut self, before: &Descriptor, after: &Descriptor, leader: Option<StoreId>) {
        let replicas = before.replicas.iter().chain(&after.replicas);
        let stores = BTreeSet::from_iter(replicas.map(|replica| replica.store));
        let term = self
            .reports
            .leader(after.id)
            .map_or(1, |leader| leader.term + 1);
        // The leader reports last, after the previous leader has stepped down.
        let mut order: Vec<StoreId> = stores.into_iter().collect();
        order.sort_by_key(|store| Some(*store) == leader);
        for store in order {
            let removed = before.replica_on(store).map(|replica| replica.id);
            let current = after.replica_on(store).map(|replica| replica.id);
            let report = current
                .map(|replica| self.replica_report(replica, after, term, leader == Some(store)));
            let removed = removed.filter(|removed| Some(*removed) != current);
            self.send_heartbeat(store, report, removed);
        }
    }

    fn replica_report(
        &self,
        replica: ReplicaId,
        range: &Descriptor,
        term: u64,
        is_leader: bool,
    ) -> ReplicaReport {
        let stats = self.stats.get(&range.id).filter(|_| is_leader);
        let others = range.replicas.iter().filter(|other| other.id != replica);
        let peers: Vec<PeerProgress> = others
            .map(|other| {
                let live = self.live_stores.contains_key(&other.store);
                PeerProgress {
                    replica: other.id,
                    lag_entries: live.then_some(0),
                    match_index: 0,
                    live,
                }
            })
            .collect();

        ReplicaReport {
            replica,
            descriptor: range.clone(),
            term,
            leader_stats: stats.map(|stats| LeaderStats {
                peers,
                ..stats.clone()
            }),
            served: None,
        }
    }

    /// Applies a heartbeat from a store, if the store is live.
    fn send_heartbeat(
        &mut self,
        store: StoreId,
        report: Option<ReplicaReport>,
        removed: Option<ReplicaId>,
    ) {
        let Some(&capacity) = self.live_stores.get(&store) else {
            return;
        };
        let previous = self.reports.store(store);
        let heartbeat = StoreHeartbeat {
            store,
            incarnation: previous.map_or(1, |it| it.incarnation),
            sequence: previous.map_or(1, |it| it.sequence.saturating_add(1)),
            full: previous.is_none(),
            capacity,
            replicas: Vec::from_iter(report),
            removed_replicas: Vec::from_iter(removed),
            utilization: self.reports.utilization(store),
            seen: Default::default(),
        };
        self.reports.apply_heartbeat(&heartbeat, self.now);
    }

    /// Advances the clock by one round and sends a heartbeat from every live store.
    pub(super) fn advance_time(&mut self) {
        self.now += ROUND_MS;
        self.heartbeat_all();
    }

    fn heartbeat_all(&mut self) {
        let stores: Vec<StoreId> = self.live_stores.keys().copied().collect();
        for store in stores {
            self.send_heartbeat(store, None, None);
        }
    }

    /// Adds an empty store whose disk is as large as the largest in the cluster.
    pub(super) fn add_store(&mut self, store: StoreId) {
        let sizes = self.live_stores.values().map(|disk| disk.total);
        let total = sizes.max().unwrap_or(0);
        let capacity = Capacity {
            total,
            used: 0,
            available: total,
        };
        self.live_stores.insert(store, capacity);
        self.send_heartbeat(store, None, None);
    }

    /// Stops the stores and advances the clock past `store_replace_after_ms`. Ranges that keep a
    /// quorum elect a new leader if they need one.
    pub(super) fn fail_stores(&mut self, stores: &BTreeSet<StoreId>) {
        self.live_stores.retain(|store, _| !stores.contains(store));
        self.now += self.state.settings.store_replace_after_ms + 1;
        self.heartbeat_all();
        let ranges: Vec<Descriptor> = self.state.map.iter_with_system().cloned().collect();
        for range in ranges {
            let leader = self.view().leader_store(range.id);
            let mut survivors = Vec::from_iter(range.staying_voters().map(|voter| voter.store));
            survivors.retain(|store| self.live_stores.contains_key(store));
            let has_quorum = 2 * survivors.len() > range.voters().count();
            let next_leader = leader
                .filter(|leader| survivors.contains(leader))
                .or(survivors.first().copied());
            if range.replicas.iter().any(|it| stores.contains(&it.store)) {
                self.report_range(&range, &range, next_leader.filter(|_| has_quorum));
            }
        }
    }
}
