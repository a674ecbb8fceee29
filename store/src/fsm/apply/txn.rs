//! Applies transactions: conditions, reads and writes, evaluated atomically in one entry.
//!
//! A transaction has one revision for its reads and writes in all ranges. A key occurs at most once
//! per branch, so reads see the state before the transaction, regardless of their order.
//!
//! A transaction over several ranges has first locked its keys in the other ranges, the
//! *secondaries*, and this entry is its commit point (`docs/internals/transactions.md`). The keys
//! without a lock are *local*: this entry evaluates and writes them. If some locked keys are in
//! this range, it also *finishes* (writes and unlocks) as many as fit. The remaining actions are
//! stored in the same batch as a *decision*, so that any router can finish the transaction.

use holdfast_common::proto::kv::{
    self, Action, ActionKind, CommittedTxn, Condition, Record, Txn, WriteOutcome,
};
use holdfast_common::proto::lease::LeaseRefusal;
use holdfast_common::proto::txn::PreparedTxn;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::MAX_TXN_BYTES;

use super::ApplyError;
use super::record_buffer::ChangeOrder;
use super::writes::ApplyContext;
use crate::fsm::command::Write;
use crate::fsm::state::RangeState;
use crate::storage::history::UndoKind;
use crate::storage::record::StoredRecord;

pub(super) type WriteResult = Result<WriteOutcome, kv::Error>;

impl ApplyContext<'_> {
    /// Applies a transaction atomically.
    pub(super) fn apply_txn(
        &mut self,
        state: &mut RangeState,
        write: &Write,
        txn: &Txn,
    ) -> Result<WriteResult, ApplyError> {
        let prepared = match &write.condition {
            Condition::Prepared(prepared) => Some(&**prepared),
            _ => None,
        };
        if let Err(rejection) = self.check_txn(state, write, txn, prepared) {
            return Ok(Err(rejection));
        }
        // Reject the write if a local key is past its TTL and must be deleted first, or if the
        // conditions compare too many bytes.
        let local = txn.keys().filter(|key| is_local(write, key)).collect();
        if let Err(rejection) = self.check_records(state, &local, &txn.conditions)? {
            return Ok(Err(rejection));
        }

        // The conditions on secondary keys were evaluated when those keys were locked, and the
        // locks have kept the result valid.
        let mut conditions_met = prepared.is_none_or(|prepared| prepared.conditions_met);
        for (key, condition) in txn
            .conditions
            .iter()
            .filter(|(key, _)| is_local(write, key))
        {
            conditions_met &=
                self.condition_holds(key, condition, self.rows.current(key)?.as_ref())?;
        }
        let records = match self.read_branch(write, txn, conditions_met)? {
            Ok(records) => records,
            Err(error) => return Ok(Err(error)),
        };

        if let Err(refusal) = check_leases(state, write, txn.branch(conditions_met)) {
            return Ok(Err(refusal));
        }

        // Divide the actions on the locked keys. Those that this entry can finish form the `chunk`,
        // and the `remaining` ones go into the decision.
        let locked = prepared.map_or_else(Vec::new, |prepared| {
            txn.secondary_actions(&prepared.first_locked_key, conditions_met)
        });
        let mut chunk = None;
        if let Some(prepared) = prepared
            && let Some(span) = self
                .descriptor
                .span
                .starting_at(prepared.first_locked_key.as_bytes())
        {
            chunk = self.read_chunk(state, prepared.txn, &span, &locked)?;
        }
        let remaining = &locked[chunk.as_ref().map_or(0, |chunk| chunk.len)..];
        if let Err(error) = state
            .transactions
            .check_decision_capacity(&write.key, remaining)
        {
            return Ok(Err(error));
        }

        // Nothing is modified above this line, and nothing is rejected below it.
        let revision = self.revision;
        for (position, action) in (0..).zip(txn.branch(conditions_met)) {
            if action.kind.is_write() && is_local(write, &action.key) {
                let previous = self.rows.current(&action.key)?;
                self.apply_action(state, action, previous.as_ref(), (revision, position))?;
            }
        }
        let finished = chunk
            .map(|chunk| self.apply_chunk(state, chunk, revision))
            .transpose()?;

        // The decision is in the same batch as the writes, so a router that resolves a lock gets an
        // answer that agrees with them.
        if let Some(PreparedTxn { txn, .. }) = prepared {
            state.transactions.record_commit(
                &write.key,
                *txn,
                conditions_met,
                revision,
                remaining,
                &mut self.metadata_rows,
            );
        }

        Ok(Ok(WriteOutcome::Committed(Box::new(CommittedTxn {
            conditions_met,
            revision,
            reads: Some(records),
            finished,
        }))))
    }

    /// Applies the write of one key, whose current record is `previous`.
    pub(super) fn apply_action(
        &mut self,
        state: &mut RangeState,
        Action { key, kind }: &Action,
        previous: Option<&StoredRecord>,
        order: ChangeOrder,
    ) -> Result<(), ApplyError> {
        match (kind, previous) {
            (
                ActionKind::Put {
                    value,
                    ttl_ms,
                    lease,
                },
                _,
            ) => self.put(state, key, previous, order, value, (*ttl_ms, *lease)),
            (ActionKind::Delete, Some(previous)) => {
                self.remove(state, key, previous, order, UndoKind::Delete)
            }
            (ActionKind::Expire, Some(previous)) => {
                self.remove(state, key, previous, order, UndoKind::Expire)
            }
            (ActionKind::Get | ActionKind::DeleteSpan { .. }, _) | (_, None) => Ok(()),
        }
    }

    /// Checks that the transaction's local keys are in this range and have no conflicting locks,
    /// and that it has not been aborted.
    fn check_txn(
        &self,
        state: &RangeState,
        write: &Write,
        txn: &Txn,
        prepared: Option<&PreparedTxn>,
    ) -> Result<(), kv::Error> {
        // A split may have moved some keys since the router grouped them.
        let mut local = txn.keys().filter(|key| is_local(write, key));
        if !local.all(|key| self.descriptor.span.contains(key.as_ref())) {
            return Err(kv::Error::CrossRange);
        }

        // Another router may have aborted the transaction and released its locks.
        if let Some(prepared) = prepared {
            state.transactions.check_not_aborted(prepared.txn)?;

            // The session table stops a router's duplicates. A second decision would overwrite the
            // first, so do not rely on the sender for that.
            if state
                .transactions
                .decision(&write.key, prepared.txn)
                .is_some()
            {
                return Err(kv::Error::OutcomeUnknown);
            }
        }
        state.transactions.locks().check_txn(&write.condition, txn)
    }

    fn read_branch(
        &self,
        write: &Write,
        txn: &Txn,
        conditions_met: bool,
    ) -> Result<Result<Vec<Option<Record>>, kv::Error>, ApplyError> {
        let mut records = Vec::new();
        let mut bytes = 0;
        let local = txn.local_actions(&write.condition, conditions_met);
        for action in local.filter(|action| !action.kind.is_write()) {
            let record = self.rows.read(&action.key)?;
            bytes += record.as_ref().map_or(0, |record| record.value.len());
            if bytes > MAX_TXN_BYTES {
                return Ok(Err(kv::Error::ResponseTooLarge));
            }
            records.push(record);
        }
        Ok(Ok(records))
    }
}

/// Checks the leases of the selected branch's puts, including the puts in other ranges. The entry
/// lists the leases that the sequencer has refused.
fn check_leases(state: &RangeState, write: &Write, branch: &[Action]) -> Result<(), kv::Error> {
    let mut leases = branch.iter().map(|action| action.kind.lease());
    match leases.find_map(|lease| write.refused_leases.get_key_value(&lease)) {
        None => Ok(()),
        // The lease has ended, and a router is deleting its keys. That may change which branch this
        // transaction takes, so it must wait. But the deletion may itself be waiting for this
        // transaction's locks. So abort it: its router releases the locks and starts over.
        Some((_, LeaseRefusal::Ended)) if write.condition != Condition::None => {
            Err(state.transactions.aborted_error())
        }
        Some((lease, refusal)) => Err(kv::Error::LeaseRefused(*lease, *refusal)),
    }
}

/// Returns true if the transaction has no lock on `key`, so that this entry evaluates it.
fn is_local(write: &Write, key: &Key) -> bool {
    !write.condition.is_secondary(key)
}
