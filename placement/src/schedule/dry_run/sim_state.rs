//! Simulated cluster state of a dry run: replicated state, store reports and clock, kept consistent
//! with each other.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::proto::placement::{
    Capacity, LeaderStats, PeerProgress, ReplicaReport, StoreHeartbeat,
};
use holdfast_common::types::ids::{OperatorId, RangeId, ReplicaId, StoreId};
use holdfast_common::types::range::{Descriptor, Role};

use super::effect;
use crate::cluster::reports::StoreReports;
use crate::cluster::view::{ClusterView, Millis};
use crate::fsm::command::{Command, PlacementResult, StateChanges};
use crate::fsm::state::ClusterState;
use crate::operator::{Operator, OperatorIntent};

/// Simulated time between two rounds.
const ROUND_MS: Millis = 1_000;

/// A private copy of the replicated state, the reports and the clock.
pub(super) struct SimState {
    state: ClusterState,
    reports: StoreReports,
    now: Millis,
    leader_since: Millis,
    /// Incarnation and last heartbeat sequence number of each live store.
    live_stores: BTreeMap<StoreId, (u64, u64)>,
    capacities: BTreeMap<StoreId, Capacity>,
    /// Size and request rates of each range.
    stats: BTreeMap<RangeId, LeaderStats>,
}

impl SimState {
    pub(super) fn new(view: &ClusterView<'_>) -> Self {
        let reports = view.reports.stores();
        let up = reports.filter(|(store, _)| super::is_up(*store, view));
        let (mut live_stores, mut capacities) = (BTreeMap::new(), BTreeMap::new());
        for (store, report) in up {
            live_stores.insert(store, (report.incarnation, report.sequence));
            capacities.insert(store, report.capacity);
        }
        let ranges = view.state.map.iter_with_system();
        let stats = ranges
            .filter_map(|range| Some((range.id, view.reports.leader_stats(range.id)?.clone())));
        Self {
            state: view.state.clone(),
            reports: view.reports.clone(),
            now: view.now,
            leader_since: view.leader_since,
            live_stores,
            capacities,
            stats: stats.collect(),
        }
    }

    pub(super) fn view(&self) -> ClusterView<'_> {
        ClusterView::new(&self.state, &self.reports, self.now, self.leader_since)
    }

    pub(super) fn now(&self) -> Millis {
        self.now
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
        let range = operator.range();
        let before = self.state.map.get(range).cloned();
        let leader = self.view().leader(range).map(|leader| leader.store);
        if let Some(halves) = before
            .as_ref()
            .and_then(|before| effect::split_for_rule(operator, before))
        {
            self.split(halves, leader);
            self.finish_steps(operator);
            return true;
        }
        let after = before
            .as_ref()
            .and_then(|before| effect::apply_operator(operator, before, leader));
        let (Some(before), Some((after, leader))) = (before, after) else {
            self.cancel(operator.id);
            return false;
        };
        self.apply(&Command::UpdateRanges(vec![after.clone()]));
        self.finish_steps(operator);
        self.update_capacities(&before, &after);
        self.report_range(&before, &after, leader);
        true
    }

    fn finish_steps(&mut self, operator: &Operator) {
        for step in operator.current..operator.steps.len() {
            self.apply(&Command::AdvanceOperator {
                id: operator.id,
                step,
                now_ms: self.now,
            });
        }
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

    fn cancel(&mut self, id: OperatorId) {
        let status =
            crate::operator::OperatorStatus::Cancelled("not simulated in a dry run".to_owned());
        let now_ms = self.now;
        self.apply(&Command::EndOperator { id, status, now_ms });
    }

    /// Adjusts the disk usage of the stores that gain or lose a replica.
    fn update_capacities(&mut self, before: &Descriptor, after: &Descriptor) {
        let size = self.range_size(after.id);
        let stores_of = |range: &Descriptor| -> BTreeSet<StoreId> {
            range.replicas.iter().map(|replica| replica.store).collect()
        };
        let (old, new) = (stores_of(before), stores_of(after));
        for store in new.difference(&old) {
            if let Some(capacity) = self.capacities.get_mut(store) {
                capacity.used = capacity.used.saturating_add(size);
                capacity.available = capacity.available.saturating_sub(size);
            }
        }
        for store in old.difference(&new) {
            if let Some(capacity) = self.capacities.get_mut(store) {
                capacity.used = capacity.used.saturating_sub(size);
                capacity.available = capacity.available.saturating_add(size);
            }
        }
    }

    /// Sends a heartbeat with the range's new state from every store that has or had a replica.
    fn report_range(&mut self, before: &Descriptor, after: &Descriptor, leader: Option<StoreId>) {
        let stores: BTreeSet<StoreId> = before
            .replicas
            .iter()
            .chain(&after.replicas)
            .map(|replica| replica.store)
            .collect();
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
            self.send_heartbeat(
                store,
                report.into_iter().collect(),
                removed.into_iter().collect(),
                false,
            );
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
        replicas: Vec<ReplicaReport>,
        removed: Vec<ReplicaId>,
        full: bool,
    ) {
        let Some((incarnation, sequence)) = self.live_stores.get_mut(&store) else {
            return;
        };
        *sequence += 1;
        let heartbeat = StoreHeartbeat {
            store,
            incarnation: *incarnation,
            sequence: *sequence,
            full,
            capacity: self.capacities.get(&store).copied().unwrap_or_default(),
            replicas,
            removed_replicas: removed,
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
            self.send_heartbeat(store, Vec::new(), Vec::new(), false);
        }
    }

    /// Adds an empty store.
    pub(super) fn add_store(&mut self, store: StoreId, capacity: Capacity) {
        self.live_stores.insert(store, (1, 0));
        self.capacities.insert(store, capacity);
        self.send_heartbeat(store, Vec::new(), Vec::new(), true);
    }

    /// Stops the stores and advances the clock past `store_replace_after_ms`. Ranges that keep a
    /// quorum elect a new leader if they need one.
    pub(super) fn fail_stores(&mut self, stores: &BTreeSet<StoreId>) {
        self.live_stores.retain(|store, _| !stores.contains(store));
        self.now += self.state.settings.store_replace_after_ms + 1;
        self.heartbeat_all();
        let ranges: Vec<Descriptor> = self.state.map.iter_with_system().cloned().collect();
        for range in ranges {
            let leader = self.view().leader(range.id).map(|leader| leader.store);
            let is_live = |store: StoreId| self.live_stores.contains_key(&store);
            let survivors: Vec<StoreId> = range
                .replicas
                .iter()
                .filter(|replica| replica.role == Role::Voter && is_live(replica.store))
                .map(|replica| replica.store)
                .collect();
            let has_quorum = 2 * survivors.len() > range.voters().count();
            let next_leader = leader
                .filter(|leader| survivors.contains(leader))
                .or(survivors.first().copied());
            let is_affected = range
                .replicas
                .iter()
                .any(|replica| stores.contains(&replica.store));
            if is_affected {
                self.report_range(&range, &range, next_leader.filter(|_| has_quorum));
            }
        }
    }

    /// Returns an empty disk as large as the largest in the cluster. New stores are assumed to have
    /// one.
    pub(super) fn largest_disk(&self) -> Capacity {
        let total = self
            .capacities
            .values()
            .map(|capacity| capacity.total)
            .max();
        let total = total.unwrap_or(0);
        Capacity {
            total,
            used: 0,
            available: total,
        }
    }
}
