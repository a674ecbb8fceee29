//! Applying writes.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use holdfast_common::proto::kv::{self, Committed, Condition, Mutation, Once, WriteOutcome};
use holdfast_common::proto::txn::TxnStep;
use holdfast_common::types::key::Key;
use holdfast_common::types::range::Descriptor;
use holdfast_common::types::revision::Revision;

use super::record_buffer::Rows;
use super::txn_steps::decide;
use super::{Answer, Applied, ApplyError, Reads, WriteAnswers};
use crate::failpoint;
use crate::fsm::command::Write;
use crate::fsm::idempotency;
use crate::fsm::sessions::{Admission, WriteName};
use crate::fsm::state::{Merge, RangeState};
use crate::fsm::transactions::Decision;
use crate::storage::engine::Batch;
use crate::storage::keys;
use crate::storage::record::Header;

/// When a writer whose name a range has no room to remember may come again, milliseconds.
const TOKENS_RETRY_MS: u32 = 1_000;

/// Applies the writes of the entry at `index`.
pub(super) fn apply(
    state: &mut RangeState,
    index: u64,
    stamp: Revision,
    writes: &[Write],
    reads: &impl Reads,
) -> Result<Applied, ApplyError> {
    if state.merge != Merge::No && !failpoint::merge_fence_is_ignored() {
        return Ok(refuse_while_merging(state, writes));
    }
    let next = state.last_revision.advance_to(stamp);
    let mut entry = Entry {
        index,
        now_ms: next.millis(),
        next,
        rows: Rows::with_capacity(writes.len()),
        forgotten: Vec::new(),
        notes: Batch::default(),
        descriptor: state.descriptor.clone(),
    };
    state.tokens.expire(entry.now_ms, &mut entry.notes);
    let mut answers = WriteAnswers::with_capacity(writes.len());
    for write in writes {
        answers.push(entry.write(state, write, reads)?);
    }
    // The entry's time has passed even if it changed nothing: what has expired for it stays expired.
    state.last_revision = state.last_revision.max(next);

    let mut rows = entry.rows.into_batch();
    rows.append(entry.notes);
    for forgotten in entry
        .forgotten
        .into_iter()
        .filter(|forgotten| *forgotten != index)
    {
        rows.delete(keys::outcomes(state.identity.range, forgotten));
    }
    if let Some(row) = state.sessions.row(index) {
        rows.put_first(keys::outcomes(state.identity.range, index), row);
    }
    Ok(Applied {
        rows,
        answer: Answer::Writes(answers),
        effects: Vec::new(),
    })
}

/// Refuses the writes of an entry behind a freeze, and leaves no trace of them. The neighbour that takes the range over inherits its
/// state as of the freeze; a replica that has applied more of the log by then has to have the very same, or the neighbour's
/// replicas would differ from there on.
fn refuse_while_merging(state: &RangeState, writes: &[Write]) -> Applied {
    let mut answers = WriteAnswers::with_capacity(writes.len());
    for write in writes {
        answers.push(Err(if state.descriptor.span.contains(write.key.as_ref()) {
            kv::Error::NotReady("the range is being merged".to_owned())
        } else {
            kv::Error::StaleEpoch {
                current: vec![Descriptor::clone(&state.descriptor)],
            }
        }));
    }
    Applied {
        rows: Batch::default(),
        answer: Answer::Writes(answers),
        effects: Vec::new(),
    }
}

/// The entry under way.
pub(super) struct Entry<'a> {
    index: u64,
    /// The moment of all its writes: expiry is decided by it, never by a replica's clock.
    pub(super) now_ms: u64,
    /// The revision of its next write that changes something.
    next: Revision,
    rows: Rows<'a>,
    /// Entries whose outcomes are all forgotten.
    forgotten: Vec<u64>,
    /// Rows of tokens, locks and decisions. A key may be locked and let go in one entry: the last row counts.
    pub(super) notes: Batch,
    pub(super) descriptor: Arc<Descriptor>,
}

/// What a write meets under its key.
pub(super) struct Met {
    /// The record's length as stored, also when it has expired.
    stored_len: Option<usize>,
    /// The record, unless it has expired.
    pub(super) live: Option<Current>,
}

/// A record that has not expired.
pub(super) struct Current {
    pub(super) header: Header,
    pub(super) value: Bytes,
}

impl<'a> Entry<'a> {
    fn write(
        &mut self,
        state: &mut RangeState,
        write: &'a Write,
        reads: &impl Reads,
    ) -> Result<Result<WriteOutcome, kv::Error>, ApplyError> {
        if !self.descriptor.span.contains(write.key.as_ref()) && !failpoint::bounds_are_unchecked() {
            return Ok(Err(kv::Error::StaleEpoch {
                current: vec![Descriptor::clone(&self.descriptor)],
            }));
        }
        let name = WriteName {
            session: write.session,
            sequence: write.sequence,
            finished_below: write.finished_below,
        };
        if state.sessions.are_full_for(write.session) {
            state.transactions.give_up_committed();
        }
        match state
            .sessions
            .admit(name, self.index, self.now_ms, &mut self.forgotten)
        {
            Admission::Repeated(_) if failpoint::outcomes_are_forgotten() => {}
            Admission::Repeated(outcome) => return self.repeat(write, outcome, reads),
            Admission::Retired => return Ok(Err(kv::Error::Retired)),
            Admission::New => {}
        }
        let decided = decided(state, write);
        let answer = match (&decided, &write.once) {
            (Some(outcome), _) => self.repeat(write, outcome.clone(), reads)?,
            (None, None) => self.carry_out(state, write, reads)?,
            (None, Some(once)) => self.once(state, write, once, reads)?,
        };
        // What was decided stays so, even if what it read can't be told any more.
        if let Some(outcome) = decided.as_ref().or(answer.as_ref().ok()) {
            let kept = without_reads(outcome);
            state
                .sessions
                .remember(name, self.index, kept, &mut self.forgotten);
        }
        Ok(answer)
    }

    /// A write under a client's name: carried out unless that was done before.
    fn once(
        &mut self,
        state: &mut RangeState,
        write: &'a Write,
        once: &Once,
        reads: &impl Reads,
    ) -> Result<Result<WriteOutcome, kv::Error>, ApplyError> {
        let (key, fingerprint) = (write.key.as_bytes(), write.fingerprint());
        match state
            .tokens
            .admit(key, once, fingerprint, self.now_ms, &mut self.notes)
        {
            idempotency::Admission::Repeated(_) if failpoint::outcomes_are_forgotten() => {}
            // It was carried out under another id, and this one holds locks: its router lets them go, and asks for the outcome then.
            idempotency::Admission::Repeated(_) if matches!(write.condition, Condition::Prepared(_)) => {
                return Ok(Err(state.transactions.given_up()));
            }
            idempotency::Admission::Repeated(outcome) => return self.repeat(write, outcome, reads),
            idempotency::Admission::Reused => return Ok(Err(kv::Error::TokenReused)),
            idempotency::Admission::Full => {
                return Ok(Err(kv::Error::Busy {
                    retry_after_ms: TOKENS_RETRY_MS,
                }));
            }
            idempotency::Admission::New => {}
        }
        let answer = self.carry_out(state, write, reads)?;
        if let Ok(outcome) = &answer {
            let kept = match (&write.condition, outcome) {
                // What it has written and read in several ranges has no one revision.
                (Condition::Prepared(_), WriteOutcome::Committed(committed)) => {
                    unread(committed.held, Revision::ZERO)
                }
                _ => without_reads(outcome),
            };
            state
                .tokens
                .remember(key, once, fingerprint, self.now_ms, &kept, &mut self.notes);
        }
        Ok(answer)
    }

    /// What a write that was decided before is answered.
    fn repeat(
        &self,
        write: &Write,
        outcome: WriteOutcome,
        reads: &impl Reads,
    ) -> Result<Result<WriteOutcome, kv::Error>, ApplyError> {
        match (&write.mutation, outcome) {
            (Mutation::Txn(txn), WriteOutcome::Committed(committed)) => {
                self.read_again(write, txn, *committed, reads)
            }
            (_, outcome) => Ok(Ok(outcome)),
        }
    }

    fn carry_out(
        &mut self,
        state: &mut RangeState,
        write: &'a Write,
        reads: &impl Reads,
    ) -> Result<Result<WriteOutcome, kv::Error>, ApplyError> {
        match &write.mutation {
            Mutation::Put { .. } | Mutation::Delete | Mutation::Step(TxnStep::Keep) => {
                self.change(state, write, reads)
            }
            Mutation::Txn(txn) => self.transact(state, write, txn, reads),
            Mutation::Step(TxnStep::Lock(lock)) => self.lock(state, &write.key, lock, reads),
            Mutation::Step(TxnStep::Decide(txn)) => decide(state, &write.key, *txn, reads),
            Mutation::Step(TxnStep::Forget(txn)) => {
                state.transactions.forget(&write.key, *txn, &mut self.notes);
                Ok(Ok(WriteOutcome::WasAbsent))
            }
        }
    }

    /// Carries out a write of one key.
    fn change(
        &mut self,
        state: &mut RangeState,
        write: &'a Write,
        reads: &impl Reads,
    ) -> Result<Result<WriteOutcome, kv::Error>, ApplyError> {
        let met = self.meet(&write.key, reads)?;
        let present = met.live.as_ref().map(|current| current.header.revision);
        let unlocks = match (&write.condition, state.transactions.on(write.key.as_ref())) {
            (Condition::Locked(txn), Some(lock)) if lock.txn == *txn => true,
            (Condition::Locked(_), _) => return Ok(Ok(WriteOutcome::ConditionFailed(present))),
            (_, Some(lock)) => return Ok(Err(lock.met(&write.key))),
            (_, None) => false,
        };
        if !holds(&write.condition, met.live.as_ref()) {
            return Ok(Ok(WriteOutcome::ConditionFailed(present)));
        }
        if unlocks {
            state.transactions.unlock(&write.key, &mut self.notes);
        }
        Ok(Ok(match &write.mutation {
            Mutation::Put { value, ttl_ms } => {
                let revision = self.give_revision(state);
                self.put(state, &write.key, &met, revision, value, *ttl_ms);
                if present.is_some() {
                    WriteOutcome::Replaced(revision)
                } else {
                    WriteOutcome::Created(revision)
                }
            }
            Mutation::Delete => {
                self.remove(state, &write.key, &met);
                // An expired record is removed all the same, but to the writer there was none.
                if present.is_some() {
                    WriteOutcome::Deleted(self.give_revision(state))
                } else {
                    WriteOutcome::WasAbsent
                }
            }
            // The record is kept as it is.
            Mutation::Step(_) | Mutation::Txn(_) => WriteOutcome::WasAbsent,
        }))
    }

    /// What is there, as the writes before this one left it.
    pub(super) fn meet(&self, key: &Key, reads: &impl Reads) -> Result<Met, ApplyError> {
        let Some(mut stored) = self.rows.current(key, reads)? else {
            return Ok(Met {
                stored_len: None,
                live: None,
            });
        };
        let stored_len = Some(stored.len());
        let (header, header_len) = Header::read(&stored)?;
        // A slice would count as one more reference, which every write would take and let go.
        stored.advance(header_len);
        let current = Current {
            header,
            value: stored,
        };
        let live = (!header.is_expired(self.now_ms)).then_some(current);
        Ok(Met { stored_len, live })
    }

    pub(super) fn put(
        &mut self,
        state: &mut RangeState,
        key: &'a Key,
        met: &Met,
        revision: Revision,
        value: &[u8],
        ttl_ms: u64,
    ) {
        uncount(state, key, met);
        let expires_ms = if ttl_ms == 0 {
            0
        } else {
            self.now_ms.saturating_add(ttl_ms)
        };
        let length = self.rows.put(key, Header { revision, expires_ms }, value);
        let bytes = (key.as_bytes().len() + length) as u64;
        state.size_bytes = state.size_bytes.saturating_add(bytes);
        state.keys = state.keys.saturating_add(1);
    }

    pub(super) fn remove(&mut self, state: &mut RangeState, key: &'a Key, met: &Met) {
        uncount(state, key, met);
        if met.stored_len.is_some() {
            self.rows.delete(key);
        }
    }

    pub(super) fn give_revision(&mut self, state: &mut RangeState) -> Revision {
        let revision = self.next;
        self.next = revision.next();
        state.last_revision = revision;
        revision
    }
}

/// Takes what is there off the range's size.
fn uncount(state: &mut RangeState, key: &Key, met: &Met) {
    if let Some(stored_len) = met.stored_len {
        let length = (key.as_bytes().len() + stored_len) as u64;
        state.size_bytes = state.size_bytes.saturating_sub(length);
        state.keys = state.keys.saturating_sub(1);
    }
}

/// Whether a condition holds, as far as it is about the record.
pub(super) fn holds(condition: &Condition, current: Option<&Current>) -> bool {
    match condition {
        Condition::None | Condition::Locked(_) | Condition::Prepared(_) => true,
        Condition::Absent => current.is_none(),
        Condition::Exists => current.is_some(),
        Condition::Revision(revision) => current.is_some_and(|current| current.header.revision == *revision),
        Condition::Value(value) => current.is_some_and(|current| current.value == *value),
    }
}

/// What became of a transaction that has committed here before and is not done. Its session may have forgotten it.
fn decided(state: &RangeState, write: &Write) -> Option<WriteOutcome> {
    let Condition::Prepared(prepared) = &write.condition else {
        return None;
    };
    let Decision { held, revision, .. } = state.transactions.decided(&write.key, prepared.txn)?;
    Some(unread(held, revision))
}

/// What is remembered of an outcome.
fn without_reads(outcome: &WriteOutcome) -> WriteOutcome {
    match outcome {
        WriteOutcome::Committed(committed) => unread(committed.held, committed.revision),
        // Nobody has a name for them.
        WriteOutcome::Locked(_) | WriteOutcome::Decided(_) => WriteOutcome::WasAbsent,
        other => other.clone(),
    }
}

fn unread(held: bool, revision: Revision) -> WriteOutcome {
    WriteOutcome::Committed(Box::new(Committed {
        held,
        revision,
        reads: Vec::new(),
    }))
}
