//! Tests of when leaders gather and when load spreads, with all schedulers on a mock cluster.
//!
//! Under a light load, the schedulers *gather* the leaders on the store that leads the sequencer.
//! Once a store has been saturated for a while and another has clearly more headroom, they *spread*
//! the load by splitting ranges and moving leaders. See `docs/internals/load-balancing.md`.
//!
//! In the mock, each read comes with one write, and a follower does a third of a leader's work. A
//! round of the schedulers takes one second. `leader_counts` has one number per store.

use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::key::Key;

use super::convergence::{leader_counts, replica_counts};
use super::hot::{assert_converged, key, run_schedulers};
use crate::cluster::links::Process;
use crate::operator::{FIRST_RANGE, OperatorIntent, OperatorKind, SYSTEM_RANGE, source};
use crate::schedule::gather_leaders;
use crate::schedule::store_load::StoreLoads;
use crate::tests::mock_cluster::MockCluster;

const KEYS: usize = 360;
/// Reads per second that fully utilize the store of their leader.
const CAPACITY: f64 = 100_000.0;

/// Returns an idle cluster with one store for each item of `zones`, and `ranges` ranges whose
/// leaders are spread over three stores. Store 1 leads the sequencer.
fn presplit(zones: &[&str], ranges: usize) -> MockCluster {
    let mut cluster = MockCluster::with_sequencer(zones);
    cluster.state.settings.schedulers.merge = false;
    for i in (1..ranges).rev() {
        let at = vec![key(&format!("{:03}", i * KEYS / ranges))];
        request(
            &mut cluster,
            "test",
            FIRST_RANGE,
            OperatorKind::Split { at },
        );
        let right = cluster.state.map.iter().nth(1).unwrap();
        let range = right.id;
        let to = right.replicas[i % 3].store;
        request(
            &mut cluster,
            "test",
            range,
            OperatorKind::TransferLeader { to },
        );
    }
    let stores = cluster.state.stores.keys();
    cluster.stores.traffic.capacity = stores.map(|store| (*store, CAPACITY)).collect();
    cluster.stores.traffic.writes_per_read = 1.0;
    cluster
}

fn request(cluster: &mut MockCluster, source: &str, range: RangeId, kind: OperatorKind) {
    let source = source.to_owned();
    let reason = String::new();
    let intent = OperatorIntent {
        range,
        kind,
        source,
        reason,
    };
    let _ = cluster.start_intent(&intent);
    cluster.run();
}

/// Runs a uniform load of `stores` times one store's capacity. Returns the number of operators.
fn run_load(cluster: &mut MockCluster, stores: f64, seconds: usize) -> usize {
    let rate = stores * CAPACITY / KEYS as f64;
    cluster.stores.traffic.reads = (0..KEYS).map(|i| (key(&format!("{i:03}")), rate)).collect();
    run_schedulers(cluster, seconds).len()
}

/// In the second case, all stores share one machine that is 95% utilized, so spreading would not
/// help.
#[test]
fn light_load_and_shared_machine_gather_and_never_split() {
    for (load, shared_percent) in [(0.4, None), (0.9, Some(95))] {
        for ranges in [1, 8] {
            let mut cluster = presplit(&["a"; 3], ranges);
            cluster.stores.traffic.shared_percent = shared_percent;
            run_load(&mut cluster, load, 20);
            assert_eq!(leader_counts(&cluster), [ranges, 0, 0]);
            assert_converged(&mut cluster);
        }
    }
}

#[test]
fn gathering_stops_before_the_store_is_busy() {
    let mut cluster = presplit(&["a"; 3], 12);
    assert!(run_load(&mut cluster, 0.9, 60) > 0);
    assert!(!cluster.reports.history.is_spreading());
    assert_converged(&mut cluster);
}

/// At a load of 2.4, the followers are almost as busy as the leader. At 1.1 they have headroom, but
/// that counts only once their recent peak has been forgotten.
#[test]
fn brief_headroom_of_busy_followers_spreads_nothing() {
    let mut cluster = presplit(&["a"; 3], 1);
    assert_eq!(run_load(&mut cluster, 2.4, 60), 0);
    assert_eq!(run_load(&mut cluster, 1.1, 25), 0);
    assert!(run_load(&mut cluster, 1.1, 60) > 0);
}

#[test]
fn one_range_spreads_over_nine_stores_and_merges_afterwards() {
    let mut cluster = presplit(&["a"; 9], 1);
    cluster.state.settings.schedulers.merge = true;
    run_load(&mut cluster, 4.2, 240);
    for (_, report) in cluster.reports.stores() {
        assert!(
            report.utilization.cpu_percent < 100,
            "{:?}",
            leader_counts(&cluster)
        );
    }
    assert_converged(&mut cluster);

    cluster.state.settings.merge_after_ms = 10_000;
    run_load(&mut cluster, 0.1, 400);
    assert_eq!(cluster.state.map.iter().count(), 1);
}

#[test]
fn store_at_its_limit_splits_its_range_for_all_stores_at_once() {
    let mut cluster = presplit(&["a"; 9], 1);
    run_load(&mut cluster, 4.2, 0);
    let started = run_schedulers(&mut cluster, 150);
    let at = Vec::from_iter((1..9).map(|part| key(&format!("{:03}", part * KEYS / 9))));
    assert_eq!(started[0].2, OperatorKind::Split { at });

    let used = cluster
        .reports
        .stores()
        .map(|(_, it)| it.utilization.cpu_percent);
    let used = Vec::from_iter(used);
    assert!(
        used.iter().all(|percent| (40..100).contains(percent)),
        "{used:?}"
    );
}

#[test]
fn store_load_includes_followers_and_the_sequencer() {
    let mut cluster = presplit(&["a"; 3], 1);
    cluster.stores.traffic.reads = [(key("k"), 100.0)].into();
    cluster.stores.traffic.sequencer_calls = 7.0;
    (0..10).for_each(|_| cluster.heartbeats());
    let loads = StoreLoads::new(&cluster.view());
    let loads = [1, 2, 3].map(|store| loads.get(StoreId(store)));

    // The writes cost 200, and a follower is charged half of that. Store 1 is charged all of it,
    // 100 for the reads and 7 for the sequencer's calls.
    assert_eq!(loads, [307.0, 100.0, 100.0].map(Some));
}

#[test]
fn ascending_keys_with_a_rolling_delete_do_not_pile_up() {
    const RECORD_BYTES: u64 = 16 << 20;
    const RETAINED: usize = 320;

    let mut cluster = presplit(&["a"; 5], 1);
    cluster.state.settings.schedulers.merge = true;
    cluster.state.settings.merge_after_ms = 40_000;
    for round in 0..4 * RETAINED {
        // The writer saturates the store that leads the last range.
        let stores = &mut cluster.stores;
        let newest = key(&format!("{round:05}"));
        stores.records.insert(newest.clone());
        stores.traffic.reads = [(newest, CAPACITY)].into();
        if round >= RETAINED {
            let oldest = stores.records.pop_first().unwrap();
            stores.traffic.reads.insert(oldest, CAPACITY / 20.0);
        }
        for range in stores.ranges.values_mut() {
            let is_inside = |key: &&Key| range.descriptor.span.contains(key.as_bytes());
            let records = stores.records.iter().filter(is_inside).count();
            range.size_bytes = records as u64 * RECORD_BYTES;
        }
        cluster.now += 2_000;
        cluster.heartbeats();

        // The records fill 20 ranges. Emptied ones wait for ten minutes, in which ten more appear.
        // Without merges, there would be 80.
        let ranges = cluster.state.map.iter().count();
        assert!(ranges <= 50, "{ranges} ranges in round {round}");

        // Each record has three replicas, on five stores.
        let mean = RETAINED as u64 * RECORD_BYTES * 3 / 5;
        for (store, report) in cluster.reports.stores() {
            let used = report.capacity.used;
            assert!(
                used <= mean * 3 / 2,
                "store {store} has {used} bytes in round {round}"
            );
        }
        run_schedulers(&mut cluster, 1);
    }
}

#[test]
fn periodic_load_and_new_placement_leader_move_nothing() {
    let mut cluster = presplit(&["a"; 3], 9);
    run_load(&mut cluster, 0.1, 30);

    // A cycle is a burst and a pause, and returns the number of operators in each. At first, six of
    // the nine leaders spread and gather again. Once the load has returned, it counts as periodic,
    // and they stay spread.
    let cycle = |cluster: &mut _| [run_load(cluster, 1.3, 40), run_load(cluster, 0.1, 200)];
    assert_eq!(cycle(&mut cluster), [6, 6]);
    assert_eq!(cycle(&mut cluster), [6, 0]);
    assert_eq!(cycle(&mut cluster), [0, 0]);

    // A new placement leader starts without the load history.
    cluster.reports = Default::default();
    assert_eq!(run_load(&mut cluster, 0.1, 100), 0);
    run_load(&mut cluster, 0.1, 300);
    assert_eq!(leader_counts(&cluster), [9, 0, 0]);
}

#[test]
fn load_spreads_within_the_zone_of_the_sequencer_first() {
    let mut cluster = presplit(&["a", "b", "c", "a"], 1);
    run_load(&mut cluster, 0.9, 120);
    assert_eq!(leader_counts(&cluster), [1, 0, 0, 1]);
    assert_converged(&mut cluster);
}

#[test]
fn small_store_leads_less_than_its_share() {
    let mut cluster = presplit(&["a"; 3], 12);
    cluster
        .stores
        .traffic
        .capacity
        .insert(StoreId(1), CAPACITY / 4.0);
    run_load(&mut cluster, 0.42, 120);
    assert_eq!(leader_counts(&cluster)[0], 2);
    assert_converged(&mut cluster);
}

#[test]
fn apply_time_splits_a_range_only_if_its_store_has_headroom() {
    for (shared_percent, ranges) in [(30, 2), (95, 1)] {
        let mut cluster = presplit(&["a"; 3], 1);
        cluster.stores.traffic.shared_percent = Some(shared_percent);
        cluster.stores.traffic.apply_cost = 900.0 / CAPACITY;
        cluster.state.settings.schedulers.merge = true;
        cluster.state.settings.merge_after_ms = 10_000;
        run_load(&mut cluster, 0.1, 60);
        assert_eq!(leader_counts(&cluster), [ranges, 0, 0]);
        assert_converged(&mut cluster);
    }
}

#[test]
fn leaders_follow_a_new_sequencer_leader_after_a_delay() {
    let mut cluster = presplit(&["a"; 3], 6);
    run_load(&mut cluster, 0.1, 30);
    let transfer = OperatorKind::TransferLeader { to: StoreId(2) };
    request(&mut cluster, "test", SYSTEM_RANGE, transfer);
    assert_eq!(run_load(&mut cluster, 0.1, 7), 0);
    assert_eq!(run_load(&mut cluster, 0.1, 10), 6);
    assert_eq!(leader_counts(&cluster), [0, 6, 0]);
}

#[test]
fn explicit_placement_wins_for_ten_minutes() {
    let to = StoreId(2);
    let moves = Vec::new();
    for kind in [
        OperatorKind::TransferLeader { to },
        OperatorKind::Scatter { moves, leader: to },
    ] {
        let mut cluster = presplit(&["a"; 3], 1);
        request(&mut cluster, source::ADMIN, FIRST_RANGE, kind);

        // The request is remembered even by a new placement leader, which has no reports.
        cluster.reports = Default::default();
        assert_eq!(run_load(&mut cluster, 0.1, 590), 0);
        assert_eq!(run_load(&mut cluster, 0.1, 20), 1);
    }
}

#[test]
fn balancing_leaves_the_replicas_of_transferred_leaders() {
    let mut cluster = presplit(&["a"; 4], 12);
    let ranges = Vec::from_iter(cluster.state.map.iter().map(|range| range.id));
    for range in ranges {
        for to in [1, 2].map(StoreId) {
            request(
                &mut cluster,
                source::ADMIN,
                range,
                OperatorKind::TransferLeader { to },
            );
        }
    }
    assert!(run_load(&mut cluster, 0.1, 100) > 0);
    assert_eq!(leader_counts(&cluster), [0, 12, 0, 0]);
}

#[test]
fn unsuitable_store_gathers_nothing() {
    let obstacles: [fn(&mut MockCluster); 3] = [
        |cluster| cluster.state.settings.leader_preference = vec!["zone=b".into()],
        |cluster| {
            cluster.stores.slow = Some(StoreId(1));
            cluster.heartbeats();
        },
        |cluster| {
            for client in [2, 3] {
                let [client, server] = [client, 1].map(|id| Process::Store(StoreId(id)));
                cluster.reports.links.record(client, server, u64::MAX);
            }
        },
    ];
    for obstacle in obstacles {
        let mut cluster = presplit(&["a", "b", "b"], 3);
        cluster.state.settings.schedulers.balance_leaders = false;
        run_load(&mut cluster, 0.1, 20);
        assert_eq!(gather_leaders::propose(&cluster.view()).len(), 2);
        obstacle(&mut cluster);
        assert_eq!(gather_leaders::propose(&cluster.view()), []);
    }
}

#[test]
fn replicas_stay_balanced_while_leaders_gather() {
    let mut cluster = presplit(&["a"; 4], 120);
    run_load(&mut cluster, 0.1, 200);
    assert_eq!(leader_counts(&cluster)[0], replica_counts(&cluster)[0]);
    assert!(
        replica_counts(&cluster)
            .iter()
            .all(|count| count.abs_diff(90) <= 4)
    );
    assert_converged(&mut cluster);
}

/// The range is below the size limit, but its 1.5 million keys exceed the limit of about a million.
/// Its halves are small, but have too many keys to be merged.
#[test]
fn many_small_keys_split_a_range_and_prevent_its_merge() {
    let mut cluster = presplit(&["a"; 3], 1);
    cluster.state.settings.schedulers.merge = true;
    cluster.state.settings.merge_after_ms = 10_000;
    cluster.stores.record_bytes = 20;
    cluster.stores.range_mut(FIRST_RANGE).size_bytes = 30 << 20;
    cluster.heartbeats();
    assert!(cluster.schedule());

    for range in cluster.stores.ranges.values_mut() {
        range.size_bytes = 15 << 20;
    }
    cluster.heartbeats();
    assert_converged(&mut cluster);
    assert_eq!(cluster.state.map.iter().count(), 2);
}
