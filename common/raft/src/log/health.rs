//! Failure state and disk stall detection of the Raft log. A hung disk returns no error; the only
//! symptom is a batch that never completes.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::error::Error;

/// The log's first failure, if any, and its disk stall monitor.
#[derive(Default)]
pub(super) struct LogHealth {
    failure: OnceLock<Error>,
    failure_tx: watch::Sender<Option<Error>>,
    pub(super) stall_monitor: DiskStallMonitor,
}

impl LogHealth {
    /// Returns the first failure, if there has been one.
    pub(super) fn check(&self) -> Result<(), Error> {
        self.failure
            .get()
            .map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Records a failure and notifies subscribers. Only the first failure is kept.
    pub(super) fn fail(&self, error: Error) {
        if self.failure.set(error.clone()).is_ok() {
            tracing::error!(%error, "Raft log failed; all further writes will fail");
            self.failure_tx.send_replace(Some(error));
        }
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Option<Error>> {
        self.failure_tx.subscribe()
    }
}

/// Tracks the batch of appends and votes that the log's group commit thread is writing, if any.
/// Clones share the state and do not keep the log open.
#[derive(Clone, Debug, Default)]
pub struct DiskStallMonitor(Arc<Mutex<Option<InFlightBatch>>>);

#[derive(Clone, Copy, Debug)]
struct InFlightBatch {
    /// Time at which the batch's oldest append was submitted.
    submitted_at: Instant,
    started_at: Instant,
}

impl DiskStallMonitor {
    /// Records the start of a batch whose oldest append was submitted at `submitted_at`.
    pub fn begin(&self, submitted_at: Instant, now: Instant) {
        *self.0.lock() = Some(InFlightBatch {
            submitted_at,
            started_at: now,
        });
    }

    /// Records that the batch has reached its requested durability or has failed.
    pub fn end(&self) {
        *self.0.lock() = None;
    }

    /// Returns how long the current batch has been blocking later writes, or zero if there is none.
    pub fn batch_duration(&self, now: Instant) -> Duration {
        let batch = *self.0.lock();
        batch.map_or(Duration::ZERO, |batch| {
            now.saturating_duration_since(batch.started_at)
        })
    }

    /// Returns how long the oldest non-durable append has waited, including its time in the queue.
    /// Zero between batches.
    pub fn oldest_append_age(&self, now: Instant) -> Duration {
        let batch = *self.0.lock();
        batch.map_or(Duration::ZERO, |batch| {
            now.saturating_duration_since(batch.submitted_at)
        })
    }
}
