//! Tests of reads from the cache, from disk, and concurrently with log changes.

use futures::{FutureExt, StreamExt};
use openraft::RaftLogReader;
use openraft::storage::{LeaderBoundedStreamError, RaftLogStorage};

use super::*;
use crate::log::reader::MAX_BLOCKING_READS;
use crate::types::Vote;

#[tokio::test]
async fn evicted_entries_are_read_from_the_disk() {
    let dir = temp_dir();
    let options = LogOptions {
        group_cache_bytes: 8 << 10,
        ..LogOptions::default()
    };
    let engine = LogEngine::open(dir.path(), options).expect("open");
    let mut log = group(&engine, 1);
    for index in 0..100 {
        append(&mut log, vec![padded_entry(1, index, 1000)]).await;
    }
    let cached = log
        .group
        .state
        .lock()
        .cache
        .first_index()
        .expect("something is cached");
    assert!(cached > 80, "cached from {cached}");
    assert_eq!(read(&log, 0..100).await, term_index_pairs(1, 0..=99));
    assert_eq!(read(&log, 10..20).await, term_index_pairs(1, 10..=19));
    assert_eq!(
        read(&log, cached - 2..cached + 2).await,
        term_index_pairs(1, cached - 2..=cached + 1)
    );
    assert_eq!(read(&log, 500..600).await, []);

    log.truncate_after(Some(id(1, 49))).await.expect("truncate");
    append_range(&mut log, 2, 50..=55).await;
    assert_eq!(
        read(&log, 48..99).await,
        [term_index_pairs(1, 48..=49), term_index_pairs(2, 50..=55)].concat()
    );
}

/// A read ends with the entry that reaches 1 MiB. That is the first one for an entry of 3 MiB, and
/// the fourth for entries of 300 KiB.
#[tokio::test]
async fn limited_read_respects_limit_and_is_never_empty() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append(&mut log, vec![padded_entry(1, 0, 3 << 20)]).await;
    append(
        &mut log,
        (1..=10)
            .map(|index| padded_entry(1, index, 300 << 10))
            .collect(),
    )
    .await;
    let indices = |entries: Vec<Entry>| {
        entries
            .iter()
            .map(|entry| entry.log_id.index)
            .collect::<Vec<_>>()
    };
    for _ in ["from the cache", "from the disk"] {
        assert_eq!(
            indices(log.limited_get_log_entries(0, 11).await.expect("read")),
            [0]
        );
        assert_eq!(
            indices(log.limited_get_log_entries(1, 11).await.expect("read")),
            [1, 2, 3, 4]
        );
        assert_eq!(
            indices(log.limited_get_log_entries(9, 11).await.expect("read")),
            [9, 10]
        );
        log.group.state.lock().cache.truncate_from(0);
    }
    let streamed: Vec<_> = log.entries_stream(0..11).await.collect().await;
    assert_eq!(streamed.len(), 11);
}

#[tokio::test]
async fn large_uncached_read_is_offloaded_and_awaited_by_close() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=99).await;
    // Hold all permits for blocking threads, so that only a read that needs none completes: one
    // from the cache, or a small one from the disk.
    let readers = engine.shared.read_permits.clone();
    let permits = readers.acquire_many(MAX_BLOCKING_READS).await;
    assert!(log.limited_get_log_entries(0, 100).now_or_never().is_some());
    log.group.state.lock().cache.truncate_from(0);
    assert!(log.limited_get_log_entries(0, 1).now_or_never().is_some());
    assert!(log.limited_get_log_entries(0, 100).now_or_never().is_none());
    drop(permits);
    assert_eq!(
        log.limited_get_log_entries(0, 100)
            .await
            .expect("read")
            .len(),
        100
    );

    // A cancelled read keeps running on its thread. `close` must wait for it, or the directory
    // could not be opened again.
    drop(log.limited_get_log_entries(0, 100).now_or_never());
    drop(log);
    engine.close().await;
    open(dir.path()).close().await;
}

#[tokio::test]
async fn stream_ends_when_leader_changes() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append(
        &mut log,
        (0..=9)
            .map(|index| padded_entry(1, index, 400 << 10))
            .collect(),
    )
    .await;
    let vote = Vote::new_committed(1, ReplicaId(1));
    log.save_vote(&vote).await.expect("save the vote");
    let mut reader = log.get_log_reader().await;
    // The entries are too large for one read, so the stream is unfinished when the vote changes.
    let mut stream = Box::pin(reader.leader_bounded_stream(vote.leader_id, 0..10).await);
    let first = stream
        .next()
        .await
        .expect("stream yields an entry")
        .expect("leader is unchanged");
    assert_eq!(first.log_id, id(1, 0));
    log.save_vote(&Vote::new(2, ReplicaId(2)))
        .await
        .expect("save the vote");
    let rest: Vec<_> = stream.collect().await;
    assert!(
        rest.len() < 9,
        "no further entries are read after the leader change"
    );
    assert!(matches!(
        rest.last(),
        Some(Err(LeaderBoundedStreamError::LeaderChanged(_)))
    ));
}

/// Stored entries are never cached, so every read goes to the database while the tail is rewritten
/// and the head is compacted away. Each read must still see a consistent log: consecutive entries,
/// each exactly as it was appended.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn reads_are_consistent_during_truncation_and_purge() {
    let dir = temp_dir();
    let options = LogOptions {
        group_cache_bytes: 0,
        total_cache_bytes: 0,
        memtable_bytes: 32 << 10,
        ..LogOptions::default()
    };
    let engine = LogEngine::open(dir.path(), options).expect("open");
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=30).await;
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let mut readers = tokio::task::JoinSet::new();
    for _ in 0..2 {
        let log = log.clone();
        let stopped = stopped.clone();
        readers.spawn(async move {
            let mut reads = 0;
            while !*stopped.borrow() {
                let entries = read(&log, 0..u64::MAX).await;
                assert!(!entries.is_empty(), "the log is never empty");
                assert!(
                    entries.is_sorted_by(|a, b| a.0 <= b.0 && a.1 + 1 == b.1),
                    "{entries:?}"
                );
                reads += 1;
                tokio::task::yield_now().await;
            }
            reads
        });
    }
    // Each term removes up to six entries from the tail, appends ten, and purges all but the last
    // 24.
    let mut end = 31;
    for term in 2..300 {
        end -= term % 7;
        log.truncate_after(Some(id(log_term(&log, end - 1).await, end - 1)))
            .await
            .expect("truncate");
        append_range(&mut log, term, end..=end + 9).await;
        end += 10;
        let purged = end - 25;
        log.purge(id(log_term(&log, purged).await, purged))
            .await
            .expect("purge");
    }
    stop.send_replace(true);
    let reads: u64 = readers.join_all().await.into_iter().sum();
    assert!(reads > 0);
    assert_eq!(*engine.failure().borrow(), None);
}

/// Returns the term of the entry at `index`.
async fn log_term(log: &GroupLog, index: u64) -> u64 {
    read(log, index..index + 1).await[0].0
}
