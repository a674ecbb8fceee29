//! Leader fortification: leases for hibernated leaders, based on store-level support instead of
//! Raft heartbeats.
//!
//! A follower that acknowledges a heartbeat does not vote for another candidate for one lease
//! duration. With a thousand ranges that are read occasionally, that costs a thousand heartbeats
//! per lease. Instead, one store makes this promise to another for all of them: its [`Support`],
//! which a single message renews. Each replica opts in to that support through its
//! [`Fortification`]. CockroachDB's leader leases use the same idea (store liveness and leader
//! fortification).
//!
//! # Guarantee
//! Suppose that a support request sent at time *t* returns epoch *e*. Then until *t* plus the lease
//! duration, no replica that fortified its leader in epoch *e* votes against that leader. This
//! holds because:
//!
//! - A replica that withdraws its fortification [ends the support epoch](Support::withdraw), and
//!   stays bound by the support promised until then. Later responses carry a new epoch that does
//!   not include it.
//! - A vote only counts once it is saved. The log saves no vote, for another replica or for this
//!   one, until the promise has expired: see [`Fortification::wait_until_free_to_vote`]. So neither
//!   an in-flight message nor a timer can bypass a fortification.
//! - A restarted process starts with a new random epoch, and its replicas do not vote at first.
//!
//! A leadership transfer [releases](Fortification::release) a follower immediately, because the
//! leader has given up its lease.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use parking_lot::Mutex;

use super::types::Vote;

/// This store's support for one other store. It covers the local replicas that fortify leaders on
/// that store.
#[derive(Debug)]
pub struct Support {
    lease: Duration,
    inner: Mutex<SupportInner>,
}

#[derive(Debug)]
struct SupportInner {
    epoch: u64,
    until: Instant,
}

impl Support {
    /// Creates a support with no outstanding promise. Each renewal lasts for `lease`.
    pub fn new(lease: Duration) -> Self {
        Self {
            lease,
            inner: Mutex::new(SupportInner {
                epoch: clock::random_id(),
                until: clock::now(),
            }),
        }
    }

    /// Extends the promise to one lease duration from `now`, for all fortifying replicas. Returns
    /// the current epoch.
    pub fn renew(&self, now: Instant) -> u64 {
        let mut inner = self.inner.lock();
        inner.until = inner.until.max(now + self.lease);
        inner.epoch
    }

    /// Starts a new epoch, and returns the time at which the previous epoch's promise expires.
    fn withdraw(&self) -> Instant {
        let mut inner = self.inner.lock();
        inner.epoch = inner.epoch.wrapping_add(1);
        inner.until
    }
}

/// The fortification that one replica has given as a follower, or received as a leader.
#[derive(Debug, Default)]
pub struct Fortification(Mutex<FortificationInner>);

#[derive(Debug, Default)]
struct FortificationInner {
    /// The highest term in which the replica has voted or started to vote.
    last_vote_term: u64,
    state: FortificationState,
}

#[derive(Debug, Default)]
enum FortificationState {
    #[default]
    Unfortified,
    /// The replica fortifies the leader of `term`, whose store receives `support`.
    Fortifying { term: u64, support: Arc<Support> },
    /// The replica has stopped fortifying the leader of `term`, but must not vote before `until`.
    Withdrawn { term: u64, until: Instant },
    /// The replica leads `term`, and a quorum confirmed its support for requests sent at `since`.
    QuorumSupported { term: u64, since: Instant },
}

impl FortificationState {
    fn withdraw(&mut self) {
        *self = match std::mem::take(self) {
            Self::Fortifying { term, support } => Self::Withdrawn {
                term,
                until: support.withdraw(),
            },
            withdrawn @ Self::Withdrawn { .. } => withdrawn,
            Self::Unfortified | Self::QuorumSupported { .. } => Self::Unfortified,
        };
    }

    /// Withdraws any fortification and replaces the state with `next`, discarding the remaining
    /// wait.
    fn transition_to(&mut self, next: Self) {
        self.withdraw();
        *self = next;
    }

    fn vote_blocked_until(&self) -> Option<Instant> {
        match self {
            Self::Fortifying { support, .. } => Some(support.inner.lock().until),
            Self::Withdrawn { until, .. } => Some(*until),
            Self::Unfortified | Self::QuorumSupported { .. } => None,
        }
    }
}

impl Fortification {
    /// Makes this follower fortify the leader of `term` under `support`. Returns false if it has
    /// voted in a later term.
    pub fn fortify(&self, term: u64, support: &Arc<Support>) -> bool {
        let mut inner = self.0.lock();
        if inner.last_vote_term > term {
            return false;
        }
        let already_fortifying = matches!(
            &inner.state,
            FortificationState::Fortifying { term: fortified_term, support: current_support }
                if *fortified_term == term && Arc::ptr_eq(current_support, support)
        );
        if !already_fortifying {
            let support = support.clone();
            inner
                .state
                .transition_to(FortificationState::Fortifying { term, support });
        }
        true
    }

    /// Withdraws the fortification. Later renewals do not cover this replica, and a leader stops
    /// relying on its quorum's support.
    pub fn withdraw(&self) {
        self.0.lock().state.withdraw();
    }

    /// Releases the replica from its promise because the leader of `term` has started a leadership
    /// transfer and no longer relies on it.
    pub fn release(&self, term: u64) {
        let mut inner = self.0.lock();
        if let FortificationState::Fortifying {
            term: fortified_term,
            ..
        }
        | FortificationState::Withdrawn {
            term: fortified_term,
            ..
        } = inner.state
            && fortified_term <= term
        {
            inner.state.transition_to(FortificationState::Unfortified);
        }
    }

    /// Returns how long after `now` the replica must not vote.
    pub fn vote_blocked_for(&self, now: Instant) -> Duration {
        let until = self.0.lock().state.vote_blocked_until();
        until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now))
    }

    /// Records that a quorum fortifies this replica as the leader of `term`, based on requests sent
    /// at `since`. Returns false if the replica has voted in a later term.
    pub fn record_quorum_support(&self, term: u64, since: Instant) -> bool {
        let mut inner = self.0.lock();
        let is_leader = inner.last_vote_term <= term;
        if is_leader {
            inner
                .state
                .transition_to(FortificationState::QuorumSupported { term, since });
        }
        is_leader
    }

    /// Returns the recorded time of the quorum's support for this replica as the leader of `term`,
    /// if any.
    pub fn quorum_supported_since(&self, term: u64) -> Option<Instant> {
        match self.0.lock().state {
            FortificationState::QuorumSupported {
                term: supported_term,
                since,
            } if supported_term == term => Some(since),
            _ => None,
        }
    }

    /// Waits until saving `vote` breaks no promise. Must be called before the vote is saved.
    /// Returns immediately for a committed vote, since that leader is already elected.
    pub(super) async fn wait_until_free_to_vote(&self, vote: &Vote) {
        let until = {
            let mut inner = self.0.lock();
            inner.last_vote_term = inner.last_vote_term.max(vote.leader_id.term);
            if vote.committed {
                inner.state.transition_to(FortificationState::Unfortified);
            } else {
                inner.state.withdraw();
            }
            inner.state.vote_blocked_until()
        };
        if let Some(until) = until {
            clock::sleep_until(until).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::ReplicaId;

    use super::*;

    const LEASE: Duration = Duration::from_millis(750);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn candidate(term: u64) -> Vote {
        Vote::new(term, ReplicaId(9))
    }

    #[tokio::test(start_paused = true)]
    async fn vote_waits_for_the_last_promise_to_expire() {
        let support = Arc::new(Support::new(LEASE));
        let fortification = Fortification::default();
        let start = clock::now();
        let epoch = support.renew(start);
        assert!(fortification.fortify(3, &support));
        clock::sleep(ms(100)).await;
        assert_eq!(support.renew(clock::now()), epoch);

        fortification.wait_until_free_to_vote(&candidate(4)).await;
        assert!(clock::now() >= start + ms(100) + LEASE);
        assert_ne!(
            support.renew(clock::now()),
            epoch,
            "the old epoch must have ended"
        );
        assert!(
            !fortification.fortify(3, &support),
            "the replica has voted against that leader"
        );
        assert!(fortification.fortify(4, &support));
    }

    #[tokio::test(start_paused = true)]
    async fn withdrawal_keeps_the_outstanding_promise() {
        let support = Arc::new(Support::new(LEASE));
        let fortification = Fortification::default();
        let start = clock::now();
        let epoch = support.renew(start);
        assert!(fortification.fortify(3, &support));
        fortification.withdraw();
        assert_ne!(support.renew(start + ms(500)), epoch);
        assert_eq!(
            fortification.vote_blocked_for(start + ms(200)),
            LEASE - ms(200)
        );
        assert_eq!(
            fortification.vote_blocked_for(start + LEASE),
            Duration::ZERO
        );
        fortification.wait_until_free_to_vote(&candidate(4)).await;
        assert!(clock::now() >= start + LEASE && clock::now() < start + ms(500) + LEASE);
    }

    #[tokio::test(start_paused = true)]
    async fn committed_vote_or_transfer_releases_immediately() {
        let support = Arc::new(Support::new(LEASE));
        let fortification = Fortification::default();
        let start = clock::now();
        support.renew(start);
        assert!(fortification.fortify(3, &support));
        fortification
            .wait_until_free_to_vote(&Vote::new_committed(4, ReplicaId(9)))
            .await;
        assert!(fortification.fortify(4, &support));
        fortification.release(3);
        assert!(
            fortification.vote_blocked_for(start) > Duration::ZERO,
            "a transfer from an earlier term must not release the replica"
        );
        fortification.release(4);
        fortification.wait_until_free_to_vote(&candidate(5)).await;
        assert!(clock::now() < start + LEASE);
    }

    #[tokio::test(start_paused = true)]
    async fn leader_that_votes_loses_its_quorum_support() {
        let fortification = Fortification::default();
        let start = clock::now();
        assert!(fortification.record_quorum_support(3, start));
        assert_eq!(
            (
                fortification.quorum_supported_since(3),
                fortification.quorum_supported_since(4)
            ),
            (Some(start), None)
        );
        fortification.wait_until_free_to_vote(&candidate(4)).await;
        assert_eq!(fortification.quorum_supported_since(3), None);
        assert!(
            !fortification.record_quorum_support(3, start),
            "a late support response must be ignored"
        );
    }
}
