//! Splits and scatters ranges before a restore loads them.

use holdfast_client::ScanItem;

use super::row_bytes;
use crate::cluster::connection::Cluster;
use crate::error::Result;

/// Maximum number of pre-splits. The scheduler splits the rest during the load.
const MAX_SPLITS: usize = 10_000;

/// Estimated size of the metadata that a store keeps with each row. It affects only the choice of
/// split keys.
const ROW_OVERHEAD_BYTES: usize = 42;

/// Split keys that give each range half of `split_bytes`, as a split by size would.
#[derive(Default)]
pub(super) struct SplitPlan {
    pub(super) keys: Vec<Vec<u8>>,
    /// Stored size of the rows from the last split key on.
    range_bytes: u64,
}

impl SplitPlan {
    /// Adds the next row in key order.
    pub(super) fn add(&mut self, row: &ScanItem, split_bytes: u64) {
        if self.range_bytes >= split_bytes / 2 && self.keys.len() < MAX_SPLITS {
            self.keys.push(row.key.to_vec());
            self.range_bytes = 0;
        }
        self.range_bytes += (row_bytes(row) + ROW_OVERHEAD_BYTES) as u64;
    }

    /// Splits and scatters. Reports a warning if an operator fails, because the load works anyway.
    pub(super) async fn execute(&self, cluster: &Cluster) -> Result {
        let progress = cluster.observer.start_presplit(2 * self.keys.len() as u64);
        let failed = cluster.admin.presplit(&self.keys, true, progress);
        if let Some(reason) = failed.await?.first() {
            cluster.note(format!("warning: the pre-split is incomplete: {reason}"));
        }
        Ok(())
    }
}
