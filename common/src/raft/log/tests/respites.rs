//! Memtables that wait before they are written out.

use std::time::Duration;

use super::*;
use crate::clock;
use crate::raft::lsm::Respite;

const KIB: usize = 1024;

/// A log whose memtable is full with two entries of 40 KiB, and the respite of one that has these: 0 and 1.
async fn with_full_memtable(dir: &Path) -> (LogEngine, GroupLog, Respite) {
    let options = Options {
        memtable_bytes: 64 * KIB as u64,
        ..Options::default()
    };
    let engine = LogEngine::open(dir, options).expect("the log opens");
    let mut respites = engine.respites();
    let mut log = group(&engine, 1);
    for index in 0..2 {
        append(&mut log, vec![entry_of(1, index, 40 * KIB)]).await;
    }
    let respite = respites.recv().await.expect("a respite");
    (engine, log, respite)
}

fn tables(engine: &LogEngine) -> usize {
    let [_, entries] = engine.shared.database.keyspaces();
    entries.table_count()
}

async fn written_out(engine: &LogEngine) {
    let written = async {
        while tables(engine) == 0 {
            clock::sleep(Duration::from_millis(5)).await;
        }
    };
    let in_time = clock::timeout(Duration::from_secs(60), written).await;
    in_time.expect("a table");
}

#[tokio::test]
async fn what_is_purged_during_a_respite_reaches_no_table() {
    let dir = directory();
    let (engine, mut log, respite) = with_full_memtable(dir.path()).await;
    assert_eq!(tables(&engine), 0);
    log.purge(id(1, 0)).await.expect("purged");
    engine.sync().await.expect("synced");
    drop(respite);
    written_out(&engine).await;
    assert_eq!(on_disk(&engine, 1), [1]);
}

#[tokio::test]
async fn a_respite_ends_when_the_next_memtable_is_full() {
    let dir = directory();
    let (engine, mut log, _respite) = with_full_memtable(dir.path()).await;
    append(&mut log, vec![entry_of(1, 2, 80 * KIB)]).await;
    written_out(&engine).await;
    assert_eq!(read(&log, 0..9).await, span(1, 0..=2));
}

#[tokio::test]
async fn nothing_that_waits_is_lost_with_its_process() {
    let dir = directory();
    let (engine, mut log, _respite) = with_full_memtable(dir.path()).await;
    append_range(&mut log, 1, 2..=3).await;
    let killed = crash_copy(dir.path());
    drop(log);
    // Does not wait for the respite.
    engine.close().await;
    for dir in [killed, dir] {
        assert_eq!(read(&group(&open(dir.path()), 1), 0..9).await, span(1, 0..=3));
    }
}
