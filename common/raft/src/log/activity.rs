//! The disk activity of one replica's log, to which the Raft transport adapts. Flow control needs
//! to know about reads that wait for the disk. Elections need to know how long a vote takes to
//! save, so that a new campaign does not start before the votes of the last one can arrive.

use std::sync::{Arc, Weak};
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::types::ids::ReplicaId;
use parking_lot::Mutex;
use tokio_util::task::TaskTracker;

/// Maximum pause between a vote and the next campaign, before jitter. It limits the effect of a
/// single long stall.
const MAX_ELECTION_PAUSE: Duration = Duration::from_secs(5);

/// A voter that has been asked for its vote, and when, for as long as the request is in flight.
type VoteRequest = (ReplicaId, Weak<Instant>);

/// Shared between a replica's log and its network. Clones share their state.
#[derive(Clone, Default)]
pub struct LogActivity {
    /// Replication reads that are waiting for the disk. Flow control uses them to distinguish a
    /// stream that is reading entries from one that has nothing to send.
    pub(crate) disk_reads: TaskTracker,
    election_ends: Arc<Mutex<Option<Instant>>>,
    vote_requests: Arc<Mutex<Vec<VoteRequest>>>,
}

impl LogActivity {
    /// Records that a vote has become durable after `elapsed`.
    ///
    /// The other voters may need as long to save theirs, and a new campaign would void their votes.
    /// The next campaign therefore waits for two to four times `elapsed`, which is negligible on a
    /// fast disk.
    pub(super) fn record_vote(&self, elapsed: Duration) {
        let pause = clock::jittered(MAX_ELECTION_PAUSE.min(2 * elapsed));
        *self.election_ends.lock() = Some(clock::now() + pause);
    }

    /// Records a vote request to `voter`, which is in flight until the result is dropped.
    pub(crate) fn record_vote_request(&self, voter: ReplicaId) -> Arc<Instant> {
        let sent = Arc::new(clock::now());
        let mut requests = self.vote_requests.lock();
        requests.retain(|(_, sent)| sent.strong_count() > 0);
        requests.push((voter, Arc::downgrade(&sent)));
        sent
    }

    /// Returns true if the replica should not ask `voter` to support another campaign yet.
    ///
    /// A voter whose disk is slower than the candidate's may still be saving its vote. If it could
    /// grant a pre-vote meanwhile, each of its votes would arrive one term too late.
    pub(crate) fn election_may_be_running(&self, voter: ReplicaId) -> bool {
        let is_recent = |sent: Arc<Instant>| sent.elapsed() < 2 * MAX_ELECTION_PAUSE;
        let requests = self.vote_requests.lock();
        let mut to_voter = requests.iter().filter(|(to, _)| *to == voter);
        to_voter.any(|(_, sent)| sent.upgrade().is_some_and(is_recent))
            || self
                .election_ends
                .lock()
                .is_some_and(|end| clock::now() < end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unanswered_vote_request_holds_back_only_that_voters_pre_vote() {
        let activity = LogActivity::default();
        let [slow, other] = [ReplicaId(1), ReplicaId(2)];
        let request = activity.record_vote_request(slow);
        assert!(activity.election_may_be_running(slow));
        assert!(!activity.election_may_be_running(other));
        drop(request);
        assert!(!activity.election_may_be_running(slow));
    }
}
