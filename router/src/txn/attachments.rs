//! The list of keys that the system range keeps for each lease.
//!
//! A key's record decides whether it is attached. The list is a superset: a key is added before
//! its put commits, and stays after it is replaced or deleted, until the list is full.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Action, ActionKind, Consistency};
use holdfast_common::proto::lease::{LeaseState, Op, Response};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::MAX_SCAN_PAGE_BYTES;
use holdfast_common::types::principal::PrincipalId;
use holdfast_common::types::revision::Revision;

use super::sender::TxnSender;
use crate::dispatch::lease_call::LeaseCall;
use crate::dispatch::retry::AttemptFailure;
use crate::dispatch::sender::{RequestError, RequestSender};
use crate::kv::point::{GetOp, ReadConsistency};
use crate::kv::scan::{ScanOptions, Scanner};

/// Maximum number of concurrent reads of one lease's keys.
const MAX_CONCURRENT_READS: usize = 16;

/// Number of keys that [`prune`] checks and removes at a time. A put to a full lease waits
/// meanwhile.
const PRUNE_KEYS: usize = 512;

/// Returns the keys that `actions` attach to each lease.
pub(super) fn keys_by_lease<'a>(
    actions: impl IntoIterator<Item = &'a Action>,
) -> BTreeMap<LeaseId, Vec<Key>> {
    let mut keys = BTreeMap::<_, Vec<_>>::new();
    for action in actions {
        if let ActionKind::Put { lease, .. } = action.kind
            && lease.is_some()
        {
            keys.entry(lease).or_default().push(action.key.clone());
        }
    }
    keys
}

/// Adds the keys of leased puts to their leases' lists. The transaction must hold write locks on
/// them, so that a revocation that finds them in the list waits for its outcome.
///
/// # Errors
/// The transaction must release its locks and then call [`prepare_retry`].
pub(super) async fn attach(
    sender: &RequestSender,
    caller: Option<PrincipalId>,
    actions: &[Action],
    deadline: Instant,
) -> Result<(), RequestError> {
    let attach = move |(id, keys)| async move {
        let call = LeaseCall::new(sender, caller, id, deadline);
        match call.lease(Op::Attach(keys)).await?.state {
            LeaseState::Open => Ok(()),
            _ => Err(RequestError::from(AttemptFailure::LeaseEnded(id))),
        }
    };
    futures::future::try_join_all(keys_by_lease(actions).into_iter().map(attach)).await?;
    Ok(())
}

/// Handles a transaction's error if it came from [`attach`]: deletes the keys of an ended lease, or
/// prunes the list of a full one. Returns true if the transaction should be retried.
pub(super) async fn prepare_retry(
    sender: &TxnSender,
    error: &RequestError,
    is_first_attempt: bool,
    deadline: Instant,
) -> Result<bool, RequestError> {
    match error.failure {
        AttemptFailure::LeaseEnded(id) => {
            (sender.txn_manager().clean_up_lease)(sender, id, deadline).await?;
            Err(AttemptFailure::LeaseNotFound(id).into())
        }
        AttemptFailure::TooManyLeaseKeys(id) => {
            let has_pruned = Box::pin(prune(LeaseCall::new(sender, None, id, deadline))).await?;
            // Another request may have pruned the list first.
            Ok(has_pruned || is_first_attempt)
        }
        _ => Ok(false),
    }
}

/// Removes some of the keys that are no longer attached from a lease's list. Returns false if there
/// are none.
async fn prune(call: LeaseCall<'_>) -> Result<bool, RequestError> {
    let Response {
        mut keys, version, ..
    } = call.send(Op::Keys).await?;
    // With a random start, concurrent and repeated calls check different keys.
    let start = clock::random_below(keys.len() as u64 + 1);
    keys.rotate_left(start as usize);
    for chunk in keys.chunks(PRUNE_KEYS) {
        let keys = detached(call, chunk.to_vec()).await?;
        if !keys.is_empty() {
            call.send(Op::Detach { version, keys }).await?;
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns those of the listed `keys` that are not attached, and not being attached.
async fn detached(call: LeaseCall<'_>, mut keys: Vec<Key>) -> Result<Vec<Key>, RequestError> {
    let revision = call.sender.revision_bounds(call.deadline).await?.current;
    let attached = still_attached(call, reads_at(&keys, revision)).await?;
    keys.retain(|key| !attached.contains(key));
    // A listed key's put may commit after the snapshot. A linearizable read waits for its lock.
    let confirm = move |key: Key| async move {
        let mut get = GetOp::new(call.sender, key.clone(), Consistency::Linearizable);
        let record = call.sender.send(&mut get, call.deadline).await?.record;
        Ok(record
            .is_none_or(|record| record.lease != call.id)
            .then_some(key))
    };
    collect_keys(keys.into_iter().map(confirm)).await
}

/// Returns the arguments for [`still_attached`] that read all `keys` at one revision.
pub(crate) fn reads_at(keys: &[Key], revision: Revision) -> Vec<(Span, Revision)> {
    keys.iter()
        .map(|key| (Span::single(key), revision))
        .collect()
}

/// Reads single-key spans, each at its revision. Returns the keys whose records name the lease.
pub(crate) async fn still_attached(
    call: LeaseCall<'_>,
    reads: Vec<(Span, Revision)>,
) -> Result<Vec<Key>, RequestError> {
    let read = move |(span, revision)| async move {
        // Unlike a point read, a scan can omit the value.
        let mut scanner = Scanner::new(ScanOptions {
            span: Some(span),
            reverse: false,
            keys_only: true,
            read_consistency: ReadConsistency::snapshot(revision),
            limit: 1,
        });
        let mut rows = Vec::new();
        while !scanner.is_finished() {
            rows = scanner
                .next_page(call.sender, MAX_SCAN_PAGE_BYTES, call.deadline)
                .await?;
        }
        Ok(rows
            .pop()
            .filter(|row| row.record.lease == call.id)
            .map(|row| row.key))
    };
    collect_keys(reads.into_iter().map(read)).await
}

/// Runs `reads` concurrently and returns their keys in order.
async fn collect_keys(
    reads: impl Iterator<Item = impl Future<Output = Result<Option<Key>, RequestError>>>,
) -> Result<Vec<Key>, RequestError> {
    let keys: Vec<_> = stream::iter(reads)
        .buffered(MAX_CONCURRENT_READS)
        .try_collect()
        .await?;
    Ok(keys.into_iter().flatten().collect())
}
