//! Tests of the checks with which a store notices a *rollback*: a process that runs on an older
//! copy of its disk.
//!
//! Normally the process detects that itself, because its peers remember the position of its WAL.
//! These checks cover the cases that this misses: the store's Raft log lacks entries that it has
//! acknowledged, or the placement driver allocates an ID for the second time.

use holdfast_common::proto::placement::{Step, StepError};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_raft::log::{LogEngine, LogOptions};

use super::split::{RIGHT, split};
use super::{Cluster, FIRST, Timers, await_dir_released, eventually, key, replica};
use crate::admin::SplitOrder;

/// The WAL position does not go back here, so only the leader's heartbeat can reveal the loss.
#[tokio::test]
async fn follower_that_lost_acknowledged_entries_stops() {
    // Disable elections, because a new leader would not know what the follower has acknowledged.
    let mut cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.write("a", "1").await;
    // Delete store 3's data and its replica's log, and recreate the replica empty with the same ID.
    cluster.stop(3).await;
    let dir = cluster.members[2].dir.path();
    await_dir_released(dir).await;
    std::fs::remove_dir_all(dir.join("data")).unwrap();
    let log = LogEngine::open(&dir.join("raft"), LogOptions::default()).unwrap();
    log.drop_group(FIRST, replica(FIRST, 3)).await.unwrap();
    log.close().await;
    cluster.start(3).await;
    cluster
        .step(
            3,
            Step::CreateReplica {
                range: FIRST,
                replica: replica(FIRST, 3),
            },
        )
        .await;
    cluster.write("a", "2").await;
    let detector = &cluster.store(3).host.rollback_detector;
    eventually("the rollback is detected", || async { detector.rollback() }).await;
    let reason = cluster.store(3).fatal_error().await;
    assert!(reason.contains("lacks acknowledged entry"), "{reason}");
    cluster.stop_all().await;
}

#[tokio::test]
async fn steps_that_reuse_ids_are_rejected() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.step_on_leader(FIRST, split(Some("m"))).await;
    cluster.await_leader(RIGHT).await;
    let leader = cluster.await_leader(FIRST).await;
    // Range 8 has never existed. Range 9 gets a tombstone on the leader's store.
    let unused = RangeId(8);
    let destroyed = RangeId(9);
    let live = replica(FIRST, leader);
    let destroy = Step::DestroyReplica {
        range: destroyed,
        replica: replica(destroyed, leader),
    };
    cluster.step(leader, destroy).await;
    let split = |right, replicas_of| Step::Split {
        range: FIRST,
        bounds: 2,
        at: Some(key("c")),
        right,
        replicas: replica_ids(replicas_of),
    };
    // The splits reuse a range ID, the IDs of live replicas, and a tombstoned ID. The other steps
    // name the invalid ID 0, or a replica that belongs to another range.
    for step in [
        split(RIGHT, unused),
        split(unused, FIRST),
        split(unused, destroyed),
        Step::CreateReplica {
            range: unused,
            replica: live,
        },
        Step::CreateReplica {
            range: unused,
            replica: ReplicaId::NONE,
        },
        Step::DestroyReplica {
            range: unused,
            replica: live,
        },
        Step::Fence {
            range: unused,
            replica: live,
        },
    ] {
        let result = cluster.try_step(leader, step.clone()).await;
        assert!(
            matches!(result, Err(StepError::Rejected(_))),
            "{step:?}: {result:?}"
        );
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn committed_split_with_a_used_range_id_stops_no_store() {
    let mut cluster = Cluster::with_first_range(3).await;
    cluster.write("z", "kept").await;
    cluster.step_on_leader(FIRST, split(Some("m"))).await;
    cluster.await_leader(RIGHT).await;
    let leader = cluster.await_leader(FIRST).await;
    // Propose a split that reuses the ID `RIGHT` directly, without the leader's check of the IDs.
    // That check sees only local replicas, so it can pass if only the followers have that range.
    let order = SplitOrder {
        bounds: 2,
        at: Some(key("c")),
        right: RIGHT,
        replicas: replica_ids(RangeId(8)),
    };
    let parent = cluster.store(leader).host.replica(FIRST).unwrap();
    parent.split(order).await.unwrap();
    drop(parent);
    for store in 1..=3 {
        cluster.stop(store).await;
        cluster.start(store).await;
    }
    cluster.write("a", "after").await;
    assert_eq!(cluster.read("z").await.as_deref(), Some("kept"));
    cluster.stop_all().await;
}

fn replica_ids(range: RangeId) -> Vec<(StoreId, ReplicaId)> {
    (1..=3)
        .map(|store| (StoreId(store as u64), replica(range, store)))
        .collect()
}
