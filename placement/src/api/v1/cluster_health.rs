//! Summarizes cluster health as a status and a list of reasons. Performs no I/O.

use std::collections::BTreeMap;

use serde_json::Value;

use super::consistency_check;
use crate::cluster::view::{ClusterView, StoreHealth};
use crate::fsm::state::StoreRecord;
use crate::metrics::store_state;

/// Maximum number of stores named in one reason. The rest are only counted.
const MAX_LISTED_STORES: usize = 8;

/// Health summary of the cluster.
pub(crate) struct ClusterHealth {
    /// One of `ok`, `degraded` (all data is served, with reduced redundancy or headroom),
    /// `critical` (some data cannot be read or written, or is inconsistent) and `unknown`.
    pub(crate) status: &'static str,
    /// Reasons why the status is not `ok`, most severe first.
    pub(crate) reasons: Vec<String>,
    /// Number of ranges in each health state.
    pub(crate) ranges: BTreeMap<&'static str, usize>,
    /// Number of ranges with fewer available replicas than the replication factor.
    pub(crate) under_replicated: usize,
    /// Ranges whose replicas have diverged.
    pub(crate) divergent_ranges: Vec<Value>,
}

impl ClusterHealth {
    /// Evaluates the leader's view of the cluster.
    pub(crate) fn evaluate(view: &ClusterView<'_>) -> Self {
        let mut ranges: BTreeMap<&'static str, usize> = BTreeMap::new();
        for range in view.state.map.iter() {
            *ranges.entry(view.range_health(range).name()).or_default() += 1;
        }
        let all = view.state.map.iter();
        let mut summary = Self {
            status: "unknown",
            reasons: Vec::new(),
            ranges,
            under_replicated: all.filter(|range| view.is_under_replicated(range)).count(),
            divergent_ranges: consistency_check::divergent_ranges(view),
        };
        // A new leader has incomplete information until all stores have reported.
        if !view.has_all_reports() {
            summary.reasons = vec![
                "the new placement leader has not received heartbeats from all stores yet"
                    .to_owned(),
            ];
            return summary;
        }
        let (critical, degraded) = (
            summary.critical_reasons(view),
            summary.degraded_reasons(view),
        );
        summary.status = match (critical.is_empty(), degraded.is_empty()) {
            (false, _) => "critical",
            (true, false) => "degraded",
            (true, true) => "ok",
        };
        summary.reasons = critical.into_iter().chain(degraded).collect();
        summary
    }

    /// Returns the problems that affect clients now.
    fn critical_reasons(&self, view: &ClusterView<'_>) -> Vec<String> {
        let mut reasons = Vec::new();
        let unknown_stores = view.reports.unknown_stores.active(view.now);
        let unknown_stores =
            join_truncated(unknown_stores.map(|(id, name)| format!("store {id} ({name})")));
        if !unknown_stores.is_empty() {
            reasons.push(format!(
                "the placement driver has lost its state and does not know {unknown_stores}: see \
                 HoldfastPlacementStateLost in docs/operations/runbook.md"
            ));
        } else if view.state.is_adoption_in_progress() {
            reasons.push(
                "some keys have no known range: not all stores have registered since the cluster \
                 was adopted"
                    .to_owned(),
            );
        } else if view.state.map.is_empty() {
            reasons.push("no range exists yet: the first store to join creates it".to_owned());
        }
        let ranges = view.state.map.iter();
        let count = ranges.filter(|range| view.is_unavailable(range)).count();
        if count > 0 {
            reasons.push(format!(
                "unavailable ranges (no leader or no quorum): {count}"
            ));
        }
        if !self.divergent_ranges.is_empty() {
            let count = self.divergent_ranges.len();
            reasons.push(format!("ranges with diverged replicas: {count}"));
        }
        let (with_leaders, _) = full_stores(view);
        if !with_leaders.is_empty() {
            let stores = join_truncated(with_leaders.into_iter().map(store_label));
            reasons.push(format!(
                "puts are rejected because the disk is full on {stores}"
            ));
        }
        reasons
    }

    /// Returns the problems that do not affect clients yet.
    fn degraded_reasons(&self, view: &ClusterView<'_>) -> Vec<String> {
        let mut reasons = Vec::new();
        if self.under_replicated > 0 {
            reasons.push(under_replicated_reason(self.under_replicated, view));
        }
        let (_, without_leaders) = full_stores(view);
        if !without_leaders.is_empty() {
            let stores = join_truncated(without_leaders.into_iter().map(store_label));
            reasons.push(format!("disk is full on {stores}"));
        }
        let slow = view
            .state
            .live_stores()
            .filter(|store| view.is_slow(store.id));
        let slow = join_truncated(slow.map(store_label));
        if !slow.is_empty() {
            reasons.push(format!("slow Raft log disk on {slow}"));
        }
        let state = |store: &StoreRecord| store_state(store.intent, view.store_health(store.id));
        let not_up = view
            .state
            .present_stores()
            .filter(|store| state(store) != "up");
        let not_up = not_up.map(|store| format!("{} is {}", store_label(store), state(store)));
        let not_up = join_truncated(not_up);
        if !not_up.is_empty() {
            reasons.push(not_up);
        }
        reasons
    }
}

fn under_replicated_reason(count: usize, view: &ClusterView<'_>) -> String {
    let (configured, possible) = (view.state.replication_factor(), view.state.target_voters());
    let mut reason =
        format!("ranges with fewer replicas than replication_factor ({configured}): {count}");
    if possible < configured {
        reason +=
            &format!("; only {possible} can be placed: add stores or lower replication_factor");
    }
    reason
}

/// Returns the stores that are full and reject puts, split into those with range leaders and those
/// without.
fn full_stores<'a>(view: &ClusterView<'a>) -> (Vec<&'a StoreRecord>, Vec<&'a StoreRecord>) {
    let leaders = view.reports.leader_counts();
    let stores = view.state.live_stores();
    stores
        .filter(|store| view.store_health(store.id) != StoreHealth::Down && view.is_full(store.id))
        .partition(|store| leaders.contains_key(&store.id))
}

fn store_label(store: &StoreRecord) -> String {
    format!("store {} ({})", store.id, store.name)
}

fn join_truncated(items: impl Iterator<Item = String>) -> String {
    let mut all: Vec<String> = items.collect();
    let omitted = all.len().saturating_sub(MAX_LISTED_STORES);
    if omitted > 0 {
        all.truncate(MAX_LISTED_STORES);
        all.push(format!("and {omitted} more"));
    }
    all.join(", ")
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::disk::SlowDiskReport;
    use holdfast_common::types::ids::StoreId;

    use super::*;
    use crate::tests::mock_cluster::MockCluster;

    fn health_of(cluster: &MockCluster) -> (&'static str, Vec<String>) {
        let summary = ClusterHealth::evaluate(&cluster.view());
        (summary.status, summary.reasons)
    }

    #[test]
    fn healthy_cluster_has_no_reasons() {
        let mut cluster = MockCluster::new(&["a", "b", "c"]);
        cluster.replicate(&[2, 3]);
        assert_eq!(health_of(&cluster), ("ok", Vec::new()));
    }

    #[test]
    fn leader_change_is_critical_only_without_a_successor() {
        for (is_full, initial_health) in [(false, "ok"), (true, "critical")] {
            let mut cluster = MockCluster::new(&["a", "b", "c"]);
            cluster.replicate(&[2, 3]);
            let store = StoreId(1);
            let last = cluster.reports.store(store).unwrap();
            let mut step_down =
                cluster
                    .stores
                    .heartbeat(store, last.incarnation, last.sequence + 1);
            (step_down.full, step_down.replicas[0].leader_stats) = (is_full, None);
            cluster.reports.apply_heartbeat(&step_down, cluster.now);
            assert_eq!(health_of(&cluster).0, initial_health);

            // Repeating the report does not restart the grace period.
            cluster.now += 2_000;
            step_down.sequence += 1;
            cluster.reports.apply_heartbeat(&step_down, cluster.now);
            assert_eq!(health_of(&cluster).0, "critical");
        }
    }

    #[test]
    fn single_store_is_under_replicated() {
        let mut cluster = MockCluster::new(&["a"]);
        let (health, reasons) = health_of(&cluster);
        assert_eq!((health, reasons.len()), ("degraded", 1), "{reasons:?}");
        assert!(reasons[0].contains("only 1 can be placed"), "{reasons:?}");
        cluster.state.settings.replication_factor = 1;
        assert_eq!(
            health_of(&cluster),
            ("ok", Vec::new()),
            "one replica is now the target"
        );
    }

    #[test]
    fn full_store_is_critical_only_if_it_has_leaders() {
        let mut cluster = MockCluster::new(&["a", "b", "c"]);
        cluster.replicate(&[2, 3]);
        cluster.stores.usable_bytes.insert(StoreId(2), 0);
        cluster.heartbeats();
        let follower = "disk is full on store 2 (store-2)".to_owned();
        assert_eq!(health_of(&cluster), ("degraded", vec![follower.clone()]));
        // Store 1 leads the only range.
        cluster.stores.usable_bytes.insert(StoreId(1), 0);
        cluster.heartbeats();
        let leader = "puts are rejected because the disk is full on store 1 (store-1)".to_owned();
        assert_eq!(health_of(&cluster), ("critical", vec![leader, follower]));
    }

    #[test]
    fn slow_disk_is_reported_until_the_report_expires() {
        let mut cluster = MockCluster::new(&["a", "b", "c"]);
        cluster.replicate(&[2, 3]);
        let report = SlowDiskReport {
            store: StoreId(2),
            is_slow: true,
        };
        cluster.reports.record_slow_disk(report, cluster.now);
        let reason = "slow Raft log disk on store 2 (store-2)".to_owned();
        assert_eq!(health_of(&cluster), ("degraded", vec![reason]));
        cluster.now += 30_000;
        cluster.heartbeats();
        assert_eq!(health_of(&cluster), ("ok", Vec::new()));
    }

    #[test]
    fn lost_state_is_not_reported_as_an_empty_cluster() {
        let mut cluster = MockCluster::new(&[]);
        let (health, reasons) = health_of(&cluster);
        assert!(
            health == "critical" && reasons[0].contains("first store"),
            "{reasons:?}"
        );
        cluster
            .reports
            .unknown_stores
            .record(StoreId(3), "store-3", cluster.now);
        let (health, reasons) = health_of(&cluster);
        assert_eq!((health, reasons.len()), ("critical", 1), "{reasons:?}");
        assert!(
            reasons[0].contains("does not know store 3 (store-3)"),
            "{reasons:?}"
        );
    }

    #[test]
    fn long_store_lists_are_truncated() {
        let names = |count: u64| join_truncated((1..=count).map(|number| number.to_string()));
        assert_eq!(names(0), "");
        assert_eq!(names(2), "1, 2");
        assert_eq!(names(10), "1, 2, 3, 4, 5, 6, 7, 8, and 2 more");
    }
}
