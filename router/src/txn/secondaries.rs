//! Commits or releases secondary keys, with one write per key. The write atomically removes a
//! key lock, and has no effect if another router has already resolved it.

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

/// Number of keys in one chunk. Chunks are processed in sequence, each with its own timeout.
const CHUNK_KEYS: usize = 2_048;

/// Lower bound on the concurrency limit, which is otherwise a quarter of a chunk's keys.
const MIN_CONCURRENT_KEYS: usize = 64;

/// Time for which a key may hold a permit on its first try. If its range is unavailable, it must
/// yield to keys in other ranges.
const FIRST_TRY_TIMEOUT: Duration = Duration::from_secs(1);

/// Applies the pending actions of a committed transaction at its revision, releases the span locks
/// that cover `locked`, and asks the anchor range to delete the transaction record. Returns false
/// if a key stays locked.
pub(super) async fn commit_secondaries(
    sender: &RequestSender,
    id: TxnId,
    anchor: &Key,
    pending: SecondaryActions,
    locked: Vec<Key>,
) -> bool {
    let SecondaryActions { revision, actions } = pending;
    let has_writes = actions.iter().any(|(_, action)| action.kind.is_write());
    if !finish_all(sender, id, revision, actions).await || !release_locks(sender, id, locked).await
    {
        return false;
    }
    failpoint::reached(CrashPoint::TxnFinished);
    let deadline = clock::now() + CLEANUP_TIMEOUT;
    // The anchor range keeps a record only if there are pending writes.
    if has_writes
        && let Err(error) =
            send_despite_overload(sender, &mut AnchorOp::forget(anchor.clone(), id), deadline).await
    {
        tracing::debug!(%error, "cannot delete the record of a finished transaction");
    }
    true
}

/// Releases the locks of a transaction that will write nothing more. Returns false if a key stays
/// locked.
pub(super) async fn release_locks(sender: &RequestSender, id: TxnId, keys: Vec<Key>) -> bool {
    let unlocks = keys.into_iter().map(|key| {
        let kind = ActionKind::Get;
        (0, Action { key, kind })
    });
    finish_all(sender, id, Revision::ZERO, unlocks.collect()).await
}

/// Returns the first of `keys` in each range. One unlock releases all span locks in its range.
pub(super) fn one_per_range(sender: &RequestSender, mut keys: Vec<Key>) -> Vec<Key> {
    keys.sort_unstable();
    keys.dedup_by(|next, first| sender.in_same_range(first.as_ref(), next.as_ref()));
    keys
}

/// Finishes all keys. Returns true if every key's range responded.
async fn finish_all(
    sender: &RequestSender,
    id: TxnId,
    revision: Revision,
    mut actions: Vec<(u32, Action)>,
) -> bool {
    // Writes go first, because their locks also block readers.
    actions.sort_by_key(|(_, action)| !action.kind.is_write());
    for chunk in actions.chunks(CHUNK_KEYS) {
        let deadline = clock::now() + CLEANUP_TIMEOUT;
        let permits = Semaphore::new(MIN_CONCURRENT_KEYS.max(chunk.len() / 4));
        let mut in_flight = FuturesUnordered::new();
        for (position, action) in chunk {
            let condition = Condition::Locked(id, revision, *position);
            in_flight.push(finish_key(
                sender,
                condition,
                action.clone(),
                deadline,
                &permits,
            ));
        }
        let mut all_finished = true;
        while let Some(is_finished) = in_flight.next().await {
            all_finished &= is_finished;
        }
        if !all_finished {
            return false;
        }
    }
    true
}

/// Applies one key's action and releases its key lock. Returns true if the range responded.
async fn finish_key(
    sender: &RequestSender,
    condition: Condition,
    action: Action,
    deadline: Instant,
    permits: &Semaphore,
) -> bool {
    let Action { key, kind: act } = action;
    let mutation = match act {
        ActionKind::Put {
            value,
            ttl_ms,
            lease,
        } => Mutation::Put {
            value,
            ttl_ms,
            lease,
        },
        ActionKind::Expire => Mutation::Expire,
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
