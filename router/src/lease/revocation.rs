//! Deletes the keys of leases that have expired or were revoked. Any number of routers may do so
//! for the same lease at once.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::BoxFuture;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Action, ActionKind};
use holdfast_common::proto::lease::{Lease, LeaseState, Op};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::{DEFAULT_DEADLINE, MAX_DEADLINE, MAX_LOCK_SPANS};
use tokio::task::JoinSet;

use crate::dispatch::lease_call::{LeaseCall, only_lease};
use crate::dispatch::retry::FailureCode;
use crate::dispatch::sender::RequestError;
use crate::txn::attachments::{reads_at, still_attached};
use crate::txn::{self, LockedSpans, TxnSender};

/// Maximum number of ended leases whose keys a router deletes concurrently in the background.
const MAX_CONCURRENT_LEASES: usize = 128;

/// Timeout of a request for ended leases, which waits at the leader for up to a second.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks the system range for ended leases and deletes their keys, until the future is dropped.
pub(crate) async fn clean_up_ended_leases(sender: TxnSender) {
    let (mut tasks, mut running) = (JoinSet::new(), BTreeSet::new());
    loop {
        if tasks.len() >= MAX_CONCURRENT_LEASES
            && let Some(Ok(id)) = tasks.join_next().await
        {
            running.remove(&id);
        }
        let limit = MAX_CONCURRENT_LEASES.saturating_sub(tasks.len()) as u32;
        let call = LeaseCall::new(&sender, None, LeaseId::NONE, clock::now() + CLAIM_TIMEOUT);
        let Ok(claimed) = call.send(Op::ClaimEnded(limit)).await else {
            clock::sleep_until(call.deadline).await;
            continue;
        };
        while let Some(Ok(id)) = tasks.try_join_next() {
            running.remove(&id);
        }
        for Lease { id, .. } in claimed.leases {
            if !running.insert(id) {
                continue;
            }
            let sender = sender.clone_handle();
            tasks.spawn(async move {
                if let Err(error) =
                    clean_up_if_ended(&sender, id, clock::now() + MAX_DEADLINE).await
                {
                    tracing::warn!(lease = %id, %error, "cannot delete the keys of an ended lease; \
                        will retry");
                }
                id
            });
        }
    }
}

/// If the lease has ended, deletes its keys at one revision and then removes it.
///
/// The future is boxed because it is recursive: a transaction can find that a lease has ended.
///
/// # Errors
/// Always [`FailureCode::Unavailable`], since the caller's own request was not applied.
pub(crate) fn clean_up_if_ended(
    sender: &TxnSender,
    id: LeaseId,
    deadline: Instant,
) -> BoxFuture<'_, Result<(), RequestError>> {
    Box::pin(async move {
        match found(try_clean_up(sender, id, deadline).await) {
            Ok(_) => Ok(()),
            Err(error) => Err(RequestError {
                code: FailureCode::Unavailable,
                ..error
            }),
        }
    })
}

async fn try_clean_up(
    sender: &TxnSender,
    id: LeaseId,
    deadline: Instant,
) -> Result<(), RequestError> {
    let mut call = LeaseCall::new(sender, None, id, deadline);
    let listing = call.send(Op::Keys).await?;
    let (lease, keys) = (only_lease(&listing)?, listing.keys);
    if lease.state == LeaseState::Open {
        return Ok(());
    }
    // Leases with keys in an unavailable range must not occupy the background tasks for long.
    let deadline = call.deadline.min(clock::now() + DEFAULT_DEADLINE);
    if keys.len() <= MAX_LOCK_SPANS {
        call.deadline = deadline;
    } else {
        // With this many keys, lock escalation may also lock unrelated keys. No router can resolve
        // those locks while the anchor range is unavailable, so first check that it serves reads.
        let revision = sender.revision_bounds(deadline).await?.current;
        still_attached(
            LeaseCall { deadline, ..call },
            reads_at(&keys[..1], revision),
        )
        .await?;
    }
    if !keys.is_empty() {
        delete_keys(sender, lease, &keys, call.deadline).await?;
    }
    call.send(Op::Remove(lease.nonce)).await?;
    Ok(())
}

/// Deletes those of `keys` that are attached to `lease`, in one transaction.
async fn delete_keys(
    sender: &TxnSender,
    lease: Lease,
    keys: &[Key],
    deadline: Instant,
) -> Result<(), RequestError> {
    let spans: Vec<_> = keys.iter().map(Span::single).collect();
    let (handle, to_lock) = (sender.clone_handle(), spans.clone());
    let plan = move |locked: LockedSpans| {
        let reads = spans.iter().flat_map(|span| locked.parts(span)).collect();
        let sender = handle.clone_handle();
        async move {
            let call = LeaseCall::new(&sender, None, lease.id, deadline);
            // Another router may have finished first, and the ID may belong to a new lease by now.
            if call.lease(Op::Get).await?.nonce != lease.nonce {
                return Ok((Vec::new(), ()));
            }
            let delete = |key| Action {
                key,
                kind: match lease.state {
                    LeaseState::Expired => ActionKind::Expire,
                    _ => ActionKind::Delete,
                },
            };
            let attached = still_attached(call, reads).await?;
            Ok::<_, RequestError>((attached.into_iter().map(delete).collect(), ()))
        }
    };
    txn::execute_locked(sender, to_lock, None, deadline, plan).await?;
    Ok(())
}

/// Turns "lease not found" into `None`.
pub(super) fn found<T>(result: Result<T, RequestError>) -> Result<Option<T>, RequestError> {
    match result {
        Err(error) if error.code == FailureCode::LeaseNotFound => Ok(None),
        other => other.map(Some),
    }
}
