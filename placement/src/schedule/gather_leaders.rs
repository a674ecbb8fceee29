//! The `gather_leaders` scheduler: moves the leaders of written ranges to the store that leads the
//! sequencer, unless the cluster is spreading its load. The `balance_leaders` setting turns it on
//! and off too.
//!
//! Such leaders get revisions without a network call, and their entries share messages and fsyncs.
//! A range without a voter on that store goes to a voter in the same zone. No replica is moved.
//!
//! The cluster is *spreading* from the time that a store has been saturated until all stores have
//! been quiet for a while (`cluster::load_history`). A range counts as *written* if it has had
//! writes recently. See `docs/internals/load-balancing.md`.
//!
//! Leaders move in rounds. A round adds only as much estimated utilization as keeps the target well
//! below busy, and the next one waits until the effect has been measured.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::range::Descriptor;

use super::selector::{PinnedLeaders, leader_candidates, measured_stores, preference_rank};
use super::store_load::{current_store_loads, projected_leader, range_load};
use super::{MAX_PROPOSALS, Proposal};
use crate::cluster::view::ClusterView;
use crate::operator::OperatorKind;

/// Maximum number of leaders gathered on one store. If it fails, they all need elections at once,
/// which should end within two seconds. ADR 49 has the measurements.
pub(super) const MAX_GATHERED: usize = 512;

/// Gathering may raise a store's utilization to this percentage.
const MAX_TARGET_PERCENT: f64 = 65.0;

/// Proposes one round of leader transfers. See [`Propose`](super::Propose).
pub(crate) fn propose(view: &ClusterView<'_>) -> Vec<Proposal> {
    let history = &view.reports.history;
    let sequencer = history.stable_sequencer_store(view);
    let Some(sequencer) = sequencer.filter(|_| !history.is_spreading()) else {
        return Vec::new();
    };

    // Take the written ranges that have no operator, except those whose leader an administrator has
    // recently placed (*pinned*). The busiest come first, because they gain the most.
    let pinned = PinnedLeaders::new(view);
    let mut ranges = Vec::from_iter(view.idle_ranges().filter(|range| {
        history.is_written(range.id)
            && !view.is_backed_off(range.id)
            && !pinned.transferred.contains(&range.id)
            && !pinned.scattered.contains(&range.id)
    }));
    if ranges.is_empty() {
        return Vec::new();
    }
    ranges.sort_by_cached_key(|range| std::cmp::Reverse(range_load(range.id, view).units() as u64));

    let loads = current_store_loads(view);
    let measured = measured_stores(view);
    let mut gathered = gathered_leaders(view);
    let mut added = BTreeMap::new();
    let proposals = ranges.into_iter().filter_map(|range| {
        let from = view.leader(range.id)?.store;
        let to = closer_store(range, from, sequencer, view)?;
        let gathered = gathered.entry(to).or_default();
        let added = added.entry(to).or_insert(0.0);
        // Estimate the utilization that moves with the leader, from the range's share of its
        // store's load. `added` is the sum for this round's earlier transfers to the same store.
        // `own()` is what a store itself uses, and `total()` includes other processes.
        let [source, target] = [from, to].map(|store| view.reports.utilization(store));
        let share = view.reports.load(range.id)?.leader_units() / loads.get(&from)?.max(1.0);
        let cost = source.own() * share;

        // A CPU pool is the cgroup or the set of CPUs that a store runs on. If both stores share
        // one, the transfer adds no work to it, so only the target's own utilization must fit. If
        // the pool is already above the limit and the target's disk is not, the pool is the
        // bottleneck wherever the leader is, so the transfer is allowed too.
        let fits = if source.pool.is_some() && source.pool == target.pool {
            f64::from(target.pool_percent) > MAX_TARGET_PERCENT
                && f64::from(target.disk_percent) <= MAX_TARGET_PERCENT
                || target.own() + *added + cost <= MAX_TARGET_PERCENT
        } else {
            target.total() + *added + cost <= MAX_TARGET_PERCENT
        };
        if !fits || !measured.contains(&to) || gathered.len() >= MAX_GATHERED {
            return None;
        }

        *added += cost;
        gathered.insert(range.id);
        let reason = format!(
            "the range is written, store {sequencer} leads the sequencer, and spreading would \
             not help: store {to} is {}% utilized and store {from} {}%",
            target.total(),
            source.total(),
            sequencer = view.state.store_name(sequencer),
            to = view.state.store_name(to),
            from = view.state.store_name(from)
        );
        let change = OperatorKind::TransferLeader { to };
        Some(Proposal::new(range, change, reason, Vec::new()))
    });
    proposals.take(MAX_PROPOSALS).collect()
}

/// Returns up to [`MAX_GATHERED`] written ranges that each store near the sequencer leads.
/// `balance_leaders` leaves these in place.
pub(super) fn gathered_leaders(view: &ClusterView<'_>) -> BTreeMap<StoreId, BTreeSet<RangeId>> {
    let mut gathered = BTreeMap::<_, BTreeSet<_>>::new();
    for range in view.state.map.iter() {
        if view.reports.history.is_written(range.id)
            && let Some(store) = projected_leader(range, view)
            && view.is_in_sequencer_zone(store)
        {
            let ranges = gathered.entry(store).or_default();
            if ranges.len() < MAX_GATHERED {
                ranges.insert(range.id);
            }
        }
    }
    gathered
}

/// Returns the possible leader that is closest to the sequencer, if it is closer than `from`.
fn closer_store(
    range: &Descriptor,
    from: StoreId,
    sequencer: StoreId,
    view: &ClusterView<'_>,
) -> Option<StoreId> {
    let distance = |store| (store != sequencer, !view.is_in_sequencer_zone(store));
    let candidates = leader_candidates(range, view).into_iter();
    let closer = candidates.filter(|to| {
        distance(*to) < distance(from)
            && view.can_take_load(*to)
            && view.is_allowed(range, *to)
            && preference_rank(range, *to, view) <= preference_rank(range, from, view)
    });
    closer.min_by_key(|to| (distance(*to), *to))
}
