//! Restarts: what was acknowledged is there, promises are kept, what was created is there again.

use holdfast_common::proto::placement::Step;
use holdfast_common::raft::network::Groups;

use super::{Cluster, FIRST, Timers, eventually, replica};
use crate::server::{graceful_shutdown, quarantine};

#[tokio::test]
async fn what_was_acknowledged_outlives_a_restart_of_all() {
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
async fn a_single_replica_serves_again_at_once() {
    let mut cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "1").await;
    cluster.stop(1).await;
    cluster.start(1).await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}

/// All that it has is read from the disk before any of it is used.
#[tokio::test]
async fn a_store_that_has_failed_before_serves_again() {
    let mut cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "1").await;
    cluster.stop(1).await;
    quarantine::set_doubt(cluster.members[0].dir.path(), "the log: Input/output error").unwrap();
    cluster.start(1).await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_restarted_replica_does_not_vote_while_a_promise_may_be_in_force() {
    let mut cluster = Cluster::with_first_range(3).await;
    let follower = (1..=3)
        .find(|store| Some(*store) != cluster.leader(FIRST))
        .unwrap();
    let id = replica(FIRST, follower);
    assert!(
        cluster.store(follower).host.may_vote(FIRST, id, None),
        "it was fresh"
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
    eventually("the end of the grace", || async {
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
async fn a_replica_that_nothing_was_sent_to_is_there_again() {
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
async fn a_store_that_stops_hands_its_leaderships_over() {
    let mut cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.write("a", "1").await;
    let old = cluster.await_leader(FIRST).await;
    let replica = cluster.store(old).host.replica(FIRST).unwrap();
    let term = replica.term();
    cluster.stop(old).await;
    assert!(replica.term() > term, "it has heard of the election");
    // Nobody would campaign by himself so soon.
    cluster.await_leader(FIRST).await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_store_that_is_about_to_stop_is_handed_no_leadership() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.write("a", "1").await;
    let leader = cluster.await_leader(FIRST).await;
    let [leaving, staying] = cluster.others(leader)[..] else {
        panic!("three stores")
    };
    let led = cluster.store(leader).host.replica(FIRST).unwrap();
    let is_fit = || led.successor(&[replica(FIRST, staying)]).is_some();
    eventually("it could take over", || async { is_fit().then_some(()) }).await;

    // What it says may be late.
    let host = &cluster.store(leaving).host;
    eventually("it is passed over", || async {
        graceful_shutdown::begin(host).await;
        (!is_fit()).then_some(())
    })
    .await;
    cluster.write("a", "2").await;
    cluster.same_applied(&[1, 2, 3]).await;
    graceful_shutdown::end(host).await;
    eventually("it could again", || async { is_fit().then_some(()) }).await;
    cluster.stop_all().await;
}
