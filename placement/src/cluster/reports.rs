//! The latest heartbeat state of every store: the volatile half of the placement leader's
//! knowledge. Performs no I/O.
//!
//! Each new placement leader rebuilds it from heartbeats. A heartbeat is incremental: it carries
//! the changes since the previous one. If one is missed, the store is asked for a full heartbeat.
//! Until that arrives, the absence of a replica from the report proves nothing
//! ([`StoreReports::lacks_replica`] returns false).

use std::collections::{BTreeMap, HashMap};

use holdfast_common::proto::consistency_check::{CheckReport, DivergenceReport};
use holdfast_common::proto::placement::{
    Capacity, IndexedKeys, IndexedKeysReport, LeaderStats, ReplicaReport, StoreHeartbeat,
    StoreStopping, Utilization,
};
use holdfast_common::proto::router::RouterHeartbeat;
use holdfast_common::types::ids::{IdHash, MemberId, RangeId, ReplicaId, StoreId};
use holdfast_common::types::load::Load;
use holdfast_common::types::range::Descriptor;
use holdfast_common::types::version::VersionReport;

use super::lag::LagTracker;
use super::links::BrokenLinks;
use super::load_history::LoadHistory;
use super::range_load::RangeLoads;
use super::space::SpaceTracker;
use super::tls::TlsReports;
use super::unknown_stores::UnknownStores;
use super::view::{Millis, count_by_store};

/// `StoreReports::bounds` keeps entries of ranges that no longer have a leader. They are pruned
/// once it has this many entries more than twice the number of leaders.
const MAX_STALE_BOUNDS: usize = 256;

/// Time within which a new leader is normally reported after a leader transfer, or after the split
/// that created its range.
pub(super) const LEADERLESS_GRACE_MS: Millis = 2_000;

/// The latest report of every store, and the state derived from the reports.
#[derive(Debug, Default)]
pub struct StoreReports {
    stores: BTreeMap<StoreId, StoreReport>,
    leaders: HashMap<RangeId, RangeLeader, IdHash>,
    /// Reported ranges without a leader, and the end of the grace period in which that is normal.
    leaderless_grace: HashMap<RangeId, Millis, IdHash>,
    /// Bounds version last reported by each range's leader, and when that version was first seen.
    bounds: HashMap<RangeId, (u64, Millis), IdHash>,
    /// For each range, the peers that its leader cannot reach, and since when.
    unreachable_since: HashMap<RangeId, Vec<(ReplicaId, Millis)>, IdHash>,
    loads: RangeLoads,
    /// The requests that each range has served since the heatmap was last updated.
    pub(crate) served: HashMap<RangeId, Load, IdHash>,
    /// Ranges with diverged replicas, by reporting store.
    diverged: BTreeMap<StoreId, Vec<CheckReport>>,
    /// The incarnation of each store that last reported a shutdown.
    stopping: BTreeMap<StoreId, u64>,
    /// Arrival time and content of each router's latest heartbeat, by address.
    pub(crate) routers: BTreeMap<String, (Millis, RouterHeartbeat)>,
    /// Arrival time and content of each placement member's latest report.
    pub(crate) members: BTreeMap<MemberId, (Millis, VersionReport)>,
    /// Arrival time of the latest heartbeat that another router at the same address has replaced.
    pub(super) replaced_router_seen_at: Option<Millis>,
    /// Voters that are behind their leaders.
    pub(crate) lag: LagTracker,
    /// Replicas that full stores cannot bring up to date.
    pub(crate) space: SpaceTracker,
    /// The recent past of utilization, writes and leaders.
    pub(crate) history: LoadHistory,
    /// Links that processes bypass through relays.
    pub(crate) links: BrokenLinks,
    /// The processes' problems with TLS files and revocations.
    pub(crate) tls: TlsReports,
    /// Stores that are missing from the replicated state.
    pub(crate) unknown_stores: UnknownStores,
    /// Stores that have tried to connect with valid certificates, but belong to a cluster that was
    /// bootstrapped separately.
    pub(crate) foreign_stores: UnknownStores,
}

/// The latest report of one store.
#[derive(Clone, Debug, Default)]
pub struct StoreReport {
    /// Identifies the store's process; changes on restart.
    pub incarnation: u64,
    /// Sequence number of the last heartbeat.
    pub sequence: u64,
    /// True if `replicas` lists all replicas of the store.
    pub complete: bool,
    /// Time at which the last heartbeat arrived.
    pub last_heartbeat: Millis,
    /// Disk space.
    pub capacity: Capacity,
    /// Recent use of the CPU and the disk.
    pub utilization: Utilization,
    /// True if the disk does not keep up with the Raft log.
    pub is_slow: bool,
    /// The store's release and versions.
    pub versions: VersionReport,
    /// The latest report of each replica.
    pub replicas: BTreeMap<ReplicaId, ReplicaReport>,
    /// The ranges that the store leads and that have many *indexed keys*: keys with a TTL or a
    /// lease.
    pub indexed_keys: BTreeMap<RangeId, IndexedKeys>,
}

/// The leader of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeLeader {
    /// The leader's store.
    pub store: StoreId,
    /// The leader's replica ID.
    pub replica: ReplicaId,
    /// Generation of the range: the number of its unsafe recoveries. Each starts a new Raft group,
    /// whose terms restart.
    pub generation: u64,
    /// Raft term of the leader.
    pub term: u64,
    /// True if the range is the system range.
    pub is_system: bool,
}

impl RangeLeader {
    /// Orders competing leader claims: the higher value wins.
    fn precedence(&self) -> (u64, u64) {
        (self.generation, self.term)
    }
}

/// The effects of applying a heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeartbeatEffects {
    /// True if the store should send a full heartbeat next.
    pub needs_full: bool,
    /// Ranges that have a different leader now, or none.
    pub leader_changes: Vec<RangeId>,
}

impl StoreReports {
    /// Applies a heartbeat received at `now`.
    pub fn apply_heartbeat(&mut self, heartbeat: &StoreHeartbeat, now: Millis) -> HeartbeatEffects {
        self.unknown_stores.remove(heartbeat.store);
        let existing = self
            .stores
            .get(&heartbeat.store)
            .filter(|existing| existing.incarnation == heartbeat.incarnation);
        let expected = existing.and_then(|existing| existing.sequence.checked_add(1));
        let mut effects = HeartbeatEffects::default();
        if existing.is_some_and(|existing| heartbeat.sequence <= existing.sequence) {
            // Ignore a duplicate or reordered heartbeat.
            return effects;
        }

        self.count_served(heartbeat);

        // `claims` holds, for each affected range, the store's claim to lead it, or `None` for no
        // claim. Start with `None` for the ranges whose leader's report is replaced or removed.
        // That needs a scan of all leaders, so skip it if no report is.
        let is_incremental = expected.is_some() && !heartbeat.full;
        let is_replaced = !is_incremental && self.stores.remove(&heartbeat.store).is_some();
        let removed = &heartbeat.removed_replicas;
        let mut claims: BTreeMap<RangeId, Option<RangeLeader>> = BTreeMap::new();
        if is_replaced || !removed.is_empty() {
            let unclaimed = self.leaders.iter().filter(|(_, leader)| {
                leader.store == heartbeat.store
                    && (is_replaced || removed.contains(&leader.replica))
            });
            claims.extend(unclaimed.map(|(range, _)| (*range, None)));
        }

        let store = self.stores.entry(heartbeat.store).or_default();
        store.incarnation = heartbeat.incarnation;

        // A gap in the sequence may hide a new or removed replica. Only a full heartbeat makes the
        // report complete again.
        store.complete = heartbeat.full || (store.complete && expected == Some(heartbeat.sequence));
        (store.sequence, store.last_heartbeat, store.capacity) =
            (heartbeat.sequence, now, heartbeat.capacity);
        store.utilization = heartbeat.utilization;
        store.is_slow = heartbeat.is_slow;
        store.versions.clone_from(&heartbeat.versions);
        effects.needs_full = !store.complete;
        for removed in &heartbeat.removed_replicas {
            store.replicas.remove(removed);
        }
        for report in &heartbeat.replicas {
            store.replicas.insert(report.replica, report.clone());
            self.loads.update(report);
        }

        // Derive one claim per range before applying any. A leader that a full heartbeat confirms
        // then does not appear to change.
        for report in &heartbeat.replicas {
            let claim = claims.entry(report.descriptor.id).or_default();
            if report.leader_stats.is_some() {
                let version = report.descriptor.epoch.bounds;
                let existing = self
                    .bounds
                    .entry(report.descriptor.id)
                    .or_insert((version, now));
                if existing.0 != version {
                    *existing = (version, now);
                }
                *claim = Some(RangeLeader {
                    store: heartbeat.store,
                    replica: report.replica,
                    generation: report.descriptor.epoch.generation(),
                    term: report.term,
                    is_system: report.descriptor.span.is_system(),
                });
            }
        }

        for (range, claim) in claims {
            if self.update_leader(range, heartbeat.store, claim) {
                effects.leader_changes.push(range);
            }
            self.update_leaderless(range, heartbeat.full, now);
        }

        // Only the current leader's report counts, so this must follow the claims.
        for report in &heartbeat.replicas {
            self.update_unreachable(report, now);
        }

        if self.bounds.len() > 2 * self.leaders.len() + MAX_STALE_BOUNDS {
            let leaders = &self.leaders;
            self.bounds.retain(|range, _| leaders.contains_key(range));
        }
        effects
    }

    /// Adds the requests since the store's previous report to `served`. Replicas report running
    /// totals, so this needs a complete earlier report of the same process to subtract.
    fn count_served(&mut self, heartbeat: &StoreHeartbeat) {
        let store = self.stores.get(&heartbeat.store);
        let Some(store) = store.filter(|it| it.complete && it.incarnation == heartbeat.incarnation)
        else {
            return;
        };
        let total = |report: &ReplicaReport| report.served.as_deref().copied().unwrap_or_default();
        for report in &heartbeat.replicas {
            let before = store
                .replicas
                .get(&report.replica)
                .map(total)
                .unwrap_or_default();
            let added = total(report).plus(&before.scaled(-1.0));
            // A replica that has restarted counts from zero. Skip its negative difference.
            let counts = [
                added.reads,
                added.writes,
                added.read_bytes,
                added.written_bytes,
            ];
            if added != Load::default() && counts.iter().all(|count| *count >= 0.0) {
                let sum = self.served.entry(report.descriptor.id).or_default();
                *sum = sum.plus(&added);
            }
        }
    }

    /// Applies the claim of `store` to lead `range`, or not to. Returns true if the leader changed.
    /// Two stores may briefly both claim leadership; the higher term wins.
    fn update_leader(
        &mut self,
        range: RangeId,
        store: StoreId,
        claim: Option<RangeLeader>,
    ) -> bool {
        let existing = self.leaders.get(&range).copied();
        let winner = match (existing, claim) {
            (Some(existing), Some(claim))
                if existing.store != store && existing.precedence() > claim.precedence() =>
            {
                Some(existing)
            }
            (_, Some(claim)) => Some(claim),
            (Some(existing), None) if existing.store != store => Some(existing),
            (_, None) => None,
        };
        match winner {
            Some(leader) => self.leaders.insert(range, leader),
            None => self.leaders.remove(&range),
        };
        existing.map(|leader| leader.replica) != winner.map(|leader| leader.replica)
    }

    /// Tracks whether `range` is leaderless. There is no grace period if a full heartbeat reveals
    /// this, because the range may have had no leader for a long time.
    fn update_leaderless(&mut self, range: RangeId, is_full: bool, now: Millis) {
        if self.leaders.contains_key(&range) {
            self.leaderless_grace.remove(&range);
        } else {
            let until = if is_full {
                now
            } else {
                now + LEADERLESS_GRACE_MS
            };
            self.leaderless_grace.entry(range).or_insert(until);
        }
    }

    /// Returns true if a range has only just been reported leaderless. This is normal during a
    /// leader change, because the old and new leader report separately.
    pub fn is_in_leaderless_grace(&self, range: RangeId, now: Millis) -> bool {
        self.leaderless_grace
            .get(&range)
            .is_some_and(|until| now < *until)
    }

    /// Records which peers a leader cannot reach. Only the current leader's report counts: a
    /// partitioned replica may still believe that it leads, and reaches no peer.
    fn update_unreachable(&mut self, report: &ReplicaReport, now: Millis) {
        let range = report.descriptor.id;
        let leader = self.leader(range).map(|leader| leader.replica);
        let stats = report.leader_stats.as_ref();
        let Some(stats) = stats.filter(|_| leader == Some(report.replica)) else {
            return;
        };
        let previous = self.unreachable_since.remove(&range).unwrap_or_default();
        let since = |replica: ReplicaId| {
            let existing = previous.iter().find(|(existing, _)| *existing == replica);
            existing.map_or(now, |(_, since)| *since)
        };
        let unreachable = stats.peers.iter().filter(|peer| !peer.live);
        let unreachable: Vec<(ReplicaId, Millis)> = unreachable
            .map(|peer| (peer.replica, since(peer.replica)))
            .collect();
        if !unreachable.is_empty() {
            self.unreachable_since.insert(range, unreachable);
        }
    }

    /// Returns the latest report of a store.
    pub fn store(&self, store: StoreId) -> Option<&StoreReport> {
        self.stores.get(&store)
    }

    /// Returns the utilization of a store, or zero if it has not reported.
    pub fn utilization(&self, store: StoreId) -> Utilization {
        self.store(store)
            .map(|report| report.utilization)
            .unwrap_or_default()
    }

    /// Returns the latest report of every store.
    pub fn stores(&self) -> impl Iterator<Item = (StoreId, &StoreReport)> {
        self.stores.iter().map(|(id, report)| (*id, report))
    }

    /// Returns true if a store has reported a replica.
    pub fn has_replica(&self, store: StoreId, replica: ReplicaId) -> bool {
        self.replica(store, replica).is_some()
    }

    /// Returns true if a store's report is complete and does not contain the replica.
    pub fn lacks_replica(&self, store: StoreId, replica: ReplicaId) -> bool {
        self.store(store)
            .is_some_and(|report| report.complete && !report.replicas.contains_key(&replica))
    }

    /// Returns every store's report of its replica of a range.
    pub fn replicas_of(&self, range: RangeId) -> impl Iterator<Item = (StoreId, &ReplicaReport)> {
        self.stores.iter().flat_map(move |(store, report)| {
            let of_range = report.replicas.values();
            of_range
                .filter(move |replica| replica.descriptor.id == range)
                .map(|replica| (*store, replica))
        })
    }

    /// Returns a store's report of a replica.
    pub fn replica(&self, store: StoreId, replica: ReplicaId) -> Option<&ReplicaReport> {
        self.store(store)?.replicas.get(&replica)
    }

    /// Returns the last reported leader of a range.
    pub fn leader(&self, range: RangeId) -> Option<&RangeLeader> {
        self.leaders.get(&range)
    }

    /// Returns the stats that a range's leader reported.
    pub fn leader_stats(&self, range: RangeId) -> Option<&LeaderStats> {
        let leader = self.leader(range)?;
        self.replica(leader.store, leader.replica)?
            .leader_stats
            .as_ref()
    }

    /// Returns the bounds version reported by a range's leader, and when this member first saw it.
    pub fn bounds_version(&self, range: RangeId) -> Option<(u64, Millis)> {
        self.bounds.get(&range).copied()
    }

    /// Returns the load of a range, if known.
    pub fn load(&self, range: RangeId) -> Option<Load> {
        self.loads.get(range)
    }

    /// Returns true if a range's load was measured, not estimated from its load before a split.
    pub fn is_load_measured(&self, range: RangeId) -> bool {
        self.loads.is_measured(range)
    }

    /// Returns the time since which a range's leader cannot reach a peer, or `None` if it can.
    pub fn unreachable_since(&self, range: RangeId, replica: ReplicaId) -> Option<Millis> {
        let mut peers = self.unreachable_since.get(&range)?.iter();
        let (_, since) = peers.find(|(id, _)| *id == replica)?;
        Some(*since)
    }

    /// Drops the load and liveness data of ranges that no longer exist.
    pub fn retain_ranges(&mut self, exists: impl Fn(RangeId) -> bool) {
        self.unreachable_since.retain(|range, _| exists(*range));
        self.leaderless_grace.retain(|range, _| exists(*range));
        self.loads.retain(exists);
    }

    /// Drops the reports of stores that have left the cluster.
    pub fn retain_stores(&mut self, is_member: impl Fn(StoreId) -> bool) {
        self.stores.retain(|store, _| is_member(*store));
        self.diverged.retain(|store, _| is_member(*store));
        self.stopping.retain(|store, _| is_member(*store));
        self.leaders.retain(|_, leader| is_member(leader.store));
    }

    /// Records that a store is shutting down.
    pub fn record_stopping(&mut self, report: StoreStopping) {
        self.stopping.insert(report.store, report.incarnation);
    }

    /// Returns true if a store has reported a shutdown and has not started again.
    pub fn is_stopped(&self, store: StoreId) -> bool {
        self.stopping.get(&store).is_some_and(|stopped| {
            self.store(store)
                .is_none_or(|report| report.incarnation == *stopped)
        })
    }

    /// Records a store's list of ranges with many indexed keys, until its next full heartbeat.
    pub fn record_indexed_keys(&mut self, report: IndexedKeysReport) {
        if let Some(store) = self.stores.get_mut(&report.store) {
            store.indexed_keys = report.ranges.into_iter().map(|it| (it.range, it)).collect();
        }
    }

    /// Returns the number of keys with a TTL or a lease that the leader of `range` has reported for
    /// its current bounds. A leader reports only a large number.
    pub fn indexed_keys(&self, range: &Descriptor) -> Option<u64> {
        let store = self.store(self.leader(range.id)?.store)?;
        let counted = store.indexed_keys.get(&range.id)?;
        (counted.bounds == range.epoch.bounds).then_some(counted.keys)
    }

    /// Records a store's list of ranges with diverged replicas. Returns true if the list changed.
    pub fn record_divergence(&mut self, report: DivergenceReport) -> bool {
        let DivergenceReport { store, diverged } = report;
        let previous = if diverged.is_empty() {
            self.diverged.remove(&store)
        } else {
            self.diverged.insert(store, diverged.clone())
        };
        previous.unwrap_or_default() != diverged
    }

    /// Returns the ranges with diverged replicas, as reported by the stores for which
    /// `include_store` is true. For each range, the latest consistency check wins.
    pub fn diverged_ranges(
        &self,
        include_store: impl Fn(StoreId) -> bool,
    ) -> BTreeMap<RangeId, &CheckReport> {
        let mut latest: BTreeMap<RangeId, &CheckReport> = BTreeMap::new();
        let included = self
            .diverged
            .iter()
            .filter(|(store, _)| include_store(**store));
        for report in included.flat_map(|(_, reports)| reports) {
            let existing = latest.entry(report.range).or_insert(report);
            if existing.index < report.index {
                *existing = report;
            }
        }
        latest
    }

    /// Returns the number of user range leaders on each store.
    pub fn leader_counts(&self) -> BTreeMap<StoreId, usize> {
        let leaders = self.leaders.values().filter(|leader| !leader.is_system);
        count_by_store(leaders.map(|leader| leader.store))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::placement::PeerProgress;
    use holdfast_common::types::key::Span;
    use holdfast_common::types::range::{Descriptor, Epoch};

    use super::*;

    const S1: StoreId = StoreId(1);
    const S2: StoreId = StoreId(2);

    fn report(replica: u64, range: u64, term: u64, is_leader: bool) -> ReplicaReport {
        let descriptor = Descriptor {
            id: RangeId(range),
            span: Span::everything(),
            epoch: Epoch::default(),
            replicas: Vec::new(),
        };
        let stats = LeaderStats {
            size_bytes: 0,
            history_bytes: 0,
            keys: 0,
            reads_per_second: 0.0,
            writes_per_second: 0.0,
            peers: Vec::new(),
            read_bytes_per_second: 0.0,
            written_bytes_per_second: 0.0,
            apply_percent: 0,
            is_measured: true,
            hot: None,
        };
        ReplicaReport {
            replica: ReplicaId(replica),
            descriptor,
            term,
            leader_stats: is_leader.then_some(stats),
            served: None,
        }
    }

    fn heartbeat(
        store: StoreId,
        incarnation: u64,
        sequence: u64,
        full: bool,
        replicas: Vec<ReplicaReport>,
    ) -> StoreHeartbeat {
        StoreHeartbeat {
            versions: Default::default(),
            is_slow: false,
            store,
            incarnation,
            sequence,
            full,
            capacity: Capacity::default(),
            replicas,
            removed_replicas: Vec::new(),
            utilization: Default::default(),
            seen: Default::default(),
        }
    }

    fn leader(reports: &StoreReports, range: u64) -> Option<u64> {
        reports
            .leader(RangeId(range))
            .map(|leader| leader.replica.0)
    }

    #[test]
    fn missed_heartbeat_is_repaired_by_a_full_one() {
        let mut reports = StoreReports::default();
        assert!(
            reports
                .apply_heartbeat(&heartbeat(S1, 1, 5, false, vec![report(1, 1, 1, true)]), 0)
                .needs_full,
            "no full heartbeat was received yet"
        );
        assert!(!reports.lacks_replica(S1, ReplicaId(9)));
        assert!(
            !reports
                .apply_heartbeat(&heartbeat(S1, 1, 6, true, vec![report(1, 1, 1, true)]), 0)
                .needs_full
        );
        assert!(reports.lacks_replica(S1, ReplicaId(9)));
        assert!(
            !reports
                .apply_heartbeat(&heartbeat(S1, 1, 7, false, vec![report(2, 2, 1, false)]), 0)
                .needs_full
        );
        assert!(reports.has_replica(S1, ReplicaId(1)) && reports.has_replica(S1, ReplicaId(2)));
        assert!(
            reports
                .apply_heartbeat(&heartbeat(S1, 1, 9, false, vec![]), 0)
                .needs_full,
            "heartbeat 8 is missing"
        );
        assert!(
            !reports.lacks_replica(S1, ReplicaId(9)),
            "the replica may have been in heartbeat 8"
        );
        assert!(
            !reports
                .apply_heartbeat(&heartbeat(S1, 1, 10, true, vec![]), 0)
                .needs_full
        );
        assert!(
            reports.lacks_replica(S1, ReplicaId(1)),
            "a full heartbeat lists all replicas"
        );
    }

    #[test]
    fn reordered_heartbeat_is_ignored() {
        let mut reports = StoreReports::default();
        reports.apply_heartbeat(&heartbeat(S1, 1, 1, true, vec![report(1, 1, 1, false)]), 0);
        reports.apply_heartbeat(&heartbeat(S1, 1, 3, true, vec![report(1, 1, 2, true)]), 0);
        let late =
            reports.apply_heartbeat(&heartbeat(S1, 1, 2, true, vec![report(1, 1, 1, false)]), 0);
        assert_eq!(
            (late, leader(&reports, 1)),
            (HeartbeatEffects::default(), Some(1))
        );
    }

    #[test]
    fn store_restart_resets_its_report() {
        let mut reports = StoreReports::default();
        reports.apply_heartbeat(
            &heartbeat(
                S1,
                1,
                8,
                true,
                vec![report(1, 1, 1, true), report(2, 2, 1, false)],
            ),
            0,
        );
        let restarted =
            reports.apply_heartbeat(&heartbeat(S1, 2, 1, true, vec![report(2, 2, 1, false)]), 0);
        assert_eq!(
            (restarted.needs_full, restarted.leader_changes),
            (false, vec![RangeId(1)])
        );
        assert!(reports.lacks_replica(S1, ReplicaId(1)));
        assert_eq!(leader(&reports, 1), None);
    }

    #[test]
    fn leader_claim_with_higher_term_wins() {
        let mut reports = StoreReports::default();
        reports.apply_heartbeat(&heartbeat(S1, 1, 1, true, vec![report(1, 1, 3, true)]), 0);
        let newer =
            reports.apply_heartbeat(&heartbeat(S2, 1, 1, true, vec![report(2, 1, 4, true)]), 0);
        assert_eq!(newer.leader_changes, [RangeId(1)]);
        assert_eq!(leader(&reports, 1), Some(2));
        // The old leader repeats its stale claim, then steps down.
        assert_eq!(
            reports
                .apply_heartbeat(&heartbeat(S1, 1, 2, true, vec![report(1, 1, 3, true)]), 0)
                .leader_changes,
            []
        );
        assert_eq!(
            reports
                .apply_heartbeat(&heartbeat(S1, 1, 3, false, vec![report(1, 1, 4, false)]), 0)
                .leader_changes,
            []
        );
        assert_eq!(leader(&reports, 1), Some(2));
        assert_eq!(
            reports
                .apply_heartbeat(&heartbeat(S2, 1, 2, false, vec![report(2, 1, 4, false)]), 0)
                .leader_changes,
            [RangeId(1)]
        );
        assert_eq!(leader(&reports, 1), None);
    }

    #[test]
    fn removed_replica_is_no_longer_leader() {
        let mut reports = StoreReports::default();
        reports.apply_heartbeat(&heartbeat(S1, 1, 1, true, vec![report(1, 1, 3, true)]), 0);
        let removal = StoreHeartbeat {
            removed_replicas: vec![ReplicaId(1)],
            ..heartbeat(S1, 1, 2, false, vec![])
        };
        assert_eq!(
            reports.apply_heartbeat(&removal, 0).leader_changes,
            [RangeId(1)]
        );
        assert_eq!(leader(&reports, 1), None);
        assert!(reports.lacks_replica(S1, ReplicaId(1)));
    }

    #[test]
    fn latest_divergence_report_wins_and_empty_one_clears() {
        use holdfast_common::proto::consistency_check::{
            CheckOutcome, CheckReport, DivergenceReport,
        };
        let diverged = |range: u64, index: u64| CheckReport {
            range: RangeId(range),
            check_id: index,
            index,
            replicas: Vec::new(),
            outcome: CheckOutcome::Diverged {
                suspects: Vec::new(),
            },
        };
        let from_store = |store, diverged| DivergenceReport { store, diverged };
        let mut reports = StoreReports::default();
        assert!(reports.record_divergence(from_store(S1, vec![diverged(7, 40)])));
        assert!(
            !reports.record_divergence(from_store(S1, vec![diverged(7, 40)])),
            "the report is unchanged"
        );
        assert!(reports.record_divergence(from_store(S2, vec![diverged(7, 50), diverged(8, 3)])));
        let diverged_ranges = |reports: &StoreReports, all: bool| -> Vec<(u64, u64)> {
            let diverged = reports.diverged_ranges(|store| all || store == S1);
            diverged
                .values()
                .map(|report| (report.range.0, report.index))
                .collect()
        };
        assert_eq!(diverged_ranges(&reports, true), [(7, 50), (8, 3)]);
        assert_eq!(
            diverged_ranges(&reports, false),
            [(7, 40)],
            "reports of removed stores are ignored"
        );
        assert!(reports.record_divergence(from_store(S2, Vec::new())));
        assert!(!reports.record_divergence(from_store(S2, Vec::new())));
        assert_eq!(diverged_ranges(&reports, true), [(7, 40)]);
    }

    #[test]
    fn unreachable_peers_are_tracked_with_start_time() {
        let mut reports = StoreReports::default();
        let leader_report = |replica, term, live| {
            let mut report = report(replica, 1, term, true);
            let peer = PeerProgress {
                replica: ReplicaId(3),
                lag_entries: None,
                match_index: 0,
                live,
            };
            report.leader_stats.as_mut().unwrap().peers.push(peer);
            vec![report]
        };
        let since = |reports: &StoreReports| reports.unreachable_since(RangeId(1), ReplicaId(3));
        reports.apply_heartbeat(&heartbeat(S1, 1, 1, true, leader_report(1, 5, true)), 10);
        assert_eq!(since(&reports), None);
        reports.apply_heartbeat(&heartbeat(S1, 1, 2, true, leader_report(1, 5, false)), 20);
        reports.apply_heartbeat(&heartbeat(S1, 1, 3, true, leader_report(1, 5, false)), 30);
        assert_eq!(since(&reports), Some(20));
        // The report of a stale leader is ignored.
        reports.apply_heartbeat(&heartbeat(S2, 1, 1, true, leader_report(2, 4, true)), 40);
        assert_eq!(since(&reports), Some(20));
        reports.apply_heartbeat(&heartbeat(S2, 1, 2, true, leader_report(2, 6, false)), 50);
        assert_eq!(
            since(&reports),
            Some(20),
            "the new leader cannot reach the peer either"
        );
        reports.apply_heartbeat(&heartbeat(S2, 1, 3, true, leader_report(2, 6, true)), 60);
        assert_eq!(since(&reports), None);
    }

    #[test]
    fn reports_of_removed_stores_are_dropped() {
        let mut reports = StoreReports::default();
        reports.apply_heartbeat(&heartbeat(S1, 1, 1, true, vec![report(1, 1, 1, true)]), 0);
        reports.apply_heartbeat(&heartbeat(S2, 1, 1, true, vec![report(2, 2, 1, true)]), 0);
        reports.retain_stores(|store| store == S2);
        let remaining: Vec<StoreId> = reports.stores().map(|(store, _)| store).collect();
        assert_eq!((remaining, leader(&reports, 1)), (vec![S2], None));
        assert_eq!(leader(&reports, 2), Some(2));
    }

    #[test]
    fn requests_are_counted_once_across_a_split_and_a_leader_change() {
        let cluster = crate::tests::mock_cluster::MockCluster::new(&["a"]);
        let mut reports = StoreReports::default();
        for (sequence, writes) in [(1, 100.0), (2, 600.0), (3, 600.0), (4, 1_000.0)] {
            let mut heartbeat = cluster.stores.heartbeat(S1, 1, sequence);
            let report = &mut heartbeat.replicas[0];
            report.served = Some(Box::new(Load {
                writes,
                ..Load::default()
            }));
            report.descriptor.epoch.bounds += sequence;
            report.leader_stats.take_if(|_| sequence == 4);
            reports.apply_heartbeat(&heartbeat, 0);
        }
        assert_eq!(reports.served[&RangeId(1)].writes, 900.0);
    }
}
