//! Load balancing tests, which run all schedulers together on a mock cluster.
//!
//! `build_cluster(zones, ranges, added_zones)` creates a store for each zone entry. The added
//! stores are empty, and range `n` starts at the key `n` with four digits. Leaders report load only
//! after a warm-up, so tests that run no schedulers first send 12 heartbeats.
//!
//! A store is *stuck* if it is overloaded and no change would relieve it. A proposal without a
//! change only reports the reason for that.

use std::collections::{BTreeMap, HashSet};

use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::key::Key;

use super::convergence::{build_cluster, leader_counts, replica_counts};
use crate::cluster::links::Process;
use crate::operator::{OperatorKind, ReplicaMove};
use crate::schedule::store_load::current_store_loads;
use crate::schedule::{OperatorController, hot, split_by_load};
use crate::tests::mock_cluster::MockCluster;

/// Runs all schedulers for `heartbeats` rounds. Returns the started operators and their rounds.
pub(super) fn run_schedulers(
    cluster: &mut MockCluster,
    heartbeats: usize,
) -> Vec<(usize, RangeId, OperatorKind)> {
    let mut controller = OperatorController::default();
    let mut started = Vec::new();
    for round in 0..heartbeats {
        let reviewed = controller.run_schedulers(&cluster.view());
        for intent in reviewed
            .into_iter()
            .filter_map(|reviewed| reviewed.result.ok())
        {
            started.push((round, intent.range, intent.kind.clone()));
            let _ = cluster.start_intent(&intent);
        }
        cluster.tick();
        cluster.heartbeats();
    }
    started
}

/// Applies a load that the stores can serve only if they share it evenly.
fn saturate(cluster: &mut MockCluster, reads: BTreeMap<Key, f64>) {
    let stores = cluster.state.stores.keys();
    let capacity = 1.3 * reads.values().sum::<f64>() / stores.len() as f64;
    cluster.stores.traffic.capacity = stores.map(|store| (*store, capacity)).collect();
    cluster.stores.traffic.reads = reads;
}

pub(super) fn key(text: &str) -> Key {
    Key::new(text.to_owned()).unwrap()
}

/// Returns read rates for 100 keys in each range of a [`build_cluster`]. The fraction `hot` of the
/// total goes to 1% of the keys, all in one range.
fn skewed(ranges: usize, total: f64, hot: f64) -> BTreeMap<Key, f64> {
    let mut reads = BTreeMap::new();
    let keys = ranges * 100;
    for i in 0..keys {
        let text = format!("{:04}{:02}", i / 100, i % 100);
        reads.insert(key(&text), total * (1.0 - hot) / keys as f64);
    }
    let one_percent = keys / 100;
    for i in 0..one_percent {
        *reads.get_mut(&key(&format!("0001{i:02}"))).unwrap() += total * hot / one_percent as f64;
    }
    reads
}

/// Returns each store's load as a multiple of the mean.
fn load_ratios(cluster: &MockCluster) -> Vec<f64> {
    let loads = current_store_loads(&cluster.view());
    let mean = loads.values().sum::<f64>() / cluster.state.stores.len() as f64;
    let stores = cluster.state.stores.keys();
    stores
        .map(|store| loads.get(store).copied().unwrap_or(0.0) / mean)
        .collect()
}

fn assert_balanced(cluster: &MockCluster) {
    let load_ratios = load_ratios(cluster);
    assert!(
        load_ratios.iter().all(|ratio| *ratio <= 1.4),
        "{load_ratios:?}"
    );
}

pub(super) fn assert_converged(cluster: &mut MockCluster) {
    let started = run_schedulers(cluster, 100);
    assert!(started.is_empty(), "{started:?}");
}

#[test]
fn store_behind_relays_attracts_no_load() {
    let mut cluster = build_cluster(&["a"; 4], 20, &[]);
    run_schedulers(&mut cluster, 60);
    saturate(&mut cluster, skewed(20, 3_000.0, 0.0));
    // The other stores reach store 4 only through relays. With this time, the reports never expire.
    for client in 1..4 {
        let [client, server] = [client, 4].map(|id| Process::Store(StoreId(id)));
        cluster.reports.links.record(client, server, u64::MAX);
    }

    let leaders = cluster.reports.leader_counts()[&StoreId(4)];
    let started = run_schedulers(&mut cluster, 60);
    assert!(cluster.reports.leader_counts()[&StoreId(4)] <= leaders);
    let is_move = |kind: &OperatorKind| !matches!(kind, OperatorKind::TransferLeader { .. });
    assert!(
        !started.iter().any(|(.., kind)| is_move(kind)),
        "{started:?}"
    );
    assert_converged(&mut cluster);
}

#[test]
fn skewed_load_is_split_and_balanced() {
    for (stores, total) in [(3, 3_000.0), (3, 300_000.0), (5, 3_000.0), (5, 40_000.0)] {
        let zones = vec!["a"; stores];
        let mut cluster = build_cluster(&zones, 20, &[]);
        run_schedulers(&mut cluster, 60);
        saturate(&mut cluster, skewed(20, total, 0.9));
        for _ in 0..12 {
            cluster.heartbeats();
        }
        let before = load_ratios(&cluster);
        assert!(before.iter().any(|ratio| *ratio > 2.0), "{before:?}");
        run_schedulers(&mut cluster, 300);
        assert_balanced(&cluster);
        assert_converged(&mut cluster);
    }
}

#[test]
fn single_hot_range_is_split_across_all_stores() {
    let mut cluster = build_cluster(&["a", "a", "a"], 1, &["a", "a"]);
    let even = (0..1_000).map(|i| (key(&format!("{i:04}")), 5.0));
    saturate(&mut cluster, even.collect());
    run_schedulers(&mut cluster, 300);
    assert_balanced(&cluster);
    assert_converged(&mut cluster);
}

#[test]
fn uniform_load_is_balanced_by_count_onto_new_stores() {
    let mut cluster = build_cluster(&["a", "a", "a"], 60, &["a", "a"]);
    let even = (0..60).map(|i| (key(&format!("{i:04}5")), 100.0));
    saturate(&mut cluster, even.collect());
    run_schedulers(&mut cluster, 300);
    assert_balanced(&cluster);
    // 60 ranges on five stores are 36 replicas and 12 leaders each.
    assert!(
        replica_counts(&cluster)
            .iter()
            .all(|count| (35..=37).contains(count))
    );
    assert!(
        leader_counts(&cluster)
            .iter()
            .all(|count| (11..=13).contains(count)),
        "{:?}",
        leader_counts(&cluster)
    );
    assert_converged(&mut cluster);
}

#[test]
fn hot_key_is_reported_but_not_moved() {
    let mut cluster = build_cluster(&["a", "a", "a"], 12, &[]);
    run_schedulers(&mut cluster, 60);
    let mut reads = skewed(12, 5_000.0, 0.0);
    reads.insert(key("000550"), 20_000.0);
    saturate(&mut cluster, reads);
    let hot_range = cluster.state.map.find(b"000550").unwrap().id;
    let leader = cluster.view().leader(hot_range).unwrap().store;
    let started = run_schedulers(&mut cluster, 200);
    assert!(
        started.iter().all(|(_, range, _)| *range != hot_range),
        "{started:?}"
    );
    assert_eq!(
        cluster.state.map.iter().count(),
        12,
        "no range should be split"
    );
    assert_eq!(cluster.view().leader(hot_range).unwrap().store, leader);
    let proposals = split_by_load::propose(&cluster.view());
    let reported = proposals
        .iter()
        .find(|proposal| proposal.range == hot_range)
        .unwrap();
    assert!(reported.change.is_none(), "{reported:?}");
    assert!(
        reported.reason.contains("hot key \"000550\" receives"),
        "{}",
        reported.reason
    );
    let blocked = hot::propose(&cluster.view());
    assert!(
        blocked.iter().all(|proposal| proposal.change.is_none()),
        "{blocked:?}"
    );
    assert!(
        blocked[0].reason.contains("hot key \"000550\""),
        "{blocked:?}"
    );
    assert_converged(&mut cluster);
}

#[test]
fn leader_transfer_is_preferred_to_replica_move() {
    // Three stores hold all replicas, and the fourth is empty.
    let mut cluster = build_cluster(&["a", "a", "a"], 6, &["a"]);
    let even = (0..6).map(|i| (key(&format!("{i:04}5")), 1_000.0));
    saturate(&mut cluster, even.collect());
    for _ in 0..12 {
        cluster.heartbeats();
    }
    assert_eq!(leader_counts(&cluster), [6, 0, 0, 0]);
    let first = hot::propose(&cluster.view());
    assert!(
        first
            .iter()
            .all(|proposal| matches!(proposal.change, Some(OperatorKind::TransferLeader { .. }))),
        "{first:?}"
    );
    // Spread the leaders over the first three stores. Only a move can then use the fourth.
    for range in cluster
        .state
        .map
        .iter()
        .map(|range| range.id)
        .collect::<Vec<_>>()
    {
        let to = StoreId(1 + range.0 % 3);
        if cluster.view().leader(range).unwrap().store != to {
            cluster
                .start(range.0, OperatorKind::TransferLeader { to })
                .unwrap();
            cluster.run();
        }
    }
    for _ in 0..12 {
        cluster.heartbeats();
    }
    let mut second = hot::propose(&cluster.view());
    second.retain(|proposal| proposal.change.is_some());
    assert!(!second.is_empty());
    for proposal in &second {
        let leader = cluster.view().leader(proposal.range).unwrap().store;
        assert!(
            matches!(
                &proposal.change,
                Some(OperatorKind::Scatter { moves, leader: StoreId(4) }) if moves[0].from != leader
            ),
            "{proposal:?}"
        );
    }
}

#[test]
fn stuck_stores_do_not_block_relief_of_others() {
    // Four stores each lead a range with a single hot key. Store 1 leads four ranges that can be
    // spread.
    let mut cluster = build_cluster(&["a", "a", "a"], 8, &["a"; 7]);
    for (index, to) in [4, 5, 6, 7].map(StoreId).into_iter().enumerate() {
        let range = cluster.state.map.iter().nth(index).unwrap().id;
        let from = StoreId(2);
        let moves = vec![ReplicaMove { from, to }];
        cluster
            .start(range.0, OperatorKind::Scatter { moves, leader: to })
            .unwrap();
        cluster.run();
    }
    assert_eq!(leader_counts(&cluster), [4, 0, 0, 1, 1, 1, 1, 0, 0, 0]);
    let reads = (0..8).map(|i| {
        (
            key(&format!("{i:04}5")),
            if i < 4 { 10_000.0 } else { 2_000.0 },
        )
    });
    saturate(&mut cluster, reads.collect());
    for _ in 0..12 {
        cluster.heartbeats();
    }
    let proposals = hot::propose(&cluster.view());
    assert!(
        matches!(
            proposals[0].change,
            Some(OperatorKind::TransferLeader { .. })
        ),
        "{proposals:?}"
    );
    let blocked = proposals
        .iter()
        .filter(|proposal| proposal.change.is_none())
        .count();
    assert_eq!(blocked, 4, "{proposals:?}");
}

#[test]
fn backed_off_ranges_are_skipped_but_counted() {
    let mut cluster = build_cluster(&["a", "a", "a"], 6, &["a"]);
    let even = (0..6).map(|i| (key(&format!("{i:04}5")), 1_000.0));
    saturate(&mut cluster, even.collect());
    for _ in 0..12 {
        cluster.heartbeats();
    }
    // A pass proposes at most four changes. With those ranges *backed off*, as after a failed
    // operator, the next pass must choose the other two.
    let view = cluster.view();
    let backed_off: HashSet<RangeId> = hot::propose(&view)
        .iter()
        .map(|proposal| proposal.range)
        .collect();
    assert_eq!(backed_off.len(), 4);
    let second = hot::propose(&view.with_backoff(backed_off.clone()));
    assert_eq!(second.len(), 2, "{second:?}");
    for proposal in &second {
        assert!(
            proposal.change.is_some() && !backed_off.contains(&proposal.range),
            "{proposal:?}"
        );
    }
    // Backoff after failed splits must not make a store look stuck, which would cause more splits.
    let all = cluster.state.map.iter().map(|range| range.id);
    assert!(hot::stuck_stores(&view.with_backoff(all.collect())).is_empty());
}
