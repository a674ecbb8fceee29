//! Stores that run short of room.

use std::fs::{self, File};
use std::path::PathBuf;

use holdfast_common::proto::kv::{Error, Mutation, WriteOutcome};
use holdfast_common::proto::placement::Step;
use openraft::async_runtime::watch::WatchReceiver;

use super::{Cluster, DISK_BYTES, FIRST, Timers, eventually, key, replica};

impl Cluster {
    fn ballast(&self, store: usize) -> PathBuf {
        self.members[store - 1].dir.path().join("ballast")
    }

    /// Has a store's directory seem to take more than it may: the file is nothing but a hole.
    pub(super) fn fill(&self, store: usize) {
        let ballast = File::create(self.ballast(store)).unwrap();
        ballast.set_len(2 * DISK_BYTES).unwrap();
    }

    fn free(&self, store: usize) {
        fs::remove_file(self.ballast(store)).unwrap();
    }

    /// The end of a store's log of the first range.
    fn last_entry(&self, store: usize) -> Option<u64> {
        let metrics = self.store(store).host.replica(FIRST).unwrap().raft.metrics();
        metrics.borrow_watched().last_log_index
    }

    /// Waits until every follower of the first store has all of its log.
    async fn all_caught_up(&self) {
        eventually("everybody has everything", || async {
            let last = self.last_entry(1);
            [2, 3]
                .iter()
                .all(|follower| self.last_entry(*follower) == last)
                .then_some(())
        })
        .await;
    }

    /// Waits until the first range takes only what makes room, and has it take that.
    async fn takes_removals_alone(&self) {
        let (address, target) = self.target(&key("a")).unwrap();
        eventually("puts are refused", || async {
            let put = self.put(target, "b", "1");
            (self.try_write(&address, &put).await == Err(Error::DiskFull)).then_some(())
        })
        .await;
        self.remove("a").await;
    }

    async fn remove(&self, name: &str) {
        let (address, target) = self.target(&key(name)).unwrap();
        let mut removal = self.put(target, name, "");
        removal.mutation = Mutation::Delete;
        let removed = self.try_write(&address, &removal).await;
        assert!(matches!(removed, Ok(WriteOutcome::Deleted(_))), "{removed:?}");
    }

    /// What a store's tables take on disk.
    fn table_bytes(&self, store: usize) -> u64 {
        let usage = self.store(store).host.site.engine.usage();
        usage.disk_bytes.saturating_sub(usage.journal_bytes)
    }
}

#[tokio::test]
async fn a_store_without_room_is_left_alone_until_it_has_some_or_is_needed() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.write("a", "1").await;
    cluster.all_caught_up().await;
    let leader = cluster.store(1).host.replica(FIRST).unwrap();
    cluster.fill(2);
    eventually("the second store is left alone", || async {
        leader.leaves_alone(replica(FIRST, 2)).then_some(())
    })
    .await;
    let before = cluster.last_entry(2);
    for value in 0..20 {
        cluster.write("a", &value.to_string()).await;
    }
    assert!(cluster.last_entry(1) > before);
    assert_eq!(cluster.last_entry(2), before);

    // There is no majority without them: only what makes room is taken, and they get it.
    cluster.fill(3);
    cluster.takes_removals_alone().await;
    cluster.all_caught_up().await;

    cluster.free(2);
    cluster.free(3);
    cluster.write("a", "2").await;
    cluster.all_caught_up().await;
    cluster.stop_all().await;
}

/// The third store answers, as far as anybody can tell, but its replica has nothing of what the leader has.
#[tokio::test]
async fn a_store_without_room_is_needed_until_the_others_have_caught_up() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.write("a", "1").await;
    cluster.cut_off(3).await;
    let to = replica(FIRST, 2);
    cluster
        .led_step(FIRST, Step::TransferLeader { range: FIRST, to })
        .await;
    eventually("the second store leads", || async {
        (cluster.leader(FIRST)? == 2).then_some(())
    })
    .await;
    cluster.fill(1);
    cluster.takes_removals_alone().await;
    cluster.stop_all().await;
}

/// It is not started again, and nothing is written that would have its tables merged.
#[tokio::test]
async fn a_store_without_room_has_back_what_removed_keys_took() {
    let cluster = Cluster::with_first_range(1).await;
    let names = ["a", "b", "c", "d", "e", "f", "g", "h"];
    for name in names {
        cluster.write(name, &"v".repeat(1 << 20)).await;
    }
    cluster.fill(1);
    eventually("everything lies in tables", || async {
        (cluster.table_bytes(1) > 8 << 20).then_some(())
    })
    .await;
    for name in names {
        cluster.remove(name).await;
    }
    eventually("its room is back", || async {
        (cluster.table_bytes(1) < 1 << 20).then_some(())
    })
    .await;
    cluster.stop_all().await;
}
