//! Tests of when purged entries are removed from disk.
//!
//! A purge only records the index up to which a group's entries are no longer needed. Flushes and
//! compactions drop them later. `read` returns what Raft sees, and `stored_indices` what the
//! database still holds.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_lsm::ReclaimMode;
use openraft::storage::RaftLogStorage;

use super::*;
use crate::log::database::LogRow;

#[tokio::test]
async fn compaction_drops_purged_entries() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=999).await;
    log.purge(id(1, 899)).await.expect("purge");
    assert_eq!(bounds(&log).await, (Some(id(1, 899)), Some(id(1, 999))));
    assert_eq!(read(&log, 0..9999).await, term_index_pairs(1, 900..=999));
    assert!(engine.reclaim_space(ReclaimMode::Manual).await);
    assert_eq!(stored_indices(&engine, 1), (900..=999).collect::<Vec<_>>());
    assert_eq!(read(&log, 0..9999).await, term_index_pairs(1, 900..=999));
}

/// A power failure may undo a purge that is not durable yet.
#[tokio::test]
async fn entries_are_kept_until_purge_is_durable() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=99).await;
    log.purge(id(1, 49)).await.expect("purge");

    // Commit the purge without a sync, and compact the database directly. Unlike that,
    // `reclaim_space` syncs first.
    let later_write = vec![LogRow::raft(b"\x10none", None)];
    engine
        .shared
        .write(later_write, false, None)
        .await
        .expect("commit");
    let database = &engine.shared.database;
    assert_eq!(database.lsm.reclaim(ReclaimMode::Manual).await, Ok(true));
    assert_eq!(stored_indices(&engine, 1), (0..=99).collect::<Vec<_>>());

    assert!(engine.reclaim_space(ReclaimMode::Manual).await);
    assert_eq!(stored_indices(&engine, 1), (50..=99).collect::<Vec<_>>());
    assert_eq!(read(&log, 0..999).await, term_index_pairs(1, 50..=99));
}

/// A single group's keys only increase, so its SSTs would not overlap, and compactions would move
/// them down without dropping any entry. The *sentinel* prevents that: it is a row with the highest
/// key, which the database adds to every batch.
#[tokio::test]
async fn purged_entries_of_single_group_are_compacted_away() {
    const ENTRIES: u64 = 16;
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    for index in 0..ENTRIES {
        append(&mut log, vec![padded_entry(1, index, 1 << 20)]).await;
        engine.shared.database.lsm.flush().expect("flush");
        log.purge(id(1, index)).await.expect("purge");
    }
    // Compactions run in the background, without a request.
    let compacted = async {
        while stored_indices(&engine, 1).len() >= 8 {
            clock::sleep(Duration::from_millis(5)).await;
        }
    };
    let result = clock::timeout(Duration::from_secs(60), compacted).await;
    result.expect("most purged entries are dropped");
}

#[tokio::test]
async fn recreated_group_sees_no_old_entries() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let database = &engine.shared.database;
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=9).await;
    database.lsm.flush().expect("flush");
    // Simulate a snapshot that replaces entries written by another leader.
    log.truncate_after(Some(id(1, 3))).await.expect("truncate");
    log.purge(id(2, 100)).await.expect("purge");
    engine.sync().await.expect("sync");
    database.lsm.flush().expect("flush");
    assert_eq!(
        stored_indices(&engine, 1),
        [0, 1, 2, 3],
        "truncated entries stay deleted"
    );

    engine
        .drop_group(RangeId(1), ReplicaId(1001))
        .await
        .expect("drop the group");
    assert_eq!(stored_indices(&engine, 1), [0; 0]);
    log = group(&engine, 1);
    append_range(&mut log, 5, 0..=1).await;
    database.lsm.flush().expect("flush");
    assert!(engine.reclaim_space(ReclaimMode::Manual).await);
    assert_eq!(stored_indices(&engine, 1), [0, 1]);
    drop((log, engine));

    assert_eq!(
        read(&group(&open(dir.path()), 1), 0..99).await,
        term_index_pairs(5, 0..=1)
    );
}

/// A flush or a compaction has dropped the purged entries, but the WAL, which is read again on
/// restart, still contains them.
#[tokio::test]
async fn filtered_entries_do_not_reappear_after_restart() {
    for flush_before_purge in [false, true] {
        let dir = temp_dir();
        let engine = open(dir.path());
        let database = &engine.shared.database;
        let mut log = group(&engine, 1);
        append_range(&mut log, 1, 0..=9).await;
        if flush_before_purge {
            database.lsm.flush().expect("flush");
        }
        log.purge(id(1, 9)).await.expect("purge");
        engine.sync().await.expect("sync");
        database.lsm.flush().expect("flush");
        assert!(engine.reclaim_space(ReclaimMode::Manual).await);
        engine
            .drop_group(RangeId(1), ReplicaId(1001))
            .await
            .expect("drop the group");
        log = group(&engine, 1);
        append_range(&mut log, 5, 0..=1).await;
        drop((log, engine));

        let engine = open(dir.path());
        assert_eq!(stored_indices(&engine, 1), [0, 1]);
        assert_eq!(
            read(&group(&engine, 1), 0..99).await,
            term_index_pairs(5, 0..=1)
        );
    }
}

#[tokio::test]
async fn purge_beyond_end_survives_restart() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=9).await;
    log.purge(id(4, 1_000_000)).await.expect("purge");
    append_range(&mut log, 4, 1_000_001..=1_000_003).await;
    drop((log, engine));

    let engine = open(dir.path());
    let log = group(&engine, 1);
    assert_eq!(
        bounds(&log).await,
        (Some(id(4, 1_000_000)), Some(id(4, 1_000_003)))
    );
    assert_eq!(
        read(&log, 0..u64::MAX).await,
        term_index_pairs(4, 1_000_001..=1_000_003)
    );
    assert!(engine.reclaim_space(ReclaimMode::Manual).await);
    assert_eq!(
        stored_indices(&engine, 1),
        [1_000_001, 1_000_002, 1_000_003]
    );
}

/// The log signals growth after each eighth of a memtable, which here is every second entry.
#[tokio::test]
async fn growth_is_signaled_before_the_memtable_is_full() {
    use futures::FutureExt;

    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    let sixteenth = LogOptions::default().memtable_bytes as usize / 16;
    for index in 0..8 {
        append(&mut log, vec![padded_entry(1, index, sixteenth)]).await;
        let has_grown = engine.wait_for_growth().now_or_never().is_some();
        assert_eq!(has_grown, index % 2 == 1);
    }
    assert_eq!(engine.memtable_percent(), 50);
}
