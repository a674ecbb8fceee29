//! Tests of restarts and graceful shutdowns. Acknowledged writes and created replicas survive a
//! restart, and so does a follower's promise not to vote during its leader's lease.

use holdfast_common::proto::placement::Step;
use holdfast_raft::network::RaftGroups;

use super::{Cluster, FIRST, Timers, eventually, replica};
use crate::server::{graceful_shutdown, quarantine};

#[tokio::test]
async fn acknowledged_writes_survive_full_restart() {
    let mut cluster = Cluster::with_first_range(3).await;
    for n in 0..50 {
        cluster.write(&format!("{n}"), &n.to_string()).await;
    }
    for store in 1..=3 {
        cluster.stop(store).await;
    }
    for store in 1..=3 {
        cluster.start(store).await;
    }
    for n in 0..50 {
        assert_eq!(cluster.read(&format!("{n}")).await, Some(n.to_string()));
    }
    cluster.write("a", "1").await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn single_replica_serves_after_restart() {
    let mut cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "1").await;
    cluster.stop(1).await;
    cluster.start(1).await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}

/// After an I/O error, a store leaves a marker that makes its next start verify the newest data on
/// disk. If that data is intact, the store must serve as usual.
#[tokio::test]
async fn store_serves_after_startup_verification() {
    let mut cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "1").await;
    cluster.stop(1).await;
    quarantine::request_verification(
        cluster.members[0].dir.path(),
        "Raft log engine: Input/output error",
    )
    .unwrap();
    cluster.start(1).await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}

/// A restarted replica has forgotten which leader lease it acknowledged. So it must not vote until
/// any such lease has expired. That period is the *vote embargo*.
#[tokio::test]
async fn restarted_replica_does_not_vote_during_embargo() {
    let mut cluster = Cluster::with_first_range(3).await;
    let follower = (1..=3)
        .find(|store| Some(*store) != cluster.leader(FIRST))
        .unwrap();
    let id = replica(FIRST, follower);
    assert!(
        cluster.store(follower).host.may_vote(FIRST, id, None),
        "a new replica has no vote embargo"
    );
    cluster.stop(follower).await;
    cluster.start(follower).await;
    assert!(!cluster.store(follower).host.may_vote(FIRST, id, None));
    assert!(
        !cluster
            .store(follower)
            .host
            .may_vote(FIRST, replica(FIRST, 9), None),
        "there is no such replica"
    );
    eventually("the vote embargo to end", || async {
        cluster
            .store(follower)
            .host
            .may_vote(FIRST, id, None)
            .then_some(())
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn uninitialized_replica_survives_restart() {
    let mut cluster = Cluster::of(1).await;
    cluster
        .step(
            1,
            Step::CreateReplica {
                range: FIRST,
                replica: replica(FIRST, 1),
            },
        )
        .await;
    cluster.stop(1).await;
    cluster.start(1).await;
    assert_eq!(
        cluster.store(1).host.replica(FIRST).unwrap().id,
        replica(FIRST, 1)
    );
    cluster
        .step(
            1,
            Step::DestroyReplica {
                range: FIRST,
                replica: replica(FIRST, 1),
            },
        )
        .await;
    cluster.stop(1).await;
    cluster.start(1).await;
    assert!(cluster.store(1).host.replica(FIRST).is_none());
    cluster.stop_all().await;
}

#[tokio::test]
async fn graceful_shutdown_transfers_leaders() {
    let mut cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.write("a", "1").await;
    let old = cluster.await_leader(FIRST).await;
    let replica = cluster.store(old).host.replica(FIRST).unwrap();
    let term = replica.term();
    cluster.stop(old).await;
    assert!(
        replica.term() > term,
        "the old leader must have seen the election"
    );
    // No election timeout fires this early, so a new leader must come from the transfer.
    cluster.await_leader(FIRST).await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn stopping_store_is_not_a_transfer_target() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.write("a", "1").await;
    let leader = cluster.await_leader(FIRST).await;
    let [stopping, staying] = cluster.others(leader)[..] else {
        panic!("expected three stores")
    };
    let leader_replica = cluster.store(leader).host.replica(FIRST).unwrap();
    let is_eligible = || {
        leader_replica
            .best_successor(&[replica(FIRST, staying)])
            .is_some()
    };
    eventually("the store to be an eligible target", || async {
        is_eligible().then_some(())
    })
    .await;

    // The store announces its shutdown to its peers. That may be delayed, so repeat it.
    let host = &cluster.store(stopping).host;
    eventually("the store to become ineligible", || async {
        graceful_shutdown::begin(host).await;
        (!is_eligible()).then_some(())
    })
    .await;
    cluster.write("a", "2").await;
    cluster.await_same_applied(&[1, 2, 3]).await;
    graceful_shutdown::end(host).await;
    eventually("the store to be eligible again", || async {
        is_eligible().then_some(())
    })
    .await;
    cluster.stop_all().await;
}
