//! What a range does for transactions over several ranges beside committing one: it locks their keys, and says what became of them
//! (`docs/internals/transactions.md`).

use std::collections::BTreeSet;

use holdfast_common::proto::kv::{self, WriteOutcome};
use holdfast_common::proto::txn::{Left, LockKeys, LockedKeys, TxnId};
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::MAX_TXN_BYTES;
use holdfast_common::types::range::Descriptor;

use super::txn::{Answer, record};
use super::writes::{Current, Entry, holds};
use super::{ApplyError, Reads};
use crate::fsm::state::RangeState;
use crate::fsm::transactions::{Lock, format};
use crate::storage::keys;

impl Entry<'_> {
    /// Locks all of these keys, or none of them. `near` is where a transaction is looked for that takes the room for them.
    pub(super) fn lock(
        &mut self,
        state: &mut RangeState,
        near: &Key,
        asked: &LockKeys,
        reads: &impl Reads,
    ) -> Result<Answer, ApplyError> {
        let keys: BTreeSet<&Key> = asked.keys().collect();
        if let Err(refused) = self.may_lock(state, near, &asked.anchor, &keys) {
            return Ok(Err(refused));
        }
        // Readers wait for what may change, and for what they would see expire before the transaction is done.
        let mut hidden: BTreeSet<&Key> = asked.writes.iter().collect();
        let mut held = true;
        for (key, condition) in &asked.conditions {
            let live = self.meet(key, reads)?.live;
            held &= holds(condition, live.as_ref());
            if live.is_some_and(expires) {
                hidden.insert(key);
            }
        }
        let (mut found, mut bytes) = (Vec::with_capacity(asked.reads.len()), 0);
        for key in &asked.reads {
            let record = self.meet(key, reads)?.live.map(record);
            bytes += record.as_ref().map_or(0, |record| record.value.len());
            if bytes > MAX_TXN_BYTES {
                return Ok(Err(kv::Error::AnswerTooLarge));
            }
            if record.as_ref().is_some_and(|record| record.expires_ms != 0) {
                hidden.insert(key);
            }
            found.push(record);
        }
        let anchor = asked.anchor.copied();
        for key in keys {
            let lock = Lock {
                txn: asked.txn,
                anchor: anchor.clone(),
                hides: hidden.contains(key),
            };
            state.transactions.lock(key, lock, &mut self.notes);
        }
        Ok(Ok(WriteOutcome::Locked(Box::new(LockedKeys {
            held,
            reads: found,
        }))))
    }

    fn may_lock(
        &self,
        state: &RangeState,
        near: &Key,
        anchor: &Key,
        keys: &BTreeSet<&Key>,
    ) -> Result<(), kv::Error> {
        if !keys
            .iter()
            .all(|key| self.descriptor.span.contains(key.as_bytes()))
        {
            // Who asks sorts the keys by ranges anew.
            return Err(kv::Error::StaleEpoch {
                current: vec![Descriptor::clone(&self.descriptor)],
            });
        }
        let keys = || keys.iter().copied();
        state.transactions.locks().admit_all(keys())?;
        state.transactions.room_for_locks(near, anchor, keys())
    }
}

fn expires(current: Current) -> bool {
    current.header.expires_ms != 0
}

/// What is left to do of a transaction with this anchor. If it has not committed, it never will.
pub(super) fn decide(
    state: &mut RangeState,
    anchor: &Key,
    txn: TxnId,
    reads: &impl Reads,
) -> Result<Answer, ApplyError> {
    if state.transactions.decided(anchor, txn).is_none() {
        state.transactions.give_up(txn);
        return Ok(Ok(WriteOutcome::Decided(None)));
    }
    let Some(row) = reads.get(&keys::decision(anchor.as_bytes(), txn))? else {
        // It was decided by this very entry, whose rows nobody sees yet.
        return Ok(Err(kv::Error::NotReady(
            "the transaction is being decided".to_owned(),
        )));
    };
    let (_, actions) = format::read_decision(row)?;
    Ok(Ok(WriteOutcome::Decided(Some(Box::new(Left { actions })))))
}
