//! Failure state of the Raft log.

use std::sync::OnceLock;

use tokio::sync::watch;

use super::disk_stall::DiskStallMonitor;
use super::error::Error;

/// The log's first failure, if any, and its disk stall monitor.
pub(super) struct LogHealth {
    failure: OnceLock<Error>,
    failure_tx: watch::Sender<Option<Error>>,
    pub(super) stall_monitor: DiskStallMonitor,
}

impl LogHealth {
    pub(super) fn new() -> Self {
        Self {
            failure: OnceLock::new(),
            failure_tx: watch::Sender::new(None),
            stall_monitor: DiskStallMonitor::default(),
        }
    }

    /// Returns the first failure, if there has been one.
    pub(super) fn check(&self) -> Result<(), Error> {
        self.failure
            .get()
            .map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Records a failure and notifies subscribers. Only the first failure is kept.
    pub(super) fn fail(&self, error: Error) {
        if self.failure.set(error.clone()).is_ok() {
            tracing::error!(%error, "raft log failed; all further writes will fail");
            self.failure_tx.send_replace(Some(error));
        }
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Option<Error>> {
        self.failure_tx.subscribe()
    }
}
