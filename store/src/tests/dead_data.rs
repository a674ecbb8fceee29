//! Deleted data neither slows down scans nor keeps its disk space.

use holdfast_common::proto::kv::ScanRequest;
use holdfast_common::types::key::Span;
use holdfast_lsm::ReclaimMode;

use super::*;
use crate::replica::read::scan;
use crate::storage::engine::WriteBatch;
use crate::storage::history::{UndoKind, record_change};
use crate::storage::keys;

/// Scans the first range. Returns the keys of each page, and how often the scan was polled.
async fn pages(cluster: &Cluster, reverse: bool, at: Revision) -> (Vec<Vec<Key>>, usize) {
    let replica = cluster.store(1).host.replica(FIRST).unwrap();
    let mut request = ScanRequest {
        target: cluster.target(&key("a")).unwrap().1,
        consistency: Consistency::Snapshot(at),
        span: Span::everything(),
        reverse,
        keys_only: true,
        limit: 10,
        max_bytes: 1_000,
        count_rest: false,
    };
    let mut pages = Vec::new();
    let mut polls = 0;
    loop {
        let mut page = Box::pin(scan::scan(&replica, &request, 0));
        let polls_so_far = &mut polls;
        let counted = std::future::poll_fn(move |context| {
            *polls_so_far += 1;
            page.as_mut().poll(context)
        });
        let page = counted.await.unwrap();
        pages.push(page.rows.into_iter().map(|row| row.key).collect());
        request.span = match page.resume_key {
            None => return (pages, polls),
            Some(end) if reverse => Span::new("", end).unwrap(),
            Some(start) => Span::new(start, "").unwrap(),
        };
    }
}

#[tokio::test]
async fn scan_over_tombstones_yields_is_bounded_and_is_not_repeated() {
    for (reverse, first, last) in [(false, "a", "z"), (true, "z", "a")] {
        let cluster = Cluster::with_first_range(1).await;
        cluster.write("a", "1").await;
        cluster.write("z", "1").await;
        let mut batch = WriteBatch::default();
        // A page ends after about 200,000 tombstones, and a scan yields after every 512. So the
        // first scan needs two pages and about 410 polls.
        for job in 0..210_000 {
            batch.delete(keys::record(format!("q{job:06}").as_bytes()));
        }
        cluster.store(1).host.ctx.engine.write(batch);

        let (keys, polls) = pages(&cluster, reverse, cluster.revision().await).await;
        assert_eq!(keys, [[key(first)], [key(last)]]);
        assert!(polls > 400, "{polls}");
        // The second scan seeks past the tombstones that the first has found, but must still see a
        // key that was written among them.
        cluster.write("q100000", "1").await;
        let (keys, polls) = pages(&cluster, reverse, cluster.revision().await).await;
        assert_eq!(keys, [[key(first), key("q100000"), key(last)]]);
        assert!(polls < 10, "{polls}");
        cluster.stop_all().await;
    }
}

#[tokio::test]
async fn queue_poll_skips_the_history_of_finished_jobs() {
    let cluster = Cluster::with_first_range(1).await;
    let mut batch = WriteBatch::default();
    // Add the history of 30,000 jobs that were deleted long ago. A snapshot scan must find the one
    // job that was deleted after its revision, without visiting the others.
    for job in 0..30_000 {
        let job = key(&format!("q{job:05}"));
        record_change(&mut batch, &job, Revision(1), 0, UndoKind::Delete, None);
    }
    cluster.store(1).host.ctx.engine.write(batch);
    cluster.write("q30000", "job").await;
    let revision = cluster.revision().await;
    cluster.delete_key("q30000").await;
    let (keys, polls) = pages(&cluster, false, revision).await;
    assert_eq!(keys, [[key("q30000")]]);
    assert!(polls < 10, "{polls}");
    cluster.stop_all().await;
}

#[tokio::test]
async fn space_of_overwritten_rows_is_reclaimed_after_a_restart() {
    let mut cluster = Cluster::with_first_range(1).await;
    let sst_bytes = |cluster: &Cluster| cluster.store(1).host.ctx.engine.stats().bytes;
    let value = incompressible(1 << 20);
    for name in 0..20 {
        cluster.write(&name.to_string(), &value).await;
    }
    assert!(
        cluster
            .store(1)
            .host
            .ctx
            .engine
            .reclaim_space(ReclaimMode::Manual)
            .await
    );
    let full = sst_bytes(&cluster);
    // Overwrite 9 of the 20 values, and allow their history to be dropped. The restarted store must
    // then free their space by itself.
    for name in 0..9 {
        cluster.write(&name.to_string(), "small").await;
    }
    let engine = &cluster.store(1).host.ctx.engine;
    let last = cluster.revision().await;
    engine.advance_gc_revision(last.next()).await.unwrap();
    cluster.stop(1).await;
    cluster.start(1).await;
    eventually("reclamation", || async {
        (sst_bytes(&cluster) < full * 3 / 4).then_some(())
    })
    .await;
    assert_eq!(cluster.read("19").await.unwrap().len(), 1 << 20);
    cluster.stop_all().await;
}
