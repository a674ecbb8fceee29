//! Integration tests of the Raft log on real directories.

mod corruption;
mod durability;
mod failure;
mod groups;
mod purging;
mod reading;
mod suite;

use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;

use bytes::Bytes;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use openraft::RaftLogReader;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use tempfile::TempDir;

use super::{GroupId, GroupLog, LogEngine, LogOptions, OpenError, records};
use crate::types::{Command, Entry, LogId, Payload, TypeConfig};

fn temp_dir() -> TempDir {
    tempfile::tempdir().expect("create a temp directory")
}

fn open(dir: &Path) -> LogEngine {
    try_open(dir).expect("open the log")
}

fn try_open(dir: &Path) -> Result<LogEngine, OpenError> {
    LogEngine::open(dir, LogOptions::default())
}

/// Returns the log of range `n`.
fn group(engine: &LogEngine, n: u64) -> GroupLog {
    engine.group(RangeId(n), ReplicaId(n + 1000), None)
}

fn id(term: u64, index: u64) -> LogId {
    records::log_id(term, index)
}

/// Returns an entry whose command contains its term and index, padded to `bytes`.
fn padded_entry(term: u64, index: u64, bytes: usize) -> Entry {
    let mut command = format!("{term}/{index} ").into_bytes();
    command.resize(command.len().max(bytes), b'.');
    Entry {
        log_id: id(term, index),
        payload: Payload::Normal(Command(Bytes::from(command))),
    }
}

fn entry(term: u64, index: u64) -> Entry {
    padded_entry(term, index, 0)
}

/// Enqueues entries and returns a future that resolves when they are durable.
async fn begin_append(
    log: &mut GroupLog,
    entries: Vec<Entry>,
) -> impl Future<Output = std::io::Result<()>> + use<> {
    let (sender, durable) = TypeConfig::oneshot();
    let queued = log.append(entries, IOFlushed::signal(sender)).await;
    async move {
        queued?;
        durable.await.expect("the callback is always called")
    }
}

async fn append(log: &mut GroupLog, entries: Vec<Entry>) {
    begin_append(log, entries).await.await.expect("append");
}

async fn append_range(log: &mut GroupLog, term: u64, indices: RangeInclusive<u64>) {
    append(log, indices.map(|index| entry(term, index)).collect()).await;
}

/// Returns the term and index of each entry in `range`, after verifying its command.
async fn read(log: &GroupLog, range: std::ops::Range<u64>) -> Vec<(u64, u64)> {
    let entries = log.clone().try_get_log_entries(range).await.expect("read");
    entries
        .into_iter()
        .map(|entry| {
            let term = entry.log_id.leader_id.term;
            let index = entry.log_id.index;
            let Payload::Normal(Command(command)) = entry.payload else {
                panic!("expected a command payload")
            };
            assert!(
                command.starts_with(format!("{term}/{index} ").as_bytes()),
                "{command:?} at {index}"
            );
            (term, index)
        })
        .collect()
}

async fn bounds(log: &GroupLog) -> (Option<LogId>, Option<LogId>) {
    let LogState {
        last_purged_log_id,
        last_log_id,
    } = log
        .clone()
        .get_log_state()
        .await
        .expect("read the log state");
    (last_purged_log_id, last_log_id)
}

fn term_index_pairs(term: u64, indices: RangeInclusive<u64>) -> Vec<(u64, u64)> {
    indices.map(|index| (term, index)).collect()
}

/// Returns the indices that the database physically holds for a group, including purged ones.
fn stored_indices(engine: &LogEngine, n: u64) -> Vec<u64> {
    let id = GroupId {
        range: RangeId(n),
        replica: ReplicaId(n + 1000),
    };
    engine
        .shared
        .database
        .indices(id, 0, u64::MAX)
        .collect::<Result<_, _>>()
        .expect("read")
}

/// Simulates a process crash by copying the directory, which is not atomic. The `acknowledged` file
/// has the number of the last acknowledged WAL batch, and a WAL that ends earlier counts as
/// corrupt. So that file is copied before the WAL.
fn crash_copy(dir: &Path) -> TempDir {
    let copy = temp_dir();
    for first in ["acknowledged", "FORMAT"] {
        fs::copy(dir.join(first), copy.path().join(first)).expect("copy");
    }
    copy_missing(dir, copy.path());
    copy
}

/// Copies the files that `to` does not have yet. A source file may vanish meanwhile, because fjall
/// deletes obsolete WAL files and SSTs.
fn copy_missing(from: &Path, to: &Path) {
    for item in fs::read_dir(from).expect("list the directory") {
        let item = item.expect("read a directory entry");
        let target = to.join(item.file_name());
        if item.file_type().is_ok_and(|kind| kind.is_dir()) {
            fs::create_dir_all(&target).expect("create");
            copy_missing(&item.path(), &target);
        } else if !target.exists() {
            copy_sparse(&item.path(), &target);
        }
    }
}

/// Copies a file up to its first all-zero chunk and preserves its length. WAL files are 64 MiB,
/// nearly all zeroes.
fn copy_sparse(from: &Path, to: &Path) {
    use std::os::unix::fs::FileExt;
    let Ok(source) = fs::File::open(from) else {
        return;
    };
    let target = fs::File::create(to).expect("create");
    let len = source.metadata().expect("read metadata").len();
    let mut chunk = vec![0; 1 << 16];
    let mut offset = 0;
    loop {
        let count = source.read_at(&mut chunk, offset).expect("read");
        if count == 0 || chunk[..count].iter().all(|&byte| byte == 0) {
            break;
        }
        target.write_all_at(&chunk[..count], offset).expect("write");
        offset += count as u64;
    }
    target.set_len(len).expect("set the file length");
}
