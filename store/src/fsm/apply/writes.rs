//! Applies a batch of writes: deduplication, conditions, revisions and TTL expiry.
//!
//! Two tables detect duplicates. The *session table* recognizes a write that a router has resent,
//! by its session and sequence number. The outcomes that it caches are stored in one *outcome row*
//! per log entry. The *idempotency table* recognizes a client's retry, by the idempotency key that
//! the client chose.
//!
//! A write can be *deferred*: it is not applied, and the leader proposes it again in a later entry.
//!
//! Many functions return a nested `Result`. The outer error means that the entry cannot be applied.
//! The inner one rejects a single write, and is the response to it.
//!
//! All replicas must apply an entry in the same way during an upgrade. So a newer rule applies only
//! once the range's cluster version, `state.version`, has reached the version that introduced it.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_common::proto::encoded_len;
use holdfast_common::proto::history::Change;
use holdfast_common::proto::kv::{
    self, Condition, IdempotencyKey, Mutation, Operand, WriteOutcome,
};
use holdfast_common::proto::txn::TxnStep;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Key;
use holdfast_common::types::range::Descriptor;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::ClusterVersion;
use holdfast_raft::types::LogId;

use super::record_buffer::{ChangeOrder, RecordBuffer};
use super::txn_steps::decide;
use super::{ApplyError, ApplyOutput, CommandResult, RowReader, WriteResults};
use crate::fsm::command::{BatchHeader, Write};
use crate::fsm::idempotency::IdempotencyAdmission;
use crate::fsm::sessions::{SessionAdmission, WriteId, without_reads};
use crate::fsm::state::{MergeState, RangeState};
use crate::storage::engine::WriteBatch;
use crate::storage::history::UndoKind;
use crate::storage::record::{Header, StoredRecord};
use crate::storage::{keys, record_index};

/// Size of an entry's rows and responses at which its remaining writes are deferred to a later
/// entry. The entry's own size is no bound, because a small write can read a large value.
pub(super) const MAX_APPLY_BYTES: usize = 8 << 20;

/// Maximum total length of the stored values that a transaction compares in one range, in bytes.
const MAX_COMPARED_BYTES: usize = 64 << 20;

/// Applies the writes of the entry `log_id`.
pub(super) fn apply(
    state: &mut RangeState,
    log_id: LogId,
    header: &BatchHeader,
    writes: &[Write],
    reader: &impl RowReader,
    changes: &mut Option<Vec<Change>>,
) -> Result<ApplyOutput, ApplyError> {
    if let Err(error) = check_header(state, log_id, header) {
        return Ok(CommandResult::Writes(vec![Err(error); writes.len()]).into());
    }

    let index = log_id.index;
    let mut ctx = ApplyContext {
        index,
        now_ms: header.time_ms,
        clock_ms: header.clock_ms,
        revision: header.first_revision,
        rows: RecordBuffer::new(reader, writes.len(), changes),
        released: Vec::new(),
        metadata_rows: WriteBatch::default(),
        descriptor: state.descriptor.clone(),
    };
    state
        .idempotency
        .expire(ctx.clock_ms, &mut ctx.metadata_rows);

    // A write's revision follows from its position, so one that changes nothing leaves a gap.
    let mut results = WriteResults::with_capacity(writes.len());
    let mut read_bytes = 0;
    for write in writes {
        if ctx.rows.bytes() + read_bytes >= MAX_APPLY_BYTES {
            results.resize(writes.len(), Err(kv::Error::Deferred(Vec::new())));
            break;
        }

        let result = ctx.apply_write(state, write)?;
        read_bytes += match &result {
            Ok(outcome) => returned_bytes(outcome),
            // This write may have read a lot before it failed, so defer all that follow.
            Err(kv::Error::ResponseTooLarge) => MAX_APPLY_BYTES,
            Err(_) => 0,
        };
        results.push(result);
        state.last_revision = state.last_revision.max(ctx.revision);
        ctx.revision = ctx.revision.next();
    }
    debug_assert_eq!(results.len(), writes.len());

    // Evict idle sessions after the writes, so that a session that they have just used stays.
    if state.version >= ClusterVersion::V0_5 {
        state.sessions.evict_idle(ctx.now_ms, &mut ctx.released);
    }

    // The outcomes go into the same batch as the records. After a crash, a write is either absent
    // or recognized as a duplicate.
    let mut rows = ctx.rows.into_batch();
    if state.version >= ClusterVersion::V0_5 {
        // Count the keys with a TTL or a lease. A range with too many of them must split.
        let indexed = &mut state.extension.indexed_keys;
        *indexed = indexed.saturating_add_signed(record_index::net_added(&rows));
    }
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

/// Returns the total size of the values or actions in a response.
pub(crate) fn returned_bytes(outcome: &WriteOutcome) -> usize {
    let records = match outcome {
        WriteOutcome::Committed(committed) => committed.reads.as_deref().unwrap_or_default(),
        WriteOutcome::Locked(locked) => &locked.reads,
        WriteOutcome::Decided(Some(remaining)) => return encoded_len(&remaining.actions),
        _ => return 0,
    };
    let records = records.iter().flatten();
    records.map(|record| record.value.len()).sum()
}

/// Checks that the range may apply a batch. A rejected batch must not change any state.
///
/// A batch gets its revisions before it is proposed, and a leader's reads wait only for its own
/// batches. If the term or the bounds have changed since then, another leader may have served these
/// keys at a later revision without the batch. Applying it now would change that snapshot.
fn check_header(state: &RangeState, log_id: LogId, header: &BatchHeader) -> Result<(), kv::Error> {
    if header.term != log_id.leader_id.term {
        return Err(kv::Error::NotReady(
            "the term changed before the write was proposed".to_owned(),
        ));
    }

    // The merge target inherits the source's state as of the freeze. A source replica that has
    // applied more of the log must have the same state, or the target's replicas would diverge.
    if state.merge != MergeState::Normal {
        return Err(kv::Error::NotReady("the range is being merged".to_owned()));
    }

    if header.bounds != state.descriptor.epoch.bounds {
        return Err(stale_epoch(&state.descriptor));
    }
    Ok(())
}

/// Returns the error that makes a router update its route and retry.
pub(super) fn stale_epoch(descriptor: &Descriptor) -> kv::Error {
    let current = vec![descriptor.clone()];
    kv::Error::StaleEpoch { current }
}

/// Working state for applying one entry of writes.
pub(super) struct ApplyContext<'a> {
    index: u64,
    /// The timestamp of all writes in the entry. It decides TTL expiry; a replica's own clock never
    /// does.
    now_ms: u64,
    /// See [`BatchHeader::clock_ms`].
    clock_ms: u64,
    /// The revision of the write being applied.
    pub(super) revision: Revision,
    pub(super) rows: RecordBuffer<'a>,
    /// Log indexes of entries with no live outcomes left, whose outcome rows must be deleted.
    released: Vec<u64>,
    /// Rows of idempotency keys, locks and decisions. A key can be locked and unlocked in one
    /// entry; the last row wins.
    pub(super) metadata_rows: WriteBatch,
    pub(super) descriptor: Arc<Descriptor>,
}

impl ApplyContext<'_> {
    fn apply_write(
        &mut self,
        state: &mut RangeState,
        write: &Write,
    ) -> Result<Result<WriteOutcome, kv::Error>, ApplyError> {
        // A split may have been applied while the write was queued. Its batch was then formed after
        // the split, so the header has the new bounds version and passes `check_header`.
        if !self.descriptor.span.contains(write.key.as_ref()) {
            return Ok(Err(stale_epoch(&self.descriptor)));
        }

        // Look for a duplicate before checking locks and conditions. A retry must get the original
        // outcome, whatever has happened to the key since.
        let write_id = WriteId {
            session: write.session,
            sequence: write.sequence,
            finished_below: write.finished_below,
            known_revision: write.known_revision,
            revision: self.revision,
        };
        match state
            .sessions
            .admit(write_id, self.index, self.now_ms, &mut self.released)
        {
            SessionAdmission::Duplicate(outcome) => return Ok(Ok(outcome)),
            SessionAdmission::Retired => return Ok(Err(kv::Error::SequenceRetired)),
            SessionAdmission::Evicted => return Ok(Err(kv::Error::SessionEvicted(self.revision))),
            SessionAdmission::New => {}
        }

        let result = match &write.idempotency_key {
            None => self.execute(state, write)?,
            Some(idempotency_key) => self.apply_idempotent(state, write, idempotency_key)?,
        };

        // An error means that the write was not applied, so a retry is evaluated again.
        if let Ok(outcome) = &result {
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
        write: &Write,
        idempotency_key: &IdempotencyKey,
    ) -> Result<Result<WriteOutcome, kv::Error>, ApplyError> {
        let key = write.key.as_bytes();
        let fingerprint = write.fingerprint();
        match state.idempotency.admit(
            key,
            idempotency_key,
            fingerprint,
            self.clock_ms,
            &mut self.metadata_rows,
        ) {
            // The request committed under another transaction ID, and this attempt holds locks.
            // Abort it: the router releases the locks and then asks for the outcome.
            IdempotencyAdmission::Duplicate(_)
                if matches!(write.condition, Condition::Prepared(_)) =>
            {
                return Ok(Err(state.transactions.aborted_error()));
            }
            IdempotencyAdmission::Duplicate(outcome) => return Ok(Ok(outcome)),
            IdempotencyAdmission::Reused => {
                return Ok(Err(kv::Error::IdempotencyKeyReused));
            }
            IdempotencyAdmission::Full => {
                return Ok(Err(kv::Error::IdempotencyTableFull));
            }
            // A router sets the window to 0 for a write that exceeds a quota. It may then only get
            // the outcome of an earlier attempt, and must not be applied as new.
            IdempotencyAdmission::New
                if idempotency_key.window_ms == 0 && state.version >= ClusterVersion::V0_4 =>
            {
                return Ok(Err(kv::Error::IdempotencyTableFull));
            }
            IdempotencyAdmission::New => {}
        }

        let result = self.execute(state, write)?;
        if let Ok(outcome) = &result {
            state.idempotency.record(
                key,
                idempotency_key,
                fingerprint,
                self.clock_ms,
                outcome,
                &mut self.metadata_rows,
            );
        }
        Ok(result)
    }

    fn execute(
        &mut self,
        state: &mut RangeState,
        write: &Write,
    ) -> Result<Result<WriteOutcome, kv::Error>, ApplyError> {
        match &write.mutation {
            Mutation::Put { .. } | Mutation::Delete | Mutation::Expire | Mutation::Ingest(_) => {
                self.apply_single_key(state, write)
            }
            Mutation::Txn(txn) => self.apply_txn(state, write, txn),
            Mutation::Step(TxnStep::Lock(lock) | TxnStep::LockToDelete(lock)) => {
                self.lock(state, &write.key, lock)
            }
            Mutation::Step(TxnStep::Finish(finish)) => self.finish(state, finish),
            Mutation::Step(TxnStep::Decide(txn)) => {
                decide(state, &write.key, *txn, self.rows.reader)
            }
            Mutation::Step(TxnStep::Forget(txn)) => {
                state
                    .transactions
                    .remove_decision(&write.key, *txn, &mut self.metadata_rows);
                Ok(Ok(WriteOutcome::WasAbsent))
            }
        }
    }

    /// Applies a put, delete, expiry or ingest of a single key.
    fn apply_single_key(
        &mut self,
        state: &mut RangeState,
        write: &Write,
    ) -> Result<Result<WriteOutcome, kv::Error>, ApplyError> {
        let key = &write.key;
        let current = self.rows.current(key)?;
        let current = current.as_ref();
        let failed = WriteOutcome::ConditionFailed(current.map(|current| current.header.revision));
        let is_overdue = current.is_some_and(|current| current.header.is_expired(self.now_ms));

        // Check the locks here even though the leader has a lock queue. Only the log order decides
        // which of a lock and a write came first.
        if let Some(lock) = state.transactions.lock_on(key.as_ref()) {
            return Ok(Err(lock.conflict_error(key)));
        }

        // The record is past its expiry time. Its deletion is a change that needs its own revision,
        // so the leader first proposes that, and then this write again.
        if is_overdue && write.mutation != Mutation::Expire {
            return Ok(Err(kv::Error::Deferred(vec![key.clone()])));
        }

        if !self.condition_holds(key, &write.condition, current)? {
            return Ok(Ok(failed));
        }
        // The sequencer checked the write's lease when it allocated the revision, and the leader
        // put any refusal into the entry.
        if let Some((lease, refusal)) = write.refused_leases.first_key_value() {
            return Ok(Err(kv::Error::LeaseRefused(*lease, *refusal)));
        }

        // A single write is at position 0 within its revision. An ingest loads a record from a
        // backup, and never replaces an existing one.
        let order @ (revision, _) = (self.revision, 0);
        Ok(Ok(match (&write.mutation, current) {
            (
                Mutation::Put {
                    value,
                    ttl_ms,
                    lease,
                },
                _,
            ) => {
                self.put(state, key, current, order, value, (*ttl_ms, *lease))?;
                if current.is_some() {
                    WriteOutcome::Replaced(revision)
                } else {
                    WriteOutcome::Created(revision)
                }
            }
            // An ingested record keeps the revision from its backup. Reject one that is not in the
            // past, because the key's next change could then get a lower revision than its record.
            (Mutation::Ingest(record), None) if record.revision >= revision => failed,
            (Mutation::Ingest(record), None) => {
                let new = StoredRecord::new(Header::of(record), &record.value, revision);
                add_size(state, key, &new);
                self.rows.replace(key, None, Some(new));
                WriteOutcome::Created(revision)
            }
            (Mutation::Delete, Some(current)) => {
                self.remove(state, key, current, order, UndoKind::Delete)?;
                WriteOutcome::Deleted(revision)
            }
            (Mutation::Expire, Some(current)) if is_overdue => {
                self.remove(state, key, current, order, UndoKind::Expire)?;
                WriteOutcome::Deleted(revision)
            }
            // The record is unchanged.
            _ => WriteOutcome::WasAbsent,
        }))
    }

    /// Evaluates a condition against the `current` record of `key`. Conditions on transaction state
    /// are checked elsewhere and count as true.
    pub(super) fn condition_holds(
        &self,
        key: &Key,
        condition: &Condition,
        current: Option<&StoredRecord>,
    ) -> Result<bool, ApplyError> {
        Ok(match condition {
            Condition::None | Condition::Prepared(_) => true,
            Condition::Absent => current.is_none(),
            Condition::Exists => current.is_some(),
            Condition::Revision(revision) => {
                current.is_some_and(|current| current.header.revision == *revision)
            }
            Condition::Value(value) => self.rows.read(key)?.is_some_and(|it| it.value == *value),
            Condition::Compare(relation, operand) => {
                let record = match operand {
                    Operand::Value(_) => self.rows.read(key)?,
                    _ => current.map(StoredRecord::without_value),
                };
                relation.holds(operand, record.as_ref())
            }
        })
    }

    /// Returns `Deferred` with those of `keys` that are past their expiry time, if any. Returns
    /// `Locked` instead if a lock prevents the deletion of one of them, and `ResponseTooLarge` if
    /// `conditions` compare more than [`MAX_COMPARED_BYTES`] of their values.
    pub(super) fn check_records(
        &self,
        state: &RangeState,
        keys: &BTreeSet<&Key>,
        conditions: &[(Key, Condition)],
    ) -> Result<Result<(), kv::Error>, ApplyError> {
        let mut bytes = 0;
        for (key, condition) in conditions {
            if matches!(
                condition,
                Condition::Value(_) | Condition::Compare(_, Operand::Value(_))
            ) && keys.contains(key)
            {
                bytes += self.rows.current(key)?.map_or(0, |it| it.value_len());
            }
        }
        if bytes > MAX_COMPARED_BYTES {
            return Ok(Err(kv::Error::ResponseTooLarge));
        }

        let mut overdue = Vec::new();
        for &key in keys {
            let current = self.rows.current(key)?;
            if current.is_some_and(|current| current.header.is_expired(self.now_ms)) {
                overdue.push(key.clone());
            }
        }
        if overdue.is_empty() {
            return Ok(Ok(()));
        }
        let unlocked = state.transactions.locks().check_unlocked(&overdue);
        Ok(unlocked.and(Err(kv::Error::Deferred(overdue))))
    }

    pub(super) fn put(
        &mut self,
        state: &mut RangeState,
        key: &Key,
        previous: Option<&StoredRecord>,
        order: ChangeOrder,
        value: &[u8],
        (ttl_ms, lease): (u64, LeaseId),
    ) -> Result<(), ApplyError> {
        let (revision, _) = order;
        let mut header = Header {
            revision,
            create_revision: revision,
            version: 1,
            expires_ms: 0,
            lease,
        };
        if ttl_ms != 0 {
            header.expires_ms = self.now_ms.saturating_add(ttl_ms);
        }

        if let Some(previous) = previous {
            header.create_revision = previous.header.create_revision;
            header.version = previous.header.version.saturating_add(1);
            subtract_size(state, key, previous);
        }

        let new = StoredRecord::new(header, value, revision);
        add_size(state, key, &new);
        self.rows
            .change(key, order, UndoKind::Put, previous, Some(new))
    }

    pub(super) fn remove(
        &mut self,
        state: &mut RangeState,
        key: &Key,
        previous: &StoredRecord,
        order: ChangeOrder,
        kind: UndoKind,
    ) -> Result<(), ApplyError> {
        subtract_size(state, key, previous);
        self.rows.change(key, order, kind, Some(previous), None)
    }
}

/// Adds a record to the range's size and key count.
fn add_size(state: &mut RangeState, key: &Key, record: &StoredRecord) {
    let bytes = record.size(key.as_bytes()) as u64;
    state.size_bytes = state.size_bytes.saturating_add(bytes);
    state.keys = state.keys.saturating_add(1);
}

/// Subtracts a record from the range's size and key count.
fn subtract_size(state: &mut RangeState, key: &Key, record: &StoredRecord) {
    let bytes = record.size(key.as_bytes()) as u64;
    state.size_bytes = state.size_bytes.saturating_sub(bytes);
    state.keys = state.keys.saturating_sub(1);
}
