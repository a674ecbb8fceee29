//! Tests of replica moves for disk space and zone spread, on a mock cluster.
//!
//! A cluster is given as two lists of zones, with one entry for each store: the stores that hold
//! the ranges at first, and the empty ones that are added. Store IDs count from 1 across both
//! lists. Each range has three replicas. A store is *nearly full* if less than 5% of its usable
//! space is free, and *penalized* if a new replica on it has recently timed out.

use std::collections::{BTreeSet, HashSet};

use holdfast_common::types::ids::StoreId;

use super::convergence::{build_cluster, leader_counts, replica_counts, run_until_converged};
use crate::operator::OperatorKind;
use crate::schedule::{Proposal, balance, balance_leaders};
use crate::tests::mock_cluster::MockCluster;

/// Size of every range in these tests. Each store has a 1000 GiB disk.
const SIZE: u64 = 10 << 30;

/// Returns a balanced cluster with 24 ranges.
fn balanced_cluster(zones: &[&str], added_zones: &[&str]) -> MockCluster {
    let mut cluster = build_cluster(zones, 24, added_zones);
    set_range_size(&mut cluster, SIZE);
    run_until_converged(&mut cluster, balance::propose);
    cluster
}

/// Sets the size of every range.
fn set_range_size(cluster: &mut MockCluster, size_bytes: u64) {
    for mock_range in cluster.stores.ranges.values_mut() {
        mock_range.size_bytes = size_bytes;
    }
    cluster.heartbeats();
}

/// Shrinks the usable disk space of a store with `held` replicas so that `free` bytes remain.
fn set_free_space(cluster: &mut MockCluster, store: u64, held: u64, free: u64) {
    cluster
        .stores
        .usable_bytes
        .insert(StoreId(store), held * SIZE + free);
    cluster.heartbeats();
}

#[test]
fn nearly_full_store_sheds_replicas_and_converges() {
    let mut cluster = balanced_cluster(&["a", "a", "a"], &["a"]);
    assert_eq!(replica_counts(&cluster), [18, 18, 18, 18]);
    set_free_space(&mut cluster, 4, 18, 1 << 30);
    run_until_converged(&mut cluster, balance::propose);
    assert_eq!(
        replica_counts(&cluster)[3],
        17,
        "5% of the usable space is free again"
    );
    assert_eq!(
        run_until_converged(&mut cluster, balance::propose),
        0,
        "no replica moves back"
    );
}

#[test]
fn full_store_sheds_leaders_first_and_gets_none_back() {
    let mut cluster = balanced_cluster(&["a", "a", "a"], &["a"]);
    run_until_converged(&mut cluster, balance_leaders::propose);
    let leader_count = leader_counts(&cluster)[3];
    assert!(leader_count >= 5, "{leader_count}");

    // Keep store 4 full while it gives up five replicas. Each must be one that it leads.
    for held in (14..=18).rev() {
        set_free_space(&mut cluster, 4, held, 0);
        let mut proposals = balance::propose(&cluster.view());
        proposals.retain(|proposal| {
            matches!(
                proposal.change,
                Some(OperatorKind::MoveReplica {
                    from: StoreId(4),
                    ..
                })
            )
        });
        assert_eq!(proposals.len(), 1, "one range is 5% of the usable space");
        let proposal = proposals.remove(0);
        let leader = cluster.view().leader(proposal.range).unwrap().store;
        assert_eq!(leader, StoreId(4), "{proposal:?}");
        cluster
            .start(proposal.range.0, proposal.change.unwrap())
            .unwrap();
        cluster.run();
    }
    set_free_space(&mut cluster, 4, 13, 0);
    assert_eq!(leader_counts(&cluster)[3], leader_count - 5);
    run_until_converged(&mut cluster, balance_leaders::propose);
    assert_eq!(leader_counts(&cluster)[3], leader_count - 5);
}

#[test]
fn zone_spread_takes_priority_over_disk_space() {
    let mut cluster = balanced_cluster(&["a", "b", "c"], &["a"]);
    assert_eq!(replica_counts(&cluster), [12, 24, 24, 12]);

    // Store 3 is alone in zone c, so any move away from it would put two replicas in one zone.
    set_free_space(&mut cluster, 3, 24, 0);
    assert_eq!(balance::propose(&cluster.view()), []);
}

/// Store 7 is alone in zone c, and could not give up a replica later without losing zone spread. So
/// it takes only 18 of the 24 ranges, of 40 GiB each.
#[test]
fn only_store_of_a_zone_keeps_a_quarter_free() {
    let mut cluster = build_cluster(&["a", "a", "b"], 24, &["a", "b", "b", "c"]);
    set_range_size(&mut cluster, 4 * SIZE);
    run_until_converged(&mut cluster, balance::propose);
    assert_eq!(replica_counts(&cluster)[6], 18, "720 GiB of 1000");
    assert_eq!(run_until_converged(&mut cluster, balance::propose), 0);
}

#[test]
fn small_disk_gets_equal_share_while_space_lasts() {
    let mut cluster = build_cluster(&["a", "a", "a"], 24, &["a"]);
    cluster.stores.usable_bytes.insert(StoreId(4), 200 << 30);
    set_range_size(&mut cluster, 1 << 30);
    run_until_converged(&mut cluster, balance::propose);
    assert_eq!(replica_counts(&cluster), [18, 18, 18, 18]);
    assert_eq!(run_until_converged(&mut cluster, balance::propose), 0);
    // The ranges grow until only the small disk is nearly full.
    set_range_size(&mut cluster, 11 << 30);
    run_until_converged(&mut cluster, balance::propose);
    assert_eq!(
        replica_counts(&cluster)[3],
        17,
        "5% of the usable space is free again"
    );
    assert_eq!(
        run_until_converged(&mut cluster, balance::propose),
        0,
        "no replica moves back"
    );
}

#[test]
fn other_files_on_the_disk_do_not_exclude_a_store() {
    let mut cluster = build_cluster(&["a", "a", "a"], 24, &["a"]);
    cluster.stores.usable_bytes.insert(StoreId(4), 40 << 30);
    set_range_size(&mut cluster, 512 << 20);
    run_until_converged(&mut cluster, balance::propose);
    assert_eq!(replica_counts(&cluster), [18, 18, 18, 18]);
}

/// Every range should move a replica to store 4, in the new zone. Those moves must not use up the
/// whole pass, so store 5 gets replicas too.
#[test]
fn bytes_are_balanced_alongside_zone_moves() {
    let cluster = build_cluster(&["a", "a", "a"], 40, &["b", "a"]);
    let proposals = balance::propose(&cluster.view());
    let moves_to = |store: u64| {
        let is_move_to = |kind: &OperatorKind| {
            matches!(
                kind,
                OperatorKind::MoveReplica { to, .. } if to.0 == store
            )
        };
        let changes = proposals
            .iter()
            .filter_map(|proposal| proposal.change.as_ref());
        changes.filter(|kind| is_move_to(kind)).count()
    };
    assert_eq!((moves_to(4), moves_to(5)), (8, 8));
}

#[test]
fn replicas_spread_to_new_zones_and_converge() {
    let cases: [(&[&str], usize); 4] = [
        (&["b", "c"], 3),
        (&["b"], 2),
        (&["b", "b"], 2),
        (&["b", "c", "c", "a"], 3),
    ];
    for (added_zones, zones) in cases {
        let mut cluster = build_cluster(&["a", "a", "a"], 12, added_zones);
        run_until_converged(&mut cluster, balance::propose);
        for range in cluster.state.map.iter() {
            let stores = range
                .voters()
                .map(|voter| &cluster.state.stores[&voter.store]);
            let used_zones: BTreeSet<&String> = stores.map(|store| &store.labels["zone"]).collect();
            assert_eq!(
                (range.replicas.len(), used_zones.len()),
                (3, zones),
                "{added_zones:?}: {range:?}"
            );
        }
        assert_eq!(
            run_until_converged(&mut cluster, balance::propose),
            0,
            "{added_zones:?}"
        );
    }
}

#[test]
fn full_store_uses_penalized_target_as_last_resort() {
    let mut cluster = balanced_cluster(&["a", "a", "a"], &["a"]);
    set_free_space(&mut cluster, 4, 18, 0);
    let targets = |penalized: &[u64]| -> Vec<StoreId> {
        let penalized = penalized.iter().copied().map(StoreId).collect();
        let proposals = balance::propose(&cluster.view().with_penalized(penalized));
        let target = |proposal: &Proposal| match proposal.change {
            Some(OperatorKind::MoveReplica {
                from: StoreId(4),
                to,
            }) => Some(to),
            _ => None,
        };
        proposals.iter().filter_map(target).collect()
    };
    assert_eq!(targets(&[1, 2]), [StoreId(3)]);
    assert_eq!(targets(&[1, 2, 3]).len(), 1);
}

#[test]
fn penalized_store_is_excluded_from_balancing() {
    let cluster = build_cluster(&["a", "a", "a"], 12, &["a"]);
    let view = cluster.view();
    assert_eq!(balance::propose(&view).len(), 9, "the new store is empty");
    let penalized_view = view.with_penalized(HashSet::from([StoreId(4)]));
    assert_eq!(balance::propose(&penalized_view), []);
}
