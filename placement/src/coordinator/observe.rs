//! Derives the cluster-wide metrics from the placement leader's state.
//!
//! A series that names a store or a range must disappear with it. Such a series is exported only
//! while its `GaugeGuard` exists, so the functions here return the guards for the caller to keep.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_api::range::RangeHealth;
use holdfast_api::upgrade::UpgradeState;
use holdfast_common::env::clock;
use holdfast_common::telemetry::scoped::GaugeGuard;
use holdfast_common::types::range::Descriptor;

use crate::cluster::health::{self, ClusterHealth};
use crate::cluster::view::{ClusterView, StoreHealth};
use crate::cluster::{quota, upgrade};
use crate::fsm::state::{BackupStatus, StoreRecord};
use crate::metrics::{Direction, FinalState, METRICS, QuotaKind, Resource, ScoreKind, VoterCount};
use crate::operator::{Operator, OperatorStatus};
use crate::schedule::store_load::current_store_loads;

/// Number of ranges whose read rate is exported, and likewise their write rate.
const HOT_RANGES: usize = 5;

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

/// Resets the gauges that only the leader can compute, on a member that is not the leader. They
/// become NaN, because zero would mean that nothing is wrong. Prometheus's `max` ignores NaN unless
/// no member has a value. At startup, this creates the series of each health check.
pub(crate) fn reset_leader_gauges() {
    let single = [
        &METRICS.health,
        &METRICS.replication_factor,
        &METRICS.backup_age,
        &METRICS.backup_continuous,
        &METRICS.quotas_nearly_full,
        &METRICS.spreading,
        &METRICS.upgrade_unfinished,
    ];
    single
        .into_iter()
        .chain(METRICS.stores.iter())
        .chain(METRICS.ranges.iter())
        .chain(METRICS.pending.iter())
        .chain(METRICS.sequencer_voters.iter())
        .for_each(|gauge| gauge.set(f64::NAN));
    for check in health::check_names() {
        METRICS.check_failing.with(check).set(f64::NAN);
    }
}

/// Updates the health gauges.
pub(super) fn health(health: &ClusterHealth) {
    METRICS.health.set(health.status() as u8);
    for check in health::check_names() {
        let is_failing = health.problems.iter().any(|problem| problem.check == check);
        METRICS.check_failing.with(check).set(u8::from(is_failing));
    }
}

/// Logs the servers and stores that are not up, unless `logged` already has the same message.
pub(super) fn log_host_problems(health: &ClusterHealth, logged: &mut String) {
    let problems = health.problems.iter();
    let hosts = problems.filter(|it| matches!(&*it.check, "server_not_up" | "store_not_up"));
    let message = Vec::from_iter(hosts.map(|it| it.reason.as_str())).join("; ");
    if message == *logged {
        return;
    }

    if message.is_empty() {
        tracing::info!("all stores are up");
    } else {
        tracing::warn!("{message}");
    }
    *logged = message;
}

/// Updates the gauges from the leader's view of the cluster, and returns those that name a store or
/// a range.
pub(super) fn cluster(view: &ClusterView<'_>) -> Vec<GaugeGuard> {
    let mut gauges = stores(view);
    set_backup(view.state.backup);
    let replication_factor = view.state.settings.replication_factor;
    METRICS.replication_factor.set(replication_factor);
    // 1 while a heavy load makes the schedulers spread the range leaders over the stores. Otherwise
    // they gather them on the sequencer's store.
    METRICS
        .spreading
        .set(u8::from(view.reports.history.is_spreading()));

    let status = upgrade::status(view);
    let is_unfinished = status.state != UpgradeState::Current;
    METRICS.upgrade_unfinished.set(u8::from(is_unfinished));
    gauges.push(
        METRICS
            .cluster_version
            .with(status.cluster_version)
            .export(1),
    );

    for health in RangeHealth::ALL {
        METRICS.ranges[health].set(view.range_totals().count(health) as f64);
    }
    // A new leader knows no sizes until the stores report.
    if view.has_all_reports() {
        gauges.extend(quotas(view));
    }

    let running = view.state.operators.running();
    let kinds = running.map(|operator| operator.intent.kind.change_kind());
    METRICS.pending.set_counts(kinds);

    gauges.extend(hot_ranges(view, Direction::Read));
    gauges.extend(hot_ranges(view, Direction::Write));

    if let Some(range) = view.state.map.system() {
        let live_voters = view.range_status(range).live_voters;
        METRICS.sequencer_voters[VoterCount::Live].set(live_voters as f64);
        METRICS.sequencer_voters[VoterCount::Target].set(view.target_voters(range) as f64);
        let leader = leader_name(view, range);
        gauges.extend(leader.map(|name| METRICS.sequencer_leader.with(name).export(1)));
    }
    gauges
}

/// Exports the limit and the usage of each quota, and counts those that are at least 80% used.
fn quotas(view: &ClusterView<'_>) -> Vec<GaugeGuard> {
    let mut nearly_full = 0_u32;
    let gauges = view.state.rules.iter().filter_map(|rule| {
        let max = rule.quota?.max_bytes;
        let used = quota::used_bytes(&rule.span, view);
        nearly_full += u32::from(max > 0 && used.is_some_and(|used| used >= max - max / 5));
        let series = METRICS.quota.with(rule.name.clone());
        let used = used.map(|used| series[QuotaKind::Used].export(used as f64));
        let max = series[QuotaKind::Max].export(max as f64);
        Some(used.into_iter().chain([max]))
    });
    let gauges = gauges.flatten().collect();
    METRICS.quotas_nearly_full.set(nearly_full);
    gauges
}

fn set_backup(backup: Option<BackupStatus>) {
    let age_ms = backup.map_or(0, |backup| clock::wall_ms().saturating_sub(backup.time_ms));
    let is_continuous = backup.is_some_and(|backup| backup.is_continuous);
    METRICS.backup_age.set(Duration::from_millis(age_ms));
    METRICS.backup_continuous.set(u8::from(is_continuous));
}

fn stores(view: &ClusterView<'_>) -> Vec<GaugeGuard> {
    let state = |store: &StoreRecord| view.store_state(store);
    METRICS
        .stores
        .set_counts(view.state.stores.values().map(state));

    // The series are labeled by name, and a store that replaces a lost one has the same name. It
    // has a higher ID, so it comes later and overwrites the lost store in this map.
    let by_name = BTreeMap::from_iter(view.state.present_stores().map(|it| (&it.name, it)));
    let loads = current_store_loads(view);
    let mut gauges = Vec::new();
    for (name, store) in by_name {
        gauges.push(METRICS.store_state.with(name.clone())[state(store)].export(1));
        if !store.is_alive() {
            continue;
        }

        let id = store.id;
        let age = Duration::from_millis(view.heartbeat_age(id));
        let scores = METRICS.store_score.with(name.clone());
        gauges.extend([
            METRICS.heartbeat_age.with(name.clone()).export(age),
            scores[ScoreKind::Replicas].export(view.replica_count(id) as f64),
            scores[ScoreKind::Leaders].export(view.range_totals().leaders_on(id) as f64),
            scores[ScoreKind::Load].export(loads.get(&id).copied().unwrap_or(0.0)),
        ]);

        if view.sequencer_store().is_some() {
            let is_outside = !view.is_in_sequencer_zone(id);
            let gauge = METRICS.outside_sequencer_zone.with(name.clone());
            gauges.push(gauge.export(u8::from(is_outside)));
        }

        // The last report of a store that is not up says nothing about the present.
        if view.store_health(id) == StoreHealth::Up {
            let used = view.reports.utilization(id);
            let utilization = METRICS.store_utilization.with(name.clone());
            gauges.extend([
                utilization[Resource::Cpu].export(f64::from(used.cpu_percent) / 100.0),
                utilization[Resource::Disk].export(f64::from(used.disk_percent) / 100.0),
                utilization[Resource::Pool].export(f64::from(used.pool_percent) / 100.0),
            ]);
        }
    }
    gauges
}

/// Exports the request rates of the busiest ranges. They are labeled by ID and not by their bounds,
/// because those are user keys, and `/metrics` needs no credentials.
fn hot_ranges(view: &ClusterView<'_>, direction: Direction) -> Vec<GaugeGuard> {
    let mut rates = Vec::from_iter(view.state.map.iter().filter_map(|range| {
        let stats = view.reports.leader_stats(range.id)?;
        let rate = match direction {
            Direction::Read => stats.reads_per_second,
            Direction::Write => stats.writes_per_second,
        };
        (rate >= 1.0).then_some((range, rate))
    }));
    rates.sort_by(|(_, a), (_, b)| b.total_cmp(a));

    let gauges = rates.into_iter().filter_map(|(range, rate)| {
        let gauge = METRICS.hot_ranges[direction].with(range.id.to_string());
        Some(gauge.with(leader_name(view, range)?).export(rate))
    });
    gauges.take(HOT_RANGES).collect()
}

fn leader_name(view: &ClusterView<'_>, range: &Descriptor) -> Option<String> {
    let store = view.state.stores.get(&view.range_status(range).leader?)?;
    Some(store.name.clone())
}

#[cfg(test)]
mod tests {
    use holdfast_common::telemetry::scoped;

    use super::*;
    use crate::fsm::state::StoreIntent;
    use crate::tests::mock_cluster::MockCluster;

    #[test]
    fn stores_outside_the_zone_of_the_sequencer_are_marked() {
        let mut mock = MockCluster::with_sequencer(&["a", "a", "b"]);
        let mut values = |has_labels: bool| {
            for store in mock.state.stores.values_mut() {
                store.name = format!("zoned-{}", store.id.0);
                store.labels.retain(|_, _| has_labels);
            }
            let _gauges = cluster(&mock.view());
            let prefix = "holdfast_placement_store_outside_sequencer_zone{store=\"zoned-";
            let text = scoped::render();
            Vec::from_iter(text.lines().filter_map(|it| it.strip_prefix(prefix))).join(" ")
        };
        assert_eq!(values(true), r#"1"} 0 2"} 0 3"} 1"#);
        assert_eq!(values(false), r#"1"} 0 2"} 1 3"} 1"#);
    }

    #[test]
    fn replaced_and_removed_stores_have_no_series() {
        let mut mock = MockCluster::with_sequencer(&["a", "b", "c"]);
        let mut states = |intents: [StoreIntent; 3]| {
            let names = ["observed-a", "observed-a", "observed-b"];
            for (i, store) in mock.state.stores.values_mut().enumerate() {
                (store.name, store.intent) = (names[i].to_owned(), intents[i]);
            }
            let _gauges = cluster(&mock.view());
            let prefix = "holdfast_placement_store_state{store=\"observed-";
            let text = scoped::render();
            Vec::from_iter(text.lines().filter_map(|it| it.strip_prefix(prefix))).join(" ")
        };

        use StoreIntent::{Active, Lost, Removed};
        assert_eq!(
            states([Lost, Active, Lost]),
            r#"a",state="up"} 1 b",state="lost"} 1"#
        );
        assert_eq!(states([Removed, Active, Removed]), r#"a",state="up"} 1"#);
    }
}
