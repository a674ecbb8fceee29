//! Write admission: validates a write, applies backpressure and queues it on its range's leader.
//!
//! A write passes two limits. Flow control (`context::flow`) gives it a *permit*, which reserves
//! memory and a part of the *window* of admitted writes. The *disk budget* (`storage::disk_budget`)
//! charges it against the free space, with a limit for each `WriteKind`. A write that gets no
//! memory is rejected. If the window or the budget has no room, it waits in a task of its own.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::proto;
use holdfast_common::proto::kv::{
    DeleteSpanRequest, DeleteSpanResponse, Error, Mutation, Origin, TargetRange, WriteOutcome,
};
use holdfast_common::proto::lease::LeaseNonces;
use holdfast_common::proto::txn::TxnStep;
use holdfast_common::rpc::{Reply, Request};
use holdfast_common::types::limits::DEFAULT_DEADLINE;

use crate::context::flow::WritePermit;
use crate::fsm::command::{Write, validation};
use crate::host::Host;
use crate::metrics::{METRICS, Op, OpResult};
use crate::replica::Replica;
use crate::replica::write::span_delete::{Listing, plan_nothing};
use crate::replica::write::{PendingWrite, Responder};
use crate::storage::disk_budget::WriteKind;

/// Error for a write that the store has no capacity for.
const BUSY: Error = Error::Busy {
    retry_after_ms: 100,
};

/// Disk space that a change of one key takes for the headers of its rows, in bytes.
const KEY_DISK_BYTES: usize = 256;

/// Admits and queues a write. Returns the replica on which the caller must call
/// [`propose`](Replica::propose), or `None` if the write was rejected or delayed.
///
/// `listing` is set only for a span delete, and describes the listing that found its keys.
pub(super) fn enqueue(
    host: &Arc<Host>,
    request: &Request,
    (target, origin): (TargetRange, Origin),
    mut write: Write,
    nonces: LeaseNonces,
    listing: Option<Listing>,
    reply: Reply,
) -> Option<Arc<Replica>> {
    // `LockToDelete` is a `Lock` that a full disk admits like a delete. Once the kind is known, the
    // two are the same.
    let kind = write_kind(&write);
    if let Mutation::Step(TxnStep::LockToDelete(lock)) = write.mutation {
        write.mutation = Mutation::Step(TxnStep::Lock(lock));
    }

    let (replica, mut permit) = match admit(host, request, (target, origin), &write, kind) {
        Ok(admitted) => admitted,
        Err(error) => {
            reject(reply, error);
            return None;
        }
    };

    let disk_bytes = disk_bytes(&write);
    let has_space = host.ctx.engine.disk_budget().try_admit(kind, disk_bytes);

    let (arrived, deadline) = (request.arrived, request.deadline);
    let pending = move |write, reservation| PendingWrite {
        write,
        responder: Responder::Rpc { reply, reservation },
        deadline,
        arrived,
        claim: None,
        listing,
        has_registered: false,
        nonces,
    };
    if has_space && !permit.is_delayed() {
        replica.enqueue(pending(write, permit));
        return Some(replica);
    }

    // A delayed write keeps its memory reservation, which bounds the number of waiting tasks. It is
    // rejected well before its deadline, at which its outcome would become unknown.
    let timeout = deadline.map_or(DEFAULT_DEADLINE, |it| it.saturating_duration_since(arrived));
    let host = host.clone();
    tokio::spawn(async move {
        let give_up_at = arrived + timeout / 4 * 3;
        let mut is_admitted = permit.wait(give_up_at).await;
        if is_admitted && !has_space {
            // Free the window while waiting for disk space. The write could otherwise keep out the
            // deletes that would free that space.
            permit.leave_window();
            let budget = host.ctx.engine.disk_budget();
            let waited = clock::timeout_at(give_up_at, async {
                // A put stops waiting once the store rejects puts, which gives a clearer error.
                while find_proposer(&host, target, &write, kind).is_ok() {
                    if budget.try_admit(kind, disk_bytes) {
                        return true;
                    }
                    budget.updated().await;
                }
                false
            });
            is_admitted = waited.await == Ok(true);
        }
        METRICS.write_delay.record(arrived.elapsed());

        // The range may have split or moved in the meantime.
        let pending = pending(write, permit);
        match find_proposer(&host, target, &pending.write, kind) {
            Ok(replica) if is_admitted => {
                replica.enqueue(pending);
                replica.propose();
            }
            Ok(_) => pending.reject(&BUSY),
            Err(error) => pending.reject(&error),
        }
    });
    None
}

/// Lists the keys of a span delete, and then admits it like any other write.
pub(super) async fn delete_span(
    host: Arc<Host>,
    request: Request,
    delete: DeleteSpanRequest,
    reply: Reply,
) {
    let route @ (target, _) = (delete.write.target, delete.write.origin);
    let mut write = Write::from(delete.write);
    let plan = async {
        let replica = find_proposer(&host, target, &write, WriteKind::Delete)?;
        let first = &write.key;
        match (delete.span, delete.lease) {
            // Without a span, the router only wants to settle an earlier attempt. A transaction
            // that does nothing gets the outcome of that attempt, or keeps it from being applied.
            (None, _) => Ok(Some(plan_nothing(first))),
            (Some(span), _) if !span.contains(first.as_ref()) => Err(Error::Invalid(
                "a span delete must be addressed to a key of its span".to_owned(),
            )),
            (Some(span), None) => replica
                .plan_span_delete(target, first, span)
                .await
                .map(Some),
            (Some(span), Some(lease)) => replica.plan_lease_delete(target, span, lease).await,
        }
    };

    match plan.await {
        Ok(Some((txn, listing))) => {
            write.key = txn.keys().next().cloned().unwrap_or(write.key);
            write.mutation = Mutation::Txn(Box::new(txn));
            let (nonces, listing) = (LeaseNonces::new(), Some(listing));
            if let Some(replica) = enqueue(&host, &request, route, write, nonces, listing, reply) {
                replica.propose();
            }
        }
        // The lease has no keys in the span.
        Ok(None) => {
            let outcome = WriteOutcome::WasAbsent;
            let response = DeleteSpanResponse { outcome, keys: 0 };
            reply.send(proto::encode(&Ok::<_, Error>(response)));
        }
        Err(error) => reject(reply, error),
    }
}

/// Returns the limit of the disk budget that applies to a write.
fn write_kind(write: &Write) -> WriteKind {
    if validation::needs_disk_space(write) {
        WriteKind::Put
    } else if validation::releases_locks(write) && write.keys().count() == 1 {
        // Reads wait for locks, so a step that only releases them gets the last of the space.
        WriteKind::Finish
    } else {
        WriteKind::Delete
    }
}

/// Estimates the disk space that a write takes, in bytes.
///
/// The log and the data engine each write it to a WAL and to an SST. The data engine writes each
/// key twice more, for its history.
fn disk_bytes(write: &Write) -> u64 {
    let key_bytes = write
        .keys()
        .map(|key| 4 * key.as_bytes().len() + KEY_DISK_BYTES);
    (4 * write.encoded_len() + key_bytes.sum::<usize>()) as u64
}

/// Checks a write and offers it to admission control.
fn admit(
    host: &Host,
    request: &Request,
    (target, origin): (TargetRange, Origin),
    write: &Write,
    kind: WriteKind,
) -> Result<(Arc<Replica>, WritePermit), Error> {
    let replica = find_proposer(host, target, write, kind)?;
    if let Some(deadline) = request.deadline {
        let available = host.ctx.sequencer.check_available(deadline);
        available.map_err(|error| Error::NotReady(error.to_string()))?;
    }

    // Other requests wait for a write that releases locks. So it counts as a system write, which
    // bypasses backpressure.
    let origin = if validation::releases_locks(write) {
        Origin::System
    } else {
        origin
    };
    if origin != Origin::System && replica.is_quorum_stalled() {
        return Err(BUSY);
    }
    let (bytes, keys) = (write.encoded_len(), write.keys().count());
    let permit = host.ctx.flow.offer(Some(origin), bytes, keys);
    Ok((replica, permit.ok_or(BUSY)?))
}

/// Returns the replica that can propose the write now.
fn find_proposer(
    host: &Host,
    target: TargetRange,
    write: &Write,
    kind: WriteKind,
) -> Result<Arc<Replica>, Error> {
    let key = write.key.as_bytes();
    let replica = host.replica(target.range);
    let replica = replica.ok_or_else(|| host.range_not_found(target, key))?;
    replica.admit_key(target, key)?;
    if !replica.is_serving_leader() {
        return Err(replica.redirect());
    }
    validation::check(write).map_err(Error::Invalid)?;
    if kind == WriteKind::Put && replica.is_disk_full() {
        // If the leadership is moving to a store with space, the router should retry.
        return Err(if replica.expects_fitter_leader() {
            Error::NotReady("the leader's disk is low".to_owned())
        } else {
            Error::DiskFull
        });
    }
    Ok(replica)
}

fn reject(reply: Reply, error: Error) {
    METRICS.ops[Op::Write][OpResult::from_error(&error)].increment(1);
    reply.send(proto::encode(&Err::<WriteOutcome, _>(error)));
}
