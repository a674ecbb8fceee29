//! What is left of purged entries on disk, and who still needs them.

use openraft::storage::RaftLogStorage;

use super::*;
use crate::raft::log::database::Row;
use crate::raft::log::keys::{self, GroupRow};

#[tokio::test]
async fn purged_entries_never_reach_a_table() {
    let dir = directory();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=999).await;
    log.purge(id(1, 899)).await.expect("purged");
    assert_eq!(bounds(&log).await, (Some(id(1, 899)), Some(id(1, 999))));
    assert_eq!(read(&log, 0..9999).await, span(1, 900..=999));
    engine.sync().await.expect("synced");
    engine.shared.database.rotate().expect("flushed");
    assert_eq!(on_disk(&engine, 1), (900..=999).collect::<Vec<_>>());
    assert_eq!(read(&log, 0..9999).await, span(1, 900..=999));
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
    database.rotate().expect("flushed");
    assert_eq!(on_disk(&engine, 1), (0..=99).collect::<Vec<_>>());

    engine.sync().await.expect("synced");
    database.merge().expect("merged");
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
        engine.shared.database.rotate().expect("flushed");
        log.purge(id(1, index)).await.expect("purged");
    }
    let left = on_disk(&engine, 1).len();
    assert!(left < 8, "{left} of {ENTRIES} entries are on disk, all purged");
}

#[tokio::test]
async fn a_group_that_begins_anew_meets_nothing_of_the_old_one() {
    let dir = directory();
    let engine = open(dir.path());
    let database = &engine.shared.database;
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=9).await;
    database.rotate().expect("flushed");
    // As when a snapshot comes in the place of entries that another leader had written.
    log.truncate_after(Some(id(1, 3))).await.expect("truncated");
    log.purge(id(2, 100)).await.expect("purged");
    engine.sync().await.expect("synced");
    database.rotate().expect("flushed");
    assert_eq!(on_disk(&engine, 1), [0, 1, 2, 3], "what was truncated stays away");

    engine
        .drop_group(RangeId(1), ReplicaId(1001))
        .await
        .expect("dropped");
    assert_eq!(on_disk(&engine, 1), [0; 0]);
    log = group(&engine, 1);
    append_range(&mut log, 5, 0..=1).await;
    database.rotate().expect("flushed");
    database.merge().expect("merged");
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
            database.rotate().expect("flushed");
        }
        log.purge(id(1, 9)).await.expect("purged");
        engine.sync().await.expect("synced");
        database.rotate().expect("flushed");
        database.merge().expect("merged");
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

/// They deleted purged entries one by one, and noted how far they had come.
#[tokio::test]
async fn what_an_earlier_build_had_not_deleted_yet_goes_too() {
    let dir = directory();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=999).await;
    let group = GroupId {
        range: RangeId(1),
        replica: ReplicaId(1001),
    };
    let mut rows: Vec<_> = (0..=300).map(|index| Row::no_entry(group, index)).collect();
    rows.push(Row::raft(
        &keys::group_row(group, GroupRow::Purged),
        Some(records::encode_purged(Some(id(1, 600)))),
    ));
    rows.push(Row::raft(
        &keys::group_row(group, GroupRow::Swept),
        Some([&[1_u8][..], &300_u64.to_be_bytes()[..]].concat()),
    ));
    engine.shared.write(rows, true, None).await.expect("written");
    drop((log, engine));

    let engine = open(dir.path());
    let log = super::group(&engine, 1);
    assert_eq!(bounds(&log).await, (Some(id(1, 600)), Some(id(1, 999))));
    engine.shared.database.rotate().expect("flushed");
    assert_eq!(on_disk(&engine, 1), (601..=999).collect::<Vec<_>>());
    assert_eq!(read(&log, 0..9999).await, span(1, 601..=999));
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
    engine.shared.database.rotate().expect("flushed");
    assert_eq!(on_disk(&engine, 1), [1_000_001, 1_000_002, 1_000_003]);
}
