//! Transaction reads at a revision, which take no locks and write no log entries.
//!
//! A transaction tests its conditions and then runs one of two *branches*, `then` or `otherwise`.
//! If that branch has no writes, reading all keys at one revision makes the transaction atomic.

use std::collections::BTreeMap;

use futures::{Stream, StreamExt, TryStreamExt, stream};
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::kv::{Condition, Consistency, Operand, Record};
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;

use super::context::{ReserveReadBytes, TxnContext, TxnOutcome, charge_reads};
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::sender::{RequestError, RequestSender};
use crate::data::kv::point::GetOp;
use crate::problem::ProblemCode;

/// Maximum number of concurrent reads per transaction. Each can return a value of the maximum size.
const MAX_CONCURRENT_READS: usize = 16;

/// Selects the branch at the current revision. Also returns true if a tested record is *overdue*:
/// its TTL has passed, but it has not been deleted yet. A transaction that may write must first
/// commit that deletion, so it cannot use this result.
pub(super) async fn evaluate_conditions(
    sender: &RequestSender,
    ctx: &TxnContext,
) -> Result<(TxnOutcome, bool), RequestError> {
    let revision = sender.revision_bounds(ctx.deadline).await?.current;
    let mut by_key = BTreeMap::<_, Vec<_>>::new();
    for (key, condition) in &ctx.txn.conditions {
        by_key.entry(key.clone()).or_default().push(condition);
    }

    let keys_only = !ctx.txn.conditions.iter().any(|(_, it)| tests_value(it));
    let mut succeeded = true;
    let mut has_overdue = false;
    let keys = by_key.keys().cloned().collect();
    let mut records = read_at(sender, keys, keys_only, revision, ctx.deadline);
    while let Some((key, record)) = records.try_next().await? {
        let mut conditions = by_key.get(&key).into_iter().flatten();
        succeeded &= conditions.all(|condition| holds(condition, record.as_ref()));
        has_overdue |= record.as_ref().is_some_and(is_overdue);
    }

    let outcome = TxnOutcome {
        succeeded,
        revision,
        reads: BTreeMap::new(),
    };
    Ok((outcome, has_overdue))
}

/// Returns true if the record is past its expiry time by this router's clock.
pub(super) fn is_overdue(record: &Record) -> bool {
    record.expires_ms != 0 && record.expires_ms <= clock::wall_ms()
}

/// Runs a branch without writes at the revision of the conditions, which makes both atomic.
pub(super) async fn read_branch(
    sender: &RequestSender,
    ctx: &TxnContext,
    mut outcome: TxnOutcome,
    reserve_reads: &mut ReserveReadBytes,
) -> Result<TxnOutcome, RequestError> {
    let keys = outcome.missing_reads(&ctx.txn);
    let mut records = read_at(sender, keys, false, outcome.revision, ctx.deadline);
    let mut read_bytes = 0;
    while let Some((key, record)) = records.try_next().await? {
        read_bytes += record.as_ref().map_or(0, |record| record.value.len());
        charge_reads(reserve_reads, read_bytes)?;
        outcome.reads.insert(key, record);
    }
    Ok(outcome)
}

/// Repeats the reads of a retried transaction that had already committed. The range stores only its
/// branch and revision. A branch does not write the keys that it reads, so their records at that
/// revision are the ones that it saw.
///
/// # Errors
/// Always [`ProblemCode::OutcomeUnknown`], because every other code means "not applied".
pub(super) async fn repeat_missing_reads(
    sender: &RequestSender,
    ctx: &TxnContext,
    outcome: &mut TxnOutcome,
) -> Result<(), RequestError> {
    let keys = outcome.missing_reads(&ctx.txn);
    let revision = outcome.revision;
    if keys.is_empty() {
        return Ok(());
    }
    let records = read_at(sender, keys, false, revision, ctx.deadline).try_collect::<Vec<_>>();
    let records = records.await.map_err(|error| RequestError {
        code: ProblemCode::OutcomeUnknown,
        failure: AttemptFailure::RereadFailed(revision),
        ..error
    })?;
    outcome.reads.extend(records);
    Ok(())
}

/// Reads `keys` at an allocated revision, in any order.
fn read_at(
    sender: &RequestSender,
    keys: Vec<Key>,
    keys_only: bool,
    revision: Revision,
    deadline: Instant,
) -> impl Stream<Item = Result<(Key, Option<Record>), RequestError>> + Unpin {
    let read = move |key: Key| async move {
        let mut get = GetOp::new(sender, key.clone(), Consistency::Snapshot(revision))
            .with_keys_only(keys_only);
        match sender.send(&mut get, deadline).await {
            Ok(response) => Ok((key, response.record)),
            // The history at this revision is gone. The router chose the revision, not the client,
            // so a retry gets a newer one and can succeed. Return a retryable error.
            Err(error) if error.code == ProblemCode::Compacted => Err(RequestError {
                code: ProblemCode::Unavailable,
                ..error
            }),
            Err(error) => Err(error),
        }
    };
    stream::iter(keys)
        .map(read)
        .buffer_unordered(MAX_CONCURRENT_READS)
}

fn tests_value(condition: &Condition) -> bool {
    matches!(
        condition,
        Condition::Value(_) | Condition::Compare(_, Operand::Value(_))
    )
}

/// Evaluates a client's condition on a key's record.
fn holds(condition: &Condition, record: Option<&Record>) -> bool {
    match condition {
        Condition::None => true,
        Condition::Absent => record.is_none(),
        Condition::Exists => record.is_some(),
        Condition::Revision(revision) => record.is_some_and(|record| record.revision == *revision),
        Condition::Value(value) => record.is_some_and(|record| record.value == *value),
        Condition::Compare(relation, operand) => relation.holds(operand, record),
        // Only the router creates this condition, for the commit of a 2PC transaction.
        Condition::Prepared(_) => false,
    }
}
