//! Splits and scatters ranges before a restore loads them.

use holdfast_client::ScanItem;
use holdfast_store::storage::record::MAX_HEADER_BYTES;

use super::row_bytes;
use crate::admin::presplit;
use crate::api::ApiClient;
use crate::exit::CliResult;
use crate::output;

/// Maximum number of pre-splits. The scheduler splits the rest during the load.
const MAX_SPLITS: usize = 10_000;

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
        self.range_bytes += (row_bytes(row) + MAX_HEADER_BYTES) as u64;
    }

    /// Splits and scatters. Prints a warning if an operator fails, because the load works anyway.
    pub(super) async fn execute(&self, api: &ApiClient) -> CliResult {
        let failed = presplit::split_at(api, &self.keys, true, false).await?;
        if let Some(reason) = failed.first() {
            output::note(format!("warning: the pre-split is incomplete: {reason}"));
        }
        Ok(())
    }
}
