//! The limit on a store's open scan cursors.
//!
//! A scan holds one permit while its cursor is open. A scan that has to skip many deleted keys in a
//! row must also hold `long_scan_mutex`, so that only one does so at a time.

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use holdfast_common::proto::kv::{Error, ScanRequest};
use holdfast_common::types::key::Span;

use super::*;
use crate::context::SCAN_CURSORS_PER_WORKER;
use crate::replica::read::scan;
use crate::storage::engine::WriteBatch;
use crate::storage::keys;

/// Polls a new scan `polls` times and asserts that it does not finish. The returned future
/// continues the scan and returns its number of rows.
async fn unfinished_scan(
    cluster: &Cluster,
    polls: usize,
) -> LocalBoxFuture<'static, Result<usize, Error>> {
    let host = &cluster.store(1).host;
    let replica = host.replica(FIRST).unwrap();
    let request = ScanRequest {
        target: cluster.target(&key("a")).unwrap().1,
        consistency: Consistency::Stale,
        span: Span::everything(),
        reverse: false,
        keys_only: false,
        limit: 10,
        count_rest: false,
        max_bytes: 1 << 20,
    };
    let rows = async move { Ok(scan::scan(&replica, &request, 0).await?.rows.len()) };
    let mut rows = tokio::task::unconstrained(rows).boxed_local();
    for _ in 0..polls {
        assert_eq!(rows.as_mut().now_or_never(), None);
        // The engine serves requests in order, so this also waits for the scan's snapshot.
        host.ctx.engine.snapshot().await.unwrap();
    }
    rows
}

#[tokio::test]
async fn scan_is_rejected_while_all_cursors_are_open() {
    let cluster = Cluster::with_first_range(1).await;
    // A scan yields between these values.
    for name in ["a", "b", "c"] {
        cluster.write(name, &"v".repeat(256 << 10)).await;
    }
    let mut open = Vec::new();
    for _ in 0..SCAN_CURSORS_PER_WORKER {
        // After two polls, the scan has opened its cursor and yielded.
        open.push(unfinished_scan(&cluster, 2).await);
    }
    let rejected = unfinished_scan(&cluster, 0).await.await;
    assert!(matches!(rejected, Err(Error::NotReady(_))), "{rejected:?}");
    assert_eq!(open.remove(0).await, Ok(3));
    assert_eq!(unfinished_scan(&cluster, 0).await.await, Ok(3));
    drop(open);
    cluster.stop_all().await;
}

/// The scan that holds the mutex may be waiting for a permit, so a scan must release its own.
#[tokio::test]
async fn scan_holds_no_permit_while_it_waits_for_the_long_scan_mutex() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "1").await;
    // These are more tombstones than a scan may skip without the mutex.
    let mut batch = WriteBatch::default();
    for job in 0..5_000 {
        batch.delete(keys::record(format!("q{job:04}").as_bytes()));
    }
    let ctx = &cluster.store(1).host.ctx;
    ctx.engine.write(batch);
    let long_scan_guard = ctx.long_scan_mutex.lock().await;
    let waiting = unfinished_scan(&cluster, 20).await;
    assert_eq!(
        ctx.scan_cursors.available_permits(),
        SCAN_CURSORS_PER_WORKER
    );
    drop(long_scan_guard);
    assert_eq!(waiting.await, Ok(1));
    cluster.stop_all().await;
}
