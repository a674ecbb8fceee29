//! The `split_by_load` scheduler: splits hot ranges at keys that divide their load.
//!
//! Two ranges batch their writes less well than one, so a split must help in one of two ways.
//! Either the range has too much load to move from its overloaded store to one with headroom. Or it
//! spends most of the time applying writes, which is serial, while its store could do more in
//! parallel.
//!
//! On a store at its limit, the measured load understates the demand. Its range is then split at
//! once into parts of about one *fair share*, the mean leader load per store. The `hot` and
//! `balance` schedulers then move the parts to other stores. Any other range is halved.
//!
//! The load must be sustained, and the leader must have found a key that really divides the
//! requests. If a single key receives the load, the scheduler only reports that key.

use std::collections::BTreeSet;

use holdfast_common::proto::placement::HotSpot;
use holdfast_common::types::load::SAMPLING_RATIO;

use super::store_load::StoreLoads;
use super::{Proposal, hot, limit_proposals};
use crate::cluster::load_history::BUSY_PERCENT;
use crate::cluster::view::ClusterView;
use crate::operator::OperatorKind;

/// A range with more than this fraction (0.4) of a store's fair share is too hot to balance. Ranges
/// at or below it can always be placed so that no store exceeds 1.4 times the mean. A leader starts
/// to sample its keys at half of this load.
const MAX_RANGE_LOAD_RATIO: f64 = 2.0 * SAMPLING_RATIO;

/// A store is at its limit above this utilization, in percent.
const LIMIT_PERCENT: f64 = 90.0;

/// A range that spends this share of the time applying writes is close to its limit.
const BUSY_APPLY_PERCENT: u8 = 70;

/// See [`Propose`](super::Propose).
pub(crate) fn propose(view: &ClusterView<'_>) -> Vec<Proposal> {
    let store_loads = StoreLoads::new(view);

    // A store is *stuck* if it is overloaded and the `hot` scheduler has no move that relieves it.
    let stuck = if view.state.settings.schedulers.hot {
        hot::stuck_stores(view)
    } else {
        BTreeSet::new()
    };

    // Find the ranges that a split would help. Here, "idle" means that no operator or membership
    // change is in progress.
    let mut hot_ranges = Vec::new();
    for range in view.idle_ranges() {
        let (Some(leader), Some(stats)) =
            (view.leader(range.id), view.reports.leader_stats(range.id))
        else {
            continue;
        };
        let Some(hot_spot) = stats.hot.as_ref().filter(|_| stats.is_measured) else {
            continue;
        };

        let is_sustained =
            u64::from(hot_spot.duration_seconds) * 1_000 >= view.state.settings.split_load_after_ms;
        let load = stats.load();
        let used = view.reports.utilization(leader.store).total();
        let overload = apply_bottleneck(stats.apply_percent, used).or_else(|| {
            let store = leader.store;
            let ratio = load.leader_units() / store_loads.fair_share();
            let is_too_hot = stuck.contains(&store) && ratio > MAX_RANGE_LOAD_RATIO;
            is_too_hot.then(|| {
                format!(
                    "store {store} is {used}% utilized and this range accounts for {ratio:.2}x \
                     a store's fair share",
                    store = view.state.store_name(store)
                )
            })
        });
        if let Some(overload) = overload.filter(|_| is_sustained && hot_spot.is_conclusive) {
            let (change, detail) = choose_split(hot_spot, used > LIMIT_PERCENT);
            let proposal = Proposal {
                range: range.id,
                change,
                reason: format!("{overload}; {detail}"),
                scores: store_loads.scores(),
            };
            hot_ranges.push((load.units(), proposal));
        }
    }

    // The number of proposals is limited, so put the hottest ranges first.
    hot_ranges.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.range.cmp(&b.1.range)));
    limit_proposals(hot_ranges.into_iter().map(|(_, proposal)| proposal), view)
}

/// Returns a description if a range is limited by its apply time and not by its store.
fn apply_bottleneck(apply_percent: u8, store_percent: f64) -> Option<String> {
    (apply_percent >= BUSY_APPLY_PERCENT && store_percent < BUSY_PERCENT)
        .then(|| format!("the range applies writes {apply_percent}% of the time"))
}

/// Returns the split to propose, if any, and a description of the load distribution.
fn choose_split(hot_spot: &HotSpot, is_at_limit: bool) -> (Option<OperatorKind>, String) {
    match (&hot_spot.split, &hot_spot.key) {
        (Some(split), _) if is_at_limit && !split.quantiles.is_empty() => {
            let at = split.quantiles.clone();
            let detail = format!("its load divides into {} parts", at.len() + 1);
            (Some(OperatorKind::Split { at }), detail)
        }
        (Some(split), _) => {
            let (left, right) = (split.left_percent, split.right_percent);
            let detail = format!(
                "{left}% of the load is before \"{}\" and {right}% after",
                split.at
            );
            let at = vec![split.at.clone()];
            (Some(OperatorKind::Split { at }), detail)
        }
        (None, Some(hot_key)) => {
            let detail = format!(
                "hot key \"{}\" receives {}% of the load, so a split would not help",
                hot_key.key, hot_key.percent
            );
            (None, detail)
        }
        (None, None) => (
            None,
            "no key divides the load, so a split would not help".to_owned(),
        ),
    }
}
