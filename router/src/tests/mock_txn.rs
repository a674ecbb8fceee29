//! What the cluster in memory does of transactions over several ranges: its stores lock keys, decide, and remember what is left to do.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_common::proto::kv::{self, Action, Condition, Mutation, Txn, WriteOutcome, WriteRequest};
use holdfast_common::proto::txn::{Holder, Left, LockKeys, LockedKeys, TxnId, TxnStep};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;

use super::mock_cluster::{State, Stored};
use super::mock_operations::holds;

/// What all ranges know together.
#[derive(Default)]
pub(super) struct Transactions {
    /// By key: who holds it, and the anchor.
    pub locks: BTreeMap<Bytes, (TxnId, Key)>,
    /// What is left to do of those that have committed.
    pub left: BTreeMap<TxnId, Vec<Action>>,
    /// Those that began by then can't commit any more.
    pub floor: Revision,
    /// By whom keys were locked, in order.
    pub lockers: Vec<TxnId>,
}

impl Transactions {
    /// Refuses what meets a lock.
    pub(super) fn meet(&self, key: &Key) -> Result<(), kv::Error> {
        match self.locks.get(key.as_bytes()) {
            None => Ok(()),
            Some((txn, anchor)) => Err(kv::Error::Locked(Box::new(Holder {
                key: key.clone(),
                txn: *txn,
                anchor: anchor.clone(),
            }))),
        }
    }

    /// The first lock in a span.
    pub(super) fn first_in(&self, span: &Span) -> Option<Holder> {
        let (key, (txn, anchor)) = self.locks.iter().find(|(key, _)| span.contains(key))?;
        Some(Holder {
            key: Key::new(key.clone()).expect("a key"),
            txn: *txn,
            anchor: anchor.clone(),
        })
    }

    /// Whether a write under this condition may go on. If it needs a lock, it takes it away.
    pub(super) fn unlock(&mut self, key: &Key, condition: &Condition) -> Result<bool, kv::Error> {
        let Condition::Locked(txn) = condition else {
            return self.meet(key).map(|()| true);
        };
        let holder = self.locks.get(key.as_bytes());
        let is_held = holder.is_some_and(|(holder, _)| holder == txn);
        if is_held {
            self.locks.remove(key.as_bytes());
        }
        Ok(is_held)
    }

    /// Whether the conditions on locked keys hold, of a transaction that may commit.
    pub(super) fn admit(&self, condition: &Condition) -> Result<bool, kv::Error> {
        match condition {
            Condition::Prepared(prepared) if prepared.txn.begun <= self.floor => {
                Err(kv::Error::GivenUp { floor: self.floor })
            }
            Condition::Prepared(prepared) => Ok(prepared.held),
            _ => Ok(true),
        }
    }

    /// Remembers what a transaction leaves to do.
    pub(super) fn decide(&mut self, condition: &Condition, txn: &Txn, held: bool) {
        if let Condition::Prepared(prepared) = condition {
            let left = txn.left(&prepared.from, held);
            if left.iter().any(|action| action.act.writes()) {
                self.left.insert(prepared.txn, left);
            }
        }
    }
}

impl Stored {
    /// Does what has no name.
    pub(super) fn step(&self, state: &mut State, request: &WriteRequest) -> Result<WriteOutcome, kv::Error> {
        let Mutation::Step(step) = &request.mutation else {
            return Err(kv::Error::Invalid("a write without a name".to_owned()));
        };
        match step {
            TxnStep::Lock(lock) => lock_keys(state, lock),
            TxnStep::Keep => Err(kv::Error::Invalid(
                "a lock goes by a write with a name".to_owned(),
            )),
            TxnStep::Decide(txn) => {
                let transactions = &mut state.transactions;
                let left = transactions.left.get(txn).cloned();
                if left.is_none() {
                    transactions.floor = transactions.floor.max(txn.begun);
                }
                Ok(WriteOutcome::Decided(
                    left.map(|actions| Box::new(Left { actions })),
                ))
            }
            TxnStep::Forget(txn) => {
                state.transactions.left.remove(txn);
                Ok(WriteOutcome::WasAbsent)
            }
        }
    }
}

fn lock_keys(state: &mut State, lock: &LockKeys) -> Result<WriteOutcome, kv::Error> {
    for key in lock.keys() {
        state.transactions.meet(key)?;
    }
    let held = lock
        .conditions
        .iter()
        .all(|(key, condition)| holds(condition, state.rows.get(key.as_bytes())));
    let read = |key: &Key| state.rows.get(key.as_bytes()).cloned();
    let reads = lock.reads.iter().map(read).collect();
    for key in lock.keys() {
        let holder = (lock.txn, lock.anchor.clone());
        state.transactions.locks.insert(key.as_bytes().clone(), holder);
    }
    state.transactions.lockers.push(lock.txn);
    Ok(WriteOutcome::Locked(Box::new(LockedKeys { held, reads })))
}
