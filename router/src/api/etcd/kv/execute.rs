//! Authorizes a transaction, and runs it as a snapshot read, as a native transaction, or under
//! span locks.
//!
//! * A transaction without writes is a *snapshot read* at the current revision.
//! * One that compares and writes only single keys usually becomes a *native transaction*:
//!   Holdfast's own kind, whose conditions the stores evaluate.
//! * For any other, the router takes *span locks* on all keys that it may compare or write,
//!   evaluates it, and commits the resulting writes. A lone delete of a small span needs no locks.
//!
//! A span lock covers all keys of a span, including absent ones. In all three cases, an
//! `Evaluation` records which branches run and what they write, and builds the response after the
//! commit.
//!
//! See `docs/internals/etcd-api.md`.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use holdfast_common::budget::Reservation;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto;
use holdfast_common::proto::kv::{Action, ActionKind, Condition, Txn};
use holdfast_common::proto::sequencer::RevisionBounds;
use holdfast_common::security::acl::AccessAction::{Read, Write};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::MAX_TXN_BYTES;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::span_set::SpanSet;
use holdfast_grpc::etcdserverpb::TxnResponse;
use parking_lot::Mutex;
use tonic::Status;

use super::check_revision;
use super::evaluate::{Evaluation, InitialState, put_action};
use super::reader::Reader;
use super::request::{Comparison, Delete, Op, Put, Transaction, single_key};
use crate::api::etcd::call::Call;
use crate::api::memory::SMALL_BYTES;
use crate::cluster::dispatch::sender::RequestError;
use crate::data::admission::{self, AuthorizedLeases};
use crate::data::txn::{ActionResult, LockedSpans, SpanTxn};
use crate::metrics::{OperationKind, RequestOp};
use crate::problem::{Problem, check_value_limit};

/// Maximum number of keys that the commit of a native transaction reads, per branch.
const MAX_READS_IN_COMMIT: usize = 2;

/// Checks the principal's rights and the value limit for all branches, whichever will run.
pub(super) fn admit(call: &Call, txn: &Transaction) -> Result<(), Problem> {
    for comparison in txn.all_comparisons() {
        call.authorize_range(Read, &comparison.start, comparison.span.as_ref())?;
    }
    txn.all_ops().try_for_each(|op| match op {
        Op::Range(range) => call.authorize_range(Read, &range.options.key, range.span.as_ref()),
        Op::Put(put) => admit_put(call, put),
        Op::Delete(delete) => {
            call.authorize_range(Write, &delete.start, delete.span.as_ref())?;
            if delete.prev_kv {
                call.authorize_range(Read, &delete.start, delete.span.as_ref())?;
            }
            Ok(())
        }
        Op::Txn(_) => Ok(()),
    })
}

/// Like [`admit`], for one put.
pub(super) fn admit_put(call: &Call, put: &Put) -> Result<(), Problem> {
    call.authorize_key(Write, put.key.as_ref())?;
    if put.prev_kv {
        call.authorize_key(Read, put.key.as_ref())?;
    }
    if let Some(value) = &put.value {
        check_value_limit(value, call.service.read_limits.bytes)?;
    }
    Ok(())
}

/// Runs a transaction that has passed [`admit`].
///
/// # Errors
/// Nothing was applied, unless the error is that of an unknown outcome.
pub(super) async fn run(call: &Call, txn: Transaction) -> Result<TxnResponse, Status> {
    let txn = Arc::new(txn);
    let deadline = call.deadline();

    // Check that the client may attach its keys to the leases that the puts name.
    let puts = txn.all_ops().filter_map(|op| match op {
        Op::Put(put) => put.lease.zip(Some(&put.key)),
        _ => None,
    });
    let authorized = admission::authorize_attachments(call.requester(), puts, deadline).await?;

    // An attempt whose reads do not fit in memory applies nothing, and releases its locks.
    let (revision, mut evaluation) = loop {
        match commit(call, &txn, &authorized, deadline).await {
            Ok(committed) => break committed,
            Err(error) => call.wait_for_memory(error, deadline).await?,
        }
    };

    // Range reads come last. If their rows do not fit in memory, drop the rows, wait for memory and
    // read again. The writes are committed and must not be repeated, so if the wait fails, the
    // error reports that they were applied.
    let ops = evaluation.ops(&txn);
    let writes = ops.iter().filter_map(|op| op.written_span()).count();
    let response = loop {
        let error = match evaluation.respond(&txn, revision).await {
            Ok(response) => break response,
            Err(error) => error,
        };
        evaluation = evaluation.without_rows(Reader::new(call), revision);
        match call.wait_for_memory(error, call.memory_deadline()).await {
            Err(error) if writes > 0 => {
                return Err(Problem::results_lost(revision, error.message()).into());
            }
            waited => waited?,
        }
    };
    call.end_read();

    // Count the operations for the metrics. A Put call also runs as a transaction, but the
    // transport has already counted it as one write.
    if call.method.op != RequestOp::Put {
        let metrics = &call.sender().metrics;
        let reads = txn.comparisons.len() + ops.len() - writes;
        metrics.record_operations(OperationKind::Read, 200, reads);
        metrics.record_operations(OperationKind::Write, 200, writes);
    }
    let header = call.header(revision);
    Ok(TxnResponse { header, ..response })
}

/// Selects the branches and commits their writes, if any, in the cheapest way.
async fn commit(
    call: &Call,
    txn: &Arc<Transaction>,
    authorized: &AuthorizedLeases,
    deadline: Instant,
) -> Result<(Revision, Evaluation), Status> {
    if !has_writes(txn.all_ops()) {
        let (bounds, mut evaluation) = select_on_snapshot(call, txn, deadline).await?;
        plan(&mut evaluation, txn, Some(bounds)).await?;
        Ok((bounds.current, evaluation))
    } else if let Some(native) = native_txn(txn)
        // If a put falls under a storage quota that has been reached, it matters whether its branch
        // is taken. The router knows that only if it evaluates the transaction under locks.
        && !admission::is_at_quota(call.requester(), native.actions())
    {
        commit_native(call, native, authorized, deadline).await
    } else if let Some(deleted) = Box::pin(delete_in_one_entry(call, txn, deadline)).await? {
        Ok(deleted)
    } else {
        // Boxed to keep the future of a native transaction small.
        Box::pin(lock_if_needed(call, txn.clone(), authorized, deadline)).await
    }
}

/// Commits `txn` without locks if it is only a range delete, and the range's leader can serve it.
async fn delete_in_one_entry(
    call: &Call,
    txn: &Transaction,
    deadline: Instant,
) -> Result<Option<(Revision, Evaluation)>, Status> {
    let Some((delete, span)) = lone_delete(txn) else {
        return Ok(None);
    };
    let charge = call.reserve_delete()?;
    call.audit_range_delete(span);
    let deleted = admission::delete_small_span::<Status>(call.requester(), span, deadline, charge);
    let Some((revision, keys)) = deleted.await? else {
        return Ok(None);
    };

    // The store returns only the number of deleted keys. If the client wants their records too, the
    // evaluation reads them at the revision before the delete.
    let mut evaluation = Evaluation::new(Reader::new(call), InitialState::At(revision.previous()));
    evaluation.succeeded.push(true);
    if !delete.prev_kv || keys == 0 {
        evaluation.set_deleted(keys);
    }
    Ok(Some((revision, evaluation)))
}

/// Returns the operation of a transaction that does nothing but delete a span.
fn lone_delete(txn: &Transaction) -> Option<(&Delete, &Span)> {
    match (&txn.comparisons[..], &txn.success[..]) {
        ([], [Op::Delete(delete)]) => Some((delete, delete.span.as_ref()?)),
        _ => None,
    }
}

fn has_writes<'a>(ops: impl IntoIterator<Item = &'a Op>) -> bool {
    ops.into_iter().any(|op| op.written_span().is_some())
}

/// Selects the branches at the current revision.
async fn select_on_snapshot(
    call: &Call,
    txn: &Transaction,
    deadline: Instant,
) -> Result<(RevisionBounds, Evaluation), Status> {
    let bounds = call.sender().revision_bounds(deadline).await?;
    let initial = InitialState::At(bounds.current);
    let mut evaluation = Evaluation::new(Reader::new(call), initial);
    evaluation.select_branches(txn).await?;
    Ok((bounds, evaluation))
}

/// Runs `txn` as a snapshot read if its comparisons select no write, or else under span locks.
async fn lock_if_needed(
    call: &Call,
    txn: Arc<Transaction>,
    authorized: &AuthorizedLeases,
    deadline: Instant,
) -> Result<(Revision, Evaluation), Status> {
    let _latches;
    // If only the success branch writes, a failed comparison needs no locks, so try a snapshot
    // first. Concurrent compare-and-swaps of one key would all pass that check, and all but one
    // would then lock in vain. So they take turns on this router, through *latches*: in-memory
    // mutexes for the keys that they both compare and write.
    if txn.compared_spans().next().is_some() && !has_writes(&txn.failure) {
        let written: SpanSet = txn.all_ops().filter_map(Op::written_span).collect();
        let swapped = txn
            .compared_spans()
            .filter_map(|it| written.within(it).next()?.first_key())
            .collect();
        _latches = call
            .sender()
            .manager
            .latches
            .acquire(swapped, deadline)
            .await;

        let (bounds, mut evaluation) = select_on_snapshot(call, &txn, deadline).await?;
        if !has_writes(evaluation.ops(&txn)) {
            plan(&mut evaluation, &txn, Some(bounds)).await?;
            return Ok((bounds.current, evaluation));
        }
    }
    commit_locked(call, txn, authorized, deadline).await
}

/// Evaluates the writes of the selected branches. Then checks the revisions that their range reads
/// request against `bounds`.
async fn plan(
    evaluation: &mut Evaluation,
    txn: &Transaction,
    bounds: Option<RevisionBounds>,
) -> Result<(), Status> {
    evaluation.evaluate_writes(txn).await?;
    let Some(bounds) = bounds else { return Ok(()) };
    let mut revisions = evaluation
        .ops(txn)
        .into_iter()
        .filter_map(explicit_revision);
    revisions.try_for_each(|revision| check_revision(bounds, revision))
}

/// Returns the revision that a range read requests. This includes a negative one, because etcd
/// checks that too within a transaction.
fn explicit_revision(op: &Op) -> Option<i64> {
    match op {
        Op::Range(range) if range.options.revision != 0 => Some(range.options.revision),
        _ => None,
    }
}

/// Translates `txn` to a native transaction, whose conditions the stores evaluate. Returns `None`
/// if it needs span locks, for example for a range delete or a nested transaction.
fn native_txn(txn: &Transaction) -> Option<Txn> {
    let condition = |comparison: &Comparison| {
        let condition = Condition::Compare(comparison.relation, comparison.operand.clone());
        Some((single_key(comparison.span.as_ref()?)?, condition))
    };
    let conditions: Vec<_> = txn
        .comparisons
        .iter()
        .map(condition)
        .collect::<Option<_>>()?;
    let native = Txn {
        then: native_branch(&txn.success, &conditions)?,
        otherwise: native_branch(&txn.failure, &conditions)?,
        conditions,
    };
    (proto::encoded_len(&native) <= MAX_TXN_BYTES).then_some(native)
}

/// Translates one branch for [`native_txn`]. Each key gets at most one action, the first.
fn native_branch(ops: &[Op], conditions: &[(Key, Condition)]) -> Option<Vec<Action>> {
    let mut actions = Vec::new();
    let mut keys = BTreeSet::new();
    let mut reads = BTreeSet::new();
    let mut add = |Action { key, kind }| {
        if keys.insert(key.clone()) {
            actions.push(Action { key, kind });
        }
    };
    for op in ops {
        match op {
            Op::Put(put) => add(put_action(put, None)?),
            Op::Delete(delete) => add(Action {
                key: single_key(delete.span.as_ref()?)?,
                kind: ActionKind::Delete,
            }),
            Op::Range(range) if range.options.revision == 0 => {
                reads.extend(range.span.as_ref().and_then(single_key));
            }
            Op::Range(_) | Op::Txn(_) => return None,
        }
    }
    // Reading a compared key in the commit saves a round trip. Other keys are read after the
    // commit, because including them could require more locks, or exceed the size limit for the
    // results of a commit.
    let compared = conditions.iter().filter(|(key, _)| reads.contains(key));
    for (key, _) in compared.take(MAX_READS_IN_COMMIT) {
        let key = key.clone();
        let kind = ActionKind::Get;
        add(Action { key, kind });
    }
    Some(actions)
}

async fn commit_native(
    call: &Call,
    native: Txn,
    authorized: &AuthorizedLeases,
    deadline: Instant,
) -> Result<(Revision, Evaluation), Status> {
    let read_memory = call.response_memory.clone();
    let write_memory = reserve_writes(call, proto::encoded_len(&native));
    let admitted = admission::admit_txn(call.requester(), &native, authorized, None, deadline);
    let result = admitted
        .await?
        .execute::<Status>(
            deadline,
            (call.reserve_txn()?, write_memory),
            move |bytes| read_memory.cover(bytes).is_ok(),
        )
        .await?;

    // The commit reads only keys that the branch does not write, so these records are valid both
    // before and after it.
    let revision = result.revision;
    let mut reader = Reader::new(call);
    for (action, result) in native.branch(result.succeeded).iter().zip(result.results) {
        if let ActionResult::Read(record) = result {
            reader.known.insert(action.key.clone(), record);
        }
    }

    let mut evaluation = Evaluation::new(reader, InitialState::At(revision.previous()));
    evaluation.succeeded.push(result.succeeded);
    Ok((revision, evaluation))
}

/// The failure of a transaction under span locks.
struct Failure {
    status: Status,
    /// Leases that etcd would have checked before it found the request invalid.
    leases: Vec<LeaseId>,
}

impl Failure {
    fn of_plan(status: Status, writes: &[Action]) -> Self {
        let leases = writes.iter().map(|write| write.kind.lease()).collect();
        Self { status, leases }
    }
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        Self::of_plan(error.into(), &[])
    }
}

async fn commit_locked(
    call: &Call,
    txn: Arc<Transaction>,
    authorized: &AuthorizedLeases,
    deadline: Instant,
) -> Result<(Revision, Evaluation), Status> {
    let sender = call.sender();

    // Range reads run after the commit, but an invalid revision must prevent it.
    let has_revisions = txn.all_ops().find_map(explicit_revision).is_some();
    let bounds = if has_revisions {
        Some(sender.revision_bounds(deadline).await?)
    } else {
        None
    };

    // The branch is not known until the locks are held, so lock what any branch compares or writes.
    // Range reads need no locks, because no write depends on them.
    let mut spans = Vec::from_iter(txn.compared_spans().cloned());
    spans.extend(txn.all_ops().filter_map(Op::written_span));
    let leases = txn
        .all_ops()
        .filter_map(|op| match op {
            Op::Put(put) => put.lease,
            _ => None,
        })
        .collect();

    // A transaction can lock at most 64 spans. If it has more, neighboring ones are merged, which
    // also locks the keys between them. The client must not block keys to which it has no access,
    // so only keys that it may read or write are `lockable`.
    let rights = call.principal.rights();
    let lockable = rights
        .read
        .iter()
        .chain(rights.write.iter())
        .cloned()
        .collect();
    let locking = SpanTxn {
        spans,
        lockable,
        leases,
        max_wait: None,
    };
    if !locking.stays_within_lockable() {
        return Err(Status::invalid_argument(
            "the transaction needs locks under more than 64 separate permissions: divide it",
        ));
    }

    // The client can get its response before all ranges have applied the writes, and the closure
    // lives until they have. It keeps what that work is charged to: the client's slot for a running
    // transaction, and the memory of the writes. It has only a weak reference to the call, because
    // the client's next request needs the call's concurrency slot.
    let held = Arc::new((call.reserve_txn()?, Mutex::new(None)));
    let request = Arc::new((call.clone(), txn));
    let weak_request = Arc::downgrade(&request);
    let attempt = move |locked: LockedSpans| {
        let request = weak_request.upgrade();
        let held = held.clone();
        async move {
            let Some((call, txn)) = request.as_deref() else {
                return Err(Failure::of_plan(
                    Status::cancelled("the call has ended"),
                    &[],
                ));
            };

            // Each attempt evaluates again, because the data can change while the locks are
            // released. While `locked_until` is set, the reader does not wait for one of the
            // limited scan slots, because the requests that have them may be waiting for these
            // locks.
            let reader = Reader::new(call);
            let mut evaluation = Evaluation::new(reader, InitialState::Locked(locked.clone()));
            evaluation.reader.locked_until = Some(deadline);
            let selected = evaluation.select_branches(txn).await;
            selected.map_err(|status| Failure::of_plan(status, &[]))?;
            let planned = plan(&mut evaluation, txn, bounds).await;
            planned.map_err(|status| Failure::of_plan(status, &evaluation.writes))?;
            evaluation.reader.locked_until = None;

            // Check the writes against the limits and quotas, now that they are known.
            let refused = |problem: Problem| Failure::of_plan(call.reject(problem), &[]);
            call.begin_writing(evaluation.copied_bytes)
                .map_err(refused)?;
            let writes = mem::take(&mut evaluation.writes);
            let bytes = proto::encoded_len(&writes);
            let admitted = admission::admit_locked(call.requester(), &locked, writes, deadline);
            let admitted = admitted.await.map_err(refused)?;

            // Write the range deletes to the audit log. `delete_in_one_entry` has already done so
            // for a lone delete.
            let written = evaluation.ops(txn).into_iter().filter_map(Op::written_span);
            let is_audited = lone_delete(txn).is_some();
            for span in written.filter(|span| !is_audited && single_key(span).is_none()) {
                call.audit_range_delete(&span);
            }
            call.charge_deletes(evaluation.range_deleted_keys);
            *held.1.lock() = reserve_writes(call, bytes);
            Ok((admitted, evaluation))
        }
    };

    match admission::execute_locked(sender, locking, authorized, deadline, attempt).await {
        Ok(committed) => Ok(committed),
        // etcd reports a missing lease before other errors. The router checks this only after the
        // transaction has ended, because deleting the keys of an ended lease needs locks.
        Err(Failure { status, leases }) => check_leases(call, leases).await.and(Err(status)),
    }
}

/// Checks that each of `leases` is open. Skips [`LeaseId::NONE`].
pub(super) async fn check_leases(call: &Call, leases: Vec<LeaseId>) -> Result<(), Status> {
    for id in leases {
        if id != LeaseId::NONE {
            call.leases(call.deadline()).get(id).await?;
        }
    }
    Ok(())
}

/// Reserves memory for writes that the router finishes after the call has released its request.
/// Until then the bytes are charged twice, so a failure to reserve them does not reject the call.
fn reserve_writes(call: &Call, bytes: usize) -> Option<Reservation> {
    (bytes > SMALL_BYTES).then(|| call.share(&call.service.memory.uploads).reserve(bytes))?
}
