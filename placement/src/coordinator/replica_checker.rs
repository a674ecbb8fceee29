//! What is put right without a plan: small, stateless repairs of what crashes and lost messages leave behind. Pure.
//!
//! - A replica that is in no configuration of its range any more, and in no plan, is destroyed. So is one whose range was
//!   merged away, unless another of its store ends where it begins and may still have to take it over.
//! - A replica of a group that was given up, its range having been brought back from another survivor, is destroyed at
//!   once, even if it leads.
//! - A member of a range that does not exist on its store (its split came by snapshot, its store missed the step that
//!   creates it) is created, empty.
//! - A joint configuration whose change has no operator any more is completed.
//!
//! Each is told again with every heartbeat until the reports show it done.
//!
//! The map itself may lack a range of which somebody has told, when that was no news: see [`overlooked`].

use std::collections::{BTreeMap, BTreeSet, HashMap};

use holdfast_common::proto::placement::{ReplicaReport, Step, VoterChange};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::range::{Descriptor, Role};

use crate::cluster::reports::StoreReport;
use crate::cluster::view::{Health, Millis, View};
use crate::operator::step::{change_voters, voters};

/// Time that something must look wrong before it is put right: reports of different stores are not of one moment.
const GRACE_MS: Millis = 5_000;

/// Most corrections told to one store at a time.
const MAX_PER_STORE: usize = 256;

/// Finds what is to be put right, and remembers since when it looked wrong.
#[derive(Debug, Default)]
pub struct Corrections {
    since: HashMap<Wrong, Millis>,
    due: BTreeMap<StoreId, Vec<Step>>,
}

/// Something that looks wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Wrong {
    Orphan(ReplicaId),
    Missing(ReplicaId),
    Joint(RangeId, u64),
}

impl Corrections {
    /// Looks at everything anew.
    pub fn review(&mut self, view: &View<'_>) {
        let mut found = Vec::new();
        for (store, report) in view.reports.stores() {
            let orphans = report
                .replicas
                .values()
                .filter(|replica| is_orphan(replica, report, view));
            found.extend(orphans.map(|orphan| (Wrong::Orphan(orphan.replica), store, destroy(orphan, view))));
        }
        for range in view.state.map.iter() {
            found.extend(missing(range, view));
            found.extend(half_done(range, view));
        }
        let before = std::mem::take(&mut self.since);
        self.due.clear();
        for (wrong, store, step) in found {
            let since = before.get(&wrong).copied().unwrap_or(view.now);
            self.since.insert(wrong, since);
            let due = self.due.entry(store).or_default();
            let is_urgent = matches!(step, Step::Fence { .. });
            if (is_urgent || view.now.saturating_sub(since) >= GRACE_MS) && due.len() < MAX_PER_STORE {
                due.push(step);
            }
        }
    }

    /// What to tell a store, beside [`fences`].
    pub fn due(&self, store: StoreId) -> &[Step] {
        self.due.get(&store).map_or(&[], Vec::as_slice)
    }
}

/// What the answer to a heartbeat orders at once for the replicas that it told of: the end of those whose group was given up. Others of the
/// group may be back, too, and elect a leader before the next heartbeat comes.
pub fn fences(told: &[ReplicaReport], view: &View<'_>) -> Vec<Step> {
    let is_member = |report: &ReplicaReport| {
        let range = view.state.map.get(report.descriptor.id);
        range.is_some_and(|range| range.replica(report.replica).is_some())
    };
    let given_up = told
        .iter()
        .filter(|report| is_given_up(report, view) && !is_member(report));
    let fenced = given_up.filter(|report| view.state.is_out_of_plans(report.replica));
    fenced.map(|report| destroy(report, view)).collect()
}

/// Replicas whose last reports were no news when they came, and are by now: a range that is brought back from a replica which had missed a
/// merge has less than it had, and whoever has the rest said so long ago. Looked for only where nobody is known to hold some keys.
pub fn overlooked(view: &View<'_>) -> BTreeSet<(StoreId, ReplicaId)> {
    let map = &view.state.map;
    if map.is_empty() || map.holes().is_empty() {
        return BTreeSet::new();
    }
    let stores = view.reports.stores();
    let there = stores.filter(|(store, _)| view.health(*store) != Health::Down);
    let is_news = |report: &&ReplicaReport| {
        view.state.next.minted(&report.descriptor) && map.would_learn(&report.descriptor)
    };
    let news = there.flat_map(|(store, report)| {
        let news = report.replicas.values().filter(is_news);
        news.map(move |report| (store, report.replica))
    });
    news.collect()
}

/// Whether a replica belongs nowhere: its range went on without it, and no plan can make it a member. Ids are never
/// reused, so what was a member once and is none now never will be; what never was can only become one by a plan.
fn is_orphan(report: &ReplicaReport, store: &StoreReport, view: &View<'_>) -> bool {
    let Some(range) = view.state.map.get(report.descriptor.id) else {
        return was_merged_away(report, store, view);
    };
    range.replica(report.replica).is_none()
        && range.epoch.membership > report.descriptor.epoch.membership
        && view.state.is_out_of_plans(report.replica)
}

/// Whether a range that the map does not have any more is one whose keys belong to another now: bounds versions grow along
/// the life of a key, so whoever holds its first key under a larger one came later. A neighbour on the store may still have to
/// take it over, unless its own bounds are as large as those: what comes of a merge has larger bounds than both had before.
fn was_merged_away(report: &ReplicaReport, store: &StoreReport, view: &View<'_>) -> bool {
    let dead = &report.descriptor;
    if !view.state.is_out_of_plans(report.replica) {
        return false;
    }
    if dead.voters().next().is_none() {
        // It waits for a first snapshot that nobody will send: only for ranges of the map are replicas created.
        return true;
    }
    let (start, version) = (dead.span.start(), dead.epoch.bounds);
    let holder = view.state.map.at(start);
    let mut others = store.replicas.values();
    let Some(holder) = holder.filter(|holder| holder.epoch.bounds > version) else {
        return false;
    };
    !others.any(|other| {
        let left = &other.descriptor;
        !start.is_empty() && left.span.end() == start && left.epoch.bounds < holder.epoch.bounds
    })
}

/// A member of a group that was given up may still lead it, and must not for a moment longer.
fn is_given_up(report: &ReplicaReport, view: &View<'_>) -> bool {
    let range = view.state.map.get(report.descriptor.id);
    let generation = report.descriptor.epoch.generation();
    !report.descriptor.replicas.is_empty() && range.is_some_and(|range| range.epoch.generation() > generation)
}

fn destroy(orphan: &ReplicaReport, view: &View<'_>) -> Step {
    if is_given_up(orphan, view) {
        return Step::Fence {
            range: orphan.descriptor.id,
            replica: orphan.replica,
        };
    }
    Step::DestroyReplica {
        range: orphan.descriptor.id,
        replica: orphan.replica,
    }
}

fn missing<'a>(
    range: &'a Descriptor,
    view: &'a View<'_>,
) -> impl Iterator<Item = (Wrong, StoreId, Step)> + 'a {
    let absent = range
        .replicas
        .iter()
        .filter(|replica| view.reports.lacks(replica.store, replica.id));
    let wanted = absent.filter(|replica| {
        view.health(replica.store) == Health::Up
            && view.state.is_out_of_plans(replica.id)
            && replica.role != Role::Outgoing
    });
    wanted.map(|replica| {
        let step = Step::CreateReplica {
            range: range.id,
            replica: replica.id,
        };
        (Wrong::Missing(replica.id), replica.store, step)
    })
}

fn half_done(range: &Descriptor, view: &View<'_>) -> Option<(Wrong, StoreId, Step)> {
    if !range.is_joint() || view.is_busy(range.id) {
        return None;
    }
    let leaving = range
        .replicas
        .iter()
        .filter(|replica| replica.role == Role::Outgoing)
        .map(|replica| replica.id);
    let complete = VoterChange {
        from: voters(range),
        promote: Vec::new(),
        remove: leaving.collect(),
    };
    let (store, step) = change_voters(range.id, &complete, view)?;
    Some((Wrong::Joint(range.id, range.epoch.membership), store, step))
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::OperatorId;
    use holdfast_common::types::key::Key;

    use super::*;
    use crate::fsm::command::Command;
    use crate::operator::{Kind, Status};
    use crate::tests::mock_cluster::World;

    fn three() -> World {
        let mut world = World::new(&["a", "b", "c", "d"]);
        world.replicate(&[2, 3]);
        world
    }

    /// What is due to a store once the grace has passed.
    fn due(world: &mut World, store: u64) -> Vec<Step> {
        let mut corrections = Corrections::default();
        for _ in 0..GRACE_MS / 1_000 {
            corrections.review(&world.view());
            assert_eq!(corrections.due(StoreId(store)), [], "not at once");
            world.heartbeats();
        }
        corrections.review(&world.view());
        corrections.due(StoreId(store)).to_vec()
    }

    #[test]
    fn a_healthy_cluster_needs_none() {
        let mut world = three();
        for store in 1..=4 {
            assert_eq!(due(&mut world, store), []);
        }
    }

    #[test]
    fn what_a_cancelled_move_left_is_destroyed() {
        let mut world = three();
        let id = world
            .start(
                1,
                Kind::MoveReplica {
                    from: StoreId(2),
                    to: StoreId(4),
                },
            )
            .unwrap();
        world.tick();
        world.heartbeats();
        assert_eq!(due(&mut world, 4), [], "it is in a plan");
        world.apply(Command::End {
            id,
            status: Status::Cancelled("by hand".into()),
            now_ms: world.now,
        });
        assert_eq!(
            due(&mut world, 4),
            [Step::DestroyReplica {
                range: RangeId(1),
                replica: ReplicaId(5)
            }]
        );
    }

    #[test]
    fn a_replica_that_was_removed_while_its_store_was_away_is_destroyed() {
        let mut world = three();
        let away = world.stores.holds.remove(&StoreId(2)).unwrap();
        world.stores.change(RangeId(1), |members| {
            members.retain(|member| member.store != StoreId(2))
        });
        world.heartbeats();
        world.stores.holds.insert(StoreId(2), away);
        assert_eq!(
            due(&mut world, 2),
            [Step::DestroyReplica {
                range: RangeId(1),
                replica: ReplicaId(3)
            }]
        );
    }

    #[test]
    fn a_replica_newer_than_the_map_is_left_alone() {
        let mut world = three();
        // The leader has admitted a replica that the map has not heard of: the map lacks it, and is not newer.
        let next = world.state.next.range_or_replica;
        world.apply(Command::AllocateIds { count: 1 });
        let report = world.reports.replica(StoreId(1), ReplicaId(2)).unwrap().clone();
        let stranger = ReplicaReport {
            replica: ReplicaId(next),
            leading: None,
            ..report
        };
        let store = world.reports.store(StoreId(4)).unwrap();
        assert!(!is_orphan(&stranger, store, &world.view()));
    }

    /// What the third store is told when it lacks its replica.
    const CREATED: [Step; 1] = [Step::CreateReplica {
        range: RangeId(1),
        replica: ReplicaId(4),
    }];

    #[test]
    fn a_voter_that_its_store_never_got_is_created() {
        let mut world = three();
        world.stores.holds.get_mut(&StoreId(3)).unwrap().clear();
        world.heartbeats();
        assert_eq!(due(&mut world, 3), CREATED);
    }

    #[test]
    fn it_is_created_while_it_is_to_take_the_leadership_too() {
        let mut world = three();
        world.stores.holds.get_mut(&StoreId(3)).unwrap().clear();
        world.start(1, Kind::TransferLeader { to: StoreId(3) }).unwrap();
        world.heartbeats();
        assert_eq!(due(&mut world, 3), CREATED);
    }

    #[test]
    fn a_change_left_half_done_is_completed_by_a_leader_that_stays() {
        let mut world = three();
        world.stores.change(RangeId(1), |members| {
            members
                .iter_mut()
                .filter(|member| member.store == StoreId(1))
                .for_each(|member| member.role = Role::Outgoing);
        });
        assert!(world.state.operators.get(OperatorId(9)).is_none());
        world.heartbeats();
        // The leader is the one that leaves.
        assert_eq!(
            due(&mut world, 1),
            [Step::TransferLeader {
                range: RangeId(1),
                to: ReplicaId(3)
            }]
        );
        world.stores.truth(RangeId(1)).leader = Some(ReplicaId(3));
        world.heartbeats();
        let complete = Step::ChangeVoters {
            range: RangeId(1),
            change: VoterChange {
                from: vec![ReplicaId(2), ReplicaId(3), ReplicaId(4)],
                promote: Vec::new(),
                remove: vec![ReplicaId(2)],
            },
        };
        assert_eq!(due(&mut world, 2), [complete]);
    }

    #[test]
    fn what_is_left_of_a_range_that_was_merged_away_is_destroyed() {
        let mut world = three();
        let at = Some(Key::new("m").unwrap());
        world.start(1, Kind::Split { at }).unwrap();
        world.run();
        let (left, right) = (RangeId(1), RangeId(5));
        let of = |range: RangeId, world: &World| {
            let replicas = world.state.map.get(range).unwrap().replicas.clone();
            let on_third = replicas
                .iter()
                .find(|replica| replica.store == StoreId(3))
                .unwrap()
                .id;
            let report = world.stores.report(on_third, range);
            ReplicaReport {
                leading: None,
                ..report
            }
        };
        let before = [of(left, &world), of(right, &world)];
        world.start(5, Kind::Merge { into: left }).unwrap();
        world.run();
        assert!(world.state.map.get(right).is_none());

        // Store 3 has yet to apply the merge: its replica of the left range needs what it has of the right one.
        world.stores.behind.insert(StoreId(3), before.to_vec());
        assert_eq!(due(&mut world, 3), []);
        // Its replica of the left range has had a snapshot of the merged range instead.
        world.stores.behind.insert(StoreId(3), before[1..].to_vec());
        world.heartbeats();
        let destroy = Step::DestroyReplica {
            range: right,
            replica: before[1].replica,
        };
        assert_eq!(due(&mut world, 3), std::slice::from_ref(&destroy));

        // Or of the merged range after that was split where they had met: one that ends there, and has done with the merge.
        let at = Some(Key::new("m").unwrap());
        world.start(1, Kind::Split { at }).unwrap();
        world.run();
        let after = vec![of(left, &world), before[1].clone()];
        world.stores.behind.insert(StoreId(3), after);
        world.heartbeats();
        assert_eq!(due(&mut world, 3), [destroy]);
    }

    #[test]
    fn a_replica_created_too_late_for_its_range_is_destroyed() {
        let mut world = three();
        let at = Some(Key::new("m").unwrap());
        world.start(1, Kind::Split { at }).unwrap();
        world.run();
        let id = world
            .start(
                5,
                Kind::MoveReplica {
                    from: StoreId(2),
                    to: StoreId(4),
                },
            )
            .unwrap();
        let now_ms = world.now;
        let status = Status::Cancelled("by hand".into());
        world.apply(Command::End { id, status, now_ms });
        world.start(5, Kind::Merge { into: RangeId(1) }).unwrap();
        world.run();
        let (range, replica) = (RangeId(5), ReplicaId(9));
        world
            .stores
            .obey(StoreId(4), Step::CreateReplica { range, replica });
        world.heartbeats();
        assert_eq!(due(&mut world, 4), [Step::DestroyReplica { range, replica }]);
    }
}
