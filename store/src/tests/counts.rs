//! Tests of key counts. A count is exact at any revision. Only the first count of a span scans it,
//! and later ones must succeed without a scan.

use holdfast_common::proto::kv::{CountRequest, CountResponse};

use super::split::{RIGHT, split};
use super::*;

impl Cluster {
    /// Counts all keys in the range that contains `name`.
    async fn count(&self, name: &str, revision: Revision) -> u64 {
        let counted = eventually("a count", || async {
            let (address, target) = self.target(&key(name))?;
            let leader = self.store(self.leader(target.range)?);
            let span = leader
                .host
                .replica(target.range)?
                .descriptor()?
                .span
                .clone();
            let request = CountRequest {
                target,
                revision,
                span,
            };
            let counted: Result<CountResponse, Error> =
                self.call(&address, method::KV_COUNT, &request).await.ok()?;
            counted.ok()
        })
        .await;
        assert_eq!(counted.resume_key, None);
        counted.count
    }

    /// Creates, overwrites and deletes keys that start with `name`, in a range that already has
    /// `keys` keys. Then checks the count as of each write. The range ends up with one more key.
    async fn check_counts_under_writes(&self, name: &str, keys: u64) {
        let start = self.revision().await;
        assert_eq!(self.count(name, start).await, keys);

        // A count that scans needs one of these permits. Take them all, so that the counts below
        // succeed only if they need no scan.
        let slots = &self.store(1).host.ctx.count_reads;
        let all = crate::context::MAX_HISTORY_READS as u32 / 2;
        let _slots = slots.acquire_many(all).await.unwrap();

        let (kept, deleted) = (format!("{name}1"), format!("{name}2"));
        let mut expected = vec![(start, keys)];
        for (written, added) in [(&deleted, 1), (&kept, 2), (&kept, 2)] {
            self.write(written, "value").await;
            expected.push((self.revision().await, keys + added));
        }
        self.delete_key(&deleted).await;
        expected.push((self.revision().await, keys + 1));
        for (revision, keys) in expected {
            assert_eq!(self.count(name, revision).await, keys, "at {revision}");
        }
    }
}

#[tokio::test]
async fn counts_are_exact_without_scans_across_a_split_a_merge_and_a_restart() {
    let mut cluster = Cluster::with_first_range(1).await;
    cluster.check_counts_under_writes("a", 0).await;
    let early = cluster.revision().await;
    cluster.check_counts_under_writes("x", 1).await;

    let mut step = split(Some("m"));
    if let Step::Split { replicas, .. } = &mut step {
        replicas.truncate(1);
    }
    cluster.step_on_leader(FIRST, step).await;
    cluster.check_counts_under_writes("y", 1).await;
    assert_eq!(cluster.count("y", early).await, 0);

    // The left range has not been counted since the split. Its old count covers the merged range,
    // but lacks the writes to the right one.
    let merge = Step::Merge {
        range: RIGHT,
        bounds: 2,
    };
    cluster.step_on_leader(RIGHT, merge).await;
    eventually("the merge", || async {
        (cluster.target(&key("y"))?.1.range == FIRST).then_some(())
    })
    .await;
    cluster.check_counts_under_writes("z", 3).await;
    assert_eq!(cluster.count("a", early).await, 1);

    cluster.stop(1).await;
    cluster.start(1).await;
    assert_eq!(cluster.count("a", early).await, 1);
    cluster.check_counts_under_writes("b", 4).await;
    cluster.stop_all().await;
}
