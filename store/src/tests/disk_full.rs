//! Tests for stores whose disks are almost full.
//!
//! A full store rejects puts but accepts deletes, so that clients can free space. If it has no room
//! even for a delete, it delays that write. A leader *pauses* a full follower (sends it no entries)
//! as long as the quorum does not need it. The tests fill a disk with a sparse file, the *ballast*.

use std::fs::{self, File};
use std::path::PathBuf;

use holdfast_common::env::clock;
use holdfast_common::proto::kv::{Error, Mutation, WriteOutcome, WriteRequest};
use holdfast_common::proto::placement::Step;
use holdfast_common::proto::txn::{LockKeys, TxnStep};
use holdfast_common::types::ids::{ReplicaId, SessionId, StoreId};
use holdfast_lsm::ReclaimMode;
use holdfast_raft::network::RaftGroups;
use openraft::async_runtime::watch::WatchReceiver;

use super::locks::TXN;
use super::sequencer::hold;
use super::{
    Cluster, DISK_BYTES, FIRST, TIMEOUT, Timers, eventually, incompressible, key, replica,
};
use crate::worker::history_gc::quorum_needs_space;

impl Cluster {
    fn ballast(&self, store: usize) -> PathBuf {
        self.members[store - 1].dir.path().join("ballast")
    }

    /// Makes the store's directory exceed its capacity by creating a sparse file.
    pub(super) fn fill_disk(&self, store: usize) {
        let ballast = File::create(self.ballast(store)).unwrap();
        ballast.set_len(2 * DISK_BYTES).unwrap();
    }

    fn free_disk(&self, store: usize) {
        fs::remove_file(self.ballast(store)).unwrap();
    }

    /// Makes the store measure `bytes` of free space, or what it really has.
    fn set_free_bytes(&self, store: usize, bytes: Option<u64>) {
        let ctx = &self.store(store).host.ctx;
        *ctx.disk.test_free_bytes.lock() = bytes;
        ctx.disk
            .refresh(&ctx.engine, &self.store(store).log)
            .unwrap();
    }

    /// Waits until the store delays a write because it has no space for it.
    async fn await_delayed_write(&self, store: usize) {
        let disk = &self.store(store).host.ctx.disk;
        let delayed = clock::timeout(TIMEOUT, disk.wait_for_delayed_writes());
        delayed.await.expect("a write to be delayed");
    }

    /// Returns the last log index of the first range on `store`.
    fn last_log_index(&self, store: usize) -> Option<u64> {
        let metrics = self
            .store(store)
            .host
            .replica(FIRST)
            .unwrap()
            .raft
            .metrics();
        metrics.borrow_watched().last_log_index
    }

    /// Waits until both followers have all of store 1's log.
    async fn await_caught_up(&self) {
        eventually("followers to catch up", || async {
            let last = self.last_log_index(1);
            [2, 3]
                .iter()
                .all(|follower| self.last_log_index(*follower) == last)
                .then_some(())
        })
        .await;
    }

    /// Waits until the first range rejects puts, then checks that it still accepts a delete.
    async fn await_deletes_only(&self) {
        let (address, target) = self.target(&key("a")).unwrap();
        eventually("puts to be rejected", || async {
            let put = self.put(target, "b", "1");
            (self.try_write(&address, &put).await == Err(Error::DiskFull)).then_some(())
        })
        .await;
        self.delete_key("a").await;
    }

    pub(super) async fn delete_key(&self, name: &str) {
        let (address, target) = self.target(&key(name)).unwrap();
        let mut delete = self.put(target, name, "");
        delete.mutation = Mutation::Delete;
        let result = self.try_write(&address, &delete).await;
        assert!(matches!(result, Ok(WriteOutcome::Deleted(_))), "{result:?}");
    }

    /// Returns the size of the store's SSTs and blob files.
    fn sst_bytes(&self, store: usize) -> u64 {
        self.store(store).host.ctx.engine.stats().bytes
    }
}

#[tokio::test]
async fn full_follower_is_paused_until_freed_or_needed() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.write("a", "1").await;
    cluster.await_caught_up().await;
    let leader = cluster.store(1).host.replica(FIRST).unwrap();
    cluster.fill_disk(2);
    eventually("replication to store 2 to pause", || async {
        leader
            .is_replication_paused(replica(FIRST, 2))
            .then_some(())
    })
    .await;
    let before = cluster.last_log_index(2);
    for value in 0..20 {
        cluster.write("a", &value.to_string()).await;
    }
    assert!(cluster.last_log_index(1) > before);
    assert_eq!(cluster.last_log_index(2), before);

    // The quorum now needs a full store, so only deletes are accepted. Store 2 stays paused,
    // because it would get the puts that it has missed first.
    cluster.fill_disk(3);
    cluster.await_deletes_only().await;
    assert_eq!(cluster.last_log_index(2), before);
    assert_eq!(cluster.last_log_index(3), cluster.last_log_index(1));

    cluster.free_disk(2);
    cluster.free_disk(3);
    cluster.write("a", "2").await;
    cluster.await_caught_up().await;
    cluster.stop_all().await;
}

/// Store 3 appears live, but its replica has none of the new leader's entries. So the quorum needs
/// the full store 1, and the range must reject puts instead of pausing it.
#[tokio::test]
async fn full_follower_is_needed_while_others_lag() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.write("a", "1").await;
    cluster.isolate(3).await;
    let to = replica(FIRST, 2);
    cluster
        .step_on_leader(FIRST, Step::TransferLeader { range: FIRST, to })
        .await;
    eventually("store 2 to become leader", || async {
        (cluster.leader(FIRST)? == 2).then_some(())
    })
    .await;
    cluster.fill_disk(1);
    cluster.await_deletes_only().await;
    cluster.stop_all().await;
}

/// The other follower's store is live, but its replica acknowledges no more entries. Nothing
/// commits while store 2 is paused, so the leader must resume replication to it.
#[tokio::test]
async fn paused_follower_is_resumed_when_another_stops_acknowledging() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    cluster.fill_disk(2);
    let leader = eventually("replication to store 2 to pause", || async {
        let leader = cluster.leader(FIRST)?;
        let local = cluster.store(leader).host.replica(FIRST)?;
        local
            .is_replication_paused(replica(FIRST, 2))
            .then_some(leader)
    })
    .await;

    let follower = if leader == 1 { 3 } else { 1 };
    let (range, replica) = (FIRST, replica(FIRST, follower));
    cluster
        .step(follower, Step::DestroyReplica { range, replica })
        .await;
    cluster.await_deletes_only().await;
    cluster.stop_all().await;
}

/// This must work without a restart and without writes that would trigger a compaction. The deleted
/// values remain as MVCC history at first, so the store must also compact that early. It must do so
/// despite a *hold*, with which a backup keeps the history from being compacted.
#[tokio::test]
async fn full_store_reclaims_space_of_deleted_keys() {
    let cluster = Cluster::with_first_range(1).await;
    let names = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let value = incompressible(1 << 20);
    for name in names {
        cluster.write(name, &value).await;
    }
    cluster.write("small", "1").await;
    let ctx = &cluster.store(1).host.ctx;
    assert!(ctx.engine.reclaim_space(ReclaimMode::Manual).await, "flush");
    hold(&cluster, cluster.revision().await).await.unwrap();
    cluster.fill_disk(1);
    let disk = &cluster.store(1).host.ctx.disk;
    eventually("puts to be rejected", || async {
        disk.rejects_puts().then_some(())
    })
    .await;
    assert!(cluster.sst_bytes(1) > 8 << 20);
    for name in names {
        cluster.delete_key(name).await;
    }
    // A compaction keeps the last change, so make that the delete of a small value.
    cluster.delete_key("small").await;

    // A store drops its history only if that exceeds a quarter of the space that it lacks. Puts
    // resume at 15/16 of the capacity. So shrink the ballast until the store is 20 MiB above that,
    // which the 8 MiB of history justify.
    let ballast = File::options()
        .write(true)
        .open(cluster.ballast(1))
        .unwrap();
    let used = holdfast_common::env::data_dir::size(cluster.members[0].dir.path()).unwrap();
    let excess = used - DISK_BYTES / 16 * 15;
    ballast
        .set_len(2 * DISK_BYTES - excess + (20 << 20))
        .unwrap();
    eventually("space to be reclaimed", || async {
        (cluster.sst_bytes(1) < 1 << 20).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn leader_leaves_a_full_store_and_is_not_sent_back() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.write("a", "1").await;
    let leader = cluster.store(1).host.replica(FIRST).unwrap();
    eventually("a successor", || async { leader.best_successor(&[]) }).await;
    let (address, target) = cluster.target(&key("a")).unwrap();

    // The other stores have space, so the leader must move there. No put may fail with `DiskFull`,
    // even one that arrives just after the store has noticed its full disk.
    cluster.fill_disk(1);
    let deadline = clock::now() + TIMEOUT;
    while leader.is_leader() && clock::now() < deadline {
        let put = cluster.put(target, "a", "1");
        let result = cluster.try_write(&address, &put).await;
        assert_ne!(result, Err(Error::DiskFull));
    }
    let successor = eventually("another leader", || async {
        cluster.leader(FIRST).filter(|store| *store != 1)
    })
    .await;
    cluster.write("a", "2").await;

    let to = replica(FIRST, 1);
    assert!(
        cluster
            .try_step(successor, Step::TransferLeader { range: FIRST, to })
            .await
            .is_err()
    );
    cluster.stop_all().await;
}

/// Kubernetes does not retry `DiskFull`, so one full store of three must not cause it.
#[tokio::test]
async fn full_leader_asks_for_a_retry_until_a_follower_can_take_over() {
    let mut cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.write("a", "1").await;
    let leader = cluster.store(1).host.replica(FIRST).unwrap();
    let (address, target) = cluster.target(&key("a")).unwrap();

    // A restarted follower cannot take over for the duration of a lease, which outlasts the test.
    for follower in [2, 3] {
        eventually("the leader to know the follower's process", || async {
            let store = StoreId(follower as u64);
            leader.is_store_alive(store, clock::now()).then_some(())
        })
        .await;
        cluster.stop(follower).await;
        cluster.start(follower).await;
        eventually("the leader to see the new process", || async {
            let status = leader.ctx.statuses.of(StoreId(follower as u64));
            let is_restarted = leader.is_recently_restarted(replica(FIRST, follower));
            (is_restarted && !status.is_stopping).then_some(())
        })
        .await;
    }
    assert_eq!(leader.best_successor(&[]), None);

    cluster.fill_disk(1);
    let put = || async {
        cluster
            .try_write(&address, &cluster.put(target, "a", "2"))
            .await
    };
    let rejection = eventually("a rejected put", || async { put().await.err() }).await;
    assert!(matches!(rejection, Error::NotReady(_)), "{rejection:?}");

    // Without any store that has space, a retry is pointless.
    cluster.fill_disk(2);
    cluster.fill_disk(3);
    eventually("a final rejection", || async {
        (put().await == Err(Error::DiskFull)).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

/// Store 3 has space, but its replica never catches up, like one that has no room for a snapshot.
/// Clients must learn that the disks are full, instead of retrying until their deadlines.
#[tokio::test]
async fn full_leader_gives_up_on_a_follower_that_does_not_catch_up() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    let (range, replica) = (FIRST, replica(FIRST, 3));
    cluster
        .step(3, Step::DestroyReplica { range, replica })
        .await;
    cluster.write("a", "2").await;

    cluster.fill_disk(1);
    cluster.fill_disk(2);
    eventually("a final rejection", || async {
        let (address, target) = cluster.target(&key("a"))?;
        let ctx = &cluster.store(cluster.leader(FIRST)?).host.ctx;
        let is_low = ctx.statuses.local().is_low;
        let put = cluster.put(target, "a", "3");
        let result = cluster.try_write(&address, &put).await;
        (is_low && result == Err(Error::DiskFull)).then_some(())
    })
    .await;

    // The leader may have paused store 2 before its own disk was low. A delete then commits only
    // once the leader has stopped counting on store 3.
    eventually("a delete to commit", || async {
        let (address, target) = cluster.target(&key("a"))?;
        let mut delete = cluster.put(target, "a", "");
        delete.mutation = Mutation::Delete;
        cluster.try_write(&address, &delete).await.ok()
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn one_full_store_of_three_does_not_justify_shorter_history() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    let host = &cluster.store(2).host;
    eventually("store 2 to know all voters", || async {
        (host.replica(FIRST)?.descriptor()?.voters().count() == 3).then_some(())
    })
    .await;
    assert!(!quorum_needs_space(host));
    cluster.fill_disk(3);
    eventually("the quorum to need store 2", || async {
        quorum_needs_space(host).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn delete_waits_for_space_on_the_leader() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "1").await;
    let before = cluster.last_log_index(1);
    cluster.set_free_bytes(1, Some(1 << 20));
    let free_space = async {
        cluster.await_delayed_write(1).await;
        assert_eq!(cluster.last_log_index(1), before);
        cluster.set_free_bytes(1, None);
    };
    tokio::join!(cluster.delete_key("a"), free_space);
    cluster.stop_all().await;
}

/// The quorum needs this follower, so the leader does not pause it.
#[tokio::test]
async fn follower_without_space_refuses_entries_until_it_has_some() {
    let cluster = Cluster::with_first_range_and(2, Timers::without_elections()).await;
    cluster.write("a", "1").await;
    let before = cluster.last_log_index(2);
    cluster.set_free_bytes(2, Some(1 << 20));
    let free_space = async {
        cluster.await_delayed_write(2).await;
        eventually("the leader to append the entry", || async {
            (cluster.last_log_index(1) > before).then_some(())
        })
        .await;
        assert_eq!(cluster.last_log_index(2), before);
        cluster.set_free_bytes(2, None);
    };
    tokio::join!(cluster.delete_key("a"), free_space);
    cluster.stop_all().await;
}

#[tokio::test]
async fn full_store_locks_keys_for_a_transaction_that_only_deletes() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "1").await;
    cluster.fill_disk(1);
    cluster.await_deletes_only().await;

    let (address, target) = cluster.target(&key("b")).unwrap();
    let lock = Box::new(LockKeys {
        txn: TXN,
        anchor: key("a"),
        conditions: Vec::new(),
        reads: Vec::new(),
        writes: vec![key("b")],
        spans: Vec::new(),
        grace_ms: 0,
        wait: true,
        leases: Default::default(),
    });
    let request = |step| WriteRequest {
        session: SessionId::NONE,
        mutation: Mutation::Step(step),
        ..cluster.put(target, "b", "")
    };
    let put = request(TxnStep::Lock(lock.clone()));
    assert_eq!(
        cluster.try_write(&address, &put).await,
        Err(Error::DiskFull)
    );
    let delete = request(TxnStep::LockToDelete(lock));
    let locked = cluster.try_write(&address, &delete).await;
    assert!(matches!(locked, Ok(WriteOutcome::Locked(_))), "{locked:?}");
    cluster.stop_all().await;
}

#[tokio::test]
async fn snapshot_is_refused_before_it_is_installed_or_received_in_vain() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "1").await;
    let (_dir, file) = cluster.snapshot_file(1).await;
    let host = &cluster.store(1).host;

    // The local replica already has the snapshot's keys, like one that has missed a split. So a
    // snapshot of those keys for any other replica is rejected at its first chunk.
    assert_eq!(host.accept_first_chunk(replica(FIRST, 1), &file), Ok(()));
    let error = host.accept_first_chunk(ReplicaId(999), &file).unwrap_err();
    assert!(error.contains("holds or has reserved"), "{error}");

    cluster.set_free_bytes(1, Some(1 << 20));
    let accepted = host.accept_file(FIRST, replica(FIRST, 1), &file);
    assert!(accepted.is_err_and(|error| error.contains("free space")));
    cluster.stop_all().await;
}
