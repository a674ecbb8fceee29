//! Tests for hibernation: stable ranges hibernate and keep serving, and wake when they need timers
//! or lose their leader.
//!
//! *Lease* means the Raft leader's lease here. It expires while the leader is hibernated, because
//! the leader then sends no heartbeats. See `docs/internals/hibernation.md`.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::kv::Consistency;
use holdfast_common::proto::placement::Step;
use holdfast_common::types::ids::StoreId;

use super::split::RIGHT;
use super::{Cluster, FIRST, Timers, eventually, key};
use crate::hibernation::state::liveness::LivenessStatus;
use crate::metrics::GroupState;
use crate::metrics::WakeCause;
use crate::replica::Replica;
use crate::replica::read::lease;
use crate::replica::read::lease::LeaseState;
use crate::worker::tick::group_state;

/// Delay before ranges hibernate in these tests.
const HIBERNATE_AFTER_MS: u64 = 300;

impl Cluster {
    /// Like [`with_first_range`](Self::with_first_range), but ranges hibernate quickly.
    pub(super) async fn with_fast_hibernation(count: usize) -> Self {
        let timers = Timers {
            hibernate_after: HIBERNATE_AFTER_MS,
            ..Timers::default()
        };
        Self::with_first_range_and(count, timers).await
    }

    fn is_hibernated(&self, store: usize) -> bool {
        let replica = self.store(store).host.replica(FIRST);
        replica.is_some_and(|replica| replica.hibernate_state().is_some())
    }

    pub(super) async fn await_hibernated(&self, stores: &[usize]) {
        eventually("hibernation", || async {
            stores
                .iter()
                .all(|store| self.is_hibernated(*store))
                .then_some(())
        })
        .await;
    }

    fn applied(&self, store: usize) -> Option<u64> {
        let replica = self.store(store).host.replica(FIRST)?;
        let applied = replica.shared.read().applied;
        applied.map(|applied| applied.index)
    }

    pub(super) async fn await_same_applied(&self, stores: &[usize]) {
        eventually("equal applied indexes", || async {
            let applied = self.applied(stores[0])?;
            let same = stores
                .iter()
                .all(|store| self.applied(*store) == Some(applied));
            same.then_some(())
        })
        .await;
    }

    pub(super) fn others(&self, store: usize) -> Vec<usize> {
        (1..=self.members.len())
            .filter(|other| *other != store)
            .collect()
    }
}

#[tokio::test]
async fn hibernated_range_serves_reads_and_writes() {
    let cluster = Cluster::with_fast_hibernation(3).await;
    cluster.write("a", "0").await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    let states = || {
        [1, 2, 3].map(|store| {
            cluster
                .store(store)
                .host
                .replica(FIRST)
                .unwrap()
                .hibernate_state()
        })
    };
    let before = states();
    for round in 0..20 {
        cluster.write("a", &round.to_string()).await;
        assert_eq!(cluster.read("a").await, Some(round.to_string()));
    }
    // Followers must learn the last commit index without a later entry or a periodic heartbeat.
    cluster.await_same_applied(&[1, 2, 3]).await;
    // The lease has expired, so the read needs a quorum.
    clock::sleep(Duration::from_millis(700)).await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("19"));
    assert!(before.iter().all(Option::is_some));
    assert_eq!(states(), before, "no replica should have woken");
    cluster.stop_all().await;
}

/// The leader must renew its lease before it can append the write. That must not cost the write a
/// second revision.
#[tokio::test]
async fn write_after_lease_expiry_allocates_once() {
    let cluster = Cluster::with_fast_hibernation(3).await;
    cluster.write("a", "0").await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    let leader = cluster.await_leader(FIRST).await;
    let replica = cluster.store(leader).host.replica(FIRST).unwrap();
    eventually("lease expiry", || async {
        (replica.leader_status().quorum_ack_age? > replica.ctx.lease_config.duration).then_some(())
    })
    .await;

    let before = cluster.revision().await;
    cluster.write("a", "1").await;
    assert_eq!(cluster.revision().await, before.next());
    cluster.stop_all().await;
}

#[tokio::test]
async fn last_written_range_renews_its_lease_while_hibernated() {
    let timers = Timers {
        hibernate_after: HIBERNATE_AFTER_MS,
        renewed_leases: 1,
        ..Timers::default()
    };
    let cluster = Cluster::with_first_range_and(3, timers).await;
    cluster.write("a", "0").await;

    // After a write, the leader sends at most five heartbeat rounds to broadcast the commit index.
    // So at least one of six rounds is a renewal of the lease.
    for _ in 0..6 {
        cluster.await_hibernated(&[1, 2, 3]).await;
        let since = clock::now();
        eventually("a heartbeat round without a request", || async {
            let leader = cluster.await_leader(FIRST).await;
            let status = cluster.store(leader).host.replica(FIRST)?.leader_status();
            (status.quorum_ack_age? < since.elapsed()).then_some(())
        })
        .await;
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn hibernated_range_executes_step_immediately() {
    let cluster = Cluster::with_fast_hibernation(3).await;
    cluster.write("a", "0").await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    let leader = cluster.await_leader(FIRST).await;
    let replica = cluster.store(leader).host.replica(FIRST).unwrap();
    let lease_config = replica.ctx.effective_lease_config();
    eventually("expiry of the heartbeat lease", || async {
        (lease::check(&replica.leader_status(), &lease_config) == LeaseState::Expired).then_some(())
    })
    .await;
    let replicas = (1..=3).map(|store| (StoreId(store as u64), super::replica(RIGHT, store)));
    let split = Step::Split {
        range: FIRST,
        bounds: 1,
        at: Some(key("m")),
        right: RIGHT,
        replicas: replicas.collect(),
    };
    cluster.try_step(leader, split).await.unwrap();
    cluster.stop_all().await;
}

#[tokio::test]
async fn hibernated_leader_wakes_without_quorum() {
    let cluster = Cluster::with_fast_hibernation(3).await;
    cluster.write("a", "0").await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    let leader = cluster.await_leader(FIRST).await;
    let (_, target) = cluster.target(&key("a")).unwrap();
    cluster.isolate(leader).await;
    let request = cluster.put(target, "a", "1");
    let address = cluster.address(leader);
    let write = cluster.try_write(&address, &request);
    let woke = eventually("the leader wakes", || async {
        (!cluster.is_hibernated(leader)).then_some(())
    });
    let (written, ()) = tokio::join!(write, woke);
    assert!(
        written.is_err(),
        "write succeeded without a quorum: {written:?}"
    );
    cluster.stop_all().await;
}

#[tokio::test]
async fn replicas_without_a_quorum_count_as_leaderless() {
    let cluster = Cluster::with_fast_hibernation(3).await;
    let count = |state| {
        let replicas = cluster
            .running()
            .filter_map(|(_, it)| it.host.replica(FIRST));
        replicas.filter(|it| group_state(it) == state).count()
    };
    cluster.await_hibernated(&[1, 2, 3]).await;
    eventually("a leader and two followers", || async {
        (count(GroupState::Leader) == 1 && count(GroupState::Follower) == 2).then_some(())
    })
    .await;

    cluster.isolate(1).await;
    cluster.isolate(2).await;
    eventually("no replica has a leader", || async {
        (count(GroupState::NoLeader) == 3).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn waking_follower_wakes_leader() {
    let cluster = Cluster::with_fast_hibernation(3).await;
    cluster.write("a", "0").await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    let leader = cluster.await_leader(FIRST).await;
    let replica = |store| cluster.store(store).host.replica(FIRST).unwrap();
    let before = replica(leader).hibernate_state().unwrap();
    replica(cluster.others(leader)[0]).wake(WakeCause::Step);
    eventually("the leader wakes", || async {
        let hibernate_state = replica(leader).hibernate_state();
        hibernate_state
            .is_none_or(|hibernate_state| !Arc::ptr_eq(&hibernate_state, &before))
            .then_some(())
    })
    .await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn single_replica_hibernates_and_wakes() {
    let cluster = Cluster::with_fast_hibernation(1).await;
    cluster.await_hibernated(&[1]).await;
    cluster.write("a", "1").await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));
    cluster.await_hibernated(&[1]).await;
    cluster.stop_all().await;
}

/// openraft suppresses a leader's heartbeats for a while when it has had no quorum acknowledgement
/// for a long time. A hibernated leader would look like that, so its first request would wait for
/// the suppression to end and then fail.
#[tokio::test]
async fn woken_leader_does_not_suppress_heartbeats() {
    let cluster = Cluster::with_fast_hibernation(3).await;
    cluster.write("a", "0").await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    let leader = cluster.await_leader(FIRST).await;
    let replica = cluster.store(leader).host.replica(FIRST).unwrap();
    let lease = replica.ctx.lease_config.duration;
    eventually("lease expiry", || async {
        let age = replica.leader_status().quorum_ack_age?;
        (age > lease + Duration::from_millis(100)).then_some(())
    })
    .await;
    assert_eq!(
        replica.lease(),
        LeaseState::Expired,
        "the lease expires by the clock"
    );
    let (address, target) = cluster.target(&key("a")).unwrap();
    let read = cluster
        .try_read(&address, target, "a", Consistency::Linearizable)
        .await;
    assert!(read.is_ok(), "{read:?}");
    cluster.stop_all().await;
}

#[tokio::test]
async fn hibernated_range_fails_over() {
    let cluster = Cluster::with_fast_hibernation(3).await;
    cluster.write("a", "old").await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    let lost = cluster.await_leader(FIRST).await;
    let (_, target) = cluster.target(&key("a")).unwrap();
    cluster.isolate(lost).await;
    // The range gets no requests, so it must detect the failure by itself.
    let successor = eventually("a new leader", || async {
        let is_leader = |store: &usize| {
            let replica = cluster.store(*store).host.replica(FIRST);
            replica.is_some_and(|replica| replica.is_leader())
        };
        cluster.others(lost).into_iter().find(is_leader)
    })
    .await;
    let request = cluster.put(target, "a", "new");
    eventually("a write", || async {
        cluster
            .try_write(&cluster.address(successor), &request)
            .await
            .ok()
    })
    .await;
    let stale = cluster
        .try_read(
            &cluster.address(lost),
            target,
            "a",
            Consistency::Linearizable,
        )
        .await;
    assert!(
        stale.is_err(),
        "the partitioned leader served a read: {stale:?}"
    );

    // The other two hibernate without the third replica and wake when it returns.
    cluster.await_hibernated(&cluster.others(lost)).await;
    cluster.connect_all().await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    cluster.await_same_applied(&[lost, successor]).await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("new"));
    cluster.stop_all().await;
}

/// Stalls the leader's log until another store leads, then resumes it. A client writes and reads at
/// the old leader throughout. If that made the leader send messages to its followers, they would
/// keep following it and never campaign.
async fn check_failover_during_log_stall(cluster: Cluster) {
    let stalled = cluster.await_leader(FIRST).await;
    let (address, target) = cluster.target(&key("a")).unwrap();
    let log = cluster.store(stalled).log.stall_monitor();
    let since = clock::now() - Duration::from_secs(60);
    let successor = eventually("a new leader", || async {
        let request = cluster.put(target, "b", "meanwhile");
        // Both requests may be rejected.
        let _ = cluster.try_write(&address, &request).await;
        let _ = cluster
            .try_read(&address, target, "a", Consistency::Linearizable)
            .await;
        // Restart the stall every time, because any completed log write ends it.
        log.begin(since, since);
        let is_leader = |store: &usize| {
            let replica = cluster.store(*store).host.replica(FIRST);
            replica.is_some_and(|replica| replica.is_leader())
        };
        cluster.others(stalled).into_iter().find(is_leader)
    })
    .await;
    log.end();
    cluster.write("a", "new").await;
    cluster.await_same_applied(&[stalled, successor]).await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("new"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn hibernated_range_fails_over_on_log_stall() {
    let cluster = Cluster::with_fast_hibernation(3).await;
    cluster.write("a", "old").await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    check_failover_during_log_stall(cluster).await;
}

#[tokio::test]
async fn active_range_fails_over_on_log_stall() {
    let timers = Timers {
        hibernate_after: 0,
        ..Timers::default()
    };
    let cluster = Cluster::with_first_range_and(3, timers).await;
    cluster.write("a", "old").await;
    check_failover_during_log_stall(cluster).await;
}

#[tokio::test]
async fn returning_follower_catches_up() {
    let mut cluster = Cluster::with_fast_hibernation(3).await;
    cluster.write("a", "0").await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    let leader = cluster.await_leader(FIRST).await;
    let stopped = cluster.others(leader)[0];
    cluster.stop(stopped).await;
    cluster.write("a", "1").await;
    let remaining: Vec<_> = (1..=3).filter(|store| *store != stopped).collect();
    cluster.await_hibernated(&remaining).await;
    cluster.start(stopped).await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    cluster.await_same_applied(&[stopped, remaining[0]]).await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn range_hibernates_while_it_serves_fresh_stale_reads() {
    let cluster = Cluster::with_fast_hibernation(3).await;
    cluster.write("a", "1").await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    cluster.write("a", "2").await;
    let written = clock::now();
    let (_, target) = cluster.target(&key("a")).unwrap();
    for store in 1..=3 {
        let address = cluster.address(store);
        let replica = cluster.store(store).host.replica(FIRST).unwrap();
        let response = eventually("a hibernated replica with a recent bound", || async {
            let limit = written.elapsed() / 2;
            let response = cluster
                .try_read(&address, target, "a", Consistency::Stale)
                .await
                .ok()?;
            let is_recent = u128::from(response.staleness_ms) < limit.as_millis();
            (is_recent && replica.is_hibernated()).then_some(response)
        })
        .await;
        assert_eq!(response.record.map(super::text).as_deref(), Some("2"));
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn steps_wake_hibernated_range() {
    let cluster = Cluster::with_fast_hibernation(2).await;
    cluster.write("a", "1").await;
    cluster.await_hibernated(&[1, 2]).await;
    let leader = cluster.await_leader(FIRST).await;
    let other = cluster.others(leader)[0];
    let transfer = holdfast_common::proto::placement::Step::TransferLeader {
        range: FIRST,
        to: super::replica(FIRST, other),
    };
    cluster.try_step(leader, transfer).await.unwrap();
    eventually("the leadership transfer", || async {
        (cluster.leader(FIRST) == Some(other)).then_some(())
    })
    .await;
    cluster.await_hibernated(&[1, 2]).await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}

/// If a leader fails, its followers campaign one after another, in the order of their *rank*. A
/// client request that a follower redirects wakes the first of them at once, without waiting for
/// the failure detector. It must not wake the second, which would split the vote.
#[tokio::test]
async fn redirect_wakes_first_successor_before_failure_detector() {
    let cluster = Cluster::with_fast_hibernation(3).await;
    cluster.write("a", "0").await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    let followers = cluster
        .others(cluster.await_leader(FIRST).await)
        .into_iter();
    let mut successors: Vec<_> = followers
        .filter_map(|store| cluster.store(store).host.replica(FIRST))
        .collect();
    successors.sort_by_key(|successor| successor.hibernate_state().unwrap().rank);
    // All stores run on this thread, so blocking it stops both ping responses and failure detector
    // passes.
    let has_lost_leader = |successor: &Arc<Replica>| {
        let hibernation = &successor.ctx.hibernation;
        let (store, rank) = successor.leader_store_and_rank().unwrap();
        let liveness = hibernation.liveness.status(store, clock::now());
        matches!(
            liveness,
            LivenessStatus::Suspected(since) if since >= rank * hibernation.heartbeat_interval
        )
    };
    while !successors.iter().all(has_lost_leader) {
        std::thread::sleep(Duration::from_millis(10));
    }
    let wakes_on_redirect = |successor: &Arc<Replica>| {
        successor.redirect();
        !successor.is_hibernated()
    };
    assert_eq!(
        successors.iter().map(wakes_on_redirect).collect::<Vec<_>>(),
        [true, false]
    );
    cluster.write("a", "1").await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn store_with_a_stalled_log_is_not_ready() {
    use crate::server::http::{HttpState, ready};

    let cluster = Cluster::with_fast_hibernation(1).await;
    let state = HttpState::new(Default::default(), Default::default());
    state.set_host(cluster.store(1).host.clone());
    let since = clock::now() - Duration::from_secs(60);
    eventually("readiness to fail", || async {
        cluster.store(1).log.stall_monitor().begin(since, since);
        let response = ready(axum::extract::State(state.clone())).await;
        (response.status() == 503).then_some(())
    })
    .await;
}
