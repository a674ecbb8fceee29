//! The state of each store and range, as administrators see it. Performs no I/O.
//!
//! Health, the lists and counts of the admin API, and the metrics all read
//! [`ClusterView::store_state`] and [`ClusterView::range_status`], so they cannot disagree. Both
//! return `Unknown` while a new placement leader has no basis for an answer.
//!
//! They report a failure within `store_suspect_after_ms`. The schedulers wait for
//! `store_down_after_ms` instead, because a restart should move no data.
//!
//! A store is *lost* if its data is permanently corrupt or gone, and *absent* if it is lost or does
//! not respond. A store's *report* is the list of its replicas in its heartbeats.

use std::collections::BTreeMap;

use holdfast_api::range::RangeHealth;
use holdfast_api::store::StoreState;
use holdfast_common::types::ids::{ReplicaId, StoreId};
use holdfast_common::types::range::{Descriptor, Replica};

use super::reports::LEADERLESS_GRACE_MS;
use super::routers::RouterState;
use super::view::{ClusterView, StoreHealth};
use super::{catch_up, lag};
use crate::fsm::state::{StoreIntent, StoreRecord};
use crate::operator::{Operator, OperatorStep};

/// The facts about a store that determine the state of its voters.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoreCondition {
    /// True if the store is lost or does not respond.
    is_absent: bool,
    /// True if the store is not absent, but the list of its replicas has not arrived.
    is_awaited: bool,
    /// True if it became absent so recently that its ranges may still be electing leaders.
    has_just_failed: bool,
    is_full: bool,
}

/// The condition of a store that was removed or has never registered.
const GONE: StoreCondition = StoreCondition {
    is_absent: true,
    is_awaited: false,
    has_just_failed: false,
    is_full: false,
};

/// The state of a voter, from best to worst. It shows how well the range could rely on this voter
/// for a quorum if another one stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum VoterState {
    Ready,
    /// Its store's disk is full.
    Full,
    /// It has been behind its leader for too long.
    Lagging,
    /// A new placement leader has not seen it catch up yet.
    Unconfirmed,
    /// Its store responds, but its leader cannot reach it.
    Unreachable,
    /// Its store is lost or does not respond.
    Absent,
}

impl VoterState {
    fn has_failed(self) -> bool {
        self >= Self::Unreachable
    }
}

/// The state of one range.
#[derive(Clone, Debug)]
pub(crate) struct RangeStatus<'a> {
    pub(crate) health: RangeHealth,
    /// The store of its leader. `None` unless that store responds and the range has a quorum.
    pub(crate) leader: Option<StoreId>,
    /// Number of voters that are not known to have failed, without outgoing ones.
    pub(crate) live_voters: usize,
    /// The zone whose loss would leave the range without a quorum.
    pub(crate) majority_zone: Option<&'a String>,
    /// The responding stores whose voter is missing, unreachable or behind.
    lagging: Vec<StoreId>,
    has_unconfirmed_voter: bool,
}

/// The sums of all [`RangeStatus`] values. They omit the system range, unless stated otherwise.
#[derive(Clone, Debug, Default)]
pub(crate) struct RangeTotals {
    /// Number of ranges in each state that occurs.
    pub(crate) by_health: BTreeMap<RangeHealth, usize>,
    /// Number of ranges with fewer live voters than they require.
    pub(crate) under_replicated: usize,
    /// Number of ranges with fewer voters, live or not, than the current stores allow.
    pub(crate) missing_voters: usize,
    /// Number of ranges whose quorum depends on each zone.
    pub(crate) by_majority_zone: BTreeMap<String, usize>,
    /// Number of leaders on each store that has any.
    pub(crate) leaders: BTreeMap<StoreId, usize>,
    /// Number of missing, unreachable or lagging voters on each store, with the system range.
    pub(crate) lagging: BTreeMap<StoreId, usize>,
    /// Number of ranges with a voter that may not have caught up, with the system range.
    pub(crate) unconfirmed: usize,
}

impl RangeTotals {
    /// Returns the number of ranges in a state.
    pub(crate) fn count(&self, health: RangeHealth) -> usize {
        self.by_health.get(&health).copied().unwrap_or(0)
    }

    /// Returns the number of leaders on a store.
    pub(crate) fn leaders_on(&self, store: StoreId) -> usize {
        self.leaders.get(&store).copied().unwrap_or(0)
    }
}

impl<'a> ClusterView<'a> {
    /// Returns the state of a store, which combines its target state and its liveness.
    pub(crate) fn store_state(&self, store: &StoreRecord) -> StoreState {
        match store.intent {
            StoreIntent::Removed => StoreState::Removed,
            StoreIntent::Lost => StoreState::Lost,
            _ if self.store_health(store.id) == StoreHealth::Down => StoreState::Down,
            StoreIntent::Draining => StoreState::Draining,
            StoreIntent::Decommissioning => StoreState::Decommissioning,
            StoreIntent::Active if self.is_absent(store.id) => StoreState::Suspect,
            StoreIntent::Active if self.reports.store(store.id).is_none() => StoreState::Unknown,
            StoreIntent::Active => StoreState::Up,
        }
    }

    /// Returns true if a store is lost or does not respond.
    pub(super) fn is_absent(&self, store: StoreId) -> bool {
        self.condition(store).is_absent
    }

    /// Returns true if a store is not known to be absent, and has not sent a complete report.
    pub(super) fn is_awaited(&self, store: StoreId) -> bool {
        self.condition(store).is_awaited
    }

    /// Returns true if a store has missed two heartbeats.
    pub(super) fn is_late(&self, store: StoreId) -> bool {
        self.heartbeat_age(store) / 2 >= self.state.settings.heartbeat_interval_ms
    }

    fn condition(&self, store: StoreId) -> StoreCondition {
        let conditions = self.store_conditions.get_or_init(|| {
            let stores = self.state.present_stores();
            stores.map(|it| (it.id, self.assess_store(it))).collect()
        });
        conditions.get(&store).copied().unwrap_or(GONE)
    }

    fn assess_store(&self, store: &StoreRecord) -> StoreCondition {
        // A store normally counts as absent only after `store_suspect_after_ms`. Two missed
        // heartbeats are enough if there is a second sign: a router cannot reach the store, or the
        // router of the same server is down too.
        let id = store.id;
        let misses_store = |(address, state): (&str, RouterState<'_>)| match state {
            RouterState::Up(heartbeat) => heartbeat.unreachable_stores.contains(&id),
            RouterState::Down => self.state.routers[address].name == store.name,
            RouterState::NotReady(_) | RouterState::Unknown => false,
        };
        let is_absent = self.store_health(id) == StoreHealth::Down
            || self.is_unresponsive(id)
            || (self.is_late(id) && self.routers().any(misses_store));

        let suspect_after = self.state.settings.store_suspect_after_ms;
        let elected_after = suspect_after.saturating_add(LEADERLESS_GRACE_MS);
        StoreCondition {
            is_absent,
            is_awaited: !is_absent && self.awaits_report(id),
            has_just_failed: is_absent && self.heartbeat_age(id) < elected_after,
            is_full: self.is_full(id),
        }
    }

    /// Returns the state of a range. The time does not depend on the number of ranges.
    pub(crate) fn range_status(&self, range: &Descriptor) -> RangeStatus<'a> {
        let leader = self.reports.leader(range.id);
        let leader = leader.filter(|leader| !self.is_absent(leader.store));
        let is_changing_leader =
            leader.is_none() && self.reports.is_in_leaderless_grace(range.id, self.now);
        let is_replicating = leader.is_some() || is_changing_leader;
        let state = |voter: &Replica| match leader {
            Some(leader) if leader.replica == voter.id => self.local_state(voter),
            _ => self.follower_state(range, voter, is_replicating),
        };

        let mut worst = VoterState::Ready;
        let (mut voters, mut live_voters) = (0, 0);
        let (mut lagging, mut has_unconfirmed_voter) = (Vec::new(), false);
        for voter in range.staying_voters() {
            let state = state(voter);
            worst = worst.max(state);
            voters += 1;
            live_voters += usize::from(!state.has_failed());
            has_unconfirmed_voter |= state == VoterState::Unconfirmed;
            if matches!(state, VoterState::Lagging | VoterState::Unreachable) {
                lagging.push(voter.store);
            }
        }

        // In a joint configuration, the old voters need a quorum too.
        let mut has_quorum = 2 * live_voters > voters;
        let mut majority_zone = self.majority_zone(range, range.staying_voters());
        if range.is_joint() {
            let promoted = self.promoted_voters(range);
            let old = Vec::from_iter(range.voters().filter(|it| !promoted.contains(&it.id)));
            let live = old.iter().filter(|voter| !state(voter).has_failed());
            has_quorum &= 2 * live.count() > old.len();
            worst = old.iter().map(|voter| state(voter)).fold(worst, Ord::max);
            majority_zone = majority_zone.or(self.majority_zone(range, old.into_iter()));
        }

        // A range with a quorum may have a leader that has not been reported yet: a voter's store
        // has yet to send its report, or has just failed and an election is running. That range
        // does not count as unavailable.
        let may_hide_leader = |voter: &Replica| {
            let store = self.condition(voter.store);
            store.is_awaited || store.has_just_failed
        };
        let is_available = has_quorum && (is_replicating || range.voters().any(may_hide_leader));
        let health = match worst {
            _ if !is_available => RangeHealth::NoLeader,
            _ if voters < self.required_voters(range) => RangeHealth::UnderReplicated,
            VoterState::Absent | VoterState::Unreachable => RangeHealth::DownReplica,
            VoterState::Unconfirmed => RangeHealth::Unknown,
            VoterState::Lagging | VoterState::Full => RangeHealth::LaggingReplica,
            VoterState::Ready if leader.is_none() => RangeHealth::Unknown,
            VoterState::Ready if majority_zone.is_some() => RangeHealth::ZoneMajority,
            VoterState::Ready if voters > self.max_voters(range) => RangeHealth::OverReplicated,
            VoterState::Ready => RangeHealth::Ok,
        };

        // Without a quorum, the last reports about the leader and its followers say nothing.
        if !is_available {
            lagging.clear();
        }
        RangeStatus {
            health,
            leader: leader.filter(|_| is_available).map(|leader| leader.store),
            live_voters,
            majority_zone,
            lagging,
            has_unconfirmed_voter: has_unconfirmed_voter && is_available,
        }
    }

    /// Returns the state that follows from a voter's store alone.
    fn local_state(&self, voter: &Replica) -> VoterState {
        match self.condition(voter.store) {
            store if store.is_absent => VoterState::Absent,
            store if store.is_awaited => VoterState::Unconfirmed,
            store if store.is_full => VoterState::Full,
            _ => VoterState::Ready,
        }
    }

    /// Returns the worse of a follower's replication state and its store's state. `is_replicating`
    /// is false if the range has no leader and is not merely changing it. Lag then means nothing.
    fn follower_state(
        &self,
        range: &Descriptor,
        voter: &Replica,
        is_replicating: bool,
    ) -> VoterState {
        let suspect_after = self.state.settings.store_suspect_after_ms;
        let replication = if self.unreachable_for(range.id, voter.id) >= suspect_after {
            VoterState::Unreachable
        } else if !is_replicating {
            VoterState::Ready
        } else if self.reports.lag.is_lagging(voter.id) {
            VoterState::Lagging
        } else if lag::is_warming_up(self)
            && !self.is_caught_up(range.id, voter.id, catch_up::MAX_LAG)
        {
            VoterState::Unconfirmed
        } else {
            VoterState::Ready
        };
        replication.max(self.local_state(voter))
    }

    /// Returns the voters that the running membership change adds. A descriptor does not mark them.
    fn promoted_voters(&self, range: &Descriptor) -> &'a [ReplicaId] {
        match self.operator_on(range.id).and_then(Operator::current_step) {
            Some(OperatorStep::ChangeVoters(change)) => &change.promote,
            _ => &[],
        }
    }

    /// Returns the sums over all ranges. The first call on a view scans the ranges once.
    pub(crate) fn range_totals(&self) -> &RangeTotals {
        self.range_totals.get_or_init(|| {
            let mut totals = RangeTotals::default();
            for range in self.state.map.iter_with_system() {
                self.add_to_totals(range, &mut totals);
            }
            totals
        })
    }

    fn add_to_totals(&self, range: &Descriptor, totals: &mut RangeTotals) {
        let status = self.range_status(range);
        totals.unconfirmed += usize::from(status.has_unconfirmed_voter);
        for store in status.lagging {
            *totals.lagging.entry(store).or_default() += 1;
        }
        if range.span.is_system() {
            return;
        }

        *totals.by_health.entry(status.health).or_default() += 1;
        if status.live_voters < self.required_voters(range) {
            totals.under_replicated += 1;
            let is_missing = range.staying_voters().count() < self.target_voters(range);
            totals.missing_voters += usize::from(is_missing);
        }
        if let Some(zone) = status.majority_zone {
            *totals.by_majority_zone.entry(zone.clone()).or_default() += 1;
        }
        if let Some(store) = status.leader {
            *totals.leaders.entry(store).or_default() += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_api::cluster::HealthStatus;

    use super::*;
    use crate::cluster::health::ClusterHealth;
    use crate::cluster::lag::LagTracker;
    use crate::fsm::command::Command;
    use crate::operator::{FIRST_RANGE, OperatorKind};
    use crate::tests::mock_cluster::{MockCluster, register};

    fn first_range<'a>(view: &ClusterView<'a>) -> RangeStatus<'a> {
        view.range_status(view.state.map.get(FIRST_RANGE).unwrap())
    }

    fn health(view: &ClusterView<'_>) -> HealthStatus {
        ClusterHealth::evaluate(view, Default::default()).status()
    }

    fn store_states(view: &ClusterView<'_>) -> Vec<&'static str> {
        let stores = view.state.stores.values();
        stores.map(|it| view.store_state(it).name()).collect()
    }

    fn pass_second(cluster: &mut MockCluster) {
        cluster.heartbeats();
        cluster.reports.lag = LagTracker::observe(&cluster.view());
    }

    #[test]
    fn all_views_agree_at_every_second_of_an_outage() {
        // Store 1 leads both ranges.
        for victims in [&[1][..], &[2], &[1, 2], &[2, 3], &[1, 2, 3]] {
            let mut cluster = MockCluster::with_sequencer(&["a", "b", "c"]);
            for victim in victims {
                cluster.stores.stop(StoreId(*victim));
            }

            for second in 1..40 {
                pass_second(&mut cluster);
                let view = cluster.view();
                let (range, totals) = (first_range(&view), view.range_totals());
                let context = format!("{victims:?} after {second} s: {range:?}");
                assert_eq!(
                    health(&view) == HealthStatus::Critical,
                    range.health == RangeHealth::NoLeader,
                    "{context}"
                );
                if second < 5 {
                    continue;
                }

                let expected = match victims.len() {
                    1 => (RangeHealth::DownReplica, 1),
                    _ => (RangeHealth::NoLeader, 0),
                };
                let leaders = totals.leaders.values().sum();
                assert_eq!((range.health, leaders), expected, "{context}");
                assert!(victims.iter().all(|it| range.leader != Some(StoreId(*it))));
                assert_eq!(totals.under_replicated, 1, "{context}");
            }
        }
    }

    #[test]
    fn dead_leader_is_not_listed_while_its_successor_is_elected() {
        let mut cluster = MockCluster::with_sequencer(&["a", "b", "c"]);
        cluster.stores.running.remove(&StoreId(1));
        for (seconds, expected) in [(5, RangeHealth::DownReplica), (2, RangeHealth::NoLeader)] {
            (0..seconds).for_each(|_| pass_second(&mut cluster));
            let range = first_range(&cluster.view());
            assert_eq!((range.health, range.leader), (expected, None));
        }
    }

    #[test]
    fn new_placement_leader_knows_nothing_until_reports_are_overdue() {
        let cluster = MockCluster::with_sequencer(&["a", "b", "c"]);
        let reports = Default::default();
        for (now, store, range, expected) in [
            (4_999, "unknown", "unknown", HealthStatus::Degraded),
            (5_000, "suspect", "no_leader", HealthStatus::Critical),
        ] {
            let view = ClusterView::new(&cluster.state, &reports, now, 0);
            assert_eq!(store_states(&view), [store; 3]);
            assert_eq!(first_range(&view).health.name(), range);
            assert_eq!(health(&view), expected);
        }
    }

    #[test]
    fn failover_does_not_hide_a_lagging_voter() {
        let mut cluster = MockCluster::with_sequencer(&["a", "b", "c"]);
        cluster.stores.range_mut(FIRST_RANGE).lag = 100_000;
        cluster.reports = Default::default();
        let since = cluster.now;
        for second in 1..20 {
            pass_second(&mut cluster);
            let view = ClusterView::new(&cluster.state, &cluster.reports, cluster.now, since);
            assert_ne!(first_range(&view).health, RangeHealth::Ok, "{second} s");
            assert_eq!(health(&view), HealthStatus::Degraded, "{second} s");
        }
    }

    #[test]
    fn voter_on_a_full_disk_is_listed() {
        let mut cluster = MockCluster::with_sequencer(&["a", "b", "c"]);
        cluster.stores.usable_bytes.insert(StoreId(2), 0);
        cluster.heartbeats();
        let range = first_range(&cluster.view());
        assert_eq!(range.health, RangeHealth::LaggingReplica);
    }

    #[test]
    fn range_without_quorum_has_no_leader() {
        let mut cluster = MockCluster::with_sequencer(&["a", "b", "c"]);
        // A lost store counts as down immediately.
        for (number, expected) in [(3, RangeHealth::DownReplica), (2, RangeHealth::NoLeader)] {
            cluster.apply(Command::MarkStoreLost {
                store: StoreId(number),
                directory_id: register(number, "a").directory_id,
            });
            assert_eq!(first_range(&cluster.view()).health, expected);
        }
        let view = cluster.view();
        assert!(
            view.leader(FIRST_RANGE).is_some(),
            "store 1 still claims it"
        );
        assert_eq!(first_range(&view).leader, None);
    }

    #[test]
    fn too_few_stores_still_count_as_under_replicated() {
        let mut cluster = MockCluster::with_sequencer(&["a", "b"]);
        for (factor, expected) in [(3, ("under", 1)), (2, ("ok", 0))] {
            cluster.state.settings.replication_factor = factor;
            let view = cluster.view();
            let count = view.range_totals().under_replicated;
            assert_eq!((first_range(&view).health.name(), count), expected);
            assert!(view.is_fully_replicated(view.state.map.get(FIRST_RANGE).unwrap()));
        }
    }

    #[test]
    fn joint_configuration_is_not_ok_without_its_outgoing_voter() {
        let mut cluster = MockCluster::new(&["a", "b", "c", "c"]);
        cluster.replicate(&[2, 3]);
        cluster.stores.stall_in_joint = true;
        let (from, to) = (StoreId(3), StoreId(4));
        let change = OperatorKind::MoveReplica { from, to };
        cluster.start(FIRST_RANGE.0, change).unwrap();
        while !cluster.state.map.get(FIRST_RANGE).unwrap().is_joint() {
            cluster.tick();
            cluster.heartbeats();
        }
        cluster.stores.stop(from);
        (0..20).for_each(|_| cluster.heartbeats());
        let health = first_range(&cluster.view()).health;
        assert_eq!(health, RangeHealth::DownReplica);
    }

    #[test]
    fn joint_configuration_depends_on_a_zone_only_if_one_of_its_halves_does() {
        for (zone, expected) in [("c", None), ("a", Some("a"))] {
            let mut cluster = MockCluster::new(&["a", "b", zone, "c"]);
            cluster.replicate(&[2, 3]);
            cluster.stores.stall_in_joint = true;
            let (from, to) = (StoreId(3), StoreId(4));
            let change = OperatorKind::MoveReplica { from, to };
            cluster.start(FIRST_RANGE.0, change).unwrap();
            while !cluster.state.map.get(FIRST_RANGE).unwrap().is_joint() {
                cluster.tick();
                cluster.heartbeats();
            }
            let zone = first_range(&cluster.view()).majority_zone;
            assert_eq!(zone.map(String::as_str), expected);
        }
    }
}
