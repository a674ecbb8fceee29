//! What the leading member knows at one moment: the replicated state and the stores' reports. Pure.
//!
//! Decisions are functions of a [`View`]: schedulers, the judging of operators, corrections.

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashSet};

use holdfast_common::proto::placement::PeerProgress;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::range::{Descriptor, Replica, Role};

use super::reports::{Leader, Reports};
use crate::fsm::state::{State, Store, StoreIntent};
use crate::operator::Operator;

/// Milliseconds of the leading member's monotonic clock.
pub type Millis = u64;

/// One part in how many of what a store may fill should stay free.
pub const SPARE: u64 = 20;

/// For how long a store is believed that its disk is slow: it says so three times in as long.
const SLOW_BELIEVED_MS: Millis = 30_000;

/// Whether a store is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// It was heard of lately.
    Up,
    /// It has been silent for longer than the settings find usual.
    Suspect,
    /// It has been silent for so long that it is given nothing.
    Down,
}

/// How a range is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RangeHealth {
    /// As it should be.
    Ok,
    /// More voters than it should have.
    Over,
    /// Fewer voters than it should have.
    Under,
    /// Enough voters, and one of them on a store that is down, or cut off from the leader for as long.
    DownReplica,
    /// Nobody is known to lead it.
    NoLeader,
}

impl RangeHealth {
    /// Every one, so that metrics exist from the start.
    pub const ALL: [Self; 5] = [
        Self::Ok,
        Self::Over,
        Self::Under,
        Self::DownReplica,
        Self::NoLeader,
    ];

    /// Their names, in the same order.
    pub const NAMES: [&'static str; 5] = ["ok", "over", "under", "down_replica", "no_leader"];

    /// Its name, in the admin API and in metrics.
    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

/// The state, the reports and the time.
pub struct View<'a> {
    /// What all members agree on.
    pub state: &'a State,
    /// What the stores last said.
    pub reports: &'a Reports,
    /// Now.
    pub now: Millis,
    /// When this member began to lead: nobody can have been heard of before.
    pub since: Millis,
    /// See [`with_resting`](Self::with_resting).
    resting: HashSet<RangeId>,
    /// See [`with_doubts`](Self::with_doubts).
    doubted: HashSet<StoreId>,
    /// Counted when first asked for: most views are looked at for one operator or one store.
    busy: OnceCell<HashSet<RangeId>>,
    replicas: OnceCell<BTreeMap<StoreId, usize>>,
    moving: OnceCell<BTreeMap<StoreId, usize>>,
}

impl<'a> View<'a> {
    /// A view at `now` by the member that leads since `since`.
    pub fn new(state: &'a State, reports: &'a Reports, now: Millis, since: Millis) -> Self {
        let (busy, replicas, moving) = (OnceCell::new(), OnceCell::new(), OnceCell::new());
        Self {
            state,
            reports,
            now,
            since,
            resting: HashSet::new(),
            doubted: HashSet::new(),
            busy,
            replicas,
            moving,
        }
    }

    /// The same view for a scheduler that has to leave these ranges alone for a while.
    pub fn with_resting(&self, resting: HashSet<RangeId>) -> Self {
        Self {
            resting,
            doubted: self.doubted.clone(),
            ..Self::new(self.state, self.reports, self.now, self.since)
        }
    }

    /// The same view, in which these stores are to be given what is missing only where no other store can take it.
    pub fn with_doubts(&self, doubted: HashSet<StoreId>) -> Self {
        Self {
            resting: self.resting.clone(),
            doubted,
            ..Self::new(self.state, self.reports, self.now, self.since)
        }
    }

    /// Whether there is a reason to give a replica to any other store.
    pub fn doubts(&self, store: StoreId) -> bool {
        self.doubted.contains(&store)
    }

    /// Whether the scheduler that looks has to leave a range alone for a while.
    pub fn rests(&self, range: RangeId) -> bool {
        self.resting.contains(&range)
    }

    /// How long a store has been silent, milliseconds, counted from this member's leadership at the most.
    pub fn silence(&self, store: StoreId) -> Millis {
        let heard = self
            .reports
            .store(store)
            .map_or(self.since, |report| report.heard);
        self.now.saturating_sub(heard)
    }

    /// Whether a store is there.
    pub fn health(&self, store: StoreId) -> Health {
        let (settings, silence) = (&self.state.settings, self.silence(store));
        match silence {
            _ if !self.state.stores.get(&store).is_some_and(Store::is_alive) => Health::Down,
            _ if silence >= settings.store_down_after_ms => Health::Down,
            _ if silence >= settings.store_suspect_after_ms => Health::Suspect,
            // A store that this member has not heard of yet may be there.
            _ if self.reports.store(store).is_none() => Health::Suspect,
            _ => Health::Up,
        }
    }

    /// Whether every store has said everything, or is overdue: before, a new leading member decides nothing.
    pub fn is_settled(&self) -> bool {
        self.state.present_stores().all(|store| {
            self.health(store.id) == Health::Down
                || self.reports.store(store.id).is_some_and(|report| report.complete)
        })
    }

    /// Who leads a range, unless that store is down.
    pub fn leader(&self, range: RangeId) -> Option<&Leader> {
        self.reports
            .leader(range)
            .filter(|leader| self.health(leader.store) != Health::Down)
    }

    /// How far a replica is behind its leader.
    pub fn progress(&self, range: RangeId, replica: ReplicaId) -> Option<PeerProgress> {
        self.leader(range)?;
        self.reports.progress(range, replica)
    }

    /// How long a range's leader has heard nothing from one of the others, milliseconds. That one's store may be up, and cut off from the rest.
    pub fn unheard(&self, range: RangeId, replica: ReplicaId) -> Millis {
        let since = self.reports.unheard(range, replica);
        since.map_or(0, |since| self.now.saturating_sub(since))
    }

    /// Whether a voter does nothing for its range: its store is down, or it has not been heard by the leader for as long as makes a store that.
    pub fn is_missing(&self, range: RangeId, voter: &Replica) -> bool {
        self.health(voter.store) == Health::Down
            || self.unheard(range, voter.id) >= self.state.settings.store_down_after_ms
    }

    /// Whether an operator is under way for a range.
    pub fn is_busy(&self, range: RangeId) -> bool {
        let running = || {
            self.state
                .operators
                .running()
                .flat_map(Operator::ranges)
                .collect()
        };
        self.busy.get_or_init(running).contains(&range)
    }

    /// The ranges that nothing is being done to: no operator, and no change of membership that is half done.
    pub fn idle_ranges(&self) -> impl Iterator<Item = &'a Descriptor> {
        self.state
            .map
            .iter()
            .filter(|range| !self.is_busy(range.id) && !range.is_joint())
    }

    /// Replicas on a store, those on their way counted.
    pub fn replicas_on(&self, store: StoreId) -> usize {
        let all = || {
            self.state
                .map
                .iter()
                .flat_map(|range| &range.replicas)
                .map(|replica| replica.store)
        };
        let replicas = self.replicas.get_or_init(|| counted(all()));
        replicas.get(&store).copied().unwrap_or(0) + self.moving_on(store)
    }

    /// Operators under way that move data to or from a store.
    pub fn moving_on(&self, store: StoreId) -> usize {
        let moving = self
            .moving
            .get_or_init(|| counted(self.state.operators.running().flat_map(Operator::stores)));
        moving.get(&store).copied().unwrap_or(0)
    }

    /// The stores that a new replica of `range` could go to.
    pub fn candidates(&self, range: &Descriptor) -> impl Iterator<Item = &'a Store> {
        let stores = self.state.stores.values();
        stores.filter(move |store| self.may_take(store, range))
    }

    /// Whether a new replica of `range` could go to a store.
    pub fn may_take(&self, store: &Store, range: &Descriptor) -> bool {
        store.intent == StoreIntent::Active
            && self.health(store.id) == Health::Up
            && range.replica_on(store.id).is_none()
            && self.has_room(store.id, range.id)
    }

    /// Whether a store has room for one more replica of a range, with something to spare.
    fn has_room(&self, store: StoreId, range: RangeId) -> bool {
        let Some(report) = self.reports.store(store) else {
            return false;
        };
        let size = self
            .reports
            .leading(range)
            .map_or(0, |leading| leading.size_bytes);
        let spare = report.capacity.total / SPARE;
        report.capacity.total == 0 || report.capacity.available > spare.saturating_add(size.saturating_mul(2))
    }

    /// Whether a store has said that it has no room at all: it refuses puts and new replicas.
    pub fn is_full(&self, store: StoreId) -> bool {
        let report = self.reports.store(store);
        report.is_some_and(|report| report.capacity.total > 0 && report.capacity.available == 0)
    }

    /// Whether a store has lately said that its disk does not keep up with its log: it gives leaderships away.
    pub fn is_slow(&self, store: StoreId) -> bool {
        let said = self.reports.said_slow(store);
        said.is_some_and(|said| self.now.saturating_sub(said) < SLOW_BELIEVED_MS)
    }

    /// How a range is, by what was asked for.
    pub fn range_health(&self, range: &Descriptor) -> RangeHealth {
        self.health_for(range, self.state.asked_voters())
    }

    /// Whether a range has all that it can have at present, so that its replicas may be moved about.
    pub fn is_whole(&self, range: &Descriptor) -> bool {
        self.health_for(range, self.state.wanted_voters()) == RangeHealth::Ok
    }

    /// Whether nothing can be read or written in a range: it has no majority, or no leader for longer than a change of leaders takes.
    pub fn is_unserved(&self, range: &Descriptor) -> bool {
        let (count, down) = self.voters_and_missing(range);
        let is_led = self.leader(range.id).is_some() || self.reports.awaits_leader(range.id, self.now);
        !is_led || 2 * down >= count
    }

    fn voters_and_missing(&self, range: &Descriptor) -> (usize, usize) {
        let voters = range
            .replicas
            .iter()
            .filter(|replica| replica.role == Role::Voter);
        let missing = voters.clone().filter(|voter| self.is_missing(range.id, voter));
        (voters.count(), missing.count())
    }

    /// How a range is that is to have so many voters.
    fn health_for(&self, range: &Descriptor, wanted: usize) -> RangeHealth {
        let (count, down) = self.voters_and_missing(range);
        // Who led last may believe that it still does: without a majority it is no leader.
        if self.leader(range.id).is_none() || 2 * down >= count {
            RangeHealth::NoLeader
        } else if count < wanted {
            RangeHealth::Under
        } else if down > 0 {
            RangeHealth::DownReplica
        } else if count > wanted {
            RangeHealth::Over
        } else {
            RangeHealth::Ok
        }
    }

    /// Whether a range has fewer voters that are there than it was asked to have.
    pub fn is_under_replicated(&self, range: &Descriptor) -> bool {
        let (count, down) = self.voters_and_missing(range);
        count - down < self.state.asked_voters()
    }
}

fn counted(stores: impl Iterator<Item = StoreId>) -> BTreeMap<StoreId, usize> {
    let mut counts = BTreeMap::new();
    for store in stores {
        *counts.entry(store).or_default() += 1;
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fsm::command::Command;
    use crate::tests::mock_cluster::{World, register};

    #[test]
    fn a_range_without_a_majority_has_no_leader_whoever_says_so() {
        let mut world = World::new(&["a", "b", "c"]);
        world.replicate(&[2, 3]);
        let health = |world: &World| {
            let range = world.state.map.iter().next().expect("a range");
            world.view().range_health(range)
        };
        // Given up, a store counts as down at once.
        let lose = |world: &mut World, store: u64| {
            let directory = register(store, "a").directory;
            let store = StoreId(store);
            world.apply(Command::Lose { store, directory });
        };
        assert_eq!(health(&world), RangeHealth::Ok);
        lose(&mut world, 3);
        assert_eq!(health(&world), RangeHealth::DownReplica);
        lose(&mut world, 2);
        assert!(world.view().leader(RangeId(1)).is_some(), "the last one led it");
        assert_eq!(health(&world), RangeHealth::NoLeader);
    }

    #[test]
    fn too_few_stores_are_no_excuse_for_too_few_replicas() {
        let mut world = World::new(&["a", "b"]);
        world.replicate(&[2]);
        let told = |world: &World| {
            let (view, range) = (world.view(), world.state.map.iter().next().expect("a range"));
            let health = view.range_health(range);
            (health, view.is_under_replicated(range), view.is_whole(range))
        };
        assert_eq!(told(&world), (RangeHealth::Under, true, true));
        world.state.settings.replication_factor = 2;
        assert_eq!(told(&world), (RangeHealth::Ok, false, true), "it is meant so");
    }
}
