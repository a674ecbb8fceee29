//! Randomized corruption test. Corrupts the directory of a stopped store, opens it as startup does
//! and reads everything. Either the corruption is detected or the data is unchanged.
//! `HOLDFAST_MUTANTS` sets the number of cases and `HOLDFAST_SEED` the seed.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::revision::Revision;
use holdfast_lsm::wal;
use holdfast_raft::log::{self, LocalWrite, LogBounds, LogEngine};
use holdfast_raft::types::{Command, Entry, LogId, Payload, Vote};
use openraft::storage::{IOFlushed, RaftLogStorage};
use tempfile::TempDir;

use crate::storage::engine::{Engine, WriteBatch};
use crate::storage::{engine, keys};

const GROUPS: [(RangeId, ReplicaId); 3] = [
    (RangeId(1), ReplicaId(11)),
    (RangeId(2), ReplicaId(12)),
    (RangeId(3), ReplicaId(13)),
];

const PAGE: u64 = 4096;

/// SplitMix64: small, and deterministic across platforms.
struct Rng(u64);

impl Rng {
    fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound.max(1)
    }

    fn bytes(&mut self, len: usize) -> Bytes {
        (0..len).map(|_| self.next_u64() as u8).collect()
    }
}

fn log_options() -> log::LogOptions {
    log::LogOptions {
        memtable_bytes: 256 << 10,
        ..log::LogOptions::default()
    }
}

fn engine_options() -> engine::Options {
    engine::Options {
        cache_bytes: 1 << 20,
        row_cache_bytes: 0,
        memtable_bytes: 256 << 10,
        ..engine::Options::default()
    }
}

type Rows = BTreeMap<Bytes, Bytes>;

/// Everything that can be read from a store's databases.
#[derive(Debug, PartialEq)]
struct StoreContents {
    rows: Rows,
    locals: Vec<(Bytes, Bytes)>,
    logs: Vec<(LogBounds, Vec<Entry>)>,
}

/// Uncorrupted databases, with SSTs and WAL files, and their contents.
struct Baseline {
    dir: TempDir,
    content: StoreContents,
}

fn id(index: u64) -> LogId {
    LogId::new_term_index(1, index)
}

async fn write_log(dir: &Path, rng: &mut Rng) {
    let log = LogEngine::open(&dir.join("raft"), log_options()).unwrap();
    for (number, (range, replica)) in GROUPS.into_iter().enumerate() {
        let mut group = log.group(range, replica, None);
        group.save_vote(&Vote::new(1, replica)).await.unwrap();
        for batch in 0..40 {
            let entries = (1..=10).map(|offset| Entry {
                log_id: id(batch * 10 + offset),
                payload: Payload::Normal(Command(rng.bytes(1_500))),
            });
            group
                .append(entries.collect::<Vec<_>>(), IOFlushed::noop())
                .await
                .unwrap();
        }
        group.purge(id(50 * number as u64 + 1)).await.unwrap();
        let record = LocalWrite::Put(Bytes::from(format!("tombstone/{replica}")), rng.bytes(9));
        log.local_commit(vec![record]).await.unwrap();
    }
    log.close().await;
}

async fn write_data(dir: &Path, rng: &mut Rng) {
    let engine = Engine::open(&dir.join("data"), engine_options()).unwrap();
    let key = |number: u64| Bytes::from(format!("\u{2}key{number:05}"));
    // Write until some data is in SSTs and more is only in the WAL.
    let mut number = 0;
    while engine.stats().files < 9 {
        let mut batch = WriteBatch::default();
        for _ in 0..20 {
            let len = 200 + rng.below(3_000) as usize;
            batch.put(key(number), rng.bytes(len));
            batch.put(keys::value_row(b"large", Revision(number)), rng.bytes(len));
            batch.delete(key(number / 2 + 1));
            number += 1;
        }
        engine.write(batch);
        engine.persist().await.unwrap();
    }
    engine.close().await;
}

impl Baseline {
    async fn new(rng: &mut Rng) -> Self {
        let dir = tempfile::tempdir().unwrap();
        write_log(dir.path(), rng).await;
        write_data(dir.path(), rng).await;
        let content = read(dir.path()).await.unwrap();
        assert!(content.rows.len() > 100 && content.logs.iter().all(|(_, log)| log.len() > 100));
        Self { dir, content }
    }
}

async fn rows(engine: &Engine) -> Result<Rows, engine::Error> {
    let view = engine.snapshot().await?;
    let values = view.rows(&keys::Interval::of_tag(keys::VALUE));
    let rows = view.range(b"\x01", b"\xff").chain(values);
    let rows: Rows = rows.collect::<Result<_, _>>()?;
    for (key, value) in &rows {
        assert_eq!(
            engine.get(key)?.as_ref(),
            Some(value),
            "point read must match the scan"
        );
    }
    Ok(rows)
}

/// Reads everything, or returns the error that reports the corruption.
async fn read(dir: &Path) -> Result<StoreContents, String> {
    let log =
        LogEngine::open(&dir.join("raft"), log_options()).map_err(|error| error.to_string())?;
    let engine =
        Engine::open(&dir.join("data"), engine_options()).map_err(|error| error.to_string())?;
    let read = async {
        let mut logs = Vec::new();
        for (range, replica) in GROUPS {
            let mut entries = Vec::new();
            log.read_entries(range, replica, |entry| entries.push(entry.clone()))
                .map_err(|error| error.to_string())?;
            let bounds = log
                .log_bounds(range, replica)
                .map_err(|error| error.to_string())?;
            logs.push((bounds, entries));
        }
        Ok(StoreContents {
            rows: rows(&engine).await.map_err(|error| error.to_string())?,
            locals: log.local_scan(b"").map_err(|error| error.to_string())?,
            logs,
        })
    };
    let content = read.await;
    engine.close().await;
    log.close().await;
    content
}

/// Returns the sorted, relative paths of all non-empty files under `dir`.
fn files(dir: &Path) -> Vec<PathBuf> {
    fn walk(dir: &Path, root: &Path, paths: &mut Vec<PathBuf>) {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                walk(&path, root, paths);
            } else if path.metadata().unwrap().len() > 0 {
                paths.push(path.strip_prefix(root).unwrap().to_owned());
            }
        }
    }
    let mut paths = Vec::new();
    walk(dir, dir, &mut paths);
    paths.sort();
    paths
}

fn is_data_file(file: &Path) -> bool {
    file.parent()
        .is_some_and(|parent| parent.ends_with("tables") || parent.ends_with("blobs"))
}

fn copy(from: &Path) -> TempDir {
    let to = tempfile::tempdir().unwrap();
    for file in files(from) {
        let to = to.path().join(&file);
        fs::create_dir_all(to.parent().unwrap()).unwrap();
        fs::copy(from.join(file), to).unwrap();
    }
    // fjall requires its lock file, which is empty and was therefore not copied.
    for database in ["raft", "data"] {
        File::create(to.path().join(database).join("lock")).unwrap();
    }
    to
}

/// Returns the length without trailing zeros. WAL files are preallocated with zeros.
fn content_end(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |offset| offset as u64 + 1)
}

/// Corrupts one file. Returns its path and a description of the change.
fn corrupt_random_file(dir: &Path, rng: &mut Rng) -> (PathBuf, String) {
    let files = files(dir);
    // Half of the time, pick a WAL file, an SST or a blob file, since they make up most of the data
    // on disk.
    let is_large = |file: &&PathBuf| {
        is_data_file(file) || file.extension().is_some_and(|extension| extension == "jnl")
    };
    let large: Vec<_> = files.iter().filter(is_large).collect();
    let file = match rng.below(2) {
        0 => large[rng.below(large.len() as u64) as usize].clone(),
        _ => files[rng.below(files.len() as u64) as usize].clone(),
    };
    let path = dir.join(&file);
    let bytes = fs::read(&path).unwrap();
    let end = content_end(&bytes);
    let opened = OpenOptions::new().write(true).open(&path).unwrap();
    let description = match rng.below(10) {
        0 => {
            fs::remove_file(&path).unwrap();
            "removed".to_owned()
        }
        1 | 2 => {
            let offset = rng.below(end);
            opened.set_len(offset).unwrap();
            format!("truncated to {offset} of {end}")
        }
        3..=5 => {
            let page = rng.below(end.div_ceil(PAGE)) * PAGE;
            let len = PAGE.min(bytes.len() as u64 - page);
            opened.write_all_at(&vec![0; len as usize], page).unwrap();
            format!("page at {page} of {end} zeroed")
        }
        _ => {
            let offset = rng.below(end);
            let bit = rng.below(8);
            opened
                .write_all_at(&[bytes[offset as usize] ^ (1 << bit)], offset)
                .unwrap();
            format!("bit {bit} of byte {offset} of {end} flipped")
        }
    };
    (file, description)
}

/// Returns true if any SST or blob file does not match its manifest.
fn scrub(dir: &Path) -> Result<bool, wal::OpenError> {
    let mut detected = false;
    for database in ["raft", "data"] {
        for table in wal::list_files(&dir.join(database))? {
            match wal::verify_file(&table) {
                Err(wal::OpenError::Corrupt { .. }) => detected = true,
                result => result?,
            }
        }
    }
    Ok(detected)
}

fn env_u64(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().expect("a number"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_is_detected_or_harmless() {
    let seed = env_u64("HOLDFAST_SEED", 1);
    let mut rng = Rng(seed);
    let baseline = Baseline::new(&mut rng).await;
    let intact = copy(baseline.dir.path());
    assert_eq!(
        read(intact.path()).await.as_ref(),
        Ok(&baseline.content),
        "an uncorrupted copy must have the same contents"
    );
    let mut detected = 0;
    let mut harmless = Vec::new();
    for mutant in 0..env_u64("HOLDFAST_MUTANTS", 60) {
        let dir = copy(baseline.dir.path());
        let (file, description) = corrupt_random_file(dir.path(), &mut rng);
        let case = format!(
            "seed {seed}, mutant {mutant}: {}: {description}",
            file.display()
        );
        let is_changed =
            fs::read(dir.path().join(&file)).ok() != fs::read(baseline.dir.path().join(&file)).ok();
        if is_data_file(&file) && is_changed {
            assert!(
                scrub(dir.path()).unwrap_or(true),
                "{case}: the file checksum missed the corruption"
            );
        }
        let opened = dir.path().to_owned();
        let read = tokio::spawn(async move { read(&opened).await }).await;
        match read.unwrap_or_else(|panic| panic!("{case}: {panic}")) {
            Err(_) => detected += 1,
            Ok(content) if content == baseline.content => harmless.push(case),
            Ok(_) => panic!("{case}: undetected corruption changed the data"),
        }
    }
    eprintln!(
        "{detected} detected, {} harmless:\n{}",
        harmless.len(),
        harmless.join("\n")
    );
    assert!(detected > 0);
}
