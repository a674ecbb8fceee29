//! What the Raft network asks of the store: see [`Groups`].

use std::path::Path;
use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::proto::raft::SnapshotHeader;
use holdfast_common::raft::network::{Groups, Leader};
use holdfast_common::raft::types::Raft;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use tokio::sync::Notify;

use super::Host;
use crate::fsm::snapshot;
use crate::fsm::state_machine::RangeMachine;

impl Groups<RangeMachine> for Host {
    fn raft(
        &self,
        range: RangeId,
        replica: ReplicaId,
        leader: Option<Leader>,
    ) -> Option<Arc<Raft<RangeMachine>>> {
        let running = self
            .replicas
            .get(&range)
            .filter(|running| running.id == replica)?;
        running.hear(leader);
        Some(running.raft.clone())
    }

    fn may_vote(&self, range: RangeId, replica: ReplicaId, given_up: Option<u64>) -> bool {
        if self.site.dormitory.hangs(clock::now()) {
            // It could not save a vote, and its group would do nothing else until it has.
            return false;
        }
        let running = self.replicas.get(&range).filter(|running| running.id == replica);
        running.is_some_and(|running| !running.is_bound(clock::now()) && running.is_free_to_vote(given_up))
    }

    fn births(&self, range: RangeId, replica: ReplicaId) -> Option<Arc<Notify>> {
        let succeeded = self.replica(range).is_some_and(|running| running.id > replica);
        (!succeeded && !self.ledger.buried(replica)).then(|| self.born.clone())
    }

    fn accept_snapshot(&self, _: RangeId, replica: ReplicaId, _: &SnapshotHeader) -> Result<(), String> {
        if self.ledger.buried(replica) {
            return Err(format!("replica {replica} was destroyed here"));
        }
        if self.site.disk.refuses_puts() {
            return Err("the disk is nearly full".to_owned());
        }
        Ok(())
    }

    fn accept_file(&self, range: RangeId, replica: ReplicaId, file: &Path) -> Result<(), String> {
        let header = snapshot::read_header(file).map_err(|error| error.to_string())?;
        let span = &header.row.span;
        let held =
            |other: RangeId| format!("range {other} holds, or is to hold, part of {span} on this store");
        if let Some(other) = self.ledger.destroying_overlaps(span) {
            return Err(held(other));
        }
        let displaced = self.displaced(replica, &header.row);
        let displaced: Vec<_> = displaced.map(|dead| dead.id).collect();
        let reserved = self.site.ranges.reserve(range, replica, span, &displaced);
        reserved.map_err(|other| {
            self.make_way(replica, &header);
            held(other)
        })
    }
}
