//! What a member finds on its disk after it was killed.

use futures::stream;
use holdfast_common::raft::log::{LogEngine, Options};
use holdfast_common::raft::types::{Entry, LogId, Payload};
use holdfast_common::types::ids::MemberId;
use openraft::storage::{
    RaftLogReader, RaftLogStorage, RaftLogStorageExt, RaftSnapshotBuilder, RaftStateMachine,
};

use super::*;
use crate::fsm::snapshot::Snapshots;
use crate::fsm::state_machine::Machine;
use crate::membership::raft_group::GROUP;
use crate::membership::reconcile::replica;

/// Leaves what a follower leaves that saved a snapshot and was killed before its log had the entries in it on disk: there
/// the log still ends in what an earlier leader had written in their place.
async fn save_ahead_of_the_log(dir: &Path) {
    let engine = LogEngine::open(&dir.join("raft"), Options::default()).unwrap();
    let mut log = engine.group(GROUP, replica(&MemberId(1)), None);
    let mut machine = Machine::open(Snapshots::open(&dir.join("state")).unwrap()).unwrap();
    let last = log.get_log_state().await.unwrap().last_log_id.unwrap();
    let first = log.try_get_log_entries(0..=0).await.unwrap().remove(0).log_id;
    assert!(first.leader_id < last.leader_id, "{first} {last}");
    let entries = log.try_get_log_entries(0..=last.index).await.unwrap();
    let entries = entries.into_iter().map(|entry| Ok((entry, None)));
    machine.apply(stream::iter(entries)).await.unwrap();
    let mut builder = machine.get_snapshot_builder().await;
    let snapshot = builder.build_snapshot().await.unwrap();
    assert_eq!(snapshot.meta.last_log_id, Some(last));

    log.truncate_after(Some(first)).await.unwrap();
    let lost = (first.index + 1..last.index + 3).map(|index| Entry {
        log_id: LogId::new(first.leader_id, index),
        payload: Payload::Blank,
    });
    log.blocking_append(lost).await.unwrap();
    drop(log);
    engine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_ahead_of_the_log_counts() {
    let mut driver = Driver::started(1).await;
    let cluster = driver.get(0, "/v1/cluster").await["id"].clone();
    driver.stop(0).await;
    driver.start(0);
    driver.settled().await;
    driver.stop(0).await;
    save_ahead_of_the_log(&driver.path(0)).await;
    for _ in 0..2 {
        driver.start(0);
        driver.settled().await;
        assert_eq!(driver.get(0, "/v1/cluster").await["id"], cluster);
        driver.stop(0).await;
    }
}
