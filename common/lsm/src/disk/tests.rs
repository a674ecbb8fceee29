//! Tests of the workarounds for the library defects in `docs/internals/upstream.md`.
//!
//! Terms (`docs/internals/storage.md`):
//!
//! * A *round* is one call of `reclaim`, which frees the space of dead rows in *steps*.
//! * *Garbage* is a row that the keyspace's filter lets compactions drop.
//! * The *sentinel* is a row that each batch adds and that is never dropped. WAL replay starts
//!   after the newest row in the SSTs, and would otherwise restore dropped rows.
//! * A *run* is a sorted sequence of SSTs that do not overlap. Level 0 is compacted at 4 SSTs, and
//!   commits stall when it has 30 runs.
//! * An *orphan* is a file that a canceled job has left behind.
//!
//! The 0 in `snapshot(0)`, `get(0, …)` and `ingest(0)` selects the first keyspace.

use std::ops::Bound::Unbounded;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, io, thread};

use bytes::Bytes;
use fjall::AbstractTree as _;
use fjall::PersistMode;
use holdfast_common::env::clock;
use tempfile::TempDir;

use super::compaction::{self, Outcome};
use super::database::FjallDatabase;
use super::level_locks::SHAPE;
use super::levels::{Compaction, LAST_LEVEL};
use super::reservation::Reservations;
use crate::*;

const TIMEOUT: Duration = Duration::from_secs(60);
const MIB: usize = 1 << 20;

/// A memtable size that the tests never reach.
const LARGE: u64 = 1 << 30;

/// Blocks compactions at their next key while it is closed, and counts the keys.
#[derive(Default)]
struct CompactionGate {
    is_closed: AtomicBool,
    keys: AtomicUsize,
}

impl CompactionGate {
    fn set_closed(&self, is_closed: bool) {
        self.is_closed.store(is_closed, Ordering::SeqCst);
    }

    fn keys(&self) -> usize {
        self.keys.load(Ordering::SeqCst)
    }
}

fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let deadline = clock::now() + TIMEOUT;
    while !condition() {
        assert!(
            clock::now() < deadline,
            "timed out waiting for {description}"
        );
        thread::sleep(Duration::from_millis(1));
    }
}

fn open_in(dir: &TempDir, memtable_bytes: u64, filter: Option<GarbageFilter>) -> FjallDatabase {
    open_kind(dir, memtable_bytes, KeyspaceKind::Rows(filter))
}

/// Opens a database that ignores the jobs of other tests.
fn open_kind(dir: &TempDir, memtable_bytes: u64, kind: KeyspaceKind) -> FjallDatabase {
    open_beside(dir, memtable_bytes, kind, Arc::default())
}

fn open_beside(
    dir: &TempDir,
    memtable_bytes: u64,
    kind: KeyspaceKind,
    reservations: Arc<Reservations>,
) -> FjallDatabase {
    let options = Options {
        keyspaces: vec![("rows", kind)],
        cache_bytes: 1 << 20,
        memtable_bytes,
        compression: false,
    };
    FjallDatabase::open(dir.path(), &options, reservations).expect("open")
}

fn create(memtable_bytes: u64) -> (TempDir, FjallDatabase) {
    let dir = tempfile::tempdir().expect("create a temp directory");
    let db = open_in(&dir, memtable_bytes, None);
    (dir, db)
}

/// A database whose four keys have version 5, with a compaction that waits at the gate.
fn compacting() -> (TempDir, FjallDatabase, Arc<CompactionGate>) {
    let dir = tempfile::tempdir().expect("create a temp directory");
    let gate = Arc::<CompactionGate>::default();
    gate.set_closed(true);
    let waiting = Arc::clone(&gate);
    let filter = move |_: &[u8]| {
        waiting.keys.fetch_add(1, Ordering::SeqCst);
        wait_until("the gate", || !waiting.is_closed.load(Ordering::SeqCst));
        false
    };
    let db = open_in(&dir, LARGE, Some(Arc::new(filter)));
    // The first SST may move to the last level; four in level 0 trigger a compaction.
    (1..=5).for_each(|version| flush_version(&db, version, MIB / 2));
    wait_until("a compaction", || gate.keys() > 0);
    (dir, db, gate)
}

fn write(db: &FjallDatabase, key: &str, value: Option<&[u8]>) -> Result<()> {
    db.commit(vec![KeyspaceWrite {
        keyspace: 0,
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: value.map(Bytes::copy_from_slice),
    }])
}

const KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// Sets all [`KEYS`] to `bytes` copies of `version`, and flushes.
fn flush_version(db: &FjallDatabase, version: u8, bytes: usize) {
    for key in KEYS {
        write(db, key, Some(&vec![version; bytes])).expect("commit");
    }
    assert!(db.flush().expect("flush"));
}

fn assert_version(snapshot: &dyn Snapshot, version: u8) {
    let scanned = snapshot.range((Unbounded, Unbounded));
    let scanned: Vec<_> = scanned.map(|pair| pair.expect("read").1[0]).collect();
    assert_eq!(scanned, [version; KEYS.len()]);
    for key in KEYS {
        let value = snapshot.get(key.as_bytes()).expect("read");
        assert_eq!(value.expect("key exists")[0], version);
    }
}

fn fjall(db: &FjallDatabase) -> &fjall::Keyspace {
    &db.shared.keyspaces[0].inner
}

fn files(db: &FjallDatabase) -> usize {
    let files = fs::read_dir(fjall(db).path().join("tables"));
    files.expect("list").count()
}

fn has_only_live_files(db: &FjallDatabase) -> bool {
    files(db) == db.stats().files
}

/// Simulates a full disk, by requiring more free space than any disk has.
fn set_disk_full(db: &FjallDatabase, is_full: bool) {
    let min_free = if is_full { u64::MAX } else { 0 };
    db.shared
        .control
        .min_free_bytes
        .store(min_free, Ordering::Relaxed);
}

/// Runs a manual round, and returns true if it succeeded.
fn reclaim(db: &FjallDatabase) -> bool {
    db.reclaim(ReclaimMode::Manual)
        .blocking_recv()
        .expect("receive the compaction result")
}

/// True if `key` has left fjall's WAL buffer, which only a sync does in these tests.
fn is_in_wal(dir: &TempDir, key: &str) -> bool {
    let mut start = [0; 4096];
    let mut wal = fs::File::open(dir.path().join("0.jnl")).expect("open");
    io::Read::read_exact(&mut wal, &mut start).expect("read");
    start
        .windows(key.len())
        .any(|bytes| bytes == key.as_bytes())
}

#[test]
fn an_sst_holds_no_batch_that_the_wal_lacks() {
    let (dir, db) = create(100);
    let flush_lock = fjall(&db).tree.get_flush_lock();
    write(&db, "first", Some(&[1; 100])).expect("commit");
    assert!(is_in_wal(&dir, "first"));
    // fjall's worker syncs the WAL, and then waits for the lock. When it continues, it flushes
    // every sealed memtable, including those sealed after its sync.
    write(&db, "second", Some(&[2; 100])).expect("commit");
    assert_eq!(fjall(&db).sealed_memtable_count(), 1);
    drop(flush_lock);
    assert!(db.flush().expect("flush"));
    assert!(is_in_wal(&dir, "second"));
}

#[test]
fn commits_sync_the_wal_themselves_while_a_flush_is_pending() {
    let (dir, db) = create(1_000);
    write(&db, "buffered", Some(b"1")).expect("commit");
    assert!(!is_in_wal(&dir, "buffered"));
    let _flush_lock = fjall(&db).tree.get_flush_lock();
    write(&db, "sealing", Some(&[1; 1_000])).expect("commit");
    // The worker syncs only once, so it could explain at most one of these.
    for key in ["first", "second"] {
        write(&db, key, Some(b"1")).expect("commit");
        assert!(is_in_wal(&dir, key));
    }
}

#[test]
fn a_snapshot_at_sequence_number_0_does_not_break_later_ones() {
    let (dir, db) = create(LARGE);
    drop(db);
    let db = open_in(&dir, LARGE, None);
    assert_eq!(db.seqno(), 0);
    let empty = db.snapshot(0);
    // fjall's defect depends on the hash order of the open snapshots, so vary them.
    let mut open = Vec::new();
    for version in 0..32 {
        flush_version(&db, version, 1);
        open.push((db.snapshot(0), version));
        open.retain(|(_, opened)| opened + 8 > version);
        for (snapshot, version) in &open {
            assert_version(&**snapshot, *version);
        }
    }
    assert_eq!(empty.range((Unbounded, Unbounded)).count(), 0);
    assert_eq!(empty.get(b"a").expect("read"), None);
}

#[test]
fn a_stalled_commit_fails_when_the_flush_fails() {
    let (_dir, db) = create(100);
    let db = Arc::new(db);
    let flush_lock = fjall(&db).tree.get_flush_lock();
    let (sender, failed) = mpsc::channel();
    let writer = Arc::clone(&db);
    let writer = thread::spawn(move || {
        while write(&writer, "a", Some(&[1; 100])).is_ok() {}
        sender.send(())
    });
    wait_until("a write stall", || db.stats().full_memtables >= 4);
    fs::remove_dir_all(fjall(&db).path().join("tables")).expect("remove");
    drop(flush_lock);
    failed.recv_timeout(TIMEOUT).expect("the commit returns");
    writer.join().expect("join the writer").expect("send");
    assert!(db.persist(PersistMode::SyncData).is_err());
}

#[test]
fn a_compaction_on_a_full_disk_is_aborted_and_retried() {
    let (_dir, db, gate) = compacting();
    set_disk_full(&db, true);
    gate.set_closed(false);
    assert!(!reclaim(&db));
    wait_until("the partial output to be deleted", || {
        has_only_live_files(&db)
    });
    assert!(db.stats().l0_runs >= 4);
    assert_version(&*db.snapshot(0), 5);
    write(&db, "a", Some(&[5])).expect("commit");

    set_disk_full(&db, false);
    wait_until("the retry", || db.stats().l0_runs < 4);
    assert_version(&*db.snapshot(0), 5);
}

#[test]
fn an_ingestion_whose_index_does_not_fit_is_refused_and_can_be_repeated() {
    let (_dir, db) = create(LARGE);
    let ingest = |is_full_at_end| {
        let mut ingestion = db.ingest(0).expect("start");
        for number in 0..1_000 {
            let key = format!("{number:0>4096}");
            ingestion.write(key.as_bytes(), None).expect("write");
        }
        set_disk_full(&db, is_full_at_end);
        ingestion.finish()
    };
    assert!(crate::is_out_of_space(&ingest(true).expect_err("no space")));
    set_disk_full(&db, false);
    ingest(false).expect("finish the ingestion");
}

#[test]
fn a_memtable_is_not_flushed_to_a_full_disk() {
    let (_dir, db) = create(100);
    set_disk_full(&db, true);
    write(&db, "a", Some(&[1; 1_000])).expect("commit");
    assert!(!db.flush().expect("no failure"));
    assert_eq!(files(&db), 0);

    set_disk_full(&db, false);
    wait_until("the flush", || {
        write(&db, "b", Some(b"1")).expect("commit");
        db.stats().files > 0
    });
}

/// Returns a database that stalls commits, because level 0 is full and cannot be compacted.
fn blocked_by_a_full_disk() -> (TempDir, FjallDatabase) {
    let (dir, db, gate) = compacting();
    // Flushes continue while the compaction is blocked, until the last one fills level 0.
    while db.stats().l0_runs < 30 {
        flush_version(&db, 6, MIB / 4);
    }
    set_disk_full(&db, true);
    gate.set_closed(false);
    wait_until("the compaction to be aborted", || {
        db.shared.keyspaces[0].l0_blocked_since.lock().is_some()
    });
    (dir, db)
}

#[test]
fn a_stalled_commit_succeeds_when_space_appears() {
    let (_dir, db) = blocked_by_a_full_disk();
    set_disk_full(&db, false);
    write(&db, "a", None).expect("commit");
}

#[test]
fn a_database_whose_disk_stays_full_fails_and_recovers_after_a_restart() {
    let (dir, db) = blocked_by_a_full_disk();
    let error = write(&db, "a", None).expect_err("stalled, then failed");
    assert!(matches!(error, fjall::Error::Io(error) if error.kind() == io::ErrorKind::StorageFull));
    drop(db);

    let db = open_in(&dir, LARGE, None);
    assert_version(&*db.snapshot(0), 6);
    flush_version(&db, 7, 1);
    wait_until("the partial output to be deleted", || {
        has_only_live_files(&db)
    });
}

#[test]
fn a_manual_round_frees_the_space_of_deleted_keys() {
    let (dir, db) = create(LARGE);
    flush_version(&db, 1, MIB);
    let snapshot = db.snapshot(0);
    for key in &KEYS[1..] {
        write(&db, key, None).expect("commit");
    }
    assert!(reclaim(&db));
    let bytes = db.stats().bytes;
    assert!(bytes < 2 * MIB as u64, "{bytes} bytes");
    assert_version(&*snapshot, 1);
    drop(snapshot);
    wait_until("the old SSTs to be deleted", || has_only_live_files(&db));
    drop(db);

    let snapshot = open_in(&dir, LARGE, None).snapshot(0);
    assert_eq!(snapshot.range((Unbounded, Unbounded)).count(), 1);
}

#[test]
fn reads_do_not_wait_for_a_manifest_update() {
    let (_dir, db) = create(LARGE);
    flush_version(&db, 1, 1);
    write(&db, "a", Some(&[1])).expect("commit");
    let (sender, read) = mpsc::channel();
    thread::scope(|scope| {
        // Flushes and compactions hold this lock while they sync the manifest.
        let _manifest_lock = fjall(&db).tree.get_version_history_lock();
        scope.spawn(|| {
            assert!(db.get(0, b"b").expect("read").is_some());
            assert_version(&*db.snapshot(0), 1);
            // The number of overwritten entries that a flush keeps depends on its timing.
            assert!(db.stats().entries > KEYS.len() as u64);
            sender.send(())
        });
        read.recv_timeout(TIMEOUT).expect("the reads return");
    });
}

#[test]
fn a_snapshot_pins_no_later_memtables_or_ssts() {
    let (_dir, db) = create(LARGE);
    flush_version(&db, 0, 1);
    let rows = db.snapshot(0).range((Unbounded, Unbounded));
    let snapshot = db.snapshot(0);
    flush_version(&db, 1, 1);
    let mut later = Vec::new();
    for version in 2..12 {
        later.push(Arc::downgrade(&fjall(&db).tree.active_memtable()));
        flush_version(&db, version, 1);
    }
    assert!(reclaim(&db));
    assert_eq!(
        db.stats().entries,
        KEYS.len() as u64 + 1,
        "only the sentinel and no old values are kept"
    );
    wait_until("the memtables to be freed", || {
        later.iter().all(|memtable| memtable.strong_count() == 0)
    });
    wait_until("one old and one new SST", || files(&db) == 2);
    assert_version(&*snapshot, 0);
    drop(snapshot);
    assert_eq!(
        rows.filter(|pair| pair.as_ref().expect("read").1[0] == 0)
            .count(),
        4
    );
}

#[test]
fn snapshots_show_whole_batches_while_memtables_are_flushed() {
    let (_dir, db) = create(4_000);
    flush_version(&db, 0, 1);
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for version in 1..=u8::MAX {
                let change = |key: &'static str| KeyspaceWrite {
                    keyspace: 0,
                    key: key.into(),
                    value: Some(vec![version; 100].into()),
                };
                db.commit(KEYS.map(change).into()).expect("commit");
                assert_version(&*db.snapshot(0), version);
            }
        });
        while !writer.is_finished() {
            let snapshot = db.snapshot(0);
            let version = snapshot.get(b"a").expect("read").expect("key exists")[0];
            assert_version(&*snapshot, version);
        }
    });
}

#[test]
fn closing_cancels_a_compaction_and_loses_nothing() {
    let (dir, db, gate) = compacting();
    let control = Arc::clone(&db.shared.control);
    thread::scope(|scope| {
        scope.spawn(move || drop(db));
        wait_until("the database to close", || control.is_stopped());
        gate.set_closed(false);
    });
    assert_eq!(gate.keys(), 1);
    assert_version(&*open_in(&dir, LARGE, None).snapshot(0), 5);
}

#[test]
fn an_abandoned_ingestion_leaves_no_files() {
    let (_dir, db) = create(LARGE);
    flush_version(&db, 1, 1);
    let [mut abandoned, mut finished] = [(); 2].map(|()| db.ingest(0).expect("start"));
    for key in KEYS {
        abandoned.write(key.as_bytes(), None).expect("write");
        finished
            .write(key.as_bytes(), Some(vec![2].into()))
            .expect("write");
    }
    drop(abandoned);
    assert!(!db.shared.keyspaces[0].clean_up().expect("no failure"));
    finished.finish().expect("finish the ingestion");
    wait_until("the abandoned SST to be deleted", || {
        has_only_live_files(&db)
    });
    assert_version(&*db.snapshot(0), 2);
}

/// A database with a "fast" and a "slow" keyspace, and memtables of 16 MiB.
fn two_keyspaces() -> (TempDir, FjallDatabase) {
    let dir = tempfile::tempdir().expect("create a temp directory");
    let options = Options {
        keyspaces: vec![
            ("fast", KeyspaceKind::Rows(None)),
            ("slow", KeyspaceKind::Rows(None)),
        ],
        cache_bytes: 1 << 20,
        memtable_bytes: 16 << 20,
        compression: false,
    };
    let db = FjallDatabase::open(dir.path(), &options, Arc::default()).expect("open");
    (dir, db)
}

fn change(keyspace: KeyspaceId, bytes: usize) -> KeyspaceWrite {
    KeyspaceWrite {
        keyspace,
        key: "a".into(),
        value: Some(vec![1; bytes].into()),
    }
}

#[test]
fn a_flush_that_deletes_a_wal_file_may_use_the_space_of_the_wal() {
    let (dir, db) = two_keyspaces();

    // The flush of the fast keyspace starts a new WAL file. The slow one still needs the old file.
    db.commit(vec![change(0, 64 * MIB), change(1, 1)])
        .expect("commit");
    db.await_flushes().expect("flush");
    assert!(db.shared.has_old_wal());

    // Require three times the free space. A flush that lets a WAL file be deleted needs only an
    // eighth of that minimum, so it proceeds. The next flush frees no WAL file, and does not.
    let disk = rustix::fs::statvfs(dir.path()).expect("statvfs");
    let min_free = &db.shared.control.min_free_bytes;
    min_free.store(3 * disk.f_bavail * disk.f_frsize, Ordering::Relaxed);
    assert!(db.flush().expect("flush"));
    wait_until("the WAL file to be deleted", || !db.shared.has_old_wal());

    db.commit(vec![change(1, 1)]).expect("commit");
    assert!(!db.flush().expect("no failure"));
}

#[test]
fn a_compaction_does_not_start_if_its_tombstones_do_not_fit() {
    let (_dir, db) = create(LARGE);
    let keyspace = &db.shared.keyspaces[0];

    // Keep background compactions out, and run each one by hand.
    let _levels = keyspace.locks.lock(0..=LAST_LEVEL);
    let compact = |from, to| {
        let (job, guard) = (Compaction::Level { from, to }, keyspace.locks.lock(SHAPE));
        compaction::compact(&db.shared, keyspace, job, guard, None).expect("no failure")
    };
    // The second SST overlaps the first, so it stays in level 0.
    for _ in 0..2 {
        for number in 0..100 {
            write(&db, &format!("{number:x<30000}"), None).expect("commit");
        }
        assert!(db.flush().expect("flush"));
    }

    set_disk_full(&db, true);
    assert_eq!(compact(0, 1), Outcome::NoSpace);
    set_disk_full(&db, false);
    assert_eq!(compact(0, 1), Outcome::Changed);
    assert_eq!(db.shared.control.reserved_bytes(), 0);

    // The last level keeps no tombstones, so they need no space there.
    set_disk_full(&db, true);
    assert_eq!(compact(1, LAST_LEVEL), Outcome::Changed);
}

#[test]
fn the_estimate_of_a_compaction_covers_the_index_of_long_keys_that_compress_well() {
    let (_dir, db) = create(LARGE);
    let keyspace = &db.shared.keyspaces[0];
    let _levels = keyspace.locks.lock(0..=LAST_LEVEL);
    for first in 0..2 {
        for number in (first..2_000).step_by(2) {
            write(&db, &format!("{number:x>4096}"), None).expect("commit");
        }
        assert!(db.flush().expect("flush"));
    }

    let job = Compaction::Level { from: 0, to: 1 };
    let strategy = keyspace.version().shape.strategy(job);
    let estimate = compaction::estimate_output(keyspace, &*strategy).expect("it merges");
    let estimate = estimate.tombstone_bytes;
    let (guard, old) = (keyspace.locks.lock(SHAPE), keyspace.version());
    compaction::compact(&db.shared, keyspace, job, guard, None).expect("no failure");

    let new = keyspace.version();
    let output = new
        .ssts()
        .filter(|sst| old.ssts().all(|it| it.id() != sst.id()));
    let sizes = output.map(|sst| sst.path.metadata().expect("stat").len());
    let actual: u64 = sizes.sum();
    assert!(
        estimate.abs_diff(actual) < actual / 20,
        "{estimate} for {actual}"
    );
}

#[test]
fn the_working_space_covers_an_sst_that_is_larger_than_the_target_size() {
    let (_dir, db) = create(64 << 10);
    let keyspace = &db.shared.keyspaces[0];
    let _levels = keyspace.locks.lock(0..=LAST_LEVEL);
    let mut ingestion = db.ingest(0).expect("start");
    for number in 0..1_000 {
        let key = format!("{number:0>4096}");
        ingestion
            .write(key.as_bytes(), Some(Bytes::new()))
            .expect("write");
    }
    ingestion.finish().expect("finish the ingestion");
    for from in 0..2 {
        let (job, guard) = (Compaction::Move { from }, keyspace.locks.lock(SHAPE));
        compaction::compact(&db.shared, keyspace, job, guard, None).expect("no failure");
    }

    // Most of the file is its index.
    let version = keyspace.version();
    let sizes = version
        .ssts()
        .map(|sst| sst.path.metadata().expect("stat").len());
    let file_bytes = sizes.max().expect("an SST");
    assert!(db.disk_needs().expect("measure").working_bytes > file_bytes / 20 * 19);
}

/// The average SST of level 1 and its share of level 2 are small. But lsm-tree merges all SSTs that
/// lie within the one in level 2.
#[test]
fn a_partial_compaction_counts_all_tombstones_that_it_reads() {
    let (_dir, db) = create(LARGE);
    let keyspace = &db.shared.keyspaces[0];
    let _levels = keyspace.locks.lock(0..=LAST_LEVEL);
    let compact = |job| {
        let guard = keyspace.locks.lock(SHAPE);
        compaction::compact(&db.shared, keyspace, job, guard, None).expect("no failure")
    };
    let ingest = |keys: &[String]| {
        let mut ingestion = db.ingest(0).expect("start");
        for key in keys {
            ingestion.write(key.as_bytes(), None).expect("write");
        }
        ingestion.finish().expect("finish the ingestion");
    };

    // Level 2 gets one wide SST, and level 1 eight narrow ones with 600 KB of tombstones each.
    ingest(&["a".to_owned(), "z".to_owned()]);
    (0..2).for_each(|from| assert_eq!(compact(Compaction::Move { from }), Outcome::Changed));
    for sst in 0..8 {
        let keys = (10..30).map(|number| format!("m{sst}{number:x<30000}"));
        ingest(&Vec::from_iter(keys));
    }
    assert_eq!(compact(Compaction::Move { from: 0 }), Outcome::Changed);
    let shape = keyspace.version().shape;
    assert_eq!((shape.levels[1].ssts, shape.levels[2].ssts), (8, 1));

    let job = Compaction::Partial { from: 1 };
    let estimate = compaction::estimate_output(keyspace, &*shape.strategy(job));
    assert!(estimate.expect("it merges").tombstone_bytes >= shape.levels[1].bytes);
    set_disk_full(&db, true);
    assert_eq!(compact(job), Outcome::NoSpace);

    // The library makes the same choice again.
    set_disk_full(&db, false);
    assert_eq!(compact(job), Outcome::Changed);
    assert_eq!(keyspace.version().shape.levels[1].ssts, 0);
}

#[test]
fn other_work_leaves_the_space_that_a_compaction_has_reserved() {
    let (dir, db) = create(LARGE);
    let control = &db.shared.control;
    let disk = rustix::fs::statvfs(dir.path()).expect("statvfs");
    let free = disk.f_bavail * disk.f_frsize;

    // The arguments are the size of a compaction's tombstones, and that of its whole output. Only
    // the tombstones must fit.
    let reservation = control.reserve_compaction(free / 4 * 3, 2 * free);
    assert!(reservation.is_some());
    assert!(control.reserve_compaction(free / 2, free / 2).is_none());
    assert!(!control.has_space(free / 2) && control.reserve_flush(free / 2, true).is_none());
    assert!(db.disk_needs().expect("measure").working_bytes > free / 2);

    // The jobs that were refused have reserved nothing.
    drop(reservation);
    assert!(control.has_space(free / 4 * 3));
}

/// Neither job can be aborted, so the disk would fill up if the WAL took their space.
#[test]
fn a_commit_waits_for_a_job_that_needs_the_last_space() {
    let commit_during = |db: &FjallDatabase, end_job: Box<dyn FnOnce() + '_>| {
        set_disk_full(db, true);
        let (sender, committed) = mpsc::channel();
        thread::scope(|scope| {
            scope.spawn(|| sender.send(write(db, "b", Some(b"1"))));
            let wait = || committed.recv_timeout(Duration::from_millis(200));
            let during_job = wait();
            end_job();
            let after_job = wait();
            set_disk_full(db, false);
            assert!(during_job.is_err(), "the commit did not wait for the job");
            assert!(after_job.is_err(), "the commit did not wait for space");
            let result = committed.recv_timeout(TIMEOUT).expect("the commit returns");
            result.expect("commit");
        });
    };

    // The job may belong to another database on the same file system.
    for is_own_job in [true, false] {
        let dirs = [(); 2].map(|()| tempfile::tempdir().expect("create a temp directory"));
        let [owner, neighbor] = dirs.each_ref().map(|dir| {
            let reservations = Reservations::of(dir.path()).expect("find the file system");
            open_beside(dir, 100, KeyspaceKind::Rows(None), reservations)
        });
        let db = if is_own_job { &owner } else { &neighbor };

        let flush_lock = fjall(&owner).tree.get_flush_lock();
        write(&owner, "a", Some(&[1; 100])).expect("commit");
        commit_during(db, Box::new(|| drop(flush_lock)));

        let (control, bytes) = (&owner.shared.control, 2 * MIB as u64);
        let reservation = control.reserve_compaction(bytes, bytes).expect("it fits");
        commit_during(db, Box::new(|| drop(reservation)));
    }
}

#[test]
fn an_ingestion_is_aborted_before_it_fills_the_disk() {
    let (_dir, db) = create(LARGE);
    let ingest = || {
        let mut ingestion = db.ingest(0)?;
        ingestion.write(b"a", Some(vec![1; 2 * MIB].into()))?;
        ingestion.finish()
    };

    set_disk_full(&db, true);
    assert!(is_out_of_space(&ingest().expect_err("the disk is full")));
    assert_eq!(db.get(0, b"a").expect("read"), None);

    set_disk_full(&db, false);
    ingest().expect("the database has not failed");
}

#[test]
fn a_failed_database_reserves_no_space() {
    let (_dir, db) = create(100);
    let _flush_lock = fjall(&db).tree.get_flush_lock();
    write(&db, "a", Some(&[1; 100])).expect("commit");
    assert!(db.shared.control.reserved_bytes() > 0);

    db.shared.fail(None);
    assert_eq!(db.shared.control.reserved_bytes(), 0);
}

#[test]
fn a_keyspace_that_fills_slowly_does_not_pin_the_wal() {
    let (dir, db) = two_keyspaces();
    // A WAL file is rotated at 64 MB, so this fills more than two. Memtables are flushed because
    // they are full, and then early, as reclamation and ingestions do.
    for bytes in [16 * MIB, 15 * MIB] {
        let files = fs::read_dir(dir.path())
            .expect("list")
            .map(|file| file.expect("list").path());
        let wal = files
            .filter(|file| file.extension().is_some_and(|it| it == "jnl"))
            .max();
        for _ in 0..12 {
            db.commit(vec![change(0, bytes), change(1, 1)])
                .expect("commit");
            if bytes < 16 * MIB {
                db.shared.flush(&db.shared.keyspaces[..1]).expect("flush");
            }
            wait_until("the flush", || db.stats().full_memtables == 0);
        }
        let wal = wal.expect("a WAL file");
        wait_until("the WAL file to be deleted", || !wal.exists());
    }
}

/// Ingested SSTs that do not overlap form a single run, so the limit on runs does not bound them.
#[test]
fn level_0_is_full_before_fjall_would_compact_it() {
    let (_dir, db, gate) = compacting();
    let ingest = |number: usize| {
        let mut ingestion = db.ingest(0).expect("start");
        let key = format!("key-{number:03}");
        ingestion
            .write(key.as_bytes(), Some(Bytes::new()))
            .expect("write");
        ingestion.finish().expect("finish the ingestion");
    };
    let is_full = (0..200).any(|number| {
        ingest(number);
        db.shared.keyspaces[0].is_l0_full()
    });
    let runs = db.stats().l0_runs;
    gate.set_closed(false);
    assert!(is_full && runs < 30, "{runs} runs");
    ingest(200);
    assert_eq!(db.get(0, b"key-200").expect("read"), Some(Bytes::new()));
}

#[test]
fn a_manual_round_rewrites_the_last_level() {
    let dir = tempfile::tempdir().expect("create a temp directory");
    let is_garbage = Arc::new(AtomicBool::new(false));
    let filter = {
        let is_garbage = Arc::clone(&is_garbage);
        move |key: &[u8]| key == b"a" && is_garbage.load(Ordering::SeqCst)
    };
    let db = open_in(&dir, LARGE, Some(Arc::new(filter)));
    flush_version(&db, 1, 16);
    assert_eq!(db.reclaim(ReclaimMode::Manual).blocking_recv(), Ok(true));
    assert!(db.get(0, b"a").expect("read").is_some());

    // All data is now in the last level, and nothing is written that could be merged into it.
    is_garbage.store(true, Ordering::SeqCst);
    assert_eq!(db.reclaim(ReclaimMode::Manual).blocking_recv(), Ok(true));
    assert!(db.get(0, b"a").expect("read").is_none());
    assert!(db.get(0, b"b").expect("read").is_some());
}

#[test]
fn a_scan_reports_tombstones_and_seeks_past_old_versions() {
    let (_dir, db) = create(LARGE);
    for version in 0..=200 {
        write(&db, "b", Some(&[version])).expect("commit");
    }
    write(&db, "a", None).expect("commit");
    write(&db, "c", Some(&[7])).expect("commit");
    let snapshot = db.snapshot(0);
    for key in ["b", "d"].repeat(200) {
        write(&db, key, Some(&[0])).expect("commit");
    }
    let mut expected = [None, Some(200), Some(7), None];
    for reverse in [false, true] {
        let values = snapshot.scan((Unbounded, Unbounded), reverse).map(|key| {
            let key = key.expect("read");
            assert!(key.cost <= 2 * SEEK_COST, "{key:?}");
            key.value.map(|value| value[0])
        });
        assert_eq!(values.collect::<Vec<_>>(), expected);
        expected.reverse();
    }
}

#[test]
fn a_cancelled_round_loses_nothing() {
    let (_dir, db, gate) = compacting();
    gate.set_closed(false);
    assert!(reclaim(&db));
    gate.set_closed(true);
    let before = gate.keys();
    let request = db.reclaim(ReclaimMode::Manual);
    wait_until("the round", || gate.keys() > before);
    drop(request);
    gate.set_closed(false);
    assert!(reclaim(&db));
    assert_version(&*db.snapshot(0), 5);
    wait_until("the cleanup", || has_only_live_files(&db));
}

#[test]
fn compactions_partition_the_index_and_the_filter() {
    let (_dir, db, gate) = compacting();
    let tree = &db.shared.keyspaces[0].inner.tree;
    gate.set_closed(false);
    wait_until("a partitioned SST", || {
        tree.current_version()
            .iter_tables()
            .any(|sst| sst.regions.index.is_some() && sst.regions.filter_tli.is_some())
    });
    assert_version(&*db.snapshot(0), 5);
}

/// Number of keys that [`load`] writes.
const LOADED: usize = 20_000;

fn numbered(index: usize) -> String {
    format!("{index:06}")
}

/// Writes values of 500 bytes in scattered order, 160 memtables in all, and waits for the
/// compactions. Returns their I/O.
fn load(kind: KeyspaceKind) -> (TempDir, FjallDatabase, IoDelta) {
    let dir = tempfile::tempdir().expect("create a temp directory");
    let db = open_kind(&dir, 64 << 10, kind);
    for index in 0..LOADED {
        // 7,919 is prime, so this writes each key once.
        write(&db, &numbered(index * 7_919 % LOADED), Some(&[1; 500])).expect("commit");
    }
    assert!(db.flush().expect("flush"));
    wait_until("the compactions", || db.stats().pending_bytes == 0);
    let io = db.take_io();
    (dir, db, io)
}

fn routine_round(db: &FjallDatabase) {
    assert_eq!(db.reclaim(ReclaimMode::Routine).blocking_recv(), Ok(true));
}

#[test]
fn compactions_do_not_rewrite_blobs() {
    let (_dir, _db, io) = load(KeyspaceKind::Blobs);
    assert!(io.compaction_written_bytes < io.flushed_bytes, "{io:?}");
}

#[test]
fn levels_and_ssts_scale_with_the_memtable() {
    let (_dir, db) = create(64 << 10);
    let (mut most_levels, mut most_ssts) = (0, 0);
    for index in 0..LOADED {
        write(&db, &numbered(index * 7_919 % LOADED), Some(&[1; 500])).expect("commit");
        let levels = &db.shared.keyspaces[0].version().shape.levels[1..];
        most_levels = most_levels.max(levels.iter().filter(|level| level.ssts > 0).count());
        most_ssts = most_ssts.max(levels.iter().map(|level| level.ssts).sum());
    }
    assert!(
        most_levels >= 2 && most_ssts > 10,
        "{most_levels} levels, {most_ssts} SSTs"
    );
}

#[test]
fn a_routine_round_frees_a_deleted_span_in_steps() {
    for kind in [KeyspaceKind::Rows(None), KeyspaceKind::Blobs] {
        let (_dir, db, _) = load(kind);
        let before = db.snapshot(0);
        let loaded_bytes = db.stats().bytes;
        for index in 0..LOADED / 2 {
            write(&db, &numbered(index), None).expect("commit");
        }
        routine_round(&db);

        let (bytes, io) = (db.stats().bytes, db.take_io());
        assert!(
            bytes < loaded_bytes / 4 * 3,
            "{bytes} of {loaded_bytes} bytes, {io:?}"
        );
        let count = |view: &dyn Snapshot| {
            let pairs = view.range((Unbounded, Unbounded));
            pairs
                .filter(|pair| pair.as_ref().expect("read").1[..] == [1; 500])
                .count()
        };
        assert_eq!(count(&*db.snapshot(0)), LOADED / 2);
        assert_eq!(count(&*before), LOADED, "a snapshot keeps its files");
    }
}

#[test]
fn a_routine_round_leaves_live_data_alone() {
    for kind in [KeyspaceKind::Rows(None), KeyspaceKind::Blobs] {
        let (_dir, db, _) = load(kind);
        routine_round(&db);
        // A small SST counts as dead if its only sample is an old sentinel.
        assert!(db.take_io().reclaim_steps < 15);
    }
}

#[test]
fn garbage_of_a_log_is_not_flushed() {
    let (_dir, _db, io) = load(KeyspaceKind::Log(Arc::new(|key| key.len() > 1)));
    assert!(io.flushed_bytes < LOADED as u64 * 500 / 10, "{io:?}");
}

#[test]
fn a_snapshot_keeps_its_files_when_orphans_are_removed() {
    let (_dir, db) = create(LARGE);
    flush_version(&db, 1, MIB);
    let snapshot = db.snapshot(0);
    flush_version(&db, 2, 1);
    assert!(reclaim(&db));
    drop(db.ingest(0).expect("start"));
    wait_until("the orphan to be deleted", || files(&db) <= 2);
    assert_version(&*snapshot, 1);
}

#[test]
fn dropped_rows_are_not_replayed() {
    let dir = tempfile::tempdir().expect("create a temp directory");
    let db = open_in(&dir, LARGE, Some(Arc::new(|key| key == b"garbage")));
    write(&db, "a", Some(b"1")).expect("commit");
    write(&db, "garbage", Some(b"1")).expect("commit");
    assert!(reclaim(&db));
    drop(db);
    let row = open_in(&dir, LARGE, None).get(0, b"garbage");
    assert_eq!(row.expect("read"), None, "the WAL was replayed");
}

#[test]
fn a_rewrite_keeps_a_tombstone_whose_value_is_outside_its_bounds() {
    let (_dir, db) = create(LARGE);
    flush_version(&db, 1, 1);
    write(&db, "c", None).expect("commit");
    assert!(db.flush().expect("flush"));

    let keyspace = &db.shared.keyspaces[0];

    // Rewrite only the newer SST, which has the tombstone. The older one has the value.
    let newest = keyspace.version().runs[0].ssts[0]
        .metadata
        .key_range
        .clone();
    assert!(super::reclaim::rewrite::run(&db.shared, keyspace, &newest).expect("rewrite"));
    assert_eq!(db.get(0, b"c").expect("read"), None, "deleted key returned");
}

#[test]
fn tombstones_of_garbage_are_not_rewritten_in_every_round() {
    let (_dir, db, _) = load(KeyspaceKind::Rows(Some(Arc::new(|key| {
        key.starts_with(b"g")
    }))));
    for index in 0..LOADED {
        write(&db, &format!("g{}", numbered(index)), None).expect("commit");
    }
    assert!(db.flush().expect("flush"));
    wait_until("a round without work", || {
        db.take_io();
        assert_eq!(db.reclaim(ReclaimMode::LowSpace).blocking_recv(), Ok(true));
        db.take_io().reclaim_steps == 0
    });
}

#[test]
fn block_bounds_divide_a_range_into_blocks() {
    let (_dir, db, _) = load(KeyspaceKind::Rows(None));
    let bounds = db.snapshot(0).block_bounds(b"005000", b"015000", 1);
    let number = |key: &Bytes| str::from_utf8(key).expect("text").parse().expect("digits");
    let inner: Vec<usize> = bounds.expect("read").keys.iter().map(number).collect();
    assert!((100..1_000).contains(&inner.len()), "{inner:?}");

    // A block has 32 of these rows, and a part has at most one block of each run.
    let all = [&[5_000], &inner[..], &[15_000]].concat();
    let is_small = |part: &[usize]| part[0] < part[1] && part[1] - part[0] <= 400;
    assert!(all.windows(2).all(is_small), "{all:?}");

    let coarse = db.snapshot(0).block_bounds(b"005000", b"015000", 100);
    let count = coarse.expect("read").keys.len();
    assert!((1..inner.len() / 10).contains(&count), "{count}");
}

/// Returns true if a file under `dir` contains `text`.
fn has_text(dir: &std::path::Path, text: &[u8]) -> bool {
    fs::read_dir(dir).expect("list").any(|entry| {
        let path = entry.expect("list").path();
        if path.is_dir() {
            return has_text(&path, text);
        }
        let contents = fs::read(path).unwrap_or_default();
        contents.windows(text.len()).any(|window| window == text)
    })
}

/// Reclamation normally finds dead rows by sampling the SSTs, which would miss the one deleted row
/// here. `erase` must still remove its value. It also pads the WAL file until fjall replaces it,
/// and that padding must not end up in the SSTs.
#[tokio::test]
async fn erase_removes_one_value_from_a_large_keyspace_and_from_the_wal() {
    const SECRET: &[u8] = b"correct horse battery staple";
    let dir = tempfile::tempdir().expect("create a temp directory");
    let fjall = Arc::new(open_in(&dir, 256 << 10, None));
    let key = |number: usize| format!("{number:06}");
    for number in 0..20_000 {
        let value = if number == 7_001 { SECRET } else { &[7; 200] };
        write(&fjall, &key(number), Some(value)).expect("commit");
    }
    assert_eq!(fjall.reclaim(ReclaimMode::Manual).await, Ok(true));
    write(&fjall, &key(7_001), None).expect("commit");
    assert!(has_text(dir.path(), SECRET));

    let db: Arc<dyn Database> = fjall.clone();
    let commit = || std::future::ready(write(&fjall, "other", Some(b"")).is_ok());
    assert!(erase(&db, commit).await);
    assert!(!has_text(dir.path(), SECRET));
    assert!(db.stats().bytes < 6 * MIB as u64, "the padding was flushed");
    let rows = db.snapshot(0).range((Unbounded, Unbounded));
    assert_eq!(rows.count(), 20_000);
}

/// One row in a hundred is deleted, so no SST is worth a rewrite, and each tombstone is as large as
/// its row.
#[test]
fn scattered_tombstones_are_merged_in_small_steps_when_out_of_space() {
    let (_dir, db) = create(256 << 10);
    let key = |number: u64| {
        let hash = xxhash_rust::xxh3::xxh3_64(&number.to_le_bytes());
        format!("{number:06}{}", format!("{hash:016x}").repeat(60))
    };
    for number in 0..20_000 {
        write(&db, &key(number), Some(b"")).expect("commit");
    }
    let round = |mode| assert_eq!(db.reclaim(mode).blocking_recv(), Ok(true));
    round(ReclaimMode::Manual);
    let full = db.stats().entries;

    for (number, flushes) in [(50, true), (100, false)] {
        for number in (number..20_000).step_by(200) {
            write(&db, &key(number), None).expect("commit");
        }
        assert!(!flushes || db.flush().expect("flush"));
    }
    round(ReclaimMode::LowSpace);
    assert!(db.stats().entries >= full);

    // Each round needs a write, because a pass starts with two runs in level 0.
    wait_until("the rows to be dropped", || {
        write(&db, "0", Some(b"")).expect("commit");
        round(ReclaimMode::OutOfSpace);
        db.stats().entries < full - 100
    });
}
