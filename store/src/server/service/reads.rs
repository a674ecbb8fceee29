//! Read dispatch. Linearizable point reads are served inline unless they have to wait.

use std::sync::Arc;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::kv::{Consistency, GetRequest};
use holdfast_common::rpc::Reply;

use crate::metrics::{METRICS, Op, ReadPath};
use crate::replica::Replica;
use crate::replica::read::lease::LeaseState;
use crate::replica::read::point;
use crate::storage::keys;

/// A point read that is held until all requests from the same socket read are decoded,
/// so that they can share a lease check.
pub(super) type PendingGet = (Arc<Replica>, GetRequest, Reply);

/// Serves a batch of point reads.
///
/// A lookup that waits for the disk would block this thread and all its other requests. So while
/// recent lookups are slow, only the reads whose records are in memory are served immediately. The
/// other records are first loaded into the block cache.
pub(super) fn serve_gets(reads: Vec<PendingGet>) {
    let arrived = clock::now();
    let engine = reads.first().map(|(replica, ..)| &replica.ctx.engine);
    let Some(engine) = engine.filter(|engine| engine.is_slow()).cloned() else {
        return serve_batch(reads, arrived);
    };
    let mut keys = Vec::new();
    let (cold, cached): (Vec<_>, Vec<_>) = reads.into_iter().partition(|(_, get, _)| {
        let key = keys::record(get.key.as_bytes());
        let is_missing = engine.needs_lookup(&key);
        keys.extend(is_missing.then_some(key));
        is_missing
    });
    serve_batch(cached, arrived);
    if !cold.is_empty() {
        // Leadership, lease and bounds are checked after the fetch.
        tokio::spawn(async move {
            engine.prefetch(keys, true).await;
            serve_batch(cold, arrived);
        });
    }
}

/// Serves the linearizable reads inline if their replica holds the leader lease, and spawns a task
/// for every other read. Consecutive reads of a range share one lease check.
fn serve_batch(reads: Vec<PendingGet>, arrived: Instant) {
    let mut last_check: Option<(Arc<Replica>, LeaseState)> = None;
    let mut any_lease_read = false;
    for (replica, get, reply) in reads {
        if get.consistency != Consistency::Linearizable {
            point::spawn(replica, get, reply);
            continue;
        }
        let lease = match &last_check {
            Some((checked, lease)) if Arc::ptr_eq(checked, &replica) => *lease,
            _ => replica.lease(),
        };
        if lease == LeaseState::Valid {
            any_lease_read = true;
            point::serve_with_lease(&replica, get, arrived, reply);
        } else {
            point::spawn(replica.clone(), get, reply);
        }
        last_check = Some((replica, lease));
    }
    if any_lease_read {
        METRICS.read_duration[ReadPath::Lease].record(arrived.elapsed());
        METRICS.op_duration[Op::Get].record(arrived.elapsed());
    }
}
