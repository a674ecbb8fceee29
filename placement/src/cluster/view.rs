//! The placement leader's view of the cluster at one instant: the replicated state plus the stores'
//! reports. Performs no I/O.
//!
//! Schedulers, operator progress checks and the replica checker are all functions of a
//! [`ClusterView`].
//!
//! A store's *health* follows from its heartbeats. Its *intent* is replicated state, and records
//! whether it is active, being emptied, or lost. A *placement rule* sets the number of voters for a
//! span of keys, and the stores that they may use. *User ranges* are all but the system range,
//! which has the sequencer.

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashSet};

use holdfast_common::proto::consistency_check::{CheckOutcome, CheckReport};
use holdfast_common::proto::placement::{Capacity, PeerProgress};
use holdfast_common::proto::store_status::{Fitness, StoreStatus};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::range::{Descriptor, Replica};

use super::links::Process;
use super::reports::{RangeLeader, StoreReports};
use super::sequencer;
use super::status::{RangeTotals, StoreCondition};
use super::zones::UsableZones;
use crate::fsm::rules::Rule;
use crate::fsm::state::{ClusterState, StoreIntent, StoreRecord};
use crate::operator::Operator;

/// Milliseconds on the placement leader's monotonic clock.
pub type Millis = u64;

/// Returns the bytes that a store should keep free, so that its replicas can move away before it
/// rejects puts: 5% of the space that it can use. Other files on its file system do not count.
pub(crate) fn headroom(capacity: Capacity) -> u64 {
    (capacity.used.saturating_add(capacity.available) / 20).max(1)
}

/// The reason for rejecting a request until [`ClusterView::has_all_reports`].
pub(crate) const AWAITING_HEARTBEATS: &str =
    "the new placement leader has not received heartbeats from all stores yet";

/// Liveness of a store, derived from its heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreHealth {
    /// The store sent a heartbeat recently.
    Up,
    /// No heartbeat for `store_suspect_after_ms`, or none yet to this placement leader, or the
    /// store has reported a shutdown.
    Suspect,
    /// No heartbeat for `store_down_after_ms`, or the store has left. Nothing is scheduled to it.
    Down,
}

/// The replicated state, the stores' reports and the current time.
pub struct ClusterView<'a> {
    /// The replicated state of the placement driver.
    pub state: &'a ClusterState,
    /// The latest reports of the stores.
    pub reports: &'a StoreReports,
    /// The current time.
    pub now: Millis,
    /// Time at which this member became leader. It has received no heartbeat before that.
    pub leader_since: Millis,
    /// See [`with_backoff`](Self::with_backoff).
    backed_off: HashSet<RangeId>,
    /// See [`with_penalized`](Self::with_penalized).
    penalized: HashSet<StoreId>,
    /// This and the following fields are computed lazily, because most views are used for a single
    /// operator or store.
    busy: OnceCell<HashSet<RangeId>>,
    replica_counts: OnceCell<BTreeMap<StoreId, usize>>,
    move_counts: OnceCell<BTreeMap<StoreId, usize>>,
    pub(super) store_conditions: OnceCell<BTreeMap<StoreId, StoreCondition>>,
    pub(super) usable_zones: OnceCell<UsableZones>,
    pub(super) range_totals: OnceCell<RangeTotals>,
}

impl<'a> ClusterView<'a> {
    /// Creates a view at time `now` for a member that has been leader since `leader_since`.
    pub fn new(
        state: &'a ClusterState,
        reports: &'a StoreReports,
        now: Millis,
        leader_since: Millis,
    ) -> Self {
        Self {
            state,
            reports,
            now,
            leader_since,
            backed_off: HashSet::new(),
            penalized: HashSet::new(),
            busy: OnceCell::new(),
            replica_counts: OnceCell::new(),
            move_counts: OnceCell::new(),
            store_conditions: OnceCell::new(),
            usable_zones: OnceCell::new(),
            range_totals: OnceCell::new(),
        }
    }

    /// Returns a copy of the view for a scheduler that must leave these ranges alone for now, for
    /// example because its last operator on them failed.
    pub fn with_backoff(&self, backed_off: HashSet<RangeId>) -> Self {
        Self {
            backed_off,
            penalized: self.penalized.clone(),
            ..Self::new(self.state, self.reports, self.now, self.leader_since)
        }
    }

    /// Returns a copy of the view in which these stores are *penalized*, because a step that gave
    /// them a replica has recently timed out. They receive a missing replica only if no other store
    /// can.
    pub fn with_penalized(&self, penalized: HashSet<StoreId>) -> Self {
        Self {
            backed_off: self.backed_off.clone(),
            penalized,
            ..Self::new(self.state, self.reports, self.now, self.leader_since)
        }
    }

    /// Returns true if new replicas should avoid this store.
    pub fn is_penalized(&self, store: StoreId) -> bool {
        self.penalized.contains(&store)
    }

    /// Returns true if the current scheduler is backing off from a range.
    pub fn is_backed_off(&self, range: RangeId) -> bool {
        self.backed_off.contains(&range)
    }

    /// Returns the milliseconds since a store's last heartbeat, or since this member became leader
    /// if it has received none.
    pub fn heartbeat_age(&self, store: StoreId) -> Millis {
        let last_heartbeat = self
            .reports
            .store(store)
            .map_or(self.leader_since, |report| report.last_heartbeat);
        self.now.saturating_sub(last_heartbeat)
    }

    /// Returns the liveness of a store.
    pub fn store_health(&self, store: StoreId) -> StoreHealth {
        let record = self.state.stores.get(&store);
        let is_overdue = self.heartbeat_age(store) >= self.state.settings.store_down_after_ms;
        if is_overdue || !record.is_some_and(StoreRecord::is_alive) {
            StoreHealth::Down
        } else if self.is_unresponsive(store) || self.reports.store(store).is_none() {
            StoreHealth::Suspect
        } else {
            StoreHealth::Up
        }
    }

    /// Returns true if a store has reported a shutdown, or has sent no heartbeat for
    /// `store_suspect_after_ms`.
    pub fn is_unresponsive(&self, store: StoreId) -> bool {
        self.reports.is_stopped(store)
            || self.heartbeat_age(store) >= self.state.settings.store_suspect_after_ms
    }

    /// Returns true if every store has sent a complete report or is down. A new placement leader
    /// schedules nothing before that.
    pub fn has_all_reports(&self) -> bool {
        self.state
            .present_stores()
            .all(|store| !self.awaits_report(store.id))
    }

    /// Returns true if a store is not down and has not sent a complete report.
    pub fn awaits_report(&self, store: StoreId) -> bool {
        self.store_health(store) != StoreHealth::Down
            && !self
                .reports
                .store(store)
                .is_some_and(|report| report.complete)
    }

    /// Returns the leader of a range, unless its store is down.
    pub fn leader(&self, range: RangeId) -> Option<&RangeLeader> {
        self.reports
            .leader(range)
            .filter(|leader| self.store_health(leader.store) != StoreHealth::Down)
    }

    /// Returns the store of a range's [leader](Self::leader).
    pub fn leader_store(&self, range: RangeId) -> Option<StoreId> {
        Some(self.leader(range)?.store)
    }

    /// Returns the zone label of a store.
    pub fn zone(&self, store: StoreId) -> Option<&'a String> {
        self.state.stores.get(&store)?.zone()
    }

    /// Returns the approximate size of a range without its history, or 0 if it is unknown.
    pub fn size_bytes(&self, range: RangeId) -> u64 {
        let stats = self.reports.leader_stats(range);
        stats.map_or(0, |stats| stats.size_bytes)
    }

    /// Returns a replica's replication progress, as reported by its leader.
    pub fn progress(&self, range: RangeId, replica: ReplicaId) -> Option<PeerProgress> {
        self.leader(range)?;
        let peers = &self.reports.leader_stats(range)?.peers;
        peers.iter().find(|peer| peer.replica == replica).copied()
    }

    /// Returns true if the leader reaches a replica, and it lags by at most `max_lag` log entries.
    pub fn is_caught_up(&self, range: RangeId, replica: ReplicaId, max_lag: u64) -> bool {
        let progress = self.progress(range, replica).filter(|peer| peer.live);
        progress.is_some_and(|peer| peer.lag_entries.is_some_and(|lag| lag <= max_lag))
    }

    /// Returns for how many milliseconds a range's leader has been unable to reach a peer. The
    /// peer's store may be up but partitioned from the others.
    pub fn unreachable_for(&self, range: RangeId, replica: ReplicaId) -> Millis {
        let since = self.reports.unreachable_since(range, replica);
        since.map_or(0, |since| self.now.saturating_sub(since))
    }

    /// Returns true if a voter's store is down, or the leader has been unable to reach the voter
    /// for `store_down_after_ms`.
    pub fn is_voter_down(&self, range: RangeId, voter: &Replica) -> bool {
        self.store_health(voter.store) == StoreHealth::Down
            || self.unreachable_for(range, voter.id) >= self.state.settings.store_down_after_ms
    }

    /// Returns true if a replica is due for replacement: its store is marked lost, or it has been
    /// down or unreachable for `store_replace_after_ms`.
    pub fn is_replica_lost(&self, range: RangeId, replica: &Replica) -> bool {
        let replace_after = self.state.settings.store_replace_after_ms;
        let record = self.state.stores.get(&replica.store);
        let is_down = self.store_health(replica.store) == StoreHealth::Down;
        record.is_some_and(|store| store.intent == StoreIntent::Lost)
            || (is_down && self.heartbeat_age(replica.store) >= replace_after)
            || self.unreachable_for(range, replica.id) >= replace_after
    }

    /// Returns true if an operator is running on a range.
    pub fn has_operator(&self, range: RangeId) -> bool {
        let ranges = self.state.operators.running().flat_map(Operator::ranges);
        self.busy.get_or_init(|| ranges.collect()).contains(&range)
    }

    /// Returns the operator that is running on a range. Takes constant time if there is none.
    pub fn operator_on(&self, range: RangeId) -> Option<&'a Operator> {
        if !self.has_operator(range) {
            return None;
        }
        self.state.operators.on_range(range)
    }

    /// Returns true if a range has no running operator and is not in a joint configuration.
    pub fn is_idle(&self, range: &Descriptor) -> bool {
        !self.has_operator(range.id) && !range.is_joint()
    }

    /// Returns the [idle](Self::is_idle) user ranges.
    pub fn idle_ranges(&self) -> impl Iterator<Item = &'a Descriptor> {
        self.state.map.iter().filter(|range| self.is_idle(range))
    }

    /// Returns the number of user replicas on a store once the running operators finish.
    pub fn replica_count(&self, store: StoreId) -> usize {
        let counts = self.replica_counts.get_or_init(|| {
            let ranges = self.state.map.iter();
            let unchanged = ranges.filter(|range| !self.has_operator(range.id));
            let unchanged = unchanged.flat_map(|range| range.replicas.iter().copied());
            let changed = self.state.operators.running().flat_map(|operator| {
                let ranges = operator.ranges().filter_map(|id| self.state.map.get(id));
                let ranges = ranges.filter(|range| !range.span.is_system());
                ranges.flat_map(|range| operator.resulting_descriptor(range).replicas)
            });
            count_by_store(unchanged.chain(changed).map(|replica| replica.store))
        });
        counts.get(&store).copied().unwrap_or(0)
    }

    /// Returns the number of running operators that move data to or from a store.
    pub fn move_count(&self, store: StoreId) -> usize {
        let moving = self.move_counts.get_or_init(|| {
            let running = self.state.operators.running();
            count_by_store(running.flat_map(Operator::affected_stores))
        });
        moving.get(&store).copied().unwrap_or(0)
    }

    /// Returns the placement rule that applies to a range.
    pub fn rule(&self, range: &Descriptor) -> Option<&'a Rule> {
        let rules = &self.state.rules;
        if range.span.is_system() {
            rules.for_sequencer(self.state.settings.replication_factor)
        } else {
            rules.for_span(&range.span)
        }
    }

    /// Returns true unless the range's placement rule excludes the store.
    pub fn is_allowed(&self, range: &Descriptor, store: StoreId) -> bool {
        let record = self.state.stores.get(&store);
        record.is_none_or(|store| self.rule(range).is_none_or(|rule| rule.allows(store)))
    }

    /// Returns the stores that can receive a new replica of `range`.
    pub fn candidates(&self, range: &Descriptor) -> impl Iterator<Item = &'a StoreRecord> {
        let stores = self.state.stores.values();
        stores.filter(move |store| self.is_valid_target(store, range))
    }

    /// Like [`Self::candidates`], but requires only the replica's own size to be free, so the
    /// replica may use the store's [`headroom`]. Installing its snapshot briefly takes as much
    /// again. That part may use the disk reserve, which the store keeps beyond the space that it
    /// reports as available.
    pub(crate) fn last_resorts(&self, range: &Descriptor) -> impl Iterator<Item = &'a StoreRecord> {
        let needed = self.replica_bytes(range.id);
        self.state.stores.values().filter(move |store| {
            let report = self.reports.store(store.id);
            self.is_eligible(store, range)
                && report.is_some_and(|it| it.capacity.available > needed)
        })
    }

    /// Returns true if a store can receive a new replica of `range`.
    pub fn is_valid_target(&self, store: &StoreRecord, range: &Descriptor) -> bool {
        self.is_eligible(store, range) && self.has_space_for(store.id, range.id)
    }

    /// Like [`Self::is_valid_target`], but ignores the store's free space.
    pub(super) fn is_eligible(&self, store: &StoreRecord, range: &Descriptor) -> bool {
        store.intent == StoreIntent::Active
            && self.store_health(store.id) == StoreHealth::Up
            && range.replica_on(store.id).is_none()
            && self.rule(range).is_none_or(|rule| rule.allows(store))
    }

    /// Returns the approximate size of a range with its history, in bytes, or 0 if it is unknown.
    pub fn replica_bytes(&self, range: RangeId) -> u64 {
        let stats = self.reports.leader_stats(range);
        stats.map_or(0, |stats| stats.replica_bytes())
    }

    /// Returns true if a store has enough free space for a replica of a range, with headroom. The
    /// size counts twice, because the store holds the received snapshot while it installs it.
    pub(super) fn has_space_for(&self, store: StoreId, range: RangeId) -> bool {
        self.can_store(store, self.replica_bytes(range).saturating_mul(2))
    }

    /// Returns true if a store can take `bytes` and keep its [`headroom`].
    pub(crate) fn can_store(&self, store: StoreId, bytes: u64) -> bool {
        let Some(report) = self.reports.store(store) else {
            return false;
        };
        let needed = headroom(report.capacity).saturating_add(bytes);
        // A total of 0 means that the capacity is unknown.
        report.capacity.total == 0 || report.capacity.available > needed
    }

    /// Returns true if a store reports no free space. Such a store rejects puts and new replicas.
    pub fn is_full(&self, store: StoreId) -> bool {
        let report = self.reports.store(store);
        report.is_some_and(|report| report.capacity.total > 0 && report.capacity.available == 0)
    }

    /// Returns true if a store that is not down reports that its disk cannot keep up with its log.
    pub fn is_slow(&self, store: StoreId) -> bool {
        self.reports
            .store(store)
            .is_some_and(|report| report.is_slow)
            && self.store_health(store) != StoreHealth::Down
    }

    /// Returns a store's fitness to lead. It is unfit if its disk is full or slow, or if most other
    /// stores reach it only through a relay. An unfit store transfers its leaders away by itself.
    pub(crate) fn fitness(&self, store: StoreId) -> Fitness {
        let status = StoreStatus {
            is_behind_relays: self.is_behind_relays(&Process::Store(store)),
            is_slow: self.is_slow(store),
            is_low: self.is_full(store),
            ..StoreStatus::default()
        };
        status.fitness()
    }

    /// Returns true if a store may receive leaders for load reasons: it is active, up and fit.
    pub(crate) fn can_take_load(&self, store: StoreId) -> bool {
        let record = self.state.stores.get(&store);
        record.is_some_and(|record| record.intent == StoreIntent::Active)
            && self.store_health(store) == StoreHealth::Up
            && self.fitness(store) == Fitness::Fit
    }

    /// Returns the store that leads the sequencer.
    pub(crate) fn sequencer_store(&self) -> Option<StoreId> {
        Some(self.leader(self.state.map.system()?.id)?.store)
    }

    /// Returns true if a store is in the zone of the store that leads the sequencer. A store
    /// without a zone label counts as a zone of its own.
    pub(crate) fn is_in_sequencer_zone(&self, store: StoreId) -> bool {
        let zone = |store| self.zone(store).ok_or(store);
        self.sequencer_store().map(zone) == Some(zone(store))
    }

    /// Returns the number of live voters below which a range is under-replicated.
    pub fn required_voters(&self, range: &Descriptor) -> usize {
        let user_voters = self.state.required_voters(self.rule(range));
        if range.span.is_system() {
            sequencer::required_voters(user_voters)
        } else {
            user_voters
        }
    }

    /// Returns the number of voters that schedulers aim for with the current stores.
    pub fn target_voters(&self, range: &Descriptor) -> usize {
        let user_voters = self.state.target_voters(self.rule(range));
        if range.span.is_system() {
            sequencer::required_voters(user_voters).max(sequencer::preferred_voters(range, self))
        } else {
            user_voters
        }
    }

    /// Returns the number of voters above which one is removed. A shortage of stores does not
    /// justify dropping required voters.
    pub fn max_voters(&self, range: &Descriptor) -> usize {
        let required = self.required_voters(range);
        if range.span.is_system() {
            required.max(sequencer::preferred_voters(range, self))
        } else {
            required
        }
    }

    /// Returns true if a range should lose a voter. One that crosses the bound of a placement rule
    /// never should. It will be split at that bound, and one part may then need all its voters.
    pub fn has_surplus_voter(&self, range: &Descriptor) -> bool {
        range.voters().count() > self.max_voters(range)
            && !self.state.rules.has_bound_in(&range.span)
    }

    /// Returns true if a range has a leader, and a quorum of voters that are not down. The last
    /// leader may still claim leadership without one.
    pub fn can_run_operator(&self, range: &Descriptor) -> bool {
        let (count, down) = self.count_voters(range);
        self.leader(range.id).is_some() && 2 * down < count
    }

    /// Returns true if a range has a leader and as many voters as the current stores allow, and
    /// none is down, so that its replicas may be rebalanced.
    pub fn is_fully_replicated(&self, range: &Descriptor) -> bool {
        self.leader(range.id).is_some()
            && self.count_voters(range) == (self.target_voters(range), 0)
    }

    /// Returns true if half or more of a range's voters satisfy `has_failed`.
    pub fn lacks_quorum(&self, range: RangeId, has_failed: impl Fn(&Replica) -> bool) -> bool {
        self.state.map.get(range).is_some_and(|range| {
            2 * range.voters().filter(|voter| has_failed(voter)).count() >= range.voters().count()
        })
    }

    /// Returns the ranges whose replicas differed in a consistency check. The *suspects* are those
    /// that disagreed with the majority. A range is omitted once all of them have been removed.
    pub(crate) fn divergent_ranges(&self) -> Vec<&'a CheckReport> {
        let is_present = |id| self.state.present_stores().any(|store| store.id == id);
        let reports = self.reports.diverged_ranges(is_present);
        let current = reports.into_values().filter(|report| {
            let range = self.state.map.get(report.range);
            let is_member =
                |replica: ReplicaId| range.is_some_and(|range| range.replica(replica).is_some());
            match &report.outcome {
                CheckOutcome::Diverged { suspects } if !suspects.is_empty() => {
                    suspects.iter().any(|suspect| is_member(*suspect))
                }
                _ => range.is_some(),
            }
        });
        current.collect()
    }

    /// Returns the number of voters, and how many of them are down. Omits those that a joint
    /// configuration is removing.
    fn count_voters(&self, range: &Descriptor) -> (usize, usize) {
        let voters = range.staying_voters();
        let down = voters
            .clone()
            .filter(|voter| self.is_voter_down(range.id, voter));
        (voters.count(), down.count())
    }

    /// Returns the number of a range's voters that are not down.
    pub fn live_voters(&self, range: &Descriptor) -> usize {
        let (count, down) = self.count_voters(range);
        count - down
    }
}

/// Counts how often each store occurs.
pub(crate) fn count_by_store(stores: impl Iterator<Item = StoreId>) -> BTreeMap<StoreId, usize> {
    let mut counts = BTreeMap::new();
    for store in stores {
        *counts.entry(store).or_default() += 1;
    }
    counts
}
