//! Tests of the recovery of a store whose disk has filled before the others.
//!
//! A full store receives no log entries, so it also misses the deletes that would free its disk.
//! The repair scheduler therefore *rebuilds* its stale replicas: it removes one, and later adds a
//! new one in the freed space. `set_sizes` sets the sizes that the leaders report, while the stale
//! replicas keep theirs.

use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::key::Key;

use crate::operator::OperatorKind;
use crate::schedule::{rebuild, repair};
use crate::tests::mock_cluster::MockCluster;

const MIB: u64 = 1 << 20;
const FULL: StoreId = StoreId(3);

/// Returns three stores with two ranges of 400 MiB. The third is full and receives no entries.
fn cluster_with_full_store() -> MockCluster {
    let mut cluster = MockCluster::new(&["a", "b", "c"]);
    cluster.replicate(&[2, 3]);
    let at = vec![Key::new("m").unwrap()];
    cluster.start(1, OperatorKind::Split { at }).unwrap();
    cluster.run();

    let schedulers = &mut cluster.state.settings.schedulers;
    (schedulers.merge, schedulers.balance_leaders) = (false, false);
    set_sizes(&mut cluster, [400, 400]);
    cluster.stores.usable_bytes.insert(FULL, 800 * MIB);
    let replicas = cluster.stores.running[&FULL].keys();
    cluster.stores.stalled = replicas.map(|replica| (*replica, 400 * MIB)).collect();
    cluster
}

fn set_sizes(cluster: &mut MockCluster, mib: [u64; 2]) {
    for (range, mib) in cluster.stores.ranges.values_mut().zip(mib) {
        range.size_bytes = mib * MIB;
    }
}

/// Returns the ranges from which a replica would be removed, after `seconds` more.
fn removals_after(cluster: &mut MockCluster, seconds: u64) -> Vec<RangeId> {
    (0..seconds).for_each(|_| cluster.heartbeats());
    let proposals = rebuild::propose(&cluster.view());
    proposals.into_iter().map(|it| it.range).collect()
}

#[test]
fn stale_replicas_are_rebuilt_one_at_a_time_once_their_data_is_deleted() {
    let mut cluster = cluster_with_full_store();
    assert_eq!(
        removals_after(&mut cluster, 60),
        [],
        "the data would not fit again"
    );

    set_sizes(&mut cluster, [300, 1]);
    let smallest = cluster.state.map.find(b"m").unwrap().id;
    assert_eq!(removals_after(&mut cluster, 1), [smallest]);
    let first = repair::propose(&cluster.view()).remove(0);
    cluster.start(first.range.0, first.change.unwrap()).unwrap();
    assert_eq!(removals_after(&mut cluster, 1), []);

    cluster.converge();
    let stalled = &cluster.stores.stalled;
    for range in cluster.state.map.iter() {
        let replica = range.replica_on(FULL).expect("a new replica");
        assert!(!stalled.contains_key(&replica.id));
    }
}

#[test]
fn replica_that_pauses_briefly_is_kept() {
    let mut cluster = cluster_with_full_store();
    set_sizes(&mut cluster, [1, 1]);
    // A replica counts as stalled after 20 seconds without progress.
    assert_eq!(removals_after(&mut cluster, 15), []);
    assert_eq!(removals_after(&mut cluster, 10).len(), 1);
}

#[test]
fn stale_replica_is_kept_while_the_quorum_needs_it() {
    let mut cluster = cluster_with_full_store();
    set_sizes(&mut cluster, [1, 1]);
    cluster.stores.stop(StoreId(2));
    assert_eq!(removals_after(&mut cluster, 60), []);
    cluster.stores.restart(StoreId(2));
    assert_eq!(removals_after(&mut cluster, 1).len(), 1);
}

#[test]
fn stale_replica_is_kept_if_another_program_has_filled_the_disk() {
    let mut cluster = cluster_with_full_store();
    set_sizes(&mut cluster, [1, 1]);
    // The replicas take only 1 MiB each, so removing them would not help.
    cluster.stores.stalled.values_mut().for_each(|it| *it = MIB);
    cluster.stores.usable_bytes.insert(FULL, 0);
    assert_eq!(removals_after(&mut cluster, 60), []);
}

#[test]
fn history_is_dropped_only_if_that_lets_a_replica_be_rebuilt() {
    // The range lacks its third replica, and the only store for it has room for 800 MiB. The MVCC
    // history is *in the way* if the range fits there only without it.
    for (history_mib, size_mib, is_in_the_way) in
        [(900, 1, true), (100, 1, false), (900, 850, false)]
    {
        let mut cluster = MockCluster::new(&["a", "b", "c"]);
        cluster.replicate(&[2]);
        cluster.stores.usable_bytes.insert(FULL, 800 * MIB);
        cluster.stores.history_bytes = history_mib * MIB;
        cluster.stores.range_mut(RangeId(1)).size_bytes = size_mib * MIB;
        cluster.heartbeats();
        assert_eq!(cluster.reports.space.is_history_in_the_way, is_in_the_way);
    }
}

#[test]
fn history_is_dropped_if_a_new_replica_has_no_room_to_install_its_snapshot() {
    // The store has room for 800 MiB, so each of these replicas fits. But a snapshot takes twice
    // its size until it is installed.
    for (history_mib, size_mib, is_in_the_way) in
        [(300, 200, true), (50, 200, false), (50, 350, false)]
    {
        let mut cluster = MockCluster::new(&["a", "b", "c"]);
        cluster.replicate(&[2]);
        cluster.stores.usable_bytes.insert(FULL, 800 * MIB);
        cluster.stores.history_bytes = history_mib * MIB;
        let range = cluster.stores.range_mut(RangeId(1));
        (range.size_bytes, range.lag) = (size_mib * MIB, 100_000);
        let add = OperatorKind::AddReplica { to: FULL };
        cluster.start(1, add).unwrap();
        cluster.run();
        assert!(!cluster.reports.space.is_history_in_the_way, "too early");

        (0..70).for_each(|_| cluster.heartbeats());
        assert_eq!(cluster.reports.space.is_history_in_the_way, is_in_the_way);
    }
}
