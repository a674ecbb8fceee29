//! Cross-range transactions in the mock cluster: its stores lock keys, decide outcomes and record
//! pending actions.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_common::proto::history::ChangeKind;
use holdfast_common::proto::kv::{
    self, ActionKind, Condition, Mutation, Txn, WriteOutcome, WriteRequest,
};
use holdfast_common::proto::txn::{
    FinishKeys, LockInfo, LockKeys, LockKeysResponse, SecondaryActions, TxnId, TxnStep,
    TxnTimestamp,
};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;

use super::mock_cluster::{MockState, MockStoreService};
use super::mock_operations::condition_holds;

/// Transaction state of all ranges together.
#[derive(Default)]
pub(super) struct MockTxnState {
    /// Lock holder and anchor, by key.
    pub locks: BTreeMap<Bytes, (TxnId, Key)>,
    /// Pending actions of committed transactions.
    pub pending: BTreeMap<TxnId, SecondaryActions>,
    /// Transactions that started at or before this timestamp can no longer commit.
    pub floor: TxnTimestamp,
    /// Transaction of each granted lock request, in order.
    pub lockers: Vec<TxnId>,
}

impl MockTxnState {
    /// Fails if `key` is locked.
    pub(super) fn check_unlocked(&self, key: &Key) -> Result<(), kv::Error> {
        match self.locks.get(key.as_bytes()) {
            None => Ok(()),
            Some((txn, anchor)) => Err(kv::Error::Locked(Box::new(LockInfo {
                key: key.clone(),
                txn: *txn,
                anchor: anchor.clone(),
                grace_ms: 0,
            }))),
        }
    }

    /// Returns the first lock in `span`.
    pub(super) fn first_lock_in(&self, span: &Span) -> Option<LockInfo> {
        let (key, (txn, anchor)) = self.locks.iter().find(|(key, _)| span.contains(key))?;
        Some(LockInfo {
            key: Key::new(key.clone()).expect("valid key"),
            txn: *txn,
            anchor: anchor.clone(),
            grace_ms: 0,
        })
    }

    /// Fails if the transaction was aborted. Otherwise returns whether the conditions on its locked
    /// keys hold.
    pub(super) fn check_commit(&self, condition: &Condition) -> Result<bool, kv::Error> {
        match condition {
            Condition::Prepared(prepared) if prepared.txn.started_at <= self.floor => {
                Err(kv::Error::TxnAborted { floor: self.floor })
            }
            Condition::Prepared(prepared) => Ok(prepared.conditions_met),
            _ => Ok(true),
        }
    }

    /// Records the pending actions of a committed transaction.
    pub(super) fn record_commit(
        &mut self,
        condition: &Condition,
        txn: &Txn,
        conditions_met: bool,
        revision: Revision,
    ) {
        if let Condition::Prepared(prepared) = condition {
            let pending = txn.secondary_actions(&prepared.first_locked_key, conditions_met);
            if pending.iter().any(|(_, action)| action.kind.is_write()) {
                self.pending.insert(
                    prepared.txn,
                    SecondaryActions {
                        revision,
                        actions: pending,
                    },
                );
            }
        }
    }
}

impl MockStoreService {
    /// Executes a transaction step that has no session.
    pub(super) fn apply_txn_step(
        &self,
        state: &mut MockState,
        request: &WriteRequest,
    ) -> Result<WriteOutcome, kv::Error> {
        let Mutation::Step(step) = &request.mutation else {
            return Err(kv::Error::Invalid("write has no session".to_owned()));
        };
        match step {
            TxnStep::Lock(lock) | TxnStep::LockToDelete(lock) => lock_keys(state, lock),
            TxnStep::Finish(finish) => {
                finish_keys(state, finish);
                Ok(WriteOutcome::WasAbsent)
            }
            TxnStep::Decide(txn) => {
                let transactions = &mut state.transactions;
                let pending = transactions.pending.get(txn).cloned();
                if pending.is_none() {
                    transactions.floor = transactions.floor.max(txn.started_at);
                }
                Ok(WriteOutcome::Decided(pending.map(Box::new)))
            }
            TxnStep::Forget(txn) => {
                state.transactions.pending.remove(txn);
                Ok(WriteOutcome::WasAbsent)
            }
        }
    }
}

fn finish_keys(state: &mut MockState, FinishKeys { txn, span, writes }: &FinishKeys) {
    for (_, action) in &writes.actions {
        let lock = state.transactions.locks.get(action.key.as_bytes());
        match &action.kind {
            _ if lock.is_none_or(|(holder, _)| holder != txn) => continue,
            ActionKind::Put { value, .. } => {
                state.put_at(&action.key, value.clone(), 0, writes.revision)
            }
            _ => state.change_at(&action.key, ChangeKind::Deleted, writes.revision),
        }
        state.applied += 1;
    }
    let locks = &mut state.transactions.locks;
    locks.retain(|key, (holder, _)| holder != txn || !span.contains(key));
}

fn lock_keys(state: &mut MockState, lock: &LockKeys) -> Result<WriteOutcome, kv::Error> {
    for key in lock.keys() {
        state.transactions.check_unlocked(key)?;
    }
    let conditions_met = lock
        .conditions
        .iter()
        .all(|(key, condition)| condition_holds(condition, state.rows.get(key.as_bytes())));
    let read = |key: &Key| state.rows.get(key.as_bytes()).cloned();
    let reads = lock.reads.iter().map(read).collect();
    for key in lock.keys() {
        let holder = (lock.txn, lock.anchor.clone());
        state
            .transactions
            .locks
            .insert(key.as_bytes().clone(), holder);
    }
    state.transactions.lockers.push(lock.txn);
    Ok(WriteOutcome::Locked(Box::new(LockKeysResponse {
        revision: Revision(state.last_revision),
        conditions_met,
        reads,
    })))
}
