//! Client leases, independent of the client's protocol (`docs/internals/leases.md`).
//!
//! The system range stores the leases and decides when they end. Stores have no range map, so
//! routers delete the keys. A router reports a lease as not found only after that deletion has
//! committed, except in [`keep_alive_with_max_wait`].
//!
//! * `attachments` adds keys to a lease's list, and removes those that no longer belong to it.
//! * `revocation` deletes the keys of ended leases.

mod attachments;
mod revocation;

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::lease::{Error, Lease, LeaseState, Op, Request, Response};
use holdfast_common::proto::method;
use holdfast_common::security::fair_share::PrincipalId;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Key;

pub(crate) use self::attachments::{attach, keys_by_lease, prepare_retry};
pub(crate) use self::revocation::clean_up_ended_leases;
use crate::diagnostics::timeline::CallTimer;
use crate::dispatch::retry::{AttemptFailure, FailureCode};
use crate::dispatch::sender::{RequestError, RequestSender};

/// Grants a lease. If `id` is [`LeaseId::NONE`], the lease gets a random ID below 2^63.
///
/// # Errors
/// The ID is in use, or the caller has too many leases.
pub(crate) async fn grant(
    sender: &RequestSender,
    caller: PrincipalId,
    id: LeaseId,
    ttl_seconds: u64,
    deadline: Instant,
) -> Result<Lease, RequestError> {
    let nonce = clock::random_id();
    let id = if id.is_some() {
        id
    } else {
        LeaseId((nonce >> 1).max(1))
    };
    let call = LeaseCall::new(sender, Some(caller), id, deadline);
    loop {
        let granted = call.lease(Op::Grant { nonce, ttl_seconds }).await;
        match granted.map_err(outcome_unknown_if_unavailable)? {
            lease if lease.nonce == nonce => return Ok(lease),
            lease if lease.state == LeaseState::Open => {
                return Err(AttemptFailure::LeaseExists(id).into());
            }
            _ => revocation::clean_up_if_ended(sender, id, deadline).await?,
        }
    }
}

/// Makes `id` an open lease with this owner and TTL, whether or not it exists. Only for admins.
pub(crate) async fn restore(
    sender: &RequestSender,
    owner: PrincipalId,
    id: LeaseId,
    ttl_seconds: u64,
    deadline: Instant,
) -> Result<(), RequestError> {
    let (call, nonce) = (
        LeaseCall::new(sender, Some(owner), id, deadline),
        clock::random_id(),
    );
    while call.lease(Op::Restore { nonce, ttl_seconds }).await?.state != LeaseState::Open {
        revocation::clean_up_if_ended(sender, id, deadline).await?;
    }
    Ok(())
}

/// Adds keys to a lease's list after their records were ingested. If the lease has ended, the keys
/// remain until it is restored and they are attached again.
pub(crate) async fn attach_ingested(
    sender: &RequestSender,
    id: LeaseId,
    keys: Vec<Key>,
    deadline: Instant,
) -> Result<(), RequestError> {
    let call = LeaseCall::new(sender, None, id, deadline);
    call.require_open(call.lease(Op::Attach(keys)).await?)
        .await
        .map(drop)
}

/// Restarts a lease's TTL.
///
/// # Errors
/// The lease does not exist or is not the caller's. The same holds for the functions below.
pub(crate) async fn keep_alive(
    sender: &RequestSender,
    caller: PrincipalId,
    id: LeaseId,
    deadline: Instant,
) -> Result<Lease, RequestError> {
    let call = LeaseCall::new(sender, Some(caller), id, deadline);
    call.require_open(call.lease(Op::KeepAlive).await?).await
}

/// Like [`keep_alive`], but reports an ended lease after `max_wait` even if its keys still exist.
pub(crate) async fn keep_alive_with_max_wait(
    sender: &RequestSender,
    caller: PrincipalId,
    id: LeaseId,
    deadline: Instant,
    max_wait: Duration,
) -> Result<Lease, RequestError> {
    let call = LeaseCall::new(sender, Some(caller), id, deadline);
    let lease = call.lease(Op::KeepAlive).await?;
    match clock::timeout(max_wait, call.require_open(lease)).await {
        Ok(Ok(lease)) => Ok(lease),
        _ => Err(AttemptFailure::LeaseNotFound(id).into()),
    }
}

/// Returns a lease with its remaining time.
pub(crate) async fn get(
    sender: &RequestSender,
    caller: PrincipalId,
    id: LeaseId,
    deadline: Instant,
) -> Result<Lease, RequestError> {
    let call = LeaseCall::new(sender, Some(caller), id, deadline);
    call.require_open(call.lease(Op::Get).await?).await
}

/// Returns a lease and the keys that are attached to it, in key order.
pub(crate) async fn keys(
    sender: &RequestSender,
    caller: PrincipalId,
    id: LeaseId,
    deadline: Instant,
) -> Result<(Lease, Vec<Key>), RequestError> {
    let call = LeaseCall::new(sender, Some(caller), id, deadline);
    // Get the revision before the list, so that the list has every key that was attached at it.
    let revision = sender.revision_bounds(deadline).await?.current;
    let listing = call.send(Op::Keys).await?;
    let lease = call.require_open(only_lease(&listing)?).await?;
    let reads = attachments::reads_at(&listing.keys, revision);
    Ok((lease, attachments::still_attached(call, reads).await?))
}

/// Ends a lease and deletes its keys at one revision.
pub(crate) async fn revoke(
    sender: &RequestSender,
    caller: PrincipalId,
    id: LeaseId,
    deadline: Instant,
) -> Result<(), RequestError> {
    // The nonce keeps a delayed request from revoking a later lease with the same ID.
    let nonce = get(sender, caller, id, deadline).await?.nonce;
    let call = LeaseCall::new(sender, Some(caller), id, deadline);
    found(call.send(Op::Revoke(nonce)).await).map_err(outcome_unknown_if_unavailable)?;
    let cleanup = revocation::clean_up_if_ended(sender, id, deadline).await;
    // The lease has ended, so the error must not mean "not applied".
    cleanup.map_err(|error| RequestError {
        code: FailureCode::OutcomeUnknown,
        ..error
    })
}

/// Returns up to `limit` of the leases that the caller may use, in ID order after `after`.
pub(crate) async fn list(
    sender: &RequestSender,
    caller: PrincipalId,
    after: LeaseId,
    limit: u32,
    deadline: Instant,
) -> Result<Vec<Lease>, RequestError> {
    let call = LeaseCall::new(sender, Some(caller), after, deadline);
    Ok(call.send(Op::List(limit)).await?.leases)
}

/// The common arguments of the requests about one lease.
#[derive(Clone, Copy)]
struct LeaseCall<'a> {
    sender: &'a RequestSender,
    caller: Option<PrincipalId>,
    id: LeaseId,
    deadline: Instant,
}

impl<'a> LeaseCall<'a> {
    fn new(
        sender: &'a RequestSender,
        caller: Option<PrincipalId>,
        id: LeaseId,
        deadline: Instant,
    ) -> Self {
        Self {
            sender,
            caller,
            id,
            deadline,
        }
    }

    async fn send(self, op: Op) -> Result<Response, RequestError> {
        let Self {
            sender,
            caller,
            id,
            deadline,
        } = self;
        let timer = CallTimer::start_system(method::LEASE);
        let response = sender
            .sequencer()
            .lease(Request { caller, id, op }, deadline)
            .await;
        let is_unavailable = matches!(response, Err(Error::Unavailable(_)));
        timer.finish(is_unavailable.then_some(AttemptFailure::SequencerUnavailable));
        Ok(response.map_err(|error| match error {
            Error::NotFound => AttemptFailure::LeaseNotFound(id),
            Error::NotOwner => AttemptFailure::LeaseNotOwned(id),
            Error::TooManyLeases => AttemptFailure::TooManyLeases,
            Error::TooManyKeys => AttemptFailure::TooManyLeaseKeys(id),
            Error::DiskFull => AttemptFailure::DiskFull,
            Error::Unavailable(reason) => {
                tracing::debug!(reason, "lease request failed");
                AttemptFailure::SequencerUnavailable
            }
        })?)
    }

    /// Sends an operation that returns the lease.
    async fn lease(self, op: Op) -> Result<Lease, RequestError> {
        only_lease(&self.send(op).await?)
    }

    /// Returns `lease` if it is open. Otherwise deletes its keys and reports it as not found.
    async fn require_open(self, lease: Lease) -> Result<Lease, RequestError> {
        if lease.state == LeaseState::Open {
            return Ok(lease);
        }
        revocation::clean_up_if_ended(self.sender, self.id, self.deadline).await?;
        Err(AttemptFailure::LeaseNotFound(self.id).into())
    }
}

fn only_lease(response: &Response) -> Result<Lease, RequestError> {
    Ok(*response
        .leases
        .first()
        .ok_or(AttemptFailure::InvalidResponse)?)
}

/// Turns "lease not found" into `None`.
fn found<T>(result: Result<T, RequestError>) -> Result<Option<T>, RequestError> {
    match result {
        Err(error) if error.code == FailureCode::LeaseNotFound => Ok(None),
        other => other.map(Some),
    }
}

fn outcome_unknown_if_unavailable(mut error: RequestError) -> RequestError {
    if error.code == FailureCode::Unavailable {
        error.code = FailureCode::OutcomeUnknown;
    }
    error
}
