//! Kills a process with SIGKILL while it appends to several Raft groups, and checks that no
//! acknowledged entry is lost.
//!
//! This binary has no test harness, because it runs itself as the child. When the environment names
//! a directory, it appends until it is killed and prints each index once it is durable.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command as Process, Stdio};

use bytes::Bytes;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_raft::log::{GroupLog, LogEngine, LogOptions};
use holdfast_raft::types::{Command, CommittedLeaderId, Entry, LogId, Payload, TypeConfig};
use openraft::RaftLogReader;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use tokio::task::JoinSet;

const DIRECTORY_ENV: &str = "HOLDFAST_TEST_LOG_DIRECTORY";
const GROUPS: u64 = 4;
const ROUNDS: usize = 4;

/// Number of acknowledgements to read before the child is killed.
const ACKS_BEFORE_KILL: usize = 400;

fn main() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .build()
        .expect("build a runtime");
    match std::env::var_os(DIRECTORY_ENV) {
        Some(dir) => runtime.block_on(append_until_killed(Path::new(&dir))),
        None => {
            runtime.block_on(sigkill_loses_no_acknowledged_entries());
            println!("test sigkill_loses_no_acknowledged_entries ... ok");
        }
    }
}

async fn append_until_killed(dir: &Path) {
    let engine = LogEngine::open(dir, LogOptions::default()).expect("open the log");
    let mut groups = JoinSet::new();
    for n in 0..GROUPS {
        groups.spawn(append_request(n, group(&engine, n)));
    }
    groups.join_all().await;
}

async fn append_request(n: u64, mut log: GroupLog) {
    let last = log
        .get_log_state()
        .await
        .expect("read the log state")
        .last_log_id;
    for index in last.map_or(0, |last| last.index + 1).. {
        let (sender, durable) = TypeConfig::oneshot();
        let appended = log.append([entry(index)], IOFlushed::signal(sender)).await;
        appended.expect("enqueue the append");
        durable.await.expect("receive the result").expect("append");
        println!("durable {n} {index}");
        if index % 50 == 49 {
            log.purge(id(index - 20)).await.expect("purge");
        }
    }
}

async fn sigkill_loses_no_acknowledged_entries() {
    let dir = tempfile::tempdir().expect("create a temp directory");
    for round in 1..=ROUNDS {
        let acked = run_and_kill_child(dir.path());
        assert_eq!(
            acked.len() as u64,
            GROUPS,
            "every group made progress in round {round}"
        );
        let engine = LogEngine::open(dir.path(), LogOptions::default()).expect("open the log");
        for (&n, &index) in &acked {
            verify_log(&mut group(&engine, n), index).await;
        }
    }
}

/// Runs the child, kills it, and returns the last acknowledged index of each group.
fn run_and_kill_child(dir: &Path) -> BTreeMap<u64, u64> {
    let mut child = Process::new(std::env::current_exe().expect("locate the test binary"))
        .env(DIRECTORY_ENV, dir)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("start");
    let mut acked = BTreeMap::new();
    let mut lines = BufReader::new(child.stdout.take().expect("stdout is piped"))
        .lines()
        .map_while(Result::ok);
    let mut record_ack = |line: String| {
        // Ignore a line that the kill left incomplete.
        let words: Vec<&str> = line.split(' ').collect();
        if let ["durable", n, index] = words[..]
            && let (Ok(n), Ok(index)) = (n.parse(), index.parse())
        {
            acked.insert(n, index);
        }
    };
    lines
        .by_ref()
        .take(ACKS_BEFORE_KILL)
        .for_each(&mut record_ack);
    child.kill().expect("kill the child");
    lines.for_each(&mut record_ack);
    child.wait().expect("wait for the child");
    acked
}

/// Checks that the log reaches at least `acked`, has no gaps, and holds the expected entries.
async fn verify_log(log: &mut GroupLog, acked: u64) {
    let state = log.get_log_state().await.expect("read the log state");
    let last = state.last_log_id.expect("log is not empty").index;
    assert!(
        last >= acked,
        "index {acked} was acknowledged, but the log ends at {last}"
    );
    let first = state
        .last_purged_log_id
        .map_or(0, |purged| purged.index + 1);
    let entries = log
        .try_get_log_entries(first..last + 1)
        .await
        .expect("read");
    assert_eq!(entries, (first..=last).map(entry).collect::<Vec<_>>());
}

fn group(engine: &LogEngine, n: u64) -> GroupLog {
    engine.group(RangeId(n), ReplicaId(n + 1000), None)
}

fn id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(1), index)
}

/// Returns the entry at `index`. Its length is derived from the index.
fn entry(index: u64) -> Entry {
    let mut command = format!("{index} ").into_bytes();
    command.resize(command.len().max((index % 7 * 1500) as usize), b'.');
    Entry {
        log_id: id(index),
        payload: Payload::Normal(Command(Bytes::from(command))),
    }
}
