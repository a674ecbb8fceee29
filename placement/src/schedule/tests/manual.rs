//! Tests that the schedulers do not undo an administrator's splits and moves.
//!
//! The cluster state records the changes whose source is `ADMIN`. Such a split stays until it is
//! merged by hand, and a moved range is not balanced or merged for `MOVE_PIN_MS` (an hour). A split
//! with the source `PRESPLIT` is temporary.

use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::key::Key;
use holdfast_common::types::version::{ClusterVersion, VersionState};
use holdfast_raft::types::SnapshotMeta;

use crate::fsm::manual::{MOVE_PIN_MS, ManualChanges};
use crate::fsm::snapshot::{SnapshotStore, StateSnapshot};
use crate::fsm::state::StoreIntent;
use crate::operator::{FIRST_RANGE, OperatorIntent, OperatorKind, source};
use crate::schedule::{OperatorController, merge};
use crate::tests::mock_cluster::{MockCluster, intent};

/// Returns three stores with one replica of one range.
fn cluster(version: ClusterVersion) -> MockCluster {
    let mut cluster = MockCluster::new(&["a"; 3]);
    cluster.state.version = VersionState::at(version);
    cluster.state.settings.replication_factor = 1;
    cluster.state.settings.merge_after_ms = 0;
    cluster
}

/// Starts an operator on behalf of `source`, and runs it to completion.
fn request(cluster: &mut MockCluster, source: &str, range: RangeId, kind: OperatorKind) {
    let source = source.to_owned();
    cluster
        .start_intent(&OperatorIntent {
            source,
            ..intent(range, kind)
        })
        .unwrap();
    cluster.run();
    cluster.heartbeats();
}

/// Splits at `key`, and returns the right half.
fn split(cluster: &mut MockCluster, source: &str, key: &'static str) -> RangeId {
    let owner = |cluster: &MockCluster| cluster.state.map.find(key.as_bytes()).unwrap().id;
    let at = vec![Key::new(key).unwrap()];
    request(cluster, source, owner(cluster), OperatorKind::Split { at });
    owner(cluster)
}

/// Returns the ranges that would be merged into their left neighbor.
fn merges(cluster: &MockCluster) -> Vec<RangeId> {
    Vec::from_iter(merge::propose(&cluster.view()).iter().map(|it| it.range))
}

/// Returns the schedulers that would start an operator.
fn schedulers(cluster: &MockCluster) -> Vec<&'static str> {
    let reviewed = OperatorController::default().run_schedulers(&cluster.view());
    let admitted = reviewed.iter().filter(|it| it.result.is_ok());
    let mut names = Vec::from_iter(admitted.map(|it| it.scheduler));
    names.dedup();
    names
}

#[test]
fn manual_split_stays_until_it_is_merged_by_hand() {
    let mut cluster = cluster(ClusterVersion::V0_5);
    let manual = split(&mut cluster, source::ADMIN, "m");
    assert_eq!(merges(&cluster), []);
    let temporary = split(&mut cluster, source::PRESPLIT, "t");
    assert_eq!(merges(&cluster), [temporary]);

    // The record survives a snapshot of the state.
    let dir = tempfile::tempdir().unwrap();
    let snapshots = SnapshotStore::open(dir.path()).unwrap();
    let snapshot = StateSnapshot::new(&SnapshotMeta::default(), cluster.state.clone());
    snapshots.save(&snapshot).unwrap();
    assert!(
        snapshots
            .load()
            .unwrap()
            .unwrap()
            .state
            .manual
            .is_split(manual)
    );

    let into = FIRST_RANGE;
    request(
        &mut cluster,
        source::ADMIN,
        manual,
        OperatorKind::Merge { into },
    );
    assert_eq!(cluster.state.manual, ManualChanges::default());
}

/// Until cluster version 0.5 is active, the upgrade can be rolled back to a release that cannot
/// read the records.
#[test]
fn nothing_is_recorded_while_a_rollback_is_possible() {
    let mut cluster = cluster(ClusterVersion::V0_4);
    let right = split(&mut cluster, source::ADMIN, "m");
    let (from, to) = (StoreId(1), StoreId(2));
    request(
        &mut cluster,
        source::ADMIN,
        right,
        OperatorKind::MoveReplica { from, to },
    );
    assert_eq!(cluster.state.manual, ManualChanges::default());
}

#[test]
fn moved_ranges_stay_for_an_hour_unless_their_store_must_be_emptied() {
    let mut cluster = cluster(ClusterVersion::V0_5);
    for key in ["b", "c", "d", "e", "f"] {
        split(&mut cluster, source::PRESPLIT, key);
    }
    let (from, to) = (StoreId(1), StoreId(2));
    for range in Vec::from_iter(cluster.state.map.iter().map(|range| range.id)) {
        request(
            &mut cluster,
            source::ADMIN,
            range,
            OperatorKind::MoveReplica { from, to },
        );
    }
    let moved_ms = cluster
        .state
        .operators
        .finished()
        .next()
        .unwrap()
        .ended_ms
        .unwrap();

    // After the hour, the ranges would be merged, or balanced if merging is off.
    cluster.reports.history.wall_ms = moved_ms + MOVE_PIN_MS;
    assert_eq!(schedulers(&cluster), ["merge"]);
    cluster.state.settings.schedulers.merge = false;
    assert_eq!(schedulers(&cluster), [source::BALANCE]);
    cluster.state.settings.schedulers.merge = true;

    // Within the hour, only decommissioning their store moves them.
    cluster.reports.history.wall_ms = moved_ms + MOVE_PIN_MS / 2;
    assert_eq!(schedulers(&cluster), [""; 0]);
    cluster.state.stores.get_mut(&to).unwrap().intent = StoreIntent::Decommissioning;
    assert_eq!(schedulers(&cluster), [source::EVACUATE]);
}
