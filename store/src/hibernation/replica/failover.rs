//! Fast failover: followers campaign in rank order as soon as the leader's store is known to have
//! failed.
//!
//! openraft's followers wait for the lease to expire and then for a randomized election timeout, so
//! that they rarely campaign together. A store knows more: it pings its peers once for all ranges,
//! and each range's voters have a fixed order of preferred successors. A replica's *rank* is its
//! position in that order, from 0. So the first successor campaigns when the lease expires and the
//! second shortly after.
//!
//! openraft's timers remain as a fallback. On a store with too many active replicas they are
//! [suppressed](super::timers), and replicas with no leader or a silent one also campaign this way.
//!
//! A store queues its campaigns. If a client request reaches a replica whose range needs a leader,
//! it *expedites* the campaign, which then starts ahead of the queue.
//!
//! Campaigning is safe at any time. The candidate runs a PreVote first, and neither it nor any
//! voter agrees before the lease that it granted to the leader has expired by its own clock.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::types::ids::{ReplicaId, StoreId};

use super::policy;
use crate::replica::Replica;
use crate::replica::read::lease::VoterStatus;

/// The leader that a replica knows, if any, and its current term.
pub(crate) type LeaderAndTerm = (Option<ReplicaId>, u64);

/// Failover state of a replica under one leader, or under none. Reset when the leader or term
/// changes.
#[derive(Debug)]
pub(crate) struct FailoverState {
    /// The leader and term. `None` until first observed.
    leader_and_term: Option<LeaderAndTerm>,
    /// Time at which this leader and term were first observed.
    since: Instant,
    /// Earliest time at which a client request may next expedite a campaign. Set by the first
    /// request after the leader failed.
    next_expedite: Option<Instant>,
    /// Number of campaigns to replace this leader.
    attempts: u32,
    /// Time of the last campaign.
    last_attempt: Instant,
}

impl FailoverState {
    /// Creates the state for a new leader or term.
    pub(crate) fn new(since: Instant) -> Self {
        Self {
            leader_and_term: None,
            since,
            next_expedite: None,
            attempts: 0,
            last_attempt: since,
        }
    }

    /// Returns true if a client request for the failed leader should expedite this replica's
    /// campaign.
    ///
    /// So that replicas do not campaign together, each waits `rank` times `stagger`. Clients try
    /// replicas one at a time, so that delay runs from the first request. They also keep retrying
    /// during an election, so this returns true at most once per `stagger`.
    fn try_expedite(&mut self, rank: u32, stagger: Duration, now: Instant) -> bool {
        let is_due = now >= *self.next_expedite.get_or_insert(now + stagger * rank);
        if is_due {
            self.next_expedite = Some(now + stagger);
        }
        is_due
    }
}

impl Replica {
    /// Returns the leader's store and this replica's failover rank. Returns `None` if this replica
    /// is the leader or knows of none.
    pub(crate) fn leader_store_and_rank(&self) -> Option<(StoreId, u32)> {
        let leader = self.leader().filter(|leader| *leader != self.id)?;
        Some((self.store_of(leader)?, self.failover_rank(leader)))
    }

    /// Returns the time since which this replica has known its current leader.
    pub(crate) fn leader_since(&self) -> Instant {
        self.failover.lock().since
    }

    /// Records the current leader and term, and resets the failover state if either has changed.
    pub(crate) fn observe_leader(&self, leader_and_term: LeaderAndTerm) {
        let mut failover = self.failover.lock();
        if failover
            .leader_and_term
            .is_some_and(|before| before != leader_and_term)
        {
            *failover = FailoverState::new(clock::now());
        }
        failover.leader_and_term = Some(leader_and_term);
    }

    /// Returns true if this replica is one of several voters, is not the leader and knows of none.
    /// Either it was the leader before a restart, or an election is in progress.
    pub(crate) fn is_leaderless(&self) -> bool {
        let status = self.leader_status();
        status.voter_status == VoterStatus::OneOfMany
            && !status.is_leader
            && self.leader().is_none_or(|leader| leader == self.id)
    }

    /// Returns how long it has been [leaderless](Self::is_leaderless) in the current term.
    pub(crate) fn leaderless_for(&self, now: Instant) -> Option<Duration> {
        let current = self.is_leaderless().then(|| (self.leader(), self.term()))?;
        let failover = self.failover.lock();
        // `observe_leader` runs shortly after a change of the leader or term. Until then, `since`
        // belongs to the previous state, and would make a new election look like an old one.
        (failover.leader_and_term == Some(current))
            .then(|| now.saturating_duration_since(failover.since))
    }

    /// Returns the number of [campaigns](Self::campaign) since the leader or term last changed.
    pub(crate) fn campaign_attempts(&self) -> u32 {
        self.failover.lock().attempts
    }

    /// Returns true if the campaign backoff has elapsed. See [`policy::can_campaign_again`].
    pub(crate) fn can_campaign_again(&self, now: Instant) -> bool {
        let failover = self.failover.lock();
        let since_last = now.saturating_duration_since(failover.last_attempt);
        policy::can_campaign_again(
            failover.attempts,
            since_last,
            self.ctx.hibernation.heartbeat_interval,
        )
    }

    /// See [`FailoverState::try_expedite`].
    pub(crate) fn try_expedite(&self, rank: u32, now: Instant) -> bool {
        let stagger = self.ctx.hibernation.heartbeat_interval;
        self.failover.lock().try_expedite(rank, stagger, now)
    }

    /// Starts an election with PreVote. Each call starts a new PreVote round.
    pub(crate) fn campaign(&self) {
        tracing::debug!(range = %self.range, replica = %self.id, "no leader, starting an election");
        let mut failover = self.failover.lock();
        failover.attempts = failover.attempts.saturating_add(1);
        failover.last_attempt = clock::now();
        drop(failover);
        let raft = self.raft.clone();
        // Ignore the error if the group has just stopped.
        tokio::spawn(async move { raft.trigger().elect(true).await.ok() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expedited_campaigns_are_staggered_and_rate_limited() {
        let start = clock::now();
        let ms = Duration::from_millis;
        let expedited_at = |rank| {
            let mut state = FailoverState::new(start);
            let request_times = [1_000, 1_010, 1_149, 1_150, 1_160, 1_300].into_iter();
            let expedited =
                request_times.filter(|at| state.try_expedite(rank, ms(150), start + ms(*at)));
            expedited.collect::<Vec<_>>()
        };
        assert_eq!(expedited_at(0), [1_000, 1_150, 1_300]);
        assert_eq!(expedited_at(1), [1_150, 1_300]);
    }
}
