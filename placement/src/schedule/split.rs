//! The `split` scheduler: splits ranges whose size, including MVCC history, exceeds `split_bytes`.
//! It also splits ranges with too many *indexed keys*, which are the keys with a TTL or a lease.

use holdfast_api::settings::Settings;
use holdfast_common::proto::placement::{LeaderStats, MAX_INDEXED_KEYS};
use holdfast_common::types::range::Descriptor;
use holdfast_common::types::version::ClusterVersion;

use super::{Proposal, limit_proposals};
use crate::cluster::view::ClusterView;
use crate::operator::OperatorKind;

/// Returns the number of indexed keys above which a range is split. Installing a snapshot sorts
/// their index entries in memory, and a range of small records can have too many before it reaches
/// `split_bytes`. The limit grows with that setting once it exceeds 512 MiB.
pub(super) fn max_keys(settings: &Settings) -> u64 {
    (settings.split_bytes / 512).max(MAX_INDEXED_KEYS)
}

/// Returns the keys of `range` that count toward [`max_keys`]. Before version 0.5, stores do not
/// report which keys are indexed, so all of them count.
fn counted_keys(view: &ClusterView<'_>, range: &Descriptor, stats: &LeaderStats) -> u64 {
    if view.state.version.active >= ClusterVersion::V0_5 {
        view.reports.indexed_keys(range).unwrap_or(0)
    } else {
        stats.keys
    }
}

/// See [`Propose`](super::Propose).
pub(crate) fn propose(view: &ClusterView<'_>) -> Vec<Proposal> {
    let limit = view.state.settings.split_bytes;
    let max_keys = max_keys(&view.state.settings);
    let idle = view.idle_ranges();
    let with_leader = idle.filter(|range| view.leader(range.id).is_some());
    let sized = with_leader.filter_map(|range| Some((range, view.reports.leader_stats(range.id)?)));
    let mut oversized: Vec<_> = sized
        .filter(|(range, stats)| {
            stats.replica_bytes() > limit || counted_keys(view, range, stats) > max_keys
        })
        .collect();
    oversized.sort_by_key(|(range, stats)| (std::cmp::Reverse(stats.replica_bytes()), range.id));
    let proposals = oversized.into_iter().map(|(range, stats)| {
        let size = stats.replica_bytes();
        let keys = counted_keys(view, range, stats);
        let reason = if size > limit {
            format!("size of {size} bytes exceeds split_bytes ({limit})")
        } else {
            format!("{keys} keys that may expire exceed the limit of {max_keys}")
        };
        // Without a split key, the range's leader splits at the middle of its data.
        Proposal::new(
            range,
            OperatorKind::Split { at: Vec::new() },
            reason,
            Vec::new(),
        )
    });
    limit_proposals(proposals, view)
}
