//! Deletes the keys of leases that have expired or were revoked. Any number of routers may do so
//! for the same lease at once.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{
    Action, ActionKind, Condition, KeysResponse, Mutation, Txn, WriteOutcome,
};
use holdfast_common::proto::lease::{Lease, LeaseState, Op};
use holdfast_common::proto::txn::AttachedLeases;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::{DEFAULT_DEADLINE, MAX_DEADLINE};
use holdfast_common::types::principal::PrincipalId;
use tokio::task::JoinSet;

use crate::dispatch::lease_call::{LeaseCall, only_lease};
use crate::dispatch::retry::{AttemptFailure, FailureCode, restart_backoff};
use crate::dispatch::sender::RequestError;
use crate::kv::key_list::KeyLister;
use crate::kv::point::WriteOp;
use crate::txn::{self, SpanTxn, TxnSender};

/// Maximum number of ended leases whose keys a router deletes concurrently in the background.
const MAX_CONCURRENT_LEASES: usize = 128;

/// Timeout of a request for ended leases, which waits at the leader for up to a second.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for which a deletion may wait for one range while it holds locks. Each retry waits that
/// much longer, so that a slow cluster still makes progress.
const LOCKED_WAIT: Duration = Duration::from_millis(500);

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
/// # Errors
/// Always [`FailureCode::Unavailable`], since the caller's own request was not applied.
pub(super) async fn clean_up_if_ended(
    sender: &TxnSender,
    id: LeaseId,
    deadline: Instant,
) -> Result<(), RequestError> {
    // Boxed to keep the future of a keep-alive small.
    let result = Box::pin(try_clean_up(sender, id, deadline)).await;
    found(result).map(drop).map_err(|error| RequestError {
        code: FailureCode::Unavailable,
        ..error
    })
}

async fn try_clean_up(
    sender: &TxnSender,
    id: LeaseId,
    deadline: Instant,
) -> Result<(), RequestError> {
    let call = LeaseCall::new(sender, None, id, deadline);
    let response = call.send(Op::Spans).await?;
    let lease = only_lease(&response)?;
    if lease.state == LeaseState::Open {
        return Ok(());
    }

    for attempt in 1.. {
        // The listing needs every range and waits for the locks on the keys, so an unavailable
        // range stops the cleanup here, while it holds no lock.
        let keys = LeaseKeys::list(call, lease, &response.spans).await?;
        let deleted = match keys.only_page {
            _ if keys.deletes.is_empty() => break,
            Some(page) if attempt == 1 => delete_in_one_entry(call, lease, page).await,
            _ => {
                keys.delete_under_locks(sender, lease, LOCKED_WAIT * attempt, deadline)
                    .await
            }
        };

        let retry_at = clock::now() + clock::jittered(restart_backoff(attempt));
        match deleted {
            Ok(true) => break,
            Err(error) if error.code == FailureCode::LeaseNotFound || retry_at >= deadline => {
                return Err(error);
            }
            Ok(false) | Err(_) => clock::sleep_until(retry_at).await,
        }
    }
    call.send(Op::Remove(lease.nonce)).await.map(drop)
}

/// The keys of an ended lease. It can lose keys, but gains none.
#[derive(Default)]
struct LeaseKeys {
    /// The keys themselves, if they are in one range and fit in one page.
    only_page: Option<KeysResponse>,
    /// Spans that contain all keys.
    lock_spans: Vec<Span>,
    /// One span delete per page.
    deletes: Vec<Action>,
}

impl LeaseKeys {
    async fn list(call: LeaseCall<'_>, lease: Lease, spans: &[Span]) -> Result<Self, RequestError> {
        // The lease has already ended, so every put that it accepted is at or below this revision.
        let revision = call.sender.revision_bounds(call.deadline).await?.current;
        let mut lister = KeyLister::new(spans, lease.id, Some(revision));

        // Leases with keys in an unavailable range must not occupy the background tasks for long.
        let page_deadline = || call.deadline.min(clock::now() + DEFAULT_DEADLINE);
        let mut keys = Self::default();
        while let Some((page, _)) = lister.next_page(call.sender, page_deadline()).await? {
            let (Some((first, _)), Some(span)) = (page.keys.first(), page.span()) else {
                continue;
            };
            keys.lock_spans.extend(page.lock_spans());
            keys.deletes.push(Action {
                key: first.clone(),
                kind: ActionKind::DeleteSpan {
                    end: span.end().clone(),
                    lease: lease.id,
                    is_expiry: lease.state == LeaseState::Expired,
                },
            });
            keys.only_page = (keys.deletes.len() == 1).then_some(page);
        }
        Ok(keys)
    }

    /// Locks the keys, and deletes those that still have the lease. Returns true on success.
    async fn delete_under_locks(
        self,
        sender: &TxnSender,
        lease: Lease,
        max_wait: Duration,
        deadline: Instant,
    ) -> Result<bool, RequestError> {
        let txn = SpanTxn {
            spans: self.lock_spans,
            caller: PrincipalId::default(),
            leases: AttachedLeases::default(),
            max_wait: Some(max_wait),
        };
        let handle = sender.clone_handle();
        let plan = move |_| {
            let (sender, deletes) = (handle.clone_handle(), self.deletes.clone());
            async move {
                check_same_grant(LeaseCall::new(&sender, None, lease.id, deadline), lease).await?;
                Ok::<_, RequestError>((deletes, true))
            }
        };
        Ok(txn::execute_locked(sender, txn, deadline, plan).await?.1)
    }
}

/// Deletes the keys of `page` without locks. Returns false if one has changed since the listing.
async fn delete_in_one_entry(
    call: LeaseCall<'_>,
    lease: Lease,
    page: KeysResponse,
) -> Result<bool, RequestError> {
    check_same_grant(call, lease).await?;

    let Some((anchor, _)) = page.keys.first().cloned() else {
        return Ok(true);
    };
    let (mut conditions, mut then) = (Vec::new(), Vec::new());
    for (key, revision) in page.keys {
        let kind = ActionKind::removal(lease.state == LeaseState::Expired);
        conditions.push((key.clone(), Condition::Revision(revision)));
        then.push(Action { key, kind });
    }

    let txn = Mutation::Txn(Box::new(Txn {
        conditions,
        then,
        otherwise: Vec::new(),
    }));
    let mut write = WriteOp::new(call.sender, lease.owner, anchor, Condition::None, txn);
    let deadline = call.deadline.min(clock::now() + DEFAULT_DEADLINE);
    let outcome = call.sender.send(&mut write, deadline).await?;
    Ok(matches!(outcome, WriteOutcome::Committed(committed) if committed.conditions_met))
}

/// Fails with "not found" if another router has finished first. The ID, and the keys that name it,
/// may then belong to a new lease.
async fn check_same_grant(call: LeaseCall<'_>, lease: Lease) -> Result<(), RequestError> {
    match call.lease(Op::Get).await?.nonce == lease.nonce {
        true => Ok(()),
        false => Err(AttemptFailure::LeaseNotFound(lease.id).into()),
    }
}

/// Turns "lease not found" into `None`.
pub(super) fn found<T>(result: Result<T, RequestError>) -> Result<Option<T>, RequestError> {
    match result {
        Err(error) if error.code == FailureCode::LeaseNotFound => Ok(None),
        other => other.map(Some),
    }
}
