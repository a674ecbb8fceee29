//! Metrics of the placement driver, with one recording function per event. For the Raft log and
//! network metrics, see [`holdfast_raft::metrics`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_api::range::RangeHealth;
use holdfast_api::store::StoreState;
use holdfast_common::env::clock;
use holdfast_common::telemetry::catalogue;
use holdfast_common::telemetry::catalogue::{Label, Metric};
use holdfast_common::types::ids::StoreId;
use metrics::{counter, gauge, histogram};
use parking_lot::Mutex;

use crate::cluster::health::{self, ClusterHealth};
use crate::cluster::view::{ClusterView, StoreHealth};
use crate::fsm::state::{BackupStatus, StoreIntent};
use crate::operator::{Operator, OperatorKind, OperatorStatus};
use crate::schedule::store_load::current_store_loads;

const LEADER: &str = "holdfast_placement_leader";
const HEALTH: &str = "holdfast_placement_health";
const CHECK_FAILING: &str = "holdfast_placement_health_check_failing";
const STORES: &str = "holdfast_placement_stores";
const RANGES: &str = "holdfast_placement_ranges";
const SEQUENCER_VOTERS: &str = "holdfast_placement_sequencer_voters";
const SEQUENCER_LEADER: &str = "holdfast_placement_sequencer_leader_store";
const OPERATORS: &str = "holdfast_placement_operators_total";
const OPERATOR_SECONDS: &str = "holdfast_placement_operator_duration_seconds";
const WORK_SECONDS: &str = "holdfast_placement_work_duration_seconds";
const PENDING: &str = "holdfast_placement_operators_pending";
const HEARTBEAT_AGE: &str = "holdfast_placement_heartbeat_age_seconds";
const STORE_SCORE: &str = "holdfast_placement_store_score";
const BACKUP_AGE: &str = "holdfast_placement_backup_age_seconds";
const BACKUP_CONTINUOUS: &str = "holdfast_placement_backup_continuous";
const HOT_RANGES: &str = "holdfast_placement_hot_range_ops_per_second";

/// Label values for the ranks of the hottest ranges.
const RANKS: [&str; 20] = [
    "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15", "16", "17",
    "18", "19", "20",
];
const DIRECTIONS: [&str; 2] = ["read", "write"];
/// Label values for the kinds of store score.
const SCORE_KINDS: [&str; 3] = ["replicas", "leaders", "load"];

/// Label values for the kinds of work that the leader times.
const WORK_KINDS: [&str; 3] = ["heartbeat", "schedule", "stats"];

/// All store states.
const STORE_STATES: [&str; 7] = [
    "up",
    "suspect",
    "down",
    "draining",
    "decommissioning",
    "lost",
    "removed",
];

/// Renders the process's metrics in the Prometheus text format.
pub type RenderMetrics = Arc<dyn Fn() -> Bytes + Send + Sync>;

const TYPE: Label = Label::one_of("type", &OperatorKind::NAMES);

const STORE: Label = Label::dynamic("store", "store ID");

/// All metrics. Only the leader reports cluster-wide metrics; they are 0 on other members.
pub const METRICS: &[Metric] = &[
    Metric::gauge(
        LEADER,
        &[],
        "1 if this member is the placement leader, otherwise 0.",
    ),
    Metric::gauge(
        HEALTH,
        &[],
        "Cluster health: 0 is ok, 1 is degraded and 2 is critical. Reported by the leader.",
    ),
    Metric::gauge(
        CHECK_FAILING,
        &[Label::dynamic("check", "name of the health check")],
        "1 if a cluster health check is failing, otherwise 0. Reported by the leader.",
    ),
    Metric::gauge(
        STORES,
        &[Label::one_of("state", &STORE_STATES)],
        "Number of stores by state. Reported by the leader.",
    ),
    Metric::gauge(
        RANGES,
        &[Label::one_of(
            "health",
            &["ok", "over", "under", "down_replica", "no_leader"],
        )],
        "Number of ranges by health: healthy, over- or under-replicated, with a replica on a down \
         store, or leaderless. Each range counts in its worst state. Reported by the leader.",
    ),
    Metric::gauge(
        SEQUENCER_VOTERS,
        &[Label::one_of("kind", &["live", "target"])],
        "Number of the sequencer's voters that are not down, and the number that the schedulers \
         aim for. Reported by the leader.",
    ),
    Metric::gauge(
        SEQUENCER_LEADER,
        &[],
        "ID of the store that leads the sequencer, or 0 if none is known. Reported by the leader.",
    ),
    Metric::gauge(
        BACKUP_AGE,
        &[],
        "Age of the newest data in the last backup; 0 if there is none. Reported by the leader.",
    ),
    Metric::gauge(
        BACKUP_CONTINUOUS,
        &[],
        "1 if a continuous backup has started and was not stopped cleanly, otherwise 0. Reported \
         by the leader.",
    ),
    Metric::counter(
        OPERATORS,
        &[TYPE, Label::one_of("state", &OperatorStatus::FINAL_NAMES)],
        "Operators that have ended, by type and final state. Reported by the leader at the time.",
    ),
    Metric::histogram(
        OPERATOR_SECONDS,
        &[TYPE],
        "Duration of operators from start to end. Reported by the leader at the time.",
    ),
    Metric::histogram(
        WORK_SECONDS,
        &[Label::one_of("kind", &WORK_KINDS)],
        "Time that the leader takes for a store heartbeat, scheduler pass or statistics update.",
    ),
    Metric::gauge(
        PENDING,
        &[TYPE],
        "Number of running operators by type. Reported by the leader.",
    ),
    Metric::gauge(
        HEARTBEAT_AGE,
        &[STORE],
        "Time since a store's last heartbeat; 0 for a removed store. Reported by the leader.",
    ),
    Metric::gauge(
        STORE_SCORE,
        &[STORE, Label::one_of("kind", &SCORE_KINDS)],
        "Per-store replica count, leader count, and load in work units per second. Reported by the \
         leader.",
    ),
    Metric::gauge(
        HOT_RANGES,
        &[
            Label::one_of("rank", &RANKS),
            Label::one_of("direction", &DIRECTIONS),
        ],
        "Operations per second of the hottest ranges, by rank. Use the admin API to identify the \
         ranges. Reported by the leader.",
    ),
];

/// Describes every metric and initializes its series.
pub fn describe() {
    catalogue::describe(METRICS);
    holdfast_raft::metrics::init();
    set_leader(false);
    reset_leader_gauges();
    for kind in WORK_KINDS {
        let _ = histogram!(WORK_SECONDS, "kind" => kind);
    }
    for kind in OperatorKind::NAMES {
        for end in OperatorStatus::FINAL_NAMES {
            counter!(OPERATORS, "type" => kind, "state" => end).absolute(0);
        }
        let _ = histogram!(OPERATOR_SECONDS, "type" => kind);
    }
}

/// Records whether this member is the leader.
pub fn set_leader(is_leader: bool) {
    gauge!(LEADER).set(if is_leader { 1.0 } else { 0.0 });
}

/// Records the duration of one of the [`WORK_KINDS`].
pub(crate) fn work_done(kind: &'static str, duration: Duration) {
    histogram!(WORK_SECONDS, "kind" => kind).record(duration.as_secs_f64());
}

/// Records an operator that has ended.
pub fn operator_ended(operator: &Operator, status: &OperatorStatus, duration: Duration) {
    let kind = operator.intent.kind.name();
    counter!(OPERATORS, "type" => kind, "state" => status.name()).increment(1);
    histogram!(OPERATOR_SECONDS, "type" => kind).record(duration.as_secs_f64());
}

/// Zeroes the gauges that only the leader reports.
pub fn reset_leader_gauges() {
    observe_health(&ClusterHealth {
        problems: Vec::new(),
    });
    STORE_STATES
        .iter()
        .for_each(|state| gauge!(STORES, "state" => *state).set(0.0));
    RangeHealth::ALL
        .iter()
        .for_each(|health| gauge!(RANGES, "health" => health.name()).set(0.0));
    OperatorKind::NAMES
        .iter()
        .for_each(|kind| gauge!(PENDING, "type" => *kind).set(0.0));
    for rank in RANKS {
        for direction in DIRECTIONS {
            gauge!(HOT_RANGES, "rank" => rank, "direction" => direction).set(0.0);
        }
    }
    set_backup_gauges(None);
    set_sequencer_gauges(0, 0, StoreId::NONE);
    reset_absent_stores(&BTreeSet::new());
}

/// Updates the health gauges.
pub(crate) fn observe_health(health: &ClusterHealth) {
    gauge!(HEALTH).set(health.status() as u8);
    for check in health::check_names() {
        let is_failing = health.problems.iter().any(|problem| problem.check == check);
        gauge!(CHECK_FAILING, "check" => check).set(u8::from(is_failing));
    }
}

/// Updates the gauges from the leader's view of the cluster.
pub fn observe(view: &ClusterView<'_>) {
    let states = view
        .state
        .stores
        .values()
        .map(|store| store_state(store.intent, view.store_health(store.id)).name());
    let states = count_by_name(states);
    for state in STORE_STATES {
        gauge!(STORES, "state" => state).set(count_as_f64(states.get(state)));
    }
    // A new leader knows no range leaders until stores report, which says nothing about range
    // health.
    if view.has_all_reports() {
        let health = count_by_name(
            view.state
                .map
                .iter()
                .map(|range| view.range_health(range).name()),
        );
        for kind in RangeHealth::ALL {
            gauge!(RANGES, "health" => kind.name()).set(count_as_f64(health.get(kind.name())));
        }
    }
    let pending = count_by_name(
        view.state
            .operators
            .running()
            .map(|operator| operator.intent.kind.name()),
    );
    for kind in OperatorKind::NAMES {
        gauge!(PENDING, "type" => kind).set(count_as_f64(pending.get(kind)));
    }
    observe_stores(view);
    set_backup_gauges(view.state.backup);
    observe_hot_ranges(view);
    if let Some(range) = view.state.map.system() {
        let leader = view
            .leader(range.id)
            .map_or(StoreId::NONE, |leader| leader.store);
        set_sequencer_gauges(view.live_voters(range), view.target_voters(range), leader);
    }
}

fn set_backup_gauges(backup: Option<BackupStatus>) {
    let age_ms = backup.map_or(0, |backup| clock::wall_ms().saturating_sub(backup.time_ms));
    gauge!(BACKUP_AGE).set(Duration::from_millis(age_ms));
    gauge!(BACKUP_CONTINUOUS).set(u8::from(backup.is_some_and(|backup| backup.is_continuous)));
}

fn set_sequencer_gauges(live: usize, target: usize, leader: StoreId) {
    gauge!(SEQUENCER_VOTERS, "kind" => "live").set(live as f64);
    gauge!(SEQUENCER_VOTERS, "kind" => "target").set(target as f64);
    gauge!(SEQUENCER_LEADER).set(leader.0 as f64);
}

/// Stores that currently have series.
static EXPORTED_STORES: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

fn observe_stores(view: &ClusterView<'_>) {
    let (leaders, loads) = (view.reports.leader_counts(), current_store_loads(view));
    let mut present = BTreeSet::new();
    for store in view.state.live_stores() {
        let id = store.id.to_string();
        let heartbeat_age = Duration::from_millis(view.heartbeat_age(store.id));
        let load = loads.get(&store.id).copied().unwrap_or(0.0);
        let scores = [
            count_as_f64(Some(&view.replica_count(store.id))),
            count_as_f64(leaders.get(&store.id)),
            load,
        ];
        set_store_gauges(&id, heartbeat_age, scores);
        present.insert(id);
    }
    reset_absent_stores(&present);
}

fn set_store_gauges(id: &str, heartbeat_age: Duration, scores: [f64; 3]) {
    gauge!(HEARTBEAT_AGE, "store" => id.to_owned()).set(heartbeat_age.as_secs_f64());
    for (kind, score) in SCORE_KINDS.into_iter().zip(scores) {
        gauge!(STORE_SCORE, "store" => id.to_owned(), "kind" => kind).set(score);
    }
}

/// Zeroes the gauges of stores that are not in `present`, so that they show no load and no overdue
/// heartbeat.
fn reset_absent_stores(present: &BTreeSet<String>) {
    let mut exported = EXPORTED_STORES.lock();
    for absent in exported.difference(present) {
        set_store_gauges(absent, Duration::ZERO, [0.0; 3]);
    }
    exported.clone_from(present);
}

fn observe_hot_ranges(view: &ClusterView<'_>) {
    let leader_stats: Vec<_> = view
        .state
        .map
        .iter()
        .filter_map(|range| view.reports.leader_stats(range.id))
        .collect();
    let reads = leader_stats
        .iter()
        .map(|stats| stats.reads_per_second)
        .collect();
    let writes = leader_stats
        .iter()
        .map(|stats| stats.writes_per_second)
        .collect();
    for (direction, mut rates) in [("read", reads), ("write", writes)] as [(&str, Vec<f64>); 2] {
        rates.sort_by(|a, b| b.total_cmp(a));
        rates.resize(RANKS.len(), 0.0);
        for (rank, rate) in RANKS.into_iter().zip(rates) {
            gauge!(HOT_RANGES, "rank" => rank, "direction" => direction).set(rate);
        }
    }
}

/// Returns a store's state as shown in the admin API and the metrics, combining its target state
/// and its liveness.
pub fn store_state(intent: StoreIntent, health: StoreHealth) -> StoreState {
    match (intent, health) {
        (StoreIntent::Removed, _) => StoreState::Removed,
        (StoreIntent::Lost, _) => StoreState::Lost,
        (_, StoreHealth::Down) => StoreState::Down,
        (StoreIntent::Draining, _) => StoreState::Draining,
        (StoreIntent::Decommissioning, _) => StoreState::Decommissioning,
        (StoreIntent::Active, StoreHealth::Suspect) => StoreState::Suspect,
        (StoreIntent::Active, StoreHealth::Up) => StoreState::Up,
    }
}

fn count_by_name<'a>(names: impl Iterator<Item = &'a str>) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    for name in names {
        *counts.entry(name).or_default() += 1;
    }
    counts
}

fn count_as_f64(count: Option<&usize>) -> f64 {
    count.map_or(0.0, |count| {
        u32::try_from(*count).map_or(f64::from(u32::MAX), f64::from)
    })
}
