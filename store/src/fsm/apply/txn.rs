//! Transactions: conditions, reads and writes at one moment, in one entry.
//!
//! Everything that a transaction writes here has one revision, as if it were one write: a commit timestamp. A key occurs at
//! most once in a branch, so its reads see what was there before it, in whatever order they stand.
//!
//! Of a transaction over several ranges this is the entry that decides. What it does under keys that are locked elsewhere is noted down in
//! the same moment, for whoever finishes it.

use holdfast_common::proto::kv::{self, Act, Committed, Condition, Record, Txn, WriteOutcome};
use holdfast_common::proto::txn::Prepared;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::MAX_TXN_BYTES;

use super::writes::{Current, Entry, holds};
use super::{ApplyError, Reads};
use crate::fsm::command::Write;
use crate::fsm::state::RangeState;

pub(super) type Answer = Result<WriteOutcome, kv::Error>;

impl<'a> Entry<'a> {
    /// Carries out a transaction, or nothing of it.
    pub(super) fn transact(
        &mut self,
        state: &mut RangeState,
        write: &'a Write,
        txn: &'a Txn,
        reads: &impl Reads,
    ) -> Result<Answer, ApplyError> {
        let prepared = match &write.condition {
            Condition::Prepared(prepared) => Some(&**prepared),
            _ => None,
        };
        if let Err(refused) = self.may_transact(state, write, txn, prepared) {
            return Ok(Err(refused));
        }
        let mut held = prepared.is_none_or(|prepared| prepared.held);
        for (key, condition) in txn.conditions.iter().filter(|(key, _)| is_own(write, key)) {
            held &= holds(condition, self.meet(key, reads)?.live.as_ref());
        }
        let found = match self.read_branch(write, txn, held, reads)? {
            Ok(found) => found,
            Err(error) => return Ok(Err(error)),
        };
        let left = prepared.map_or_else(Vec::new, |prepared| txn.left(&prepared.from, held));
        if let Err(full) = state.transactions.room_for_decision(&write.key, &left) {
            return Ok(Err(full));
        }
        // Nothing was changed before this line, and nothing is refused behind it.
        let revision = if txn.own(&write.condition, held).any(|action| action.act.writes()) {
            self.give_revision(state)
        } else {
            state.last_revision
        };
        for action in txn.own(&write.condition, held) {
            match &action.act {
                Act::Put { value, ttl_ms } => {
                    let met = self.meet(&action.key, reads)?;
                    self.put(state, &action.key, &met, revision, value, *ttl_ms);
                }
                Act::Delete => {
                    let met = self.meet(&action.key, reads)?;
                    self.remove(state, &action.key, &met);
                }
                Act::Get => {}
            }
        }
        if let Some(Prepared { txn, .. }) = prepared {
            state
                .transactions
                .decide(&write.key, *txn, held, revision, &left, &mut self.notes);
        }
        Ok(Ok(WriteOutcome::Committed(Box::new(Committed {
            held,
            revision,
            reads: found,
        }))))
    }

    /// Whether its own keys are this range's and free for what it does, and nobody has given it up.
    fn may_transact(
        &self,
        state: &RangeState,
        write: &Write,
        txn: &Txn,
        prepared: Option<&Prepared>,
    ) -> Result<(), kv::Error> {
        let mut own = txn.keys().filter(|key| is_own(write, key));
        if !own.all(|key| self.descriptor.span.contains(key.as_ref())) {
            return Err(kv::Error::CrossRange);
        }
        if let Some(prepared) = prepared {
            state.transactions.admit(prepared.txn)?;
        }
        state.transactions.locks().admit_txn(&write.condition, txn)
    }

    /// The answer to a transaction that was carried out before. What it read is not remembered; it is told again where a
    /// record is as old as the transaction, and so was there when it read.
    pub(super) fn read_again(
        &self,
        write: &Write,
        txn: &Txn,
        committed: Committed,
        reads: &impl Reads,
    ) -> Result<Answer, ApplyError> {
        // What lies under keys of other ranges differs from store to store: a split, or the other ranges of the transaction.
        let mut own = txn.own(&write.condition, committed.held);
        if own.any(|action| !action.act.writes() && !self.descriptor.span.contains(action.key.as_ref())) {
            return Ok(Err(kv::Error::ReadsLost));
        }
        let found = match self.read_branch(write, txn, committed.held, reads)? {
            Ok(found) => found,
            Err(_) => return Ok(Err(kv::Error::ReadsLost)),
        };
        let unchanged = |record: &Option<Record>| {
            record
                .as_ref()
                .is_some_and(|record| record.revision <= committed.revision)
        };
        if !found.iter().all(unchanged) {
            return Ok(Err(kv::Error::ReadsLost));
        }
        Ok(Ok(WriteOutcome::Committed(Box::new(Committed {
            reads: found,
            ..committed
        }))))
    }

    fn read_branch(
        &self,
        write: &Write,
        txn: &Txn,
        held: bool,
        reads: &impl Reads,
    ) -> Result<Result<Vec<Option<Record>>, kv::Error>, ApplyError> {
        let (mut found, mut bytes) = (Vec::new(), 0);
        let own = txn.own(&write.condition, held);
        for action in own.filter(|action| !action.act.writes()) {
            let record = self.meet(&action.key, reads)?.live.map(record);
            bytes += record.as_ref().map_or(0, |record| record.value.len());
            if bytes > MAX_TXN_BYTES {
                return Ok(Err(kv::Error::AnswerTooLarge));
            }
            found.push(record);
        }
        Ok(Ok(found))
    }
}

/// Whether a key of a transaction is this range's to read and write, rather than locked.
fn is_own(write: &Write, key: &Key) -> bool {
    !write.condition.defers(key)
}

pub(super) fn record(current: Current) -> Record {
    Record {
        revision: current.header.revision,
        expires_ms: current.header.expires_ms,
        value: current.value,
    }
}
