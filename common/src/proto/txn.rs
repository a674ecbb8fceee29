//! Two-phase commit (2PC) messages for cross-range transactions (`docs/internals/transactions.md`).
//!
//! The range that owns a transaction's smallest key, the anchor, decides whether it commits. Its
//! keys in other ranges, the secondary keys, are locked before that decision and updated after it.
//!
//! A router can fail while it holds locks, so a blocked request may abort the transaction. Its
//! commit could still arrive afterwards, and must then be rejected. So each range has an *abort
//! floor*: a timestamp that an abort raises. No transaction that started at or before it can commit
//! there.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::kv::{Action, ActionKind, Condition, Record, Txn};
use crate::types::ids::LeaseId;
use crate::types::key::{Key, Span};
use crate::types::revision::Revision;

/// The start time of a transaction attempt by its router's clock, in microseconds since the Unix
/// epoch. It is only compared with abort floors, and has no relation to revisions.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct TxnTimestamp(pub u64);

/// Identifies one attempt of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TxnId {
    /// Start time by the router's clock, greater than that of every earlier attempt on that router.
    pub started_at: TxnTimestamp,
    /// Random ID of the router process.
    pub router: u64,
}

/// The result of the lock phase, sent with a transaction's commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreparedTxn {
    /// The transaction.
    pub txn: TxnId,
    /// The smallest locked key. All later keys of the transaction are locked too, and no earlier
    /// ones. If it is the anchor, all keys are locked.
    pub first_locked_key: Key,
    /// True if the conditions on the locked keys hold.
    pub conditions_met: bool,
}

/// A 2PC step other than the commit. Unlike other writes, steps are not deduplicated.
///
/// A step is sent as the mutation of an ordinary write request. That request's key, *the write's
/// key* below, selects the range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnStep {
    /// Locks keys of one range, all or none. The write's key is one of them.
    Lock(Box<LockKeys>),
    /// Writes and releases locked keys of one range. The write's key is in their span.
    Finish(Box<FinishKeys>),
    /// Asks the anchor's range for a transaction's outcome. The write's key is the anchor. If the
    /// transaction has not committed, this aborts it.
    Decide(TxnId),
    /// Lets the anchor's range discard a transaction's record once all its keys are resolved. The
    /// write's key is the anchor.
    Forget(TxnId),
    /// Like `Lock`, for a transaction that puts none of these keys. A store with a full disk
    /// rejects `Lock`, but must let clients delete keys. So it accepts this step, and proposes it
    /// as `Lock`. Needs cluster version 0.5.
    LockToDelete(Box<LockKeys>),
}

impl TxnStep {
    /// Returns the step that applies `actions` at `revision` and releases `span`.
    pub fn finish(txn: TxnId, span: Span, revision: Revision, actions: Vec<(u32, Action)>) -> Self {
        let writes = SecondaryActions { revision, actions };
        Self::Finish(Box::new(FinishKeys { txn, span, writes }))
    }
}

/// The arguments of [`TxnStep::Finish`]. The step changes only keys that the transaction has
/// locked, so any router may repeat it at any time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishKeys {
    /// The transaction. It has committed, or never will.
    pub txn: TxnId,
    /// The keys to release. A span lock that extends beyond them keeps its other keys.
    pub span: Span,
    /// All of the transaction's writes in `span`, without span deletes.
    pub writes: SecondaryActions,
}

/// The leases that a transaction may attach keys to: 0 for none, the ID of the only one, or
/// `u64::MAX` for several.
///
/// When a lease ends, its keys are deleted, and a locked key may be about to become one of them.
/// This value lets the deletion wait only for the locks that may concern that lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachedLeases(pub u64);

impl AttachedLeases {
    /// Returns false if the transaction attaches no key to `lease`.
    pub fn may_include(self, lease: LeaseId) -> bool {
        self.0 == lease.0 || self.0 == u64::MAX
    }
}

impl FromIterator<LeaseId> for AttachedLeases {
    fn from_iter<I: IntoIterator<Item = LeaseId>>(leases: I) -> Self {
        let ids = leases.into_iter().filter(|it| it.is_some()).map(|it| it.0);
        Self(
            ids.reduce(|a, b| if a == b { a } else { u64::MAX })
                .unwrap_or(0),
        )
    }
}

/// The arguments of [`TxnStep::Lock`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockKeys {
    /// The transaction.
    pub txn: TxnId,
    /// The transaction's smallest key. The range that owns it decides the outcome.
    pub anchor: Key,
    /// The conditions to evaluate.
    pub conditions: Vec<(Key, Condition)>,
    /// Keys that either branch reads, without duplicates.
    pub reads: Vec<Key>,
    /// Keys that either branch may write, without duplicates.
    pub writes: Vec<Key>,
    /// Spans to lock for writing, including their absent keys. They are sorted and disjoint, and
    /// each starts with a valid key. A request has either keys or spans.
    pub spans: Vec<Span>,
    /// The leases that the locked keys may get.
    pub leases: AttachedLeases,
    /// See [`LockInfo::grace_ms`].
    pub grace_ms: u32,
    /// If true, the leader queues the request behind conflicting locks. Otherwise it rejects it.
    pub wait: bool,
}

impl LockKeys {
    /// Returns all keys, including duplicates.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let conditions = self.conditions.iter().map(|(key, _)| key);
        conditions.chain(&self.reads).chain(&self.writes)
    }
}

/// The response to [`TxnStep::Lock`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockKeysResponse {
    /// The revision of the locks. A snapshot read at this revision does not wait for them, and sees
    /// the latest records.
    pub revision: Revision,
    /// True if all conditions hold.
    pub conditions_met: bool,
    /// The records for [`LockKeys::reads`], in order.
    pub reads: Vec<Option<Record>>,
}

/// The actions that a committed transaction still has to apply to its secondary keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecondaryActions {
    /// The transaction's revision, at which the actions are applied.
    pub revision: Revision,
    /// The actions in key order, each with its index in the transaction's branch. See
    /// [`Txn::secondary_actions`].
    pub actions: Vec<(u32, Action)>,
}

/// A lock that blocks a request, and the transaction that holds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockInfo {
    /// The locked key.
    pub key: Key,
    /// The transaction.
    pub txn: TxnId,
    /// The transaction's anchor.
    pub anchor: Key,
    /// Additional time in milliseconds for which other requests wait before they abort the
    /// transaction, like the TTL of a TiKV lock.
    pub grace_ms: u32,
}

impl Condition {
    /// Returns true if a transaction committed under this condition has locked `key`.
    pub fn is_secondary(&self, key: &Key) -> bool {
        matches!(self, Self::Prepared(prepared) if *key >= prepared.first_locked_key)
    }
}

impl Txn {
    /// Returns the selected branch's actions on keys that are not
    /// [secondary](Condition::is_secondary).
    pub fn local_actions<'a>(
        &'a self,
        condition: &'a Condition,
        conditions_met: bool,
    ) -> impl Iterator<Item = &'a Action> {
        let branch = self.branch(conditions_met).iter();
        branch.filter(move |action| !condition.is_secondary(&action.key))
    }

    /// Returns one action for each key at or after `first_locked_key`, in key order, given the
    /// selected branch. Keys that the branch does not write get [`ActionKind::Get`], which only
    /// releases the lock. Each action comes with its index in the branch.
    pub fn secondary_actions(
        &self,
        first_locked_key: &Key,
        conditions_met: bool,
    ) -> Vec<(u32, Action)> {
        let unlocks = self.keys().map(|key| (key, (0, ActionKind::Get)));
        let branch = (0..).zip(self.branch(conditions_met));
        let mut actions: BTreeMap<_, _> = unlocks.collect();
        actions.extend(branch.map(|(index, action)| (&action.key, (index, action.kind.clone()))));
        let locked = actions.split_off(first_locked_key).into_iter();
        locked
            .map(|(key, (index, kind))| {
                let key = key.clone();
                (index, Action { key, kind })
            })
            .collect()
    }
}
