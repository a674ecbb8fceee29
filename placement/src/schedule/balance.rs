//! Spreads replicas over the stores: for room, over zones, and by bytes.
//!
//! **Room.** A store whose disk is nearly full gives first, to any that is less full, however much that one holds.
//!
//! **Zones.** Replicas part that share a zone since before there were others. No move of any scheduler that has a choice brings
//! a replica into a zone where its range has more others than where it is, so nothing takes that back. Hence they part only into
//! a store that keeps a quarter of its room: one that is alone in its zone could give nothing back. It comes before the bytes
//! because those would move twice otherwise, but never takes up a whole look.
//!
//! **Bytes.** Replicas move from stores that hold much to stores that hold little. A range weighs its bytes and a little for
//! being there, so that empty ranges are spread too. A move is worth it only if the store that gives still holds at least as much
//! as the one that takes, and if they differ by more than a twentieth of the mean. So every move brings the two closer, none can
//! be undone by the next look, and a balanced cluster is left alone. The replica that leads a range with much to do stays: `hot`
//! says where load goes.
//!
//! No store takes what would leave it nearly full. For room no store gives to a fuller one, nor by bytes to one that is fuller and
//! holds a third of what it could: [`room`](super::capacity) says why.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::range::Descriptor;

use super::capacity::{Rooms, size};
use super::selector::{is_at_home, is_crowded, neighbours, sort, zone};
use super::store_load::{Burden, units};
use super::{Idea, Scheduler, Score};
use crate::cluster::view::View;
use crate::fsm::settings::Settings;
use crate::operator::Kind;

/// See the module.
#[derive(Clone, Copy, Debug)]
pub struct Balance;

/// What a range weighs for being there: this part of the size at which ranges are split.
const EMPTY_SHARE: u64 = 16;

/// Most moves begun at a look.
const MOVES: usize = 16;

/// Most of them that part replicas: there may be thousands to part, and bytes can't wait for all of them.
const PARTINGS: usize = MOVES / 2;

/// Stores must differ by more than one part in this many of the mean.
const TOLERANCE: u64 = 20;

impl Scheduler for Balance {
    fn name(&self) -> &'static str {
        "balance"
    }

    fn is_enabled(&self, settings: &Settings) -> bool {
        settings.schedulers.balance
    }

    fn propose(&self, view: &View<'_>) -> Vec<Idea> {
        let mut plan = Plan::of(view);
        let mut ideas = Vec::new();
        while ideas.len() < MOVES
            && let Some(idea) = plan.best_move()
        {
            ideas.push(idea);
        }
        ideas
    }
}

/// The stores as they will be once what is under way, and what was chosen so far, is done.
struct Plan<'a> {
    view: &'a View<'a>,
    loads: BTreeMap<StoreId, u64>,
    rooms: Rooms,
    /// The ranges that may be moved off each store, the heaviest first.
    movable: BTreeMap<StoreId, Vec<(u64, &'a Descriptor)>>,
    /// The ranges that have too many replicas in one zone.
    crowded: Vec<Crowded<'a>>,
    /// How many were parted.
    parted: usize,
    moved: BTreeSet<RangeId>,
}

struct Crowded<'a> {
    weight: u64,
    range: &'a Descriptor,
    /// The stores that it may be moved off.
    on: Vec<StoreId>,
}

impl<'a> Plan<'a> {
    fn of(view: &'a View<'a>) -> Self {
        let stores = view.state.stores.keys().filter(|store| is_at_home(**store, view));
        let mut loads: BTreeMap<StoreId, u64> = stores.map(|store| (*store, 0)).collect();
        let (burden, rooms) = (Burden::of(view), Rooms::of(view));
        let takers = loads.keys().filter(|store| rooms.has_plenty(**store, 0));
        let zones: BTreeSet<&String> = takers
            .filter_map(|store| view.state.stores.get(store).and_then(zone))
            .collect();
        let mut movable: BTreeMap<StoreId, Vec<(u64, &Descriptor)>> = BTreeMap::new();
        let mut crowded = Vec::new();
        for range in view.state.map.iter() {
            let weight = weight(range, view);
            let under_way = view.state.operators.on_range(range.id);
            let outcome = under_way.map(|operator| operator.outcome(range));
            for replica in &outcome.as_ref().unwrap_or(range).replicas {
                if let Some(load) = loads.get_mut(&replica.store) {
                    *load += weight;
                }
            }
            let is_idle = under_way.is_none() && !range.is_joint();
            if is_idle && !view.rests(range.id) && view.is_whole(range) {
                let on = givers(range, &burden, view);
                for store in &on {
                    movable.entry(*store).or_default().push((weight, range));
                }
                if is_crowded(range, &zones, view) {
                    crowded.push(Crowded { weight, range, on });
                }
            }
        }
        for ranges in movable.values_mut() {
            ranges.sort_by_key(|(weight, range)| (Reverse(*weight), range.id));
        }
        Self {
            view,
            loads,
            rooms,
            movable,
            crowded,
            parted: 0,
            moved: BTreeSet::new(),
        }
    }

    fn mean(&self) -> u64 {
        let stores = u64::try_from(self.loads.len().max(1)).unwrap_or(u64::MAX);
        self.loads.values().sum::<u64>() / stores
    }

    /// What each store holds, the least first.
    fn order(&self) -> Vec<(u64, StoreId)> {
        let mut order: Vec<(u64, StoreId)> = self.loads.iter().map(|(store, load)| (*load, *store)).collect();
        order.sort_unstable();
        order
    }

    fn best_move(&mut self) -> Option<Idea> {
        self.make_room()
            .or_else(|| self.part_neighbours())
            .or_else(|| self.level())
    }

    /// Off a store whose disk is nearly full.
    fn make_room(&mut self) -> Option<Idea> {
        let order = self.order();
        for from in self.rooms.short() {
            let Some((heavy, ranges)) = self.loads.get(&from).copied().zip(self.movable.get(&from)) else {
                continue;
            };
            let less_full =
                |(light, to): &&(u64, StoreId)| self.rooms.is_fuller((from, heavy), (*to, *light));
            let takers = order.iter().filter(less_full).map(|(_, to)| *to);
            // Rather to a store in doubt than nowhere: this one will refuse puts.
            let (doubted, others): (Vec<_>, Vec<_>) = takers.partition(|to| self.view.doubts(*to));
            // What a full store leads takes no puts until it is led elsewhere. Before that, leaders are the last to go.
            let is_full = self.view.is_full(from);
            let (first, then): (Vec<_>, Vec<_>) = ranges
                .iter()
                .copied()
                .partition(|(_, range)| self.leads(from, range) == is_full);
            let ranges: Vec<_> = first.into_iter().chain(then).collect();
            let way = [others, doubted].iter().find_map(|takers| {
                ranges.iter().find_map(|(weight, range)| {
                    let to = takers.iter().find(|to| self.suits(range, from, **to))?;
                    Some((*range, *weight, *to))
                })
            });
            if let Some((range, weight, to)) = way {
                let why = format!("the disk of store {from} is nearly full");
                return Some(self.take(range, weight, (from, to), why));
            }
        }
        None
    }

    /// Out of a zone where a range has more replicas than in another.
    fn part_neighbours(&mut self) -> Option<Idea> {
        while self.parted < PARTINGS
            && let Some(crowded) = self.crowded.pop()
        {
            if let Some((from, to)) = self.way_apart(&crowded) {
                self.parted += 1;
                let why = format!("the zone of store {from} has more of its replicas than store {to}'s");
                return Some(self.take(crowded.range, crowded.weight, (from, to), why));
            }
        }
        None
    }

    /// Which replica should go, and where to: what parts most, then no leader, then off the store that holds most.
    fn way_apart(&self, crowded: &Crowded<'_>) -> Option<(StoreId, StoreId)> {
        let stores = crowded.on.iter();
        let ways = stores.flat_map(|from| self.loads.keys().map(move |to| (*from, *to)));
        let bytes = size(crowded.range.id, self.view);
        let partings = ways.filter_map(|(from, to)| {
            if !self.rooms.has_plenty(to, bytes) || self.view.doubts(to) || !self.can_go(crowded.range, to) {
                return None;
            }
            // A store that does not say where it is may be anywhere.
            zone(self.view.state.stores.get(&to)?)?;
            let (here, there) = self.neighbours(crowded.range, from, to)?;
            let parted = here.checked_sub(there).filter(|parted| *parted > 0)?;
            let follows = !self.leads(from, crowded.range);
            let (heavy, light) = (self.loads.get(&from)?, self.loads.get(&to)?);
            Some(((parted, follows, heavy, Reverse(light)), from, to))
        });
        partings.max().map(|(_, from, to)| (from, to))
    }

    /// From a store that holds much to one that holds little.
    fn level(&mut self) -> Option<Idea> {
        let mean = self.mean();
        let order = self.order();
        for (heavy, from) in order.iter().rev() {
            // By zone, what may go there. Where zones are unequal that is nothing for ever, and each may have a hundred stores.
            let mut open: BTreeMap<Option<&String>, Vec<(u64, &Descriptor)>> = BTreeMap::new();
            for (light, to) in &order {
                let gap = heavy.saturating_sub(*light);
                if gap <= mean / TOLERANCE {
                    break;
                }
                let is_fuller = self.rooms.is_fuller((*to, *light), (*from, *heavy));
                if self.view.doubts(*to) || (is_fuller && self.rooms.is_tight(*to, *light)) {
                    continue;
                }
                let zone = self.view.state.stores.get(to).and_then(zone);
                let ranges = open.entry(zone).or_insert_with(|| self.open(*from, *to));
                if let Some((weight, range)) = self.heaviest(ranges, (*from, *to), gap / 2) {
                    let (much, little) = (ratio(*heavy, mean.max(1)), ratio(*light, mean.max(1)));
                    let why = format!("store {from} holds {much:.2} of the mean, store {to} {little:.2}");
                    return Some(self.take(range, weight, (*from, *to), why));
                }
            }
        }
        None
    }

    /// The ranges that may be moved off a store, without those that would share the zone of `to` with more others, at any store there.
    fn open(&self, from: StoreId, to: StoreId) -> Vec<(u64, &'a Descriptor)> {
        let ranges = self.movable.get(&from).into_iter().flatten();
        let open = ranges.filter(|(_, range)| self.keeps_apart(range, from, to));
        open.copied().collect()
    }

    /// The heaviest of these ranges up to `most` that may move, one that is not led on `from` before one that is.
    fn heaviest(
        &self,
        ranges: &[(u64, &'a Descriptor)],
        (from, to): (StoreId, StoreId),
        most: u64,
    ) -> Option<(u64, &'a Descriptor)> {
        let fits = |(weight, range): &&(u64, &Descriptor)| *weight <= most && self.suits(range, from, to);
        let first = ranges.iter().find(fits)?;
        let heavy_enough = |(weight, _): &&(u64, &Descriptor)| *weight >= first.0 / 2;
        let mut others = ranges.iter().filter(fits).take_while(heavy_enough);
        let follower = others.find(|(_, range)| !self.leads(from, range));
        Some(*follower.unwrap_or(first))
    }

    fn leads(&self, store: StoreId, range: &Descriptor) -> bool {
        let leader = self.view.leader(range.id);
        leader.is_some_and(|leader| leader.store == store)
    }

    /// Whether a replica can move so, and shares its zone with no more others then.
    fn suits(&self, range: &Descriptor, from: StoreId, to: StoreId) -> bool {
        self.can_go(range, to) && self.keeps_apart(range, from, to)
    }

    /// Whether a store can take a replica, wherever that comes from.
    fn can_go(&self, range: &Descriptor, to: StoreId) -> bool {
        let new = self.view.state.stores.get(&to);
        !self.moved.contains(&range.id)
            && self.rooms.takes(to, size(range.id, self.view))
            && new.is_some_and(|new| self.view.may_take(new, range))
    }

    fn keeps_apart(&self, range: &Descriptor, from: StoreId, to: StoreId) -> bool {
        let neighbours = self.neighbours(range, from, to);
        neighbours.is_some_and(|(here, there)| there <= here)
    }

    /// How many others are in a replica's zone, and how many would be on another store.
    fn neighbours(&self, range: &Descriptor, from: StoreId, to: StoreId) -> Option<(usize, usize)> {
        let stores = &self.view.state.stores;
        let (old, new) = (stores.get(&from)?, stores.get(&to)?);
        let leaving = Some(*range.replica_on(from)?);
        let others = |store| neighbours(range, leaving, store, self.view);
        Some((others(old), others(new)))
    }

    fn take(&mut self, range: &Descriptor, weight: u64, (from, to): (StoreId, StoreId), why: String) -> Idea {
        let mean = self.mean().max(1);
        let scores = self.loads.iter().map(|(store, load)| Score {
            store: *store,
            score: ratio(*load, mean),
        });
        let mut scores: Vec<Score> = scores.collect();
        sort(&mut scores);
        self.moved.insert(range.id);
        self.rooms.shift(from, to, size(range.id, self.view));
        if let Some(load) = self.loads.get_mut(&from) {
            *load = load.saturating_sub(weight);
        }
        if let Some(load) = self.loads.get_mut(&to) {
            *load += weight;
        }
        Idea {
            range: range.id,
            change: Some(Kind::MoveReplica { from, to }),
            why,
            scores,
        }
    }
}

/// The stores that a range may be moved off: not the one that leads it if it has much to do, unless that one is full.
fn givers(range: &Descriptor, burden: &Burden, view: &View<'_>) -> Vec<StoreId> {
    let is_busy = burden.is_significant(units(range.id, view)) && range.voters().count() > 1;
    let leader = view.leader(range.id).map(|leader| leader.store);
    let stays = |store: StoreId| is_busy && leader == Some(store) && !view.is_full(store);
    let stores = range.voters().map(|voter| voter.store);
    stores.filter(|store| !stays(*store)).collect()
}

fn weight(range: &Descriptor, view: &View<'_>) -> u64 {
    size(range.id, view) + view.state.settings.split_bytes / EMPTY_SHARE
}

/// For people, so that lost digits don't matter.
fn ratio(part: u64, whole: u64) -> f64 {
    part as f64 / whole as f64
}
