//! The clients with which a backup or a restore reaches a cluster.

use std::time::Duration;

use holdfast_client::Client;
use holdfast_client::admin::AdminClient;

use crate::error::{Error, Result};
use crate::progress::{Observer, Progress};

/// The cluster that is backed up or restored.
pub struct Cluster {
    /// A client for the routers.
    pub client: Client,
    /// A client for the placement driver of the same cluster.
    pub admin: AdminClient,
    /// Time for which transient errors are retried.
    pub timeout: Duration,
    /// The receiver of progress and warnings.
    pub observer: Box<dyn Observer>,
}

impl Cluster {
    /// Returns the cluster ID. Fails unless both clients reach the same cluster.
    pub(super) async fn id(&self) -> Result<String> {
        let id = self.client.status().await?.cluster;
        let summary = self.admin.with_timeout(self.timeout).cluster().await;
        if summary.map_err(Error::Placement)?.id != id {
            let message = "--router and --placement belong to different clusters";
            return Err(Error::InvalidInput(message.into()));
        }
        Ok(id)
    }

    pub(super) fn note(&self, message: impl Into<String>) {
        self.observer.note(message.into());
    }

    /// Starts a transfer of about `rows` rows (0 is unknown), at up to `rate` bytes per second.
    pub(super) fn progress(&self, label: &'static str, rows: u64, rate: u64) -> Progress {
        Progress::new(self.observer.start_transfer(label, rows), rate)
    }
}
