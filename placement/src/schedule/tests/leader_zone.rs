//! Tests that leaders and the sequencer meet in one zone, with all schedulers on a mock cluster.
//!
//! A leader outside the sequencer's zone adds a round trip between zones to each write. So the
//! schedulers *gather* the leaders of written ranges on or near the sequencer's store, and *spread*
//! them again once a store is saturated.
//!
//! Range `n` starts at `n` in four digits, so the prefix `001` covers ranges 10 to 19.
//! `run_schedulers(cluster, n)` runs `n` heartbeat rounds, and returns the operators that started.

use std::collections::BTreeSet;

use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::key::Key;
use serde_json::json;

use super::convergence::leader_counts;
use super::hot::{assert_converged, key, run_schedulers};
use super::rules::set;
use crate::operator::{OperatorIntent, OperatorKind, SYSTEM_RANGE, source};
use crate::schedule::gather_leaders::MAX_GATHERED;
use crate::tests::mock_cluster::{MockCluster, intent};

/// The rate of requests per second that fully utilizes a store.
const CAPACITY: f64 = 100_000.0;

fn start_key(index: usize) -> Key {
    key(&format!("{index:04}"))
}

/// Returns an idle cluster with balanced replicas, whose leaders are spread over all zones. Store 1
/// leads the sequencer. An empty zone stands for a store without the label.
fn spread_cluster(zones: &[&str], ranges: usize) -> MockCluster {
    let mut cluster = MockCluster::with_sequencer(zones);
    cluster.state.settings.schedulers.merge = false;
    let settings = cluster.state.settings.clone();
    cluster.state.settings.max_operators = 1_000;
    cluster.state.settings.max_operators_per_store = 1_000;
    for store in cluster.state.stores.values_mut() {
        store.labels.retain(|_, zone| !zone.is_empty());
    }

    // Each round halves every range, so that hundreds of ranges need only a few.
    let mut step = ranges.next_power_of_two() / 2;
    while step > 0 {
        for index in (step..ranges).step_by(2 * step) {
            let at = start_key(index);
            let range = cluster.state.map.find(at.as_bytes()).unwrap().id;
            let split = OperatorKind::Split { at: vec![at] };
            cluster.start(range.0, split).unwrap();
        }
        cluster.run();
        step /= 2;
    }
    cluster.converge();

    // Assign the leaders to the zones in turn.
    let ranges = Vec::from_iter(cluster.state.map.iter().cloned());
    for (index, range) in ranges.iter().enumerate() {
        let mut stores = Vec::from_iter(range.voters().map(|voter| voter.store));
        stores.sort_by_key(|store| (cluster.view().zone(*store).cloned(), *store));
        let to = stores[index % 3];
        let _ = cluster.start(range.id.0, OperatorKind::TransferLeader { to });
    }
    cluster.run();
    cluster.state.settings = settings;

    let stores = cluster.state.stores.keys();
    cluster.stores.traffic.capacity = stores.map(|store| (*store, CAPACITY)).collect();
    // The mock's traffic is given as reads. This adds one write for each.
    cluster.stores.traffic.writes_per_read = 1.0;
    cluster
}

/// Writes evenly to these ranges, at `stores` times one store's capacity.
fn write(cluster: &mut MockCluster, ranges: impl IntoIterator<Item = usize>, stores: f64) {
    let keys = Vec::from_iter(ranges.into_iter().map(start_key));
    let rate = stores * CAPACITY / keys.len() as f64;
    cluster.stores.traffic.reads = keys.into_iter().map(|key| (key, rate)).collect();
}

fn leader_zone(cluster: &MockCluster, range: RangeId) -> String {
    let view = cluster.view();
    view.zone(view.leader_store(range).unwrap())
        .unwrap()
        .clone()
}

/// Returns the zones that lead a range with load, in order.
fn leader_zones(cluster: &MockCluster) -> String {
    let keys = cluster.stores.traffic.reads.keys();
    let ranges = keys.filter_map(|key| cluster.state.map.find(key.as_bytes()));
    let zones = BTreeSet::from_iter(ranges.map(|range| leader_zone(cluster, range.id)));
    zones.into_iter().collect()
}

/// Adds a placement rule that prefers leaders in `zone` for the keys with `prefix`.
fn prefer(cluster: &mut MockCluster, prefix: &str, zone: &str) {
    let spec = json!({"prefix": prefix, "leader_preference": [format!("zone={zone}")]});
    set(cluster, &format!("rule-{prefix}"), spec);
}

/// A load of 0.3 stores fits on the sequencer's store, and one of 1.3 stores saturates it.
#[test]
fn hundreds_of_leaders_gather_and_spread_only_under_load() {
    for zones in [["a", "b", "c"], [""; 3]] {
        let mut cluster = spread_cluster(&zones, 257);
        write(&mut cluster, 0..257, 0.3);
        run_schedulers(&mut cluster, 40);
        assert_eq!(leader_counts(&cluster), [257, 0, 0]);

        write(&mut cluster, 0..257, 1.3);
        run_schedulers(&mut cluster, 70);
        let counts = leader_counts(&cluster);
        assert!(counts.iter().all(|count| *count > 64), "{counts:?}");
        assert_converged(&mut cluster);

        write(&mut cluster, 0..257, 0.3);
        run_schedulers(&mut cluster, 100);
        assert_eq!(leader_counts(&cluster), [257, 0, 0]);
    }
}

/// The sequencer's zone `a` has either one store, or two (the first and the fourth).
#[test]
fn each_store_of_the_zone_gathers_up_to_the_limit() {
    let ranges = MAX_GATHERED + 30;
    for (zones, expected) in [
        (&["a", "b", "c"][..], MAX_GATHERED),
        (&["a", "b", "c", "a"][..], ranges),
    ] {
        let mut cluster = spread_cluster(zones, ranges);
        write(&mut cluster, 0..ranges, 0.3);
        run_schedulers(&mut cluster, 70);
        let counts = leader_counts(&cluster);
        assert_eq!(counts[0] + counts.get(3).unwrap_or(&0), expected);
        assert_eq!(run_schedulers(&mut cluster, 15), []);

        // A new placement leader does not know yet which ranges are written.
        cluster.reports = Default::default();
        assert_eq!(run_schedulers(&mut cluster, 15), []);
    }
}

#[test]
fn load_leaves_the_zone_only_once_the_zone_is_busy() {
    let mut cluster = spread_cluster(&["a", "b", "c", "a", "b", "c"], 48);
    write(&mut cluster, 0..48, 0.1);
    run_schedulers(&mut cluster, 30);
    assert_eq!(leader_zones(&cluster), "a");

    // All writes go to one store, which saturates. The other store of its zone is idle.
    let ranges = cluster.state.map.iter().enumerate();
    let view = cluster.view();
    let led = ranges.filter(|(_, range)| view.leader_store(range.id) == Some(StoreId(1)));
    let led = Vec::from_iter(led.map(|(index, _)| index));
    write(&mut cluster, led.clone(), 1.15);
    let started = run_schedulers(&mut cluster, 100);
    assert_ne!(started, []);
    assert_eq!(leader_zones(&cluster), "a", "{started:?}");
    assert_converged(&mut cluster);

    // This load makes both stores of the zone busy.
    write(&mut cluster, led, 1.9);
    run_schedulers(&mut cluster, 100);
    assert_eq!(leader_zones(&cluster), "abc");
    assert_converged(&mut cluster);
}

#[test]
fn sequencer_and_other_leaders_follow_the_preference_of_a_written_prefix() {
    let mut cluster = spread_cluster(&["a", "b", "c"], 30);
    prefer(&mut cluster, "001", "b");
    write(&mut cluster, 0..5, 0.1);
    run_schedulers(&mut cluster, 40);
    assert_eq!(
        leader_zone(&cluster, SYSTEM_RANGE),
        "a",
        "it is not written"
    );

    write(&mut cluster, 0..30, 0.1);
    run_schedulers(&mut cluster, 40);
    assert_eq!(leader_zone(&cluster, SYSTEM_RANGE), "b");
    assert_eq!(leader_zones(&cluster), "b");
    assert_converged(&mut cluster);
}

/// The sequencer changes zones only if that brings it to more than twice as many written ranges as
/// it leaves. Four written ranges prefer `b`. In turn 0, 8 and 10 prefer `c`.
#[test]
fn sequencer_moves_between_preferred_zones_only_for_a_clear_majority() {
    let mut cluster = spread_cluster(&["a", "b", "c"], 30);
    prefer(&mut cluster, "001", "b");
    prefer(&mut cluster, "002", "c");
    for (written, expected) in [(10..14, "b"), (10..28, "b"), (10..30, "c")] {
        let ranges = written.filter(|index| !(14..20).contains(index));
        write(&mut cluster, ranges, 0.1);
        run_schedulers(&mut cluster, 40);
        assert_eq!(leader_zone(&cluster, SYSTEM_RANGE), expected);
        assert_converged(&mut cluster);
    }
    let range = cluster.state.map.find(b"0010").unwrap().id;
    assert_eq!(leader_zone(&cluster, range), "b");
}

#[test]
fn own_preference_and_manual_transfer_of_the_sequencer_win_over_rules() {
    let obstacles: [fn(&mut MockCluster); 2] = [
        |cluster| cluster.state.settings.leader_preference = vec!["zone=c".into()],
        |cluster| {
            let transfer = OperatorKind::TransferLeader { to: StoreId(3) };
            let intent = OperatorIntent {
                source: source::ADMIN.to_owned(),
                ..intent(SYSTEM_RANGE, transfer)
            };
            cluster.start_intent(&intent).unwrap();
        },
    ];
    for obstacle in obstacles {
        let mut cluster = spread_cluster(&["a", "b", "c"], 20);
        prefer(&mut cluster, "001", "b");
        obstacle(&mut cluster);
        write(&mut cluster, 10..20, 0.1);
        run_schedulers(&mut cluster, 40);
        assert_eq!(leader_zone(&cluster, SYSTEM_RANGE), "c");
        assert_converged(&mut cluster);
    }
}

#[test]
fn sequencer_gets_a_voter_in_a_preferred_zone_that_has_none() {
    let mut cluster = MockCluster::with_sequencer(&["a", "b", "c", "d"]);
    let system = |cluster: &MockCluster| cluster.state.map.system().cloned().unwrap();
    assert!(system(&cluster).replica_on(StoreId(4)).is_none());
    cluster.state.settings.leader_preference = vec!["zone=d".into()];
    run_schedulers(&mut cluster, 30);
    assert_eq!(leader_zone(&cluster, SYSTEM_RANGE), "d");
    assert_eq!(system(&cluster).voters().count(), 3);
    assert_converged(&mut cluster);
}

/// The sequencer's voter in zone `c` has a slow disk, which makes it unfit to lead. The other store
/// of that zone has no replica, and must not get one.
#[test]
fn unfit_voter_in_the_preferred_zone_is_not_replaced() {
    let mut cluster = MockCluster::with_sequencer(&["a", "b", "c", "c"]);
    let before = cluster.state.map.system().cloned().unwrap();
    let voter = before.voters().map(|voter| voter.store).max();
    cluster.stores.slow = voter;
    cluster.heartbeats();
    cluster.state.settings.leader_preference = vec!["zone=c".into()];
    run_schedulers(&mut cluster, 30);
    assert_eq!(cluster.state.map.system(), Some(&before));
    assert_eq!(leader_zone(&cluster, SYSTEM_RANGE), "a");
}
