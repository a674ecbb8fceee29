//! Tests of the placement of the system range.
//!
//! Every write needs this range, the sequencer. So it gets three or five voters if there are enough
//! stores, even if user ranges have fewer. With three or more zones, it gets five only if no zone
//! needs more than two. A string such as `aab` lists the zone of each store or voter.

use holdfast_common::types::ids::StoreId;

use super::convergence::set_intent;
use crate::fsm::state::StoreIntent;
use crate::operator::{FIRST_RANGE, SYSTEM_RANGE};
use crate::schedule::precheck::plan_evacuation;
use crate::tests::mock_cluster::MockCluster;

/// Adds one store for each letter of `zones`, and lets the schedulers converge.
fn add_stores(cluster: &mut MockCluster, zones: &str) {
    for zone in zones.chars() {
        let number = cluster.state.next_ids.store;
        cluster.register(number, &zone.to_string());
        cluster.stores.running.entry(StoreId(number)).or_default();
    }
    cluster.converge();
}

/// Returns the sorted zones of the sequencer's voters, of which none may be missing, down or
/// surplus.
fn voter_zones(cluster: &MockCluster) -> String {
    let range = cluster.state.map.system().unwrap();
    assert!(cluster.view().is_fully_replicated(range));
    let stores = range
        .voters()
        .map(|voter| &cluster.state.stores[&voter.store]);
    let mut zones: Vec<_> = stores.filter_map(|store| store.zone().cloned()).collect();
    zones.sort();
    zones.concat()
}

#[test]
fn voters_depend_on_stores_and_zones_but_not_on_when_they_join() {
    for (replication_factor, zones, expected) in [
        (1, "a", "a"),
        (1, "aa", "a"),
        (1, "aaa", "aaa"),
        (2, "ab", "ab"),
        (3, "aaaa", "aaa"),
        (3, "aaaaaa", "aaaaa"),
        (3, "aaaaabb", "aaabb"),
        (3, "aaaaabc", "abc"),
        (3, "aaabbc", "aabbc"),
        (3, "aaabcd", "aabcd"),
        (5, "aaabc", "aaabc"),
        (7, "aaabbbc", "aabbc"),
    ] {
        for initial in 1..=zones.len() {
            let mut cluster = MockCluster::registered(&[]);
            cluster.state.settings.replication_factor = replication_factor;
            add_stores(&mut cluster, &zones[..initial]);
            add_stores(&mut cluster, &zones[initial..]);
            assert_eq!(voter_zones(&cluster), expected, "{zones}, {initial} first");
        }
    }
}

#[test]
fn sequencer_gets_its_third_voter_before_user_ranges() {
    let mut cluster = MockCluster::registered(&["a"; 3]);
    let voters = |cluster: &MockCluster| {
        [SYSTEM_RANGE, FIRST_RANGE].map(|id| cluster.state.map.get(id).unwrap().voters().count())
    };
    // The voters of the sequencer and of the user range, after each round of scheduling.
    for expected in [[1, 1], [2, 2], [3, 2], [3, 3]] {
        cluster.schedule();
        assert_eq!(voters(&cluster), expected);
    }
}

#[test]
fn user_ranges_do_not_wait_for_a_leaderless_sequencer() {
    let mut cluster = MockCluster::registered(&["a"; 3]);
    cluster.run();
    cluster.stores.range_mut(SYSTEM_RANGE).leader = None;
    cluster.converge();
    assert_eq!(
        cluster.state.map.get(FIRST_RANGE).unwrap().voters().count(),
        3
    );
}

#[test]
fn five_stores_can_be_decommissioned_to_three() {
    for repair in [true, false] {
        let mut cluster = MockCluster::with_sequencer(&["a"; 5]);
        cluster.state.settings.schedulers.repair = repair;
        for store in [StoreId(1), StoreId(2)] {
            let intent = StoreIntent::Decommissioning;
            let plan = plan_evacuation(&cluster.state.stores[&store], intent, &cluster.view());
            assert!(plan.problems.is_empty(), "{plan:?}");
            assert!(set_intent(&mut cluster, store.0, intent));
            cluster.converge();
            assert!(set_intent(&mut cluster, store.0, StoreIntent::Removed));
        }
        assert_eq!(voter_zones(&cluster), "aaa");
    }
}

#[test]
fn dead_voter_is_replaced_or_the_sequencer_shrinks() {
    // Five voters shrink to three if no other store can replace the dead one.
    for (stores, expected) in [(4, 3), (5, 3), (6, 5)] {
        let mut cluster = MockCluster::with_sequencer(&vec!["a"; stores]);
        let before = cluster.state.map.system().cloned().unwrap();
        cluster.stores.stop(StoreId(1));
        cluster.now += cluster.state.settings.store_down_after_ms;
        cluster.converge();
        assert_eq!(cluster.state.map.system(), Some(&before), "it may return");
        cluster.now += cluster.state.settings.store_replace_after_ms;
        cluster.converge();
        assert_eq!(voter_zones(&cluster).len(), expected);
    }
}

#[test]
fn balancing_moves_only_the_leader_and_only_for_a_preference() {
    let mut cluster = MockCluster::with_sequencer(&["a", "a", "b", "b", "c"]);
    let leader = |cluster: &MockCluster| cluster.view().leader(SYSTEM_RANGE).unwrap().store.0;
    add_stores(&mut cluster, "de");
    assert_eq!(
        (voter_zones(&cluster).as_str(), leader(&cluster)),
        ("aabbc", 1)
    );
    cluster.state.settings.leader_preference = vec!["zone=c".to_owned()];
    cluster.converge();
    assert_eq!(leader(&cluster), 5);
}
