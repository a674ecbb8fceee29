//! The `balance` scheduler: moves replicas to free disk space, to spread them over zones, and to
//! balance bytes, in that order.
//!
//! Below, one store is *fuller* than another if its replicas weigh more relative to its capacity.
//! It is *nearly full* if less than 5% of that capacity is free, and *full* if nothing is. A store
//! is *penalized* for some time after a new replica on it has timed out. A *pass* is one run of the
//! scheduler.
//!
//! **Disk space.** A store whose disk is nearly full moves replicas to any store that is less full,
//! however much data that store holds.
//!
//! **Zones.** Replicas that share a zone, because they were placed before other zones existed, are
//! moved apart. No scheduler that has a choice moves a replica to a zone that holds more of the
//! range's other replicas than its current zone, so such a move is never undone. The target must
//! therefore keep a quarter of its capacity free: a store that is alone in its zone cannot shed the
//! replica later. Zone moves come before byte balancing, so that data does not move twice, but they
//! never use up a whole pass. If a quorum depends on one of three or more zones, `repair` moves the
//! replica first, and needs less free space.
//!
//! **Bytes.** Replicas move from heavy stores to light ones. A range's weight is its size plus a
//! small constant, so that empty ranges are spread too. A move is made only if the source remains
//! at least as heavy as the target, and if the two differ by more than 5% of the mean. Every move
//! thus narrows the gap, the next pass cannot undo it, and a balanced cluster stays unchanged. The
//! leader replica of a hot range is not moved while the `hot` scheduler spreads load, and its other
//! replicas move only to stores with less load.
//!
//! No move leaves its target nearly full. Moves for disk space never go to a fuller store. Moves
//! for bytes never go to a fuller store that is already at a third of its capacity. See
//! [`super::capacity`] for the reason.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::range::Descriptor;

use super::Proposal;
use super::capacity::ProjectedSpace;
use super::selector::{PinnedLeaders, is_zone_skewed, ranked, schedulable_stores, zone_gain};
use super::store_load::{StoreLoads, range_load};
use crate::cluster::view::ClusterView;
use crate::fsm::state::StoreRecord;
use crate::operator::OperatorKind;

/// The base weight of every range is `split_bytes` divided by this, up to [`MAX_BASE_WEIGHT`].
const BASE_WEIGHT_DIVISOR: u64 = 16;

/// Maximum base weight, in bytes. With more, the number of small ranges would outweigh their sizes.
const MAX_BASE_WEIGHT: u64 = 6 << 20;

/// Maximum number of moves proposed per pass.
const MAX_MOVES_PER_PASS: usize = 16;

/// Maximum number of those moves that spread zones. Thousands may be needed, and byte balancing
/// cannot wait for all of them.
const MAX_ZONE_MOVES_PER_PASS: usize = MAX_MOVES_PER_PASS / 2;

/// Two stores are rebalanced only if they differ by more than the mean divided by this.
const TOLERANCE_DIVISOR: u64 = 20;

/// See [`Propose`](super::Propose).
pub(crate) fn propose(view: &ClusterView<'_>) -> Vec<Proposal> {
    let mut plan = BalancePlan::new(view);
    let mut proposals = Vec::new();
    while proposals.len() < MAX_MOVES_PER_PASS
        && let Some(proposal) = plan.best_move()
    {
        proposals.push(proposal);
    }
    proposals
}

/// Projected state of the stores after the running operators and the moves chosen so far.
struct BalancePlan<'a> {
    view: &'a ClusterView<'a>,
    weights: BTreeMap<StoreId, u64>,
    space: ProjectedSpace,
    store_loads: StoreLoads,
    classes: BTreeMap<StoreId, StoreClass<'a>>,
    /// The ranges that can be moved off each store, heaviest first.
    movable: BTreeMap<StoreId, Vec<(u64, &'a Descriptor)>>,
    /// The ranges with too many replicas in one zone.
    skewed: Vec<ZoneSkewedRange<'a>>,
    /// Number of zone moves chosen so far.
    zone_moves: usize,
    moved: BTreeSet<RangeId>,
}

/// A store's zone, and for each placement rule, whether it allows the store. Zones and rules permit
/// the same moves to all stores of one class.
type StoreClass<'a> = (Option<&'a String>, Vec<bool>);

struct ZoneSkewedRange<'a> {
    weight: u64,
    range: &'a Descriptor,
    /// The stores that the range can be moved off.
    sources: Vec<StoreId>,
}

impl<'a> BalancePlan<'a> {
    fn new(view: &'a ClusterView<'a>) -> Self {
        let mut weights: BTreeMap<StoreId, u64> = schedulable_stores(view);
        let store_loads = StoreLoads::new(view);
        let space = ProjectedSpace::new(view);

        // A range counts as skewed only if a better zone has an allowed store with room for it.
        let stores: Vec<_> = weights
            .keys()
            .filter_map(|store| view.state.stores.get(store))
            .collect();
        let target_zones = |range: &Descriptor| -> BTreeSet<&'a String> {
            let targets = stores.iter().filter(|store| {
                space.has_ample_space(store.id, 0) && view.is_allowed(range, store.id)
            });
            targets.copied().filter_map(StoreRecord::zone).collect()
        };

        // Add up the weight that each store will have after the running operators, and collect the
        // ranges that can move. A range is backed off, for example, after an operator on it failed.
        let mut zones_by_rule = BTreeMap::new();
        let mut movable: BTreeMap<StoreId, Vec<(u64, &Descriptor)>> = BTreeMap::new();
        let pinned = PinnedLeaders::new(view).transferred;
        let mut skewed = Vec::new();
        for range in view.state.map.iter() {
            let weight = range_weight(range, view);
            let running = view.operator_on(range.id);
            let projected = running.map(|operator| operator.resulting_descriptor(range));
            for replica in &projected.as_ref().unwrap_or(range).replicas {
                if let Some(store_weight) = weights.get_mut(&replica.store) {
                    *store_weight += weight;
                }
            }

            let is_idle = running.is_none() && !range.is_joint();
            if is_idle && !view.is_backed_off(range.id) && view.is_fully_replicated(range) {
                let sources = source_stores(range, pinned.contains(&range.id), &store_loads, view);
                for store in &sources {
                    movable.entry(*store).or_default().push((weight, range));
                }
                let zones = zones_by_rule
                    .entry(view.rule(range).map(|rule| &rule.name))
                    .or_insert_with(|| target_zones(range));
                if is_zone_skewed(range, zones.iter().copied(), view) {
                    skewed.push(ZoneSkewedRange {
                        weight,
                        range,
                        sources,
                    });
                }
            }
        }

        for ranges in movable.values_mut() {
            ranges.sort_by_key(|(weight, range)| (Reverse(*weight), range.id));
        }
        let classes = stores.into_iter().map(|store| {
            let allowed = view.state.rules.iter().map(|rule| rule.allows(store));
            (store.id, (store.zone(), allowed.collect()))
        });

        Self {
            view,
            classes: classes.collect(),
            weights,
            space,
            store_loads,
            movable,
            skewed,
            zone_moves: 0,
            moved: BTreeSet::new(),
        }
    }

    fn mean(&self) -> u64 {
        let stores = u64::try_from(self.weights.len().max(1)).unwrap_or(u64::MAX);
        self.weights.values().sum::<u64>() / stores
    }

    /// Returns the weight of each store, lightest first.
    fn stores_by_weight(&self) -> Vec<(u64, StoreId)> {
        let mut order = Vec::from_iter(self.weights.iter().map(|(id, weight)| (*weight, *id)));
        order.sort_unstable();
        order
    }

    fn best_move(&mut self) -> Option<Proposal> {
        self.free_disk_space()
            .or_else(|| self.spread_zones())
            .or_else(|| self.balance_bytes())
    }

    /// Proposes a move off a store whose disk is nearly full.
    fn free_disk_space(&mut self) -> Option<Proposal> {
        let order = self.stores_by_weight();
        for from in self.space.nearly_full() {
            let (Some(&source_weight), Some(ranges)) =
                (self.weights.get(&from), self.movable.get(&from))
            else {
                continue;
            };

            let less_full = |(target_weight, to): &&(u64, StoreId)| {
                self.space
                    .is_fuller((from, source_weight), (*to, *target_weight))
            };
            let targets = order.iter().filter(less_full).map(|(_, to)| *to);
            // Use a penalized store as a last resort, because the source will otherwise reject
            // puts.
            let (penalized, others): (Vec<_>, Vec<_>) =
                targets.partition(|to| self.view.is_penalized(*to));

            // Ranges led by a full store reject puts until their leader moves, so move those first.
            // If the store is not full yet, move leaders last.
            let is_full = self.view.is_full(from);
            let leads = |range: &Descriptor| self.view.leader_store(range.id) == Some(from);
            let mut ranges = ranges.clone();
            ranges.sort_by_key(|(_, range)| leads(range) != is_full);

            let candidate = [others, penalized].iter().find_map(|targets| {
                ranges.iter().find_map(|(weight, range)| {
                    let to = targets.iter().find(|to| self.can_move(range, from, **to))?;
                    Some((*range, *weight, *to))
                })
            });
            if let Some((range, weight, to)) = candidate {
                let reason = format!(
                    "the disk of store {from} is nearly full",
                    from = self.view.state.store_name(from)
                );
                return Some(self.propose_move(range, weight, (from, to), reason));
            }
        }
        None
    }

    /// Proposes a move out of a zone that holds too many of a range's replicas.
    fn spread_zones(&mut self) -> Option<Proposal> {
        while self.zone_moves < MAX_ZONE_MOVES_PER_PASS
            && let Some(skewed) = self.skewed.pop()
        {
            if let Some((from, to)) = self.best_zone_move(&skewed) {
                self.zone_moves += 1;
                let reason = format!(
                    "zone imbalance: the zone of store {from} has more replicas of this range than \
                     the zone of store {to}",
                    from = self.view.state.store_name(from),
                    to = self.view.state.store_name(to)
                );
                return Some(self.propose_move(skewed.range, skewed.weight, (from, to), reason));
            }
        }
        None
    }

    /// Picks the source and target of a zone move. Prefers the largest gain in zone spread, then a
    /// follower, then the heaviest source.
    fn best_zone_move(&self, skewed: &ZoneSkewedRange<'_>) -> Option<(StoreId, StoreId)> {
        let stores = skewed.sources.iter();
        let pairs = stores.flat_map(|from| self.weights.keys().map(move |to| (*from, *to)));
        let bytes = self.view.replica_bytes(skewed.range.id);
        let candidates = pairs.filter_map(|(from, to)| {
            if !self.space.has_ample_space(to, bytes)
                || self.view.is_penalized(to)
                || !self.can_receive(skewed.range, to)
            {
                return None;
            }
            // A store without a zone label could be in any zone.
            self.view.zone(to)?;
            let gain = zone_gain(skewed.range, from, to, self.view).filter(|gain| *gain > 0)?;
            let is_follower = self.view.leader_store(skewed.range.id) != Some(from);
            let source_weight = self.weights.get(&from)?;
            let target_weight = self.weights.get(&to)?;
            Some((
                (gain, is_follower, source_weight, Reverse(target_weight)),
                from,
                to,
            ))
        });
        candidates.max().map(|(_, from, to)| (from, to))
    }

    /// Proposes a move from a heavy store to a light one.
    fn balance_bytes(&mut self) -> Option<Proposal> {
        let mean = self.mean();
        let order = self.stores_by_weight();
        for (source_weight, from) in order.iter().rev() {
            // With zones of unequal size or with placement rules, a gap can remain although no
            // range may cross it. A class may have a hundred stores, so search the source's ranges
            // once per class of targets, and not once per target.
            let mut eligible = BTreeMap::new();
            for (target_weight, to) in &order {
                let gap = source_weight.saturating_sub(*target_weight);
                if gap <= mean / TOLERANCE_DIVISOR {
                    break;
                }

                // A light store with a small disk can be fuller than a heavy one with a large disk.
                let is_fuller = self
                    .space
                    .is_fuller((*to, *target_weight), (*from, *source_weight));
                if self.view.is_penalized(*to)
                    || (is_fuller && self.space.is_space_constrained(*to, *target_weight))
                {
                    continue;
                }

                // A range of at most half the gap leaves the source at least as heavy as the
                // target.
                let ranges = eligible
                    .entry(self.classes.get(to))
                    .or_insert_with(|| self.eligible_ranges(*from, *to));
                if let Some((weight, range)) = self.heaviest(ranges, (*from, *to), gap / 2) {
                    let source_ratio = ratio(*source_weight, mean.max(1));
                    let target_ratio = ratio(*target_weight, mean.max(1));
                    let reason = format!(
                        "size imbalance: store {from} is at {source_ratio:.2}x the mean, store \
                         {to} at {target_ratio:.2}x",
                        from = self.view.state.store_name(*from),
                        to = self.view.state.store_name(*to)
                    );
                    return Some(self.propose_move(range, weight, (*from, *to), reason));
                }
            }
        }
        None
    }

    /// Returns the ranges that can move from `from` to any store in the class of `to` without
    /// reducing their zone spread or violating their rule.
    fn eligible_ranges(&self, from: StoreId, to: StoreId) -> Vec<(u64, &'a Descriptor)> {
        let ranges = self.movable.get(&from).into_iter().flatten();
        let eligible = ranges.filter(|(_, range)| {
            self.view.is_allowed(range, to) && zone_gain(range, from, to, self.view).is_some()
        });
        eligible.copied().collect()
    }

    /// Returns the heaviest movable range of at most `max_weight`. Prefers a range of similar
    /// weight whose leader is not on `from`.
    fn heaviest(
        &self,
        ranges: &[(u64, &'a Descriptor)],
        (from, to): (StoreId, StoreId),
        max_weight: u64,
    ) -> Option<(u64, &'a Descriptor)> {
        let fits = |(weight, range): &&(u64, &Descriptor)| {
            let units = || range_load(range.id, self.view).replica_units();
            *weight <= max_weight
                && self.can_move(range, from, to)
                && self.store_loads.can_move_replica(from, to, units())
        };
        let first = ranges.iter().find(fits)?;
        let heavy_enough = |(weight, _): &&(u64, &Descriptor)| *weight >= first.0 / 2;
        let mut others = ranges.iter().filter(fits).take_while(heavy_enough);
        let follower = others.find(|(_, range)| self.view.leader_store(range.id) != Some(from));
        Some(*follower.unwrap_or(first))
    }

    /// Returns true if a replica can move from `from` to `to` without reducing zone spread.
    fn can_move(&self, range: &Descriptor, from: StoreId, to: StoreId) -> bool {
        self.can_receive(range, to) && zone_gain(range, from, to, self.view).is_some()
    }

    /// Returns true if a store can receive a replica of the range, from any source.
    fn can_receive(&self, range: &Descriptor, to: StoreId) -> bool {
        let new = self.view.state.stores.get(&to);
        !self.moved.contains(&range.id)
            && self.space.can_accept(to, self.view.replica_bytes(range.id))
            && new.is_some_and(|new| self.view.is_valid_target(new, range))
    }

    fn propose_move(
        &mut self,
        range: &Descriptor,
        weight: u64,
        (from, to): (StoreId, StoreId),
        reason: String,
    ) -> Proposal {
        let mean = self.mean().max(1);
        let weights = self.weights.iter();
        let scores = ranked(weights.map(|(store, weight)| (*store, ratio(*weight, mean))));

        // Later choices in this pass must see the move, or they would all go to the same store.
        self.moved.insert(range.id);
        let units = range_load(range.id, self.view).replica_units();
        self.store_loads.apply_move(from, to, units);
        self.space
            .apply_move(from, to, self.view.replica_bytes(range.id));
        if let Some(store_weight) = self.weights.get_mut(&from) {
            *store_weight = store_weight.saturating_sub(weight);
        }
        if let Some(store_weight) = self.weights.get_mut(&to) {
            *store_weight += weight;
        }

        let change = OperatorKind::MoveReplica { from, to };
        Proposal::new(range, change, reason, scores)
    }
}

/// Returns the stores that a range can be moved off. Excludes the leader's store if the range is
/// hot or an administrator has chosen its leader, unless that store is full.
fn source_stores(
    range: &Descriptor,
    is_pinned: bool,
    store_loads: &StoreLoads,
    view: &ClusterView<'_>,
) -> Vec<StoreId> {
    let is_hot = store_loads.is_significant(range_load(range.id, view).leader_units())
        && range.voters().count() > 1;
    let leader = view.leader_store(range.id);
    let stays =
        |store: StoreId| (is_hot || is_pinned) && leader == Some(store) && !view.is_full(store);
    let stores = range.voters().map(|voter| voter.store);
    stores.filter(|store| !stays(*store)).collect()
}

fn range_weight(range: &Descriptor, view: &ClusterView<'_>) -> u64 {
    // History is left out: it follows the write rate, and would move replicas back and forth.
    view.size_bytes(range.id)
        + MAX_BASE_WEIGHT.min(view.state.settings.split_bytes / BASE_WEIGHT_DIVISOR)
}

/// Returns a ratio for display, where the loss of precision does not matter.
fn ratio(part: u64, whole: u64) -> f64 {
    part as f64 / whole as f64
}
