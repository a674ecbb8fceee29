//! Transactions over any number of ranges, using two-phase commit (2PC) where needed
//! (`docs/internals/transactions.md`).
//!
//! If one range holds all keys, the transaction is a single write (one-phase commit). Otherwise the
//! range of the smallest key, the **anchor**, decides the outcome. Keys in other ranges, the
//! *secondaries*, are locked before the commit and written individually after it.
//!
//! * `attempt` runs the protocol once, under one transaction ID, and `coordinator` retries failed
//!   attempts. Both make their decisions in pure functions.
//! * `lock_order` decides which ranges are locked in parallel and interprets their responses.
//!   Performs no I/O.
//! * `requests` defines the requests of the protocol.
//! * `secondaries` commits or releases locked keys.
//! * `lock_resolver` resolves abandoned locks.
//! * `clock` allocates transaction IDs. Performs no I/O.

mod attempt;
mod clock;
mod coordinator;
mod lock_order;
mod lock_resolver;
mod requests;
mod secondaries;

use std::collections::BTreeMap;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{
    ActionKind, CommittedTxn, Condition, IdempotencyKey, Record, Txn,
};
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;
use tokio_util::sync::CancellationToken;

pub(crate) use self::lock_resolver::{
    MAX_IN_FLIGHT_TXNS, TxnManager, on_lock_conflict, resolve_lock_now,
};
use crate::dispatch::retry::{AttemptFailure, FailureCode};
use crate::dispatch::sender::{RequestError, RequestSender};

/// Result of a committed transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TxnResult {
    /// True if the conditions held, which determines the branch taken.
    pub succeeded: bool,
    /// Largest revision that the transaction wrote or read, or `None` if any of them is unknown.
    pub revision: Option<Revision>,
    /// One result per action of the branch taken.
    pub results: Vec<ActionResult>,
}

/// Result of one action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ActionResult {
    /// The key was written, with this revision if it is known.
    Written(Option<Revision>),
    /// The key was deleted.
    Deleted,
    /// The record that was read, if the key exists.
    Read(Option<Record>),
}

/// Grows a memory reservation to the given total of bytes read. Returns false if the budget is
/// exhausted. Dropping it releases the reservation.
type ReserveReadBytes = Box<dyn FnMut(usize) -> bool + Send>;

/// Executes a transaction that has at least one key.
///
/// `reservation` is held until all of the transaction's work is done, even if the client stops
/// waiting. `reserve_reads` accounts for read results that are buffered while waiting for other
/// ranges.
///
/// # Errors
/// As for any write, nothing was applied unless the code is [`FailureCode::OutcomeUnknown`].
pub(crate) async fn execute(
    sender: &RequestSender,
    txn: Txn,
    idempotency_key: Option<IdempotencyKey>,
    deadline: Instant,
    reservation: impl Send + 'static,
    reserve_reads: impl FnMut(usize) -> bool + Send + 'static,
) -> Result<TxnResult, RequestError> {
    let Some(ctx) = TxnContext::new(txn, idempotency_key, deadline) else {
        return Err(RequestError::new(
            FailureCode::Internal,
            AttemptFailure::InvalidRequest,
        ));
    };
    let last = ctx.keys.last().unwrap_or(&ctx.anchor);
    if sender.in_same_range(ctx.anchor.as_bytes(), last.as_bytes())
        && let Some(result) = try_one_phase(sender, &ctx).await?
    {
        return Ok(result);
    }
    coordinator::execute(sender, ctx, reservation, Box::new(reserve_reads)).await
}

/// Commits in one phase if one range holds all keys. With an idempotency key, this also returns the
/// result of an earlier execution, even one that spanned several ranges. Returns `None` if neither
/// applies.
async fn try_one_phase(
    sender: &RequestSender,
    ctx: &TxnContext,
) -> Result<Option<TxnResult>, RequestError> {
    match requests::commit(sender, ctx, Condition::None).await {
        Ok(committed) => {
            let result = TxnResult::new(
                &ctx.txn,
                &Condition::None,
                committed,
                SecondaryResults::default(),
            );
            Ok(Some(result))
        }
        Err(error) if error.code == FailureCode::CrossRange => Ok(None),
        Err(error) => Err(error),
    }
}

/// A transaction to execute, with the state shared by its attempts.
struct TxnContext {
    txn: Txn,
    /// Idempotency key supplied by the client.
    idempotency_key: Option<IdempotencyKey>,
    /// All keys, sorted and deduplicated.
    keys: Vec<Key>,
    /// The smallest key.
    anchor: Key,
    deadline: Instant,
    /// Cancelled when the client stops waiting.
    client_disconnected: CancellationToken,
}

impl TxnContext {
    fn new(txn: Txn, idempotency_key: Option<IdempotencyKey>, deadline: Instant) -> Option<Self> {
        let mut keys: Vec<Key> = txn.keys().cloned().collect();
        keys.sort_unstable();
        keys.dedup();
        let anchor = keys.first()?.clone();
        Some(Self {
            txn,
            idempotency_key,
            keys,
            anchor,
            deadline,
            client_disconnected: CancellationToken::new(),
        })
    }
}

/// Results for the keys outside the anchor range.
#[derive(Debug, Default)]
struct SecondaryResults {
    /// Records read by either branch.
    reads: BTreeMap<Key, Option<Record>>,
    /// Revision assigned to each written key. Zero for a deletion of an absent key.
    revisions: BTreeMap<Key, Revision>,
}

impl TxnResult {
    /// Combines the anchor range's result with the results for the secondaries, which are the keys
    /// that `condition` defers.
    fn new(
        txn: &Txn,
        condition: &Condition,
        committed: CommittedTxn,
        mut secondaries: SecondaryResults,
    ) -> Self {
        let CommittedTxn {
            conditions_met: succeeded,
            revision,
            reads,
        } = committed;
        // The range keeps no revision for a replayed cross-range transaction.
        let anchor_revision = Some(revision).filter(|revision| *revision != Revision::ZERO);
        let (mut reads, mut max_revision) = (reads.into_iter(), anchor_revision);
        let mut results = Vec::with_capacity(txn.branch(succeeded).len());
        for action in txn.branch(succeeded) {
            let in_anchor_range = !condition.is_secondary(&action.key);
            let assigned = if in_anchor_range {
                anchor_revision
            } else {
                secondaries.revisions.get(&action.key).copied()
            };
            let (result, observed) = match &action.kind {
                ActionKind::Put { .. } => (ActionResult::Written(assigned), assigned),
                ActionKind::Delete => (ActionResult::Deleted, assigned),
                ActionKind::Get => {
                    let record = if in_anchor_range {
                        reads.next().flatten()
                    } else {
                        secondaries.reads.remove(&action.key).flatten()
                    };
                    let observed = record
                        .as_ref()
                        .map_or(Revision::ZERO, |record| record.revision);
                    (ActionResult::Read(record), Some(observed))
                }
            };
            max_revision = max_revision
                .zip(observed)
                .map(|(max_revision, observed)| max_revision.max(observed));
            results.push(result);
        }
        Self {
            succeeded,
            revision: max_revision,
            results,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_common::proto::kv::Action;
    use holdfast_common::proto::txn::{PreparedTxn, TxnId};

    use super::*;

    fn key(name: &'static str) -> Key {
        Key::new(name).expect("valid key")
    }

    fn record(revision: u64) -> Record {
        Record {
            revision: Revision(revision),
            expires_ms: 0,
            value: Bytes::new(),
        }
    }

    /// Reads, writes and deletes one key in the anchor range and one key at or after "m".
    fn txn() -> Txn {
        let put = ActionKind::Put {
            value: Bytes::new(),
            ttl_ms: 0,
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

    fn result_with(revisions: &[(&'static str, u64)]) -> TxnResult {
        let condition = Condition::Prepared(Box::new(PreparedTxn {
            txn: TxnId {
                started_at: Revision(1),
                router: 1,
            },
            first_locked_key: key("m"),
            conditions_met: true,
        }));
        let committed = CommittedTxn {
            conditions_met: true,
            revision: Revision(20),
            reads: vec![Some(record(10))],
        };
        let secondaries = SecondaryResults {
            reads: BTreeMap::from([(key("z"), Some(record(40)))]),
            revisions: revisions
                .iter()
                .map(|(name, revision)| (key(name), Revision(*revision)))
                .collect(),
        };
        TxnResult::new(&txn(), &condition, committed, secondaries)
    }

    #[test]
    fn results_are_merged_in_branch_order() {
        let expected = |written| {
            vec![
                ActionResult::Read(Some(record(10))),
                ActionResult::Read(Some(record(40))),
                ActionResult::Written(Some(Revision(20))),
                ActionResult::Written(written),
                ActionResult::Deleted,
                ActionResult::Deleted,
            ]
        };
        let all = result_with(&[("x", 0), ("y", 30)]);
        assert_eq!(all.results, expected(Some(Revision(30))));
        assert_eq!(
            all.revision,
            Some(Revision(40)),
            "the maximum includes revisions that were only read"
        );
        let some = result_with(&[("x", 50)]);
        assert_eq!((some.results, some.revision), (expected(None), None));
        let others = result_with(&[("y", 30)]);
        assert_eq!(others.revision, None, "the deletion's revision is unknown");
    }

    #[test]
    fn replay_without_revision_reports_none() {
        let mut txn = txn();
        txn.then.retain(|action| action.kind.is_write());
        let committed = CommittedTxn {
            conditions_met: true,
            revision: Revision::ZERO,
            reads: Vec::new(),
        };
        let result = TxnResult::new(
            &txn,
            &Condition::None,
            committed,
            SecondaryResults::default(),
        );
        let written = || ActionResult::Written(None);
        let expected = vec![
            written(),
            written(),
            ActionResult::Deleted,
            ActionResult::Deleted,
        ];
        assert_eq!((result.revision, result.results), (None, expected));
    }

    #[test]
    fn smallest_key_is_anchor() {
        let ctx = TxnContext::new(txn(), None, holdfast_common::env::clock::now()).expect("keys");
        assert_eq!((ctx.anchor, ctx.keys.len()), (key("a"), 6));
    }
}
