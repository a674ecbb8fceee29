//! Standing for election as soon as the leader's store is known to be lost.
//!
//! openraft's followers wait for the lease to run out and then for an election timeout besides, each for a time drawn by
//! lot, so that they seldom stand at once. A store knows more: it asks the others whether they live, once for all ranges,
//! and the voters of a range have an order of succession. So the first heir stands when the lease is over, the second a
//! moment later, and what openraft would do by itself remains for whatever this does not see. In a crowd its timers are
//! [held back](super::campaign_gate), and whoever has no leader, or a silent one, stands this way, too.
//!
//! It is safe at any time: the candidate asks first whether it would be voted for, and neither it nor whoever it asks agrees
//! before the lease that it gave the leader has run out by its own clock.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::hibernation::AreYouThere;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::{ReplicaId, StoreId};
use openraft::async_runtime::watch::WatchReceiver;

use super::Replica;
use super::read::lease::Voting;
use crate::hibernate;
use crate::hibernate::policy;

/// Whom a replica follows, if anybody, and in which term.
pub(super) type Allegiance = (Option<ReplicaId>, u64);

/// What a follower remembers of its time under one leader, or under none.
#[derive(Debug)]
pub(super) struct Succession {
    /// Which that is; not known at first.
    under: Option<Allegiance>,
    /// When it came to follow that one, in this term.
    since: Instant,
    /// When it may next be roused for a client, once one has asked for a leader that is lost.
    called_on: Option<Instant>,
    /// How often it has stood to succeed that one.
    stood: u32,
    /// When it last did.
    last_stood: Instant,
}

impl Succession {
    /// Under a new leader.
    pub(super) fn begin(since: Instant) -> Self {
        Self {
            under: None,
            since,
            called_on: None,
            stood: 0,
            last_stood: since,
        }
    }

    /// A client asks for the leader, who is lost: whether this heir is roused for that. Clients ask one replica after the other, so its rank counts
    /// from the first question; and they ask again and again, while an election takes its time.
    fn is_called_on(&mut self, rank: u32, stagger: Duration, now: Instant) -> bool {
        let is_due = now >= *self.called_on.get_or_insert(now + stagger * rank);
        if is_due {
            self.called_on = Some(now + stagger);
        }
        is_due
    }
}

impl Replica {
    /// The store of the leader that it follows, and its place among the heirs; nothing for who leads or follows nobody.
    pub(crate) fn follows(&self) -> Option<(StoreId, u32)> {
        let leader = self.leader().filter(|leader| *leader != self.id)?;
        Some((self.store_of(leader)?, self.rank(leader)))
    }

    /// Since when it follows the leader that it follows.
    pub(crate) fn leader_since(&self) -> Instant {
        self.succession.lock().since
    }

    /// Whom it follows now. With another leader, or the same in another term, another time begins.
    pub(super) fn note_leader(&self, under: Allegiance) {
        let mut succession = self.succession.lock();
        if succession.under.is_some_and(|before| before != under) {
            *succession = Succession::begin(clock::now());
        }
        succession.under = Some(under);
    }

    /// Whether it is one of several voters, and neither leads nor knows who does: it led before its store was started, or there is an election.
    pub(super) fn is_leaderless(&self) -> bool {
        let standing = self.standing();
        standing.voting == Voting::OneOfMany
            && !standing.leads
            && self.leader().is_none_or(|leader| leader == self.id)
    }

    /// For how long it has been [leaderless](Self::is_leaderless) in its term.
    pub(crate) fn leaderless_for(&self, now: Instant) -> Option<Duration> {
        let present = self.is_leaderless().then(|| (self.leader(), self.term()))?;
        let succession = self.succession.lock();
        // A change is noted a moment after it shows, and an election that has just begun must not pass for an old one.
        (succession.under == Some(present)).then(|| now.saturating_duration_since(succession.since))
    }

    /// How often it has [stood](Self::stand) since it came to follow its leader.
    pub(crate) fn times_stood(&self) -> u32 {
        self.succession.lock().stood
    }

    /// See [`policy::stands_again`].
    pub(crate) fn may_stand_again(&self, now: Instant) -> bool {
        let succession = self.succession.lock();
        let ago = now.saturating_duration_since(succession.last_stood);
        policy::stands_again(succession.stood, ago, self.site.dormitory.heartbeat)
    }

    /// See [`Succession::is_called_on`].
    pub(crate) fn is_called_on(&self, rank: u32, now: Instant) -> bool {
        let stagger = self.site.dormitory.heartbeat;
        self.succession.lock().is_called_on(rank, stagger, now)
    }

    /// Whether another replica's store was, as far as is known, started so lately that it does not vote yet.
    pub(crate) fn is_just_started(&self, other: ReplicaId) -> bool {
        let liveness = &self.site.dormitory.liveness;
        let grace = self.site.terms.grace();
        let now = clock::now();
        self.store_of(other)
            .is_some_and(|store| liveness.was_reborn_within(store, grace, now))
    }

    /// Whether another replica's store says within `patience` that it lives.
    pub(crate) async fn answers(&self, other: ReplicaId, patience: Duration) -> bool {
        let Some(store) = self.store_of(other) else {
            return false;
        };
        let Some(address) = self.site.addresses.get(store) else {
            return false;
        };
        let (asked, body) = (clock::now(), proto::encode(&AreYouThere {}));
        let peer = self.site.client.peer(&address, Lane::Fast);
        let answer = peer.call(method::STORE_ALIVE, body, asked + patience).await;
        let incarnation = hibernate::incarnation(store, answer);
        if let Some(incarnation) = incarnation {
            let liveness = &self.site.dormitory.liveness;
            liveness.want(store, asked);
            liveness.heard(store, incarnation, asked);
        }
        incarnation.is_some()
    }

    /// Waits until `follower` has replicated the current end of the log. Returns false if it has
    /// not after `patience`. The range accepts no writes during a leadership transfer, so the
    /// target should catch up before the transfer starts.
    pub(crate) async fn wait_until_caught_up(&self, follower: ReplicaId, patience: Duration) -> bool {
        let mut metrics = self.metrics.clone();
        let last = metrics.borrow_watched().last_log_index;
        let has_it = async {
            while self.matched(follower) < last {
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        clock::timeout(patience, has_it).await.is_ok()
    }

    /// The end of what a follower is known to have of this leader's log.
    pub(crate) fn matched(&self, follower: ReplicaId) -> Option<u64> {
        let metrics = self.metrics.borrow_watched();
        let replication = metrics.replication.as_ref()?;
        replication.get(&follower)?.as_ref().map(|matched| matched.index)
    }

    /// A store is back: what its replica lacks is sent at once, and not after the pause that came of failing for long.
    pub(crate) fn send_at_once(&self, store: StoreId) {
        let membership = self.stored_membership();
        let others = membership.membership().nodes().filter(|(id, _)| **id != self.id);
        let there: Vec<_> = others
            .filter(|(_, node)| node.store == store)
            .map(|(id, _)| *id)
            .collect();
        if there.is_empty() || !self.leads() {
            return;
        }
        let raft = self.raft.clone();
        // A group that has just ended has nothing to send.
        tokio::spawn(async move { raft.trigger().reset_backoff(there).await.ok() });
    }

    /// The stores of the others of its group.
    pub(crate) fn fellow_stores(&self) -> Vec<StoreId> {
        let membership = self.stored_membership();
        let others = membership.membership().nodes().filter(|(id, _)| **id != self.id);
        others.map(|(_, node)| node.store).collect()
    }

    /// The store whose replica leads, as far as this one knows.
    pub(crate) fn leading_store(&self) -> Option<StoreId> {
        let membership = self.stored_membership();
        Some(membership.membership().get_node(&self.leader()?)?.store)
    }

    /// Stands for election, if a majority would have it. Asked again, it asks them again.
    pub(crate) fn stand(&self) {
        tracing::debug!(range = %self.range, replica = %self.id, "it has no leader, and stands for election");
        let mut succession = self.succession.lock();
        succession.stood = succession.stood.saturating_add(1);
        succession.last_stood = clock::now();
        drop(succession);
        let raft = self.raft.clone();
        // A group that has just ended needs no leader.
        tokio::spawn(async move { raft.trigger().elect(true).await.ok() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_call_on_the_first_heir_at_once_on_the_next_later_and_on_neither_all_the_time() {
        let (begin, ms) = (clock::now(), Duration::from_millis);
        let called_on = |rank| {
            let mut heir = Succession::begin(begin);
            let questions = [1_000, 1_010, 1_149, 1_150, 1_160, 1_300].into_iter();
            let heeded = questions.filter(|at| heir.is_called_on(rank, ms(150), begin + ms(*at)));
            heeded.collect::<Vec<_>>()
        };
        assert_eq!(called_on(0), [1_000, 1_150, 1_300]);
        assert_eq!(called_on(1), [1_150, 1_300]);
    }
}
