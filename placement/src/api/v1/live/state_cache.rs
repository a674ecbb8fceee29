//! Cache of the rendered cluster state, shared by all live watchers.
//!
//! Building a snapshot visits every range while blocking heartbeats and apply. All watchers
//! therefore share one snapshot, however many connect at once, and entities that are unchanged
//! since the previous one are not rendered again. Statistics are quantized in the fingerprints,
//! so they count as changed only when the difference is visible to a user.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use holdfast_api::cluster::Cluster;
use holdfast_api::operator as api;
use holdfast_api::range::Range;
use holdfast_api::settings::Settings;
use holdfast_api::store::Store;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::types::range::Descriptor;
use tokio::sync::Mutex;

use crate::api::render;
use crate::cluster::view::ClusterView;
use crate::coordinator::leader_state::SchedulingState;
use crate::fsm::state::StoreRecord;
use crate::operator::Operator;
use crate::schedule::decision::{Decision, DecisionOutcome};

/// Minimum interval between snapshots. Faster changes coalesce.
const MIN_SNAPSHOT_INTERVAL: Duration = Duration::from_millis(300);

/// The interval between snapshots is this many times the last build time, so it grows with the
/// number of ranges.
const INTERVAL_TO_BUILD_TIME_RATIO: u32 = 10;

/// Upper bound on that interval.
const MAX_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(2);

/// The latest snapshot, shared by all watchers.
#[derive(Default)]
pub(super) struct LiveStateCache(Mutex<Option<CachedSnapshot>>);

struct CachedSnapshot {
    snapshot: Arc<LiveSnapshot>,
    started_at: Instant,
    build_time: Duration,
}

impl LiveStateCache {
    /// Returns a snapshot that was started after this call. Calls `build` with the previous
    /// snapshot, unless another caller builds one first.
    pub(super) async fn next(
        &self,
        build: impl FnOnce(Arc<LiveSnapshot>) -> LiveSnapshot,
    ) -> Arc<LiveSnapshot> {
        let requested_at = clock::now();
        let mut last = self.0.lock().await;
        let previous = match &*last {
            Some(cached) if cached.started_at > requested_at => return cached.snapshot.clone(),
            Some(cached) => {
                let interval = (cached.build_time * INTERVAL_TO_BUILD_TIME_RATIO)
                    .clamp(MIN_SNAPSHOT_INTERVAL, MAX_SNAPSHOT_INTERVAL);
                clock::sleep(interval.saturating_sub(cached.started_at.elapsed())).await;
                cached.snapshot.clone()
            }
            None => Arc::default(),
        };

        let started_at = clock::now();
        let snapshot = Arc::new(build(previous));
        *last = Some(CachedSnapshot {
            snapshot: snapshot.clone(),
            started_at,
            build_time: started_at.elapsed(),
        });
        snapshot
    }
}

/// The rendered cluster state at one point in time.
#[derive(Debug, Default)]
pub(super) struct LiveSnapshot {
    pub(super) cluster: Cluster,
    pub(super) config: Settings,
    pub(super) stores: Entities<Store>,
    pub(super) ranges: Entities<Range>,
    pub(super) operators: Entities<api::Operator>,
    pub(super) decisions: Entities<api::Decision>,
}

/// Entities by ID.
pub(super) type Entities<T> = BTreeMap<u64, Arc<Entity<T>>>;

/// A rendered entity.
#[derive(Debug)]
pub(super) struct Entity<T> {
    /// Changes whenever the entity differs visibly.
    pub(super) fingerprint: u64,
    pub(super) value: T,
}

impl LiveSnapshot {
    /// Builds a snapshot of `view`, reusing unchanged entities from `previous`.
    pub(super) fn build(
        view: &ClusterView<'_>,
        scheduling: &SchedulingState,
        cluster: Cluster,
        previous: &Self,
    ) -> Self {
        let leaders = view.reports.leader_counts();
        let stores = view.state.stores.values().map(|store| {
            let leaders = leaders.get(&store.id).copied().unwrap_or(0);
            let render = move || render::store(store, leaders, scheduling, view);
            (store.id.0, store_fingerprint(store, leaders, view), render)
        });
        let ranges = view.state.map.iter().map(|range| {
            let render = || render::range(range, view);
            (range.id.0, range_fingerprint(range, view), render)
        });

        let all = &view.state.operators;
        let operators = all.running().chain(all.finished()).map(|operator| {
            let render = || render::operator(operator);
            (operator.id.0, operator_fingerprint(operator), render)
        });
        let decisions = scheduling.decisions.iter().map(|decision| {
            let render = || render::decision(decision);
            (decision.id, decision_fingerprint(decision), render)
        });

        Self {
            cluster,
            config: view.state.settings.clone(),
            stores: reuse_or_render(&previous.stores, stores),
            ranges: reuse_or_render(&previous.ranges, ranges),
            operators: reuse_or_render(&previous.operators, operators),
            decisions: reuse_or_render(&previous.decisions, decisions),
        }
    }
}

/// Collects entities from their IDs, fingerprints and render functions. Reuses a previous entity if
/// its fingerprint matches.
fn reuse_or_render<T>(
    previous: &Entities<T>,
    current: impl Iterator<Item = (u64, u64, impl FnOnce() -> T)>,
) -> Entities<T> {
    let entities = current.map(|(id, fingerprint, render)| match previous.get(&id) {
        Some(entity) if entity.fingerprint == fingerprint => (id, entity.clone()),
        _ => {
            let value = render();
            (id, Arc::new(Entity { fingerprint, value }))
        }
    });
    entities.collect()
}

fn fingerprint(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn store_fingerprint(store: &StoreRecord, leader_count: usize, view: &ClusterView<'_>) -> u64 {
    let report = view.reports.store(store.id);
    let capacity = report.map(|report| report.capacity);
    let heartbeat_age = view.heartbeat_age(store.id);
    let is_overdue = heartbeat_age >= view.state.settings.heartbeat_interval_ms * 5 / 2;

    fingerprint((
        (&store.name, &store.labels),
        (&store.rpc_address, &store.http_address),
        (store.intent as u8, view.store_health(store.id) as u8),
        (leader_count, view.move_count(store.id)),
        report.map(|report| report.replicas.len()),
        view.state.map.system().map(|range| range.epoch.membership),
        capacity.map(|disk| (disk.total, quantize(disk.used), quantize(disk.available))),
        // Update the heartbeat age of an overdue store every second.
        is_overdue.then_some(heartbeat_age / 1_000),
        // Drain obstacles and the time estimate can change even while nothing moves.
        store.is_evacuating().then_some(view.now / 5_000),
    ))
}

fn range_fingerprint(range: &Descriptor, view: &ClusterView<'_>) -> u64 {
    let mut hasher = DefaultHasher::new();
    let span = view.state.map.effective_span(range);
    (span.start(), span.end()).hash(&mut hasher);
    (range.epoch.bounds, range.epoch.membership).hash(&mut hasher);
    for replica in &range.replicas {
        (replica.id, replica.store, replica.role as u8).hash(&mut hasher);
    }

    let leader = view.leader_store(range.id);
    let rule = view.rule(range).map(|rule| &rule.name);
    (leader, rule, view.range_health(range)).hash(&mut hasher);
    let operator = view.state.operators.on_range(range.id);
    operator.map(|operator| operator.id).hash(&mut hasher);

    if let Some(stats) = view.reports.leader_stats(range.id) {
        (quantize(stats.size_bytes), quantize(stats.keys)).hash(&mut hasher);
        let load = stats.load();
        let rates =
            [load.reads, load.writes, load.read_bytes, load.written_bytes].map(quantize_rate);
        rates.hash(&mut hasher);

        let hot = stats.hot.as_deref();
        let hot_key = hot.and_then(|hot| hot.key.as_ref());
        let split = hot.and_then(|hot| hot.split.as_ref());
        let hot_key = hot_key.map(|hot| (&hot.key, hot.percent / 10));
        (hot_key, split.map(|split| &split.at)).hash(&mut hasher);
        for peer in &stats.peers {
            (peer.replica, peer.live, peer.lag_entries.map(quantize)).hash(&mut hasher);
        }
    }
    hasher.finish()
}

fn operator_fingerprint(operator: &Operator) -> u64 {
    fingerprint((operator.current, operator.status.name(), operator.ended_ms))
}

fn decision_fingerprint(decision: &Decision) -> u64 {
    let is_taken = matches!(decision.outcome, DecisionOutcome::Started(_));
    // A rejected decision repeats on every scheduler pass.
    fingerprint((quantize(decision.count), decision.at_ms / 5_000, is_taken))
}

/// Keeps only the six most significant bits of a number.
fn quantize(number: u64) -> u64 {
    let significant_bits = 64 - number.leading_zeros().min(64);
    let dropped_bits = significant_bits.saturating_sub(6);
    (number >> dropped_bits) << dropped_bits
}

/// Maps a rate to logarithmic steps of about 2%.
fn quantize_rate(per_second: f64) -> i64 {
    if per_second < 0.05 {
        return i64::MIN;
    }
    (per_second.ln() * 50.0).round() as i64
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::future::join_all;
    use holdfast_common::types::ids::StoreId;

    use super::*;
    use crate::fsm::command::Command;
    use crate::tests::mock_cluster::MockCluster;

    #[tokio::test(start_paused = true)]
    async fn concurrent_requests_share_one_snapshot() {
        let cache = LiveStateCache::default();
        let builds = AtomicUsize::new(0);
        let request = || {
            cache.next(|_| {
                builds.fetch_add(1, Ordering::Relaxed);
                LiveSnapshot::default()
            })
        };
        let first = request().await;
        let snapshots = join_all((0..64).map(|_| request())).await;
        assert!(
            snapshots
                .iter()
                .all(|snapshot| Arc::ptr_eq(snapshot, &snapshots[0]))
        );
        assert!(
            !Arc::ptr_eq(&first, &snapshots[0]),
            "later requests get a newer snapshot"
        );
        assert_eq!(builds.load(Ordering::Relaxed), 2);
    }

    fn snapshot_of(cluster: &MockCluster, previous: &LiveSnapshot) -> LiveSnapshot {
        LiveSnapshot::build(
            &cluster.view(),
            &SchedulingState::default(),
            Cluster::default(),
            previous,
        )
    }

    #[test]
    fn only_changed_entities_are_rendered_again() {
        let mut cluster = MockCluster::new(&["a", "b"]);
        let first = snapshot_of(&cluster, &LiveSnapshot::default());
        cluster.now += 5_000;
        let second = snapshot_of(&cluster, &first);
        assert!(first.ranges.len() == 1 && first.stores.len() == 2);
        let mut ranges = first.ranges.values().zip(second.ranges.values());
        assert!(ranges.all(|(one, other)| Arc::ptr_eq(one, other)));
        let mut stores = first.stores.values().zip(second.stores.values());
        assert!(
            stores.all(|(one, other)| !Arc::ptr_eq(one, other)),
            "the stores' heartbeats are overdue"
        );
    }

    #[test]
    fn byte_rate_change_updates_the_fingerprint() {
        let mut cluster = MockCluster::new(&["a"]);
        let first = snapshot_of(&cluster, &LiveSnapshot::default());
        let mut heartbeat = cluster.stores.heartbeat(StoreId(1), 1, 1_000);
        let mut reports = heartbeat.replicas.iter_mut();
        let stats = reports.find_map(|report| report.leader_stats.as_mut());
        stats
            .expect("store leads the range")
            .written_bytes_per_second = 1e6;
        cluster.reports.apply_heartbeat(&heartbeat, cluster.now);
        let second = snapshot_of(&cluster, &first);
        assert_ne!(first.ranges[&1].fingerprint, second.ranges[&1].fingerprint);
    }

    #[test]
    fn decommission_obstacles_are_refreshed() {
        let mut cluster = MockCluster::new(&["a", "b", "c"]);
        let store = StoreId(3);
        let intent = crate::fsm::state::StoreIntent::Decommissioning;
        cluster.apply(Command::SetStoreIntent { store, intent });
        let first = snapshot_of(&cluster, &LiveSnapshot::default());
        cluster.state.settings.replication_factor = 2;
        (0..5).for_each(|_| cluster.heartbeats());
        let second = snapshot_of(&cluster, &first);
        let is_blocked = |snapshot: &LiveSnapshot| {
            let drain = snapshot.stores[&store.0].value.drain.as_ref();
            drain
                .expect("store is leaving")
                .problems
                .concat()
                .contains("add a store first")
        };
        assert!(
            is_blocked(&first) && !is_blocked(&second),
            "two replicas are now enough"
        );
    }

    #[test]
    fn quantization_hides_only_small_changes() {
        assert_eq!(quantize(1_000_000), quantize(1_000_100));
        assert_ne!(quantize(1_000_000), quantize(1_100_000));
        assert_eq!((quantize(0), quantize(63)), (0, 63));
        assert_eq!(quantize_rate(100.0), quantize_rate(100.2));
        assert_ne!(quantize_rate(100.0), quantize_rate(103.0));
        assert_eq!(quantize_rate(0.0), quantize_rate(0.01));
    }
}
