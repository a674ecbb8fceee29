//! `POST /v1/txn`: evaluates conditions on keys and atomically executes the `then` or the `else`
//! branch.
//!
//! This module parses requests and encodes responses. [`crate::data::txn`] executes the
//! transaction, using 2PC if its keys span several ranges.

use std::collections::HashSet;
use std::sync::Arc;

use holdfast_common::budget::Reservation;
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::kv::{Action, ActionKind, Condition, Consistency, Txn};
use holdfast_common::types::limits::{MAX_TXN_BYTES, MAX_TXN_OPS};
use holdfast_common::types::revision::Revision;
use http::Response;
use serde::Deserialize;

use super::operations::{self, Operation, TxnCondition, at_most, invalid};
use crate::api::http::codec::query::Query;
use crate::api::http::codec::{idempotency, json};
use crate::api::request::RequestContext;
use crate::api::transport::body::{Body, JSON};
use crate::data::admission::{self, AdmittedTxn};
use crate::data::txn::{ActionResult, TxnResult};
use crate::metrics::OperationKind;
use crate::problem::{Problem, ProblemCode, check_value_limit};

/// An atomic transaction: `then` is executed if all conditions in `if` hold, otherwise `else`.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct TxnRequest {
    #[serde(
        rename = "if",
        default,
        deserialize_with = "at_most::<MAX_TXN_OPS, _, _>"
    )]
    conditions: Vec<TxnCondition>,
    #[serde(default, deserialize_with = "at_most::<MAX_TXN_OPS, _, _>")]
    then: Vec<Operation>,
    #[serde(
        rename = "else",
        default,
        deserialize_with = "at_most::<MAX_TXN_OPS, _, _>"
    )]
    otherwise: Vec<Operation>,
}

/// Handles a transaction request.
pub(crate) async fn handle(ctx: &mut RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let timeout = Query::parse(ctx.head.uri.query(), &["timeout_ms"])?.timeout()?;
    let idempotency_key = idempotency::key(ctx)?;
    let (request, reservation): (TxnRequest, _) = operations::read_json_body(ctx).await?;
    let longest = request
        .conditions
        .len()
        .max(request.then.len())
        .max(request.otherwise.len());
    if longest > ctx.service.max_txn_ops {
        return Err(invalid(format!(
            "the transaction has more than {} conditions, or operations in one branch: divide it, \
             or raise limits.max_txn_ops on the routers",
            ctx.service.max_txn_ops
        )));
    }
    let txn = validate(request)?;
    // The rate limit counts each entry of the longest list as one request.
    ctx.begin_operations(longest)?;

    let requester = &ctx.requester;
    admission::authorize_txn(requester, &txn)?;
    for action in txn.actions() {
        if let ActionKind::Put { value, .. } = &action.kind {
            check_value_limit(value, ctx.service.read_limits.bytes)?;
        }
    }
    if txn.keys().next().is_none() {
        return Err(invalid("a transaction must contain at least one key"));
    }

    let deadline = clock::now() + timeout;
    // Check that the client may attach its keys to the leases that the puts name.
    let puts = txn.actions().map(|it| (it.kind.lease(), &it.key));
    let leases = admission::authorize_attachments(requester, puts, deadline).await?;
    let admitted =
        admission::admit_txn(requester, &txn, &leases, idempotency_key, deadline).await?;
    let txn_result = run(ctx, &admitted, deadline, reservation).await?;

    let conditions = txn.conditions.len();
    let is_get = |result: &&ActionResult| matches!(result, ActionResult::Read(_));
    let gets = txn_result.results.iter().filter(is_get).count();
    let writes = txn_result.results.len() - gets;
    let revision = txn_result.revision;
    let body = match encode_within_memory(ctx, &txn, txn_result, deadline).await {
        // The writes have committed, so the error must not be one that means "not applied".
        Err(problem) if writes > 0 => return Err(Problem::results_lost(revision, &problem.detail)),
        body => body?,
    };

    let response = Body::full(body).respond(JSON);
    let metrics = &ctx.service.metrics;
    let status = response.status().as_u16();
    metrics.record_operations(OperationKind::Read, status, conditions + gets);
    metrics.record_operations(OperationKind::Write, status, writes);
    Ok(response)
}

/// Executes a transaction that has passed the admission checks, and charges it to the client's
/// share of concurrent transactions and memory. `reservation` is the memory for the values that it
/// writes.
///
/// If the values that it reads do not fit in memory, this waits for memory and executes it again.
async fn run(
    ctx: &RequestContext<'_>,
    txn: &AdmittedTxn<'_>,
    deadline: Instant,
    reservation: Vec<Reservation>,
) -> Result<TxnResult, Problem> {
    let reservation = Arc::new(reservation);
    loop {
        let memory = ctx.response_memory.clone();
        let result = txn.execute::<Problem>(
            deadline,
            (reservation.clone(), ctx.reserve_txn()?),
            move |bytes| memory.cover(bytes).is_ok(),
        );

        // After `Overloaded`, nothing was applied and the locks are being released, so a retry is
        // safe. It helps only if the cause was a lack of memory for the reads.
        let problem = match result.await {
            Err(problem) if problem.code == ProblemCode::Overloaded => problem,
            result => return result,
        };
        if !ctx.response_memory.wait_if_refused(deadline).await? {
            return Err(problem);
        }
        // The credential may have been revoked during the wait.
        ctx.revalidate()?;
    }
}

/// Encodes the result of `txn`. If it does not fit in memory, drops the records, waits, and reads
/// them again at the transaction's revision. That returns the same records, because a branch does
/// not write the keys that it reads.
async fn encode_within_memory(
    ctx: &RequestContext<'_>,
    txn: &Txn,
    mut result: TxnResult,
    deadline: Instant,
) -> Result<Vec<u8>, Problem> {
    let bytes = match encode(&result) {
        out if ctx.response_memory.cover(out.len()).is_ok() => return Ok(out),
        out => out.len(),
    };

    let mut dropped = Vec::new();
    for (action, result) in txn.branch(result.succeeded).iter().zip(&mut result.results) {
        if let ActionResult::Read(record) = result
            && record.take().is_some()
        {
            dropped.push((action.key.clone(), record));
        }
    }
    ctx.response_memory.reserve(bytes, deadline).await?;

    let sender = &ctx.service.sender;
    for (key, record) in dropped {
        let mut get = ctx
            .reads()
            .get(key, Consistency::Snapshot(result.revision))?;
        *record = sender.send(&mut get, deadline).await?.record;
    }
    Ok(encode(&result))
}

pub(crate) fn validate(request: TxnRequest) -> Result<Txn, Problem> {
    let txn = Txn {
        conditions: operations::validate_each("if", request.conditions, TxnCondition::validate)?,
        then: validate_branch("then", request.then)?,
        otherwise: validate_branch("else", request.otherwise)?,
    };
    if payload_bytes(&txn) > MAX_TXN_BYTES {
        return Err(Problem::new(
            ProblemCode::ValueTooLarge,
            format!("transaction exceeds the limit of {MAX_TXN_BYTES} bytes of keys and values"),
        ));
    }
    Ok(txn)
}

fn validate_branch(name: &str, operations: Vec<Operation>) -> Result<Vec<Action>, Problem> {
    let mut keys = HashSet::with_capacity(operations.len());
    operations::validate_each(name, operations, |operation| {
        let (action, condition) = operation.validate()?;
        if condition != Condition::None {
            return Err(invalid(
                "operations in a transaction cannot have conditions: use the top-level \"if\"",
            ));
        }
        if keys.insert(action.key.clone()) {
            Ok(action)
        } else {
            Err(invalid("duplicate key in this branch"))
        }
    })
}

fn payload_bytes(txn: &Txn) -> usize {
    let conditions = txn
        .conditions
        .iter()
        .map(|(key, condition)| match condition {
            Condition::Value(value) => key.as_bytes().len() + value.len(),
            _ => key.as_bytes().len(),
        });
    conditions.chain(txn.actions().map(Action::size)).sum()
}

fn encode(txn_result: &TxnResult) -> Vec<u8> {
    let mut out = format!("{{\"succeeded\":{}", txn_result.succeeded).into_bytes();
    out.push(b',');
    json::write_revision(&mut out, "revision", txn_result.revision);
    out.extend_from_slice(b",\"results\":[");
    for (index, result) in txn_result.results.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write_result(&mut out, result, txn_result.revision);
    }
    out.extend_from_slice(b"]}\n");
    out
}

fn write_result(out: &mut Vec<u8>, result: &ActionResult, revision: Revision) {
    match result {
        ActionResult::Written => {
            out.extend_from_slice(b"{\"status\":200,");
            json::write_revision(out, "revision", revision);
        }
        ActionResult::Deleted => out.extend_from_slice(b"{\"status\":204"),
        ActionResult::Read(Some(record)) => {
            out.extend_from_slice(b"{\"status\":200,");
            json::write_record_members(out, record, false);
        }
        ActionResult::Read(None) => out.extend_from_slice(b"{\"status\":404"),
    }
    out.push(b'}');
}
