//! Replicas that move for room and for zones, on a cluster whose stores obey at once.

use std::collections::{BTreeSet, HashSet};

use holdfast_common::types::ids::StoreId;

use super::convergence::{cluster, leaders, replicas, settle};
use crate::operator::Kind;
use crate::schedule::{Balance, BalanceLeaders, Idea, Scheduler};
use crate::tests::mock_cluster::World;

/// What every range of these tests holds; each store has a disk of 1000 GiB.
const SIZE: u64 = 10 << 30;

/// Twenty-four ranges at rest on four stores.
fn filled(zones: &[&str], more: &[&str]) -> World {
    let mut world = cluster(zones, 24, more);
    fill(&mut world, SIZE);
    settle(&mut world, &Balance);
    world
}

/// Every range holds so many bytes from now on.
fn fill(world: &mut World, size_bytes: u64) {
    for truth in world.stores.ranges.values_mut() {
        truth.size_bytes = size_bytes;
    }
    world.heartbeats();
}

/// Lets other things take the disk of a store that holds `held` replicas, but for `free` bytes.
fn take_room(world: &mut World, store: u64, held: u64, free: u64) {
    world.stores.room.insert(StoreId(store), held * SIZE + free);
    world.heartbeats();
}

#[test]
fn a_store_that_runs_out_of_room_gives_to_others_and_then_all_is_still() {
    let mut world = filled(&["a", "a", "a"], &["a"]);
    assert_eq!(replicas(&world), [18, 18, 18, 18]);
    take_room(&mut world, 4, 18, 30 << 30);
    settle(&mut world, &Balance);
    assert_eq!(replicas(&world)[3], 16, "a twentieth is free again");
    assert_eq!(settle(&mut world, &Balance), 0, "nothing comes back");
}

#[test]
fn a_full_store_gives_first_what_it_leads_and_is_given_no_leadership() {
    let mut world = filled(&["a", "a", "a"], &["a"]);
    settle(&mut world, &BalanceLeaders);
    let led = leaders(&world)[3];
    assert!(led >= 5, "{led}");
    take_room(&mut world, 4, 18, 0);
    let mut ideas = Balance.propose(&world.view());
    ideas.retain(|idea| matches!(idea.change, Some(Kind::MoveReplica { from: StoreId(4), .. })));
    assert_eq!(ideas.len(), 5, "a twentieth of the disk");
    for idea in ideas {
        let leader = world.view().leader(idea.range).unwrap().store;
        assert_eq!(leader, StoreId(4), "{idea:?}");
        world.start(idea.range.0, idea.change.unwrap()).unwrap();
    }
    world.run();
    take_room(&mut world, 4, 13, 0);
    assert_eq!(leaders(&world)[3], led - 5);
    settle(&mut world, &BalanceLeaders);
    assert_eq!(leaders(&world)[3], led - 5);
}

#[test]
fn zones_come_before_room() {
    let mut world = filled(&["a", "b", "c"], &["a"]);
    assert_eq!(replicas(&world), [12, 24, 24, 12]);
    take_room(&mut world, 3, 24, 0);
    assert_eq!(Balance.propose(&world.view()), []);
}

#[test]
fn a_store_that_is_alone_in_its_zone_keeps_a_quarter_of_its_room() {
    let mut world = cluster(&["a", "a", "b"], 24, &["a", "b", "b", "c"]);
    fill(&mut world, 4 * SIZE);
    settle(&mut world, &Balance);
    assert_eq!(replicas(&world)[6], 18, "720 GiB of 1000");
    assert_eq!(settle(&mut world, &Balance), 0);
}

#[test]
fn a_small_disk_holds_as_much_as_the_others_while_all_have_room() {
    let mut world = cluster(&["a", "a", "a"], 24, &["a"]);
    world.stores.room.insert(StoreId(4), 200 << 30);
    fill(&mut world, 1 << 30);
    settle(&mut world, &Balance);
    assert_eq!(replicas(&world), [18, 18, 18, 18]);
    assert_eq!(settle(&mut world, &Balance), 0);
    // They grow: now the small disk is nearly full, and the others are not.
    fill(&mut world, 9 << 30);
    settle(&mut world, &Balance);
    assert_eq!(replicas(&world)[3], 16, "a twentieth is free again");
    assert_eq!(settle(&mut world, &Balance), 0, "nothing comes back");
}

#[test]
fn bytes_are_levelled_while_zones_are_parted() {
    let world = cluster(&["a", "a", "a"], 40, &["b", "a"]);
    let ideas = Balance.propose(&world.view());
    let given = |store: u64| {
        let goes_there = |kind: &Kind| matches!(kind, Kind::MoveReplica { to, .. } if to.0 == store);
        let changes = ideas.iter().filter_map(|idea| idea.change.as_ref());
        changes.filter(|kind| goes_there(kind)).count()
    };
    assert_eq!((given(4), given(5)), (8, 8));
}

#[test]
fn replicas_that_share_a_zone_part_once_there_are_others_and_then_all_is_still() {
    let cases: [(&[&str], usize); 4] = [
        (&["b", "c"], 3),
        (&["b"], 2),
        (&["b", "b"], 2),
        (&["b", "c", "c", "a"], 3),
    ];
    for (more, zones) in cases {
        let mut world = cluster(&["a", "a", "a"], 12, more);
        settle(&mut world, &Balance);
        for range in world.state.map.iter() {
            let stores = range.voters().map(|voter| &world.state.stores[&voter.store]);
            let taken: BTreeSet<&String> = stores.map(|store| &store.labels["zone"]).collect();
            assert_eq!(
                (range.replicas.len(), taken.len()),
                (3, zones),
                "{more:?}: {range:?}"
            );
        }
        assert_eq!(settle(&mut world, &Balance), 0, "{more:?}");
    }
}

#[test]
fn a_store_without_room_gives_to_one_in_doubt_where_no_other_can_take_anything() {
    let mut world = filled(&["a", "a", "a"], &["a"]);
    take_room(&mut world, 4, 18, 0);
    let takers = |doubted: &[u64]| -> Vec<StoreId> {
        let doubted = doubted.iter().copied().map(StoreId).collect();
        let ideas = Balance.propose(&world.view().with_doubts(doubted));
        let taker = |idea: &Idea| match idea.change {
            Some(Kind::MoveReplica { from: StoreId(4), to }) => Some(to),
            _ => None,
        };
        ideas.iter().filter_map(taker).collect()
    };
    assert_eq!(takers(&[1, 2]), [StoreId(3); 5]);
    assert_eq!(takers(&[1, 2, 3]).len(), 5);
}

#[test]
fn a_store_that_was_waited_for_in_vain_is_left_out_of_the_balance() {
    let world = cluster(&["a", "a", "a"], 12, &["a"]);
    let view = world.view();
    assert_eq!(Balance.propose(&view).len(), 9, "it is empty");
    let wary = view.with_doubts(HashSet::from([StoreId(4)]));
    assert_eq!(Balance.propose(&wary), []);
}
