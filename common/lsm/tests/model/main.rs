//! Checks the database against a model while commits, ingestions, readers, compactions and space
//! reclamation race, with a fault at each step of the background work.
//!
//! A child process continues a fixed sequence of operations until the fault. The next one must find
//! a prefix of that sequence, which includes all that was reported as durable. `cargo test` injects
//! crashes, and `--crashes=ROUNDS` more of them. With `--disk-faults=ROUNDS`, which needs root, the
//! test also cuts the power and fills the disk. `HOLDFAST_SEED` selects another sequence.
//!
//! A *step* is a failpoint in the database's background work. The test runs one child for each step
//! and kind of fault, and repeats that `ROUNDS` times. An *operation* is one commit or ingestion,
//! which the seed and its number determine.

mod disk;
mod model;

use std::path::Path;
use std::process::{Command, Stdio, exit};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::{env, fs, panic, thread};

use fjall::PersistMode;
use holdfast_lsm::{Database, GarbageFilter, KeyspaceKind, KeyspaceWrite, Options, ReclaimMode};
use rand::prelude::*;

use self::disk::LoopDisk;
use self::model::{KEYSPACES, Model, Operation};

const NAME: &str = "model";

/// The failpoints of the database. The first two are reached once for each row.
const STEPS: [&str; 10] = [
    "copying-rows",
    "moving-values",
    "rows-copied",
    "ssts-dropped",
    "merged",
    "installed",
    "sealed",
    "flushed",
    "ingesting",
    "ingested",
];

/// Operations of one child after which its step counts as unreachable.
const MAX_OPERATIONS: u64 = 50_000;

/// Operations between two requests for space reclamation. After each request, the writer waits for
/// the previous one, so reclamation cannot fall further behind.
const ROUND_OPERATIONS: u64 = 60;

/// The last operation that is known to be durable.
static DURABLE: AtomicU64 = AtomicU64::new(0);

/// Set from the start of a fault on.
static IS_FAULTY: AtomicBool = AtomicBool::new(false);

fn main() {
    let seed = env::var("HOLDFAST_SEED").map_or(1, |seed| seed.parse().expect("a number"));
    let args: Vec<_> = env::args().skip(1).collect();
    match &args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["--child", dir, durable, fault, step] => {
            DURABLE.store(durable.parse().expect("a number"), SeqCst);
            run_child(seed, Path::new(dir), fault, step);
        }
        [flag] if flag.starts_with("--disk-faults=") => {
            let rounds = flag["--disk-faults=".len()..].parse().expect("a number");
            run(seed, &["power-loss", "full-disk", "crash"], rounds);
        }
        [flag] if flag.starts_with("--crashes=") => {
            let rounds = flag["--crashes=".len()..].parse().expect("a number");
            run(seed, &["crash"], rounds);
        }
        // Follow the conventions of `cargo test` for lists and filters.
        args if args.contains(&"--list") => println!("{NAME}: test"),
        args if args.iter().all(|arg| arg.starts_with('-')) || args.contains(&NAME) => {
            run(seed, &["crash"], 2);
        }
        _ => {}
    }
}

/// Runs the children one after another on the same directory. Each prints its last durable
/// operation, which the next must recover.
fn run(seed: u64, faults: &[&str], rounds: usize) {
    let temp = tempfile::tempdir().expect("create a temp directory");
    let dir = temp.path().join("disk");
    fs::create_dir(&dir).expect("create a directory");
    let disk = (faults != ["crash"]).then(|| LoopDisk::create(&dir));

    let cases = STEPS
        .iter()
        .flat_map(|step| faults.iter().map(move |fault| [*fault, *step]));
    let cases = cases.cycle().take(rounds * STEPS.len() * faults.len());
    let mut durable = "0".to_owned();
    // The last child checks the recovery from the previous fault.
    for case in cases.chain([["crash", "sealed"]]) {
        let mut child = Command::new(env::current_exe().expect("find the test program"));
        child.arg("--child").arg(&dir).arg(&durable).args(case);
        let output = child
            .stderr(Stdio::inherit())
            .output()
            .expect("run a child");
        assert!(
            output.status.success(),
            "seed {seed}: {case:?} or the fault before it failed"
        );
        durable = String::from_utf8(output.stdout).expect("a number");

        if let Some(disk) = &disk {
            match case[0] {
                "power-loss" => disk.remount(),
                _ => disk::free(&dir),
            }
        }
    }
    println!("test {NAME} ... ok: {durable} operations, {rounds} rounds of {faults:?}");
}

/// Ends the child at once, as a crash does, and reports the last durable operation.
fn stop(durable: u64) -> ! {
    let mut stdout = std::io::stdout().lock();
    std::io::Write::write_all(&mut stdout, durable.to_string().as_bytes()).expect("write");
    std::io::Write::flush(&mut stdout).expect("write");
    exit(0)
}

/// Injects `fault` at one of the next times that `step` is reached.
fn arm(dir: &Path, fault: &str, step: &str) {
    let max_skipped = if STEPS[..2].contains(&step) { 100 } else { 3 };
    let remaining = AtomicU64::new(rand::random_range(0..max_skipped));
    let (dir, fault) = (dir.to_owned(), fault.to_owned());
    let inject = move || {
        if remaining.fetch_sub(1, SeqCst) != 0 {
            return;
        }
        IS_FAULTY.store(true, SeqCst);
        let durable = DURABLE.load(SeqCst);
        match &*fault {
            "crash" => stop(durable),
            "power-loss" => {
                disk::cut_power(&dir);
                stop(durable)
            }
            // Fill the disk, except for one of these numbers of bytes. With the largest, flushes
            // continue for a while and most other jobs do not fit.
            _ => disk::fill(
                &dir,
                [0, 64 << 10, (16 << 20) + (200 << 10)][rand::random_range(0..3)],
            ),
        }
    };
    fail::cfg_callback(step, inject).expect("set a failpoint");
}

fn open(dir: &Path) -> Arc<dyn Database> {
    let filter: GarbageFilter = Arc::new(|key| model::is_garbage(key, DURABLE.load(SeqCst)));
    let options = Options {
        keyspaces: vec![
            ("rows", KeyspaceKind::Rows(Some(filter.clone()))),
            ("blobs", KeyspaceKind::Blobs),
            ("log", KeyspaceKind::Log(filter)),
        ],
        cache_bytes: 256 << 10,
        memtable_bytes: 32 << 10,
        compression: true,
    };
    holdfast_lsm::open(dir, &options).expect("open")
}

/// Checks the recovered database, and then writes until `fault` occurs at `step`.
fn run_child(seed: u64, dir: &Path, fault: &str, step: &str) {
    // A panic in any thread fails the test, except for the I/O errors of a power loss.
    let report = panic::take_hook();
    let is_power_loss = fault == "power-loss";
    panic::set_hook(Box::new(move |info| {
        while is_power_loss && IS_FAULTY.load(SeqCst) {
            thread::park();
        }
        report(info);
        exit(1);
    }));

    // All keyspaces must have recovered to the same operation.
    let db = open(&dir.join("db"));
    let snapshots: [_; KEYSPACES] = std::array::from_fn(|keyspace| db.snapshot(keyspace));
    let recovered = snapshots
        .iter()
        .map(|it| model::last_number(&**it))
        .max()
        .unwrap_or(0);
    assert!(
        recovered >= DURABLE.load(SeqCst),
        "durable operations lost after {recovered}"
    );
    let mut models: [_; KEYSPACES] = std::array::from_fn(|keyspace| Model::new(seed, keyspace));
    for (model, snapshot) in models.iter_mut().zip(snapshots) {
        model.check(&*snapshot, recovered);
    }

    // While the writer runs, a second thread keeps comparing snapshots with the models.
    arm(dir, fault, step);
    let reader = Arc::clone(&db);
    thread::spawn(move || {
        loop {
            for (keyspace, model) in models.iter_mut().enumerate() {
                let snapshot = reader.snapshot(keyspace);
                model.check(&*snapshot, model::last_number(&*snapshot).max(recovered));
            }
        }
    });

    // A full disk may fail the database, but must not corrupt it or block it forever.
    let result = write(seed, &*db, recovered, dir);
    assert!(IS_FAULTY.load(SeqCst), "{step} was not reached: {result:?}");

    // With the other faults, the thread that injects the fault ends the process.
    if fault == "full-disk" {
        stop(DURABLE.load(SeqCst));
    }
    loop {
        thread::park();
    }
}

/// Runs the operations after `recovered`. A full disk is freed after a while.
fn write(seed: u64, db: &dyn Database, recovered: u64, dir: &Path) -> fjall::Result<()> {
    let mut rng = SmallRng::from_os_rng();
    let mut round = db.reclaim(ReclaimMode::Routine);
    let mut faulty_operations = 0;
    for number in recovered + 1..recovered + MAX_OPERATIONS {
        let Operation {
            writes,
            is_ingestion,
        } = Operation::new(seed, number);
        let writes = writes
            .into_iter()
            .map(|((keyspace, key), value)| KeyspaceWrite {
                keyspace,
                value: value.map(|value| value.bytes(&key)),
                key,
            });
        let writes: Vec<_> = writes.collect();
        if is_ingestion {
            let mut ingestion = db.ingest(writes[0].keyspace)?;
            for write in writes {
                ingestion.write(&write.key, write.value)?;
            }
            ingestion.finish()?;
        } else {
            db.commit(writes)?;
        }

        let mode = if rng.random_ratio(1, 30) {
            PersistMode::SyncData
        } else {
            PersistMode::Buffer
        };
        db.persist(mode)?;
        if is_ingestion || mode == PersistMode::SyncData {
            DURABLE.store(number, SeqCst);
        }
        if number.is_multiple_of(ROUND_OPERATIONS) {
            let modes = [
                ReclaimMode::Routine,
                ReclaimMode::LowSpace,
                ReclaimMode::OutOfSpace,
                ReclaimMode::Manual,
            ];
            let next = db.reclaim(modes[rng.random_range(0..modes.len())]);
            let _ = std::mem::replace(&mut round, next).blocking_recv();
        }

        faulty_operations += u64::from(IS_FAULTY.load(SeqCst));
        if faulty_operations == 2 * ROUND_OPERATIONS {
            disk::free(dir);
        } else if faulty_operations == 4 * ROUND_OPERATIONS {
            break;
        }
    }
    Ok(())
}
