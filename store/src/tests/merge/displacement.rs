//! Tests of snapshots that displace replicas of merged ranges.

use std::sync::atomic::Ordering;

use holdfast_common::proto::placement::Step;
use holdfast_common::raft::network::RaftGroups;
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::key::Span;

use super::super::split::RIGHT;
use super::super::{Cluster, FIRST, eventually, replica};
use super::two_ranges;
use crate::fsm::range_row::RangeRow;
use crate::fsm::snapshot;
use crate::server::node::Store;
use crate::storage::keys;

#[tokio::test]
async fn snapshot_displaces_source_on_lagging_store() {
    let mut cluster = two_ranges().await;
    cluster.freeze_and_yield().await;
    let leader = cluster.await_leader(RIGHT).await;
    let left = cluster.await_leader(FIRST).await;
    let offline = (1..=3)
        .find(|store| ![leader, left].contains(store))
        .unwrap();
    cluster.stop(offline).await;
    cluster.pause_merges(false);
    cluster.await_one_range().await;
    cluster.assert_serving().await;
    for (_, store) in cluster.running() {
        purge_log(store).await;
    }
    cluster.start(offline).await;
    cluster.await_one_range().await;
    assert_eq!(cluster.read("z").await.as_deref(), Some("again"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn snapshot_displaces_a_chain_of_merged_ranges() {
    let mut cluster = two_ranges().await;
    cluster.split_range(RIGHT, 2, "p", RangeId(3)).await;
    cluster.split_range(RangeId(3), 3, "t", RangeId(4)).await;
    for (range, bounds) in [(RIGHT, 3), (RangeId(3), 4), (RangeId(4), 4)] {
        cluster.freeze_and_yield_range(range, bounds).await;
    }
    let left = cluster.await_leader(FIRST).await;
    let offline = (1..=3).find(|store| *store != left).unwrap();
    cluster.stop(offline).await;
    cluster.pause_merges(false);
    cluster.await_one_range().await;
    for (_, store) in cluster.running() {
        purge_log(store).await;
    }
    // None of the three can be removed before its left neighbour, which may still have to subsume
    // it locally.
    cluster.start(offline).await;
    cluster.await_one_range().await;
    cluster.assert_serving().await;
    cluster.stop_all().await;
}

/// Merges the right range while its leader's store is partitioned and unaware of the merge. Returns
/// the cluster, the merged range's leader and the partitioned store.
async fn merge_with_isolated_source_leader() -> (Cluster, usize, usize) {
    let cluster = two_ranges().await;
    let left = cluster.await_leader(FIRST).await;
    let isolated = (1..=3).find(|store| *store != left).unwrap();
    cluster.transfer_leader_to(RIGHT, isolated).await;
    cluster.freeze_and_yield().await;
    assert_eq!(cluster.leader(RIGHT), Some(isolated));
    cluster.pause_merges(true);
    cluster.isolate(isolated).await;
    for (_, store) in cluster.running_except(isolated) {
        let replica = store.host.replica(RIGHT).unwrap();
        replica.merge_in_progress.store(false, Ordering::Release);
        replica.merge_changed.notify_one();
    }
    eventually("the other stores to merge", || async {
        let mut others = cluster.running_except(isolated);
        others.all(|(_, store)| has_merged(store)).then_some(())
    })
    .await;
    (cluster, left, isolated)
}

/// Checks the range row as well, because the source replica stops before the merge entry is applied
/// and the engine sees the result later still.
fn has_merged(store: &Store) -> bool {
    let row = store.host.ctx.engine.get(&keys::range_row(FIRST)).unwrap();
    let row = RangeRow::decode(row.unwrap()).unwrap();
    row.span == Span::everything() && store.host.replica(RIGHT).is_none()
}

#[tokio::test]
async fn stale_source_leader_is_displaced() {
    let (cluster, _, isolated) = merge_with_isolated_source_leader().await;
    for (_, store) in cluster.running_except(isolated) {
        purge_log(store).await;
    }
    let stale_source = cluster.replica_on(isolated, RIGHT).unwrap();
    assert!(
        stale_source.is_leader(),
        "the isolated replica still considers itself leader"
    );
    cluster.connect_all().await;
    cluster.await_one_range().await;
    cluster.assert_serving().await;
    cluster.stop_all().await;
}

/// The sender may fail, and the next leader may still have the log, so the source must remain
/// available for the merge.
#[tokio::test]
async fn uninstalled_snapshot_keeps_source_replica() {
    let (cluster, left, isolated) = merge_with_isolated_source_leader().await;
    let (_dir, file) = cluster.snapshot_file(left).await;
    let host = &cluster.store(isolated).host;
    eventually("the snapshot to be accepted", || async {
        host.accept_file(FIRST, replica(FIRST, isolated), &file)
            .ok()
    })
    .await;
    cluster.connect_all().await;
    cluster.await_one_range().await;
    cluster.assert_serving().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn interrupted_displacement_merges_after_restart() {
    let (mut cluster, left, isolated) = merge_with_isolated_source_leader().await;
    let (_dir, file) = cluster.snapshot_file(left).await;
    let row = snapshot::read_header(&file).unwrap().row;
    let host = cluster.store(isolated).host.clone();
    let displaced = host.displace(replica(FIRST, isolated), &row).await.unwrap();
    assert_eq!(displaced, [(RIGHT, Span::new("m", "").unwrap())]);
    assert!(
        host.replica(RIGHT).is_none(),
        "the source replica must be stopped"
    );
    drop(host);
    cluster.stop(isolated).await;
    cluster.start(isolated).await;
    cluster.await_one_range().await;
    cluster.assert_serving().await;
    cluster.stop_all().await;
}

/// The merged range was split again at a different key.
#[tokio::test]
async fn displaced_data_outside_snapshot_is_deleted() {
    let (cluster, _, isolated) = merge_with_isolated_source_leader().await;
    cluster.split_range(FIRST, 4, "p", RangeId(3)).await;
    for (_, store) in cluster.running_except(isolated) {
        purge_log(store).await;
    }
    cluster.connect_all().await;
    eventually("the snapshot", || async {
        let left = cluster.replica_on(isolated, FIRST)?.descriptor()?;
        (left.epoch.bounds == 5).then_some(())
    })
    .await;
    let engine = &cluster.store(isolated).host.ctx.engine;
    assert_eq!(engine.get(&keys::record(b"z")).unwrap(), None);
    cluster.stop_all().await;
}

#[tokio::test]
async fn resplit_range_is_not_merged_twice() {
    split_off_again(false).await;
}

/// In this case, the bounds version of the left replica does not show that it is past the merge.
#[tokio::test]
async fn stale_source_is_displaced_after_further_splits() {
    split_off_again(true).await;
}

/// Splits the merged span off again, once or twice, before the partitioned source leader returns.
async fn split_off_again(split_twice: bool) {
    let third = RangeId(3);
    let (cluster, left, isolated) = merge_with_isolated_source_leader().await;
    cluster.split_range(FIRST, 4, "m", third).await;
    if split_twice {
        cluster.split_range(third, 5, "t", RangeId(4)).await;
    }
    for (_, store) in cluster.running_except(isolated) {
        purge_log(store).await;
    }
    // The store receives the left range in a snapshot that shows no trace of the merge, and the
    // right range as a replica that missed the split.
    cluster.connect_all().await;
    let create = Step::CreateReplica {
        range: third,
        replica: replica(third, isolated),
    };
    cluster.step(isolated, create).await;
    let stale_source = cluster.replica_on(isolated, RIGHT).unwrap();
    stale_source
        .merge_in_progress
        .store(false, Ordering::Release);
    stale_source.merge_changed.notify_one();
    eventually("three replicas of both ranges", || async {
        let bounds =
            |store, range| Some(cluster.replica_on(store, range)?.descriptor()?.epoch.bounds);
        let both =
            |store| bounds(store, FIRST) == bounds(left, FIRST) && bounds(store, third).is_some();
        ((1..=3).all(both) && cluster.replica_on(isolated, RIGHT).is_none()).then_some(())
    })
    .await;
    cluster.assert_serving().await;
    cluster.stop_all().await;
}

/// Makes the store's replica of the first range take a snapshot and purge its applied log entries.
async fn purge_log(store: &Store) {
    let replica = store.host.replica(FIRST).unwrap();
    let applied = replica.shared.get().applied.unwrap().index;
    replica.raft.trigger().snapshot().await.unwrap();
    eventually("the purge", || async {
        // The purge takes effect only once the snapshot exists.
        replica.raft.trigger().purge_log(applied).await.unwrap();
        let bounds = store.log.log_bounds(FIRST, replica.id).unwrap();
        bounds
            .purged
            .is_some_and(|purged| purged.index >= applied)
            .then_some(())
    })
    .await;
}
