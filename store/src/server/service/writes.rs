//! Writes, from their arrival to their range's queue.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto;
use holdfast_common::proto::kv::{Error, Target, WriteOutcome};
use holdfast_common::rpc::{Reply, Request};

use super::missing;
use crate::fsm::command::{Write, validation};
use crate::host::Host;
use crate::metrics::{self, Op, Outcome};
use crate::replica::Replica;
use crate::replica::flow::Turn;
use crate::replica::read::lease::Lease;
use crate::replica::writes::Waiting;
use crate::server::memory::Held;

/// What a writer is told that the store has no room for, or no turn.
const BUSY: Error = Error::Busy { retry_after_ms: 100 };

/// Takes a write in, or answers it. The replica that is returned has it in its queue, and is to [propose](Replica::propose).
pub(super) fn take(
    host: &Arc<Host>,
    request: &Request,
    target: Target,
    mut write: Write,
    is_explained: bool,
    reply: Reply,
) -> Option<Arc<Replica>> {
    if validation::only_reads(&write) {
        // It is carried out anew when it is repeated: what it has read is not remembered, and may have changed.
        write.once = None;
    }
    let (replica, held, turn) = match admit(host, request, target, &write) {
        Ok(admitted) => admitted,
        Err(error) => {
            refuse(reply, error);
            return None;
        }
    };
    let waiting = Waiting {
        write,
        is_explained,
        reply,
        deadline: request.deadline,
        arrived: request.arrived,
        held,
    };
    if let Some(turn) = turn {
        tokio::spawn(in_its_turn(host.clone(), target, waiting, turn));
        return None;
    }
    replica.enqueue(waiting);
    Some(replica)
}

/// Whether a write may wait at this store: for which replica, in which room, and until when if it is not its turn yet.
fn admit(
    host: &Host,
    request: &Request,
    target: Target,
    write: &Write,
) -> Result<(Arc<Replica>, Held, Option<Instant>), Error> {
    let replica = leader(host, target, write)?;
    let bytes = write.encoded_len();
    let held = host.site.room.take(bytes).ok_or(BUSY)?;
    if validation::frees_keys(write) {
        return Ok((replica, held, None));
    }
    match host.site.flow.turn(bytes, request.arrived, request.deadline) {
        Turn::Now => Ok((replica, held, None)),
        Turn::At(turn) => Ok((replica, held, Some(turn))),
        Turn::Refused => Err(BUSY),
    }
}

async fn in_its_turn(host: Arc<Host>, target: Target, waiting: Waiting, turn: Instant) {
    metrics::paced(turn.saturating_duration_since(waiting.arrived));
    clock::sleep_until(turn).await;
    // The range may have been split, or have moved, meanwhile.
    match leader(&host, target, &waiting.write) {
        Ok(replica) => {
            replica.enqueue(waiting);
            replica.propose();
        }
        Err(error) => refuse(waiting.reply, error),
    }
}

/// The replica that may propose a write now.
fn leader(host: &Host, target: Target, write: &Write) -> Result<Arc<Replica>, Error> {
    let key = write.key.as_bytes();
    let replica = host.replica(target.range);
    let replica = replica.ok_or_else(|| missing(host, target, key))?;
    may_propose(&replica, target, write)?;
    Ok(replica)
}

fn may_propose(replica: &Replica, target: Target, write: &Write) -> Result<(), Error> {
    let admitted = replica.admit_key(target, write.key.as_bytes())?;
    if !replica.serves() {
        return Err(replica.refer());
    }
    validation::check(write).map_err(Error::Invalid)?;
    // Without a lease the key may be free by now.
    if let Some(Err(Error::Locked(holder))) = admitted.locks.map(|locks| locks.admit(write))
        && replica.lease() == Lease::Held
        && replica.site.meetings.may_refuse(replica.range, write, holder.txn)
    {
        return Err(Error::Locked(holder));
    }
    if validation::takes_space(write) && replica.lacks_room() {
        return Err(Error::DiskFull);
    }
    Ok(())
}

fn refuse(reply: Reply, error: Error) {
    metrics::ops(Op::Write, Outcome::of(&error), 1);
    reply.send(proto::encode(&Err::<WriteOutcome, _>(error)));
}
