//! Renews the leader lease that openraft requires for appends (`docs/internals/upstream.md`). The
//! first write after an election or an idle period may need this.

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

        // No other batch is in flight until this one is proposed, which keeps the sealing order.
        (is_expired && writes.proposals.in_flight() == 1 && writes.proposals.pause()).then(|| {
            let (sender, batch) = oneshot::channel();
            tokio::spawn(self.clone().renew_lease(Some(batch)));
            Renewal(sender)
        })
    }

    /// Renews the lease with a quorum round, proposes `batch`, and resumes the paused queue. The
    /// round fails after one lease duration.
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
