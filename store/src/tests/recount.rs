//! Tests that sizes become exact again after a split has divided them wrongly.
//!
//! A split only estimates the size and key count of each half. A later *recount* scans the range,
//! corrects both through the Raft log, and sets `is_size_exact`.

use holdfast_common::types::ids::{RangeId, StoreId};

use super::merge::merge;
use super::split::RIGHT;
use super::{Cluster, FIRST, eventually, key, replica};
use crate::fsm::apply::SplitResult;
use crate::fsm::command::{Command, Split};
use crate::storage::split_check;

impl Cluster {
    /// Splits the first range at `m`, and attributes all of its data to the right half.
    async fn split_with_wrong_estimate(&self, right: RangeId) {
        let leader = self.await_leader(FIRST).await;
        let parent = self.store(leader).host.replica(FIRST).unwrap().descriptor();
        let replicas = (1..=3).map(|store| (StoreId(store as u64), replica(right, store)));
        let split = Command::Split(Split {
            bounds: parent.unwrap().epoch.bounds,
            at: key("m"),
            right,
            replicas: replicas.collect(),
            right_size: u64::MAX,
            right_keys: u64::MAX,
        });

        // A repeated split is rejected, because its bounds are stale.
        eventually("the split", || async {
            let leader = self.store(self.leader(FIRST)?).host.replica(FIRST)?;
            let proposed = leader.propose_in_term::<SplitResult>(leader.term(), &split, || {});
            proposed.await.is_ok().then_some(())
        })
        .await;
        self.await_leader(right).await;
    }

    /// Waits until every running replica of `range` has `keys` keys and the size of its records,
    /// and has recorded that.
    async fn await_exact_size(&self, range: RangeId, keys: u64) {
        for (_, store) in self.running() {
            eventually("an exact size", || async {
                let state = store.host.replica(range)?.shared.get();
                let span = state.descriptor?.span.clone();
                let engine = &store.host.ctx.engine;
                let scanned = engine.read(move |view| split_check::span_size(view, &span));
                let scanned = scanned.await.unwrap();
                let is_exact = state.keys == keys && scanned == (state.size_bytes, keys);
                (is_exact && state.extension.is_size_exact).then_some(())
            })
            .await;
        }
    }
}

#[tokio::test]
async fn sizes_become_exact_after_a_restart_and_after_each_split() {
    let mut cluster = Cluster::with_first_range(3).await;
    for (name, length) in [("a", 10), ("b", 5_000), ("c", 0), ("z", 100)] {
        cluster.write(name, &"v".repeat(length)).await;
    }
    cluster.split_with_wrong_estimate(RIGHT).await;
    cluster.write("d", "after the split").await;

    // Restart the leader that proposed the split. The recount must not depend on its memory.
    let leader = cluster.await_leader(FIRST).await;
    cluster.stop(leader).await;
    cluster.start(leader).await;
    cluster.write("y", "after the restart").await;
    cluster.await_exact_size(FIRST, 4).await;
    cluster.await_exact_size(RIGHT, 2).await;

    // The flag is durable, so a restart does not cause another recount.
    cluster.stop(leader).await;
    cluster.start(leader).await;
    let restarted = cluster.store(leader).host.replica(FIRST).unwrap();
    assert!(restarted.shared.read().extension.is_size_exact);
    drop(restarted);

    cluster.step_on_leader(RIGHT, merge(2)).await;
    cluster.await_one_range().await;
    cluster.await_exact_size(FIRST, 6).await;

    let right = RangeId(3);
    cluster.split_with_wrong_estimate(right).await;
    cluster.await_exact_size(FIRST, 4).await;
    cluster.await_exact_size(right, 2).await;
    cluster.stop_all().await;
}
