//! Mock store operations beyond plain writes: idempotency keys, and single-range transactions.

use holdfast_common::proto::history::ChangeKind;
use holdfast_common::proto::kv::{
    self, ActionKind, CommittedTxn, Condition, IdempotentWriteRequest, Mutation, Record, Txn,
    WriteOutcome, WriteRequest,
};

use super::mock_cluster::{MockState, MockStoreService};

/// Condition and mutation of a write, compared to detect reuse of an idempotency key.
pub(super) type WriteFingerprint = (Condition, Mutation);

pub(super) fn condition_holds(condition: &Condition, existing: Option<&Record>) -> bool {
    match condition {
        Condition::None | Condition::Prepared(_) => true,
        Condition::Compare(relation, operand) => relation.holds(operand, existing),
        Condition::Absent => existing.is_none(),
        Condition::Exists => existing.is_some(),
        Condition::Revision(expected) => {
            existing.is_some_and(|record| record.revision == *expected)
        }
        Condition::Value(expected) => existing.is_some_and(|record| record.value == *expected),
    }
}

/// Returns the response to a duplicate of a write. Ranges do not store the reads of transactions.
pub(super) fn duplicate_of(outcome: &WriteOutcome) -> WriteOutcome {
    let mut outcome = outcome.clone();
    if let WriteOutcome::Committed(committed) = &mut outcome {
        committed.reads = None;
    }
    outcome
}

impl MockStoreService {
    pub(super) fn write_idempotent(
        &self,
        state: &mut MockState,
        request: IdempotentWriteRequest,
    ) -> Result<WriteOutcome, kv::Error> {
        let IdempotentWriteRequest {
            write,
            idempotency_key,
        } = request;
        let scoped_key = (write.key.as_bytes().clone(), idempotency_key.bytes);
        let fingerprint = (write.condition.clone(), write.mutation.clone());
        match state.idempotency_keys.get(&scoped_key) {
            Some((recorded, outcome)) if *recorded == fingerprint => return Ok(outcome.clone()),
            Some(_) => return Err(kv::Error::IdempotencyKeyReused),
            None => {}
        }
        let outcome = self.write(state, write)?;
        let cached = duplicate_of(&outcome);
        state
            .idempotency_keys
            .insert(scoped_key, (fingerprint, cached));
        Ok(outcome)
    }

    pub(super) fn transact(
        &self,
        state: &mut MockState,
        request: &WriteRequest,
        txn: &Txn,
    ) -> Result<WriteOutcome, kv::Error> {
        let range = state
            .ranges
            .iter()
            .find(|range| range.descriptor.id == request.target.range);
        let span = range
            .expect("the target range was validated")
            .descriptor
            .span
            .clone();
        if !txn.keys().all(|key| span.contains(key.as_ref())) {
            return Err(kv::Error::CrossRange);
        }
        let mut conditions = txn.conditions.iter();
        let succeeded = conditions
            .all(|(key, condition)| condition_holds(condition, state.rows.get(key.as_bytes())));
        let revision = state.allocate();
        let branch = txn.branch(succeeded);
        let reads = branch
            .iter()
            .filter(|action| action.kind == ActionKind::Get)
            .map(|action| state.rows.get(action.key.as_bytes()).cloned())
            .collect();
        for action in branch {
            match &action.kind {
                ActionKind::Put { value, .. } => {
                    state.put_at(&action.key, value.clone(), 0, revision)
                }
                ActionKind::Delete | ActionKind::Expire => {
                    state.change_at(&action.key, ChangeKind::Deleted, revision)
                }
                ActionKind::Get | ActionKind::DeleteSpan { .. } => {}
            }
        }
        state.applied += 1;
        Ok(WriteOutcome::Committed(Box::new(CommittedTxn {
            conditions_met: succeeded,
            revision,
            reads: Some(reads),
            finished: None,
        })))
    }
}
