//! Tests of disk failures and disk stalls.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use futures::executor::block_on;
use holdfast_common::env::clock;
use openraft::storage::RaftLogStorage;

use super::*;
use crate::log::{Error, LocalWrite};
use crate::types::Vote;

#[tokio::test]
async fn failed_fsync_fails_all_later_operations() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut failure = engine.failure();
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=4).await;
    assert_eq!(*failure.borrow_and_update(), None);

    engine
        .shared
        .database
        .fail_next_sync
        .store(true, Ordering::Relaxed);
    let result = begin_append(&mut log, vec![entry(1, 5)]).await.await;
    assert!(result.is_err(), "the callback gets the error");
    failure.changed().await.expect("receive the failure");
    assert!(matches!(*failure.borrow(), Some(Error::Failed(_))));

    // The disk works again, but operations must keep failing because its contents are unknown.
    engine
        .shared
        .database
        .fail_next_sync
        .store(false, Ordering::Relaxed);
    assert!(
        begin_append(&mut log, vec![entry(1, 6)])
            .await
            .await
            .is_err()
    );
    assert!(log.save_vote(&Vote::new(2, ReplicaId(2))).await.is_err());
    assert!(log.truncate_after(None).await.is_err());
    assert!(log.purge(id(1, 3)).await.is_err());
    assert!(log.get_log_state().await.is_err());
    assert!(log.try_get_log_entries(0..5).await.is_err());
    assert!(
        engine
            .local_commit(vec![LocalWrite::Delete(Bytes::from_static(b"k"))])
            .await
            .is_err()
    );
    assert!(engine.local_get(b"k").is_err());
    assert!(engine.groups().is_err());
    assert!(
        engine
            .drop_group(RangeId(1), ReplicaId(1001))
            .await
            .is_err()
    );
    drop((log, engine));

    // All acknowledged entries are present after a restart.
    let read = read(&group(&open(dir.path()), 1), 0..5).await;
    assert_eq!(read, term_index_pairs(1, 0..=4));
}

#[tokio::test]
async fn failure_reaches_current_batch_and_queued_writes() {
    let dir = temp_dir();
    let engine = open(dir.path());
    engine
        .shared
        .database
        .fail_next_sync
        .store(true, Ordering::Relaxed);
    let mut pending = Vec::new();
    for n in 0..20 {
        let mut log = group(&engine, n);
        pending.push(begin_append(&mut log, vec![entry(1, 0)]).await);
    }
    for durable in pending {
        assert!(durable.await.is_err());
    }
}

#[test]
fn stalled_batch_is_visible_to_monitor() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    let monitor = engine.stall_monitor();
    let stall = engine.stall_disk(Duration::from_secs(60));
    let appended = block_on(begin_append(&mut log, vec![entry(1, 0)]));
    while monitor.batch_duration(clock::now()).is_zero() {
        std::thread::yield_now();
    }
    drop(stall);
    block_on(appended).expect("append");
    assert!(monitor.batch_duration(clock::now()).is_zero());
}

#[test]
fn sync_probes_disk_without_pending_writes() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let commits = engine.commits();
    block_on(engine.sync()).expect("sync");
    assert!(engine.commits() > commits);

    let stall = engine.stall_disk(Duration::from_secs(60));
    let mut synced = Box::pin(engine.sync());
    assert_eq!((&mut synced).now_or_never(), None);
    drop(stall);
    block_on(synced).expect("sync");
}

#[tokio::test]
async fn directory_cannot_be_opened_twice() {
    let dir = temp_dir();
    let engine = open(dir.path());
    assert!(matches!(
        try_open(dir.path()),
        Err(OpenError::Locked { .. })
    ));
    drop(engine);
    open(dir.path());
}

#[tokio::test]
async fn unsupported_format_is_rejected_without_changes() {
    let dir = temp_dir();
    drop(open(dir.path()));
    std::fs::write(dir.path().join("FORMAT"), "holdfast raft log 2\n").expect("write");
    let before = std::fs::read(dir.path().join("acknowledged")).expect("read");
    let error = try_open(dir.path()).err().expect("open is rejected");
    assert!(
        matches!(error, OpenError::UnsupportedFormat { .. }),
        "{error}"
    );
    assert_eq!(
        std::fs::read(dir.path().join("acknowledged")).expect("read"),
        before
    );
}

#[tokio::test]
async fn reads_and_metrics_do_not_block_on_stalled_disk() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let record = LocalWrite::Put(Bytes::from("a"), Bytes::from("1"));
    engine.local_commit(vec![record]).await.expect("commit");
    let stall = engine.stall_disk(Duration::from_secs(30));
    let commits = engine.commits();
    let mut log = group(&engine, 1);
    let appended = begin_append(&mut log, vec![entry(1, 0)]).await;
    let submitted_at = clock::now();
    while engine
        .stall_monitor()
        .batch_duration(clock::now())
        .is_zero()
    {
        clock::sleep(Duration::from_millis(1)).await;
    }

    engine.update_metrics();
    assert_eq!(engine.local_scan(b"a").expect("scan").len(), 1);
    assert_eq!(
        engine.commits(),
        commits,
        "the reads blocked until the stall ended"
    );
    let later = submitted_at + Duration::from_secs(5);
    assert!(engine.stall_monitor().oldest_append_age(later) >= Duration::from_secs(5));
    drop(stall);
    appended.await.expect("append");
}
