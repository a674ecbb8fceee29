//! Which ranges have lost their majority for good, and with which survivor each could go on. Pure.
//!
//! The operator of the cluster names the stores that will never come back. What a range can go on with is decided by what
//! its survivors say of themselves: of their logs, the one that Raft would call the newest holds every committed entry that
//! any survivor holds (`docs/operations/unsafe-recovery.md`). A range that could have a majority without the lost stores is left alone.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::proto::placement::ReplicaReport;
use holdfast_common::proto::recovery::{LogEnd, Survivor};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};

use crate::cluster::view::{Health, View};
use crate::operator::Recovery;
use crate::operator::recover::chosen;

/// What survivors say, by store.
pub type Surveys = BTreeMap<StoreId, Vec<Survivor>>;

/// A range that lost replicas, and what can be done.
#[derive(Clone, Debug, PartialEq)]
pub struct Finding {
    /// The range.
    pub range: RangeId,
    /// Its part of the key space, as the map has it.
    pub span: Span,
    /// What its survivors have, the best first.
    pub survivors: Vec<(StoreId, Survivor)>,
    /// Entries that the lost leader had and the chosen survivor lacked, when the leader was last heard of; none when this
    /// placement member has not heard of it.
    pub behind: Option<u64>,
    /// What can be done.
    pub verdict: Verdict,
}

/// What can be done for a range.
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    /// It has, or may have, a majority without the lost stores.
    Unharmed(String),
    /// Not now, because of this.
    Wait(String),
    /// Nothing: no replica with data is left.
    Gone,
    /// It can go on with this survivor.
    Recover(Box<Recovery>),
}

/// Why nothing may be recovered: a store that is named as lost is not known, or is not down.
pub fn check_lost(lost: &BTreeSet<StoreId>, view: &View<'_>) -> Result<(), String> {
    if lost.is_empty() {
        return Err("name the stores that are lost for good".to_owned());
    }
    for store in lost {
        // One that was lost before its driver was founded anew is known from its ranges alone.
        if !view.state.stores.contains_key(store) && !view.state.map.is_on(*store) {
            return Err(format!("there is no store {store}"));
        }
        match view.health(*store) {
            Health::Down => {}
            Health::Up => return Err(format!("store {store} is up: it is not lost")),
            Health::Suspect => {
                return Err(format!(
                    "store {store} has been silent for {} ms only, and counts as down after {} ms: it may be back at any moment",
                    view.silence(*store),
                    view.state.settings.store_down_after_ms
                ));
            }
        }
    }
    Ok(())
}

/// The ranges that may have lost their majority with these stores, by what the map says.
pub fn harmed(lost: &BTreeSet<StoreId>, view: &View<'_>) -> Vec<RangeId> {
    let is_harmed = |range: &&Descriptor| {
        let (voters, left) = count(range, lost);
        left < voters && (2 * left <= voters || view.leader(range.id).is_none())
    };
    view.state
        .map
        .iter()
        .filter(is_harmed)
        .map(|range| range.id)
        .collect()
}

/// Those that vote, and those of them that are on no lost store.
fn count(range: &Descriptor, lost: &BTreeSet<StoreId>) -> (usize, usize) {
    let left = range.voters().filter(|voter| !lost.contains(&voter.store));
    (range.voters().count(), left.count())
}

/// What can be done for each of these ranges.
pub fn assess(
    ranges: &[RangeId],
    lost: &BTreeSet<StoreId>,
    surveys: &Surveys,
    view: &View<'_>,
) -> Vec<Finding> {
    let known = ranges.iter().filter_map(|id| view.state.map.get(*id));
    known.map(|range| examine(range, lost, surveys, view)).collect()
}

/// Has ranges of which nothing is left begin anew, empty: those that do not come back as part of another.
pub fn begin_anew(findings: &mut [Finding], lost: &BTreeSet<StoreId>, view: &View<'_>) {
    let kept: Vec<Span> = findings
        .iter()
        .filter_map(|finding| match &finding.verdict {
            Verdict::Recover(recovery) => Some(recovery.span.clone()),
            _ => None,
        })
        .collect();
    let mut given: BTreeMap<StoreId, usize> = BTreeMap::new();
    let gone = findings
        .iter_mut()
        .filter(|finding| finding.verdict == Verdict::Gone);
    for finding in gone.filter(|finding| !kept.iter().any(|span| span.overlaps(&finding.span))) {
        let Some(range) = view.state.map.get(finding.range) else {
            continue;
        };
        let load = |store: StoreId| view.replicas_on(store) + given.get(&store).copied().unwrap_or(0);
        let stores = view.candidates(range).map(|store| store.id);
        let Some(store) = stores.min_by_key(|store| (load(*store), *store)) else {
            finding.verdict = Verdict::Wait("no store can take it".to_owned());
            continue;
        };
        *given.entry(store).or_default() += 1;
        finding.verdict = Verdict::Recover(Box::new(Recovery {
            survivor: Replica {
                id: ReplicaId::NONE,
                store,
                role: Role::Voter,
            },
            last: LogEnd::default(),
            lost: lost.iter().copied().collect(),
            span: finding.span.clone(),
            seen: range.epoch,
        }));
    }
}

fn examine(range: &Descriptor, lost: &BTreeSet<StoreId>, surveys: &Surveys, view: &View<'_>) -> Finding {
    let mut survivors: Vec<(StoreId, Survivor)> = surveys
        .iter()
        .filter(|(store, _)| !lost.contains(store))
        .flat_map(|(store, said)| said.iter().map(|survivor| (*store, survivor.clone())))
        .filter(|(_, survivor)| {
            survivor.descriptor.id == range.id && !survivor.descriptor.replicas.is_empty()
        })
        .filter(|(_, survivor)| range.replica(survivor.replica).is_some())
        .collect();
    survivors.sort_by_key(|(store, survivor)| (std::cmp::Reverse(rank(range, survivor)), *store));
    let verdict = judge(range, lost, &survivors, surveys, view);
    let behind = survivors
        .first()
        .and_then(|(_, best)| behind(range, best.replica, lost, view));
    Finding {
        range: range.id,
        span: view.state.map.effective_span(range),
        survivors,
        behind,
        verdict,
    }
}

/// The log decides; of equal ones, a voter's.
fn rank(range: &Descriptor, survivor: &Survivor) -> impl Ord + use<> {
    let votes = range
        .replica(survivor.replica)
        .is_some_and(|replica| replica.role == Role::Voter);
    (survivor.last, votes)
}

fn judge(
    range: &Descriptor,
    lost: &BTreeSet<StoreId>,
    survivors: &[(StoreId, Survivor)],
    surveys: &Surveys,
    view: &View<'_>,
) -> Verdict {
    if let Some(begun) = begun(range, lost, view) {
        return begun;
    }
    let elsewhere = range
        .replicas
        .iter()
        .map(|replica| replica.store)
        .filter(|store| !lost.contains(store));
    let unheard: Vec<StoreId> = elsewhere.filter(|store| !surveys.contains_key(store)).collect();
    if let Some((store, _)) = survivors.iter().find(|(_, survivor)| survivor.has_majority) {
        return Verdict::Unharmed(format!(
            "the replica on store {store} leads, or follows a leader, and a majority answers"
        ));
    }
    let Some((store, best)) = survivors.first() else {
        return match unheard.first() {
            Some(store) => wait_for(*store),
            None => majority(range, lost)
                .or_else(|| within(range, lost, view))
                .unwrap_or(Verdict::Gone),
        };
    };
    if has_majority(best, lost) {
        return Verdict::Unharmed("a majority of its replicas is on stores that are not lost".to_owned());
    }
    if let Some(store) = unheard.first() {
        return wait_for(*store);
    }
    let Some((span, given_away)) = kept(range, best, survivors, lost, view) else {
        return Verdict::Wait("its keys belong to another range by now".to_owned());
    };
    let mut seen = survivors
        .iter()
        .fold(range.epoch, |seen, (_, survivor)| seen.max(reached(survivor)));
    // The survivor keeps more than it is told if its log goes beyond what was seen. It may go beyond what the map has of this range, and still lack
    // the split by which another got its keys: only one that took them back later has larger bounds than those.
    seen.bounds = seen.bounds.max(given_away);
    let survivor = Replica {
        id: best.replica,
        store: *store,
        role: Role::Voter,
    };
    Verdict::Recover(Box::new(Recovery {
        survivor,
        last: best.last,
        lost: lost.iter().copied().collect(),
        span,
        seen,
    }))
}

/// Whether it is being brought back already. A command that is given again, because the first was interrupted, begins with the others.
fn begun(range: &Descriptor, lost: &BTreeSet<StoreId>, view: &View<'_>) -> Option<Verdict> {
    let operator = view.state.operators.on_range(range.id)?;
    let (store, _) = chosen(operator).filter(|(store, _)| !lost.contains(store))?;
    Some(Verdict::Wait(format!(
        "operator {} is bringing it back on store {store}",
        operator.id
    )))
}

/// Whether a replica that is left has not applied the split by which the range came to be, and so has all that it began with. That comes back
/// as part of the replica's range, unless it has begun anew before, empty.
fn within(range: &Descriptor, lost: &BTreeSet<StoreId>, view: &View<'_>) -> Option<Verdict> {
    let has_it = |report: &&ReplicaReport| {
        let held = &report.descriptor;
        let parent = view.state.map.get(held.id).filter(|parent| parent.id != range.id);
        let is_member = parent.is_some_and(|parent| parent.replica(report.replica).is_some());
        let is_older = !held.replicas.is_empty() && held.epoch.bounds < range.epoch.bounds;
        is_member && is_older && held.span.contains(range.span.start())
    };
    let mut left = view.reports.stores().filter(|(store, _)| !lost.contains(store));
    let (store, parent) = left.find_map(|(store, report)| {
        let parent = report.replicas.values().find(has_it)?;
        Some((store, parent.descriptor.id))
    })?;
    Some(Verdict::Wait(format!(
        "range {parent} was not split yet on store {store}, and has its keys there: bring that range back first, or name the store as lost too"
    )))
}

fn wait_for(store: StoreId) -> Verdict {
    Verdict::Wait(format!(
        "store {store} holds a replica and does not answer: start it, or name it as lost too"
    ))
}

/// Whether the map alone says that there is a majority elsewhere.
fn majority(range: &Descriptor, lost: &BTreeSet<StoreId>) -> Option<Verdict> {
    let (voters, left) = count(range, lost);
    (2 * left > voters)
        .then(|| Verdict::Unharmed("a majority of its replicas is not on these stores".to_owned()))
}

/// Whether every configuration that a survivor knows has a majority without the lost stores.
fn has_majority(survivor: &Survivor, lost: &BTreeSet<StoreId>) -> bool {
    let store_of: BTreeMap<ReplicaId, StoreId> = survivor.members.iter().copied().collect();
    let is_left = |id: &&ReplicaId| store_of.get(id).is_some_and(|store| !lost.contains(store));
    survivor
        .configs
        .iter()
        .all(|config| 2 * config.iter().filter(is_left).count() > config.len())
}

/// How far a survivor has got: its membership may have changed with any entry of its log.
fn reached(survivor: &Survivor) -> Epoch {
    survivor.descriptor.epoch.max(Epoch {
        bounds: 0,
        membership: survivor.last.index,
    })
}

/// What of a survivor's span it keeps: what begins as a range of its own in the map, and lives, is that range's. What was
/// split off unseen by the survivor, and is wholly lost, comes back with it. So does what it is about to take over: its log may have a merge
/// that it has not applied yet, and its store deletes what it does not keep. With it the bounds of the range that has what comes next, if that was
/// the survivor's; else 0.
fn kept(
    range: &Descriptor,
    survivor: &Survivor,
    survivors: &[(StoreId, Survivor)],
    lost: &BTreeSet<StoreId>,
    view: &View<'_>,
) -> Option<(Span, u64)> {
    let held = &survivor.descriptor.span;
    // Replicas on a store never overlap: where one still has all of the range, it has not applied the split, and there is nothing of the part.
    let has_whole = |store: StoreId, part: &Descriptor| {
        survivors
            .iter()
            .any(|(at, has)| *at == store && has.descriptor.span.contains(part.span.start()))
    };
    let is_lost = |other: &Descriptor| {
        let has_none = |store: StoreId| lost.contains(&store) || has_whole(store, other);
        other.epoch.bounds > survivor.descriptor.epoch.bounds
            && other.replicas.iter().all(|replica| has_none(replica.store))
            && view
                .reports
                .replicas_of(other.id)
                .all(|(store, _)| has_none(store))
    };
    let holder = view.state.map.at(held.start());
    if holder.is_some_and(|holder| holder.id != range.id && !is_lost(holder)) {
        return None;
    }
    let mut inside = view
        .state
        .map
        .iter_from(held.start())
        .take_while(|other| held.contains(other.span.start()));
    let next = inside.find(|other| other.id != range.id && !is_lost(other));
    let known = view.state.map.effective_span(range);
    let whole = if known.covers(held) { &known } else { held };
    let end = next.map_or_else(|| whole.end().clone(), |next| next.span.start().clone());
    let given_away = next.map_or(0, |next| next.epoch.bounds);
    Some((Span::new(held.start().clone(), end).ok()?, given_away))
}

/// What the lost leader said of a survivor when it was last heard of.
fn behind(range: &Descriptor, survivor: ReplicaId, lost: &BTreeSet<StoreId>, view: &View<'_>) -> Option<u64> {
    let leading = view
        .reports
        .replicas_of(range.id)
        .filter(|(store, _)| lost.contains(store))
        .filter_map(|(_, report)| Some((report.term, report.leading.as_ref()?)))
        .max_by_key(|(term, _)| *term);
    let peers = &leading?.1.peers;
    peers.iter().find(|peer| peer.replica == survivor)?.lag_entries
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::key::Key;

    use super::*;
    use crate::fsm::command::Command;
    use crate::operator::{Action, Kind, Refusal, Status};
    use crate::tests::mock_cluster::World;

    /// Five stores, one range on the first three, led by the first.
    fn five() -> World {
        let mut world = World::new(&["a", "b", "c", "d", "e"]);
        world.replicate(&[2, 3]);
        world.heartbeats();
        world
    }

    fn lost(stores: &[u64]) -> BTreeSet<StoreId> {
        stores.iter().copied().map(StoreId).collect()
    }

    /// Stores fall silent, and so long ago that they are down.
    fn lose(world: &mut World, stores: &[u64]) {
        for store in stores {
            world.stores.sleep(StoreId(*store));
        }
        for _ in 0..=world.state.settings.store_down_after_ms / 1_000 {
            world.heartbeats();
        }
    }

    /// What the replica on a store says, whose log ends there.
    fn survivor(world: &World, store: u64, term: u64, index: u64) -> Survivor {
        let range = world.state.map.get(RangeId(1)).unwrap();
        let replica = range.replica_on(StoreId(store)).unwrap();
        Survivor {
            replica: replica.id,
            descriptor: range.clone(),
            last: LogEnd { term, index },
            configs: vec![range.voters().map(|voter| voter.id).collect()],
            members: range
                .replicas
                .iter()
                .map(|member| (member.id, member.store))
                .collect(),
            has_majority: false,
        }
    }

    fn surveys(said: &[(u64, Option<Survivor>)]) -> Surveys {
        said.iter()
            .map(|(store, survivor)| (StoreId(*store), survivor.clone().into_iter().collect()))
            .collect()
    }

    fn verdict(world: &World, gone: &[u64], surveys: &Surveys) -> Verdict {
        let found = assess(&[RangeId(1)], &lost(gone), surveys, &world.view());
        found.into_iter().next().unwrap().verdict
    }

    #[test]
    fn stores_must_be_named_known_and_down() {
        let mut world = five();
        for (gone, word) in [(&[][..], "name"), (&[9], "no store"), (&[1], "is up")] {
            let refused = check_lost(&lost(gone), &world.view()).unwrap_err();
            assert!(refused.contains(word), "{refused}");
        }
        world.stores.sleep(StoreId(2));
        for _ in 0..6 {
            world.heartbeats();
        }
        assert_eq!(world.view().health(StoreId(2)), Health::Suspect);
        let refused = check_lost(&lost(&[2]), &world.view()).unwrap_err();
        assert!(refused.contains("may be back"), "{refused}");
        lose(&mut world, &[3]);
        assert_eq!(check_lost(&lost(&[2, 3]), &world.view()), Ok(()));
    }

    #[test]
    fn a_range_with_a_majority_left_is_left_alone() {
        let mut world = five();
        lose(&mut world, &[3]);
        assert_eq!(harmed(&lost(&[3]), &world.view()), []);
        let said = surveys(&[
            (1, Some(survivor(&world, 1, 2, 9))),
            (2, Some(survivor(&world, 2, 2, 9))),
        ]);
        assert!(matches!(verdict(&world, &[3], &said), Verdict::Unharmed(_)));
        // Nor when the map is wrong, and a survivor knows of a newer membership.
        lose(&mut world, &[2]);
        assert_eq!(harmed(&lost(&[2, 3]), &world.view()), [RangeId(1)]);
        let mut newer = survivor(&world, 1, 2, 9);
        newer.configs = vec![vec![newer.replica, ReplicaId(70), ReplicaId(71)]];
        newer
            .members
            .extend([(ReplicaId(70), StoreId(4)), (ReplicaId(71), StoreId(2))]);
        let said = surveys(&[(1, Some(newer)), (4, None), (5, None)]);
        assert!(matches!(verdict(&world, &[2, 3], &said), Verdict::Unharmed(_)));
    }

    #[test]
    fn one_that_is_away_and_not_given_up_is_waited_for() {
        let mut world = five();
        lose(&mut world, &[2, 3]);
        // Nobody says that store 3 is lost.
        let said = surveys(&[(1, Some(survivor(&world, 1, 2, 9)))]);
        assert!(matches!(verdict(&world, &[2], &said), Verdict::Unharmed(_)));
        // Of five, two are left, and one of those does not answer.
        let mut world = five();
        world.replicate(&[4, 5]);
        lose(&mut world, &[1, 2, 3]);
        let said = surveys(&[(4, Some(survivor(&world, 4, 2, 9)))]);
        assert!(matches!(verdict(&world, &[1, 2, 3], &said), Verdict::Wait(_)));
    }

    #[test]
    fn the_newest_log_is_chosen_and_one_group_is_made() {
        let mut world = five();
        world.replicate(&[4, 5]);
        lose(&mut world, &[1, 2, 3]);
        let (shorter, longer) = (survivor(&world, 4, 7, 3), survivor(&world, 5, 6, 90));
        let said = surveys(&[(4, Some(shorter)), (5, Some(longer))]);
        let Verdict::Recover(recovery) = verdict(&world, &[1, 2, 3], &said) else {
            panic!("it can be recovered");
        };
        assert_eq!(
            recovery.survivor.store,
            StoreId(4),
            "the later term, as in an election"
        );
        let before = world.state.map.get(RangeId(1)).unwrap().clone();
        let id = world.start(1, Kind::Recover(recovery)).unwrap();
        world.run();
        assert_eq!(world.operator(id).status, Status::Done);
        let after = world.state.map.get(RangeId(1)).unwrap();
        assert_eq!(after.replicas.len(), 1);
        assert_eq!(after.epoch.generation(), before.epoch.generation() + 1);
        assert!(before.replica(after.replicas[0].id).is_none(), "under a new name");
    }

    #[test]
    fn while_one_survivor_is_chosen_no_other_is() {
        let mut world = five();
        world.replicate(&[4, 5]);
        lose(&mut world, &[1, 2, 3]);
        let said = surveys(&[
            (4, Some(survivor(&world, 4, 7, 9))),
            (5, Some(survivor(&world, 5, 7, 9))),
        ]);
        let choose = |world: &World, gone: &[u64], said: &Surveys| match verdict(world, gone, said) {
            Verdict::Recover(recovery) => Kind::Recover(recovery),
            other => panic!("{other:?}"),
        };
        let only_five = surveys(&[(4, None), (5, Some(survivor(&world, 5, 7, 9)))]);
        let other = choose(&world, &[1, 2, 3], &only_five);
        let first = world.start(1, choose(&world, &[1, 2, 3], &said)).unwrap();
        // Its step may have been carried out, and the word of it lost.
        assert_eq!(world.start(1, other), Err(Refusal::RangeBusy(RangeId(1), first)));
        // The same command again has only the others begin.
        let again = verdict(&world, &[1, 2, 3], &said);
        assert!(matches!(again, Verdict::Wait(_)), "{again:?}");
        // Only once the chosen one's store is given up too, and in a later generation.
        lose(&mut world, &[4]);
        let second = world.start(1, choose(&world, &[1, 2, 3, 4], &only_five)).unwrap();
        assert!(matches!(world.operator(first).status, Status::Cancelled(_)));
        let epoch = |id| match &world.operator(id).steps[0] {
            Action::Recover { order, .. } => order.epoch,
            other => panic!("{other:?}"),
        };
        assert!(epoch(second).generation() > epoch(first).generation());
        assert!(epoch(second).bounds > epoch(first).bounds);
    }

    #[test]
    fn what_was_under_way_gives_way() {
        let mut world = five();
        let moving = world
            .start(
                1,
                Kind::MoveReplica {
                    from: StoreId(3),
                    to: StoreId(4),
                },
            )
            .unwrap();
        lose(&mut world, &[2, 3]);
        let said = surveys(&[(1, Some(survivor(&world, 1, 2, 9))), (4, None)]);
        let Verdict::Recover(recovery) = verdict(&world, &[2, 3], &said) else {
            panic!("it can be recovered");
        };
        world.start(1, Kind::Recover(recovery)).unwrap();
        assert!(matches!(world.operator(moving).status, Status::Cancelled(_)));
    }

    #[test]
    fn what_became_a_range_of_its_own_and_lives_is_not_taken_back() {
        let mut world = five();
        lose(&mut world, &[2, 3]);
        let mut old = survivor(&world, 1, 2, 9);
        // The lost two split the range unseen by the survivor; the right part moved on to stores that live, or died with them.
        let split = |world: &mut World, stores: [u64; 3]| {
            world.apply(Command::AllocateIds { count: 10 });
            let first = world.state.next.range_or_replica - 10;
            let (left, right) = Span::everything().split_at(&Key::new("m").unwrap()).unwrap();
            let mut parent = world.state.map.get(RangeId(1)).unwrap().clone();
            (parent.span, parent.epoch.bounds) = (left, parent.epoch.bounds + 1);
            let replicas = stores.iter().zip(first + 1..).map(|(store, id)| Replica {
                id: ReplicaId(id),
                store: StoreId(*store),
                role: Role::Voter,
            });
            let born = Descriptor {
                id: RangeId(first),
                span: right,
                epoch: Epoch {
                    bounds: parent.epoch.bounds,
                    membership: 5,
                },
                replicas: replicas.collect(),
            };
            world.apply(Command::Observe(vec![parent, born]));
        };
        old.descriptor = world.state.map.get(RangeId(1)).unwrap().clone();
        // On the store that was away there is nothing of the part, whatever its members are.
        for (stores, kept) in [([3, 4, 5], "m"), ([2, 3, 2], ""), ([1, 2, 3], "")] {
            let mut world = five();
            lose(&mut world, &[2, 3]);
            split(&mut world, stores);
            let said = surveys(&[(1, Some(old.clone())), (4, None), (5, None)]);
            let Verdict::Recover(recovery) = verdict(&world, &[2, 3], &said) else {
                panic!("it can be recovered");
            };
            assert_eq!(&recovery.span.end()[..], kept.as_bytes());
            world.start(1, Kind::Recover(recovery)).unwrap();
            world.run();
            let range = world.state.map.get(RangeId(1)).unwrap();
            assert_eq!(&range.span.end()[..], kept.as_bytes(), "the map follows");
            assert_eq!(world.state.map.holes(), []);
        }
    }

    #[test]
    fn a_part_that_lives_is_not_taken_back_by_a_log_with_an_earlier_split_alone() {
        let mut world = five();
        lose(&mut world, &[2, 3]);
        let said = surveys(&[(1, Some(survivor(&world, 1, 2, 9))), (4, None), (5, None)]);
        // The range was split twice. All that was heard of that is the second part, which has moved on.
        world.apply(Command::AllocateIds { count: 10 });
        let first = world.state.next.range_or_replica - 10;
        let before = world.state.map.get(RangeId(1)).unwrap().epoch.bounds;
        let replicas = [3, 4, 5].map(|store| Replica {
            id: ReplicaId(first + store),
            store: StoreId(store),
            role: Role::Voter,
        });
        let part = Descriptor {
            id: RangeId(first),
            span: Span::new("f", "m").unwrap(),
            epoch: Epoch {
                bounds: before + 2,
                membership: 5,
            },
            replicas: replicas.to_vec(),
        };
        world.apply(Command::Observe(vec![part]));
        let Verdict::Recover(recovery) = verdict(&world, &[2, 3], &said) else {
            panic!("it can be recovered");
        };
        assert_eq!(&recovery.span.end()[..], b"f");
        // With the first split alone the survivor's log ends under smaller bounds, and it obeys.
        assert_eq!(recovery.seen.bounds, before + 2);
    }

    #[test]
    fn nothing_is_made_of_nothing() {
        let mut world = five();
        lose(&mut world, &[1, 2, 3]);
        assert_eq!(
            verdict(&world, &[1, 2, 3], &surveys(&[(4, None), (5, None)])),
            Verdict::Gone
        );
    }

    #[test]
    fn a_range_of_which_nothing_is_left_begins_anew_when_that_is_asked_for() {
        let mut world = five();
        lose(&mut world, &[1, 2, 3]);
        let gone = lost(&[1, 2, 3]);
        let said = surveys(&[(4, None), (5, None)]);
        let mut findings = assess(&[RangeId(1)], &gone, &said, &world.view());
        begin_anew(&mut findings, &gone, &world.view());
        let Verdict::Recover(recovery) = findings.remove(0).verdict else {
            panic!("it can begin anew");
        };
        assert_eq!(
            (recovery.survivor.id, recovery.survivor.store),
            (ReplicaId::NONE, StoreId(4))
        );
        assert_eq!(recovery.span, Span::everything());
        let id = world.start(1, Kind::Recover(recovery)).unwrap();
        world.run();
        assert_eq!(world.operator(id).status, Status::Done);
        let range = world.state.map.get(RangeId(1)).unwrap();
        assert_eq!((range.replicas.len(), range.epoch.generation()), (1, 1));
    }

    #[test]
    fn what_a_survivor_has_yet_to_take_over_is_kept() {
        let mut world = five();
        let at = Some(Key::new("m").unwrap());
        world.start(1, Kind::Split { at }).unwrap();
        world.run();
        // Its log ends with the merge that follows.
        let before = survivor(&world, 1, 2, 9);
        assert_eq!(&before.descriptor.span.end()[..], b"m");
        let right = world.state.map.iter().last().unwrap().id;
        world.start(right.0, Kind::Merge { into: RangeId(1) }).unwrap();
        world.run();
        lose(&mut world, &[2, 3]);
        let said = surveys(&[(1, Some(before)), (4, None), (5, None)]);
        let Verdict::Recover(recovery) = verdict(&world, &[2, 3], &said) else {
            panic!("it can be recovered");
        };
        assert_eq!(recovery.span, Span::everything());
    }

    #[test]
    fn what_a_survivor_has_not_split_off_yet_does_not_begin_anew() {
        let mut world = five();
        let (left, store) = (RangeId(1), StoreId(1));
        let replica = world.state.map.get(left).unwrap().replica_on(store).unwrap().id;
        let unsplit = ReplicaReport {
            leading: None,
            ..world.stores.report(replica, left)
        };
        let at = Some(Key::new("m").unwrap());
        world.start(left.0, Kind::Split { at }).unwrap();
        world.run();
        let right = world.state.map.iter().last().unwrap().id;
        // The first store had yet to apply the split when the two others were lost.
        let held = world.stores.holds.get_mut(&store).unwrap();
        held.retain(|_, range| *range == left);
        world.stores.behind.insert(store, vec![unsplit]);
        lose(&mut world, &[2, 3]);
        let judged = |gone: &[u64]| {
            let (gone, said) = (lost(gone), surveys(&[(1, None), (4, None), (5, None)]));
            let mut found = assess(&[right], &gone, &said, &world.view());
            begin_anew(&mut found, &gone, &world.view());
            found.remove(0).verdict
        };
        let kept = judged(&[2, 3]);
        assert!(matches!(kept, Verdict::Wait(_)), "{kept:?}");
        let given_up = judged(&[1, 2, 3]);
        assert!(matches!(given_up, Verdict::Recover(_)), "{given_up:?}");
    }

    /// Its replica is gone by then, and the operator can't be cancelled.
    #[test]
    fn a_range_that_comes_back_as_part_of_its_neighbour_is_not_waited_for() {
        let mut world = five();
        let at = Some(Key::new("m").unwrap());
        world.start(1, Kind::Split { at }).unwrap();
        world.run();
        lose(&mut world, &[2, 3]);
        let right = world.state.map.iter().last().unwrap().clone();
        let recovery = Recovery {
            survivor: *right.replica_on(StoreId(1)).unwrap(),
            last: LogEnd::default(),
            lost: vec![StoreId(2), StoreId(3)],
            span: right.span.clone(),
            seen: right.epoch,
        };
        let id = world
            .start(right.id.0, Kind::Recover(Box::new(recovery)))
            .unwrap();
        let mut left = world.state.map.get(RangeId(1)).unwrap().clone();
        left.span = Span::everything();
        left.epoch = left.epoch.after_loss();
        world.apply(Command::Observe(vec![left]));
        world.tick();
        assert_eq!(world.operator(id).status, Status::Done);
    }
}
