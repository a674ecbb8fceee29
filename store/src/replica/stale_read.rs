//! How far a replica that does not lead is behind, for stale reads.
//!
//! A follower that has applied everything its leader called committed was up to date when it last heard from that leader.
//! openraft knows when that was, in its core; asking the core for every read would cost more than the read, so what it said
//! is good for a moment: an answer that is a little old only makes the staleness a little larger than it is.
//!
//! What a follower hears when it goes on after a standstill may have been sent long before, and counts for nothing ([`pulse`](crate::hibernate::pause_detector)).

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::raft::types::{LogId, Vote};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;

use super::Replica;
use super::read::lease::{Standing, Voting};

/// For how long the core's word is good.
const GOOD_FOR: Duration = Duration::from_millis(100);

/// The staleness of a replica that was never known to be up to date, and of what a transaction may have changed long ago.
pub(crate) const UNKNOWN_MS: u64 = u64::MAX;

/// What the core said last.
#[derive(Debug, Default)]
pub(super) struct Freshness(Mutex<Known>);

#[derive(Clone, Copy, Debug, Default)]
struct Known {
    /// When the replica was last known to be up to date.
    up_to_date: Option<Instant>,
    /// When the core was asked.
    asked: Option<Instant>,
}

impl Known {
    fn staleness_ms(&self) -> u64 {
        self.up_to_date.map_or(UNKNOWN_MS, |at| millis(at.elapsed()))
    }
}

impl Replica {
    /// At most how long ago this replica was up to date, milliseconds, when that is known at once.
    pub(crate) fn staleness_ms(&self) -> Option<u64> {
        let standing = self.standing();
        if standing.leads {
            return Some(leading_ms(&standing));
        }
        let known = *self.freshness.0.lock();
        known
            .asked
            .is_some_and(|asked| asked.elapsed() < GOOD_FOR)
            .then(|| known.staleness_ms())
    }

    /// As [`staleness_ms`](Self::staleness_ms), after asking the core.
    pub(crate) async fn learn_staleness_ms(&self) -> u64 {
        let asked = clock::now();
        let heard = self
            .raft
            .with_raft_state(|state| {
                let committed = state.cluster_committed().cloned();
                let is_all = tells_all(state.vote_ref(), committed.as_ref());
                let heard = state.vote_last_modified().filter(|_| is_all);
                (heard.map(|heard| heard.elapsed()), committed)
            })
            .await;
        let mut known = self.freshness.0.lock();
        known.asked = Some(asked);
        if let Ok((Some(age), committed)) = heard
            && self.metrics.borrow_watched().last_applied >= committed
            && let Some(at) = asked.checked_sub(age)
            && self.site.dormitory.pulse.vouches_for(at)
        {
            known.up_to_date = known.up_to_date.max(Some(at));
        }
        known.staleness_ms()
    }
}

/// The staleness of a replica that leads.
fn leading_ms(standing: &Standing) -> u64 {
    // Before it has applied an entry of its term, it may lack what an earlier leader acknowledged.
    if standing.applied_term != Some(standing.term) {
        return UNKNOWN_MS;
    }
    match standing.voting {
        Voting::Alone => 0,
        Voting::OneOfMany | Voting::No => standing.quorum_acked.map_or(UNKNOWN_MS, millis),
    }
}

/// Whether `committed` is all that was committed when the leader of `vote` was last heard. A new leader does not know that before it has
/// committed an entry of its own term. And it may not have been heard at all: openraft dates a vote from the disk with the start of the
/// process, and one that another follower tells of with the moment of the telling.
fn tells_all(vote: &Vote, committed: Option<&LogId>) -> bool {
    vote.is_committed() && committed.is_some_and(|last| last.leader_id.term == vote.leader_id().term)
}

fn millis(age: Duration) -> u64 {
    u64::try_from(age.as_millis()).unwrap_or(UNKNOWN_MS)
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::ReplicaId;

    use super::*;

    #[test]
    fn a_leader_is_as_fresh_as_its_majority_once_it_has_applied_an_entry_of_its_term() {
        let leading = |applied_term, voting| {
            leading_ms(&Standing {
                term: 4,
                leads: true,
                voting,
                applied_term,
                quorum_acked: Some(Duration::from_millis(7)),
                renounced_term: 0,
            })
        };
        assert_eq!(leading(Some(4), Voting::OneOfMany), 7);
        assert_eq!(leading(Some(4), Voting::Alone), 0);
        for voting in [Voting::OneOfMany, Voting::Alone] {
            assert_eq!(leading(Some(3), voting), UNKNOWN_MS);
            assert_eq!(leading(None, voting), UNKNOWN_MS);
        }
    }

    #[test]
    fn a_leader_tells_all_once_it_has_committed_an_entry_of_its_term() {
        let leader = Vote::new_committed(4, ReplicaId(1));
        let committed = |term| Some(LogId::new_term_index(term, 9));
        assert!(tells_all(&leader, committed(4).as_ref()));
        assert!(!tells_all(&leader, committed(3).as_ref()));
        assert!(!tells_all(&leader, None), "nobody was heard since the start");
        let candidate = Vote::new(4, ReplicaId(1));
        assert!(!tells_all(&candidate, committed(4).as_ref()));
    }
}
