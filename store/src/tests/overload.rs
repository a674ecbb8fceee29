//! Stores on which too many replicas are awake: here, one.

use std::time::Duration;

use holdfast_common::env::clock;

use super::{Cluster, FIRST, Timers, eventually};
use crate::metrics::Cause;

/// Nobody would fall asleep by himself as long as a test runs.
fn crowded() -> Timers {
    Timers {
        hibernate_after: 10 * 60 * 1_000,
        crowd: 0,
        ..Timers::default()
    }
}

#[tokio::test]
async fn a_crowd_falls_asleep_without_waiting_also_when_a_store_has_come_back() {
    let mut cluster = Cluster::with_first_range_and(3, crowded()).await;
    cluster.write("a", "0").await;
    cluster.all_asleep(&[1, 2, 3]).await;
    let away = cluster.others(cluster.await_leader(FIRST).await)[0];
    cluster.stop(away).await;
    cluster.write("a", "1").await;
    cluster.start(away).await;
    cluster.all_asleep(&[1, 2, 3]).await;
    cluster.same_applied(&[1, 2, 3]).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn followers_in_a_crowd_bear_with_a_silent_leader_whose_store_lives_but_not_for_ever() {
    let timers = Timers {
        // They would campaign after less than five seconds.
        election: (2_000, 2_200),
        ..crowded()
    };
    let cluster = Cluster::with_first_range_and(3, timers).await;
    cluster.write("a", "0").await;
    let old = cluster.await_leader(FIRST).await;
    let leader = cluster.store(old).host.replica(FIRST).unwrap();
    // One that is busy sends nobody to sleep.
    let busy = eventually("the slot", || async { leader.begin_step().ok() }).await;
    leader.raft.runtime_config().heartbeat(false);
    let followers = cluster.others(old).into_iter();
    let followers: Vec<_> = followers
        .filter_map(|store| cluster.store(store).host.replica(FIRST))
        .collect();
    let (term, begun) = (leader.term(), clock::now());
    eventually("another term", || async {
        // A request to sleep may still have been under way.
        followers
            .iter()
            .for_each(|follower| follower.wake(Cause::Changed));
        followers
            .iter()
            .any(|follower| follower.term() > term)
            .then_some(())
    })
    .await;
    assert!(begun.elapsed() > Duration::from_secs(7), "they did not hold back");
    drop(busy);
    cluster.write("a", "1").await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_crowd_that_was_started_elects_without_its_timers() {
    let mut cluster = Cluster::with_first_range_and(3, crowded()).await;
    cluster.write("a", "0").await;
    cluster.all_asleep(&[1, 2, 3]).await;
    let leader = cluster.await_leader(FIRST).await;
    // Followers first: a leader that is stopped beside them would hand over.
    let order = [cluster.others(leader), vec![leader]].concat();
    for store in &order {
        cluster.stop(*store).await;
    }
    for store in &order {
        cluster.start(*store).await;
        let replica = cluster.store(*store).host.replica(FIRST).unwrap();
        assert!(!replica.is_ticking() || replica.leads());
    }
    let leader = cluster.await_leader(FIRST).await;
    cluster.write("a", "1").await;
    let follower = cluster
        .store(cluster.others(leader)[0])
        .host
        .replica(FIRST)
        .unwrap();
    eventually("a follower that is awake without ticks", || async {
        follower.wake(Cause::Changed);
        (!follower.is_ticking()).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

/// It took itself for one that is read from, and so each election kept a range awake for seconds.
#[tokio::test]
async fn a_follower_that_a_message_woke_agrees_to_sleep_again_at_once() {
    let cluster = Cluster::with_first_range_and(3, crowded()).await;
    cluster.write("a", "0").await;
    cluster.all_asleep(&[1, 2, 3]).await;
    let follower = cluster.others(cluster.await_leader(FIRST).await)[0];
    let follower = cluster.store(follower).host.replica(FIRST).unwrap();
    follower.hear(None);
    assert!(!follower.is_still());
    cluster.all_asleep(&[1, 2, 3]).await;
    cluster.stop_all().await;
}
