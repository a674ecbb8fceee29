//! How long the Raft log takes to make appends durable, fsync included: the disk is that of the system's temporary directory.

use std::io;

use bytes::Bytes;
use divan::Bencher;
use divan::counter::ItemsCount;
use futures::future::try_join_all;
use holdfast_common::raft::log::{GroupLog, LogEngine, Options};
use holdfast_common::raft::types::{Command, CommittedLeaderId, Entry, LogId, Payload, TypeConfig};
use holdfast_common::types::ids::{RangeId, ReplicaId};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use tokio::runtime::Builder;

const COMMAND_BYTES: usize = 128;
/// Entries kept behind the newest, as a leader keeps some for slow followers.
const KEPT: u64 = 2_000;

fn main() {
    divan::main();
}

/// So many groups append so many entries each, all at once, and wait until the last is durable.
#[divan::bench(args = [(1, 1), (1, 64), (8, 8), (64, 1)])]
fn append(bencher: Bencher, (groups, entries): (u64, u64)) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let engine = runtime
        .block_on(async { LogEngine::open(dir.path(), Options::default()) })
        .expect("a new log");
    let mut logs: Vec<_> = (1..=groups)
        .map(|id| (engine.group(RangeId(id), ReplicaId(id), None), 0))
        .collect();
    bencher
        .counter(ItemsCount::new(groups * entries))
        .bench_local(|| {
            let appended = try_join_all(logs.iter_mut().map(|(log, next)| append_to(log, next, entries)));
            runtime.block_on(appended).expect("a healthy disk")
        });
    runtime.block_on(engine.close());
}

/// Appends `count` entries from index `next` on, each on its own, and waits until all are durable.
async fn append_to(log: &mut GroupLog, next: &mut u64, count: u64) -> io::Result<()> {
    let command = Bytes::from_static(&[b'x'; COMMAND_BYTES]);
    let mut durable = Vec::new();
    for _ in 0..count {
        let entry = Entry {
            log_id: log_id(*next),
            payload: Payload::Normal(Command(command.clone())),
        };
        let (sender, flushed) = TypeConfig::oneshot();
        log.append([entry], IOFlushed::signal(sender)).await?;
        durable.push(flushed);
        *next += 1;
        if next.is_multiple_of(KEPT) {
            log.purge(log_id(next.saturating_sub(2 * KEPT))).await?;
        }
    }
    for flushed in durable {
        flushed.await.map_err(io::Error::other)??;
    }
    Ok(())
}

fn log_id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(1), index)
}
