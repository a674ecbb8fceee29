//! Reading one key.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto;
use holdfast_common::proto::kv::{Consistency, Error, ExplainedGet, GetAnswer, GetRequest, ReadPath};
use holdfast_common::rpc::Reply;

use super::still_leads;
use crate::failpoint;
use crate::metrics::{self, Op, Outcome};
use crate::replica::Replica;
use crate::replica::admission::Admitted;
use crate::replica::context::Site;
use crate::replica::stale_read::UNKNOWN_MS;
use crate::replica::writes::stopping;
use crate::storage::keys::RecordKey;
use crate::storage::record;

/// Answers a read whose replica may speak for its range at this moment, or is `staleness_ms` behind; later if the requester has much to read
/// as it is. By then the replica has applied as much, or more, so that what it was found fit to say is still true; or it leads no more, or is
/// no more, which shows.
pub(crate) fn answer(replica: &Arc<Replica>, request: GetRequest, staleness_ms: u64, reply: Reply) {
    if reply.has_room() {
        let result = get(replica, &request, staleness_ms);
        return tell(replica, &request, &result, reply);
    }
    tokio::spawn(answer_later(replica.clone(), request, staleness_ms, reply));
}

/// As [`answer`], for a linearizable read that has waited until a majority said that its replica led.
pub(crate) fn answer_confirmed(replica: &Arc<Replica>, request: GetRequest, reply: Reply) {
    if reply.has_room() {
        let result = get_after_wait(replica, &request, 0);
        return tell(replica, &request, &result, reply);
    }
    tokio::spawn(answer_later(replica.clone(), request, 0, reply));
}

async fn answer_later(replica: Arc<Replica>, request: GetRequest, staleness_ms: u64, reply: Reply) {
    reply.room().await;
    let result = get_after_wait(&replica, &request, staleness_ms);
    tell(&replica, &request, &result, reply);
}

fn tell(replica: &Replica, request: &GetRequest, result: &Result<GetAnswer, Error>, reply: Reply) {
    match result {
        Ok(answer) => {
            metrics::ops(Op::Get, Outcome::Ok, 1);
            let (key, value) = (request.key.as_bytes(), answer.record.as_ref());
            let bytes = key.len() + value.map_or(0, |record| record.value.len());
            replica.load.read(key, key, bytes);
        }
        Err(error) => metrics::ops(Op::Get, Outcome::of(error), 1),
    }
    // A buffer that grew for the value would grow again for what follows it, and take the value along.
    failpoint::answer(reply, proto::encode(result));
}

/// As [`answer`], with what it took since `arrived`.
pub(crate) fn explain(
    replica: &Replica,
    request: &GetRequest,
    staleness_ms: u64,
    path: ReadPath,
    arrived: Instant,
    reply: Reply,
) {
    let begun = clock::now();
    let applied = replica.shared.read().applied.map_or(0, |applied| applied.index);
    let read = match path {
        ReadPath::ReadIndex => get_after_wait(replica, request, staleness_ms),
        ReadPath::Lease | ReadPath::Stale => get(replica, request, staleness_ms),
    };
    let explained = read.map(|answer| ExplainedGet {
        answer,
        path,
        replica: replica.id,
        applied,
        wait_us: (begun - arrived).as_micros() as u64,
        read_us: begun.elapsed().as_micros() as u64,
    });
    let outcome = explained.as_ref().map_or_else(Outcome::of, |_| Outcome::Ok);
    metrics::ops(Op::Get, outcome, 1);
    reply.send(proto::encode(&explained));
}

/// Reads the key, for a replica that was found fit to answer a while ago.
pub(crate) fn get_after_wait(
    replica: &Replica,
    request: &GetRequest,
    staleness_ms: u64,
) -> Result<GetAnswer, Error> {
    let answer = get(replica, request, staleness_ms)?;
    still_leads(replica, request.consistency)?;
    Ok(answer)
}

fn get(replica: &Replica, request: &GetRequest, mut staleness_ms: u64) -> Result<GetAnswer, Error> {
    let key = request.key.as_bytes();
    // The locks before the record: one that is read without a lock, or behind it, is as old as the transaction, or finished.
    let Admitted {
        last_revision_ms,
        locks,
        ..
    } = replica.admit_key(request.target, key)?;
    let lock = locks.as_ref().and_then(|locks| locks.on(key));
    if let Some(lock) = lock.filter(|lock| lock.hides && !failpoint::locks_are_ignored()) {
        match request.consistency {
            Consistency::Linearizable => return Err(lock.met(&request.key)),
            Consistency::Stale => staleness_ms = UNKNOWN_MS,
        }
    }
    let stored = replica
        .site
        .engine
        .get(RecordKey::new(key).as_ref())
        .map_err(|error| replica.engine_failed(error))?;
    let record = match stored {
        // Of a replica that was stopped the rows may be gone.
        None if replica.is_stopped() => return Err(stopping()),
        None => None,
        Some(stored) => record::decode_live(&stored, || Site::expiry_now_ms(last_revision_ms))
            .map_err(|damage| replica.engine_failed(damage))?,
    };
    Ok(GetAnswer { record, staleness_ms })
}
