//! A transaction on a known set of keys: the state that its attempts share, and its result.

use std::collections::BTreeMap;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{
    Action, ActionKind, CommittedTxn, Condition, IdempotencyKey, Record, Txn,
};
use holdfast_common::proto::lease::LeaseNonces;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::MAX_TXN_BYTES;
use holdfast_common::types::revision::Revision;
use tokio_util::sync::CancellationToken;

use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::sender::{RequestError, RequestSender};

/// Result of a committed transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TxnResult {
    /// True if the conditions held, which determines the branch taken.
    pub succeeded: bool,
    /// The revision of all its reads and writes.
    pub revision: Revision,
    /// One result per action of the branch taken.
    pub results: Vec<ActionResult>,
}

/// Result of one action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ActionResult {
    /// The key was written.
    Written,
    /// The key was deleted.
    Deleted,
    /// The record that was read, if the key exists.
    Read(Option<Record>),
}

/// Grows a memory reservation to the given total of bytes read. Returns false if the budget is
/// exhausted. Dropping it releases the reservation.
pub(super) type ReserveReadBytes = Box<dyn FnMut(usize) -> bool + Send>;

/// Checks the total size of a transaction's reads against the limit and the memory budget.
pub(super) fn charge_reads(
    reserve: &mut ReserveReadBytes,
    total_bytes: usize,
) -> Result<(), RequestError> {
    if total_bytes > MAX_TXN_BYTES {
        Err(AttemptFailure::ResponseTooLarge.into())
    } else if !reserve(total_bytes) {
        Err(AttemptFailure::RouterOverloaded.into())
    } else {
        Ok(())
    }
}

/// A transaction to execute, with the state shared by its attempts.
pub(super) struct TxnContext {
    pub txn: Txn,
    /// Idempotency key supplied by the client.
    pub idempotency_key: Option<IdempotencyKey>,
    /// The leases that the client was authorized for.
    pub nonces: LeaseNonces,
    /// All keys, sorted and deduplicated.
    pub keys: Vec<Key>,
    /// The smallest key.
    pub anchor: Key,
    pub deadline: Instant,
    /// Cancelled when the client stops waiting.
    pub client_disconnected: CancellationToken,
}

impl TxnContext {
    pub(super) fn new(
        txn: Txn,
        idempotency_key: Option<IdempotencyKey>,
        deadline: Instant,
    ) -> Option<Self> {
        let mut keys: Vec<Key> = txn.keys().cloned().collect();
        keys.sort_unstable();
        keys.dedup();
        let anchor = keys.first()?.clone();
        Some(Self {
            txn,
            idempotency_key,
            nonces: LeaseNonces::new(),
            keys,
            anchor,
            deadline,
            client_disconnected: CancellationToken::new(),
        })
    }

    /// Returns true if `key` must be locked before the commit.
    pub(super) fn needs_lock(&self, sender: &RequestSender, key: &Key) -> bool {
        !sender
            .routing
            .in_same_range(self.anchor.as_bytes(), key.as_bytes())
    }
}

/// The branch and revision of a committed transaction, and the reads that are known so far.
#[derive(Debug)]
pub(super) struct TxnOutcome {
    pub succeeded: bool,
    pub revision: Revision,
    pub reads: BTreeMap<Key, Option<Record>>,
}

impl TxnOutcome {
    /// Combines the anchor range's response with the `reads` of the secondaries, which are the keys
    /// that were locked before the commit. `condition` names the first of them.
    pub(super) fn new(
        txn: &Txn,
        condition: &Condition,
        committed: CommittedTxn,
        mut reads: BTreeMap<Key, Option<Record>>,
    ) -> Self {
        let local_gets = txn
            .local_actions(condition, committed.conditions_met)
            .filter(|action| !action.kind.is_write())
            .map(|action| action.key.clone());
        reads.extend(local_gets.zip(committed.reads.unwrap_or_default()));
        Self {
            succeeded: committed.conditions_met,
            revision: committed.revision,
            reads,
        }
    }

    /// Returns the keys that the branch reads and whose records are not known.
    pub(super) fn missing_reads(&self, txn: &Txn) -> Vec<Key> {
        txn.branch(self.succeeded)
            .iter()
            .filter(|action| !action.kind.is_write() && !self.reads.contains_key(&action.key))
            .map(|action| action.key.clone())
            .collect()
    }

    /// Returns the results in branch order. No read may be missing.
    pub(super) fn into_result(mut self, txn: &Txn) -> TxnResult {
        let result = |action: &Action| match action.kind {
            ActionKind::Put { .. } => ActionResult::Written,
            ActionKind::Delete | ActionKind::Expire | ActionKind::DeleteSpan { .. } => {
                ActionResult::Deleted
            }
            ActionKind::Get => ActionResult::Read(self.reads.remove(&action.key).flatten()),
        };
        TxnResult {
            succeeded: self.succeeded,
            revision: self.revision,
            results: txn.branch(self.succeeded).iter().map(result).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_common::proto::txn::{PreparedTxn, TxnId, TxnTimestamp};

    use super::*;

    fn key(name: &'static str) -> Key {
        Key::new(name).expect("valid key")
    }

    fn record(revision: u64) -> Record {
        Record {
            revision: Revision(revision),
            create_revision: Revision(revision),
            version: 1,
            expires_ms: 0,
            lease: Default::default(),
            value: Bytes::new(),
        }
    }

    /// Reads, writes and deletes one key in the anchor range and one key at or after "m".
    fn txn() -> Txn {
        let put = ActionKind::Put {
            value: Bytes::new(),
            ttl_ms: 0,
            lease: Default::default(),
        };
        let acts = [
            ("a", ActionKind::Get),
            ("z", ActionKind::Get),
            ("b", put.clone()),
            ("y", put),
            ("c", ActionKind::Delete),
            ("x", ActionKind::Delete),
        ];
        let action = |(name, act)| Action {
            key: key(name),
            kind: act,
        };
        Txn {
            conditions: Vec::new(),
            then: acts.into_iter().map(action).collect(),
            otherwise: Vec::new(),
        }
    }

    fn outcome_with(reads: Option<Vec<Option<Record>>>) -> TxnOutcome {
        let condition = Condition::Prepared(Box::new(PreparedTxn {
            txn: TxnId {
                started_at: TxnTimestamp(1),
                router: 1,
            },
            first_locked_key: key("m"),
            conditions_met: true,
        }));
        let committed = CommittedTxn {
            conditions_met: true,
            revision: Revision(20),
            reads,
            finished: None,
        };
        let secondary_reads = BTreeMap::from([(key("z"), Some(record(15)))]);
        TxnOutcome::new(&txn(), &condition, committed, secondary_reads)
    }

    #[test]
    fn results_are_merged_in_branch_order() {
        let outcome = outcome_with(Some(vec![Some(record(10))]));
        assert!(outcome.missing_reads(&txn()).is_empty());
        let expected = vec![
            ActionResult::Read(Some(record(10))),
            ActionResult::Read(Some(record(15))),
            ActionResult::Written,
            ActionResult::Written,
            ActionResult::Deleted,
            ActionResult::Deleted,
        ];
        let result = outcome.into_result(&txn());
        assert_eq!((result.revision, result.results), (Revision(20), expected));
    }

    #[test]
    fn duplicate_commit_lacks_only_the_reads_of_the_anchor_range() {
        assert_eq!(outcome_with(None).missing_reads(&txn()), [key("a")]);
    }

    #[test]
    fn smallest_key_is_anchor() {
        let ctx = TxnContext::new(txn(), None, holdfast_common::env::clock::now()).expect("keys");
        assert_eq!((ctx.anchor, ctx.keys.len()), (key("a"), 6));
    }
}
