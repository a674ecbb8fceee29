//! The `hot` scheduler: moves load off overloaded stores (like PD's hot region scheduler).
//!
//! A store's *utilization* is the percentage in use of its busiest resource, and decides whether to
//! act. *Load* is a weighted rate of requests and bytes, in *units* per second, and decides what to
//! move. The *fair share* is the mean leader load per store. A store's *level* is the load that it
//! would have in a balanced cluster, and its *excess* is the load above that. A store is
//! *overloaded* if its excess is large. See `docs/internals/load-balancing.md`.
//!
//! The scheduler acts only while the cluster is *spreading*, which starts once a store has been
//! saturated: it is busy while another has headroom (`cluster::load_history`). It moves data only
//! to a less utilized store. Targets in the sequencer's zone come first, and until that zone is
//! busy, its stores may stay above the cluster's mean load.
//!
//! It prefers leader transfers, which move load without moving data. If none of the store's ranges
//! has a voter on a lightly loaded store, it moves a replica and the leadership to such a store.
//!
//! After a change, the source must still have clearly more load than the target had before, so that
//! the gap narrows by more than the measurement noise. The target must be below its
//! [level](StoreLoads::level). Each change therefore lowers the sum of the squared loads by a
//! minimum amount, which guarantees convergence.
//!
//! A store can be saturated without leading more than its share, for example if it has fewer CPUs.
//! It then sheds one leader at a time, and waits until the effect has been measured.
//!
//! An imbalance that no change can improve is only reported. The usual cause is a single hot key,
//! or a range with too much load to place anywhere, which `split_by_load` splits if it has a
//! suitable split key.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::range::Descriptor;

use super::Proposal;
use super::selector::{
    PinnedLeaders, leader_candidates, measured_stores, preference_rank, zone_gain,
};
use super::store_load::{MIN_SOURCE_PERCENT, StoreLoads, projected_leader, range_load};
use crate::cluster::load_history::{BUSY_PERCENT, QUIET_PERCENT};
use crate::cluster::view::ClusterView;
use crate::operator::{OperatorKind, ReplicaMove};

/// Minimum difference between the utilization of a source and a target, in percent.
const MARGIN_PERCENT: f64 = 10.0;

/// Minimum difference in utilization that justifies a split. It is larger, because a split makes
/// writes more expensive until the ranges merge again.
const SPLIT_MARGIN_PERCENT: f64 = 20.0;

/// Maximum number of changes per pass, and of stores reported as impossible to relieve.
const MAX_CHANGES_PER_PASS: usize = 4;

/// A change must move at least this fraction of the source's excess load.
const MIN_EXCESS_FRACTION: f64 = 0.1;

/// Ranges with less load than `MIN_EXCESS_FRACTION` requires are moved too, if together they make
/// up this fraction of the excess.
const MIN_COMBINED_FRACTION: f64 = 0.5;

/// After a change, the source must exceed the target's previous load by at least this fraction of
/// the fair share.
const MARGIN_RATIO: f64 = 0.1;

/// Proposes changes that relieve the most loaded stores, followed by a report on each store that no
/// change can relieve. See [`Propose`](super::Propose).
pub(crate) fn propose(view: &ClusterView<'_>) -> Vec<Proposal> {
    if !view.reports.history.is_spreading() {
        return Vec::new();
    }

    let mut plan = HotPlan::new(view);
    let mut proposals = Vec::new();
    let mut blocked = Vec::new();
    let mut stuck = BTreeSet::new();
    while proposals.len() < MAX_CHANGES_PER_PASS
        && let Some((from, load)) = plan.next_source(&stuck)
    {
        match plan.find_solution(from, load) {
            Some(solution) => proposals.push(plan.propose_solution(from, load, &solution)),
            None => {
                stuck.insert(from);
                blocked.extend(plan.blocked_proposal(from, load));
            }
        }
    }
    // No load can be balanced, but a store may be saturated at its fair share.
    if proposals.is_empty() {
        proposals.extend(plan.relieve_saturated_store());
    }
    blocked.truncate(MAX_CHANGES_PER_PASS);
    proposals.append(&mut blocked);
    proposals
}

/// Returns the overloaded stores that no change would relieve.
pub(super) fn stuck_stores(view: &ClusterView<'_>) -> BTreeSet<StoreId> {
    // A scheduler *backs off* from a range, for example after its operator on it has failed. Ignore
    // the calling scheduler's backoff, because this scheduler can still move those ranges.
    let view = &view.with_backoff(HashSet::new());
    let plan = HotPlan::new(view);
    let overloaded = plan.sources();
    // `split_by_load` splits the ranges of these stores. That helps only if a much less utilized
    // store could take the parts.
    let has_peers = |store: StoreId| {
        view.state.stores.keys().any(|other| {
            let mut led = plan.led_ranges.get(&store).into_iter().flatten();
            led.any(|(_, range)| {
                !plan.chosen.contains(&range.id)
                    && plan.is_target(range, store, *other)
                    && plan.gap(store, *other) >= SPLIT_MARGIN_PERCENT
            })
        })
    };
    // A range that is moving or was just split may still relieve its store.
    let is_measured = |store: StoreId| {
        let mut led = plan.led_ranges.get(&store).into_iter().flatten();
        led.all(|(_, range)| view.reports.is_load_measured(range.id) && view.is_idle(range))
    };
    let stuck = overloaded
        .filter(|(store, _)| is_measured(*store))
        .filter(|(store, load)| has_peers(*store) && plan.find_solution(*store, *load).is_none());
    stuck.map(|(store, _)| store).collect()
}

/// A candidate change that relieves an overloaded store.
struct HotSolution<'a> {
    range: &'a Descriptor,
    /// The range's leader load.
    units: f64,
    /// The store that will lead the range.
    to: StoreId,
    change: OperatorKind,
    /// Load or utilization of the busier of the two stores after the change.
    peak_load: f64,
}

/// Returns [`HotSolution::peak_load`] for moving a load to a store, or `None` if it would not help.
type PeakAfter<'a> = &'a dyn Fn(f64, StoreId) -> Option<f64>;

/// The state of one pass. Each proposed change updates it, so that the next builds on the result.
struct HotPlan<'a> {
    view: &'a ClusterView<'a>,
    store_loads: StoreLoads,
    /// The ranges with non-negligible leader load, highest first, by the store that will lead them
    /// once the running operators are done.
    led_ranges: BTreeMap<StoreId, Vec<(f64, &'a Descriptor)>>,
    /// The ranges that this pass or an administrator has already placed.
    chosen: BTreeSet<RangeId>,
}

impl<'a> HotPlan<'a> {
    fn new(view: &'a ClusterView<'a>) -> Self {
        let store_loads = StoreLoads::new(view);
        let mut led_ranges: BTreeMap<StoreId, Vec<(f64, &Descriptor)>> = BTreeMap::new();
        if store_loads.is_worth_balancing() {
            for range in view.state.map.iter() {
                let units = range_load(range.id, view).leader_units();
                if let Some(leader) =
                    projected_leader(range, view).filter(|_| store_loads.is_above_noise(units))
                {
                    led_ranges.entry(leader).or_default().push((units, range));
                }
            }
        }
        for ranges in led_ranges.values_mut() {
            ranges.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.id.cmp(&b.1.id)));
        }
        Self {
            view,
            store_loads,
            led_ranges,
            chosen: PinnedLeaders::new(view).transferred,
        }
    }

    /// Returns the overloaded stores whose utilization justifies a change, most loaded first.
    fn sources(&self) -> impl Iterator<Item = (StoreId, f64)> {
        let overloaded = self.store_loads.overloaded().into_iter();
        overloaded.filter(|(store, _)| {
            let used = self.view.reports.utilization(*store);
            // `total` includes other processes on the same CPUs. Moving load helps only if the
            // store itself (`own`) causes enough of the utilization.
            used.total() >= MIN_SOURCE_PERCENT && used.own() >= QUIET_PERCENT
        })
    }

    fn next_source(&self, stuck: &BTreeSet<StoreId>) -> Option<(StoreId, f64)> {
        self.sources().find(|(store, _)| !stuck.contains(store))
    }

    fn utilization(&self, store: StoreId) -> f64 {
        self.view.reports.utilization(store).total()
    }

    fn gap(&self, from: StoreId, to: StoreId) -> f64 {
        self.utilization(from) - self.utilization(to)
    }

    /// Returns true if `to` may have more headroom than `from`, and no scheduler would move the
    /// range's leader away from it again.
    fn is_target(&self, range: &Descriptor, from: StoreId, to: StoreId) -> bool {
        // The target must normally be clearly less utilized. But batches grow with the load, so two
        // stores can both be near their limit at very different loads. The one with less load can
        // then still do more, unless they run on the same CPUs (the same `pool`).
        let [source, target] = [from, to].map(|store| self.view.reports.utilization(store));
        let are_busy_separately =
            source.pool != target.pool && source.own() >= BUSY_PERCENT + MARGIN_PERCENT;
        (self.gap(from, to) >= MARGIN_PERCENT || are_busy_separately)
            && self.view.can_take_load(to)
            && self.view.is_allowed(range, to)
            && preference_rank(range, to, self.view) <= preference_rank(range, from, self.view)
    }

    /// Proposes one transfer off a saturated store, after which the target is still less utilized
    /// than the source is now.
    fn relieve_saturated_store(&mut self) -> Option<Proposal> {
        let view = self.view;
        let measured = measured_stores(self.view);
        let history = &view.reports.history;
        let mut saturated = measured
            .iter()
            .filter(|it| history.is_saturated(**it, view));
        let (from, load, solution) = saturated.find_map(|&from| {
            let load = self.store_loads.get(from)?;
            let source = self.utilization(from);
            let peak_after = |units: f64, to| {
                // Assume that utilization is proportional to load, and the same on both stores.
                let cost = source * units / load;
                let target = self.utilization(to) + cost;
                let helps = measured.contains(&to) && target + MARGIN_PERCENT <= source;
                helps.then_some(target.max(source - cost))
            };
            Some((from, load, self.best_transfer(from, load, &peak_after)?))
        })?;
        Some(self.propose_solution(from, load, &solution))
    }

    /// Returns the ranges that can be moved off a store now. Skips ranges with too little load to
    /// matter: if one range causes the overload, moving all the others takes many changes and helps
    /// little.
    fn movable_ranges(
        &self,
        from: StoreId,
        load: f64,
    ) -> impl Iterator<Item = (f64, &'a Descriptor)> {
        let led_ranges = self.led_ranges.get(&from).into_iter().flatten().copied();
        let led_total: f64 = led_ranges.clone().map(|(units, _)| units).sum();
        let excess = led_total.min(load - self.store_loads.level(from));
        let threshold = MIN_EXCESS_FRACTION * excess;
        let small_total: f64 = led_ranges
            .clone()
            .map(|(units, _)| units)
            .filter(|units| *units < threshold)
            .sum();
        let min_load = if small_total >= MIN_COMBINED_FRACTION * excess {
            0.0
        } else {
            threshold
        };
        led_ranges.filter(move |(units, range)| {
            *units >= min_load
                && self.view.reports.is_load_measured(range.id)
                && !self.chosen.contains(&range.id)
                && self.view.is_idle(range)
                && !self.view.is_backed_off(range.id)
        })
    }

    /// Returns the load of the busier store after `units` move from a store with `load` to `to`, or
    /// `None` if that does not narrow the gap enough.
    fn peak_load_after(&self, load: f64, units: f64, to: StoreId) -> Option<f64> {
        let target_load = self.store_loads.get(to)?;
        let is_closer = load - units - target_load >= MARGIN_RATIO * self.store_loads.fair_share();
        let headroom = self.store_loads.level(to) - target_load;
        (is_closer && self.store_loads.is_above_noise(headroom))
            .then(|| (load - units).max(target_load + units))
    }

    /// Returns the best change for a store with `load`. Tries the targets in the sequencer's zone
    /// first, and within each group a leader transfer before a replica move.
    fn find_solution(&self, from: StoreId, load: f64) -> Option<HotSolution<'a>> {
        [true, false].into_iter().find_map(|is_near| {
            let peak_after = |units, to| {
                let peak = self.peak_load_after(load, units, to)?;
                (self.view.is_in_sequencer_zone(to) == is_near).then_some(peak)
            };
            self.best_transfer(from, load, &peak_after)
                .or_else(|| self.best_move(from, load, &peak_after))
        })
    }

    fn best_transfer(
        &self,
        from: StoreId,
        load: f64,
        peak_after: PeakAfter<'_>,
    ) -> Option<HotSolution<'a>> {
        let solutions = self.movable_ranges(from, load).flat_map(|(units, range)| {
            let candidates = leader_candidates(range, self.view).into_iter();
            candidates.filter_map(move |to| {
                self.is_target(range, from, to).then_some(HotSolution {
                    range,
                    units,
                    to,
                    change: OperatorKind::TransferLeader { to },
                    peak_load: peak_after(units, to)?,
                })
            })
        });
        best(solutions)
    }

    fn best_move(
        &self,
        from: StoreId,
        load: f64,
        peak_after: PeakAfter<'_>,
    ) -> Option<HotSolution<'a>> {
        let healthy = self
            .movable_ranges(from, load)
            .filter(|(_, range)| self.view.is_fully_replicated(range));
        let solutions = healthy.flat_map(|(units, range)| {
            self.view.candidates(range).filter_map(move |store| {
                let to = store.id;
                let peak_load = peak_after(range_load(range.id, self.view).units(), to)?;
                // A store is *penalized* if adding a replica to it has recently timed out.
                if self.view.is_penalized(to)
                    || self.gap(from, to) < MARGIN_PERCENT
                    || !self.is_target(range, from, to)
                {
                    return None;
                }

                // One operator moves the replica and the leader. Otherwise `balance` could move the
                // replica away in between.
                let from = self.replica_to_replace(range, from, to)?;
                let moves = vec![ReplicaMove { from, to }];
                Some(HotSolution {
                    range,
                    units,
                    to,
                    peak_load,
                    change: OperatorKind::Scatter { moves, leader: to },
                })
            })
        });
        best(solutions)
    }

    /// Returns the store whose replica moves to `to` without reducing zone spread or load balance:
    /// the follower's store with the most replicas, or else the leader's.
    fn replica_to_replace(
        &self,
        range: &Descriptor,
        leader: StoreId,
        to: StoreId,
    ) -> Option<StoreId> {
        let stores = range.staying_voters().map(|voter| voter.store);
        let units = range_load(range.id, self.view).replica_units();
        stores
            .filter(|from| self.store_loads.can_move_replica(*from, to, units))
            .filter(|from| zone_gain(range, *from, to, self.view).is_some())
            .max_by_key(|store| (*store != leader, self.view.replica_count(*store), *store))
    }

    fn propose_solution(
        &mut self,
        from: StoreId,
        load: f64,
        solution: &HotSolution<'_>,
    ) -> Proposal {
        let ratio = |units| self.store_loads.ratio_to_mean(units);
        let target_load = self.store_loads.get(solution.to).unwrap_or(0.0);
        let proposal = Proposal {
            range: solution.range.id,
            change: Some(solution.change.clone()),
            reason: format!(
                "store {from} is {}% utilized at {:.2}x the mean load, store {} is {}% utilized at \
                 {:.2}x; this range accounts for {:.2}x",
                self.utilization(from),
                ratio(load),
                self.view.state.store_name(solution.to),
                self.utilization(solution.to),
                ratio(target_load),
                ratio(solution.units),
                from = self.view.state.store_name(from)
            ),
            scores: self.store_loads.scores(),
        };
        self.chosen.insert(solution.range.id);
        self.store_loads
            .apply_move(from, solution.to, solution.units);
        if let OperatorKind::Scatter { moves, .. } = &solution.change {
            let units = range_load(solution.range.id, self.view).replica_units();
            for ReplicaMove { from, to } in moves {
                self.store_loads.apply_move(*from, *to, units);
            }
        }
        proposal
    }

    /// Returns a proposal that explains why an overloaded store cannot be relieved. Returns `None`
    /// while one of its ranges is backed off, because moving that range may help.
    fn blocked_proposal(&self, from: StoreId, load: f64) -> Option<Proposal> {
        let led_ranges = self.led_ranges.get(&from)?;
        let (units, range) = led_ranges.first().copied()?;
        if self.view.has_operator(range.id)
            || led_ranges
                .iter()
                .any(|(_, range)| self.view.is_backed_off(range.id))
        {
            return None;
        }

        let hot = self.view.reports.leader_stats(range.id)?.hot.as_ref();
        let hot_key_note = match hot.and_then(|hot| hot.key.as_ref()) {
            Some(key) => format!(
                ", with {}% of its load on hot key \"{}\"",
                key.percent, key.key
            ),
            None => String::new(),
        };

        Some(Proposal {
            range: range.id,
            change: None,
            reason: format!(
                "store {from} is at {:.2}x the mean load and no move would help: this range alone \
                 accounts for {:.2}x{hot_key_note}",
                self.store_loads.ratio_to_mean(load),
                self.store_loads.ratio_to_mean(units),
                from = self.view.state.store_name(from)
            ),
            scores: self.store_loads.scores(),
        })
    }
}

/// Returns the solution with the lowest peak load. Ties go to the one that moves the least load.
fn best<'a>(solutions: impl Iterator<Item = HotSolution<'a>>) -> Option<HotSolution<'a>> {
    solutions.min_by(|a, b| {
        let order = a
            .peak_load
            .total_cmp(&b.peak_load)
            .then(a.units.total_cmp(&b.units));
        order
            .then(a.range.id.cmp(&b.range.id))
            .then(a.to.cmp(&b.to))
    })
}
