//! Renews the leader lease before a write.
//!
//! openraft rejects an append if no quorum has acknowledged the leader within the lease duration
//! (`docs/internals/upstream.md`). That can happen to the first write after an election or an idle
//! period. The leader then pauses its proposal queue, and renews the lease with a ReadIndex round.
//!
//! To save time, the round starts when a batch is *sealed* (closed to new writes), and runs while
//! the batch gets its revisions from the sequencer.

use std::sync::Arc;

use holdfast_common::sequencer_client::Allocation;
use openraft::raft::linearizable_read::LinearizerOption;
use tokio::sync::oneshot;

use super::WriteState;
use super::entry::InFlightEntry;
use crate::replica::Replica;
use crate::replica::read::lease::VoterStatus;

/// A sealed batch and its revisions.
type Allocated = (InFlightEntry, Allocation);

/// A renewal that runs while a batch gets its revisions.
pub(super) struct Renewal(oneshot::Sender<Allocated>);

impl Renewal {
    /// Proposes `entry` once the lease is renewed, or rejects it if the renewal fails.
    pub(super) fn then_propose(self, entry: InFlightEntry, allocation: Allocation) {
        // The task ends early only at shutdown. Dropping the entry then responds to its writes.
        let _ = self.0.send((entry, allocation));
    }
}

impl Replica {
    /// Starts a renewal for the batch that is being sealed, if openraft would reject it.
    pub(super) fn renew_lease_if_expired(
        self: &Arc<Self>,
        writes: &mut WriteState,
    ) -> Option<Renewal> {
        let status = self.leader_status();
        let lease = self.ctx.lease_config.duration;
        let is_expired = status.voter_status != VoterStatus::Sole
            && status.quorum_ack_age.is_none_or(|age| age >= lease);

        // Batches must be proposed in the order in which they were sealed, and this one will wait
        // for the renewal. So it must be the only one in flight, and the queue is paused behind it.
        // Otherwise it is proposed as usual, and queued again if openraft rejects it.
        (is_expired && writes.proposals.in_flight() == 1 && writes.proposals.pause()).then(|| {
            let (sender, batch) = oneshot::channel();
            tokio::spawn(self.clone().renew_lease(Some(batch)));
            Renewal(sender)
        })
    }

    /// Renews the lease with a quorum round, proposes `batch`, and resumes the paused queue. The
    /// round fails after one lease duration. `batch` is `None` if openraft has already rejected the
    /// writes, which are then back in the queue.
    pub(super) async fn renew_lease(self: Arc<Self>, batch: Option<oneshot::Receiver<Allocated>>) {
        let round = self
            .raft
            .get_read_linearizer(LinearizerOption::new(None, true));
        let renewed = round.await.map_err(|error| self.quorum_error(error));

        // A batch whose allocation has failed is already rejected.
        if let Some(batch) = batch
            && let Ok((entry, allocation)) = batch.await
        {
            match renewed {
                Ok(_) => entry.propose(allocation),
                Err(error) => entry.reject(&error),
            }
        } else if let Err(error) = renewed {
            self.reject_pending(&error);
        }
        self.writes.lock().proposals.resume();
        self.propose();
    }
}
