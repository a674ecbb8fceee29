//! Tests for stores with slow disks.
//!
//! A store whose Raft log falls behind reports `is_slow` to its peers. Its leaders with pending
//! writes are then *evicted*: they transfer their leadership to a store with a fast disk. The tests
//! disable election timeouts, so only a transfer can change a leader.

use holdfast_common::env::clock;
use holdfast_common::proto::kv::{Consistency, Error, RangeProbe};
use holdfast_common::proto::placement::{Step, StepError};
use holdfast_common::proto::store_status::StoreStatus;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::Span;

use super::split::{RIGHT, split};
use super::{Cluster, FIRST, TIMEOUT, Timers, eventually, key, replica};

impl Cluster {
    /// Stalls the store's disk until the returned guard is dropped.
    fn stall_disk(&self, store: usize) -> impl Sized + use<> {
        self.store(store).log.stall_disk(2 * TIMEOUT)
    }

    /// Waits until `observer` knows that the disk of `store` is slow.
    async fn await_slow_disk_status(&self, observer: usize, store: u64) {
        let statuses = &self.store(observer).host.ctx.statuses;
        eventually("a slow disk status", || async {
            statuses.of(StoreId(store)).is_slow.then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn slow_disk_evicts_write_active_leaders() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    let (address, target) = cluster.target(&key("a")).unwrap();
    let stall = cluster.stall_disk(1);
    cluster.write("a", "without the leader's disk").await;
    let successor = eventually("a new leader", || async {
        let is_leader = |store: &usize| {
            cluster
                .store(*store)
                .host
                .replica(FIRST)
                .unwrap()
                .is_leader()
        };
        [2, 3].into_iter().find(is_leader)
    })
    .await;

    // The old leader has not yet persisted the new term.
    let written = cluster
        .try_write(&address, &cluster.put(target, "a", "late"))
        .await;
    assert!(
        matches!(written, Err(Error::NotLeader { .. })),
        "{written:?}"
    );
    let read = cluster
        .try_read(&address, target, "a", Consistency::Linearizable)
        .await;
    assert!(matches!(read, Err(Error::NotLeader { .. })), "{read:?}");

    cluster.await_slow_disk_status(successor, 1).await;
    drop(stall);
    cluster.await_same_applied(&[1, successor]).await;
    assert_eq!(
        cluster.read("a").await.as_deref(),
        Some("without the leader's disk")
    );
    cluster.stop_all().await;
}

#[tokio::test]
async fn no_eviction_without_quorum_of_fast_disks() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    let leader = cluster.store(1).host.replica(FIRST).unwrap();
    cluster.await_same_applied(&[1, 2, 3]).await;
    // The followers can commit an entry before the leader's own fsync has returned.
    eventually("the leader to sync its log", || async {
        leader.fitter_successor().is_none().then_some(())
    })
    .await;

    let stall = [1, 2].map(|store| cluster.stall_disk(store));
    let (address, target) = cluster.target(&key("a")).unwrap();
    let request = cluster.put(target, "a", "1");
    let check = async {
        cluster.await_slow_disk_status(1, 2).await;
        cluster.await_slow_disk_status(3, 1).await;
        assert_eq!(leader.fitter_successor(), None);
        drop(stall);
    };
    // The write may have timed out by then.
    let _ = tokio::join!(cluster.try_write(&address, &request), check);
    cluster.write("a", "2").await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn transfer_to_slow_disk_is_rejected() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    let peer_status = &cluster.store(1).host.ctx.statuses;
    let leader = cluster.store(1).host.replica(FIRST).unwrap();
    let (slow, other) = (replica(FIRST, 2), replica(FIRST, 3));
    let eligible = || async { leader.best_successor(&[other]) };
    assert_eq!(eventually("an eligible successor", eligible).await, slow);

    let status = StoreStatus {
        is_slow: true,
        ..StoreStatus::default()
    };
    // Record the status with a future time, so that it does not expire during the test.
    peer_status.record(StoreId(2), status, clock::now() + TIMEOUT);
    let step = Step::TransferLeader {
        range: FIRST,
        to: slow,
    };
    let rejected = cluster.try_step(1, step.clone()).await;
    assert!(matches!(rejected, Err(StepError::Busy(_))), "{rejected:?}");
    peer_status.record(StoreId(2), StoreStatus::default(), clock::now());
    cluster.step(1, step).await;
    cluster.stop_all().await;
}

/// A range accepts no writes from the start of a transfer until the target has the whole log. So a
/// transfer to a target whose disk is stalled must not start.
#[tokio::test]
async fn transfer_is_rejected_while_target_catches_up_slowly() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    let leader = cluster.store(1).host.replica(FIRST).unwrap();
    let to = replica(FIRST, 2);
    eventually("an eligible successor", || async {
        leader.best_successor(&[replica(FIRST, 3)])
    })
    .await;
    let term = leader.term();
    let stall = cluster.stall_disk(2);
    cluster.write("a", "1").await;
    let rejected = cluster
        .try_step(1, Step::TransferLeader { range: FIRST, to })
        .await;
    assert!(matches!(rejected, Err(StepError::Busy(_))), "{rejected:?}");
    cluster.write("a", "2").await;
    assert!(leader.is_leader() && leader.term() == term);
    drop(stall);
    cluster.stop_all().await;
}

/// A probe checks that a range could serve requests. Both followers' disks stall, and a write to
/// another range gets stuck. The probe of the idle range must then fail too.
#[tokio::test]
async fn probe_of_an_idle_range_fails_while_no_write_commits() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.step_on_leader(FIRST, split(Some("m"))).await;
    cluster.write("z", "1").await;
    let leader = cluster.await_leader(RIGHT).await;
    let idle = cluster.store(leader).host.replica(RIGHT).unwrap();
    let probe = RangeProbe {
        target: cluster.target(&key("z")).unwrap().1,
        span: Span::single(&key("z")),
    };
    let passes = || async { idle.probe(&probe).await.ok() };
    eventually("a passing probe", passes).await;

    let stalls: Vec<_> = cluster
        .others(leader)
        .into_iter()
        .map(|store| cluster.stall_disk(store))
        .collect();
    tokio::join!(cluster.write("a", "stuck"), async {
        let expected = Err(Error::NotReady("writes do not commit".to_owned()));
        eventually("a failing probe", || async {
            (idle.probe(&probe).await == expected).then_some(())
        })
        .await;
        drop(stalls);
    });
    eventually("a passing probe", passes).await;
}
