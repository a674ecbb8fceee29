//! Deletes that a range's leader serves in one log entry (`docs/internals/transactions.md`).
//!
//! If one range holds the span, its leader lists the keys and deletes them without locks. It gives
//! up if there are too many, or if another write interferes. The caller then runs a transaction
//! that locks the span (`txn::span_locks`).

use bytes::Bytes;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{
    CommittedTxn, Condition, DeleteSpanRequest, DeleteSpanResponse, Mutation, WriteOutcome,
};
use holdfast_common::proto::lease::Lease;
use holdfast_common::proto::{self, method};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::ClusterVersion;

use super::count;
use super::point::WriteOp;
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::sender::{INVALID_RESPONSE, Operation, RequestError, RequestSender};
use crate::cluster::routing::directory::RouteKey;
use crate::cluster::routing::range_cache::CachedRoute;
use crate::problem::ProblemCode;

/// The result of a delete.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Deleted {
    /// The revision of the delete, if one was needed.
    pub revision: Option<Revision>,
    /// The number of deleted keys.
    pub keys: u64,
}

/// Deletes all keys of `span` at one revision, and returns that and their number. Returns `None`,
/// and deletes nothing, if that needs locks.
///
/// # Errors
/// Nothing was applied, unless the code is `OutcomeUnknown`.
pub(in crate::data) async fn delete_span(
    sender: &RequestSender,
    span: &Span,
    deadline: Instant,
) -> Result<Option<(Revision, u64)>, RequestError> {
    let Some(mut op) = DeleteSpanOp::new(sender, span, None) else {
        return Ok(None);
    };
    let response = match sender.send(&mut op, deadline).await {
        Err(error) if error.failure == AttemptFailure::CrossRange => {
            if error.code != ProblemCode::OutcomeUnknown {
                return Ok(None);
            }
            // The leader has given up, but an earlier attempt may have been applied. A request
            // without a span deletes nothing. It returns the outcome of that attempt, or else uses
            // up the sequence number so that the attempt can no longer apply.
            op.span = None;
            sender.send(&mut op, deadline).await.map_err(|_| error)?
        }
        result => result?,
    };

    let WriteOutcome::Committed(committed) = response.outcome else {
        return Err(INVALID_RESPONSE);
    };
    let CommittedTxn { revision, .. } = *committed;
    match (committed.conditions_met, committed.reads) {
        // Nothing was deleted.
        (false, _) => Ok(None),
        (true, Some(_)) => Ok(Some((revision, response.keys.into()))),
        // This is the recorded outcome of an earlier attempt, which lacks the number of keys. Count
        // them in the history, just before the delete.
        (true, None) => match count_at(sender, span, revision.previous(), deadline).await {
            Ok(keys) => Ok(Some((revision, keys))),
            Err(_) => Err(RequestError::new(
                ProblemCode::OutcomeUnknown,
                AttemptFailure::RereadFailed(revision),
            )),
        },
    }
}

/// Deletes the keys of an ended lease, all of which are in `span`. Returns `None` if that needs
/// locks or fails, so that some may remain.
pub(in crate::data) async fn delete_leased_keys(
    sender: &RequestSender,
    span: &Span,
    lease: Lease,
    deadline: Instant,
) -> Option<Deleted> {
    let mut op = DeleteSpanOp::new(sender, span, Some(lease))?;
    let response = sender.send(&mut op, deadline).await.ok()?;
    match response.outcome {
        WriteOutcome::WasAbsent => Some(Deleted::default()),
        WriteOutcome::Committed(committed) if committed.conditions_met => Some(Deleted {
            revision: Some(committed.revision),
            keys: response.keys.into(),
        }),
        _ => None,
    }
}

async fn count_at(
    sender: &RequestSender,
    span: &Span,
    revision: Revision,
    deadline: Instant,
) -> Result<u64, RequestError> {
    let mut total = 0;
    let mut remaining = Some(span.clone());
    while let Some(span) = remaining {
        let (count, rest) = count::count_next(sender, &span, revision, deadline).await?;
        (total, remaining) = (total + count, rest);
    }
    Ok(total)
}

struct DeleteSpanOp<'a> {
    write: WriteOp<'a>,
    /// See [`DeleteSpanRequest::span`].
    span: Option<Span>,
    lease: Option<Lease>,
}

impl<'a> DeleteSpanOp<'a> {
    /// Returns `None` unless the range cache shows `span` within one range, and the cluster version
    /// is 0.5 or later, which added this request.
    fn new(sender: &'a RequestSender, span: &Span, lease: Option<Lease>) -> Option<Self> {
        let first = span.first_key()?;
        let span = span.starting_at(first.as_bytes())?;
        let range = sender.routing.range_span(first.as_ref())?;
        if !range.covers(&span) || sender.routing.cluster_version() < ClusterVersion::V0_5 {
            return None;
        }
        Some(Self {
            write: WriteOp::new(sender, first, Condition::None, Mutation::Delete),
            span: Some(span),
            lease,
        })
    }
}

impl Operation for DeleteSpanOp<'_> {
    type Response = DeleteSpanResponse;
    const METHOD: u16 = method::KV_DELETE_SPAN;
    const IS_WRITE: bool = true;
    const HAS_SESSION: bool = true;

    fn route_key(&self) -> RouteKey<'_> {
        self.write.route_key()
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        proto::encode(&DeleteSpanRequest {
            write: self.write.write_request(route),
            span: self.span.clone(),
            lease: self.lease,
        })
    }

    fn reset_sequence(&mut self) {
        // A request without a span asks for the outcome of an earlier attempt, which is recorded
        // under the old sequence number. So it must keep that number.
        if self.span.is_some() {
            self.write.reset_sequence();
        }
    }

    fn reuses_revision(&self, response: &DeleteSpanResponse) -> bool {
        self.write.reuses_revision(&response.outcome)
    }

    fn allocated_revision(response: &DeleteSpanResponse) -> Option<Revision> {
        WriteOp::allocated_revision(&response.outcome)
    }
}
