//! A single put with a lease. It runs as a transaction, because only a locked key can be attached
//! to a lease. The client gets the same responses as for a plain put.

use bytes::Bytes;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{
    Action, ActionKind, Condition, Consistency, IdempotencyKey, Txn, WriteOutcome,
};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Key;

use super::txn;
use crate::kv::point::GetOp;
use crate::problem::Problem;
use crate::request::RequestContext;
use crate::transport::body::SMALL_BYTES;
use crate::txn::ActionResult;

/// Executes an authorized put.
pub(super) async fn execute(
    ctx: &RequestContext<'_>,
    key: Key,
    value: Bytes,
    lease: LeaseId,
    condition: Condition,
    idempotency_key: Option<IdempotencyKey>,
    deadline: Instant,
) -> Result<WriteOutcome, Problem> {
    let is_large = value.len() > SMALL_BYTES;
    let reserve = || ctx.reserve_memory(value.len());
    let reservation = is_large.then(reserve).transpose()?;

    let branch = |kind| {
        vec![Action {
            key: key.clone(),
            kind,
        }]
    };
    let then = branch(ActionKind::Put {
        value,
        ttl_ms: 0,
        lease,
    });
    let (condition, otherwise) = match condition {
        Condition::None if is_large => (None, Vec::new()),
        // The branch taken shows if the key existed, at the cost of sending the value twice.
        Condition::None => (Some(Condition::Absent), then.clone()),
        condition => (Some(condition), branch(ActionKind::Get)),
    };
    let requires_absence = condition
        .as_ref()
        .map(|condition| *condition == Condition::Absent);
    let conditions = Vec::from_iter(condition.map(|condition| (key.clone(), condition)));
    let txn = Txn {
        conditions,
        then,
        otherwise,
    };
    txn::check_size(&txn)?;

    let result = txn::run(ctx, txn, idempotency_key, deadline, reservation).await?;
    if let [ActionResult::Read(record)] = &result.results[..] {
        return Ok(WriteOutcome::ConditionFailed(
            record.as_ref().map(|record| record.revision),
        ));
    }

    // A transaction's result does not state whether a put created its key.
    let is_created = match requires_absence {
        Some(requires_absence) => requires_absence && result.succeeded,
        None => {
            let (sender, before) = (&ctx.service.sender, result.revision.previous());
            let mut get = GetOp::new(sender, key, Consistency::Snapshot(before));
            // The put has committed, so it succeeds even if this read fails.
            let previous = sender.send(&mut get, deadline).await;
            previous.is_ok_and(|previous| previous.record.is_none())
        }
    };
    Ok(match is_created {
        true => WriteOutcome::Created(result.revision),
        false => WriteOutcome::Replaced(result.revision),
    })
}
