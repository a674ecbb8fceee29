//! Journals in files that were made ahead.

use super::super::renewal::{BUSY, Renewal};
use super::*;
use crate::clock;

const MIB: u64 = 1 << 20;

fn fjall(engine: &LogEngine) -> fjall::Database {
    engine.shared.database.fjalls().expect("a real disk")
}

fn room(engine: &LogEngine) -> u64 {
    fjall(engine).journal_room().expect("a journal")
}

/// Has done to the journal what is done to that of a busy log, and appends entries behind `last` meanwhile. Says which is the last then.
async fn renew(engine: &LogEngine, dir: &Path, log: &mut GroupLog, mut last: u64) -> u64 {
    let now = clock::now();
    let mut renewal = Renewal::new(fjall(engine), dir, now);
    for _ in 0..BUSY.0 {
        renewal.synced(now);
    }
    // Fewer syncs than would have the log do it by itself.
    while renewal.is_at_work() {
        last += 1;
        append_range(log, 1, last..=last).await;
        clock::sleep(std::time::Duration::from_millis(10)).await;
    }
    last
}

#[tokio::test]
async fn a_busy_log_goes_on_in_a_file_that_was_made_for_it_and_loses_nothing_by_that() {
    let dir = directory();
    let mut last = 0;
    for start in 1..=2 {
        let engine = open(dir.path());
        let mut log = group(&engine, 1);
        append_range(&mut log, 1, last + 1..=last + 3).await;
        assert_eq!(room(&engine), 0, "after a start the journal grows");
        // As a process leaves it that ends in the middle of making one.
        fs::write(dir.path().join("blank"), b"half").expect("written");
        last = renew(&engine, dir.path(), &mut log, last + 3).await;
        assert!(room(&engine) > 60 * MIB);
        assert!(dir.path().join(format!("{start}.jnl")).exists());
        assert!(!dir.path().join("blank").exists());
        append_range(&mut log, 1, last + 1..=last + 3).await;
        last += 3;

        let killed = crash_copy(dir.path());
        let again = open(killed.path());
        assert_eq!(read(&group(&again, 1), 1..last + 1).await, span(1, 1..=last));
        drop(log);
        engine.close().await;
    }
}

#[tokio::test]
async fn a_file_that_was_not_finished_is_not_used_and_does_not_stay() {
    let dir = directory();
    let engine = open(dir.path());
    let mut pieces = 0..3;
    let stopped = fjall(&engine).prepare_journal(|| pieces.next().is_some());
    assert_eq!(
        stopped.map_err(|error| error.kind()),
        Err(std::io::ErrorKind::Interrupted)
    );
    assert!(!dir.path().join("blank").exists() && !dir.path().join("spare").exists());
}

#[tokio::test]
async fn a_spare_with_holes_is_made_anew_and_a_whole_one_is_kept() {
    let dir = directory();
    let engine = open(dir.path());
    let holes = fs::File::create(dir.path().join("spare")).expect("created");
    holes.set_len(64 * MIB).expect("sized");
    fjall(&engine).prepare_journal(|| true).expect("made");
    fjall(&engine)
        .prepare_journal(|| false)
        .expect("nothing to write");
    append_range(&mut group(&engine, 1), 1, 1..=3).await;
    fjall(&engine).renew_journal(MIB).expect("begun");
    assert_eq!(room(&engine), 64 * MIB);
}
