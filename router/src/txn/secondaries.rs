//! Commits or releases secondary keys, with one write per key. The write atomically removes the
//! lock, and has no effect if another router has already resolved it.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Action, ActionKind, Condition, Mutation, WriteOutcome};
use holdfast_common::proto::txn::{SecondaryActions, TxnId, TxnStep};
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;
use tokio::sync::Semaphore;

use super::requests::{AnchorOp, send_despite_overload};
use crate::dispatch::sender::{RequestError, RequestSender};
use crate::kv::point::WriteOp;

/// Timeout for one pass of committing or releasing a transaction's locks.
pub(super) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of keys per transaction that are finished concurrently.
const MAX_CONCURRENT_KEYS: usize = 64;

/// Time for which a key may hold a permit on its first try. If its range is unavailable, it must
/// yield to keys in other ranges.
const FIRST_TRY_TIMEOUT: Duration = Duration::from_secs(1);

/// Applies the pending actions of a committed transaction at its revision, then asks the anchor
/// range to delete the transaction record. Returns false if a key stays locked.
pub(super) async fn commit_secondaries(
    sender: RequestSender,
    id: TxnId,
    anchor: Key,
    pending: SecondaryActions,
) -> bool {
    let SecondaryActions { revision, actions } = pending;
    let deadline = clock::now() + CLEANUP_TIMEOUT;
    let has_writes = actions.iter().any(|action| action.kind.is_write());
    if !finish_all(&sender, Condition::Locked(id, revision), actions, deadline).await {
        return false;
    }
    failpoint::reached(CrashPoint::TxnFinished);
    // The anchor range keeps a record only if there are pending writes.
    if has_writes
        && let Err(error) =
            send_despite_overload(&sender, &mut AnchorOp::forget(anchor, id), deadline).await
    {
        tracing::debug!(%error, "cannot delete the record of a finished transaction");
    }
    true
}

/// Releases the locks of a transaction that will never commit. Returns false if a key stays locked.
pub(super) async fn release_locks(sender: RequestSender, id: TxnId, keys: Vec<Key>) -> bool {
    let unlock_actions = keys.into_iter().map(|key| Action {
        key,
        kind: ActionKind::Get,
    });
    finish_all(
        &sender,
        Condition::Locked(id, Revision::ZERO),
        unlock_actions.collect(),
        clock::now() + CLEANUP_TIMEOUT,
    )
    .await
}

/// Finishes all keys. Returns true if every key's range responded.
async fn finish_all(
    sender: &RequestSender,
    condition: Condition,
    mut actions: Vec<Action>,
    deadline: Instant,
) -> bool {
    // Writes go first, because their locks also block readers.
    actions.sort_by_key(|action| !action.kind.is_write());
    let permits = Semaphore::new(MAX_CONCURRENT_KEYS);
    let writes = actions
        .into_iter()
        .map(|action| finish_key(sender, condition.clone(), action, deadline, &permits));
    let mut in_flight: FuturesUnordered<_> = writes.collect();
    let mut all_finished = true;
    while let Some(is_finished) = in_flight.next().await {
        all_finished &= is_finished;
    }
    all_finished
}

/// Finishes one key and returns true if its range responded.
async fn finish_key(
    sender: &RequestSender,
    condition: Condition,
    action: Action,
    deadline: Instant,
    permits: &Semaphore,
) -> bool {
    let Action { key, kind: act } = action;
    let mutation = match act {
        ActionKind::Put { value, ttl_ms } => Mutation::Put { value, ttl_ms },
        ActionKind::Delete => Mutation::Delete,
        ActionKind::Get => Mutation::Step(TxnStep::Unlock),
    };
    let mut write = WriteOp::new(sender, key.clone(), condition, mutation);
    let mut outcome =
        send_with_permit(sender, &mut write, permits, FIRST_TRY_TIMEOUT, deadline).await;
    if outcome.is_err() {
        outcome = send_with_permit(sender, &mut write, permits, CLEANUP_TIMEOUT, deadline).await;
    }
    if let Err(error) = &outcome {
        tracing::debug!(%key, %error, "cannot release lock; key stays locked for now");
    }
    outcome.is_ok()
}

/// Acquires a permit and sends the write, holding the permit for at most `timeout`. Permits are
/// granted in FIFO order, so no key gets a second try before all others have had their first.
async fn send_with_permit(
    sender: &RequestSender,
    write: &mut WriteOp<'_>,
    permits: &Semaphore,
    timeout: Duration,
    deadline: Instant,
) -> Result<WriteOutcome, RequestError> {
    // The semaphore is never closed.
    let _permit = permits.acquire().await;
    send_despite_overload(sender, write, deadline.min(clock::now() + timeout)).await
}
