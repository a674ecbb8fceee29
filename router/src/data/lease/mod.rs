//! Client leases, independent of the client's protocol (`docs/internals/leases.md`).
//!
//! The system range stores the leases and decides when they end. Stores have no range map, so
//! routers delete the keys. A router reports a lease as not found only after that deletion has
//! committed, except in [`Leases::keep_alive_with_max_wait`].
//!
//! A lease is *open* until it expires or is revoked. Its ID can then be granted again, so each
//! grant has a *nonce*, a number that distinguishes it from other grants of that ID.
//!
//! `revocation` deletes the keys of ended leases.

mod revocation;

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::{StreamExt, stream};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::lease::{Lease, LeaseState, Op, Response};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Key;
use holdfast_common::types::principal::PrincipalId;

pub(crate) use self::revocation::{clean_up_ended_leases, found};
use self::revocation::{clean_up_if_ended, clean_up_in_one_range};
use crate::cluster::dispatch::lease_call::{LeaseCall, only_lease};
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::sender::RequestError;
use crate::data::kv::key_list::KeyLister;
use crate::data::kv::span_delete::Deleted;
use crate::data::txn::TxnSender;
use crate::problem::ProblemCode;

/// Memory that a listed key needs in addition to its bytes.
const KEY_OVERHEAD_BYTES: usize = 64;

/// Limits on the cleanup that one page of `list` does: its concurrency and its duration.
const LIST_CLEANUPS: usize = 16;
const LIST_CLEANUP_TIME: Duration = Duration::from_secs(1);

/// The lease operations of one request.
#[derive(Clone, Copy)]
pub(crate) struct Leases<'a> {
    pub sender: &'a TxnSender,
    /// The principal to which the operations are charged.
    pub caller: PrincipalId,
    pub deadline: Instant,
}

impl<'a> Leases<'a> {
    /// Returns the arguments of a request about the lease `id`.
    pub(crate) fn call(self, id: LeaseId) -> LeaseCall<'a> {
        LeaseCall::new(self.sender, Some(self.caller), id, self.deadline)
    }

    /// Grants a lease. If `id` is [`LeaseId::NONE`], the lease gets a random ID below 2^63.
    ///
    /// # Errors
    /// The ID is in use, or the caller has too many leases.
    pub(crate) async fn grant(self, id: LeaseId, ttl_seconds: u64) -> Result<Lease, RequestError> {
        // A late copy of a grant could bring back a lease that has ended. So a grant carries a
        // *version*, a count of the batches that the lease service had committed before the grant
        // was first sent. If the service cannot rule out that it has removed this lease since, it
        // rejects the grant as stale, and returns the current version.
        //
        // A grant with a random ID uses the cached version, and after a rejection starts over with
        // another ID. That is impossible if the client chose the ID. The first request then has no
        // version and only obtains the current one, so that an old cached version cannot cause a
        // rejection. If the second is rejected too, the grant fails.
        let cached_version = self.sender.known_lease_version();
        let mut known_version = (!id.is_some()).then(|| cached_version.load(Relaxed));
        loop {
            let random = clock::random_id();
            let (new_id, nonce) = if id.is_some() {
                (id, random)
            } else {
                let id = LeaseId((random >> 1).max(1));
                (id, generated_nonce(id))
            };
            let op = Op::Grant {
                nonce,
                ttl_seconds,
                known_version,
            };

            // The response is the lease that has the ID now. Another nonce means that it is from
            // another grant. If that lease has ended, delete its keys to free the ID, and try
            // again.
            match self.call(new_id).lease(op).await {
                Ok(lease) if lease.nonce == nonce => return Ok(lease),
                Ok(lease) if lease.state == LeaseState::Open => {
                    return Err(AttemptFailure::LeaseExists(new_id).into());
                }
                Ok(_) => {
                    clean_up_if_ended(self.sender, new_id, self.deadline).await?;
                }
                Err(error) => match error.failure {
                    // A grant under a new random ID cannot bring back a lease that has ended.
                    AttemptFailure::StaleGrant(version)
                        if known_version.is_none() || !id.is_some() =>
                    {
                        cached_version.store(version, Relaxed);
                        known_version = Some(version);
                    }
                    _ => return Err(outcome_unknown_if_unavailable(error)),
                },
            }
        }
    }

    /// Makes `id` an open lease of the caller, whether or not it exists. Only for restores.
    pub(crate) async fn restore(self, id: LeaseId, ttl_seconds: u64) -> Result<(), RequestError> {
        let call = self.call(id);
        let nonce = clock::random_id();
        while call.lease(Op::Restore { nonce, ttl_seconds }).await?.state != LeaseState::Open {
            clean_up_if_ended(self.sender, id, self.deadline).await?;
        }
        Ok(())
    }

    /// Restarts a lease's TTL.
    ///
    /// # Errors
    /// The lease does not exist. The same holds for the functions below.
    pub(crate) async fn keep_alive(self, id: LeaseId) -> Result<Lease, RequestError> {
        let lease = self.call(id).lease(Op::KeepAlive).await?;
        self.require_open(lease).await
    }

    /// Like [`Self::keep_alive`], but reports an ended lease after `max_wait` even if its keys
    /// still exist.
    pub(crate) async fn keep_alive_with_max_wait(
        self,
        id: LeaseId,
        max_wait: Duration,
    ) -> Result<Lease, RequestError> {
        let lease = self.call(id).lease(Op::KeepAlive).await?;
        match clock::timeout(max_wait, self.require_open(lease)).await {
            Ok(Ok(lease)) => Ok(lease),
            _ => Err(AttemptFailure::LeaseNotFound(id).into()),
        }
    }

    /// Returns a lease with its remaining time.
    pub(crate) async fn get(self, id: LeaseId) -> Result<Lease, RequestError> {
        self.require_open(self.call(id).lease(Op::Get).await?).await
    }

    /// Returns a lease and its keys in order, if `reserve` accepts their total size. As in etcd, a
    /// key that is attached or detached during the call may or may not be listed.
    pub(crate) async fn keys(
        self,
        id: LeaseId,
        reserve: impl Fn(usize) -> bool,
    ) -> Result<(Lease, Vec<Key>), RequestError> {
        // A lease records only the *spans* in which it may have keys, and those are searched. Get
        // the revision first, so that the spans contain every key that was attached at it.
        let revision = self.sender.revision_bounds(self.deadline).await?.current;
        let response = self.call(id).send(Op::Spans).await?;
        let nonce = self.require_open(only_lease(&response)?).await?.nonce;

        let mut lister = KeyLister::new(&response.spans, id, Some(revision));
        let mut keys = Vec::new();
        let mut bytes = 0;
        while let Some((page, _)) = lister.next_page(self.sender, self.deadline).await? {
            for (key, _) in page.keys {
                bytes += KEY_OVERHEAD_BYTES + key.as_bytes().len();
                keys.push(key);
            }
            if !reserve(bytes) {
                return Err(AttemptFailure::RouterOverloaded.into());
            }
        }

        // If the lease has ended meanwhile, some of its keys may be missing.
        match self.get(id).await? {
            lease if lease.nonce == nonce => Ok((lease, keys)),
            _ => Err(AttemptFailure::LeaseNotFound(id).into()),
        }
    }

    /// Ends a lease and deletes its keys at one revision.
    pub(crate) async fn revoke(self, id: LeaseId) -> Result<Deleted, RequestError> {
        // A revocation must name the lease's nonce, which normally takes a read first. But if a
        // router generated the ID, the nonce follows from it. So send the read and a revocation
        // with that nonce together, and revoke again if the guess was wrong. The leader serves the
        // read first, and it shows whether the lease had already ended.
        let call = self.call(id);
        let (lease, revoked) = tokio::join!(
            biased;
            call.lease(Op::Get),
            call.send(Op::Revoke(generated_nonce(id), None)),
        );

        // If the read had to be sent again, it may have found the effect of this revocation.
        let lease = async { self.require_open(lease?).await }.await;
        let lease = lease.map_err(outcome_unknown_if_unavailable)?;

        let revoked = if lease.nonce == generated_nonce(id) {
            revoked
        } else {
            call.send(Op::Revoke(lease.nonce, None)).await
        };
        Ok(self.finish_revoke(id, revoked).await?.unwrap_or_default())
    }

    /// Like [`Self::revoke`], but returns `None`, and changes nothing, if `lease` no longer has the
    /// put pause with the ID `pause`.
    ///
    /// The caller has paused the puts with the lease while it checked the client's rights to its
    /// keys. If the pause has ended, a key may have been attached since that check.
    pub(crate) async fn revoke_if_paused(
        self,
        lease: Lease,
        pause: Option<u64>,
    ) -> Result<Option<Deleted>, RequestError> {
        // The nonce keeps a delayed request from revoking a later lease with the same ID.
        let Lease { id, nonce, .. } = self.require_open(lease).await?;
        let revoked = self.call(id).send(Op::Revoke(nonce, pause)).await;
        self.finish_revoke(id, revoked).await
    }

    /// Deletes the keys of a lease after the response to its revocation, unless it is still open.
    async fn finish_revoke(
        self,
        id: LeaseId,
        revoked: Result<Response, RequestError>,
    ) -> Result<Option<Deleted>, RequestError> {
        // Try the shorter path for a lease whose spans are all in one range, and else the general
        // one.
        if let Some(response) = found(revoked).map_err(outcome_unknown_if_unavailable)? {
            let lease = only_lease(&response)?;
            if lease.state == LeaseState::Open {
                return Ok(None);
            }
            let cleanup = clean_up_in_one_range(self.sender, lease, &response.spans, self.deadline);
            if let Some(deleted) = cleanup.await {
                return Ok(Some(deleted));
            }
        }

        match clean_up_if_ended(self.sender, id, self.deadline).await {
            Ok(keys) => Ok(Some(Deleted {
                revision: None,
                keys: keys as u64,
            })),
            // The lease has ended, so the error must not mean "not applied".
            Err(error) => Err(RequestError {
                code: ProblemCode::OutcomeUnknown,
                ..error
            }),
        }
    }

    /// Returns up to `limit` leases in ID order after `after`. If there may be more, also returns
    /// the ID after which to continue.
    pub(crate) async fn list(
        self,
        after: LeaseId,
        limit: u32,
    ) -> Result<(Vec<Lease>, Option<LeaseId>), RequestError> {
        let leases = self.call(after).send(Op::List(limit)).await?.leases;
        let next = leases
            .last()
            .filter(|_| leases.len() >= limit as usize)
            .map(|last| last.id);

        // A lease is listed for as long as its keys may exist.
        let sender = self.sender;
        let deadline = self.deadline.min(clock::now() + LIST_CLEANUP_TIME);
        let unless_gone = move |lease: Lease| async move {
            let is_gone = lease.state != LeaseState::Open
                && clock::now() < deadline
                && clean_up_if_ended(sender, lease.id, deadline).await.is_ok();
            (!is_gone).then_some(lease)
        };
        let leases: Vec<_> = stream::iter(leases)
            .map(unless_gone)
            .buffered(LIST_CLEANUPS)
            .collect()
            .await;
        Ok((leases.into_iter().flatten().collect(), next))
    }

    /// Returns `lease` if it is open. Otherwise deletes its keys and reports it as not found.
    async fn require_open(self, lease: Lease) -> Result<Lease, RequestError> {
        if lease.state == LeaseState::Open {
            return Ok(lease);
        }
        clean_up_if_ended(self.sender, lease.id, self.deadline).await?;
        Err(AttemptFailure::LeaseNotFound(lease.id).into())
    }
}

/// Returns the nonce of a lease whose random ID a router has generated. A later lease can have that
/// ID only if a client chooses it, and then has a random nonce.
fn generated_nonce(id: LeaseId) -> u64 {
    id.0 << 1
}

/// Changes "not applied" to "unknown", for an operation of which an earlier request may have taken
/// effect.
fn outcome_unknown_if_unavailable(mut error: RequestError) -> RequestError {
    if error.code == ProblemCode::Unavailable {
        error.code = ProblemCode::OutcomeUnknown;
    }
    error
}
