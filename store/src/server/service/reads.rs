//! Answers to the reads that a connection has brought: at once, where neither the disk nor another replica has to be asked.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv;

use crate::metrics::{self, Op, ReadPath};
use crate::replica::Replica;
use crate::replica::read::lease::Lease;
use crate::replica::read::read_index::Waiting as WaitingRead;
use crate::replica::read::{point, scan};
use crate::storage::keys;

/// Answers linearizable reads that arrived together: those at once that need not wait for the disk.
pub(super) fn answer_soon(reads: Vec<(Arc<Replica>, WaitingRead)>) {
    let arrived = clock::now();
    let engine = reads.first().map(|(replica, _)| &replica.site.engine);
    let Some(engine) = engine.filter(|engine| engine.is_slow()).cloned() else {
        return answer_together(reads, arrived);
    };
    let mut keys = Vec::new();
    let (later, now): (Vec<_>, Vec<_>) = reads.into_iter().partition(|(_, read)| {
        let key = read.key().map(|key| keys::record(key.as_bytes()));
        let missing = key.filter(|key| engine.must_search(key));
        let is_missing = missing.is_some();
        keys.extend(missing);
        is_missing
    });
    answer_together(now, arrived);
    if !later.is_empty() {
        // What may be answered, and by whom, is looked at after the wait.
        tokio::spawn(async move {
            engine.fetch(keys).await;
            answer_together(later, arrived);
        });
    }
}

/// Answers linearizable reads that arrived together, with one look at the lease of each range.
fn answer_together(reads: Vec<(Arc<Replica>, WaitingRead)>, arrived: Instant) {
    let mut looked: Option<(Arc<Replica>, Lease)> = None;
    let (mut held, mut gets) = (false, false);
    for (replica, read) in reads {
        let lease = match &looked {
            Some((known, lease)) if Arc::ptr_eq(known, &replica) => *lease,
            _ => replica.lease(),
        };
        let is_get = read.is_get();
        match (lease, read) {
            (Lease::Held, WaitingRead::Get(request, reply)) => point::answer(&replica, request, 0, reply),
            (Lease::Held, WaitingRead::Scan(request, reply)) => scan::start(&replica, request, 0, reply),
            (Lease::Held, WaitingRead::Explain(request, reply, arrived)) => {
                point::explain(&replica, &request, 0, kv::ReadPath::Lease, arrived, reply);
            }
            (Lease::Lapsed, read) => join_round(&replica, read),
            (Lease::NotLeader, read) => read.refuse(&replica.refer()),
        }
        held |= lease == Lease::Held;
        gets |= is_get && lease == Lease::Held;
        looked = Some((replica, lease));
    }
    if held {
        metrics::read_took(ReadPath::Lease, arrived.elapsed());
    }
    if gets {
        metrics::op_took(Op::Get, arrived.elapsed());
    }
}

/// See [`Replica::join_round`]. Out of line: a round is a task, which passes over the stack on its way, and reads under a lease need none.
#[inline(never)]
fn join_round(replica: &Arc<Replica>, read: WaitingRead) {
    match replica.serves() {
        true => replica.join_round(read),
        false => read.refuse(&replica.not_leader()),
    }
}

/// Answers a stale read, at once when it is known how stale.
pub(super) fn stale(replica: Arc<Replica>, read: WaitingRead) {
    let arrived = clock::now();
    // The next one is to find it fresh.
    replica.ask_for_freshness();
    match replica.staleness_ms() {
        Some(staleness_ms) => answer_stale(&replica, read, staleness_ms, arrived),
        None => answer_when_known(replica, read, arrived),
    }
}

/// Learns how stale the replica is before it answers. That takes a task, hence out of line, too.
#[inline(never)]
fn answer_when_known(replica: Arc<Replica>, read: WaitingRead, arrived: Instant) {
    tokio::spawn(async move {
        let staleness_ms = replica.learn_staleness_ms().await;
        answer_stale(&replica, read, staleness_ms, arrived);
    });
}

fn answer_stale(replica: &Arc<Replica>, read: WaitingRead, staleness_ms: u64, arrived: Instant) {
    metrics::read_took(ReadPath::Stale, arrived.elapsed());
    if read.is_get() {
        metrics::op_took(Op::Get, arrived.elapsed());
    }
    match read {
        WaitingRead::Get(request, reply) => point::answer(replica, request, staleness_ms, reply),
        WaitingRead::Scan(request, reply) => scan::start(replica, request, staleness_ms, reply),
        WaitingRead::Explain(request, reply, arrived) => {
            point::explain(
                replica,
                &request,
                staleness_ms,
                kv::ReadPath::Stale,
                arrived,
                reply,
            );
        }
    }
}
