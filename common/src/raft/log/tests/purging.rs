//! What is left of purged entries on disk, and who still needs them.

use std::time::Duration;

use openraft::storage::RaftLogStorage;

use super::*;
use crate::env::clock;
use crate::raft::log::database::Row;

#[tokio::test]
async fn compaction_drops_purged_entries() {
    let dir = directory();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=999).await;
    log.purge(id(1, 899)).await.expect("purged");
    assert_eq!(bounds(&log).await, (Some(id(1, 899)), Some(id(1, 999))));
    assert_eq!(read(&log, 0..9999).await, span(1, 900..=999));
    assert!(engine.reclaim_space().await);
    assert_eq!(on_disk(&engine, 1), (900..=999).collect::<Vec<_>>());
    assert_eq!(read(&log, 0..9999).await, span(1, 900..=999));
}

#[tokio::test]
async fn reclaiming_space_rewrites_the_last_level() {
    let dir = directory();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=99).await;
    assert!(engine.reclaim_space().await);
    assert_eq!(on_disk(&engine, 1), (0..=99).collect::<Vec<_>>());

    log.purge(id(1, 89)).await.expect("purged");
    assert!(engine.reclaim_space().await);
    assert_eq!(on_disk(&engine, 1), (90..=99).collect::<Vec<_>>());
}

/// After a power cut the log may begin where it did before the purge.
#[tokio::test]
async fn entries_stay_until_their_purge_is_on_disk() {
    let dir = directory();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=99).await;
    log.purge(id(1, 49)).await.expect("purged");
    let behind = vec![Row::raft(b"\x10none", None)];
    engine.shared.write(behind, false, None).await.expect("committed");
    let database = &engine.shared.database;
    assert_eq!(database.lsm.compact_fully().await, Ok(true));
    assert_eq!(on_disk(&engine, 1), (0..=99).collect::<Vec<_>>());

    assert!(engine.reclaim_space().await);
    assert_eq!(on_disk(&engine, 1), (50..=99).collect::<Vec<_>>());
    assert_eq!(read(&log, 0..999).await, span(1, 50..=99));
}

/// The keys of its entries only grow. So its tables would lie side by side, and what does not overlap is not merged.
#[tokio::test]
async fn purged_entries_of_a_single_group_leave_its_tables() {
    const ENTRIES: u64 = 16;
    let dir = directory();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    for index in 0..ENTRIES {
        append(&mut log, vec![entry_of(1, index, 1 << 20)]).await;
        engine.shared.database.lsm.flush().expect("flushed");
        log.purge(id(1, index)).await.expect("purged");
    }
    // Compactions run in the background, without a request.
    let compacted = async {
        while on_disk(&engine, 1).len() >= 8 {
            clock::sleep(Duration::from_millis(5)).await;
        }
    };
    let outcome = clock::timeout(Duration::from_secs(60), compacted).await;
    outcome.expect("most purged entries are dropped");
}

#[tokio::test]
async fn a_group_that_begins_anew_meets_nothing_of_the_old_one() {
    let dir = directory();
    let engine = open(dir.path());
    let database = &engine.shared.database;
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=9).await;
    database.lsm.flush().expect("flushed");
    // As when a snapshot comes in the place of entries that another leader had written.
    log.truncate_after(Some(id(1, 3))).await.expect("truncated");
    log.purge(id(2, 100)).await.expect("purged");
    engine.sync().await.expect("synced");
    database.lsm.flush().expect("flushed");
    assert_eq!(on_disk(&engine, 1), [0, 1, 2, 3], "what was truncated stays away");

    engine
        .drop_group(RangeId(1), ReplicaId(1001))
        .await
        .expect("dropped");
    assert_eq!(on_disk(&engine, 1), [0; 0]);
    log = group(&engine, 1);
    append_range(&mut log, 5, 0..=1).await;
    database.lsm.flush().expect("flushed");
    assert!(engine.reclaim_space().await);
    assert_eq!(on_disk(&engine, 1), [0, 1]);
    drop((log, engine));

    assert_eq!(read(&group(&open(dir.path()), 1), 0..99).await, span(5, 0..=1));
}

/// Journals still have them, and a start reads those again.
#[tokio::test]
async fn entries_that_were_left_out_do_not_come_back_after_a_restart() {
    for reached_a_table in [false, true] {
        let dir = directory();
        let engine = open(dir.path());
        let database = &engine.shared.database;
        let mut log = group(&engine, 1);
        append_range(&mut log, 1, 0..=9).await;
        if reached_a_table {
            database.lsm.flush().expect("flushed");
        }
        log.purge(id(1, 9)).await.expect("purged");
        engine.sync().await.expect("synced");
        database.lsm.flush().expect("flushed");
        assert!(engine.reclaim_space().await);
        engine
            .drop_group(RangeId(1), ReplicaId(1001))
            .await
            .expect("dropped");
        log = group(&engine, 1);
        append_range(&mut log, 5, 0..=1).await;
        drop((log, engine));

        let engine = open(dir.path());
        assert_eq!(on_disk(&engine, 1), [0, 1]);
        assert_eq!(read(&group(&engine, 1), 0..99).await, span(5, 0..=1));
    }
}

#[tokio::test]
async fn a_purge_beyond_the_log_survives_a_restart() {
    let dir = directory();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=9).await;
    log.purge(id(4, 1_000_000)).await.expect("purged");
    append_range(&mut log, 4, 1_000_001..=1_000_003).await;
    drop((log, engine));

    let engine = open(dir.path());
    let log = group(&engine, 1);
    assert_eq!(
        bounds(&log).await,
        (Some(id(4, 1_000_000)), Some(id(4, 1_000_003)))
    );
    assert_eq!(read(&log, 0..u64::MAX).await, span(4, 1_000_001..=1_000_003));
    assert!(engine.reclaim_space().await);
    assert_eq!(on_disk(&engine, 1), [1_000_001, 1_000_002, 1_000_003]);
}
