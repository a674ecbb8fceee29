//! Staleness bound for stale (follower) reads.
//!
//! A follower that has applied everything up to its leader's commit index was up to date when it
//! last heard from that leader. That time lives in openraft's core. Querying the core would cost
//! more than the read, so the result is cached briefly. A cached result only overstates the
//! staleness slightly.
//!
//! Messages received just after a process pause may be old and are not counted ([pause
//! detector](crate::context::hibernation::pause_detector)).

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_raft::types::{LogId, Vote};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;

use super::lease::{LeaderStatus, VoterStatus};
use crate::replica::Replica;

/// Time for which a result from the core is reused.
const CACHE_TTL: Duration = Duration::from_millis(100);

/// Staleness of a replica that was never known to be up to date, and of a key that a transaction
/// may have changed long ago.
pub(crate) const UNKNOWN_STALENESS_MS: u64 = u64::MAX;

/// Cached result of the last query to the core.
#[derive(Debug, Default)]
pub(crate) struct StalenessCache(Mutex<CachedStaleness>);

#[derive(Clone, Copy, Debug, Default)]
struct CachedStaleness {
    /// Last time the replica was known to be up to date.
    up_to_date_at: Option<Instant>,
    /// Time of the last query to the core.
    queried_at: Option<Instant>,
}

impl CachedStaleness {
    fn staleness_ms(&self) -> u64 {
        self.up_to_date_at
            .map_or(UNKNOWN_STALENESS_MS, |at| millis(at.elapsed()))
    }
}

impl Replica {
    /// Returns an upper bound on this replica's staleness in milliseconds, if it is available
    /// without querying the core.
    pub(crate) fn cached_staleness_ms(&self) -> Option<u64> {
        let status = self.leader_status();
        if status.is_leader {
            return Some(leader_staleness_ms(&status));
        }
        let cached = *self.freshness.0.lock();
        cached
            .queried_at
            .is_some_and(|queried_at| queried_at.elapsed() < CACHE_TTL)
            .then(|| cached.staleness_ms())
    }

    /// Like [`cached_staleness_ms`](Self::cached_staleness_ms), but queries the core and updates
    /// the cache.
    pub(crate) async fn refresh_staleness_ms(&self) -> u64 {
        let queried_at = clock::now();
        let last_contact = self
            .raft
            .with_raft_state(|state| {
                let committed = state.cluster_committed().cloned();
                let is_complete = is_commit_index_current(state.vote_ref(), committed.as_ref());
                let last_contact = state.vote_last_modified().filter(|_| is_complete);
                (
                    last_contact.map(|last_contact| last_contact.elapsed()),
                    committed,
                )
            })
            .await;
        let mut cached = self.freshness.0.lock();
        cached.queried_at = Some(queried_at);
        if let Ok((Some(age), committed)) = last_contact
            && self.metrics.borrow_watched().last_applied >= committed
            && let Some(at) = queried_at.checked_sub(age)
            && self.ctx.hibernation.pause_detector.is_fresh(at)
        {
            cached.up_to_date_at = cached.up_to_date_at.max(Some(at));
        }
        cached.staleness_ms()
    }
}

/// Returns a leader's staleness in milliseconds.
fn leader_staleness_ms(status: &LeaderStatus) -> u64 {
    // Until it applies an entry of its own term, it may lack writes that an earlier leader
    // acknowledged.
    if status.applied_term != Some(status.term) {
        return UNKNOWN_STALENESS_MS;
    }
    match status.voter_status {
        VoterStatus::Sole => 0,
        VoterStatus::OneOfMany | VoterStatus::NonVoter => {
            status.quorum_ack_age.map_or(UNKNOWN_STALENESS_MS, millis)
        }
    }
}

/// Returns true if `committed` covers everything that was committed at the last contact with the
/// leader of `vote`.
///
/// A new leader does not know the commit index until it commits an entry of its own term. There may
/// also have been no contact at all: openraft timestamps a vote loaded from disk with the process
/// start, and a vote learned from another follower with the time it was learned.
fn is_commit_index_current(vote: &Vote, committed: Option<&LogId>) -> bool {
    vote.is_committed()
        && committed.is_some_and(|last| last.leader_id.term == vote.leader_id().term)
}

fn millis(age: Duration) -> u64 {
    u64::try_from(age.as_millis()).unwrap_or(UNKNOWN_STALENESS_MS)
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::ReplicaId;

    use super::*;

    #[test]
    fn leader_staleness_is_quorum_ack_age_after_first_apply() {
        let staleness = |applied_term, voter_status| {
            leader_staleness_ms(&LeaderStatus {
                term: 4,
                is_leader: true,
                voter_status,
                applied_term,
                quorum_ack_age: Some(Duration::from_millis(7)),
                revoked_term: 0,
            })
        };
        assert_eq!(staleness(Some(4), VoterStatus::OneOfMany), 7);
        assert_eq!(staleness(Some(4), VoterStatus::Sole), 0);
        for voter_status in [VoterStatus::OneOfMany, VoterStatus::Sole] {
            assert_eq!(staleness(Some(3), voter_status), UNKNOWN_STALENESS_MS);
            assert_eq!(staleness(None, voter_status), UNKNOWN_STALENESS_MS);
        }
    }

    #[test]
    fn commit_index_is_current_after_commit_in_leader_term() {
        let leader = Vote::new_committed(4, ReplicaId(1));
        let committed = |term| Some(LogId::new_term_index(term, 9));
        assert!(is_commit_index_current(&leader, committed(4).as_ref()));
        assert!(!is_commit_index_current(&leader, committed(3).as_ref()));
        assert!(
            !is_commit_index_current(&leader, None),
            "no leader contact since the start"
        );
        let candidate = Vote::new(4, ReplicaId(1));
        assert!(!is_commit_index_current(&candidate, committed(4).as_ref()));
    }
}
