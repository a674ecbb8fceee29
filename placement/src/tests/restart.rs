//! Tests of a member's on-disk state after a crash.

use futures::stream;
use holdfast_common::types::ids::MemberId;
use holdfast_raft::log::{LogEngine, LogOptions};
use holdfast_raft::types::{Entry, LogId, Payload};
use openraft::storage::{
    RaftLogReader, RaftLogStorage, RaftLogStorageExt, RaftSnapshotBuilder, RaftStateMachine,
};

use super::*;
use crate::fsm::snapshot::SnapshotStore;
use crate::fsm::state_machine::PlacementStateMachine;
use crate::membership::raft_group::{PLACEMENT_GROUP_ID, replica_id};

/// Recreates the state of a follower that saved a snapshot and was killed before the entries in it
/// reached its log on disk. The log still ends with an earlier leader's entries at those indexes.
async fn write_snapshot_ahead_of_log(dir: &Path) {
    let engine = LogEngine::open(&dir.join("raft"), LogOptions::default()).unwrap();
    let mut log = engine.group(PLACEMENT_GROUP_ID, replica_id(&MemberId(1)), None);
    let mut machine =
        PlacementStateMachine::open(SnapshotStore::open(&dir.join("state")).unwrap()).unwrap();
    let last = log.get_log_state().await.unwrap().last_log_id.unwrap();
    let first = log
        .try_get_log_entries(0..=0)
        .await
        .unwrap()
        .remove(0)
        .log_id;
    assert!(first.leader_id < last.leader_id, "{first} {last}");
    let entries = log.try_get_log_entries(0..=last.index).await.unwrap();
    let entries = entries.into_iter().map(|entry| Ok((entry, None)));
    machine.apply(stream::iter(entries)).await.unwrap();
    let mut builder = machine.get_snapshot_builder().await;
    let snapshot = builder.build_snapshot().await.unwrap();
    assert_eq!(snapshot.meta.last_log_id, Some(last));

    log.truncate_after(Some(first)).await.unwrap();
    let stale = (first.index + 1..last.index + 3).map(|index| Entry {
        log_id: LogId::new(first.leader_id, index),
        payload: Payload::Blank,
    });
    log.blocking_append(stale).await.unwrap();
    drop(log);
    engine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_ahead_of_the_log_takes_precedence() {
    let mut placement = TestPlacement::started(1).await;
    let cluster = placement.get(0, "/v1/cluster").await["id"].clone();
    // Restart once, so that the log has entries from two leader terms.
    placement.stop(0).await;
    placement.start(0);
    placement.wait_until_ready().await;
    placement.stop(0).await;
    write_snapshot_ahead_of_log(&placement.path(0)).await;
    // The first start must repair the log, and the second must accept the repaired one.
    for _ in 0..2 {
        placement.start(0);
        placement.wait_until_ready().await;
        assert_eq!(placement.get(0, "/v1/cluster").await["id"], cluster);
        placement.stop(0).await;
    }
}
