//! Transactions whose keys lie in several ranges (`docs/internals/transactions.md`): what each range is asked for.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::kv::{Act, Action, Condition, Record, Txn};
use crate::types::key::Key;
use crate::types::revision::Revision;

/// Names one attempt to carry a transaction out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TxnId {
    /// When it began, by its router; larger than of every attempt before it there.
    pub begun: Revision,
    /// The router's process, by a number that it drew at random.
    pub router: u64,
}

/// Of a transaction that is about to commit: what is known of its keys in other ranges.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepared {
    /// The transaction.
    pub txn: TxnId,
    /// The smallest of its keys that are locked. All behind it are, too, and none before it.
    pub from: Key,
    /// Whether the conditions on locked keys hold.
    pub held: bool,
}

/// A step of a transaction that is no write by itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnStep {
    /// Locks keys of one range, or none of them; the write's key is one of them.
    Lock(Box<LockKeys>),
    /// Leaves the record as it is. Under [`Condition::Locked`], which unlocks it.
    Keep,
    /// Asks the range of the anchor, the write's key, what became of a transaction. If it has not committed, it never will.
    Decide(TxnId),
    /// Every key of the transaction was finished: its anchor, the write's key, need not remember it.
    Forget(TxnId),
}

/// See [`TxnStep::Lock`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockKeys {
    /// The transaction.
    pub txn: TxnId,
    /// Its smallest key: the range that has it decides.
    pub anchor: Key,
    /// What has to hold.
    pub conditions: Vec<(Key, Condition)>,
    /// What either branch reads, each key once.
    pub reads: Vec<Key>,
    /// What either branch may change, each key once.
    pub writes: Vec<Key>,
}

impl LockKeys {
    /// Every key, as often as it is named.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let conditions = self.conditions.iter().map(|(key, _)| key);
        conditions.chain(&self.reads).chain(&self.writes)
    }
}

/// The answer to [`TxnStep::Lock`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockedKeys {
    /// Whether every condition holds.
    pub held: bool,
    /// What was found under [`LockKeys::reads`], in their order.
    pub reads: Vec<Option<Record>>,
}

/// What a transaction that has committed has left to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Left {
    /// One action for each key that it has locked: see [`Txn::left`].
    pub actions: Vec<Action>,
}

/// Who holds a key that somebody asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The key.
    pub key: Key,
    /// The transaction.
    pub txn: TxnId,
    /// Its anchor.
    pub anchor: Key,
}

impl Condition {
    /// Whether a transaction under this condition leaves a key to writes that follow it, because it is locked.
    pub fn defers(&self, key: &Key) -> bool {
        matches!(self, Self::Prepared(prepared) if *key >= prepared.from)
    }
}

impl Txn {
    /// What a branch does with the keys that are not [deferred](Condition::defers).
    pub fn own<'a>(&'a self, condition: &'a Condition, held: bool) -> impl Iterator<Item = &'a Action> {
        let branch = self.branch(held).iter();
        branch.filter(move |action| !condition.defers(&action.key))
    }

    /// What is left to do with the keys from `from` on once a branch is taken: one action each, in their order. Those that the branch does
    /// not write are let go: [`Act::Get`].
    pub fn left(&self, from: &Key, held: bool) -> Vec<Action> {
        let locked = self.keys().filter(|key| *key >= from);
        let mut left: BTreeMap<&Key, Act> = locked.map(|key| (key, Act::Get)).collect();
        let branch = self.branch(held).iter().filter(|action| action.key >= *from);
        left.extend(branch.map(|action| (&action.key, action.act.clone())));
        let action = |(key, act): (&Key, Act)| Action {
            key: key.clone(),
            act,
        };
        left.into_iter().map(action).collect()
    }
}
