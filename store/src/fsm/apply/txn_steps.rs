//! The lock (2PC prepare) and status resolution steps of cross-range transactions
//! (`docs/internals/transactions.md`).
//!
//! A transaction commits in the range of its smallest key, the *anchor*. That range stores a
//! *decision* with the writes that remain to be applied to the locked keys.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_common::proto::kv::{self, WriteOutcome};
use holdfast_common::proto::txn::{LockKeys, LockKeysResponse, SecondaryActions, TxnId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::MAX_TXN_BYTES;
use holdfast_common::types::revision::Revision;

use super::txn::WriteResult;
use super::writes::{ApplyContext, stale_epoch};
use super::{ApplyError, RowReader};
use crate::fsm::state::RangeState;
use crate::fsm::transactions::{Lock, format};
use crate::storage::keys;

impl ApplyContext<'_> {
    /// Takes all requested locks or none, and evaluates the request's conditions and reads.
    ///
    /// `near` is the key to which the request was routed. A full lock table is reported as a
    /// conflict with the first lock at or after that key, so that the router waits for that lock or
    /// resolves it.
    ///
    /// The outer error is a failure to apply the entry. The inner one rejects only this request.
    pub(super) fn lock(
        &mut self,
        state: &mut RangeState,
        near: &Key,
        request: &LockKeys,
    ) -> Result<WriteResult, ApplyError> {
        let keys: BTreeSet<&Key> = request.keys().collect();
        let locks = requested_locks(request, &keys, self.revision);
        if let Err(rejection) = self.check_lock(state, near, request, &locks) {
            return Ok(Err(rejection));
        }

        // Reject the request if a key's expiry is due, or if the conditions compare too many bytes.
        if let Err(rejection) = self.check_records(state, &keys, &request.conditions)? {
            return Ok(Err(rejection));
        }

        // Evaluate in the entry that takes the locks, so that the results stay valid until the
        // commit. The keys are locked even if a condition fails, because the transaction then
        // commits its `else` branch, which relies on the same results.
        let mut conditions_met = true;
        for (key, condition) in &request.conditions {
            conditions_met &=
                self.condition_holds(key, condition, self.rows.current(key)?.as_ref())?;
        }
        let mut records = Vec::with_capacity(request.reads.len());
        let mut bytes = 0;
        for key in &request.reads {
            let record = self.rows.read(key)?;
            bytes += record.as_ref().map_or(0, |record| record.value.len());
            if bytes > MAX_TXN_BYTES {
                return Ok(Err(kv::Error::ResponseTooLarge));
            }
            records.push(record);
        }

        // Lock last, so that a rejected request holds nothing.
        for (key, lock) in locks {
            state.transactions.lock(&key, lock, &mut self.metadata_rows);
        }
        Ok(Ok(WriteOutcome::Locked(Box::new(LockKeysResponse {
            revision: self.revision,
            conditions_met,
            reads: records,
        }))))
    }

    fn check_lock(
        &self,
        state: &RangeState,
        near: &Key,
        request: &LockKeys,
        locks: &[(Key, Lock)],
    ) -> Result<(), kv::Error> {
        let owned = &self.descriptor.span;
        if !request.keys().all(|key| owned.contains(key.as_bytes()))
            || !request.spans.iter().all(|span| owned.covers(span))
        {
            // The router must regroup the keys by range.
            return Err(stale_epoch(&self.descriptor));
        }
        state.transactions.locks().check_lock(request)?;
        state.transactions.check_lock_capacity(near, locks)
    }
}

/// Returns the locks on a request's distinct `keys` and on its spans, each with its first key. A
/// lock blocks reads only if the transaction may write the key. The bounds of spans are copied, so
/// that a lock does not keep the whole log entry in memory.
fn requested_locks(
    request: &LockKeys,
    keys: &BTreeSet<&Key>,
    revision: Revision,
) -> Vec<(Key, Lock)> {
    let written: BTreeSet<&Key> = request.writes.iter().collect();
    let lock = |blocks_reads, span| Lock {
        txn: request.txn,
        anchor: request.anchor.clone(),
        revision,
        blocks_reads,
        grace_ms: request.grace_ms,
        leases: request.leases,
        span,
    };
    let on_keys = keys
        .iter()
        .map(|&key| (key.clone(), lock(written.contains(key), None)));
    let on_spans = request.spans.iter().filter_map(|span| {
        let first = span.first_key()?.copied();
        let span = Span::new(first.clone(), span.end().to_vec()).ok()?;
        Some((first, lock(true, Some(Arc::new(span)))))
    });
    on_keys.chain(on_spans).collect()
}

/// Returns the remaining actions of a committed transaction with this anchor. If there is no commit
/// decision, aborts the transaction so that it can never commit.
pub(super) fn decide(
    state: &mut RangeState,
    anchor: &Key,
    txn: TxnId,
    reader: &dyn RowReader,
) -> Result<WriteResult, ApplyError> {
    if state.transactions.decision(anchor, txn).is_none() {
        state.transactions.abort(txn);
        return Ok(Ok(WriteOutcome::Decided(None)));
    }
    let Some(row) = reader.get(&keys::decision(anchor.as_bytes(), txn))? else {
        // The decision was made in this same entry, whose rows are not readable yet.
        return Ok(Err(kv::Error::NotReady(
            "the transaction is being committed".to_owned(),
        )));
    };
    let (decision, actions) = format::read_decision(row)?;
    Ok(Ok(WriteOutcome::Decided(Some(Box::new(
        SecondaryActions {
            revision: decision.revision,
            actions,
        },
    )))))
}
