//! Tests for overload mode, which a store enters when too many of its replicas are active, that is,
//! not hibernated. The limit here is zero, so one replica triggers it.
//!
//! Under overload, leaders hibernate as soon as they can, and election timers are off (the
//! *campaign gate* is closed). A replica campaigns only when the store's *wake queue* gives it a
//! task. A follower gets one after its leader has been silent for 10 s.

use std::time::Duration;

use holdfast_common::env::clock;

use super::{Cluster, FIRST, Timers, eventually};
use crate::hibernation::replica::wake::wake_task;
use crate::metrics::WakeCause;

/// Timers under which no range would hibernate during a test except through overload.
fn overloaded_timers() -> Timers {
    Timers {
        hibernate_after: 10 * 60 * 1_000,
        max_active_replicas: 0,
        ..Timers::default()
    }
}

#[tokio::test]
async fn overload_hibernates_immediately_even_after_restart() {
    let mut cluster = Cluster::with_first_range_and(3, overloaded_timers()).await;
    cluster.write("a", "0").await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    let stopped = cluster.others(cluster.await_leader(FIRST).await)[0];
    cluster.stop(stopped).await;
    cluster.write("a", "1").await;
    cluster.start(stopped).await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    cluster.await_same_applied(&[1, 2, 3]).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn overloaded_followers_tolerate_silent_leader_for_a_while() {
    let timers = Timers {
        // A short stall of the machine must not look like the failure of the leader's store.
        election: (2_000, 2_200),
        ..overloaded_timers()
    };
    let cluster = Cluster::with_first_range_and(3, timers).await;
    cluster.write("a", "0").await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    let old = cluster.await_leader(FIRST).await;
    let leader = cluster.store(old).host.replica(FIRST).unwrap();
    // Make the leader silent. It sends no heartbeats, and holding the guard of an operator step
    // keeps it from asking its followers to hibernate.
    let busy = eventually("the step guard", || async { leader.begin_step().ok() }).await;
    leader.raft.runtime_config().heartbeat(false);
    let followers = cluster.others(old).into_iter();
    let followers: Vec<_> = followers
        .filter_map(|store| cluster.store(store).host.replica(FIRST))
        .collect();
    let term = leader.term();

    // Only the election timer or a task of the wake queue can start a campaign. The decisions take
    // the time as an argument, so they do not depend on the speed of the test.
    for follower in &followers {
        let silent_since = clock::now();
        follower.wake(WakeCause::LeaderChanged);
        // A store without active replicas is not overloaded, so the gate may be open until the
        // next pass of the wake queue.
        follower.update_campaign_gate(silent_since);
        assert!(!follower.is_ticking());
        assert!(wake_task(follower, silent_since).is_none());
        assert!(!follower.is_leader_silent_too_long(silent_since + Duration::from_secs(7)));
    }

    eventually("a new term", || async {
        // A hibernate request may still have been in flight.
        followers
            .iter()
            .for_each(|follower| follower.wake(WakeCause::LeaderChanged));
        followers
            .iter()
            .any(|follower| follower.term() > term)
            .then_some(())
    })
    .await;
    drop(busy);
    cluster.write("a", "1").await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn overloaded_stores_elect_without_timers_after_restart() {
    let mut cluster = Cluster::with_first_range_and(3, overloaded_timers()).await;
    cluster.write("a", "0").await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    let leader = cluster.await_leader(FIRST).await;
    // Stop the followers first. Otherwise the leader would transfer leadership as it stops.
    let order = [cluster.others(leader), vec![leader]].concat();
    for store in &order {
        cluster.stop(*store).await;
    }
    for store in &order {
        cluster.start(*store).await;
        let replica = cluster.store(*store).host.replica(FIRST).unwrap();
        assert!(!replica.is_ticking() || replica.is_leader());
    }
    let leader = cluster.await_leader(FIRST).await;
    cluster.write("a", "1").await;
    let follower = cluster
        .store(cluster.others(leader)[0])
        .host
        .replica(FIRST)
        .unwrap();
    eventually("an active follower with no timers", || async {
        follower.wake(WakeCause::LeaderChanged);
        (!follower.is_ticking()).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

/// Regression test: a follower that a Raft message had woken was treated as if it had just served a
/// read, so every election kept the range active for seconds.
#[tokio::test]
async fn follower_woken_by_message_hibernates_again_immediately() {
    let cluster = Cluster::with_first_range_and(3, overloaded_timers()).await;
    cluster.write("a", "0").await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    let follower = cluster.others(cluster.await_leader(FIRST).await)[0];
    let follower = cluster.store(follower).host.replica(FIRST).unwrap();
    follower.on_raft_message(None);
    assert!(!follower.is_hibernated());
    cluster.await_hibernated(&[1, 2, 3]).await;
    cluster.stop_all().await;
}
