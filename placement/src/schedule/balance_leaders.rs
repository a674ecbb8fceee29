//! The `balance_leaders` scheduler: follows `leader_preference`, and keeps a store from leading too
//! many ranges, all of which would need elections if it failed.
//!
//! Writes are cheaper if their leaders are on the sequencer's store, and the `gather_leaders`
//! scheduler moves them there. So counts need not be equal: a store gives up leaders for balance
//! only if it has more than [`MAX_GATHERED`]. It keeps those that `gather_leaders` wants there, and
//! those that an administrator has recently transferred.
//!
//! If `leader_preference` ranks stores by label, leadership moves to a voter on a more preferred
//! store. Counts are then balanced among equally preferred stores.
//!
//! Leadership moves from the store with the most leaders to the voter's store with the fewest. They
//! must differ by at least two and by more than 5% of the mean, and the target must have load
//! headroom ([`StoreLoads`]): load balance takes priority over count balance. A store with a full
//! disk is never a target, because it would reject the range's puts. The counts include running
//! operators, so a pass never repeats the previous one.
//!
//! The sequencer's leader is not counted. It moves only to follow preferences
//! ([`place_sequencer`]), because a transfer delays all writes.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::range::Descriptor;

use super::gather_leaders::{MAX_GATHERED, gathered_leaders};
use super::selector::{
    PinnedLeaders, as_f64, leader_candidates, preference_rank, projected_leader_counts, ranked,
    schedulable_stores,
};
use super::store_load::{StoreLoads, range_load};
use super::{Proposal, place_sequencer};
use crate::cluster::view::ClusterView;
use crate::operator::OperatorKind;

/// Maximum number of leader transfers proposed per pass.
const MAX_TRANSFERS_PER_PASS: usize = 16;

/// Two stores are rebalanced only if they differ by more than the mean divided by this.
const TOLERANCE_DIVISOR: usize = 20;

/// See [`Propose`](super::Propose).
pub(crate) fn propose(view: &ClusterView<'_>) -> Vec<Proposal> {
    let mut counts: BTreeMap<StoreId, usize> = schedulable_stores(view);
    for (store, projected) in projected_leader_counts(view) {
        counts.entry(store).and_modify(|count| *count = projected);
    }

    // Group the movable ranges by their leader's store. A range is not movable while an operator
    // runs on it, or while this scheduler is backing off from it after a failure.
    let mut led_ranges: BTreeMap<StoreId, Vec<&Descriptor>> = BTreeMap::new();
    let idle = view.idle_ranges();
    for range in idle.filter(|range| !view.is_backed_off(range.id)) {
        if let Some(leader) = view.leader(range.id) {
            led_ranges.entry(leader.store).or_default().push(range);
        }
    }

    // Preferences come first. Counts are balanced with the transfers that remain for this pass.
    let mut proposals = Vec::from_iter(place_sequencer::propose(view));
    let mut chosen = BTreeSet::new();
    let mut store_loads = StoreLoads::new(view);
    for range in led_ranges.values().flatten() {
        if proposals.len() < MAX_TRANSFERS_PER_PASS
            && let Some((from, to)) = preferred_transfer(range, &counts, view)
        {
            *counts.entry(from).or_default() -= 1;
            *counts.entry(to).or_default() += 1;
            store_loads.apply_move(from, to, range_load(range.id, view).leader_units());
            chosen.insert(range.id);
            proposals.push(preference_proposal(range, from, to, view));
        }
    }

    // Balance the counts. `chosen` has the ranges that must not be picked, so add those whose
    // leaders stay where they are.
    chosen.extend(PinnedLeaders::new(view).transferred);
    chosen.extend(gathered_leaders(view).into_values().flatten());
    led_ranges
        .values_mut()
        .for_each(|ranges| ranges.sort_unstable_by_key(|range| range.id));
    while proposals.len() < MAX_TRANSFERS_PER_PASS
        && let Some(proposal) = best_transfer(&counts, &store_loads, &led_ranges, &chosen, view)
    {
        let (from, to) = proposal.1;
        store_loads.apply_move(from, to, range_load(proposal.0.range, view).leader_units());
        *counts.entry(from).or_default() -= 1;
        *counts.entry(to).or_default() += 1;
        chosen.insert(proposal.0.range);
        proposals.push(proposal.0);
    }
    proposals
}

/// Returns the source and target of a transfer to a more preferred store, if there is one.
fn preferred_transfer(
    range: &Descriptor,
    counts: &BTreeMap<StoreId, usize>,
    view: &ClusterView<'_>,
) -> Option<(StoreId, StoreId)> {
    let from = view.leader(range.id)?.store;
    let current_rank = preference_rank(range, from, view);
    // Stores that are being evacuated are left to `evacuate`.
    if current_rank == 0 || !counts.contains_key(&from) {
        return None;
    }
    let rank = |store| preference_rank(range, store, view);
    let candidates = leader_candidates(range, view).into_iter();
    let better = candidates.filter(|to| rank(*to) < current_rank && !view.is_full(*to));
    let to = better.min_by_key(|to| (rank(*to), counts.get(to).copied().unwrap_or(0), *to))?;
    Some((from, to))
}

fn preference_proposal(
    range: &Descriptor,
    from: StoreId,
    to: StoreId,
    view: &ClusterView<'_>,
) -> Proposal {
    let reason = format!(
        "leader_preference ranks store {to} above store {from}",
        to = view.state.store_name(to),
        from = view.state.store_name(from)
    );
    Proposal::new(range, OperatorKind::TransferLeader { to }, reason, vec![])
}

/// Returns the next transfer that balances the counts, with its source and target. Tries the stores
/// with the most leaders first, and skips the ranges in `chosen`.
fn best_transfer(
    counts: &BTreeMap<StoreId, usize>,
    store_loads: &StoreLoads,
    led_ranges: &BTreeMap<StoreId, Vec<&Descriptor>>,
    chosen: &BTreeSet<RangeId>,
    view: &ClusterView<'_>,
) -> Option<(Proposal, (StoreId, StoreId))> {
    let mean = counts.values().sum::<usize>() / counts.len().max(1);
    let tolerance = (mean / TOLERANCE_DIVISOR).max(1);
    let mut order = Vec::from_iter(counts.iter().map(|(store, count)| (*count, *store)));
    order.sort_unstable_by_key(|(count, store)| (std::cmp::Reverse(*count), *store));
    let min_count = order.last()?.0;

    // Leaders are gathered only once the sequencer exists. Until then, balance small counts too.
    if view.state.map.system().is_some() {
        order.retain(|(count, _)| *count > MAX_GATHERED);
    }

    // With thousands of ranges, a pass is slow, and slow passes run less often, which limits the
    // rate of transfers. So skip the stores that cannot be over the tolerance, and stop at the
    // first range that can move to a store with the fewest leaders.
    for (source_count, from) in order
        .into_iter()
        .filter(|(source_count, _)| source_count - min_count > tolerance)
    {
        let ranges = led_ranges.get(&from).into_iter().flatten();
        let choices = ranges
            .filter(|range| !chosen.contains(&range.id))
            .filter_map(|range| {
                let units = range_load(range.id, view).leader_units();
                let stores = leader_candidates(range, view).into_iter().filter(|to| {
                    store_loads.can_accept_leader(*to, units, view)
                        && !view.is_full(*to)
                        && preference_rank(range, *to, view) <= preference_rank(range, from, view)
                });
                let target =
                    stores.min_by_key(|store| (counts.get(store).copied().unwrap_or(0), *store))?;
                Some((counts.get(&target).copied().unwrap_or(0), *range, target))
            });

        let at_min = choices.clone().find(|(count, ..)| *count == min_count);
        let Some((target_count, range, to)) =
            at_min.or_else(|| choices.min_by_key(|(count, ..)| *count))
        else {
            continue;
        };

        if source_count.saturating_sub(target_count) > tolerance {
            let scores = ranked(counts.iter().map(|(store, count)| (*store, as_f64(*count))));
            let reason = format!(
                "leader imbalance: store {from} has {source_count}, store {to} has {target_count}",
                from = view.state.store_name(from),
                to = view.state.store_name(to)
            );
            let change = OperatorKind::TransferLeader { to };
            let proposal = Proposal::new(range, change, reason, scores);
            return Some((proposal, (from, to)));
        }
    }
    None
}
