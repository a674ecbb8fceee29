//! Sleeping leaders that serve reads on the word of their followers' stores, and followers that stand by it.
//!
//! [`pledge`](holdfast_common::raft::fortification) says why that is safe, [`support`](crate::hibernate::store_support) how stores ask each other.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::hibernation::Bedtime;
use holdfast_common::proto::raft::Route;
use holdfast_common::raft::fortification::Support;
use holdfast_common::types::ids::{ReplicaId, StoreId};
use parking_lot::Mutex;

use super::Replica;
use super::read::lease::Standing;
use crate::hibernate::policy::Bed;

/// Who stands by a sleeping leader.
#[derive(Debug, Default)]
pub(super) struct Supporters(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    /// Followers that do, each in an epoch of its store's word.
    by: Vec<(ReplicaId, u64)>,
    /// It has said that it wants some, and was not asked about whom yet.
    wants: bool,
}

impl Replica {
    /// How long ago a majority was asked that stands by this replica, in its sleep, as the leader that it is by `standing`. If
    /// none does, it will be asked.
    pub(super) fn supported(&self, standing: &Standing) -> Option<Duration> {
        if !self.is_still() {
            return None;
        }
        let (now, terms) = (clock::now(), self.site.lease_terms());
        let lasts = |since: &Instant| now.saturating_duration_since(*since) + terms.margin < terms.lease;
        let noted = self.pledge.backed(standing.term).filter(lasts);
        let since = noted.or_else(|| {
            let bed = self.bed()?;
            let since = self.majority_since(now).filter(lasts)?;
            let is_noted = self.still_on(&bed, || self.pledge.back(standing.term, since));
            is_noted.then_some(since)
        });
        if since.is_none() {
            let is_news = !std::mem::replace(&mut self.supporters.0.lock().wants, true);
            if is_news {
                self.site.dormitory.supports.want(self.range);
            }
        }
        Some(now.saturating_duration_since(since?))
    }

    /// When the last of the stores was asked whose replicas are, with this one, a majority that stands by it.
    pub(crate) fn majority_since(&self, now: Instant) -> Option<Instant> {
        let membership = self.stored_membership();
        let known = self.supporters.0.lock();
        let [voters] = membership.membership().get_joint_config().as_slice() else {
            return None;
        };
        let asked = known.by.iter().filter_map(|(id, epoch)| {
            let node = membership
                .membership()
                .get_node(id)
                .filter(|_| voters.contains(id))?;
            self.site.dormitory.supports.since(node.store, *epoch, now)
        });
        let mut asked: Vec<_> = asked.collect();
        asked.sort_unstable_by(|a, b| b.cmp(a));
        // With this one they are more than half.
        asked.get((voters.len() / 2).checked_sub(1)?).copied()
    }

    /// Whom to ask to stand by this leader, and where; nobody if it is awake.
    pub(crate) fn seek_support(&self) -> Vec<(StoreId, Bedtime)> {
        self.supporters.0.lock().wants = false;
        let Some(bed) = self.bed().filter(|bed| bed.leads) else {
            return Vec::new();
        };
        let membership = self.stored_membership();
        let others = membership.membership().voter_ids().filter(|id| *id != self.id);
        let asked = others.filter_map(|to| {
            let route = Route {
                range: self.range,
                from: self.id,
                to,
            };
            let bedtime = Bedtime {
                route,
                term: bed.term,
            };
            Some((membership.membership().get_node(&to)?.store, bedtime))
        });
        asked.collect()
    }

    /// The follower that was asked stands by this leader, in an epoch of its store's word. Too late if it does not sleep any more in the
    /// term for which it asked.
    pub(crate) fn note_supporter(&self, bedtime: &Bedtime, epoch: u64) {
        let Some(bed) = self.bed().filter(|bed| bed.leads && bed.term == bedtime.term) else {
            return;
        };
        let follower = bedtime.route.to;
        self.still_on(&bed, || {
            let mut known = self.supporters.0.lock();
            known.by.retain(|(known, _)| *known != follower);
            known.by.push((follower, epoch));
            true
        });
    }

    /// Has this follower stand by the leader that it sleeps under, which is on `store`; whether it does.
    pub(crate) fn stand_by(&self, bedtime: &Bedtime, store: StoreId, support: &Arc<Support>) -> bool {
        let sleeps_under =
            |bed: &Arc<Bed>| !bed.leads && (bed.leader, bed.term) == (bedtime.route.from, bedtime.term);
        let Some(bed) = self.bed().filter(sleeps_under) else {
            return false;
        };
        let is_there = self.store_of(bed.leader) == Some(store);
        is_there && self.still_on(&bed, || self.pledge.give(bed.term, support))
    }

    /// It wakes: it stands by nobody, nor anybody by it.
    pub(super) fn part(&self) {
        self.pledge.take_back();
        self.supporters.0.lock().by.clear();
    }

    /// Whether it may vote soon enough for a candidate to wait. Leaders up to the term `given_up` have asked for another, and hold it to nothing.
    pub(crate) fn is_free_to_vote(&self, given_up: Option<u64>) -> bool {
        if let Some(term) = given_up {
            self.pledge.forgive(term);
        }
        self.pledge.binds_for(clock::now()) <= self.site.dormitory.heartbeat
    }
}
