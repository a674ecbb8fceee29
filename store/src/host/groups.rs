//! The store's implementation of [`RaftGroups`], through which the Raft transport reaches local
//! replicas.
//!
//! The transport also asks here whether a replica may vote, and whether the store can accept log
//! entries or a snapshot. The *disk budget* decides if a write fits in the free space. It has a
//! limit for each `WriteKind`, so that puts stop first and deletes can still free space.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_common::env::clock;
use holdfast_common::proto::kv::Mutation;
use holdfast_common::proto::raft::{Entry, Payload};
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;
use holdfast_raft::network::{InstallGuard, MessageLeader, RaftGroups};
use holdfast_raft::rollback::RollbackDetector;
use holdfast_raft::types::Raft;
use tokio::sync::Notify;

use super::Host;
use crate::fsm::command::{Command, validation};
use crate::fsm::snapshot::{self, SnapshotHeader};
use crate::fsm::state_machine::RangeStateMachine;
use crate::storage::disk_budget::{Reservation, WriteKind};

/// Maximum time that a chunk of a snapshot waits for admission. It then proceeds, so that a range
/// is repaired even during a write stall.
const MAX_CHUNK_DELAY: Duration = Duration::from_millis(500);

const NO_SPACE: &str = "the disk has too little free space for it";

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
        // A replica must not vote while a leader's lease may rely on it. After a restart it does
        // not remember such leases, so it waits out a *vote embargo*. Leaders up to
        // `relinquished_term` have started a transfer, and no longer rely on it.
        self.find(range, replica).is_some_and(|running| {
            !running.in_vote_embargo(clock::now()) && running.can_vote_soon(relinquished_term)
        })
    }

    fn creation_notifier(&self, range: RangeId, replica: ReplicaId) -> Option<Arc<Notify>> {
        // A message can arrive before its replica is created, and may wait for that. The replica
        // will never be created if it was destroyed, or if a newer one of its range is running.
        let superseded = self
            .replica(range)
            .is_some_and(|running| running.id > replica);
        (!superseded && !self.db.local_state.is_tombstoned(replica))
            .then(|| self.replica_added.clone())
    }

    fn rollback_detector(&self) -> Option<Arc<RollbackDetector>> {
        Some(self.rollback_detector.clone())
    }

    fn admit_entries(&self, range: RangeId, entries: &[Entry]) -> bool {
        // Elections and membership changes must work on a full disk. So must the system range,
        // because the deletes that free space need revisions.
        let commands = entries.iter().filter_map(|entry| match &entry.payload {
            Payload::Command(command) => Some(command),
            Payload::Blank | Payload::Membership(_) => None,
        });
        let bytes: u64 = commands.clone().map(|command| command.len() as u64).sum();
        if bytes == 0 || self.ctx.ranges.system() == Some(range) {
            return true;
        }

        // Choose the disk budget's limit for these entries. If they include a new leader's blank
        // entry or a membership change, they may use the last of the space. Otherwise the limit
        // depends on whether they have a put. Finding that out means decoding them, so skip it
        // while the disk has room for any kind. The bytes count twice, because the log writes an
        // entry to its WAL and to an SST.
        let budget = self.ctx.engine.disk_budget();
        let kind = if commands.clone().count() < entries.len() {
            WriteKind::Finish
        } else if budget.is_above_limits(2 * bytes) || commands.into_iter().any(has_puts) {
            WriteKind::Put
        } else {
            WriteKind::Delete
        };
        budget.try_admit(kind, 2 * bytes)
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
            return Err(NO_SPACE.to_owned());
        }
        Ok(())
    }

    fn admit_chunk(&self, bytes: usize) -> BoxFuture<'static, ()> {
        self.ctx.engine.disk_budget().charge(bytes as u64);
        let permit = self.ctx.flow.offer(None, bytes, 0);
        Box::pin(async move {
            if let Some(mut permit) = permit {
                permit.wait(clock::now() + MAX_CHUNK_DELAY).await;
            }
        })
    }

    fn accept_first_chunk(&self, replica: ReplicaId, file: &Path) -> Result<(), String> {
        // Reject an overlapping snapshot before the rest of it is sent. For example, a local
        // replica that has missed a split still covers both halves, so no snapshot of the right
        // half can be installed yet. Receiving one would only take the disk space and the transfer
        // slots that the lagging replica needs for its own snapshot.
        let Ok(header) = snapshot::read_header(file) else {
            return Ok(());
        };
        let displaced = self.displaced_ranges(replica, &header);
        let mut overlapping = self.ctx.ranges.overlapping(replica, &header.row.span);
        let conflict = overlapping.find(|other| !displaced.contains(&other.id));
        drop(overlapping);
        match conflict {
            Some(other) => Err(self.reject_overlap(replica, &header, other.id)),
            None => Ok(()),
        }
    }

    fn accept_file(
        &self,
        range: RangeId,
        replica: ReplicaId,
        file: &Path,
    ) -> Result<InstallGuard, String> {
        // The span must not overlap a replica that is being destroyed or recovered.
        let header = snapshot::read_header(file).map_err(|error| error.to_string())?;
        let span = &header.row.span;
        if let Some(other) = self.db.local_state.overlapping_intent(span) {
            return Err(overlap_error(other, span));
        }
        let space = if span.is_system() {
            None
        } else {
            Some(self.reserve_install_space(range, replica, span, file)?)
        };

        // Reserve the span, so that no other local replica can claim it during the installation.
        let displaced = self.displaced_ranges(replica, &header);
        match self.ctx.ranges.reserve(range, replica, span, &displaced) {
            Ok(()) => Ok(Box::new(space)),
            Err(other) => Err(self.reject_overlap(replica, &header, other)),
        }
    }
}

impl Host {
    /// Returns the ranges whose local replicas the snapshot *displaces*: it shows that they were
    /// merged away, so they may overlap it, and installing it removes them.
    fn displaced_ranges(&self, replica: ReplicaId, header: &SnapshotHeader) -> Vec<RangeId> {
        let displaced = self.displaced(replica, &header.row);
        displaced.map(|merged| merged.id).collect()
    }

    /// Returns the error for a snapshot that overlaps range `other`, and starts to destroy the
    /// local replica of that range if a merge has made it obsolete.
    fn reject_overlap(
        &self,
        replica: ReplicaId,
        header: &SnapshotHeader,
        other: RangeId,
    ) -> String {
        self.destroy_stale_source(replica, header);
        overlap_error(other, &header.row.span)
    }

    /// Sets aside the disk space to install the snapshot of `span` in `file`: its rows, and a
    /// tombstone for each row that it replaces. Blocks.
    fn reserve_install_space(
        &self,
        range: RangeId,
        replica: ReplicaId,
        span: &Span,
        file: &Path,
    ) -> Result<Reservation, String> {
        let old = self.find(range, replica).and_then(|it| it.descriptor());
        let replaced = old.map_or(span.clone(), |old| old.span.covering(span));
        let engine = &self.ctx.engine;
        let tombstone_bytes = engine.tombstone_bytes(&replaced);
        let tombstone_bytes = tombstone_bytes.map_err(|error| error.to_string())?;
        let file_bytes = file.metadata().map_err(|error| error.to_string())?.len();
        let row_bytes = snapshot::installed_bytes(file).map_err(|error| error.to_string())?;

        let bytes = row_bytes + tombstone_bytes;
        engine.disk_budget().try_reserve(bytes).ok_or_else(|| {
            self.ctx.disk.record_refusal(replica, file_bytes, bytes);
            NO_SPACE.to_owned()
        })
    }
}

fn overlap_error(other: RangeId, span: &Span) -> String {
    format!("range {other} holds or has reserved part of {span} on this store")
}

/// Returns true if an encoded command has a put. The lock of a transaction does not count, because
/// the log does not say whether a put or a delete will follow it.
fn has_puts(command: &Bytes) -> bool {
    let Ok((_, Command::Writes { writes, .. })) = Command::decode(command) else {
        return false;
    };
    let mut writes = writes
        .iter()
        .filter(|it| !matches!(it.mutation, Mutation::Step(_)));
    writes.any(validation::needs_disk_space)
}
