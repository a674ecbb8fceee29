//! Leases of leaders whose groups send no heartbeats, on the word of whole stores.
//!
//! A follower that acknowledges a heartbeat votes for nobody else for the length of a lease. Where a thousand ranges are read now
//! and then, that is a thousand heartbeats a lease. So a store gives another one its word for all of them at once: its
//! [`Support`], renewed by one message. Which replicas it speaks for, each says itself, by a [`Pledge`] to that support.
//! CockroachDB's leader leases rest on the same idea (its stores support each other, and followers fortify their leader).
//!
//! # What a leader may rely on
//! An answer that says epoch *e*, to a question that was sent at *t*: until *t* and a lease have passed, no replica that pledged
//! itself in epoch *e* votes against its leader. For:
//!
//! - A replica that takes its pledge back [withdraws](Support::withdraw) the support of its epoch, and stays bound by what
//!   was promised until then. Later answers say another epoch, in which it is not.
//! - A vote counts once it is saved, and the log does not save one, for another or for itself, before the replica is free:
//!   see [`give_way`](Pledge::give_way). So no message that was on its way, and no timer, gets past a pledge.
//! - A process that was restarted begins with an epoch of its own, and its replicas do not vote at first.
//!
//! Who was asked to take over by the leader itself is [free](Pledge::forgive) at once: that leader has given its lease up.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::types::Vote;
use crate::env::clock;
use crate::env::clock::Instant;

/// The word of this store to one other, for the replicas here that follow leaders there.
#[derive(Debug)]
pub struct Support {
    lease: Duration,
    given: Mutex<Given>,
}

#[derive(Debug)]
struct Given {
    epoch: u64,
    until: Instant,
}

impl Support {
    /// None was promised yet. Each promise is for `lease`.
    pub fn new(lease: Duration) -> Self {
        Self {
            lease,
            given: Mutex::new(Given {
                epoch: clock::random_id(),
                until: clock::now(),
            }),
        }
    }

    /// Promises for another lease from `now` on, for all who have pledged themselves; in which epoch.
    pub fn renew(&self, now: Instant) -> u64 {
        let mut given = self.given.lock();
        given.until = given.until.max(now + self.lease);
        given.epoch
    }

    /// Begins another epoch; until when the promises of the last one bind.
    fn withdraw(&self) -> Instant {
        let mut given = self.given.lock();
        given.epoch = given.epoch.wrapping_add(1);
        given.until
    }
}

/// What one replica promised, or was promised.
#[derive(Debug, Default)]
pub struct Pledge(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The latest term in which it has voted, or begun to.
    voted: u64,
    side: Side,
}

#[derive(Debug, Default)]
enum Side {
    #[default]
    Free,
    /// It follows the leader of `term`, on the store that this support is for.
    Pledged { term: u64, support: Arc<Support> },
    /// It has taken back what it pledged to the leader of `term`, and is bound for so long.
    Bound { term: u64, until: Instant },
    /// It leads `term`, and a majority gave its word when it was asked at `since`.
    Backed { term: u64, since: Instant },
}

impl Side {
    fn take_back(&mut self) {
        *self = match std::mem::take(self) {
            Self::Pledged { term, support } => Self::Bound {
                term,
                until: support.withdraw(),
            },
            bound @ Self::Bound { .. } => bound,
            Self::Free | Self::Backed { .. } => Self::Free,
        };
    }

    /// Takes back what was pledged, with what is left of it.
    fn become_other(&mut self, other: Self) {
        self.take_back();
        *self = other;
    }

    fn bound_until(&self) -> Option<Instant> {
        match self {
            Self::Pledged { support, .. } => Some(support.given.lock().until),
            Self::Bound { until, .. } => Some(*until),
            Self::Free | Self::Backed { .. } => None,
        }
    }
}

impl Pledge {
    /// Has a follower of the leader of `term` stand by what is promised for its store; false if it has voted in a later one.
    pub fn give(&self, term: u64, support: &Arc<Support>) -> bool {
        let mut state = self.0.lock();
        if state.voted > term {
            return false;
        }
        let stands_by = matches!(&state.side, Side::Pledged { term: pledged, support: given }
            if *pledged == term && Arc::ptr_eq(given, support));
        if !stands_by {
            let support = support.clone();
            state.side.become_other(Side::Pledged { term, support });
        }
        true
    }

    /// Later promises do not speak for this replica, and it relies on none.
    pub fn take_back(&self) {
        self.0.lock().side.take_back();
    }

    /// The leader of `term` has asked for another: it relies on nobody any more.
    pub fn forgive(&self, term: u64) {
        let mut state = self.0.lock();
        if let Side::Pledged { term: pledged, .. } | Side::Bound { term: pledged, .. } = state.side
            && pledged <= term
        {
            state.side.become_other(Side::Free);
        }
    }

    /// For how long from `now` on it may not vote.
    pub fn binds_for(&self, now: Instant) -> Duration {
        let until = self.0.lock().side.bound_until();
        until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now))
    }

    /// Notes that a majority stands by this leader of `term`, and gave its word when asked at `since`; false if it has voted in
    /// a later one.
    pub fn back(&self, term: u64, since: Instant) -> bool {
        let mut state = self.0.lock();
        let leads = state.voted <= term;
        if leads {
            state.side.become_other(Side::Backed { term, since });
        }
        leads
    }

    /// Since when a majority has stood by this leader of `term`, as far as it was noted.
    pub fn backed(&self, term: u64) -> Option<Instant> {
        match self.0.lock().side {
            Side::Backed { term: backed, since } if backed == term => Some(since),
            _ => None,
        }
    }

    /// A vote is about to be saved. Returns once it breaks no promise: at once if it is for a leader that was elected.
    pub(super) async fn give_way(&self, vote: &Vote) {
        let until = {
            let mut state = self.0.lock();
            state.voted = state.voted.max(vote.leader_id.term);
            if vote.committed {
                state.side.become_other(Side::Free);
            } else {
                state.side.take_back();
            }
            state.side.bound_until()
        };
        if let Some(until) = until {
            clock::sleep_until(until).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::ReplicaId;

    const LEASE: Duration = Duration::from_millis(750);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn candidate(term: u64) -> Vote {
        Vote::new(term, ReplicaId(9))
    }

    #[tokio::test(start_paused = true)]
    async fn a_vote_is_not_saved_before_the_last_promise_has_run_out() {
        let (support, pledge) = (Arc::new(Support::new(LEASE)), Pledge::default());
        let begin = clock::now();
        let epoch = support.renew(begin);
        assert!(pledge.give(3, &support));
        clock::sleep(ms(100)).await;
        assert_eq!(support.renew(clock::now()), epoch);

        pledge.give_way(&candidate(4)).await;
        assert!(clock::now() >= begin + ms(100) + LEASE);
        assert_ne!(
            support.renew(clock::now()),
            epoch,
            "others may not rely on it any more"
        );
        assert!(!pledge.give(3, &support), "it has voted against that leader");
        assert!(pledge.give(4, &support));
    }

    #[tokio::test(start_paused = true)]
    async fn who_takes_its_pledge_back_is_bound_by_what_was_promised_until_then() {
        let (support, pledge) = (Arc::new(Support::new(LEASE)), Pledge::default());
        let begin = clock::now();
        let epoch = support.renew(begin);
        assert!(pledge.give(3, &support));
        pledge.take_back();
        assert_ne!(support.renew(begin + ms(500)), epoch);
        assert_eq!(pledge.binds_for(begin + ms(200)), LEASE - ms(200));
        assert_eq!(pledge.binds_for(begin + LEASE), Duration::ZERO);
        pledge.give_way(&candidate(4)).await;
        assert!(clock::now() >= begin + LEASE && clock::now() < begin + ms(500) + LEASE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_was_elected_is_followed_at_once_and_so_is_one_that_was_asked_to_take_over() {
        let (support, pledge) = (Arc::new(Support::new(LEASE)), Pledge::default());
        let begin = clock::now();
        support.renew(begin);
        assert!(pledge.give(3, &support));
        pledge.give_way(&Vote::new_committed(4, ReplicaId(9))).await;
        assert!(pledge.give(4, &support));
        pledge.forgive(3);
        assert!(
            pledge.binds_for(begin) > Duration::ZERO,
            "an earlier leader asked"
        );
        pledge.forgive(4);
        pledge.give_way(&candidate(5)).await;
        assert!(clock::now() < begin + LEASE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_votes_for_another_is_backed_no_more() {
        let pledge = Pledge::default();
        let begin = clock::now();
        assert!(pledge.back(3, begin));
        assert_eq!((pledge.backed(3), pledge.backed(4)), (Some(begin), None));
        pledge.give_way(&candidate(4)).await;
        assert_eq!(pledge.backed(3), None);
        assert!(!pledge.back(3, begin), "what was on its way comes too late");
    }
}
