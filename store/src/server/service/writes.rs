//! Write admission: validates a write, applies backpressure and queues it on its range's leader.

use std::sync::Arc;

use holdfast_common::proto;
use holdfast_common::proto::kv::{Error, Origin, TargetRange, WriteOutcome};
use holdfast_common::rpc::{Reply, Request};
use holdfast_common::types::limits::DEFAULT_DEADLINE;

use crate::context::flow::WritePermit;
use crate::fsm::command::{Write, validation};
use crate::host::Host;
use crate::metrics::{METRICS, Op, OpResult};
use crate::replica::Replica;
use crate::replica::write::{PendingWrite, Responder};

/// Error for a write that the store has no capacity for.
const BUSY: Error = Error::Busy {
    retry_after_ms: 100,
};

/// Admits and queues a write. Returns the replica on which the caller must call
/// [`propose`](Replica::propose), or `None` if the write was rejected or delayed.
pub(super) fn enqueue(
    host: &Arc<Host>,
    request: &Request,
    (target, origin): (TargetRange, Origin),
    write: Write,
    reply: Reply,
) -> Option<Arc<Replica>> {
    let (replica, mut permit) = match admit(host, request, target, origin, &write) {
        Ok(admitted) => admitted,
        Err(error) => {
            reject(reply, error);
            return None;
        }
    };

    let (arrived, deadline) = (request.arrived, request.deadline);
    let pending = move |reservation| PendingWrite {
        write,
        responder: Responder::Rpc { reply, reservation },
        deadline,
        arrived,
        claim: None,
    };
    if !permit.is_delayed() {
        replica.enqueue(pending(permit));
        return Some(replica);
    }

    // A delayed write keeps its memory reservation, which bounds the number of waiting tasks. It is
    // rejected well before its deadline, at which its outcome would become unknown.
    let timeout = deadline.map_or(DEFAULT_DEADLINE, |it| it.saturating_duration_since(arrived));
    let host = host.clone();
    tokio::spawn(async move {
        let is_admitted = permit.wait(arrived + timeout / 4 * 3).await;
        METRICS.write_delay.record(arrived.elapsed());

        // The range may have split or moved in the meantime.
        let pending = pending(permit);
        match find_proposer(&host, target, &pending.write) {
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

/// Checks a write and offers it to admission control.
fn admit(
    host: &Host,
    request: &Request,
    target: TargetRange,
    origin: Origin,
    write: &Write,
) -> Result<(Arc<Replica>, WritePermit), Error> {
    let replica = find_proposer(host, target, write)?;
    if let Some(deadline) = request.deadline {
        let available = host.ctx.sequencer.check_available(deadline);
        available.map_err(|error| Error::NotReady(error.to_string()))?;
    }

    let origin = match validation::releases_locks(write) {
        true => Origin::System,
        false => origin,
    };
    if origin != Origin::System && replica.is_quorum_stalled() {
        return Err(BUSY);
    }
    let (bytes, keys) = (write.encoded_len(), write.keys().count());
    let permit = host.ctx.flow.offer(Some(origin), bytes, keys);
    Ok((replica, permit.ok_or(BUSY)?))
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
        return Err(match replica.expects_fitter_leader() {
            true => Error::NotReady("the leader's disk is low".to_owned()),
            false => Error::DiskFull,
        });
    }
    Ok(replica)
}

fn reject(reply: Reply, error: Error) {
    METRICS.ops[Op::Write][OpResult::from_error(&error)].increment(1);
    reply.send(proto::encode(&Err::<WriteOutcome, _>(error)));
}
