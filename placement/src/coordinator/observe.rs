//! Derives the cluster-wide metrics from the leader's state.

use std::collections::BTreeSet;
use std::iter;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::types::ids::StoreId;
use parking_lot::Mutex;

use crate::cluster::health::{self, ClusterHealth};
use crate::cluster::view::{ClusterView, store_state};
use crate::fsm::state::BackupStatus;
use crate::metrics::{Direction, FinalState, METRICS, Rank, Resource, ScoreKind, VoterCount};
use crate::operator::{Operator, OperatorStatus};
use crate::schedule::store_load::current_store_loads;

/// Records an operator that has ended.
pub(super) fn operator_ended(operator: &Operator, status: &OperatorStatus, duration: Duration) {
    let state = match status {
        OperatorStatus::Running => return,
        OperatorStatus::Done => FinalState::Done,
        OperatorStatus::Failed(_) => FinalState::Failed,
        OperatorStatus::Cancelled(_) => FinalState::Cancelled,
        OperatorStatus::TimedOut(_) => FinalState::TimedOut,
    };
    let kind = operator.intent.kind.change_kind();
    METRICS.operators[kind][state].increment(1);
    METRICS.operator_duration[kind].record(duration);
}

/// Sets the gauges that only the leader reports to NaN, because zero would mean that nothing is
/// wrong. Prometheus's `max` ignores NaN unless no member has a value. At startup, this creates the
/// series of each health check.
pub(crate) fn reset_leader_gauges() {
    let single = [
        &METRICS.health,
        &METRICS.backup_age,
        &METRICS.backup_continuous,
        &METRICS.sequencer_leader,
        &METRICS.spreading,
    ];
    single
        .into_iter()
        .chain(METRICS.stores.iter())
        .chain(METRICS.ranges.iter())
        .chain(METRICS.pending.iter())
        .chain(METRICS.sequencer_voters.iter())
        .chain(METRICS.hot_ranges.iter().flat_map(|rank| rank.iter()))
        .for_each(|gauge| gauge.set(f64::NAN));
    for check in health::check_names() {
        METRICS.check_failing.with(check).set(f64::NAN);
    }
    reset_absent_stores(BTreeSet::new());
}

/// Updates the health gauges.
pub(super) fn health(health: &ClusterHealth) {
    METRICS.health.set(health.status() as u8);
    for check in health::check_names() {
        let is_failing = health.problems.iter().any(|problem| problem.check == check);
        METRICS.check_failing.with(check).set(u8::from(is_failing));
    }
}

/// Updates the gauges from the leader's view of the cluster.
pub(super) fn cluster(view: &ClusterView<'_>) {
    set_stores(view);
    set_backup(view.state.backup);
    METRICS
        .spreading
        .set(u8::from(view.reports.history.is_spreading()));

    // A new leader knows no range leaders until stores report, which says nothing about range
    // health.
    let map = &view.state.map;
    if view.has_all_reports() {
        let health = map.iter().map(|range| view.range_health(range));
        METRICS.ranges.set_counts(health);
    }

    let running = view.state.operators.running();
    let kinds = running.map(|operator| operator.intent.kind.change_kind());
    METRICS.pending.set_counts(kinds);

    let (reads, writes) = map
        .iter()
        .filter_map(|range| view.reports.leader_stats(range.id))
        .map(|stats| (stats.reads_per_second, stats.writes_per_second))
        .unzip();
    set_hot_ranges(Direction::Read, reads);
    set_hot_ranges(Direction::Write, writes);

    if let Some(range) = map.system() {
        let leader = view.leader(range.id);
        let store = leader.map_or(StoreId::NONE, |leader| leader.store);
        set_sequencer(view.live_voters(range), view.target_voters(range), store);
    }
}

fn set_backup(backup: Option<BackupStatus>) {
    let age_ms = backup.map_or(0, |backup| clock::wall_ms().saturating_sub(backup.time_ms));
    let is_continuous = backup.is_some_and(|backup| backup.is_continuous);
    METRICS.backup_age.set(Duration::from_millis(age_ms));
    METRICS.backup_continuous.set(u8::from(is_continuous));
}

fn set_sequencer(live: usize, target: usize, leader: StoreId) {
    METRICS.sequencer_voters[VoterCount::Live].set(live as f64);
    METRICS.sequencer_voters[VoterCount::Target].set(target as f64);
    METRICS.sequencer_leader.set(leader.0 as f64);
}

fn set_stores(view: &ClusterView<'_>) {
    let stores = view.state.stores.values();
    let states = stores.map(|store| store_state(store.intent, view.store_health(store.id)));
    METRICS.stores.set_counts(states);

    let (leaders, loads) = (view.reports.leader_counts(), current_store_loads(view));
    let present: BTreeSet<_> = view.state.live_stores().map(|store| store.id).collect();
    for &id in &present {
        let age = Duration::from_millis(view.heartbeat_age(id));
        METRICS.heartbeat_age.with(id.to_string()).set(age);
        let scores = METRICS.store_score.with(id.to_string());
        scores[ScoreKind::Replicas].set(view.replica_count(id) as f64);
        scores[ScoreKind::Leaders].set(leaders.get(&id).copied().unwrap_or(0) as f64);
        scores[ScoreKind::Load].set(loads.get(&id).copied().unwrap_or(0.0));

        let used = view.reports.utilization(id);
        let gauges = METRICS.store_utilization.with(id.to_string());
        gauges[Resource::Cpu].set(f64::from(used.cpu_percent) / 100.0);
        gauges[Resource::Disk].set(f64::from(used.disk_percent) / 100.0);
        gauges[Resource::Pool].set(f64::from(used.pool_percent) / 100.0);
    }
    reset_absent_stores(present);
}

/// Clears the gauges of stores that are not in `present`, so that they show no load and no overdue
/// heartbeat.
fn reset_absent_stores(present: BTreeSet<StoreId>) {
    static EXPORTED_STORES: Mutex<BTreeSet<StoreId>> = Mutex::new(BTreeSet::new());

    let mut exported = EXPORTED_STORES.lock();
    for absent in exported.difference(&present) {
        METRICS.heartbeat_age.with(absent.to_string()).set(f64::NAN);
        let scores = METRICS.store_score.with(absent.to_string());
        scores.iter().for_each(|score| score.set(f64::NAN));
        let gauges = METRICS.store_utilization.with(absent.to_string());
        gauges.iter().for_each(|gauge| gauge.set(f64::NAN));
    }
    *exported = present;
}

fn set_hot_ranges(direction: Direction, mut rates: Vec<f64>) {
    rates.sort_by(|a, b| b.total_cmp(a));
    for (rank, rate) in Rank::all().zip(rates.into_iter().chain(iter::repeat(0.0))) {
        METRICS.hot_ranges[rank][direction].set(rate);
    }
}
