//! Point reads.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto;
use holdfast_common::proto::kv::{
    Consistency, Error, ExplainGetResponse, GetRequest, GetResponse, ReadPath,
};
use holdfast_common::rpc::Reply;

use super::check_still_leader;
use super::stale::UNKNOWN_STALENESS_MS;
use crate::context::StoreContext;
use crate::failpoint;
use crate::metrics::{self, Op, OpResult};
use crate::replica::Replica;
use crate::replica::admission::AdmittedKey;
use crate::replica::write::stopping_error;
use crate::storage::keys::RecordKey;
use crate::storage::record;

/// Serves a point read on a replica that holds its lease now or is `staleness_ms` behind.
///
/// The read is deferred if the requester's connection is backlogged. By then the replica has
/// applied at least as much, so the lease check still holds. If it has lost leadership or stopped,
/// that is detected.
pub(crate) fn serve(replica: &Arc<Replica>, request: GetRequest, staleness_ms: u64, reply: Reply) {
    if reply.has_capacity() {
        let result = get(replica, &request, staleness_ms);
        return respond(replica, &request, &result, reply);
    }
    tokio::spawn(serve_later(replica.clone(), request, staleness_ms, reply));
}

/// Like [`serve`], for a linearizable read that has waited for a ReadIndex round.
pub(crate) fn serve_after_read_index(replica: &Arc<Replica>, request: GetRequest, reply: Reply) {
    if reply.has_capacity() {
        let result = get_after_wait(replica, &request, 0);
        return respond(replica, &request, &result, reply);
    }
    tokio::spawn(serve_later(replica.clone(), request, 0, reply));
}

async fn serve_later(replica: Arc<Replica>, request: GetRequest, staleness_ms: u64, reply: Reply) {
    reply.wait_for_capacity().await;
    let result = get_after_wait(&replica, &request, staleness_ms);
    respond(&replica, &request, &result, reply);
}

fn respond(
    replica: &Replica,
    request: &GetRequest,
    result: &Result<GetResponse, Error>,
    reply: Reply,
) {
    record_result(replica, request, result);
    // Encode at the exact size. A buffer that grew to fit the value would grow again for the
    // trailing fields and copy the value.
    failpoint::send_response(reply, proto::encode(result));
}

fn record_result(replica: &Replica, request: &GetRequest, result: &Result<GetResponse, Error>) {
    match result {
        Ok(response) => {
            metrics::record_ops(Op::Get, OpResult::Ok, 1);
            let (key, value) = (request.key.as_bytes(), response.record.as_ref());
            let bytes = key.len() + value.map_or(0, |record| record.value.len());
            replica.load.record_read(key, key, bytes);
        }
        Err(error) => metrics::record_ops(Op::Get, OpResult::from_error(error), 1),
    }
}

/// Like [`serve`], but also reports the read path and the timings since `arrived`.
pub(crate) fn explain(
    replica: &Replica,
    request: &GetRequest,
    staleness_ms: u64,
    path: ReadPath,
    arrived: Instant,
    reply: Reply,
) {
    let started = clock::now();
    let applied = replica
        .shared
        .read()
        .applied
        .map_or(0, |applied| applied.index);
    let read = match path {
        ReadPath::ReadIndex => get_after_wait(replica, request, staleness_ms),
        ReadPath::Lease | ReadPath::Stale => get(replica, request, staleness_ms),
    };
    record_result(replica, request, &read);
    let explained = read.map(|response| ExplainGetResponse {
        response,
        path,
        replica: replica.id,
        applied,
        wait_us: (started - arrived).as_micros() as u64,
        read_us: started.elapsed().as_micros() as u64,
    });
    reply.send(proto::encode(&explained));
}

/// Reads the key after a wait since the leadership check, and rechecks leadership.
pub(crate) fn get_after_wait(
    replica: &Replica,
    request: &GetRequest,
    staleness_ms: u64,
) -> Result<GetResponse, Error> {
    let response = get(replica, request, staleness_ms)?;
    check_still_leader(replica, request.consistency)?;
    Ok(response)
}

fn get(
    replica: &Replica,
    request: &GetRequest,
    mut staleness_ms: u64,
) -> Result<GetResponse, Error> {
    let key = request.key.as_bytes();
    // Read the locks before the record. If no lock is seen, the record either predates the
    // transaction or has its resolved value.
    let AdmittedKey {
        last_revision_ms,
        locks,
        ..
    } = replica.admit_key(request.target, key)?;
    let lock = locks.as_ref().and_then(|locks| locks.get(key));
    if let Some(lock) = lock.filter(|lock| lock.blocks_reads && !failpoint::locks_are_ignored()) {
        match request.consistency {
            Consistency::Linearizable => return Err(lock.conflict_error(&request.key)),
            Consistency::Stale => staleness_ms = UNKNOWN_STALENESS_MS,
        }
    }
    let stored = replica
        .ctx
        .engine
        .get(RecordKey::new(key).as_ref())
        .map_err(|error| replica.engine_failed(error))?;
    let record = match stored {
        // A stopped replica's rows may have been deleted.
        None if replica.is_stopped() => return Err(stopping_error()),
        None => None,
        Some(stored) => {
            record::decode_live(&stored, || StoreContext::expiry_now_ms(last_revision_ms))
                .map_err(|corruption| replica.engine_failed(corruption))?
        }
    };
    Ok(GetResponse {
        record,
        staleness_ms,
    })
}
