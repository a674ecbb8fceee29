//! What the patch of fjall has its threads do about merges.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use fjall::compaction::Leveled;
use fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};
use fjall::{Database, Keyspace};

use super::{WORKERS, bounded_elsewhere};
use crate::clock;

/// Rows in each memtable, of 64 KiB each.
const ROWS: u8 = 64;

/// Holds merges up at their first row while it is shut, and counts the rows that come to it.
#[derive(Clone, Default)]
struct Gate {
    is_shut: Arc<AtomicBool>,
    rows: Arc<AtomicUsize>,
}

impl Factory for Gate {
    fn name(&self) -> &str {
        "gate"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(self.clone())
    }
}

impl CompactionFilter for Gate {
    fn filter_item(&mut self, _: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        self.rows.fetch_add(1, Ordering::SeqCst);
        until("the gate opens", || !self.is_shut.load(Ordering::SeqCst));
        Ok(Verdict::Keep)
    }
}

fn until(what: &str, is_so: impl Fn() -> bool) {
    let deadline = clock::now() + Duration::from_secs(60);
    while !is_so() {
        assert!(clock::now() < deadline, "in vain: {what}");
        thread::sleep(Duration::from_millis(1));
    }
}

fn open(dir: &Path, gate: &Gate, merging: Leveled) -> (Database, Keyspace) {
    let filter: Arc<dyn Factory> = Arc::new(gate.clone());
    let builder = Database::builder(dir).worker_threads(WORKERS);
    let builder = builder.with_compaction_filter_factories(Arc::new(move |_: &str| Some(filter.clone())));
    let db = builder.open().expect("a database");
    let options = || bounded_elsewhere().compaction_strategy(Arc::new(merging));
    let rows = db.keyspace("rows", options).expect("a keyspace");
    (db, rows)
}

/// Writes all rows anew, each full of `version`, and waits until they are in a table.
fn write_out(rows: &Keyspace, version: u8) {
    for key in 0..ROWS {
        rows.insert([key], vec![version; 64 << 10]).expect("written");
    }
    assert!(rows.rotate_memtable().expect("set aside"));
    until("a table", || rows.sealed_memtable_count() == 0);
}

/// A database whose rows are of version 5, in a merge that waits at the gate.
fn merging(dir: &Path) -> (Database, Keyspace, Gate) {
    let gate = Gate::default();
    gate.is_shut.store(true, Ordering::SeqCst);
    let (db, rows) = open(dir, &gate, Leveled::default());
    // The first may be moved down as it is, and four are merged.
    (1..=5).for_each(|version| write_out(&rows, version));
    until("a merge", || gate.rows.load(Ordering::SeqCst) > 0);
    (db, rows, gate)
}

fn assert_version(rows: &Keyspace, version: u8) {
    for key in 0..ROWS {
        let value = rows.get([key]).expect("read").expect("a row");
        assert_eq!((value.len(), value[0]), (64 << 10, version), "row {key}");
    }
}

#[test]
fn memtables_are_written_out_while_tables_are_merged() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_db, rows, gate) = merging(dir.path());
    (6..=10).for_each(|version| write_out(&rows, version));
    assert_eq!(gate.rows.load(Ordering::SeqCst), 1);

    gate.is_shut.store(false, Ordering::SeqCst);
    until("all is merged", || rows.l0_table_count() == 0);
    assert_version(&rows, 10);
}

#[test]
fn a_database_that_is_closed_gives_its_merge_up_and_loses_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let (db, rows, gate) = merging(dir.path());
    let stop = rows.tree.stop_signal().clone();
    thread::scope(|scope| {
        scope.spawn(move || drop((rows, db)));
        until("it is being closed", || stop.is_stopped());
        gate.is_shut.store(false, Ordering::SeqCst);
    });
    let merged = gate.rows.load(Ordering::SeqCst);
    assert!(merged < usize::from(ROWS) / 2, "{merged} rows");

    let (_db, rows) = open(dir.path(), &gate, Leveled::default());
    assert_version(&rows, 5);
}

#[test]
fn merges_go_on_when_nothing_is_written_and_leave_no_files_behind() {
    let dir = tempfile::tempdir().expect("a directory");
    // A memtable is many times what the first level may have, so it goes down from there in many merges.
    let small_tables = Leveled::default().with_table_target_size(128 << 10);
    let (db, rows) = open(dir.path(), &Gate::default(), small_tables.with_l0_threshold(1));
    (1..=3).for_each(|version| write_out(&rows, version));
    until("more merges than memtables", || db.compactions_completed() > 6);
    let files = || {
        std::fs::read_dir(rows.path().join("tables"))
            .expect("tables")
            .count()
    };
    until("no files but those of tables", || files() == rows.table_count());
    assert_version(&rows, 3);
}
