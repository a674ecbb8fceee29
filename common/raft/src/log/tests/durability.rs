//! Crash recovery tests that use copies of a live directory. The `raft_log_kill` test kills real
//! processes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use openraft::storage::RaftLogStorage;

use super::*;
use crate::log::LocalWrite;
use crate::types::Vote;

/// Each round appends entries, and then in turn does nothing more, purges a prefix, replaces a
/// suffix in a new term, or flushes and votes. It then crashes during one more append, and compares
/// the recovered log with a model.
#[tokio::test]
async fn acknowledged_writes_survive_every_crash() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    // The expected term at each index, including purged ones.
    let mut model: Vec<u64> = Vec::new();
    let mut purged = None;
    let mut term = 1;
    for round in 0..24_u64 {
        let first = model.len() as u64;
        model.resize(model.len() + 41, term);
        append_range(&mut log, term, first..=first + 40).await;
        match round % 4 {
            1 => {
                purged = Some(id(term, first + 30));
                log.purge(id(term, first + 30)).await.expect("purge");
            }
            2 => {
                log.truncate_after(Some(id(term, first + 20)))
                    .await
                    .expect("truncate");
                term += 1;
                model.truncate(model.len() - 20);
                model.resize(model.len() + 5, term);
                append_range(&mut log, term, first + 21..=first + 25).await;
            }
            3 => {
                engine.shared.database.lsm.flush().expect("flush");
                log.save_vote(&Vote::new(term, ReplicaId(round)))
                    .await
                    .expect("save the vote");
            }
            _ => {}
        }
        // An entry that is in flight during the crash may or may not survive.
        let acknowledged = model.len() as u64 - 1;
        model.push(term);
        let queued = begin_append(&mut log, vec![entry(term, acknowledged + 1)]).await;
        let copy = crash_copy(dir.path());
        queued.await.expect("append");

        let crashed = open(copy.path());
        let recovered = group(&crashed, 1);
        let (purged_after, last) = bounds(&recovered).await;
        let last = last.expect("log is not empty").index;
        assert!(
            last == acknowledged || last == acknowledged + 1,
            "round {round}: ends at {last}"
        );
        assert!(purged_after <= purged, "round {round}");
        let first_index = purged_after.map_or(0, |purged| purged.index + 1);
        let expected: Vec<_> = (first_index..=last)
            .map(|index| (model[index as usize], index))
            .collect();
        assert_eq!(
            read(&recovered, 0..u64::MAX).await,
            expected,
            "round {round}"
        );
    }
}

#[tokio::test]
async fn log_continues_after_repeated_crashes() {
    let mut dir = temp_dir();
    for incarnation in 0..12_u64 {
        let engine = open(dir.path());
        let mut log = group(&engine, 1);
        let end = bounds(&log).await.1.map_or(0, |last| last.index + 1);
        assert_eq!(end, incarnation * 30, "incarnation {incarnation}");
        append_range(&mut log, incarnation + 1, end..=end + 29).await;
        if incarnation % 3 == 2 {
            engine.shared.database.lsm.flush().expect("flush");
        }
        // The copy is taken while the log is open, so the next incarnation recovers from a crash.
        dir = crash_copy(dir.path());
    }
    let engine = open(dir.path());
    let expected: Vec<_> = (0..360).map(|index| (index / 30 + 1, index)).collect();
    assert_eq!(read(&group(&engine, 1), 0..u64::MAX).await, expected);
}

#[tokio::test]
async fn votes_and_appends_survive_in_order() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let mut log = group(&engine, 1);
    for term in 1..=30 {
        let queued = begin_append(&mut log, vec![entry(term, term - 1)]).await;
        log.save_vote(&Vote::new(term, ReplicaId(1)))
            .await
            .expect("save the vote");
        let crashed = open(crash_copy(dir.path()).path());
        let bounds = crashed
            .log_bounds(RangeId(1), ReplicaId(1001))
            .expect("load the bounds");
        assert_eq!(bounds.vote, Some(Vote::new(term, ReplicaId(1))));
        assert_eq!(
            bounds.last,
            Some(id(term, term - 1)),
            "entries queued before a vote survive with it"
        );
        queued.await.expect("append");
    }
}

#[tokio::test]
async fn local_records_survive_a_crash() {
    let dir = temp_dir();
    let engine = open(dir.path());
    for n in 0..10_u8 {
        let put =
            |key: &'static [u8]| LocalWrite::Put(Bytes::from_static(key), Bytes::from(vec![n]));
        engine
            .local_commit(vec![put(b"one"), put(b"two")])
            .await
            .expect("commit");
        let crashed = open(crash_copy(dir.path()).path());
        let values: Vec<_> = crashed
            .local_scan(b"")
            .expect("scan")
            .into_iter()
            .map(|(_, value)| value[0])
            .collect();
        assert_eq!(values, [n, n]);
    }
}

#[tokio::test]
async fn memtable_size_can_change_on_reopen() {
    let dir = temp_dir();
    for (memtable_bytes, expects_flush) in [(32 << 20, false), (64 << 10, true)] {
        let options = LogOptions {
            memtable_bytes,
            ..LogOptions::default()
        };
        let engine = LogEngine::open(dir.path(), options).expect("open");
        let database = engine.shared.database.clone();
        let mut log = group(&engine, 1);
        log.truncate_after(None).await.expect("truncate");
        append(&mut log, vec![padded_entry(1, 0, 100 << 10)]).await;
        drop(log);
        engine.close().await;
        let stats = database.lsm.stats();
        let flushes = stats.files + stats.full_memtables;
        assert_eq!(flushes > 0, expects_flush, "with {memtable_bytes} bytes");
    }
}

/// Counts the wake-ups that come from the committer thread.
#[derive(Default)]
struct CommitterWakeUps(AtomicUsize);

impl Wake for CommitterWakeUps {
    fn wake(self: Arc<Self>) {
        if std::thread::current().name() == Some("raft-log") {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The committer thread writes the appends of many groups in one batch. Waking a task from that
/// thread can take a system call, so it must leave the wake-ups of a batch to one task.
#[tokio::test]
async fn committer_does_not_wake_each_group_of_a_batch() {
    let dir = temp_dir();
    let engine = open(dir.path());
    let wake_ups = Arc::new(CommitterWakeUps::default());
    let waker = Waker::from(wake_ups.clone());

    // The appends form at most two batches: one that is blocked, and the rest.
    let stall = engine.stall_disk(Duration::from_secs(60));
    let mut appends = Vec::new();
    for range in 1..=8 {
        let durable = begin_append(&mut group(&engine, range), vec![entry(1, 0)]).await;
        let mut durable = Box::pin(durable);
        let polled = durable.as_mut().poll(&mut Context::from_waker(&waker));
        assert!(polled.is_pending());
        appends.push(durable);
    }
    drop(stall);
    engine.close().await;

    assert!(wake_ups.0.load(Ordering::Relaxed) <= 1);
    for durable in appends {
        durable.await.expect("append");
    }
}
