//! Point reads: linearizable, at a revision, or stale (`docs/internals/write-path.md`).
//!
//! A read on the leader must not miss a write that has a revision but is not visible yet. Such a
//! write is in a *sealed* batch, which the leader has closed to new writes and not yet applied, or
//! behind a transaction's lock. The read waits for both.
//!
//! A client that leaves too many responses unread is disconnected. So a read also waits for
//! *capacity* in the connection's send buffer before it builds a response.

use std::sync::Arc;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::kv::{
    Consistency, Error, GetRequest, GetResponse, ReadPath, Record, WriteOutcome,
};
use holdfast_common::proto::timing::{StoreTiming, micros};
use holdfast_common::proto::txn::LockInfo;
use holdfast_common::rpc::Reply;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use super::history;
use super::stale::UNKNOWN_STALENESS_MS;
use super::wait::blocks_read_at;
use crate::failpoint;
use crate::metrics::{METRICS, Op, OpResult};
use crate::replica::Replica;
use crate::replica::write::stopping_error;

/// Maximum number of times that one read tries to delete an expired record.
const MAX_EXPIRY_ATTEMPTS: usize = 3;

/// Serves a linearizable read on a replica that holds the leader lease now. Responds inline unless
/// the read has to wait. The response's timing reports the time since `started` as reading.
pub(crate) fn serve_with_lease(
    replica: &Arc<Replica>,
    request: GetRequest,
    started: Instant,
    reply: Reply,
) {
    let result = reply.has_capacity().then(|| try_get(replica, &request));
    match result.and_then(Result::transpose) {
        Some(result) => {
            let timing = read_timing(replica, ReadPath::Lease, &reply, started);
            respond(replica, &request, None, &result, timing, reply);
        }
        None => spawn(replica.clone(), request, reply),
    }
}

/// Serves any read on a task of its own. Not inlined, because the task's future is built on the
/// stack, and lease reads should not pay for that.
#[inline(never)]
pub(crate) fn spawn(replica: Arc<Replica>, mut request: GetRequest, reply: Reply) {
    let arrived = clock::now();
    tokio::spawn(async move {
        // A request with `Current` or `Recent` leaves the choice of the revision to the store. This
        // turns it into a read at the `chosen` revision, which the response then includes.
        let span = Span::single(&request.key);
        let chosen = replica.choose_revision(request.target, &span, &mut request.consistency);
        let (chosen, read) = match chosen.await {
            Ok(chosen) => (chosen, get(&replica, &request, &reply).await),
            Err(error) => (None, Err(error)),
        };
        let timing = match &read {
            Ok(read) => read_timing(&replica, read.path, &reply, read.started),
            Err(_) => StoreTiming::failed(reply.arrived()),
        };
        let result = read.map(|read| read.response);
        if result.is_ok() {
            METRICS.op_duration[Op::Get].record(arrived.elapsed());
        }
        respond(&replica, &request, chosen, &result, timing, reply);
    });
}

/// Returns the timing of a read that waited until `started` and ends now.
fn read_timing(replica: &Replica, path: ReadPath, reply: &Reply, started: Instant) -> StoreTiming {
    let applied = replica.shared.read().applied;
    StoreTiming::Read {
        us: [
            micros(reply.arrived(), started),
            micros(started, clock::now()),
        ],
        replica: replica.id,
        path,
        applied: applied.map_or(0, |applied| applied.index),
    }
}

fn respond(
    replica: &Replica,
    request: &GetRequest,
    chosen: Option<Revision>,
    result: &Result<GetResponse, Error>,
    timing: StoreTiming,
    reply: Reply,
) {
    record_result(replica, request, result.as_ref());
    failpoint::send_response(reply, super::encode_result(chosen, result, timing));
}

fn record_result(replica: &Replica, request: &GetRequest, result: Result<&GetResponse, &Error>) {
    match result {
        Ok(response) => {
            METRICS.ops[Op::Get][OpResult::Ok].increment(1);
            let (key, value) = (request.key.as_bytes(), response.record.as_ref());
            let bytes = key.len() + value.map_or(0, |record| record.value.len());
            replica.load.record_read(key, key, bytes);
        }
        Err(error) => METRICS.ops[Op::Get][OpResult::from_error(error)].increment(1),
    }
}

/// A successful read.
struct CompletedRead {
    response: GetResponse,
    path: ReadPath,
    /// The time at which all waits were over.
    started: Instant,
}

/// Performs a linearizable read under the lease. Returns `None` if it has to wait.
fn try_get(replica: &Replica, request: &GetRequest) -> Result<Option<GetResponse>, Error> {
    // A write that is not visible yet is in a sealed batch (being replicated) or behind a
    // transaction's lock. It moves from the batch to the lock to the record, so checking them in
    // that order cannot miss it.
    if replica.has_sealed_write(&request.key)
        || blocking_lock(replica, request, Revision::MAX)?.is_some()
    {
        return Ok(None);
    }

    // An expired record needs a committed delete, which the slow path waits for.
    let record = latest_record(replica, request)?;
    let is_live = !record.as_ref().is_some_and(is_overdue);
    Ok(is_live.then_some(GetResponse {
        record,
        staleness_ms: 0,
    }))
}

async fn get(
    replica: &Arc<Replica>,
    request: &GetRequest,
    reply: &Reply,
) -> Result<CompletedRead, Error> {
    match request.consistency {
        Consistency::Linearizable => get_unexpired(replica, request, reply).await,
        Consistency::Snapshot(revision) => get_on_leader(replica, request, revision, reply).await,
        Consistency::Stale => get_stale(replica, request, reply).await,
        Consistency::Local(revision) => get_local(replica, request, revision, reply).await,
        Consistency::Current | Consistency::Recent { .. } => {
            Err(Error::Invalid("the read has no revision".to_owned()))
        }
    }
}

/// Reads the latest record. If it has expired, commits its deletion before reporting it as absent,
/// because a concurrent write could otherwise still renew it.
async fn get_unexpired(
    replica: &Arc<Replica>,
    request: &GetRequest,
    reply: &Reply,
) -> Result<CompletedRead, Error> {
    for _ in 0..MAX_EXPIRY_ATTEMPTS {
        let mut read = get_on_leader(replica, request, Revision::MAX, reply).await?;
        if read
            .response
            .record
            .take_if(|record| is_overdue(record))
            .is_none()
        {
            return Ok(read);
        }

        match replica.expire(vec![request.key.clone()]).await.pop() {
            Some(Ok(WriteOutcome::Deleted(_))) => return Ok(read),
            Some(Err(Error::Locked(lock))) => {
                replica.wait_for_release(replica.term(), lock).await?
            }
            Some(Ok(_) | Err(Error::OutcomeUnknown)) | None => {}
            Some(Err(error)) => return Err(error),
        }
    }
    Err(Error::NotReady(
        "the expired key has not been deleted yet".to_owned(),
    ))
}

/// Reads the record at `revision`, or the latest record for [`Revision::MAX`].
async fn get_on_leader(
    replica: &Arc<Replica>,
    request: &GetRequest,
    revision: Revision,
    reply: &Reply,
) -> Result<CompletedRead, Error> {
    // Read the term first. If it is unchanged at the end, the confirmation applies to it.
    let key = &request.key;
    let term = replica.term();
    let path = replica.confirm_leadership().await?;

    // A sealed write may already have its revision, and a client may have seen a higher one from
    // another range. The read must then include that write.
    replica.wait_for_sealed(term, Some(key), revision).await?;

    // Wait only for the lock that is there now. A transaction that locks the key later also gets
    // its revision later, so the read precedes it.
    if let Some(lock) = blocking_lock(replica, request, revision)? {
        replica.wait_for_release(term, lock).await?;
    }

    reply.wait_for_capacity().await;
    let started = clock::now();
    let record = match revision {
        Revision::MAX => latest_record(replica, request)?,
        _ => {
            let record = history::get_at(replica, key, revision, request.keys_only).await?;
            reply.wait_for_capacity().await;
            record
        }
    };

    // The waits cover only this leader's writes. If the key or the leadership has moved meanwhile,
    // the record may lack a write that precedes the read.
    replica.admit_key(request.target, key.as_ref())?;
    replica.check_leads_in(term)?;
    let response = GetResponse {
        record,
        staleness_ms: 0,
    };
    Ok(CompletedRead {
        response,
        path,
        started,
    })
}

/// Reads the record at `revision` on any replica that has reached it.
async fn get_local(
    replica: &Arc<Replica>,
    request: &GetRequest,
    revision: Revision,
    reply: &Reply,
) -> Result<CompletedRead, Error> {
    // If this replica has not reached `revision`, `NotLeader` makes the router try another one.
    let key = &request.key;
    if replica.local_revision(request.target, &Span::single(key))? < revision {
        return Err(replica.not_leader());
    }

    let started = clock::now();
    reply.wait_for_capacity().await;
    let record = history::get_at(replica, key, revision, request.keys_only).await?;
    reply.wait_for_capacity().await;
    replica.admit_key(request.target, key.as_ref())?;
    let response = GetResponse {
        record,
        staleness_ms: 0,
    };
    Ok(CompletedRead {
        response,
        path: ReadPath::Stale,
        started,
    })
}

/// Reads the latest record that this replica has, and reports how stale it may be.
async fn get_stale(
    replica: &Arc<Replica>,
    request: &GetRequest,
    reply: &Reply,
) -> Result<CompletedRead, Error> {
    let mut staleness_ms = super::staleness_ms(replica).await;
    reply.wait_for_capacity().await;
    let started = clock::now();

    // The lock's transaction may have committed at any time, however current this replica is.
    if blocking_lock(replica, request, Revision::MAX)?.is_some() {
        staleness_ms = UNKNOWN_STALENESS_MS;
    }
    let record = latest_record(replica, request)?;
    let response = GetResponse {
        record,
        staleness_ms,
    };
    Ok(CompletedRead {
        response,
        path: ReadPath::Stale,
        started,
    })
}

/// Checks that the replica owns the key, and returns the lock that blocks a read at `revision`.
fn blocking_lock(
    replica: &Replica,
    request: &GetRequest,
    revision: Revision,
) -> Result<Option<Box<LockInfo>>, Error> {
    let key = &request.key;
    let locks = replica.admit_key(request.target, key.as_ref())?;
    let lock = locks.as_ref().and_then(|locks| locks.get(key.as_ref()));
    Ok(lock
        .filter(|lock| blocks_read_at(lock, revision))
        .map(|lock| lock.holder(key)))
}

fn latest_record(replica: &Replica, request: &GetRequest) -> Result<Option<Record>, Error> {
    match history::record_if_unchanged(replica, &request.key, Revision::MAX, request.keys_only)? {
        // A stopped replica's rows may have been deleted.
        None if replica.is_stopped() => Err(stopping_error()),
        record => Ok(record),
    }
}

/// Returns true if the record has a TTL that has passed.
fn is_overdue(record: &Record) -> bool {
    record.expires_ms != 0 && record.expires_ms <= clock::wall_ms()
}
