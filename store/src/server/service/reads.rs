//! Read dispatch. Reads are served inline unless they need the disk or another replica.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv;

use crate::metrics::{self, Op, ReadPath};
use crate::replica::Replica;
use crate::replica::read::lease::LeaseState;
use crate::replica::read::read_index::PendingRead;
use crate::replica::read::{point, scan};
use crate::storage::keys;

/// Serves a batch of linearizable reads. Reads that need no disk access are served immediately.
pub(super) fn serve_linearizable(reads: Vec<(Arc<Replica>, PendingRead)>) {
    let arrived = clock::now();
    let engine = reads.first().map(|(replica, _)| &replica.ctx.engine);
    let Some(engine) = engine.filter(|engine| engine.is_slow()).cloned() else {
        return serve_batch(reads, arrived);
    };
    let mut keys = Vec::new();
    let (cold, cached): (Vec<_>, Vec<_>) = reads.into_iter().partition(|(_, read)| {
        let key = read.key().map(|key| keys::record(key.as_bytes()));
        let missing = key.filter(|key| engine.needs_lookup(key));
        let is_missing = missing.is_some();
        keys.extend(missing);
        is_missing
    });
    serve_batch(cached, arrived);
    if !cold.is_empty() {
        // Leadership, lease and bounds are checked after the fetch.
        tokio::spawn(async move {
            engine.prefetch(keys).await;
            serve_batch(cold, arrived);
        });
    }
}

/// Serves a batch of linearizable reads, with one lease check per range.
fn serve_batch(reads: Vec<(Arc<Replica>, PendingRead)>, arrived: Instant) {
    let mut last_check: Option<(Arc<Replica>, LeaseState)> = None;
    let (mut any_lease_read, mut any_lease_get) = (false, false);
    for (replica, read) in reads {
        let lease = match &last_check {
            Some((checked, lease)) if Arc::ptr_eq(checked, &replica) => *lease,
            _ => replica.lease(),
        };
        let is_get = read.is_get();
        match (lease, read) {
            (LeaseState::Valid, PendingRead::Get(request, reply)) => {
                point::serve(&replica, request, 0, reply)
            }
            (LeaseState::Valid, PendingRead::Scan(request, reply)) => {
                scan::start(&replica, request, 0, reply)
            }
            (LeaseState::Valid, PendingRead::Explain(request, reply, arrived)) => {
                point::explain(&replica, &request, 0, kv::ReadPath::Lease, arrived, reply);
            }
            (LeaseState::Expired, read) => queue_read_index(&replica, read),
            (LeaseState::NotLeader, read) => read.reject(&replica.redirect()),
        }
        any_lease_read |= lease == LeaseState::Valid;
        any_lease_get |= is_get && lease == LeaseState::Valid;
        last_check = Some((replica, lease));
    }
    if any_lease_read {
        metrics::record_read_duration(ReadPath::Lease, arrived.elapsed());
    }
    if any_lease_get {
        metrics::record_op_duration(Op::Get, arrived.elapsed());
    }
}

/// See [`Replica::enqueue_read_index`]. Not inlined: a ReadIndex round spawns a task whose future
/// is built on the stack, and lease reads should not pay for that.
#[inline(never)]
fn queue_read_index(replica: &Arc<Replica>, read: PendingRead) {
    match replica.is_serving_leader() {
        true => replica.enqueue_read_index(read),
        false => read.reject(&replica.not_leader()),
    }
}

/// Serves a stale read, immediately if the replica's staleness is known.
pub(super) fn serve_stale(replica: Arc<Replica>, read: PendingRead) {
    let arrived = clock::now();
    // Request a refresh so that the next read finds the replica fresh.
    replica.wake_for_stale_read();
    match replica.cached_staleness_ms() {
        Some(staleness_ms) => respond_stale(&replica, read, staleness_ms, arrived),
        None => measure_staleness_and_respond(replica, read, arrived),
    }
}

/// Determines the replica's staleness, then responds. Not inlined, because it also spawns a task.
#[inline(never)]
fn measure_staleness_and_respond(replica: Arc<Replica>, read: PendingRead, arrived: Instant) {
    tokio::spawn(async move {
        let staleness_ms = replica.refresh_staleness_ms().await;
        respond_stale(&replica, read, staleness_ms, arrived);
    });
}

fn respond_stale(replica: &Arc<Replica>, read: PendingRead, staleness_ms: u64, arrived: Instant) {
    metrics::record_read_duration(ReadPath::Stale, arrived.elapsed());
    if read.is_get() {
        metrics::record_op_duration(Op::Get, arrived.elapsed());
    }
    match read {
        PendingRead::Get(request, reply) => point::serve(replica, request, staleness_ms, reply),
        PendingRead::Scan(request, reply) => scan::start(replica, request, staleness_ms, reply),
        PendingRead::Explain(request, reply, arrived) => {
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
