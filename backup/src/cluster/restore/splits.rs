//! Splits ranges and scatters them over the stores before a restore loads them, so that the load
//! does not all go to one range.

use holdfast_client::admin::PresplitOptions;

use crate::cluster::connection::Cluster;
use crate::cluster::state::State;
use crate::error::Result;

/// Maximum number of pre-splits. The scheduler splits the rest during the load.
const MAX_SPLITS: u64 = 10_000;

/// `state` holds the rows to restore. Splits their span so that each range will get at most half of
/// `split_bytes`, as after a split by size. The load writes `streams` spans concurrently, so this
/// aims for at least that many ranges. A failed split or scatter is only a warning, because the
/// load works anyway.
pub(super) async fn presplit(
    cluster: &Cluster,
    state: &State,
    split_bytes: u64,
    streams: u64,
) -> Result {
    let ranges = state.bytes().div_ceil((split_bytes / 2).max(1));
    let keys = state.split_keys(ranges.clamp(streams, MAX_SPLITS));
    let keys = Vec::from_iter(keys.iter().map(|key| key.to_vec()));
    // Each key takes two steps: a split and a scatter.
    let progress = cluster.observer.start_presplit(2 * keys.len() as u64);
    let options = PresplitOptions {
        scatter: true,
        temporary: true,
        no_wait: false,
    };
    let failed = cluster.admin.presplit(&keys, options, progress);
    if let Some(reason) = failed.await?.first() {
        cluster.note(format!("warning: the pre-split is incomplete: {reason}"));
    }
    Ok(())
}
