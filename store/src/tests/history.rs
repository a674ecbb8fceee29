//! History moves with its keys through range changes and restarts.
//!
//! A large value is stored apart from its record, in a *value row*. A store's *GC revision* is the
//! one below which it may drop history (`docs/internals/history.md`).

use holdfast_common::proto::feed::{FeedCursor, Projection};
use holdfast_common::proto::history::{HistoryRequest, HistoryResponse};
use holdfast_common::proto::kv::{CountRequest, CountResponse, ScanRequest};
use holdfast_common::types::key::Span;

use super::split::{RIGHT, split};
use super::*;
use crate::replica::read::{history, scan};
use crate::storage::keys;

/// Returns a value that is stored in a value row.
fn large(text: &str) -> String {
    text.repeat(400)
}

impl Cluster {
    /// Checks the history of a key that was "old" at `then`, and was replaced and deleted later.
    async fn check_history(&self, range: RangeId, name: &'static str, then: Revision) {
        let span = Span::prefix(name);
        let now = self.revision().await;
        let (page, versions, replica) = eventually("reads of the history", || async {
            let (address, target) = self.target(&key(name))?;
            let replica = self.store(self.leader(range)?).host.replica(range)?;
            let limit = 10;
            let max_bytes = 10_000;
            let consistency = Consistency::Snapshot(then);
            let request = ScanRequest {
                target,
                consistency,
                span: span.clone(),
                reverse: false,
                keys_only: false,
                limit,
                max_bytes,
                count_rest: false,
            };
            let page = scan::scan(&replica, &request, 0).await.ok()?;
            for (revision, expected) in [(then, 1), (now, 0)] {
                let request = CountRequest {
                    target,
                    revision,
                    span: span.clone(),
                };
                let counted: Result<CountResponse, Error> =
                    self.call(&address, method::KV_COUNT, &request).await.ok()?;
                assert_eq!(counted.ok()?.count, expected);
            }
            let request = HistoryRequest {
                target,
                key: key(name),
                through: now,
                compact: then,
                limit,
                max_bytes,
            };
            let versions: Result<HistoryResponse, Error> = self
                .call(&address, method::KV_HISTORY, &request)
                .await
                .ok()?;
            Some((page, versions.ok()?, replica))
        })
        .await;
        assert_eq!(
            Vec::from_iter(page.rows.into_iter().map(|row| text(row.record))),
            [large("old")]
        );
        assert_eq!(versions.changes.len(), 3);
        let record = history::get_at(&replica, &key(name), then, false)
            .await
            .unwrap();
        assert_eq!(text(record.unwrap()), large("old"));
        let projection = Projection {
            keys_only: false,
            previous: true,
        };
        let interval = FeedCursor::after(then)..FeedCursor::after(now);
        let page = history::changes(&replica, &span, interval, 10_000, projection)
            .await
            .unwrap();
        let previous = page
            .changes
            .into_iter()
            .map(|item| text(item.change.previous.unwrap()));
        assert_eq!(Vec::from_iter(previous), [&large("old"), "new"]);
        assert_eq!(page.end.last_whole(), now);
    }

    async fn history_rows(&self, store: usize) -> usize {
        let view = self.store(store).host.ctx.engine.snapshot().await.unwrap();
        view.range(&[keys::VALUE], keys::GC_REVISION).count()
    }
}

#[tokio::test]
async fn history_survives_a_move_a_split_a_merge_and_a_restart() {
    // Both keys have a large "old" value at `then`, and are replaced and deleted afterwards. The
    // "oldest" value is replaced before `then`, which becomes the GC revision.
    let mut cluster = Cluster::of(2).await;
    let range = FIRST;
    let first = replica(FIRST, 1);
    cluster
        .step(
            1,
            Step::CreateFirst {
                range,
                replica: first,
            },
        )
        .await;
    for (name, value) in [("a", "oldest"), ("a", "old"), ("z", "old")] {
        cluster.write(name, &large(value)).await;
    }
    let then = cluster.revision().await;
    for name in ["a", "z"] {
        cluster.write(name, "new").await;
        cluster.delete_key(name).await;
    }
    cluster
        .store(1)
        .host
        .ctx
        .engine
        .advance_gc_revision(then)
        .await
        .unwrap();
    cluster.check_history(FIRST, "a", then).await;

    // Move the range to store 2, which receives the history in a Raft snapshot.
    cluster.add_voter(FIRST, 2).await;
    cluster
        .step_on_leader(
            FIRST,
            Step::TransferLeader {
                range,
                to: replica(FIRST, 2),
            },
        )
        .await;
    cluster.change_voters(FIRST, &[], &[first]).await;
    cluster
        .step(
            1,
            Step::DestroyReplica {
                range,
                replica: first,
            },
        )
        .await;
    assert_eq!(cluster.history_rows(1).await, 0);
    cluster.check_history(FIRST, "a", then).await;

    // Split between the two keys, merge the halves again, and restart.
    let mut step = split(Some("m"));
    if let Step::Split { replicas, .. } = &mut step {
        replicas.retain(|(store, _)| *store == StoreId(2));
    }
    cluster.step_on_leader(FIRST, step).await;
    cluster.check_history(FIRST, "a", then).await;
    cluster.check_history(RIGHT, "z", then).await;
    cluster
        .step_on_leader(
            RIGHT,
            Step::Merge {
                range: RIGHT,
                bounds: 2,
            },
        )
        .await;
    cluster.check_history(FIRST, "z", then).await;
    cluster.stop(2).await;
    cluster.start(2).await;
    cluster.check_history(FIRST, "z", then).await;

    // The Raft snapshot carried the sender's GC revision.
    let replica = cluster.store(2).host.replica(FIRST).unwrap();
    assert_eq!(
        history::get_at(&replica, &key("a"), Revision(then.0 - 2), false).await,
        Err(Error::Compacted(then))
    );

    // After garbage collection, only the value rows of the two "old" values remain. That of
    // "oldest" must be gone, whether or not the snapshot included it.
    replica.ctx.engine.collect_values().await.unwrap();
    let values = keys::value_rows(&Span::everything());
    let count = replica
        .ctx
        .engine
        .read(move |view| Ok(view.rows(&values).count()));
    assert_eq!(count.await.unwrap(), 2);
    cluster.stop_all().await;
}

#[tokio::test]
async fn history_is_measured_apart_from_the_range_size() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", &"v".repeat(1 << 20)).await;
    cluster.write("a", "small").await;
    let state = cluster.store(1).host.replica(FIRST).unwrap().shared.clone();
    let mut range = (*state.read().descriptor.clone().unwrap()).clone();
    eventually("a measurement", || async {
        (state.history_bytes(&range) > 1 << 20).then_some(())
    })
    .await;
    // A measurement is valid only for the bounds version at which it was made.
    range.epoch.bounds += 1;
    assert_eq!(
        state.history_bytes(&range),
        0,
        "it does not hold after a split"
    );
    assert!(state.read().size_bytes < 100);
    cluster.stop_all().await;
}
