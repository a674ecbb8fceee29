//! Leader fortification for one replica: a hibernated leader holds its lease while a quorum has
//! fortified it and their stores renew their support.
//!
//! A store's *support* is one renewable promise to another store. A follower *fortifies* its leader
//! by joining that promise: it does not vote against the leader while the support lasts. When a
//! follower withdraws, its store starts a new support *epoch*, so a fortification counts only in
//! the epoch in which it was given.
//!
//! See [fortification](holdfast_raft::fortification) for the safety argument and [store
//! support](crate::hibernation::state::store_support) for the messages between stores.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::hibernation::ExpectedLeader;
use holdfast_common::proto::raft::Route;
use holdfast_common::types::ids::{ReplicaId, StoreId};
use holdfast_raft::fortification::Support;
use parking_lot::Mutex;

use super::policy::HibernateState;
use crate::replica::Replica;
use crate::replica::read::lease::LeaderStatus;

/// The followers that have fortified a hibernated leader.
#[derive(Debug, Default)]
pub(crate) struct Fortifiers(Mutex<FortifiersInner>);

#[derive(Debug, Default)]
struct FortifiersInner {
    /// Each such follower, with the support epoch of its store.
    followers: Vec<(ReplicaId, u64)>,
    /// True while a fortification request for this range is queued.
    is_requested: bool,
}

impl Replica {
    /// Returns the age of the latest quorum support for this hibernated leader in the term of
    /// `status`. If there is no valid support, queues a fortification request and returns `None`.
    /// An active replica returns `None` without a request.
    pub(crate) fn fortified_ack_age(&self, status: &LeaderStatus) -> Option<Duration> {
        if !self.is_hibernated() {
            return None;
        }

        // Support is valid for as long as a lease, unless the machine was suspended since. Use the
        // cached time if it is still valid, and otherwise compute it from the latest renewals.
        let now = clock::now();
        let lease_config = self.ctx.effective_lease_config();
        let is_valid = |since: &Instant| {
            let age = self.ctx.hibernation.suspend.elapsed(*since);
            age.is_some_and(|age| age + lease_config.margin < lease_config.duration)
        };
        let cached = self
            .fortification
            .quorum_supported_since(status.term)
            .filter(is_valid);
        let since = cached.or_else(|| {
            let state = self.hibernate_state()?;
            let since = self.quorum_support_since(now).filter(is_valid)?;
            let is_recorded = self.if_still_hibernated(&state, || {
                self.fortification.record_quorum_support(status.term, since)
            });
            is_recorded.then_some(since)
        });

        if since.is_none() {
            let is_first = !std::mem::replace(&mut self.fortifiers.0.lock().is_requested, true);
            if is_first {
                self.ctx
                    .hibernation
                    .support
                    .request_fortification(self.range);
            }
        }
        Some(now.saturating_duration_since(since?))
    }

    /// Returns the time from which a quorum supports this leader, if one does.
    ///
    /// Each follower's support runs from the time at which this store requested its latest renewal.
    /// So take the most recently renewed voters that form a quorum with the leader, and return the
    /// oldest of their times.
    pub(crate) fn quorum_support_since(&self, now: Instant) -> Option<Instant> {
        let membership = self.stored_membership();
        let inner = self.fortifiers.0.lock();
        // A joint configuration needs two quorums, and gets no lease from support.
        let [voters] = membership.membership().get_joint_config().as_slice() else {
            return None;
        };
        let request_times = inner.followers.iter().filter_map(|(id, epoch)| {
            let node = membership
                .membership()
                .get_node(id)
                .filter(|_| voters.contains(id))?;
            self.ctx
                .hibernation
                .support
                .supported_since(node.store, *epoch, now)
        });
        let mut request_times: Vec<_> = request_times.collect();
        request_times.sort_unstable_by(|a, b| b.cmp(a));
        // Together with the leader, half of the voters (rounded down) form a quorum.
        request_times
            .get((voters.len() / 2).checked_sub(1)?)
            .copied()
    }

    /// Returns a fortification request for each other voter, with its store. Empty unless this is a
    /// hibernated leader.
    pub(crate) fn fortification_requests(&self) -> Vec<(StoreId, ExpectedLeader)> {
        self.fortifiers.0.lock().is_requested = false;
        let Some(state) = self.hibernate_state().filter(|state| state.is_leader) else {
            return Vec::new();
        };
        let membership = self.stored_membership();
        let others = membership
            .membership()
            .voter_ids()
            .filter(|id| *id != self.id);
        let requests = others.filter_map(|to| {
            let route = Route {
                range: self.range,
                from: self.id,
                to,
            };
            let request = ExpectedLeader {
                route,
                term: state.term,
            };
            Some((membership.membership().get_node(&to)?.store, request))
        });
        requests.collect()
    }

    /// Records that the follower addressed by `request` fortified this leader in its store's
    /// support `epoch`. Ignored unless the leader is still hibernated in the request's term.
    pub(crate) fn record_fortifier(&self, request: &ExpectedLeader, epoch: u64) {
        let Some(state) = self
            .hibernate_state()
            .filter(|state| state.is_leader && state.term == request.term)
        else {
            return;
        };
        let follower = request.route.to;
        self.if_still_hibernated(&state, || {
            let mut fortifiers = self.fortifiers.0.lock();
            fortifiers.followers.retain(|(id, _)| *id != follower);
            fortifiers.followers.push((follower, epoch));
            true
        });
    }

    /// Fortifies the leader that this follower hibernated under, which must be on `store`. Returns
    /// true on success.
    pub(crate) fn fortify_leader(
        &self,
        request: &ExpectedLeader,
        store: StoreId,
        support: &Arc<Support>,
    ) -> bool {
        let is_own_leader = |state: &Arc<HibernateState>| {
            !state.is_leader && (state.leader, state.term) == (request.route.from, request.term)
        };
        let Some(state) = self.hibernate_state().filter(is_own_leader) else {
            return false;
        };
        let is_leader_store = self.store_of(state.leader) == Some(store);
        is_leader_store
            && self.if_still_hibernated(&state, || self.fortification.fortify(state.term, support))
    }

    /// Withdraws the fortification that this replica gave and discards those it received. Called
    /// when it wakes or stops.
    pub(crate) fn withdraw_fortification(&self) {
        self.fortification.withdraw();
        self.fortifiers.0.lock().followers.clear();
    }

    /// A follower that has fortified a leader cannot vote until its support ends. Returns true if
    /// that takes at most one heartbeat interval, so that a candidate can wait for it.
    ///
    /// Leaders up to `released_term` have requested a transfer, which releases their fortification.
    pub(crate) fn can_vote_soon(&self, released_term: Option<u64>) -> bool {
        if let Some(term) = released_term {
            self.fortification.release(term);
        }
        self.fortification.vote_blocked_for(clock::now()) <= self.ctx.hibernation.heartbeat_interval
    }
}
