//! Applies a batch of writes: deduplication, conditions, revisions and TTL expiry.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use holdfast_common::proto::kv::{
    self, CommittedTxn, Condition, IdempotencyKey, Mutation, WriteOutcome,
};
use holdfast_common::proto::txn::TxnStep;
use holdfast_common::types::key::Key;
use holdfast_common::types::range::Descriptor;
use holdfast_common::types::revision::Revision;

use super::record_buffer::RecordBuffer;
use super::txn_steps::decide;
use super::{ApplyError, ApplyOutput, CommandResult, RowReader, WriteResults};
use crate::failpoint;
use crate::fsm::command::Write;
use crate::fsm::idempotency;
use crate::fsm::sessions::{SessionAdmission, WriteId};
use crate::fsm::state::{MergeState, RangeState};
use crate::fsm::transactions::TxnDecision;
use crate::storage::engine::WriteBatch;
use crate::storage::keys;
use crate::storage::record::Header;

/// Retry delay returned when the range's idempotency table is full, in milliseconds.
const IDEMPOTENCY_FULL_RETRY_MS: u32 = 1_000;

/// Applies the writes of the entry at log index `index`.
pub(super) fn apply(
    state: &mut RangeState,
    index: u64,
    timestamp: Revision,
    writes: &[Write],
    reader: &impl RowReader,
) -> Result<ApplyOutput, ApplyError> {
    if state.merge != MergeState::Normal && !failpoint::merge_fence_is_ignored() {
        return Ok(reject_while_merging(state, writes));
    }
    let next_revision = state.last_revision.advance_to(timestamp);
    let mut ctx = ApplyContext {
        index,
        now_ms: next_revision.millis(),
        next_revision,
        rows: RecordBuffer::with_capacity(writes.len()),
        released: Vec::new(),
        metadata_rows: WriteBatch::default(),
        descriptor: state.descriptor.clone(),
    };
    state.idempotency.expire(ctx.now_ms, &mut ctx.metadata_rows);
    let mut results = WriteResults::with_capacity(writes.len());
    for write in writes {
        results.push(ctx.apply_write(state, write, reader)?);
    }
    // Advance the range's clock even if the entry changed nothing, so that records it saw as
    // expired stay expired.
    state.last_revision = state.last_revision.max(next_revision);

    let mut rows = ctx.rows.into_batch();
    rows.append(ctx.metadata_rows);
    for released in ctx
        .released
        .into_iter()
        .filter(|released| *released != index)
    {
        rows.delete(keys::outcomes(state.identity.range, released));
    }
    if let Some(row) = state.sessions.row(index) {
        rows.put_new(keys::outcomes(state.identity.range, index), row);
    }
    Ok(ApplyOutput {
        rows,
        result: CommandResult::Writes(results),
        effects: Vec::new(),
    })
}

/// Rejects all writes of an entry that follows a freeze, without changing any state.
///
/// The merge target inherits the source's state as of the freeze. A source replica that has applied
/// more of the log must have exactly the same state, or the target's replicas would diverge.
fn reject_while_merging(state: &RangeState, writes: &[Write]) -> ApplyOutput {
    let mut results = WriteResults::with_capacity(writes.len());
    for write in writes {
        results.push(Err(if state.descriptor.span.contains(write.key.as_ref()) {
            kv::Error::NotReady("the range is being merged".to_owned())
        } else {
            kv::Error::StaleEpoch {
                current: vec![Descriptor::clone(&state.descriptor)],
            }
        }));
    }
    ApplyOutput {
        rows: WriteBatch::default(),
        result: CommandResult::Writes(results),
        effects: Vec::new(),
    }
}

/// Working state for applying one entry of writes.
pub(super) struct ApplyContext<'a> {
    index: u64,
    /// The timestamp of all writes in the entry. It decides TTL expiry; a replica's own clock never
    /// does.
    pub(super) now_ms: u64,
    /// The revision for the next write that changes data.
    next_revision: Revision,
    rows: RecordBuffer<'a>,
    /// Log indexes of entries with no live outcomes left, whose outcome rows must be deleted.
    released: Vec<u64>,
    /// Rows of idempotency keys, locks and decisions. A key can be locked and unlocked in one
    /// entry; the last row wins.
    pub(super) metadata_rows: WriteBatch,
    pub(super) descriptor: Arc<Descriptor>,
}

/// The result of looking up a key's current record.
pub(super) struct RecordLookup {
    /// The stored length of the record, even if it has expired.
    stored_len: Option<usize>,
    /// The record, if it exists and has not expired.
    pub(super) live: Option<LiveRecord>,
}

/// A record that has not expired.
pub(super) struct LiveRecord {
    pub(super) header: Header,
    pub(super) value: Bytes,
}

impl<'a> ApplyContext<'a> {
    fn apply_write(
        &mut self,
        state: &mut RangeState,
        write: &'a Write,
        reader: &impl RowReader,
    ) -> Result<Result<WriteOutcome, kv::Error>, ApplyError> {
        if !self.descriptor.span.contains(write.key.as_ref()) && !failpoint::bounds_are_unchecked()
        {
            return Ok(Err(kv::Error::StaleEpoch {
                current: vec![Descriptor::clone(&self.descriptor)],
            }));
        }
        let write_id = WriteId {
            session: write.session,
            sequence: write.sequence,
            finished_below: write.finished_below,
        };
        if state.sessions.is_full_for(write.session) {
            state.transactions.raise_floor_to_committed();
        }
        match state
            .sessions
            .admit(write_id, self.index, self.now_ms, &mut self.released)
        {
            SessionAdmission::Duplicate(_) if failpoint::dedup_is_disabled() => {}
            SessionAdmission::Duplicate(outcome) => {
                return self.replay_outcome(write, outcome, reader);
            }
            SessionAdmission::Retired => return Ok(Err(kv::Error::SequenceRetired)),
            SessionAdmission::New => {}
        }
        let prior_outcome = decided_outcome(state, write);
        let result = match (&prior_outcome, &write.idempotency_key) {
            (Some(outcome), _) => self.replay_outcome(write, outcome.clone(), reader)?,
            (None, None) => self.execute(state, write, reader)?,
            (None, Some(idempotency_key)) => {
                self.apply_idempotent(state, write, idempotency_key, reader)?
            }
        };
        // Cache a committed outcome even if its reads can no longer be returned.
        if let Some(outcome) = prior_outcome.as_ref().or(result.as_ref().ok()) {
            let cached = without_reads(outcome);
            state
                .sessions
                .record(write_id, self.index, cached, &mut self.released);
        }
        Ok(result)
    }

    /// Applies a write that has an idempotency key, unless it is a duplicate.
    fn apply_idempotent(
        &mut self,
        state: &mut RangeState,
        write: &'a Write,
        idempotency_key: &IdempotencyKey,
        reader: &impl RowReader,
    ) -> Result<Result<WriteOutcome, kv::Error>, ApplyError> {
        let (key, fingerprint) = (write.key.as_bytes(), write.fingerprint());
        match state.idempotency.admit(
            key,
            idempotency_key,
            fingerprint,
            self.now_ms,
            &mut self.metadata_rows,
        ) {
            idempotency::IdempotencyAdmission::Duplicate(_) if failpoint::dedup_is_disabled() => {}
            // The request committed under another transaction ID, and this attempt holds locks.
            // Abort it: the router releases the locks and then asks for the outcome.
            idempotency::IdempotencyAdmission::Duplicate(_)
                if matches!(write.condition, Condition::Prepared(_)) =>
            {
                return Ok(Err(state.transactions.aborted_error()));
            }
            idempotency::IdempotencyAdmission::Duplicate(outcome) => {
                return self.replay_outcome(write, outcome, reader);
            }
            idempotency::IdempotencyAdmission::Reused => {
                return Ok(Err(kv::Error::IdempotencyKeyReused));
            }
            idempotency::IdempotencyAdmission::Full => {
                return Ok(Err(kv::Error::Busy {
                    retry_after_ms: IDEMPOTENCY_FULL_RETRY_MS,
                }));
            }
            idempotency::IdempotencyAdmission::New => {}
        }
        let result = self.execute(state, write, reader)?;
        if let Ok(outcome) = &result {
            let cached = match (&write.condition, outcome) {
                // A cross-range transaction has no single revision for its reads and writes.
                (Condition::Prepared(_), WriteOutcome::Committed(committed)) => {
                    committed_without_reads(committed.conditions_met, Revision::ZERO)
                }
                _ => without_reads(outcome),
            };
            state.idempotency.record(
                key,
                idempotency_key,
                fingerprint,
                self.now_ms,
                &cached,
                &mut self.metadata_rows,
            );
        }
        Ok(result)
    }

    /// Builds the response to a duplicate write from its cached outcome.
    fn replay_outcome(
        &self,
        write: &Write,
        outcome: WriteOutcome,
        reader: &impl RowReader,
    ) -> Result<Result<WriteOutcome, kv::Error>, ApplyError> {
        match (&write.mutation, outcome) {
            (Mutation::Txn(txn), WriteOutcome::Committed(committed)) => {
                self.repeat_txn_reads(write, txn, *committed, reader)
            }
            (_, outcome) => Ok(Ok(outcome)),
        }
    }

    fn execute(
        &mut self,
        state: &mut RangeState,
        write: &'a Write,
        reader: &impl RowReader,
    ) -> Result<Result<WriteOutcome, kv::Error>, ApplyError> {
        match &write.mutation {
            Mutation::Put { .. } | Mutation::Delete | Mutation::Step(TxnStep::Unlock) => {
                self.apply_single_key(state, write, reader)
            }
            Mutation::Txn(txn) => self.apply_txn(state, write, txn, reader),
            Mutation::Step(TxnStep::Lock(lock)) => self.lock(state, &write.key, lock, reader),
            Mutation::Step(TxnStep::Decide(txn)) => decide(state, &write.key, *txn, reader),
            Mutation::Step(TxnStep::Forget(txn)) => {
                state
                    .transactions
                    .remove_decision(&write.key, *txn, &mut self.metadata_rows);
                Ok(Ok(WriteOutcome::WasAbsent))
            }
        }
    }

    /// Applies a put, delete or unlock of a single key.
    fn apply_single_key(
        &mut self,
        state: &mut RangeState,
        write: &'a Write,
        reader: &impl RowReader,
    ) -> Result<Result<WriteOutcome, kv::Error>, ApplyError> {
        let lookup = self.lookup(&write.key, reader)?;
        let current_revision = lookup.live.as_ref().map(|current| current.header.revision);
        let unlocks = match (
            &write.condition,
            state.transactions.lock_on(write.key.as_ref()),
        ) {
            (Condition::Locked(txn), Some(lock)) if lock.txn == *txn => true,
            (Condition::Locked(_), _) => {
                return Ok(Ok(WriteOutcome::ConditionFailed(current_revision)));
            }
            (_, Some(lock)) => return Ok(Err(lock.conflict_error(&write.key))),
            (_, None) => false,
        };
        if !condition_holds(&write.condition, lookup.live.as_ref()) {
            return Ok(Ok(WriteOutcome::ConditionFailed(current_revision)));
        }
        if unlocks {
            state
                .transactions
                .unlock(&write.key, &mut self.metadata_rows);
        }
        Ok(Ok(match &write.mutation {
            Mutation::Put { value, ttl_ms } => {
                let revision = self.assign_revision(state);
                self.put(state, &write.key, &lookup, revision, value, *ttl_ms);
                if current_revision.is_some() {
                    WriteOutcome::Replaced(revision)
                } else {
                    WriteOutcome::Created(revision)
                }
            }
            Mutation::Delete => {
                self.remove(state, &write.key, &lookup);
                // An expired record is removed too, but reported as absent.
                if current_revision.is_some() {
                    WriteOutcome::Deleted(self.assign_revision(state))
                } else {
                    WriteOutcome::WasAbsent
                }
            }
            // The record is unchanged.
            Mutation::Step(_) | Mutation::Txn(_) => WriteOutcome::WasAbsent,
        }))
    }

    /// Looks up the current record of `key`, including earlier writes in this entry.
    pub(super) fn lookup(
        &self,
        key: &Key,
        reader: &impl RowReader,
    ) -> Result<RecordLookup, ApplyError> {
        let Some(mut stored) = self.rows.current(key, reader)? else {
            return Ok(RecordLookup {
                stored_len: None,
                live: None,
            });
        };
        let stored_len = Some(stored.len());
        let (header, header_len) = Header::read(&stored)?;
        // Advance in place: slicing would cost every write a reference count increment and
        // decrement.
        stored.advance(header_len);
        let current = LiveRecord {
            header,
            value: stored,
        };
        let live = (!header.is_expired(self.now_ms)).then_some(current);
        Ok(RecordLookup { stored_len, live })
    }

    pub(super) fn put(
        &mut self,
        state: &mut RangeState,
        key: &'a Key,
        lookup: &RecordLookup,
        revision: Revision,
        value: &[u8],
        ttl_ms: u64,
    ) {
        subtract_size(state, key, lookup);
        let expires_ms = if ttl_ms == 0 {
            0
        } else {
            self.now_ms.saturating_add(ttl_ms)
        };
        let length = self.rows.put(
            key,
            Header {
                revision,
                expires_ms,
            },
            value,
        );
        let bytes = (key.as_bytes().len() + length) as u64;
        state.size_bytes = state.size_bytes.saturating_add(bytes);
        state.keys = state.keys.saturating_add(1);
    }

    pub(super) fn remove(&mut self, state: &mut RangeState, key: &'a Key, lookup: &RecordLookup) {
        subtract_size(state, key, lookup);
        if lookup.stored_len.is_some() {
            self.rows.delete(key);
        }
    }

    pub(super) fn assign_revision(&mut self, state: &mut RangeState) -> Revision {
        let revision = self.next_revision;
        self.next_revision = revision.next();
        state.last_revision = revision;
        revision
    }
}

/// Subtracts the existing record, if any, from the range's size and key count.
fn subtract_size(state: &mut RangeState, key: &Key, lookup: &RecordLookup) {
    if let Some(stored_len) = lookup.stored_len {
        let length = (key.as_bytes().len() + stored_len) as u64;
        state.size_bytes = state.size_bytes.saturating_sub(length);
        state.keys = state.keys.saturating_sub(1);
    }
}

/// Evaluates a condition against the current record. Conditions on transaction state are checked
/// elsewhere and count as true.
pub(super) fn condition_holds(condition: &Condition, current: Option<&LiveRecord>) -> bool {
    match condition {
        Condition::None | Condition::Locked(_) | Condition::Prepared(_) => true,
        Condition::Absent => current.is_none(),
        Condition::Exists => current.is_some(),
        Condition::Revision(revision) => {
            current.is_some_and(|current| current.header.revision == *revision)
        }
        Condition::Value(value) => current.is_some_and(|current| current.value == *value),
    }
}

/// Returns the outcome of a cross-range transaction that has committed here and is not finished
/// yet. Its session may have been evicted.
fn decided_outcome(state: &RangeState, write: &Write) -> Option<WriteOutcome> {
    let Condition::Prepared(prepared) = &write.condition else {
        return None;
    };
    let TxnDecision {
        conditions_met,
        revision,
        ..
    } = state.transactions.decision(&write.key, prepared.txn)?;
    Some(committed_without_reads(conditions_met, revision))
}

/// Returns the form of an outcome that is cached: without read results.
fn without_reads(outcome: &WriteOutcome) -> WriteOutcome {
    match outcome {
        WriteOutcome::Committed(committed) => {
            committed_without_reads(committed.conditions_met, committed.revision)
        }
        // These steps carry no session or idempotency key, so they are never cached.
        WriteOutcome::Locked(_) | WriteOutcome::Decided(_) => WriteOutcome::WasAbsent,
        other => other.clone(),
    }
}

fn committed_without_reads(conditions_met: bool, revision: Revision) -> WriteOutcome {
    WriteOutcome::Committed(Box::new(CommittedTxn {
        conditions_met,
        revision,
        reads: Vec::new(),
    }))
}
