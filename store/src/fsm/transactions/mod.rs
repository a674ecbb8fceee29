//! Transactions whose keys lie in several ranges (`docs/internals/transactions.md`): which keys of this one are locked, what was decided here and
//! is not done, and which transactions are never to commit here.
//!
//! Locks and decisions have a row each, in the order of user keys ([`keys::lock`], [`keys::decision`]), so a split or a merge moves none.
//! The third is one number, in the range's row: its *floor*. No transaction that began by then commits here any more, so that nothing need
//! be remembered of those that were given up, nor of those that have committed and whose session was forgotten ([`Mark`]). Every decision
//! derives from entries alone; what is rebuilt from the rows equals what was in memory.
//!
//! Bounds, for each range: [`MAX_LOCK_BYTES`], [`MAX_DECISION_BYTES`] and [`MAX_ANCHOR_BYTES`]. Whoever finds no room is told of one of the
//! transactions that take it, as if he had met its lock: so routers clear up what was abandoned.

pub(crate) mod format;
mod lock_table;

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_common::proto::kv::{self, Action};
use holdfast_common::proto::txn::{Holder, TxnId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;
pub use lock_table::{Lock, Locks};

use crate::storage::corruption::Damage;
use crate::storage::engine::Batch;
use crate::storage::keys;

/// Most bytes that a range's locks take in memory, about. The locks of one request fit always where there are no others.
pub const MAX_LOCK_BYTES: usize = 4 << 20;
/// Most bytes of what a range's decisions have left to do, on disk. One fits always.
pub const MAX_DECISION_BYTES: usize = 64 << 20;
/// Most bytes that a range's decisions take in memory, about.
pub const MAX_ANCHOR_BYTES: usize = 4 << 20;

/// What a lock takes beside its key and its anchor, and a decision beside its anchor.
const OVERHEAD_BYTES: usize = 100;

/// Before every other transaction.
const FIRST: TxnId = TxnId {
    begun: Revision::ZERO,
    router: 0,
};

/// See the module.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Transactions {
    locks: Locks,
    /// By anchor.
    decisions: BTreeMap<(Key, TxnId), Decision>,
    mark: Mark,
    sizes: Sizes,
}

/// What a range's row says of its transactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// No transaction that began by then commits any more.
    pub floor: Revision,
    /// When the latest one began that has committed. Once a session is forgotten, the floor is raised to it: nothing else tells a copy of a
    /// commit of that session, which may come late, from a new one.
    pub committed: Revision,
}

/// What there is of both, bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Sizes {
    locks: usize,
    /// Of decisions, in memory.
    anchors: usize,
    /// Of decisions, on disk.
    left: usize,
}

/// A transaction that has committed here, and has keys elsewhere that are not finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decision {
    /// Whether its conditions held.
    pub held: bool,
    /// Of what it wrote here.
    pub revision: Revision,
    /// Of its row's value.
    pub bytes: usize,
}

fn lock_cost(key: &Key, anchor: &Key) -> usize {
    key.as_bytes().len() + anchor.as_bytes().len() + OVERHEAD_BYTES
}

fn decision_cost(anchor: &Key) -> usize {
    anchor.as_bytes().len() + OVERHEAD_BYTES
}

impl Transactions {
    /// Those of a range that begins: none yet, and none that began by `floor` will commit there.
    pub fn given_up_until(floor: Revision) -> Self {
        let committed = Revision::ZERO;
        Self {
            mark: Mark { floor, committed },
            ..Self::default()
        }
    }

    /// The lock on a key, if there is one.
    pub fn on(&self, key: &[u8]) -> Option<&Lock> {
        self.locks.on(key)
    }

    /// All locks.
    pub fn locks(&self) -> &Locks {
        &self.locks
    }

    /// Whether a transaction may commit.
    ///
    /// # Errors
    /// It was given up.
    pub fn admit(&self, txn: TxnId) -> Result<(), kv::Error> {
        if txn.begun > self.mark.floor {
            Ok(())
        } else {
            Err(self.given_up())
        }
    }

    /// What the router of a transaction is told that has to begin anew.
    pub fn given_up(&self) -> kv::Error {
        let floor = self.mark.floor;
        kv::Error::GivenUp { floor }
    }

    /// Whether these keys may be locked for a transaction with this anchor.
    ///
    /// # Errors
    /// Too much is locked: as if the first lock at or behind `near` had been met.
    pub fn room_for_locks<'a>(
        &self,
        near: &Key,
        anchor: &Key,
        keys: impl IntoIterator<Item = &'a Key>,
    ) -> Result<(), kv::Error> {
        let costs = keys.into_iter().map(|key| lock_cost(key, anchor));
        if self.sizes.locks + costs.sum::<usize>() <= MAX_LOCK_BYTES {
            return Ok(());
        }
        match self.locks.near(near) {
            Some((key, lock)) => Err(lock.met(key)),
            None => Ok(()),
        }
    }

    /// Whether it can be remembered what a transaction has left to do.
    ///
    /// # Errors
    /// Too much is remembered: as if the first anchor at or behind this one had been met, and were locked.
    pub fn room_for_decision(&self, anchor: &Key, left: &[Action]) -> Result<(), kv::Error> {
        let fits = || {
            self.sizes.left + format::decision_len(left) <= MAX_DECISION_BYTES
                && self.sizes.anchors + decision_cost(anchor) <= MAX_ANCHOR_BYTES
        };
        if !writes(left) || fits() {
            return Ok(());
        }
        let mut behind = self.decisions.range((anchor.clone(), FIRST)..);
        match behind.next().or_else(|| self.decisions.first_key_value()) {
            Some(((anchor, txn), _)) => Err(kv::Error::Locked(Box::new(Holder {
                key: anchor.clone(),
                txn: *txn,
                anchor: anchor.clone(),
            }))),
            None => Ok(()),
        }
    }

    /// Locks a key that is not locked.
    pub fn lock(&mut self, key: &Key, lock: Lock, rows: &mut Batch) {
        // If there was a lock on this key before, its row was deleted.
        rows.put_first(keys::lock(key.as_bytes()), format::encode_lock(&lock));
        self.sizes.locks += lock_cost(key, &lock.anchor);
        self.locks.insert(key.copied(), lock);
    }

    /// Unlocks a key, if it is locked.
    pub fn unlock(&mut self, key: &Key, rows: &mut Batch) {
        if let Some(lock) = self.locks.remove(key) {
            self.sizes.locks -= lock_cost(key, &lock.anchor);
            rows.delete(keys::lock(key.as_bytes()));
        }
    }

    /// What was decided of a transaction that is not done.
    pub fn decided(&self, anchor: &Key, txn: TxnId) -> Option<Decision> {
        self.decisions.get(&(anchor.clone(), txn)).copied()
    }

    /// Takes note of a transaction that commits, and remembers it if something is left to be written.
    pub fn decide(
        &mut self,
        anchor: &Key,
        txn: TxnId,
        held: bool,
        revision: Revision,
        left: &[Action],
        rows: &mut Batch,
    ) {
        self.mark.committed = self.mark.committed.max(txn.begun);
        if !writes(left) {
            return;
        }
        let row = format::encode_decision(held, revision, left);
        let bytes = row.len();
        // What has a row is not decided again.
        rows.put_first(keys::decision(anchor.as_bytes(), txn), row);
        self.sizes.left += bytes;
        self.sizes.anchors += decision_cost(anchor);
        let decision = Decision {
            held,
            revision,
            bytes,
        };
        self.decisions.insert((anchor.copied(), txn), decision);
    }

    /// Sees to it that a transaction never commits here.
    pub fn give_up(&mut self, txn: TxnId) {
        self.mark.floor = self.mark.floor.max(txn.begun);
    }

    /// A session was forgotten. A copy of a commit that it has sent would pass for a new one, so none commits any more that began as early.
    pub fn give_up_committed(&mut self) {
        self.mark.floor = self.mark.floor.max(self.mark.committed);
    }

    /// Every key of a transaction was finished.
    pub fn forget(&mut self, anchor: &Key, txn: TxnId, rows: &mut Batch) {
        if let Some(decision) = self.decisions.remove(&(anchor.clone(), txn)) {
            self.sizes.left -= decision.bytes;
            self.sizes.anchors -= decision_cost(anchor);
            rows.delete(keys::decision(anchor.as_bytes(), txn));
        }
    }

    /// Takes out what belongs to the right part of a split. Whom the range has given up, both parts have.
    #[must_use]
    pub fn split_off(&mut self, at: &Key) -> Self {
        let mut right = Self {
            locks: self.locks.split_off(at),
            decisions: self.decisions.split_off(&(at.clone(), FIRST)),
            mark: self.mark,
            sizes: Sizes::default(),
        };
        right.sizes = right.count();
        self.sizes = self.count();
        right
    }

    /// Takes over what a range knows that this one merges with. It may be more than the bounds allow: then there is no room for a while.
    pub fn absorb(&mut self, other: Self) {
        self.locks.absorb(&other.locks);
        self.decisions.extend(other.decisions);
        self.mark = Mark {
            floor: self.mark.floor.max(other.mark.floor),
            committed: self.mark.committed.max(other.mark.committed),
        };
        self.sizes = self.count();
    }

    /// The part of the transaction state that is stored in the range row.
    pub fn mark(&self) -> Mark {
        self.mark
    }

    /// Rebuilds the state from its rows and the mark in the range's. A row at a time: they are up to [`MAX_DECISION_BYTES`] together, of which
    /// little is kept, and a start rebuilds many ranges at once.
    ///
    /// # Errors
    /// A row can't be read, or does not decode.
    pub fn rebuild<E: From<Damage>>(
        mark: Mark,
        locks: impl IntoIterator<Item = Result<(Bytes, Bytes), E>>,
        decisions: impl IntoIterator<Item = Result<(Bytes, Bytes), E>>,
    ) -> Result<Self, E> {
        let mut transactions = Self {
            mark,
            ..Self::default()
        };
        for stored in locks {
            let (key, row) = stored?;
            let key = keys::locked_key(&key).and_then(|key| Key::new(key).ok());
            let key = key.ok_or_else(|| Damage::new(format::LOCK, "not its key"))?;
            let lock = format::read_lock(row)?;
            let anchor = lock.anchor.copied();
            transactions.locks.insert(key.copied(), Lock { anchor, ..lock });
        }
        for stored in decisions {
            let (key, row) = stored?;
            let named = keys::decision_of_row(&key);
            let named = named.and_then(|(anchor, txn)| Some((Key::new(anchor).ok()?, txn)));
            let named = named.ok_or_else(|| Damage::new(format::DECISION, "not its key"))?;
            let (decision, _) = format::read_decision(row)?;
            transactions.decisions.insert(named, decision);
        }
        transactions.sizes = transactions.count();
        Ok(transactions)
    }

    /// What holds of every range with this span.
    pub fn validate(&self, span: &Span) -> Result<(), String> {
        let locked = self.locks.iter().map(|(key, _)| key);
        let mut keys = locked.chain(self.decisions.keys().map(|(anchor, _)| anchor));
        if let Some(key) = keys.find(|key| !span.contains(key.as_bytes())) {
            return Err(format!("a lock or a decision outside the range: {key:?}"));
        }
        if self.sizes != self.count() {
            return Err("locks and decisions are miscounted".into());
        }
        Ok(())
    }

    fn count(&self) -> Sizes {
        Sizes {
            locks: self
                .locks
                .iter()
                .map(|(key, lock)| lock_cost(key, &lock.anchor))
                .sum(),
            anchors: self
                .decisions
                .keys()
                .map(|(anchor, _)| decision_cost(anchor))
                .sum(),
            left: self.decisions.values().map(|decision| decision.bytes).sum(),
        }
    }
}

fn writes(left: &[Action]) -> bool {
    left.iter().any(|action| action.act.writes())
}

#[cfg(test)]
mod tests;
