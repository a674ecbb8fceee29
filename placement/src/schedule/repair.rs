//! Brings every range to the replication factor: adds what is missing, replaces what is lost, removes what is too much.

use holdfast_common::types::ids::StoreId;
use holdfast_common::types::range::{Descriptor, Replica, Role};

use super::selector::{can_spare, class, destinations, neighbours};
use super::{Idea, MAX_IDEAS, Scheduler, Score, first_of_each};
use crate::cluster::view::{Health, RangeHealth, View};
use crate::fsm::settings::Settings;
use crate::fsm::state::{Store, StoreIntent};
use crate::operator::Kind;

/// See the module.
#[derive(Clone, Copy, Debug)]
pub struct Repair;

impl Scheduler for Repair {
    fn name(&self) -> &'static str {
        "repair"
    }

    fn is_enabled(&self, settings: &Settings) -> bool {
        settings.schedulers.repair
    }

    fn propose(&self, view: &View<'_>) -> Vec<Idea> {
        // Of a range without a majority nothing can be changed, and there may be so many that the others would never have their turn.
        let idle = view
            .idle_ranges()
            .filter(|range| view.range_health(range) != RangeHealth::NoLeader);
        let mut needy: Vec<(Urgency, &Descriptor, Need)> = idle
            .filter_map(|range| need(range, view).map(|(urgency, need)| (urgency, range, need)))
            .collect();
        needy.sort_by_key(|(urgency, range, _)| (*urgency, range.id));
        // A place is looked for only until there is enough to do.
        let ideas = needy
            .into_iter()
            .filter_map(|(_, range, need)| meet(range, need, view));
        first_of_each(ideas, MAX_IDEAS, |idea| idea.is_possible(view))
    }
}

/// What is done first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    /// Voters left, counted from one: the fewer the worse.
    Lost(usize),
    Surplus,
    Stray,
}

/// What would put a range right.
#[derive(Clone, Copy, Debug)]
enum Need {
    /// A learner goes: its operator ended before it became a voter, and another replica on that store has to wait until it is gone.
    Without(Replica),
    /// There is one voter more.
    More,
    /// There is one voter less.
    Less,
    /// Another voter takes the place of this one.
    InsteadOf(Replica),
}

fn need(range: &Descriptor, view: &View<'_>) -> Option<(Urgency, Need)> {
    let voters = voters(range);
    let wanted = view.state.wanted_voters();
    let there = voters.iter().filter(|voter| !view.is_missing(range.id, voter));
    let short = Urgency::Lost(there.count());
    let lost = voters.iter().find(|voter| is_lost(range, voter, view));
    let learner = range
        .replicas
        .iter()
        .find(|replica| replica.role == Role::Learner);
    if let Some(stray) = learner {
        // What the range lacks has to wait for that.
        let lacks = voters.len() < wanted || lost.is_some();
        let urgency = if lacks { short } else { Urgency::Stray };
        return Some((urgency, Need::Without(*stray)));
    }
    if voters.len() < wanted {
        return Some((short, Need::More));
    }
    if voters.len() > most_voters(view) {
        return Some((Urgency::Surplus, Need::Less));
    }
    lost.map(|lost| (short, Need::InsteadOf(*lost)))
}

fn meet(range: &Descriptor, need: Need, view: &View<'_>) -> Option<Idea> {
    match need {
        Need::Without(stray) => {
            let why = format!("learner {} on store {} was left behind", stray.id, stray.store);
            let change = Kind::RemoveReplica { replica: stray.id };
            Some(idea(range, change, why, Vec::new()))
        }
        Need::More => Some(add(range, view)),
        Need::Less => surplus(range, view),
        Need::InsteadOf(lost) => Some(replace(range, lost, view)),
    }
}

fn voters(range: &Descriptor) -> Vec<Replica> {
    let replicas = range.replicas.iter();
    let voters = replicas.filter(|replica| replica.role == Role::Voter);
    voters.copied().collect()
}

/// Above so many one goes. That too few stores stay for them is no reason: the last copies are not given up for that.
fn most_voters(view: &View<'_>) -> usize {
    usize::from(view.state.settings.replication_factor)
}

/// Whether a voter never comes back, or has been away for so long that it is not expected to.
fn is_lost(range: &Descriptor, voter: &Replica, view: &View<'_>) -> bool {
    let patience = view.state.settings.store_replace_after_ms;
    let is_down = view.health(voter.store) == Health::Down;
    let is_gone = is_down && (is_given_up(voter.store, view) || view.silence(voter.store) >= patience);
    is_gone || view.unheard(range.id, voter.id) >= patience
}

fn is_given_up(store: StoreId, view: &View<'_>) -> bool {
    let known = view.state.stores.get(&store);
    known.is_some_and(|store| store.intent == StoreIntent::Lost)
}

fn add(range: &Descriptor, view: &View<'_>) -> Idea {
    let (count, wanted) = (voters(range).len(), view.state.wanted_voters());
    let why = format!("{count} of {wanted} voters");
    let scores = destinations(range, None, view);
    match choose(&scores, view) {
        Some(to) => idea(range, Kind::AddReplica { to }, why, scores),
        None => nowhere(range, why),
    }
}

fn replace(range: &Descriptor, lost: Replica, view: &View<'_>) -> Idea {
    let from = lost.store;
    let why = if is_given_up(from, view) {
        format!("the data of store {from} is damaged")
    } else if view.health(from) == Health::Down {
        format!("store {from} has been down for {} s", view.silence(from) / 1_000)
    } else {
        let seconds = view.unheard(range.id, lost.id) / 1_000;
        format!("the leader has heard nothing from store {from} for {seconds} s")
    };
    let scores = destinations(range, Some(lost), view);
    match choose(&scores, view) {
        Some(to) => idea(range, Kind::MoveReplica { from, to }, why, scores),
        None => nowhere(range, why),
    }
}

/// The best store that may be given one more at present, of those that are as good for the zones as the best: copies that are missing do not
/// queue for the emptiest store, which may be one that no data reaches.
fn choose(scores: &[Score], view: &View<'_>) -> Option<StoreId> {
    let best = scores.first()?;
    let most = view.state.settings.max_operators_per_store as usize;
    let alike = scores.iter().take_while(|score| class(score) == class(best));
    let mut stores = alike.map(|score| score.store);
    let free = stores.find(|store| view.moving_on(*store) < most);
    Some(free.unwrap_or(best.store))
}

/// Takes a voter away: one that is missing before one that is there; then one whose store is to be emptied, the leader too, or others would
/// have to be moved off there; then one with the most others in its zone; else the one on the fullest store. Not the leader otherwise, and
/// none that would leave fewer voters that are there than there should be, or no majority of them on stores that are up.
fn surplus(range: &Descriptor, view: &View<'_>) -> Option<Idea> {
    let (voters, most) = (voters(range), most_voters(view));
    let leader = view.leader(range.id)?.replica;
    let is_missing = |voter: &Replica| view.is_missing(range.id, voter);
    let there = voters.iter().filter(|voter| !is_missing(voter)).count();
    let store = |voter: &Replica| view.state.stores.get(&voter.store);
    let leaves = |voter: &Replica| store(voter).is_some_and(Store::is_leaving);
    let crowd = |voter: &Replica| store(voter).map_or(0, |store| neighbours(range, None, store, view));
    let can_go = voters
        .iter()
        .filter(|voter| voter.id != leader || leaves(voter))
        .filter(|voter| is_missing(voter) || (there > most && can_spare(range, voter.id, view)));
    let goes = can_go.max_by_key(|voter| {
        let held = view.replicas_on(voter.store);
        (is_missing(voter), leaves(voter), crowd(voter), held, voter.id)
    })?;
    let why = format!("{} voters, {most} wanted", voters.len());
    let change = Kind::RemoveReplica { replica: goes.id };
    Some(idea(range, change, why, Vec::new()))
}

fn idea(range: &Descriptor, kind: Kind, why: String, scores: Vec<Score>) -> Idea {
    Idea {
        range: range.id,
        change: Some(kind),
        why,
        scores,
    }
}

fn nowhere(range: &Descriptor, why: String) -> Idea {
    Idea {
        range: range.id,
        change: None,
        why: format!("{why}; no store can take a replica"),
        scores: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
    use holdfast_common::types::key::Span;
    use holdfast_common::types::range::Epoch;

    use super::*;
    use crate::fsm::command::Command;
    use crate::tests::mock_cluster::World;

    fn changes(world: &World) -> Vec<Option<Kind>> {
        Repair
            .propose(&world.view())
            .into_iter()
            .map(|idea| idea.change)
            .collect()
    }

    fn add(to: u64) -> Vec<Option<Kind>> {
        vec![Some(Kind::AddReplica { to: StoreId(to) })]
    }

    /// Lets a store be silent for `seconds`.
    fn silence(world: &mut World, store: u64, seconds: u64) {
        world.stores.holds.remove(&StoreId(store));
        for _ in 0..seconds {
            world.heartbeats();
        }
    }

    #[test]
    fn a_range_gets_as_many_voters_as_there_are_stores_for() {
        let mut world = World::new(&["a"]);
        assert_eq!(changes(&world), []);
        world = World::new(&["a", "b"]);
        assert_eq!(changes(&world), add(2));
        world.replicate(&[2]);
        assert_eq!(changes(&world), []);
    }

    #[test]
    fn another_zone_comes_before_an_emptier_store() {
        let mut world = World::new(&["a", "a", "b"]);
        assert_eq!(changes(&world), add(3));
        world.replicate(&[3]);
        assert_eq!(changes(&world), add(2), "zones are spent");
    }

    #[test]
    fn of_equal_zones_the_emptier_store_is_taken() {
        let mut world = World::new(&["a", "b", "b"]);
        world.replicate(&[2]);
        world.start(1, Kind::Split { at: None }).unwrap();
        world.run();
        let scores = |world: &World| Repair.propose(&world.view()).remove(0).scores;
        assert_eq!(
            scores(&world)
                .iter()
                .map(|score| score.store.0)
                .collect::<Vec<_>>(),
            [3]
        );
        assert_eq!(Repair.propose(&world.view()).len(), 2, "both halves lack a voter");
    }

    #[test]
    fn a_store_that_is_away_for_a_moment_is_not_replaced() {
        let mut world = World::new(&["a", "b", "c", "d"]);
        world.replicate(&[2, 3]);
        silence(&mut world, 3, 100);
        assert_eq!(changes(&world), []);
        silence(&mut world, 3, 600);
        assert_eq!(
            changes(&world),
            [Some(Kind::MoveReplica {
                from: StoreId(3),
                to: StoreId(4)
            })]
        );
        let why = &Repair.propose(&world.view())[0].why;
        assert!(why.starts_with("store 3 has been down for"), "{why}");
    }

    #[test]
    fn without_a_store_to_go_to_nothing_can_be_done_and_that_is_said() {
        let mut world = World::new(&["a", "b", "c"]);
        world.replicate(&[2, 3]);
        silence(&mut world, 3, 700);
        let ideas = Repair.propose(&world.view());
        assert_eq!(ideas.len(), 1);
        assert_eq!(ideas[0].change, None);
        assert!(
            ideas[0].why.contains("no store can take a replica"),
            "{}",
            ideas[0].why
        );
    }

    #[test]
    fn a_full_store_takes_nothing() {
        let mut world = World::new(&["a", "b"]);
        world
            .stores
            .truth(holdfast_common::types::ids::RangeId(1))
            .size_bytes = 600 << 30;
        world.heartbeats();
        assert_eq!(changes(&world), [None]);
    }

    #[test]
    fn what_is_on_its_way_to_a_store_that_fills_up_goes_to_another() {
        let mut world = World::new(&["a", "b", "b"]);
        assert_eq!(changes(&world), add(2));
        let id = world.start(1, Kind::AddReplica { to: StoreId(2) }).unwrap();
        world.stores.room.insert(StoreId(2), 0);
        world.heartbeats();
        world.run();
        let status = &world.operator(id).status;
        assert_eq!(
            status.reason(),
            Some("create_replica: the disk of store 2 is full")
        );
        assert_eq!(changes(&world), add(3));
    }

    #[test]
    fn a_surplus_voter_goes_from_the_fullest_store_but_never_the_leader() {
        let mut world = World::new(&["a", "b", "c", "d"]);
        world.replicate(&[2, 3]);
        world.state.settings.replication_factor = 2;
        let leader = world.stores.ranges[&holdfast_common::types::ids::RangeId(1)].leader;
        let [Some(Kind::RemoveReplica { replica })] = changes(&world)[..] else {
            panic!()
        };
        assert_ne!(Some(replica), leader);
    }

    #[test]
    fn a_surplus_is_not_removed_while_live_voters_are_few() {
        let mut world = World::new(&["a", "b", "c", "d"]);
        world.replicate(&[2, 3]);
        silence(&mut world, 3, 100);
        world.state.settings.replication_factor = 2;
        // The one that is down goes; the two that live stay.
        let down = world
            .state
            .map
            .iter()
            .next()
            .unwrap()
            .replica_on(StoreId(3))
            .unwrap()
            .id;
        assert_eq!(changes(&world), [Some(Kind::RemoveReplica { replica: down })]);
        world.state.settings.replication_factor = 3;
        assert_eq!(changes(&world), []);
    }

    #[test]
    fn of_too_many_voters_those_go_that_were_not_heard_of_lately() {
        let mut world = World::new(&["a"; 5]);
        world.state.settings.replication_factor = 5;
        world.replicate(&[2, 3, 4, 5]);
        world.state.settings.replication_factor = 3;
        // They have just failed, and are not down yet. Without one of the others two of four would be there.
        for silent in [2, 3] {
            silence(&mut world, silent, 5);
        }
        let range = world.state.map.iter().next().unwrap();
        let third = range.replica_on(StoreId(3)).unwrap().id;
        assert_eq!(changes(&world), [Some(Kind::RemoveReplica { replica: third })]);
    }

    #[test]
    fn a_learner_left_behind_is_removed_before_anything_else() {
        let mut world = World::new(&["a", "b", "c"]);
        let learner = Replica {
            id: holdfast_common::types::ids::ReplicaId(2),
            store: StoreId(2),
            role: Role::Learner,
        };
        world.apply(crate::fsm::command::Command::AllocateIds { count: 5 });
        let stray = Replica {
            id: holdfast_common::types::ids::ReplicaId(5),
            ..learner
        };
        world
            .stores
            .change(holdfast_common::types::ids::RangeId(1), |members| {
                members.push(stray)
            });
        world.heartbeats();
        assert_eq!(changes(&world), [Some(Kind::RemoveReplica { replica: stray.id })]);
    }

    /// Five voters, where three are to be.
    fn five_for_three(zones: &[&str; 5]) -> World {
        let mut world = World::new(zones);
        world.state.settings.replication_factor = 5;
        world.replicate(&[2, 3, 4, 5]);
        world.state.settings.replication_factor = 3;
        world
    }

    /// Lets it happen what is wanted until nothing is; the stores that have the first range then.
    fn at_rest(world: &mut World) -> Vec<u64> {
        while let Some(Some(change)) = changes(world).pop() {
            world.start(1, change).unwrap();
            world.run();
        }
        let range = world.state.map.iter().next().unwrap();
        let mut stores: Vec<u64> = range.replicas.iter().map(|replica| replica.store.0).collect();
        stores.sort_unstable();
        stores
    }

    #[test]
    fn of_too_many_voters_those_go_whose_stores_are_to_be_emptied() {
        let mut world = five_for_three(&["a"; 5]);
        for store in [StoreId(1), StoreId(2)] {
            let intent = StoreIntent::Decommissioning;
            world.apply(Command::Retire { store, intent });
        }
        assert_eq!(at_rest(&mut world), [3, 4, 5], "nothing has to be moved");
    }

    #[test]
    fn of_too_many_voters_those_go_that_share_a_zone() {
        let mut world = five_for_three(&["a", "a", "b", "b", "c"]);
        assert_eq!(at_rest(&mut world), [1, 3, 5]);
    }

    #[test]
    fn a_voter_that_its_leader_does_not_hear_is_replaced_although_its_store_is_up() {
        let mut world = World::new(&["a", "b", "c", "d"]);
        world.replicate(&[2, 3]);
        world.stores.holds.get_mut(&StoreId(3)).unwrap().clear();
        let health = |world: &World| {
            let range = world.state.map.iter().next().unwrap();
            world.view().range_health(range)
        };
        (0..20).for_each(|_| world.heartbeats());
        assert_eq!(health(&world), RangeHealth::Ok, "it may have been for a moment");
        (0..20).for_each(|_| world.heartbeats());
        assert_eq!(health(&world), RangeHealth::DownReplica);
        assert_eq!(changes(&world), []);
        (0..600).for_each(|_| world.heartbeats());
        let (from, to) = (StoreId(3), StoreId(4));
        assert_eq!(changes(&world), [Some(Kind::MoveReplica { from, to })]);
    }

    #[test]
    fn a_learner_in_the_way_of_a_missing_voter_is_as_urgent_as_that() {
        let mut world = World::new(&["a", "b", "c"]);
        world.replicate(&[2]);
        world.start(1, Kind::Split { at: None }).unwrap();
        world.run();
        world.apply(Command::AllocateIds { count: 1 });
        let stray = Replica {
            id: ReplicaId(world.state.next.range_or_replica - 1),
            store: StoreId(3),
            role: Role::Learner,
        };
        world.stores.change(RangeId(1), |members| members.push(stray));
        world.heartbeats();
        let remove = Some(Kind::RemoveReplica { replica: stray.id });
        assert_eq!(changes(&world)[0], remove, "both ranges lack a voter");
    }

    #[test]
    fn the_range_with_the_fewest_voters_comes_first_however_many_there_are() {
        const RANGES: u64 = 16 * MAX_IDEAS as u64 + 1;
        let mut world = World::new(&["a", "b", "c"]);
        let first = world.state.next.range_or_replica;
        world.apply(Command::AllocateIds { count: 10_000 });
        let only = world.stores.ranges.remove(&RangeId(1)).unwrap();
        world.stores.holds.values_mut().for_each(|held| held.clear());
        let begins = |number: u64| match number {
            0 | RANGES => Vec::new(),
            inside => inside.to_be_bytes().to_vec(),
        };
        for number in 0..RANGES {
            let id = first + 3 * number;
            // All have two of three voters, and the last has one.
            let stores = if number + 1 < RANGES { 1..=2 } else { 1..=1 };
            let mut range = only.clone();
            range.leader = Some(ReplicaId(id + 1));
            range.descriptor.id = RangeId(id);
            range.descriptor.span = Span::new(begins(number), begins(number + 1)).unwrap();
            range.descriptor.epoch = Epoch {
                bounds: 2,
                membership: 5,
            };
            range.descriptor.replicas.clear();
            for store in stores {
                let (replica, role) = (ReplicaId(id + store), Role::Voter);
                let held = world.stores.holds.get_mut(&StoreId(store)).unwrap();
                held.insert(replica, RangeId(id));
                range.descriptor.replicas.push(Replica {
                    id: replica,
                    store: StoreId(store),
                    role,
                });
            }
            world.stores.ranges.insert(RangeId(id), range);
        }
        world.heartbeats();
        let last = RangeId(first + 3 * (RANGES - 1));
        assert_eq!(Repair.propose(&world.view())[0].range, last);
    }
}
