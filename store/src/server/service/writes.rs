//! Write admission: validates a write, applies backpressure and queues it on its range's leader.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto;
use holdfast_common::proto::kv::{Error, TargetRange, WriteOutcome};
use holdfast_common::rpc::{Reply, Request};

use crate::context::flow::WriteAdmission;
use crate::context::write_limits::MemoryPermit;
use crate::fsm::command::{Write, validation};
use crate::host::Host;
use crate::metrics::{METRICS, Op, OpResult};
use crate::replica::Replica;
use crate::replica::write::{PendingWrite, Responder};

/// Error for a write that exceeds the memory budget or is rejected by flow control.
const BUSY: Error = Error::Busy {
    retry_after_ms: 100,
};

/// Admits and queues a write. Returns the replica on which the caller must call
/// [`propose`](Replica::propose), or `None` if the write was rejected or delayed.
pub(super) fn enqueue(
    host: &Arc<Host>,
    request: &Request,
    target: TargetRange,
    write: Write,
    reply: Reply,
) -> Option<Arc<Replica>> {
    let (replica, permit, not_before) = match admit(host, request, target, &write) {
        Ok(admitted) => admitted,
        Err(error) => {
            reject(reply, error);
            return None;
        }
    };

    let pending = PendingWrite {
        write,
        responder: Responder::Rpc {
            reply,
            reservation: permit,
        },
        deadline: request.deadline,
        arrived: request.arrived,
        claim: None,
    };

    // A delayed write keeps its memory reservation, which bounds the number of waiting tasks.
    if let Some(not_before) = not_before {
        tokio::spawn(enqueue_after_delay(
            host.clone(),
            target,
            pending,
            not_before,
        ));
        return None;
    }
    replica.enqueue(pending);
    Some(replica)
}

/// Decides whether to admit a write. Returns the replica, the write's memory reservation and, if
/// flow control delays the write, the time at which it may proceed.
fn admit(
    host: &Host,
    request: &Request,
    target: TargetRange,
    write: &Write,
) -> Result<(Arc<Replica>, MemoryPermit, Option<Instant>), Error> {
    let replica = find_proposer(host, target, write)?;
    if let Some(deadline) = request.deadline {
        let available = host.ctx.sequencer.check_available(deadline);
        available.map_err(|error| Error::NotReady(error.to_string()))?;
    }
    let bytes = write.encoded_len();
    let permit = host.ctx.write_budget.try_acquire(bytes).ok_or(BUSY)?;
    if validation::releases_locks(write) {
        return Ok((replica, permit, None));
    }
    match host
        .ctx
        .flow
        .admit(bytes, request.arrived, request.deadline)
    {
        WriteAdmission::Now => Ok((replica, permit, None)),
        WriteAdmission::At(not_before) => Ok((replica, permit, Some(not_before))),
        WriteAdmission::Rejected => Err(BUSY),
    }
}

async fn enqueue_after_delay(
    host: Arc<Host>,
    target: TargetRange,
    pending: PendingWrite,
    not_before: Instant,
) {
    METRICS
        .write_delay
        .record(not_before.saturating_duration_since(pending.arrived));
    clock::sleep_until(not_before).await;
    // The range may have split or moved in the meantime.
    match find_proposer(&host, target, &pending.write) {
        Ok(replica) => {
            replica.enqueue(pending);
            replica.propose();
        }
        Err(error) => pending.reject(&error),
    }
}

/// Returns the replica that can propose the write now.
fn find_proposer(host: &Host, target: TargetRange, write: &Write) -> Result<Arc<Replica>, Error> {
    let key = write.key.as_bytes();
    let replica = host.replica(target.range);
    let replica = replica.ok_or_else(|| host.range_not_found(target, key))?;
    replica.admit_key(target, key)?;
    if !replica.is_serving_leader() {
        return Err(replica.redirect());
    }
    validation::check(write).map_err(Error::Invalid)?;
    if validation::needs_disk_space(write) && replica.is_disk_full() {
        // The router retries until the leadership has moved to a store with space.
        return Err(match replica.fitter_successor() {
            Some(_) => Error::NotReady("the leader's disk is low".to_owned()),
            None => Error::DiskFull,
        });
    }
    Ok(replica)
}

fn reject(reply: Reply, error: Error) {
    METRICS.ops[Op::Write][OpResult::from_error(&error)].increment(1);
    reply.send(proto::encode(&Err::<WriteOutcome, _>(error)));
}
