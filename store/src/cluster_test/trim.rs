//! Logs lose what every replica has.

use holdfast_common::proto::placement::Step;
use holdfast_common::range::{Replica, Role};

use super::{Cluster, FIRST, StoreId, Timers, eventually, replica};
use crate::{memory, trim};

impl Cluster {
    /// The last entry that a store has purged of the first range, and its last of all.
    fn log_of(&self, store: usize) -> (u64, u64) {
        let bounds = self.store(store).log.log_bounds(FIRST, replica(FIRST, store));
        let bounds = bounds.unwrap();
        let [purged, last] = [bounds.purged, bounds.last].map(|id| id.map_or(0, |id| id.index));
        (purged, last)
    }

    /// Far less than a replica keeps by itself.
    async fn write_enough_to_trim(&self) {
        for _ in 0..8 {
            self.write("a", &"x".repeat(16 << 10)).await;
        }
    }

    /// Trims until a store has purged up to `wanted` at least; says up to where.
    async fn trim_to(&self, store: usize, wanted: u64) -> u64 {
        eventually("a trimmed log", || async {
            trim::trim(&self.store(store).host).await;
            Some(self.log_of(store).0).filter(|purged| *purged >= wanted)
        })
        .await
    }

    /// Waits until the leader knows that everybody has all of its log; says where that ends.
    async fn all_copied(&self) -> u64 {
        eventually("everybody has everything", || async {
            let leader = self.leader(FIRST)?;
            let copied = self.store(leader).host.replica(FIRST)?.copied();
            (copied == self.log_of(leader).1).then_some(copied)
        })
        .await
    }
}

#[tokio::test]
async fn nobody_keeps_what_all_have_and_whoever_leads_next_does_without() {
    let mut cluster = Cluster::with_first_range(3).await;
    cluster.write_enough_to_trim().await;
    let last = cluster.all_copied().await;
    for store in 1..=3 {
        assert_eq!(cluster.trim_to(store, last - 1).await, last - 1);
    }
    let leader = cluster.await_leader(FIRST).await;
    cluster.stop(leader).await;
    cluster.write("b", "1").await;
    cluster.start(leader).await;
    assert!(cluster.all_copied().await > last);
    for store in 1..=3 {
        assert_eq!(
            cluster.log_of(store).0,
            last - 1,
            "a snapshot would have moved it"
        );
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn all_keep_what_one_lacks() {
    // Another leader would not know what the one that is away has.
    let mut cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.write_enough_to_trim().await;
    let copied = cluster.all_copied().await;
    let (_, has) = cluster.log_of(3);
    cluster.stop(3).await;
    cluster.write_enough_to_trim().await;
    for store in 1..=2 {
        let purged = cluster.trim_to(store, copied - 1).await;
        assert!(purged < has, "{purged} of {has}");
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_learner_counts_too() {
    let mut cluster = Cluster::with_first_range(1).await;
    let learner = Replica {
        id: replica(FIRST, 2),
        store: StoreId(2),
        role: Role::Learner,
    };
    cluster.write_enough_to_trim().await;
    let step = Step::AddLearner {
        range: FIRST,
        replica: learner,
    };
    cluster.led_step(FIRST, step).await;
    let before = cluster.log_of(1).0;
    assert_eq!(cluster.trim_to(1, before).await, before);
    cluster.stop(1).await;
}

#[tokio::test]
async fn a_full_memtable_has_logs_trimmed() {
    let mut cluster = Cluster::with_timers(2, Timers::without_elections()).await;
    cluster.memory_bytes = memory::LEAST;
    for store in 1..=2 {
        cluster.stop(store).await;
        cluster.start(store).await;
    }
    cluster.create_first_range().await;
    let begin = cluster.all_copied().await;
    // More than the memtable of either, and less than the 4 MiB that a replica keeps by itself.
    for _ in 0..62 {
        cluster.write("a", &"x".repeat(64 << 10)).await;
    }
    for store in 1..=2 {
        let is_trimmed = || async { (cluster.log_of(store).0 > begin).then_some(()) };
        eventually("a trimmed log", is_trimmed).await;
    }
    cluster.stop_all().await;
}
