//! etcd's KV service (`docs/internals/etcd-api.md`).
//!
//! A `Range` is etcd's read of a key or a span, which may cover several of Holdfast's ranges.
//!
//! * `request` validates requests, and `selection` filters, sorts and limits the rows of a range.
//!   They perform no I/O.
//! * `reader` reads snapshots within the memory budget.
//! * `stream` returns a range in several messages.
//! * `serializable` serves reads from the nearest replica, also without a quorum.
//! * `evaluate` computes a transaction's branches, writes and responses from those reads.
//! * `execute` authorizes a transaction and commits it in the cheapest way.

mod evaluate;
mod execute;
mod reader;
mod request;
mod selection;
mod serializable;
pub(super) mod stream;

use holdfast_common::proto::kv::{Consistency, Mutation, Operand, Record, Relation, WriteOutcome};
use holdfast_common::proto::sequencer::{self, RevisionBounds};
use holdfast_common::security::acl::AccessAction;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;
use holdfast_grpc::etcdserverpb::response_op::Response as OpResponse;
use holdfast_grpc::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use holdfast_grpc::mvccpb::KeyValue;
use tonic::Status;

use self::reader::Reader;
pub(super) use self::request::span;
use self::request::{Comparison, Delete, Op, Put, Range, Transaction, single_key};
pub(super) use self::stream::{CHUNK_BYTES, split};
use super::call::Call;
use super::methods::CallResult;
use super::status;
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::sender::RequestError;
use crate::data::admission::Write;

/// Authorizes and serves a Compact request.
pub(super) async fn compact(
    call: &Call,
    request: CompactionRequest,
) -> CallResult<CompactionResponse> {
    let revision = request.revision;
    call.authorize_admin()?;
    let sender = call.sender();
    let deadline = call.deadline();
    let bounds = sender.revision_bounds(deadline).await?;
    check_revision(bounds, revision)?;

    // As in etcd, the compact revision can still be read, but not compacted again.
    if revision == compact_revision(bounds) {
        return Err(status::compacted());
    }
    let compact = sequencer::Request::CompactNow(Revision(revision.cast_unsigned()));
    let compacted = sender.sequencer.call(compact, deadline).await;
    let bounds = compacted.map_err(RequestError::from)?;
    sender.observe_bounds(&bounds);
    let header = call.header(bounds.current);
    Ok(CompactionResponse { header })
}

/// Validates, authorizes and serves a Range request.
pub(super) async fn range(call: &Call, request: RangeRequest) -> Result<RangeResponse, Status> {
    let range = Range::new(request)?;
    call.authorize_range(AccessAction::Read, &range.options.key, range.span.as_ref())?;

    let is_in_one_range = |span| call.sender().routing.split_by_range(span, false, 2).len() == 1;
    let response = match &range.span {
        Some(span) if range.options.serializable && is_in_one_range(span) => {
            Box::pin(serializable::read(call, &range, span)).await
        }
        _ => read_range(call, &range).await,
    };
    call.end_read();
    response
}

/// Reads all of an authorized range into memory.
async fn read_range(call: &Call, range: &Range) -> Result<RangeResponse, Status> {
    if let (Some(span), None) = (&range.span, range.revision()) {
        return read_latest(call, range, span, || Consistency::Current).await;
    }
    loop {
        let (revision, header) = snapshot(call, range).await?;
        let parts = Vec::from_iter(range.span.clone().map(|span| (span, revision)));
        match Reader::new(call).range(range, parts).await {
            Ok(response) => return Ok(RangeResponse { header, ..response }),
            Err(error) => call.wait_for_memory(error, call.memory_deadline()).await?,
        }
    }
}

/// Like [`read_range`], at a revision that the store chooses according to `consistency`.
async fn read_latest(
    call: &Call,
    range: &Range,
    span: &Span,
    consistency: impl Fn() -> Consistency,
) -> Result<RangeResponse, Status> {
    loop {
        match Reader::new(call).latest(range, span, consistency()).await {
            Ok((revision, response)) => {
                let header = call.header(revision);
                return Ok(RangeResponse { header, ..response });
            }
            Err(error) => call.wait_for_memory(error, call.memory_deadline()).await?,
        }
    }
}

/// Returns the revision at which to read `range`, and the header of the response.
async fn snapshot(
    call: &Call,
    range: &Range,
) -> Result<(Revision, Option<ResponseHeader>), Status> {
    // All ranges are read at one revision from the sequencer, which is at least that of every
    // acknowledged write. The header has the current revision even for a read of the past.
    let bounds = call.sender().revision_bounds(call.read_deadline()).await?;
    if range.revision().is_some() {
        check_revision(bounds, range.options.revision)?;
    }
    let revision = range.revision().unwrap_or(bounds.current);
    Ok((revision, call.header(bounds.current)))
}

/// Validates, authorizes and serves a Put request.
pub(super) async fn put(call: &Call, request: PutRequest) -> Result<PutResponse, Status> {
    let put = Put::new(request)?;
    execute::admit_put(call, &put)?;

    // An option that depends on the previous record requires a transaction: `prev_kv`, and
    // `ignore_value` or `ignore_lease`, with which `value` or `lease` is `None`.
    let (Some(value), Some(lease), false) = (&put.value, put.lease, put.prev_kv) else {
        // Boxed to keep the future of a plain put small.
        return Box::pin(put_with_options(call, put)).await;
    };

    let mutation = Mutation::Put {
        value: value.clone(),
        ttl_ms: 0,
        lease,
    };
    let write = Write::new(put.key, mutation);
    let write = write.admit(call.requester(), call.deadline()).await?;
    match write.send(call.deadline()).await? {
        WriteOutcome::Created(revision) | WriteOutcome::Replaced(revision) => Ok(PutResponse {
            header: call.header(revision),
            prev_kv: None,
        }),
        _ => Err(Status::internal("unexpected outcome of a put")),
    }
}

async fn put_with_options(call: &Call, put: Put) -> Result<PutResponse, Status> {
    if put.value.is_none() {
        // Outside a transaction, etcd reports a missing lease before a missing key.
        execute::check_leases(call, Vec::from_iter(put.lease)).await?;
    }
    let mut response = execute::run(call, Transaction::of(Op::Put(put))).await?;
    let header = response.header;
    let prev_kv = match response.responses.pop().and_then(|op| op.response) {
        Some(OpResponse::ResponsePut(put)) => put.prev_kv,
        _ => None,
    };
    Ok(PutResponse { header, prev_kv })
}

/// Validates, authorizes and serves a DeleteRange request.
pub(super) async fn delete_range(
    call: &Call,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse, Status> {
    let delete = Delete::new(request)?;
    let start = delete.start.clone();
    let span = delete.span.clone();
    let mut txn = Transaction::of(Op::Delete(delete));
    execute::admit(call, &txn)?;
    let key = span.as_ref().and_then(single_key);
    if key.is_some_and(|key| call.may_read(key.as_bytes())) {
        // The response must have the number of deleted keys. For a single key, a comparison that
        // tests its existence gives that without a read. Like any comparison, it needs read access.
        txn.comparisons.push(Comparison {
            start,
            span,
            relation: Relation::Greater,
            operand: Operand::Version(0),
        });
    }
    let mut response = execute::run(call, txn).await?;
    let header = response.header;
    let deleted = match response.responses.pop().and_then(|op| op.response) {
        Some(OpResponse::ResponseDeleteRange(deleted)) => deleted,
        _ => DeleteRangeResponse::default(),
    };
    Ok(DeleteRangeResponse { header, ..deleted })
}

/// Validates, authorizes and serves a Txn request.
pub(super) async fn txn(call: &Call, request: TxnRequest) -> Result<TxnResponse, Status> {
    let txn = Transaction::new(request, call.service.max_txn_ops)?;
    execute::admit(call, &txn)?;
    let operations = txn.all_ops().count().max(txn.compared_spans().count());
    call.begin_operations(operations)?;
    execute::run(call, txn).await
}

/// Converts a record to etcd's form, which has no field for a native TTL.
pub(super) fn key_value(key: Key, record: Record) -> KeyValue {
    KeyValue {
        key: key.into_bytes(),
        create_revision: record.create_revision.0.cast_signed(),
        mod_revision: record.revision.0.cast_signed(),
        version: record.version.cast_signed(),
        value: record.value,
        lease: record.lease.0.cast_signed(),
    }
}

/// Checks that a client's revision, which may be negative, is readable.
fn check_revision(bounds: RevisionBounds, revision: i64) -> Result<(), Status> {
    if revision > bounds.current.0.cast_signed() {
        Err(RequestError::from(AttemptFailure::FutureRevision(bounds.current)).into())
    } else if revision < compact_revision(bounds) {
        Err(RequestError::from(AttemptFailure::Compacted(bounds.compact)).into())
    } else {
        Ok(())
    }
}

/// Returns the compact revision, which in etcd is -1 before the first compaction.
fn compact_revision(bounds: RevisionBounds) -> i64 {
    match bounds.compact {
        // The history of a new cluster begins at revision 1.
        Revision(..=1) => -1,
        compact => compact.0.cast_signed(),
    }
}
