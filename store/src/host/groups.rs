//! The store's implementation of [`RaftGroups`], through which the Raft transport reaches local
//! replicas.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use holdfast_common::env::clock;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_raft::network::{MessageLeader, RaftGroups};
use holdfast_raft::rollback::RollbackDetector;
use holdfast_raft::types::Raft;
use tokio::sync::Notify;

use super::Host;
use crate::fsm::snapshot;
use crate::fsm::state_machine::RangeStateMachine;

/// Maximum time that a chunk of a snapshot waits for admission. It then proceeds, so that a range
/// is repaired even during a write stall.
const MAX_CHUNK_DELAY: Duration = Duration::from_millis(500);

impl RaftGroups<RangeStateMachine> for Host {
    fn raft(
        &self,
        range: RangeId,
        replica: ReplicaId,
        leader: Option<MessageLeader>,
    ) -> Option<Arc<Raft<RangeStateMachine>>> {
        let running = self
            .replicas
            .get(&range)
            .filter(|running| running.id == replica)?;
        running.on_raft_message(leader);
        Some(running.raft.clone())
    }

    fn may_vote(&self, range: RangeId, replica: ReplicaId, relinquished_term: Option<u64>) -> bool {
        if self.ctx.hibernation.is_log_stalled(clock::now()) {
            // The replica could not persist a vote, and its group would block until it did.
            return false;
        }
        self.find(range, replica).is_some_and(|running| {
            !running.in_vote_embargo(clock::now()) && running.can_vote_soon(relinquished_term)
        })
    }

    fn creation_notifier(&self, range: RangeId, replica: ReplicaId) -> Option<Arc<Notify>> {
        let superseded = self
            .replica(range)
            .is_some_and(|running| running.id > replica);
        (!superseded && !self.db.local_state.is_tombstoned(replica))
            .then(|| self.replica_added.clone())
    }

    fn rollback_detector(&self) -> Option<Arc<RollbackDetector>> {
        Some(self.rollback_detector.clone())
    }

    fn accept_snapshot(
        &self,
        range: RangeId,
        replica: ReplicaId,
        bytes: u64,
    ) -> Result<(), String> {
        if self.db.local_state.is_tombstoned(replica) {
            return Err(format!("replica {replica} was destroyed on this store"));
        }
        // The system range is small, and the deletes that free space depend on it.
        if self.ctx.ranges.system() != Some(range) && !self.ctx.disk.admit_snapshot(replica, bytes)
        {
            return Err("the disk has too little free space for it".to_owned());
        }
        Ok(())
    }

    fn admit_chunk(&self, bytes: usize) -> BoxFuture<'static, ()> {
        let permit = self.ctx.flow.offer(None, bytes, 0);
        Box::pin(async move {
            if let Some(mut permit) = permit {
                permit.wait(clock::now() + MAX_CHUNK_DELAY).await;
            }
        })
    }

    fn accept_file(&self, range: RangeId, replica: ReplicaId, file: &Path) -> Result<(), String> {
        let header = snapshot::read_header(file).map_err(|error| error.to_string())?;
        let span = &header.row.span;
        let overlap_error = |other: RangeId| {
            format!("range {other} holds or has reserved part of {span} on this store")
        };
        if let Some(other) = self.db.local_state.overlapping_intent(span) {
            return Err(overlap_error(other));
        }
        let displaced = self.displaced(replica, &header.row);
        let displaced: Vec<_> = displaced.map(|merged| merged.id).collect();
        let reserved = self.ctx.ranges.reserve(range, replica, span, &displaced);
        reserved.map_err(|other| {
            self.destroy_stale_source(replica, &header);
            overlap_error(other)
        })
    }
}
