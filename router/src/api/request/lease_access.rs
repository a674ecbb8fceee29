//! Authorizes the use of a lease. As in etcd, that needs rights to all of its keys. The one
//! exception is a renewal by the lease's owner.
//!
//! A lease without keys would pass that check for every user who knows its ID. So only its *owner*,
//! the user who granted it, may attach the first key. For other uses, a user must [take
//! part](Requester::takes_part_in) in the lease: own it, or have rights to one of its keys.
//!
//! Before a key is attached, a span that contains it is *registered* with the lease, so the lease
//! has keys only in those spans (`docs/internals/leases.md`). A client with rights to all keys
//! needs no check. For any other (a *restricted* client), the router reads the spans, and looks for
//! one key in the parts that are outside the client's rights. Such a client registers only spans
//! that it may write, so normally no part remains.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryFutureExt, TryStreamExt, stream};
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::lease::{Lease, LeaseNonces, Op};
use holdfast_common::security::acl::{AccessAction, AccessTarget, Rights};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::MAX_LOCK_SPANS;
use holdfast_common::types::principal::PrincipalId;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::span_set::SpanSet;

use super::Requester;
use crate::cluster::dispatch::lease_call::only_lease;
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::sender::RequestError;
use crate::data::kv::key_list::KeyLister;
use crate::data::kv::span_delete::Deleted;
use crate::data::lease::{Leases, found};
use crate::problem::{Problem, ProblemCode};

/// Maximum number of leases that one request checks at once.
const CONCURRENCY: usize = 32;

/// Minimum number of leases that a listing fetches at once, because most may be hidden.
const MIN_FETCHED: u32 = 4_096;

/// A lease and the spans in which it may have keys.
struct LeaseSpans {
    lease: Lease,
    spans: SpanSet,
}

impl Requester {
    /// Checks that the principal may perform `action` on all keys of a lease, if it exists.
    pub(crate) async fn authorize_lease(
        &self,
        action: AccessAction,
        id: LeaseId,
        deadline: Instant,
    ) -> Result<(), Problem> {
        if self.is_restricted(action) {
            // Boxed to keep the caller's future small.
            Box::pin(self.check_lease(action, id, BTreeSet::new(), deadline)).await?;
        }
        Ok(())
    }

    /// Checks that the principal may renew a lease, if it exists.
    pub(crate) async fn authorize_renewal(
        &self,
        id: LeaseId,
        deadline: Instant,
    ) -> Result<(), Problem> {
        if self.is_restricted(AccessAction::Write) {
            // Boxed to keep the future of a keep-alive small.
            Box::pin(self.check_renewal(id, deadline)).await?;
        }
        Ok(())
    }

    /// The owner needs rights only to one key of the lease. Another user could otherwise make the
    /// owner's keys expire, by attaching a key concurrently with the owner's first put.
    async fn check_renewal(&self, id: LeaseId, deadline: Instant) -> Result<(), Problem> {
        let action = AccessAction::Write;
        let Some(found) = self.lease_spans(id, deadline).await? else {
            return Ok(());
        };
        if found.lease.owner != PrincipalId::Anonymous
            && !self.takes_part_in(&found, action, deadline).await?
        {
            return self.deny_unless_ended(id, deadline).await;
        }
        if self
            .find_denied_key(action, &found, deadline)
            .await?
            .is_none()
        {
            return Ok(());
        }

        if self.owns(&found.lease) {
            let rights = self.principal.rights();
            let spans = found.spans.iter();
            let writable = Vec::from_iter(spans.flat_map(|it| rights.write.within(it)));
            if self.find_key(id, &writable, deadline).await?.is_some() {
                return Ok(());
            }
        }
        self.authorize_lease(action, id, deadline).await
    }

    /// Like [`Self::authorize_key`], for a key whose name the principal must not learn.
    pub(crate) fn authorize_leased_key(
        &self,
        action: AccessAction,
        key: &Key,
    ) -> Result<(), Problem> {
        let detail = "this request needs permission for all keys of the lease";
        self.authorize_key(action, key.as_bytes())
            .map_err(|problem| Problem::new(problem.code, detail))
    }

    fn owns(&self, lease: &Lease) -> bool {
        lease.owner == self.principal.id()
    }

    /// Returns true if the principal has granted the lease, or has rights to one of its keys.
    ///
    /// Rights in one of its spans are not enough, because a client with rights to all keys
    /// registers whole ranges. They count only for a lease without an owner.
    async fn takes_part_in(
        &self,
        found: &LeaseSpans,
        action: AccessAction,
        deadline: Instant,
    ) -> Result<bool, RequestError> {
        if self.owns(&found.lease) {
            return Ok(true);
        }
        let rights = self.principal.rights();
        let spans = found.spans.iter();
        let allowed = Vec::from_iter(spans.flat_map(|it| rights.keys(action).within(it)));
        if found.lease.owner == PrincipalId::Anonymous {
            return Ok(!allowed.is_empty());
        }
        let key = self.find_key(found.lease.id, &allowed, deadline).await?;
        Ok(key.is_some())
    }

    /// Fails and writes to the audit log, unless the principal is an admin or the lease has ended.
    ///
    /// A user who shared a lease no longer takes part in it once its keys are deleted. That user's
    /// request must then go on, and find that the lease does not exist.
    async fn deny_unless_ended(&self, id: LeaseId, deadline: Instant) -> Result<(), Problem> {
        if found(self.leases(deadline).get(id).await)?.is_none() {
            return Ok(());
        }
        let detail = "the lease belongs to another user: grant a lease of your own";
        self.authorize_admin()
            .map_err(|problem| Problem::new(problem.code, detail))
    }

    /// Reports a lease in which the principal takes no part as not found.
    pub(crate) async fn hide_foreign_lease(
        &self,
        id: LeaseId,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        if self.is_restricted(AccessAction::Read)
            && let Some(found) = self.lease_spans(id, deadline).await?
            && !self
                .takes_part_in(&found, AccessAction::Read, deadline)
                .await?
            && !self
                .takes_part_in(&found, AccessAction::Write, deadline)
                .await?
        {
            return Err(AttemptFailure::LeaseNotFound(id).into());
        }
        Ok(())
    }

    /// Revokes a lease, if the principal may write all keys that it has at that moment. Returns the
    /// revision at which they were deleted, if it is known.
    pub(crate) async fn revoke_lease(
        &self,
        id: LeaseId,
        deadline: Instant,
    ) -> Result<Option<Revision>, Problem> {
        // Revoking for a restricted client starts a put pause, which delays other clients' puts
        // with the lease. So check the rights first, and let only a principal that passes start
        // one.
        self.authorize_lease(AccessAction::Write, id, deadline)
            .await?;
        let _slot = self.reserve_txn()?;

        let deleted = if self.is_restricted(AccessAction::Write) {
            self.revoke_restricted(id, deadline).await?
        } else {
            self.leases(deadline).revoke(id).await?
        };
        self.charge_deletes(deleted.keys as usize);
        Ok(deleted.revision)
    }

    async fn revoke_restricted(&self, id: LeaseId, deadline: Instant) -> Result<Deleted, Problem> {
        let action = AccessAction::Write;
        let found = self.lease_spans(id, deadline).await?;
        let not_found = || RequestError::from(AttemptFailure::LeaseNotFound(id));
        let found = found.ok_or_else(not_found)?;
        if !self.takes_part_in(&found, action, deadline).await? {
            self.deny_unless_ended(id, deadline).await?;
            return Err(not_found().into());
        }

        let leases = self.leases(deadline);
        // Another user could attach a key between the check and the revocation. So start a put
        // pause (`Op::Fence`), check again, and revoke only if no put has ended the pause.
        loop {
            let response = leases.call(id).send(Op::Fence).await?;
            let lease = only_lease(&response)?;
            if lease.nonce != found.lease.nonce {
                return Err(not_found().into());
            }
            self.authorize_lease(action, id, deadline).await?;
            if let Some(deleted) = leases.revoke_if_paused(lease, response.fence).await? {
                return Ok(deleted);
            }
        }
    }

    /// Checks that the principal may attach each key, which it may write, to its lease. Skips
    /// [`LeaseId::NONE`]. Returns the nonces of the leases that needed a check.
    pub(super) fn authorize_attachments<'k>(
        &self,
        puts: impl IntoIterator<Item = (LeaseId, &'k Key)>,
        deadline: Instant,
    ) -> impl Future<Output = Result<LeaseNonces, Problem>> + Send {
        let mut leases = BTreeMap::<_, BTreeSet<_>>::new();
        for (id, key) in puts {
            if id.is_some() && self.is_restricted(AccessAction::Write) {
                leases.entry(id).or_default().insert(key.clone());
            }
        }
        async move {
            if leases.is_empty() {
                return Ok(LeaseNonces::new());
            }
            // A router that assumes cluster version 0.4 would send the write without its nonces.
            if !self.service.membership.knows_cluster_version() {
                let detail = "the router has not registered with the placement driver yet: retry";
                return Err(Problem::new(ProblemCode::Unavailable, detail));
            }

            let check = |(id, keys)| {
                self.check_lease(AccessAction::Write, id, keys, deadline)
                    .map_ok(move |nonce| (id, nonce))
            };
            stream::iter(leases)
                .map(check)
                .buffered(CONCURRENCY)
                .try_collect()
                .await
        }
    }

    /// Returns up to `limit` readable leases in ID order after `after`. If there may be more, also
    /// returns the last one's ID. Neither that cursor nor a short page may reveal a hidden lease.
    pub(crate) async fn list_leases(
        &self,
        mut after: LeaseId,
        limit: u32,
        deadline: Instant,
    ) -> Result<(Vec<Lease>, Option<LeaseId>), RequestError> {
        let fetched = if self.is_restricted(AccessAction::Read) {
            limit.max(MIN_FETCHED)
        } else {
            limit
        };
        let mut visible = Vec::new();
        loop {
            let (mut page, next) = self.leases(deadline).list(after, fetched).await?;
            self.remove_unrelated(&mut page);
            for leases in page.chunks(CONCURRENCY.max(limit as usize)) {
                visible.extend(self.readable_leases(leases.to_vec(), deadline).await?);
                if visible.len() >= limit as usize {
                    visible.truncate(limit as usize);
                    let cursor = visible.last().map(|lease| lease.id);
                    return Ok((visible, cursor));
                }
            }
            match next {
                Some(next) => after = next,
                None => return Ok((visible, None)),
            }
        }
    }

    /// Removes the leases of other tenants that may write no key that the principal may read.
    ///
    /// Each remaining lease takes a request to check. A tenant with many leases could otherwise
    /// make the listings of all others time out, and use up their rate limits.
    fn remove_unrelated(&self, leases: &mut Vec<Lease>) {
        let table = self.service.authorizer.fresh_table();
        let Some(table) = table
            .ok()
            .filter(|_| self.is_restricted(AccessAction::Read))
        else {
            return;
        };

        let (rules, rights) = (table.rules(), self.principal.rights());
        let others = leases.iter().filter(|lease| !self.owns(lease));
        let owners = BTreeSet::from_iter(others.map(|lease| lease.owner));
        let mut unrelated = BTreeSet::new();
        for user in rules.users.values() {
            let owner = PrincipalId::Tenant(user.id);
            let is_readable = |span: &Span| rights.read.within(span).next().is_some();
            if owners.contains(&owner) && !Rights::of(user, rules).write.iter().any(is_readable) {
                unrelated.insert(owner);
            }
        }
        leases.retain(|lease| !unrelated.contains(&lease.owner));
    }

    /// Returns those of `leases` whose keys the principal may read.
    pub(crate) async fn readable_leases(
        &self,
        leases: Vec<Lease>,
        deadline: Instant,
    ) -> Result<Vec<Lease>, RequestError> {
        if !self.is_restricted(AccessAction::Read) {
            return Ok(leases);
        }
        self.charge_lease_checks(leases.len());
        let if_readable = |lease: Lease| async move {
            let action = AccessAction::Read;
            let is_visible = match self.lease_spans(lease.id, deadline).await? {
                Some(found) if self.takes_part_in(&found, action, deadline).await? => self
                    .find_denied_key(action, &found, deadline)
                    .await?
                    .is_none(),
                _ => false,
            };
            Ok::<_, RequestError>(is_visible.then_some(lease))
        };
        let checked: Vec<_> = stream::iter(leases)
            .map(if_readable)
            .buffered(CONCURRENCY)
            .try_collect()
            .await?;
        Ok(checked.into_iter().flatten().collect())
    }

    fn is_restricted(&self, action: AccessAction) -> bool {
        self.principal
            .authorize(action, AccessTarget::Span(&Span::everything()))
            .is_err()
    }

    /// Checks the keys of a lease, and then registers spans for `new_keys`. Returns its nonce.
    async fn check_lease(
        &self,
        action: AccessAction,
        id: LeaseId,
        new_keys: BTreeSet<Key>,
        deadline: Instant,
    ) -> Result<u64, Problem> {
        // A put with a missing lease cannot be rejected here: it may be in a branch that is not
        // taken, or be the retry of one that was applied. The store decides that. A random nonce
        // matches no lease that is granted in the meantime.
        let Some(existing) = self.lease_spans(id, deadline).await? else {
            return Ok(clock::random_id());
        };

        // The call in the loop normally fails. But the principal of a long-lived stream can gain
        // the right to the key meanwhile, and the search must then continue.
        while let Some(key) = self.find_denied_key(action, &existing, deadline).await? {
            self.authorize_leased_key(action, &key)?;
        }

        // The owner may have attached a key since the search above, so only a key that the
        // principal may write shows that it shares the lease. A lease from before authentication
        // was turned on has no owner, and its client must be able to go on using it.
        if !new_keys.is_empty()
            && existing.lease.owner != PrincipalId::Anonymous
            && !self.takes_part_in(&existing, action, deadline).await?
        {
            self.deny_unless_ended(id, deadline).await?;
            return Ok(existing.lease.nonce);
        }

        let mut spans = existing.spans;
        let call = self.leases(deadline).call(id);
        let rights = self.principal.rights();
        for key in new_keys {
            let range = call.sender.routing.range_span_or_key(&key);
            let span = rights
                .write
                .within(&range)
                .find(|it| it.contains(key.as_ref()));
            if let Some(span) = span.filter(|_| !spans.contains(key.as_ref())) {
                spans.insert(span.clone());
                // A transaction locks at most `MAX_LOCK_SPANS` spans. With more, deleting the
                // lease's keys would also lock the keys between the principal's permissions.
                if rights
                    .write
                    .iter()
                    .filter(|it| spans.within(it).next().is_some())
                    .count()
                    > MAX_LOCK_SPANS
                {
                    let detail = "the lease has keys under 64 separate permissions: use another";
                    return Err(Problem::new(ProblemCode::InvalidParameter, detail));
                }

                // Stop if the ID has been granted again, because that lease is not the client's.
                let lease = found(call.lease(Op::Register(span)).await)?;
                if lease.is_none_or(|it| it.nonce != existing.lease.nonce) {
                    break;
                }
            }
        }
        Ok(existing.lease.nonce)
    }

    /// Returns `None` if the lease does not exist.
    async fn lease_spans(
        &self,
        id: LeaseId,
        deadline: Instant,
    ) -> Result<Option<LeaseSpans>, RequestError> {
        let call = self.leases(deadline).call(id);
        let Some(response) = found(call.send(Op::Spans).await)? else {
            return Ok(None);
        };
        let lease = only_lease(&response)?;
        let spans = response.spans;
        Ok(Some(LeaseSpans { lease, spans }))
    }

    /// Returns the first key of a lease on which the principal may not act.
    async fn find_denied_key(
        &self,
        action: AccessAction,
        found: &LeaseSpans,
        deadline: Instant,
    ) -> Result<Option<Key>, RequestError> {
        let rights = self.principal.rights();
        let spans = found.spans.iter();
        let denied = Vec::from_iter(spans.flat_map(|it| rights.keys(action).missing_from(it)));
        self.find_key(found.lease.id, &denied, deadline).await
    }

    /// Returns the first key of a lease in the sorted `spans`.
    async fn find_key(
        &self,
        id: LeaseId,
        spans: &[Span],
        deadline: Instant,
    ) -> Result<Option<Key>, RequestError> {
        if spans.is_empty() {
            return Ok(None);
        }

        // With a revision, the listing includes every acknowledged put.
        let call = self.leases(deadline).call(id);
        let revision = call.sender.revision_bounds(deadline).await?.current;
        let mut lister = KeyLister::new(spans, id, Some(revision));
        while let Some((page, _)) = lister.next_page(call.sender, deadline).await? {
            if let Some((key, _)) = page.keys.into_iter().next() {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    /// Returns the lease operations, which the caller must authorize.
    pub(crate) fn leases(&self, deadline: Instant) -> Leases<'_> {
        Leases {
            sender: &self.service.sender,
            caller: self.principal.id(),
            deadline,
        }
    }
}
