//! The `hot` scheduler: moves load off overloaded stores (like PD's hot region scheduler).
//!
//! It prefers leader transfers, which move load without moving data. If none of the store's ranges
//! has a voter on a lightly loaded store, it moves a follower replica to such a store, and a later
//! pass transfers the leadership.
//!
//! After a change, the source must still have clearly more load than the target had before, so that
//! the gap narrows by more than the measurement noise. The target must be below the mean. Each
//! change therefore lowers the sum of the squared loads by a minimum amount, which guarantees
//! convergence.
//!
//! An imbalance that no change can improve is only reported. The usual cause is a single hot key,
//! or a range with too much load to place anywhere, which `split_by_load` splits if it has a
//! suitable split key.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use holdfast_api::settings::Settings;
use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::range::Descriptor;

use super::selector::{count_zone_peers, is_schedulable, leader_candidates, preference_rank};
use super::store_load::{StoreLoads, projected_leader, range_load};
use super::{Proposal, Scheduler};
use crate::cluster::links::Process;
use crate::cluster::view::ClusterView;
use crate::operator::OperatorKind;

/// The `hot` scheduler.
#[derive(Clone, Copy, Debug)]
pub struct BalanceHotRanges;

/// The scheduler's name.
pub(super) const NAME: &str = "hot";

/// Maximum number of changes per pass, and of stores reported as impossible to relieve.
const MAX_CHANGES_PER_PASS: usize = 4;

/// A change must move at least this fraction of the source's excess load.
const MIN_EXCESS_FRACTION: f64 = 0.1;

/// Ranges below that threshold are moved too if together they make up this fraction of the excess.
const MIN_COMBINED_FRACTION: f64 = 0.5;

/// After a change, the source must exceed the target's previous load by at least this fraction of
/// the mean.
const MARGIN_RATIO: f64 = 0.1;

impl Scheduler for BalanceHotRanges {
    fn name(&self) -> &'static str {
        NAME
    }

    fn is_enabled(&self, settings: &Settings) -> bool {
        settings.schedulers.hot
    }

    fn propose(&self, view: &ClusterView<'_>) -> Vec<Proposal> {
        let mut plan = HotPlan::new(view);
        let (mut proposals, mut blocked) = (Vec::new(), Vec::new());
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
        blocked.truncate(MAX_CHANGES_PER_PASS);
        proposals.append(&mut blocked);
        proposals
    }
}

/// Returns the overloaded stores that no change would relieve.
pub(super) fn stuck_stores(view: &ClusterView<'_>) -> BTreeSet<StoreId> {
    // Ignore the calling scheduler's backoff, because this scheduler can still move those ranges.
    let view = &view.with_backoff(HashSet::new());
    let plan = HotPlan::new(view);
    let overloaded = plan.store_loads.overloaded().into_iter();
    // If `leader_preference` or a rule selects a single store, that store gets all the load, and
    // smaller ranges would not help.
    let has_peers = |store: StoreId| {
        let mut eligible = view
            .state
            .stores
            .values()
            .filter(|other| other.id != store && is_schedulable(other.id, view));
        eligible.any(|other| {
            let mut led = plan.led_ranges.get(&store).into_iter().flatten();
            led.any(|(_, range)| {
                view.is_allowed(range, other.id)
                    && preference_rank(range, other.id, view) <= preference_rank(range, store, view)
            })
        })
    };
    let stuck = overloaded
        .filter(|(store, load)| has_peers(*store) && plan.find_solution(*store, *load).is_none());
    stuck.map(|(store, _)| store).collect()
}

/// A candidate change that relieves an overloaded store.
struct HotSolution<'a> {
    range: &'a Descriptor,
    units: f64,
    /// The store that will lead the range.
    to: StoreId,
    change: OperatorKind,
    /// Load of the busier of the two stores after the change.
    peak_load: f64,
}

struct HotPlan<'a> {
    view: &'a ClusterView<'a>,
    store_loads: StoreLoads,
    /// The ranges with non-negligible load, by projected leader store.
    led_ranges: BTreeMap<StoreId, Vec<(f64, &'a Descriptor)>>,
    chosen: BTreeSet<RangeId>,
}

impl<'a> HotPlan<'a> {
    fn new(view: &'a ClusterView<'a>) -> Self {
        let store_loads = StoreLoads::new(view);
        let mut led_ranges: BTreeMap<StoreId, Vec<(f64, &Descriptor)>> = BTreeMap::new();
        if store_loads.is_worth_balancing() {
            for range in view.state.map.iter() {
                let units = range_load(range.id, view);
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
            chosen: BTreeSet::new(),
        }
    }

    fn next_source(&self, stuck: &BTreeSet<StoreId>) -> Option<(StoreId, f64)> {
        let mut overloaded = self.store_loads.overloaded().into_iter();
        overloaded.find(|(store, _)| !stuck.contains(store))
    }

    /// Returns the ranges that can be moved off a store now. Skips ranges with too little load to
    /// matter: if one range causes the overload, moving all the others takes many changes and helps
    /// little.
    fn movable_ranges(
        &self,
        from: StoreId,
        load: f64,
    ) -> impl Iterator<Item = (f64, &'a Descriptor)> {
        let excess = load - self.store_loads.mean();
        let led_ranges = self.led_ranges.get(&from).into_iter().flatten().copied();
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
                && !self.view.has_operator(range.id)
                && !self.view.is_backed_off(range.id)
                && !range.is_joint()
        })
    }

    /// Returns the load of the busier store after `units` move from a store with `load` to `to`, or
    /// `None` if that does not narrow the gap enough.
    fn peak_load_after(&self, load: f64, units: f64, to: StoreId) -> Option<f64> {
        let target_load = self.store_loads.get(to)?;
        let is_closer = load - units - target_load >= MARGIN_RATIO * self.store_loads.mean();
        (is_closer && target_load < self.store_loads.mean())
            .then(|| (load - units).max(target_load + units))
    }

    fn find_solution(&self, from: StoreId, load: f64) -> Option<HotSolution<'a>> {
        self.best_transfer(from, load)
            .or_else(|| self.best_move(from, load))
    }

    fn best_transfer(&self, from: StoreId, load: f64) -> Option<HotSolution<'a>> {
        let solutions = self.movable_ranges(from, load).flat_map(|(units, range)| {
            let candidates = leader_candidates(range, self.view).into_iter();
            candidates.filter_map(move |candidate| {
                let to = candidate.store;
                if preference_rank(range, to, self.view) > preference_rank(range, from, self.view) {
                    return None; // `balance_leaders` would move it back.
                }
                if self.view.is_full(to) {
                    return None; // The store would reject the range's puts.
                }
                Some(HotSolution {
                    range,
                    units,
                    to,
                    change: OperatorKind::TransferLeader { to },
                    peak_load: self.peak_load_after(load, units, to)?,
                })
            })
        });
        best(solutions)
    }

    fn best_move(&self, from: StoreId, load: f64) -> Option<HotSolution<'a>> {
        let healthy = self
            .movable_ranges(from, load)
            .filter(|(_, range)| self.view.is_fully_replicated(range));
        let solutions = healthy.flat_map(|(units, range)| {
            self.view.candidates(range).filter_map(move |store| {
                let to = store.id;
                // The move is useless if the leadership cannot follow, and `balance` would undo it.
                if self.view.is_penalized(to)
                    || self.view.is_slow(to)
                    || self.view.is_behind_relays(&Process::Store(to))
                    || preference_rank(range, to, self.view)
                        > preference_rank(range, from, self.view)
                {
                    return None;
                }
                Some(HotSolution {
                    range,
                    units,
                    to,
                    peak_load: self.peak_load_after(load, units, to)?,
                    change: OperatorKind::MoveReplica {
                        from: self.replica_to_replace(range, from, to)?,
                        to,
                    },
                })
            })
        });
        best(solutions)
    }

    /// Returns the store whose replica moves to `to`: the most loaded follower store whose
    /// replacement does not reduce zone spread.
    fn replica_to_replace(
        &self,
        range: &Descriptor,
        leader: StoreId,
        to: StoreId,
    ) -> Option<StoreId> {
        let voters = range.staying_voters();
        let is_only_voter = voters.clone().count() == 1;
        let stores = &self.view.state.stores;
        let eligible = voters.filter(|replica| {
            let leaving = Some(**replica);
            let records = stores.get(&replica.store).zip(stores.get(&to));
            (is_only_voter || replica.store != leader)
                && records.is_some_and(|(old, new)| {
                    count_zone_peers(range, leaving, new, self.view)
                        <= count_zone_peers(range, leaving, old, self.view)
                })
        });
        let load = |store| self.store_loads.get(store).unwrap_or(0.0);
        eligible
            .map(|replica| replica.store)
            .max_by(|a, b| load(*a).total_cmp(&load(*b)).then(a.cmp(b)))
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
                "load imbalance: store {from} is at {:.2}x the mean, store {} at {:.2}x; this \
                 range accounts for {:.2}x",
                ratio(load),
                solution.to,
                ratio(target_load),
                ratio(solution.units)
            ),
            scores: self.store_loads.scores(),
        };
        self.chosen.insert(solution.range.id);
        self.store_loads
            .apply_move(from, solution.to, solution.units);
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
                self.store_loads.ratio_to_mean(units)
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
