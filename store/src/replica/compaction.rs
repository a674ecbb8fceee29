//! Keeps a replica's log short, as its [`Retention`](super::retention::Retention) says.

use std::time::Duration;

use holdfast_common::clock::Instant;
use holdfast_common::raft::types::TypeConfig;
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;

use super::Replica;
use super::retention::{Compaction, LogState};

/// How long a compaction is waited for, and a purge. Each takes effect all the same if it is later.
const PATIENCE: Duration = Duration::from_secs(1);

impl Replica {
    /// Looks at the log. To be called regularly.
    pub(crate) fn compaction(&self, now: Instant) -> Compaction {
        let (log, matched) = self.log_state();
        let mut retention = self.retention.lock();
        retention.observe(&log, &matched, now);
        retention.compaction(&log)
    }

    /// Begins a compaction; nothing happens when one is under way.
    pub(crate) async fn compact(&self) {
        // An error says that the group has ended, and whoever watches over it knows.
        let _ = self.raft.trigger().snapshot().await;
    }

    /// Lets go of the entries that nobody needs.
    pub(crate) async fn purge(&self) {
        let (log, matched) = self.log_state();
        let upto = {
            let mut retention = self.retention.lock();
            self.horizon.set(retention.horizon());
            retention.purge(&log, &matched)
        };
        if let Some(upto) = upto {
            // As above.
            let _ = self.raft.trigger().purge_log(upto).await;
        }
    }

    /// The last entry that every replica of the range has on disk, learners too; 0 unless this one leads.
    pub(crate) fn copied(&self) -> u64 {
        let metrics = self.metrics.borrow_watched();
        let matched = metrics.replication.iter().flat_map(|all| all.values());
        let least = matched.map(|matched| matched.map_or(0, |id| id.index)).min();
        least.unwrap_or(0)
    }

    /// Whether its log is long enough to be [trimmed](Self::trim).
    pub(crate) fn is_worth_trimming(&self, now: Instant) -> bool {
        let (log, matched) = self.log_state();
        let mut retention = self.retention.lock();
        retention.observe(&log, &matched, now);
        retention.is_worth_trimming(&log)
    }

    /// Purges the entries before `copied`, which nobody lacks, as far as they are applied here. The purge is with the log when this returns.
    pub(crate) async fn trim(&self, copied: u64) {
        let (before, _) = self.log_state();
        // One stays: a leader finds out what a follower has by sending it an entry, and with none to send openraft sends a snapshot.
        let spent = copied.saturating_sub(1);
        let wanted = spent.min(before.applied);
        if wanted <= before.purged {
            return;
        }
        if wanted > before.compacted {
            self.compact().await;
            // If one was under way, that one has to do.
            let is_compacted =
                |now: &RaftMetrics<_>| now.snapshot.is_some_and(|id| id.index > before.compacted);
            self.await_metrics(is_compacted).await;
        }
        let upto = spent.min(self.log_state().0.compacted);
        if upto > before.purged && self.raft.trigger().purge_log(upto).await.is_ok() {
            let is_purged = |now: &RaftMetrics<_>| now.purged.is_some_and(|id| id.index >= upto);
            self.await_metrics(is_purged).await;
        }
    }

    async fn await_metrics(&self, holds: impl Fn(&RaftMetrics<TypeConfig>) -> bool + Send) {
        let _ = self.raft.wait(Some(PATIENCE)).metrics(holds, "trimming").await;
    }

    fn log_state(&self) -> (LogState, Vec<u64>) {
        let metrics = self.metrics.borrow_watched();
        let log = LogState {
            applied: metrics.last_applied.map_or(0, |id| id.index),
            compacted: metrics.snapshot.map_or(0, |id| id.index),
            purged: metrics.purged.map_or(0, |id| id.index),
            bytes: self.shared.log_bytes(),
            sent: self.shared.snapshot_sent(),
        };
        let others = metrics.replication.iter().flatten();
        let matched = others
            .filter(|(id, _)| **id != self.id)
            .map(|(id, matched)| (*id, matched.map_or(0, |id| id.index)))
            // Nothing is kept for who needs a snapshot and is sent none.
            .filter(|(id, matched)| *matched >= log.purged || !self.leaves_alone(*id))
            .map(|(_, matched)| matched)
            .collect();
        (log, matched)
    }
}
