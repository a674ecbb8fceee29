//! Raft log truncation (log GC): applies a replica's
//! [`LogRetention`](super::log_retention::LogRetention) policy.

use holdfast_common::env::clock::Instant;
use openraft::async_runtime::watch::WatchReceiver;

use super::Replica;
use super::log_retention::{CheckpointNeed, LogPositions};

impl Replica {
    /// Records the log state and returns whether a checkpoint is needed. Call periodically.
    pub(crate) fn checkpoint_need(&self, now: Instant) -> CheckpointNeed {
        let (log, matched) = self.log_state();
        let mut retention = self.retention.lock();
        retention.observe(&log, &matched, now);
        retention.checkpoint_need(&log)
    }

    /// Starts a checkpoint, unless one is in progress.
    pub(crate) async fn checkpoint(&self) {
        // An error means that the group has stopped, which its monitor task handles.
        let _ = self.raft.trigger().snapshot().await;
    }

    /// Purges the log entries that are no longer needed.
    pub(crate) async fn purge_log(&self) {
        let (log, matched) = self.log_state();
        let upto = {
            let mut retention = self.retention.lock();
            self.purge_watermark.set(retention.purge_watermark());
            retention.purge_index(&log, &matched)
        };
        if let Some(upto) = upto {
            // The monitor task handles errors here too.
            let _ = self.raft.trigger().purge_log(upto).await;
        }
    }

    fn log_state(&self) -> (LogPositions, Vec<u64>) {
        let metrics = self.metrics.borrow_watched();
        let log = LogPositions {
            applied: metrics.last_applied.map_or(0, |id| id.index),
            checkpointed: metrics.snapshot.map_or(0, |id| id.index),
            purged: metrics.purged.map_or(0, |id| id.index),
            bytes: self.shared.log_bytes(),
            snapshot_sent: self.shared.snapshot_sent(),
        };
        let others = metrics.replication.iter().flatten();
        let matched = others
            .filter(|(id, _)| **id != self.id)
            .map(|(id, matched)| (*id, matched.map_or(0, |id| id.index)))
            // Retain nothing for a paused follower that needs a snapshot anyway.
            .filter(|(id, matched)| *matched >= log.purged || !self.is_replication_paused(*id))
            .map(|(_, matched)| matched)
            .collect();
        (log, matched)
    }
}
