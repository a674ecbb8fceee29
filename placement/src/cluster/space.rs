//! Detects replicas that a full store can neither catch up nor rebuild. Performs no I/O.
//!
//! The store that fills first stops receiving entries, so it also misses the deletes that would
//! free its disk. Its replicas then hold data that no longer exists, and there is no room for a
//! snapshot beside them. Such a replica is *stuck*. The `repair` scheduler removes it, which frees
//! the space, and adds a new one once that fits.
//!
//! A new replica also receives the range's MVCC history, which includes the deleted values. If only
//! the history keeps it from fitting, the placement driver lowers the retention, so that the stores
//! drop their history.

use std::collections::{BTreeMap, HashMap};

use holdfast_common::types::ids::{ReplicaId, StoreId};
use holdfast_common::types::range::{Descriptor, Replica, Role};

use super::view::{ClusterView, Millis, StoreHealth};

/// Time without an acknowledged entry after which a voter that is behind counts as stalled. A
/// nearly full store also pauses between batches of deletes while it reclaims space, but for less
/// time than this.
const STALL_MS: Millis = 20_000;

/// Time after which a learner on a store with little space is assumed to have no room for its
/// snapshot. Until then, the installation may fit in the store's reserve, whose size is unknown.
const LEARNER_WAIT_MS: Millis = 60_000;

/// Bytes that a store can use without any data, for its WAL files and the file that it preallocates
/// as an emergency reserve.
const STORE_OVERHEAD_BYTES: u64 = 160 << 20;

/// A snapshot may need this multiple of its range's size: once for the received file and once to
/// install it, and small records take more space on disk than their keys and values.
const SNAPSHOT_SPACE_FACTOR: u64 = 4;

/// The stores that are short of space, and what keeps their replicas from recovering.
#[derive(Clone, Debug, Default)]
pub(crate) struct SpaceTracker {
    /// For each voter that is behind its leader: the index of the last entry that it has
    /// acknowledged, and the time since which that index has not advanced.
    stalls: HashMap<ReplicaId, (u64, Millis)>,
    /// The time at which each learner was first seen.
    learners: HashMap<ReplicaId, Millis>,
    stores: BTreeMap<StoreId, StoreData>,
    /// True if an under-replicated range would get a replica if there were no history.
    pub(crate) is_history_in_the_way: bool,
}

/// The current size of the ranges that have a replica on a store.
#[derive(Clone, Copy, Debug, Default)]
struct StoreData {
    live_bytes: u64,
    history_bytes: u64,
}

impl SpaceTracker {
    /// Returns the tracker in `view`, updated with the latest reports. Call it periodically.
    pub(crate) fn observe(view: &ClusterView<'_>) -> Self {
        let mut tracker = Self::default();

        // Track nothing while every store has room for two snapshots of a range at its split size.
        let ample_bytes = view.state.settings.split_bytes;
        let ample_bytes = ample_bytes.saturating_mul(2 * SNAPSHOT_SPACE_FACTOR);
        let is_short = |store| available(view, store).is_some_and(|bytes| bytes < ample_bytes);
        if !view.state.stores.keys().any(|store| is_short(*store)) {
            return tracker;
        }

        for range in view.state.map.iter() {
            let Some(stats) = view.reports.leader_stats(range.id) else {
                continue;
            };
            for replica in &range.replicas {
                let data = tracker.stores.entry(replica.store).or_default();
                data.live_bytes = data.live_bytes.saturating_add(stats.size_bytes);
                data.history_bytes = data.history_bytes.saturating_add(stats.history_bytes);
                if replica.role == Role::Learner {
                    let since = view.reports.space.learners.get(&replica.id);
                    let since = since.copied().unwrap_or(view.now);
                    tracker.learners.insert(replica.id, since);
                }
            }

            // A peer that does not respond is down or partitioned, which is a different fault. A
            // learner that waits for its snapshot must not count as stalled once it is a voter.
            let is_voter = |id| range.voters().any(|voter| voter.id == id);
            let behind = stats.peers.iter().filter(|peer| is_voter(peer.replica));
            for peer in behind.filter(|peer| peer.live && peer.lag_entries != Some(0)) {
                let since = match view.reports.space.stalls.get(&peer.replica) {
                    Some((index, since)) if *index >= peer.match_index => *since,
                    _ => view.now,
                };
                let stall = (peer.match_index, since);
                tracker.stalls.insert(peer.replica, stall);
            }
        }

        let mut ranges = view.state.map.iter();
        tracker.is_history_in_the_way =
            ranges.any(|range| tracker.history_blocks_repair(range, view));
        tracker
    }

    /// Returns true if a voter is stalled for lack of space, and rebuilding the replicas of its
    /// store would end that.
    pub(crate) fn is_stuck(
        &self,
        range: &Descriptor,
        voter: &Replica,
        view: &ClusterView<'_>,
    ) -> bool {
        let stall = self.stalls.get(&voter.id);
        let is_stalled = stall.is_some_and(|(_, since)| view.now >= since + STALL_MS);
        let (Some(data), Some(report)) = (
            self.stores.get(&voter.store),
            view.reports.store(voter.store),
        ) else {
            return false;
        };
        if !is_stalled
            || report.capacity.total == 0
            || view.store_health(voter.store) != StoreHealth::Up
        {
            return false;
        }

        // Rebuilding helps only if the current data of the store's ranges fits on it. It does not
        // if another program has filled the disk, or the data has outgrown it. A stale replica is
        // then better than none, because a quorum may yet need it. `needed` is a low estimate on
        // purpose, so that even deleting 2% of a large store's data allows a rebuild. If it is too
        // low, the store ends up with the replicas that fit, and those are up to date.
        let capacity = report.capacity;
        let needed = STORE_OVERHEAD_BYTES.saturating_add(self.disk_bytes(data.live_bytes, view));
        if needed >= capacity.used.saturating_add(capacity.available) {
            return false;
        }

        // The voter is stuck if a snapshot does not fit beside its stale data. Installing a
        // snapshot also writes a tombstone for each stale row.
        let stale_bytes = capacity.used.saturating_sub(needed);
        let tombstone_bytes = stale_bytes.min(view.state.settings.split_bytes);
        let snapshot_bytes = view
            .replica_bytes(range.id)
            .saturating_mul(SNAPSHOT_SPACE_FACTOR);
        capacity.available < snapshot_bytes.saturating_add(tombstone_bytes)
    }

    /// Estimates the disk space of `bytes` of keys and values, from the store on which they
    /// compress best.
    fn disk_bytes(&self, bytes: u64, view: &ClusterView<'_>) -> u64 {
        let ratios = self.stores.iter().filter_map(|(store, data)| {
            let used = view.reports.store(*store)?.capacity.used;
            (data.live_bytes > 0).then(|| used as f64 / data.live_bytes as f64)
        });
        (bytes as f64 * ratios.fold(1.0, f64::min)) as u64
    }

    /// Returns true if `range` lacks a voter and fits on no store, but would without any history.
    fn history_blocks_repair(&self, range: &Descriptor, view: &ClusterView<'_>) -> bool {
        if range.voters().count() >= view.target_voters(range) || view.leader(range.id).is_none() {
            return false;
        }
        let is_blocked = |replica| self.history_blocks_learner(range, replica, view);
        if range.replicas.iter().any(is_blocked) {
            return true;
        }

        // `last_resorts` lists the stores on which the replica fits at all, with its history.
        if view.last_resorts(range).next().is_some() {
            return false;
        }

        // A store reports 0 available bytes however many it lacks, so it is unknown whether
        // dropping the history would be enough. Skip such a store, which drops its own history
        // anyway.
        let stores = view.state.stores.values();
        let mut eligible = stores.filter(|store| view.is_eligible(store, range));
        eligible.any(|store| {
            let history_bytes = self.stores.get(&store.id).map_or(0, |it| it.history_bytes);
            available(view, store.id).is_some_and(|bytes| {
                bytes > 0 && bytes.saturating_add(history_bytes) > view.size_bytes(range.id)
            })
        })
    }

    /// Returns true if `replica` has been a learner for long, and its store has room to receive and
    /// install a snapshot only without any history.
    fn history_blocks_learner(
        &self,
        range: &Descriptor,
        replica: &Replica,
        view: &ClusterView<'_>,
    ) -> bool {
        let since = self.learners.get(&replica.id);
        let is_late = since.is_some_and(|since| view.now >= since + LEARNER_WAIT_MS);
        let Some(available) = available(view, replica.store).filter(|_| is_late) else {
            return false;
        };

        // The store's total includes this range's history, which is not on its disk yet.
        let live_bytes = view.size_bytes(range.id);
        let replica_bytes = view.replica_bytes(range.id);
        let data = self.stores.get(&replica.store).copied().unwrap_or_default();
        let own_history = replica_bytes.saturating_sub(live_bytes);
        let freed_bytes = data.history_bytes.saturating_sub(own_history);
        available / 2 < replica_bytes && available.saturating_add(freed_bytes) / 2 > live_bytes
    }
}

/// Returns the bytes that a store can write before it rejects puts, if it has reported them.
fn available(view: &ClusterView<'_>, store: StoreId) -> Option<u64> {
    let capacity = view.reports.store(store)?.capacity;
    (capacity.total > 0).then_some(capacity.available)
}
