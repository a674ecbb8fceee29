//! Benchmarks durable Raft log appends, including the fsync, on the disk that holds the system's
//! temporary directory.

use std::io;

use bytes::Bytes;
use divan::Bencher;
use divan::counter::ItemsCount;
use futures::future::try_join_all;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_raft::log::{GroupLog, LogEngine, LogOptions};
use holdfast_raft::types::{Command, CommittedLeaderId, Entry, LogId, Payload, TypeConfig};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use tokio::runtime::Builder;

const COMMAND_BYTES: usize = 128;
/// Minimum number of entries retained behind the newest one, as a leader does for slow followers.
const RETAINED_ENTRIES: u64 = 2_000;

fn main() {
    divan::main();
}

/// Appends `entries` entries to each of `groups` groups concurrently and waits until all are
/// durable.
#[divan::bench(args = [(1, 1), (1, 64), (8, 8), (64, 1)])]
fn append_request(bencher: Bencher, (groups, entries): (u64, u64)) {
    let dir = tempfile::tempdir().expect("create a temp directory");
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("build a runtime");
    let engine = runtime
        .block_on(async { LogEngine::open(dir.path(), LogOptions::default()) })
        .expect("create the log");
    let mut logs: Vec<_> = (1..=groups)
        .map(|id| (engine.group(RangeId(id), ReplicaId(id), None), 0))
        .collect();
    bencher
        .counter(ItemsCount::new(groups * entries))
        .bench_local(|| {
            let appends = try_join_all(
                logs.iter_mut()
                    .map(|(log, next)| append_to(log, next, entries)),
            );
            runtime.block_on(appends).expect("append")
        });
    runtime.block_on(engine.close());
}

/// Appends `count` entries, one per call, starting at `next_index`, and waits until all are
/// durable.
async fn append_to(log: &mut GroupLog, next_index: &mut u64, count: u64) -> io::Result<()> {
    let command = Bytes::from_static(&[b'x'; COMMAND_BYTES]);
    let mut completions = Vec::new();
    for _ in 0..count {
        let entry = Entry {
            log_id: log_id(*next_index),
            payload: Payload::Normal(Command(command.clone())),
        };
        let (sender, flushed) = TypeConfig::oneshot();
        log.append([entry], IOFlushed::signal(sender)).await?;
        completions.push(flushed);
        *next_index += 1;
        if next_index.is_multiple_of(RETAINED_ENTRIES) {
            log.purge(log_id(next_index.saturating_sub(2 * RETAINED_ENTRIES)))
                .await?;
        }
    }
    for flushed in completions {
        flushed.await.map_err(io::Error::other)??;
    }
    Ok(())
}

fn log_id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(1), index)
}
