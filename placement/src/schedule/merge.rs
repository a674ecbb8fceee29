//! The `merge` scheduler: merges small, cold ranges with a neighbor.
//!
//! Every range costs its stores tasks, memory and heartbeats, whatever its size, and deletes can
//! leave thousands of empty ones. But a merge must not undo a split that is still useful, or the
//! two schedulers would alternate. So two ranges are merged only if all of these hold:
//!
//! * One of them is small, and together they are below half of the split thresholds.
//! * Both are *cold*: they have too little load to be split by load again.
//! * Their bounds have not changed for `merge_after_ms`, so a pre-split key space has time to fill.
//! * No placement rule starts or ends between them.
//! * No administrator has split them, or has recently moved one (see [`crate::fsm::manual`]).

use holdfast_common::proto::placement::LeaderStats;
use holdfast_common::types::range::Descriptor;

use super::{MAX_PROPOSALS, Proposal};
use crate::cluster::load_history::QUIET_PERCENT;
use crate::cluster::view::{ClusterView, StoreHealth};
use crate::operator::OperatorKind;

/// Up to this request rate, a range is merged even on a busy store.
const IDLE_OPS_PER_SECOND: f64 = 1.0;

/// See [`Propose`](super::Propose).
pub(crate) fn propose(view: &ClusterView<'_>) -> Vec<Proposal> {
    // A restore creates empty ranges and fills them later.
    if view.state.unfinished_restore.is_some() || view.state.settings.merge_bytes == 0 {
        return Vec::new();
    }

    // Pair neighbors from left to right. A range takes part in at most one pair.
    let mut proposals = Vec::new();
    let mut actionable = 0;
    // The previous range, if it is eligible and not yet part of a pair.
    let mut previous: Option<(&Descriptor, &LeaderStats)> = None;
    for range in view.state.map.iter() {
        let current = merge_stats(range, view).map(|stats| (range, stats));
        let pair = previous.take().zip(current);
        let reason = pair.and_then(|((left, a), (right, b))| {
            Some((left, merge_reason(left, a, right, b, view)?))
        });

        match reason {
            Some((left, reason)) => {
                let change = OperatorKind::Merge { into: left.id };
                let proposal = Proposal::new(range, change, reason, Vec::new());
                actionable += usize::from(proposal.is_actionable(view));
                proposals.push(proposal);
            }
            None => previous = current,
        }

        // A proposal for a range that is backing off cannot start now, so it does not count.
        if actionable == MAX_PROPOSALS {
            break;
        }
    }
    proposals
}

/// Returns a range's stats if it is eligible for a merge: it has no running operator, it is fully
/// replicated on live stores, its bounds are old enough, and its load does not matter.
fn merge_stats<'a>(range: &Descriptor, view: &ClusterView<'a>) -> Option<&'a LeaderStats> {
    let voters = range.voters().count();
    let is_replicated = voters == range.replicas.len() && voters == view.target_voters(range);
    let mut replicas = range.replicas.iter();
    let all_up = replicas.all(|replica| view.store_health(replica.store) == StoreHealth::Up);
    if view.has_operator(range.id) || range.is_joint() || !is_replicated || !all_up {
        return None;
    }

    if view
        .state
        .manual
        .is_pinned(range.id, view.reports.history.wall_ms)
    {
        return None;
    }

    // The reports tell since when the range has had its bounds version.
    let store = view.leader(range.id)?.store;
    let (bounds, since) = view.reports.bounds_version(range.id)?;
    let age = view.now.saturating_sub(since);
    if bounds != range.epoch.bounds || age < view.state.settings.merge_after_ms {
        return None;
    }
    let stats = view.reports.leader_stats(range.id)?;

    // After a store has been saturated, the schedulers *spread* load over the stores for a while
    // (`cluster::load_history`). A range that is idle but was written recently may then be between
    // two bursts, so it is not cold. At other times, a range is cold if it is idle or its leader's
    // store has little load.
    let history = &view.reports.history;
    let is_idle = stats.load().operations() <= IDLE_OPS_PER_SECOND;
    let is_cold = if history.is_spreading() {
        is_idle && !history.is_written(range.id)
    } else {
        is_idle || view.reports.utilization(store).own() < QUIET_PERCENT / 2.0
    };
    is_cold.then_some(stats)
}

/// Returns the reason to merge two neighbors, or `None` if they should not be merged.
fn merge_reason(
    left: &Descriptor,
    left_stats: &LeaderStats,
    right: &Descriptor,
    right_stats: &LeaderStats,
    view: &ClusterView<'_>,
) -> Option<String> {
    if view.state.manual.is_split(right.id) {
        return None;
    }

    let settings = &view.state.settings;
    let bytes = left_stats
        .replica_bytes()
        .saturating_add(right_stats.replica_bytes());
    let is_small = left_stats.replica_bytes().min(right_stats.replica_bytes())
        < settings.merge_bytes
        && bytes < settings.split_bytes / 2
        && left_stats.keys.saturating_add(right_stats.keys) < super::split::max_keys(settings) / 2;

    // One range applies its entries in one task, which must have time for the load of both.
    let apply_percent = f64::from(left_stats.apply_percent) + f64::from(right_stats.apply_percent);
    let is_cold = apply_percent < QUIET_PERCENT;

    let has_one_rule = !view.state.rules.has_bound_in(&left.span.join(&right.span)?);
    let same_replica_count = left.replicas.len() == right.replicas.len();
    (has_one_rule && is_small && is_cold && same_replica_count && can_colocate(left, right, view))
        .then(|| {
            format!(
                "small and cold: {bytes} bytes combined with range {}",
                left.id
            )
        })
}

/// Returns true if the right range's replicas can move to the left range's stores, which a merge
/// requires.
fn can_colocate(left: &Descriptor, right: &Descriptor, view: &ClusterView<'_>) -> bool {
    let stores = left.replicas.iter().map(|replica| replica.store);
    let mut missing = stores.filter(|store| right.replica_on(*store).is_none());
    missing.all(|store| view.candidates(right).any(|target| target.id == store))
}
