//! Tests of the log engine across restarts: the logs of several Raft groups, and *local records*,
//! which are small values that the process stores outside any group.
//!
//! As in openraft, *truncate* removes a log's tail and *purge* its head. `id(term, index)` is a log
//! ID, and `group(&engine, n)` is the log of range `n` and replica `n + 1000`. The *term index* is
//! a stored row from which a group's terms are known without reading its entries.

use std::collections::BTreeSet;

use openraft::storage::RaftLogStorage;

use super::*;
use crate::log::database::LogRow;
use crate::log::keys::{self, GroupRow};
use crate::log::{Error, LocalWrite, LogBounds, MAX_LOCAL_KEY_BYTES};
use crate::types::Vote;

#[tokio::test]
async fn last_entry_is_recovered_for_any_log_length() {
    const PURGED: u64 = 6;
    let dir = temp_dir();
    let engine = open(dir.path());
    for length in 0..40 {
        let last = PURGED + length;
        let mut log = group(&engine, length);
        append_range(&mut log, 1, 0..=last).await;
        log.purge(id(1, PURGED)).await.expect("purge");
        if length % 3 == 1 {
            // The last term's entries are truncated, but the persisted term index still lists the
            // term.
            append_range(&mut log, 2, last + 1..=last + 9).await;
            log.truncate_after(Some(id(1, last)))
                .await
                .expect("truncate");
        }
        if length == 20 {
            engine.shared.database.lsm.flush().expect("flush");
        }
    }
    drop(engine);

    let engine = open(dir.path());
    for length in 0..40 {
        let expected = (Some(id(1, PURGED)), Some(id(1, PURGED + length)));
        assert_eq!(bounds(&group(&engine, length)).await, expected);
    }
}

#[tokio::test]
async fn groups_are_isolated() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut logs: Vec<_> = (0..5).map(|n| group(&engine, n)).collect();
    for (n, log) in (0..).zip(&mut logs) {
        append_range(log, n + 1, 0..=9).await;
        log.save_vote(&Vote::new(n + 1, ReplicaId(n)))
            .await
            .expect("save the vote");
    }
    logs[1]
        .truncate_after(Some(id(2, 3)))
        .await
        .expect("truncate");
    logs[2].purge(id(3, 6)).await.expect("purge");
    engine
        .drop_group(RangeId(3), ReplicaId(1003))
        .await
        .expect("drop the group");
    drop((logs, engine));

    let engine = open(dir.path());
    assert_eq!(
        read(&group(&engine, 0), 0..99).await,
        term_index_pairs(1, 0..=9)
    );
    assert_eq!(
        read(&group(&engine, 1), 0..99).await,
        term_index_pairs(2, 0..=3)
    );
    assert_eq!(
        read(&group(&engine, 2), 0..99).await,
        term_index_pairs(3, 7..=9)
    );
    assert_eq!(bounds(&group(&engine, 3)).await, (None, None));
    let bounds = engine
        .log_bounds(RangeId(4), ReplicaId(1004))
        .expect("load the bounds");
    let vote = Some(Vote::new(5, ReplicaId(4)));
    assert_eq!(
        bounds,
        LogBounds {
            purged: None,
            last: Some(id(5, 9)),
            vote
        }
    );
    let ranges: Vec<_> = engine
        .groups()
        .expect("list")
        .into_iter()
        .map(|(range, _)| range.0)
        .collect();
    assert_eq!(ranges, [0, 1, 2, 4]);
}

/// A follower can apply committed entries before it has persisted them. After a crash, its log may
/// then have an earlier term at the applied index, and must restart after the applied entry.
#[tokio::test]
async fn log_conflicting_with_applied_state_is_reset() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=9).await;
    for compatible in [id(1, 5), id(1, 9), id(2, 10), id(2, 30)] {
        log.reset_if_conflicting(compatible).await.expect("write");
        assert_eq!(
            read(&log, 0..99).await,
            term_index_pairs(1, 0..=9),
            "{compatible}"
        );
    }
    log.reset_if_conflicting(id(2, 7)).await.expect("write");
    assert_eq!(bounds(&log).await, (Some(id(2, 7)), Some(id(2, 7))));
    append_range(&mut log, 2, 8..=9).await;
    drop((log, engine));

    let log = group(&open(dir.path()), 1);
    assert_eq!(bounds(&log).await, (Some(id(2, 7)), Some(id(2, 9))));
    assert_eq!(read(&log, 0..99).await, term_index_pairs(2, 8..=9));
}

#[tokio::test(flavor = "multi_thread")]
async fn many_groups_share_an_fsync() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let before = engine.commits();
    let mut tasks = tokio::task::JoinSet::new();
    for n in 0..64 {
        let mut log = group(&engine, n);
        tasks.spawn(async move {
            for index in 0..20 {
                append(&mut log, vec![entry(1, index)]).await;
            }
        });
    }
    tasks.join_all().await;
    let commits = engine.commits() - before;
    assert!(
        commits < 64 * 20 / 4,
        "{commits} commits for {} appends",
        64 * 20
    );
    for n in 0..64 {
        assert_eq!(
            read(&group(&engine, n), 0..99).await,
            term_index_pairs(1, 0..=19)
        );
    }
}

#[tokio::test]
async fn rewritten_tail_replaces_truncated_one() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=9).await;
    // These writes probably share a batch, in which the last write to each index must win.
    let queued = begin_append(&mut log, (10..=14).map(|index| entry(1, index)).collect()).await;
    log.truncate_after(Some(id(1, 5))).await.expect("truncate");
    let rewritten = begin_append(&mut log, (6..=11).map(|index| entry(2, index)).collect()).await;
    log.truncate_after(Some(id(2, 9))).await.expect("truncate");
    queued.await.expect("append");
    rewritten.await.expect("append");
    append_range(&mut log, 3, 10..=10).await;
    let expected = [
        term_index_pairs(1, 0..=5),
        term_index_pairs(2, 6..=9),
        term_index_pairs(3, 10..=10),
    ]
    .concat();
    assert_eq!(read(&log, 0..99).await, expected);
    assert_eq!(stored_indices(&engine, 1), (0..=10).collect::<Vec<_>>());
    drop((log, engine));

    let engine = open(dir.path());
    assert_eq!(read(&group(&engine, 1), 0..99).await, expected);
}

#[tokio::test]
async fn truncated_entries_stay_deleted_after_flush_and_restart() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    for term in 1..=6 {
        append_range(&mut log, term, 0..=50).await;
        engine.shared.database.lsm.flush().expect("flush");
        log.truncate_after(None).await.expect("truncate");
    }
    append_range(&mut log, 9, 0..=3).await;
    drop((log, engine));

    let engine = open(dir.path());
    assert_eq!(
        read(&group(&engine, 1), 0..99).await,
        term_index_pairs(9, 0..=3)
    );
    assert_eq!(stored_indices(&engine, 1), [0, 1, 2, 3]);
}

/// The *key log IDs* that openraft asks for are the last log ID of each term.
#[tokio::test]
async fn key_log_ids_are_recovered_with_and_without_term_index() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=4).await;
    append_range(&mut log, 2, 5..=9).await;
    log.truncate_after(Some(id(2, 7))).await.expect("truncate");
    append_range(&mut log, 4, 8..=20).await;
    log.purge(id(1, 2)).await.expect("purge");
    drop((log, engine));

    let expected = [id(1, 4), id(2, 7), id(4, 20)];
    let row = keys::group_row(
        GroupId {
            range: RangeId(1),
            replica: ReplicaId(1001),
        },
        GroupRow::TermIndex,
    );
    for has_term_index in [true, false] {
        let engine = open(dir.path());
        let stored_index = engine.shared.database.get(&row).expect("read");
        assert_eq!(stored_index.is_some(), has_term_index);
        let mut log = group(&engine, 1);
        let key_ids = log.get_key_log_ids(id(1, 3)..=id(4, 20)).await;
        assert_eq!(key_ids.expect("read"), expected);
        // Delete the term index, so that the next iteration searches the entries.
        let delete_index = vec![LogRow::raft(&row, None)];
        engine
            .shared
            .write(delete_index, true, None)
            .await
            .expect("write");
    }
}

/// A group's *origin* is the log ID after which its log starts. The argument of `group` counts only
/// if nothing is stored for the group yet.
#[tokio::test]
async fn group_origin_is_persistent() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let range = RangeId(7);
    let replica = ReplicaId(70);
    let origin = Some(id(0, 5));
    let mut log = engine.group(range, replica, origin);
    assert_eq!(bounds(&log).await, (origin, origin));
    assert_eq!(engine.groups().expect("list"), []);
    log.save_vote(&Vote::new(1, replica))
        .await
        .expect("save the vote");
    drop((log, engine));

    let engine = open(dir.path());
    let mut log = engine.group(range, replica, None);
    assert_eq!(
        bounds(&log).await,
        (origin, origin),
        "a vote alone must not lose the origin"
    );
    append_range(&mut log, 1, 6..=8).await;
    drop((log, engine));

    let engine = open(dir.path());
    let log = engine.group(range, replica, Some(id(9, 99)));
    assert_eq!(bounds(&log).await, (origin, Some(id(1, 8))));
}

#[tokio::test]
async fn group_handles_share_state() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut one = group(&engine, 1);
    let other = group(&engine, 1);
    append_range(&mut one, 1, 0..=4).await;
    assert_eq!(read(&other, 0..9).await, term_index_pairs(1, 0..=4));
    drop((one, other));
    assert!(
        engine.shared.groups.lock().is_empty(),
        "a group without handles is evicted"
    );
    assert_eq!(
        read(&group(&engine, 1), 0..9).await,
        term_index_pairs(1, 0..=4)
    );
}

#[tokio::test]
async fn partially_dropped_group_is_listed_and_can_be_dropped() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=2999).await;
    log.save_vote(&Vote::new(1, ReplicaId(1)))
        .await
        .expect("save the vote");
    // Simulate a crash right after the drop intent was written.
    let id = GroupId {
        range: RangeId(1),
        replica: ReplicaId(1001),
    };
    let intent = LogRow::raft(
        &keys::group_row(id, GroupRow::Dropping),
        Some(records::DROPPING.to_vec()),
    );
    engine
        .shared
        .write(vec![intent], true, None)
        .await
        .expect("write");
    drop((log, engine));

    let engine = open(dir.path());
    assert_eq!(engine.groups().expect("list"), [(id.range, id.replica)]);
    assert_eq!(
        engine.log_bounds(id.range, id.replica),
        Err(Error::Dropped(id))
    );
    assert!(
        group(&engine, 1).get_log_state().await.is_err(),
        "a partially dropped group must not be usable"
    );
    engine
        .drop_group(id.range, id.replica)
        .await
        .expect("drop the group");
    assert_eq!(engine.groups().expect("list"), []);
    assert_eq!(stored_indices(&engine, 1), [0; 0]);
    drop(engine);

    let engine = open(dir.path());
    assert_eq!(engine.groups().expect("list"), []);
    engine
        .drop_group(id.range, id.replica)
        .await
        .expect("dropping a missing group succeeds");
}

#[tokio::test]
async fn handles_of_dropped_group_fail() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=9).await;
    log.purge(id(1, 8)).await.expect("purge");
    engine
        .drop_group(RangeId(1), ReplicaId(1001))
        .await
        .expect("drop the group");
    assert!(
        begin_append(&mut log, vec![entry(1, 10)])
            .await
            .await
            .is_err()
    );
    assert!(log.save_vote(&Vote::new(9, ReplicaId(9))).await.is_err());
    drop((log, engine));
    let engine = open(dir.path());
    assert_eq!(
        engine.groups().expect("list"),
        [],
        "a purge must not recreate a row"
    );
}

#[tokio::test]
async fn rejected_append_fails_its_callback() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=2).await;
    let (sender, durable) = TypeConfig::oneshot();
    assert!(
        log.append(vec![entry(1, 5)], IOFlushed::signal(sender))
            .await
            .is_err()
    );
    assert!(durable.await.expect("the callback is called").is_err());
    assert_eq!(read(&log, 0..9).await, term_index_pairs(1, 0..=2));
}

#[tokio::test]
async fn local_records_are_atomic_and_durable() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let put = |key: &str, value: &str| {
        LocalWrite::Put(Bytes::from(key.to_owned()), Bytes::from(value.to_owned()))
    };
    engine
        .local_commit(vec![
            put("a/1", "x"),
            put("a/2", "y"),
            put("b", "z"),
            put("", "root"),
        ])
        .await
        .expect("commit");
    let delete = LocalWrite::Delete(Bytes::from_static(b"a/1"));
    engine
        .local_commit(vec![
            put("a/1", "old"),
            delete,
            put("b", "1"),
            put("b", "2"),
        ])
        .await
        .expect("commit");
    let oversized = LocalWrite::Delete(Bytes::from(vec![b'k'; MAX_LOCAL_KEY_BYTES + 1]));
    let result = engine.local_commit(vec![put("c", "1"), oversized]).await;
    assert_eq!(result, Err(Error::LocalKeyTooLong(MAX_LOCAL_KEY_BYTES + 1)));
    let mut log = group(&engine, 1);
    append_range(&mut log, 1, 0..=1).await;
    drop((log, engine));

    let engine = open(dir.path());
    assert_eq!(engine.local_get(b"a/1"), Ok(None));
    assert_eq!(
        engine.local_get(b"b").expect("read").as_deref(),
        Some(&b"2"[..])
    );
    assert_eq!(engine.local_get(b"c"), Ok(None));
    let keys = |prefix: &[u8]| {
        let records = engine.local_scan(prefix).expect("scan");
        records
            .into_iter()
            .map(|(key, _)| key)
            .collect::<BTreeSet<_>>()
    };
    assert_eq!(keys(b"a/").into_iter().collect::<Vec<_>>(), [&b"a/2"[..]]);
    assert_eq!(keys(b"").len(), 3, "the scan excludes group rows");
}

#[tokio::test]
async fn close_commits_queued_writes() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    let queued = begin_append(&mut log, (0..500).map(|index| entry(1, index)).collect()).await;
    engine.clone().close().await;
    queued.await.expect("append");
    assert!(
        begin_append(&mut log, vec![entry(1, 500)])
            .await
            .await
            .is_err()
    );
    assert!(
        matches!(try_open(dir.path()), Err(OpenError::Locked { .. })),
        "a remaining handle keeps the directory locked"
    );
    drop((log, engine));
    assert_eq!(
        read(&group(&open(dir.path()), 1), 0..999).await,
        term_index_pairs(1, 0..=499)
    );
}
