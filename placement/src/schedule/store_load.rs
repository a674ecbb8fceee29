//! Store load: the work of a store's replicas, of its leaders and of the sequencer, projected to
//! when the running operators are done. Performs no I/O.
//!
//! *Utilization*, the percentage in use of a store's busiest resource, decides whether load moves
//! at all. *Load*, in units per second (`common::types::load`), then apportions a store's work to
//! its ranges. Decisions show it relative to the mean. Only the leaders' part moves without data,
//! so thresholds are fractions of its mean, the *fair share*. Load is balanced only while the
//! cluster is *spreading*, which starts once a store has been saturated (`cluster::load_history`).
//!
//! Three schedulers use it without undoing each other's work. `hot` moves load only off
//! *overloaded* stores, and each of its changes narrows the gap between two stores.
//! `balance_leaders` moves a leader only to a store that stays well below overload
//! ([`StoreLoads::can_accept_leader`]). `balance` does not move the leader replica of a hot range,
//! and widens no gap with another one ([`StoreLoads::can_move_replica`]). Leader counts and bytes
//! are thus balanced within the slack that load leaves.
//!
//! A leader outside the sequencer's zone adds a round trip between zones to each write. Until that
//! zone is busy, its stores are therefore compared with each other ([`StoreLoads::level`]).

use std::collections::{BTreeMap, BTreeSet};

use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::load::{Load, SAMPLING_RATIO};
use holdfast_common::types::range::Descriptor;

use super::StoreScore;
use super::selector::{as_f64, ranked, schedulable_stores};
use crate::cluster::load_history::QUIET_PERCENT;
use crate::cluster::view::ClusterView;
use crate::operator::OperatorKind;

/// Rates below this many units per second are too noisy to compare or to sample.
const MIN_LOAD: f64 = 10.0;

/// A store, or the sequencer's zone on average, sheds load only from this utilization, in percent.
pub(super) const MIN_SOURCE_PERCENT: f64 = 60.0;

/// A store is overloaded if it exceeds the mean by this fraction of the fair share. While the
/// sequencer's zone has headroom, a store in it must also exceed the zone's mean by this fraction.
const OVERLOAD_RATIO: f64 = 0.15;

/// Leaders moved for other reasons than load may raise a store this far above the mean.
const ADMISSION_RATIO: f64 = 0.08;

/// A load above this fraction of the fair share restricts the balancing of bytes.
const SIGNIFICANT_RATIO: f64 = 0.02;

/// A load below this fraction of the fair share can go to any store.
const NEGLIGIBLE_RATIO: f64 = 0.001;

/// Projected loads of the stores that take part in balancing.
#[derive(Clone, Debug)]
pub(super) struct StoreLoads {
    loads: BTreeMap<StoreId, f64>,
    /// Stores that lead a range whose load is not known yet.
    unmeasured: BTreeSet<StoreId>,
    /// The stores of the sequencer's zone, unless that zone is busy or is the only one.
    zone_with_headroom: BTreeSet<StoreId>,
    mean: f64,
    fair_share: f64,
    is_spreading: bool,
}

impl StoreLoads {
    /// Computes the loads that the stores will have after the running operators.
    pub(super) fn new(view: &ClusterView<'_>) -> Self {
        let mut loads: BTreeMap<StoreId, f64> = schedulable_stores(view);
        let mut unmeasured = BTreeSet::new();
        let (mut total, mut leader_total) = (0.0, 0.0);
        let mut add = |store, units: f64| {
            total += units;
            loads.entry(store).and_modify(|sum| *sum += units);
        };
        for range in view.state.map.iter_with_system() {
            let Some(leader) = projected_leader(range, view) else {
                continue;
            };
            let load = view.reports.load(range.id);
            if range.span.is_system() {
                add(leader, load.unwrap_or_default().units());
                continue;
            }
            let Some(load) = load else {
                unmeasured.insert(leader);
                continue;
            };

            leader_total += load.leader_units();
            add(leader, load.leader_units());
            let running = view.operator_on(range.id);
            let projected = running.map(|operator| operator.resulting_descriptor(range));
            for replica in &projected.as_ref().unwrap_or(range).replicas {
                add(replica.store, load.replica_units());
            }
        }

        let stores = as_f64(loads.len().max(1));
        Self {
            zone_with_headroom: zone_with_headroom(&loads, view),
            loads,
            unmeasured,
            mean: total / stores,
            fair_share: leader_total / stores,
            is_spreading: view.reports.history.is_spreading(),
        }
    }

    /// Returns true if the cluster is spreading, and has enough load and stores for that.
    pub(super) fn is_worth_balancing(&self) -> bool {
        self.is_spreading && self.fair_share >= MIN_LOAD && self.loads.len() > 1
    }

    /// Returns the load that a store has once load is balanced. That is the mean of all stores, or
    /// the mean of the sequencer's zone if that is higher and the zone is not busy.
    pub(super) fn level(&self, store: StoreId) -> f64 {
        self.mean.max(self.zone_mean(store))
    }

    /// Returns the mean load of the sequencer's zone if it has headroom and contains `store`, and
    /// otherwise 0.
    fn zone_mean(&self, store: StoreId) -> f64 {
        let zone = &self.zone_with_headroom;
        if !zone.contains(&store) {
            return 0.0;
        }
        zone.iter().filter_map(|it| self.loads.get(it)).sum::<f64>() / as_f64(zone.len())
    }

    /// Returns the mean leader load per store.
    pub(super) fn fair_share(&self) -> f64 {
        self.fair_share
    }

    /// Returns a store's load, or `None` if it is unknown or the store takes no part in balancing.
    pub(super) fn get(&self, store: StoreId) -> Option<f64> {
        let load = self.loads.get(&store)?;
        (!self.unmeasured.contains(&store)).then_some(*load)
    }

    /// Returns the overloaded stores, most loaded first. Each load is a lower bound, since the
    /// store may also lead unmeasured ranges.
    pub(super) fn overloaded(&self) -> Vec<(StoreId, f64)> {
        if !self.is_worth_balancing() {
            return Vec::new();
        }
        let mut overloaded = Vec::from_iter(self.loads.clone());
        overloaded.retain(|(store, load)| {
            *load > self.mean + OVERLOAD_RATIO * self.fair_share
                && *load > (1.0 + OVERLOAD_RATIO) * self.zone_mean(*store)
        });
        overloaded.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
        overloaded
    }

    /// Returns true if a range has enough load that moving it makes a difference.
    pub(super) fn is_above_noise(&self, units: f64) -> bool {
        units > NEGLIGIBLE_RATIO * self.fair_share
    }

    /// Returns true if a range has so much load that its leader should stay in place.
    pub(super) fn is_significant(&self, units: f64) -> bool {
        self.is_spreading && units > SIGNIFICANT_RATIO * self.fair_share
    }

    /// Returns true if a store can receive a leader with this load for a reason other than load
    /// balancing.
    pub(super) fn can_accept_leader(
        &self,
        store: StoreId,
        units: f64,
        view: &ClusterView<'_>,
    ) -> bool {
        let load = self.loads.get(&store).copied().unwrap_or(0.0);
        !self.is_spreading
            || !self.is_above_noise(units)
            || (load + units <= self.mean + ADMISSION_RATIO * self.fair_share
                && view.reports.utilization(store).own() < QUIET_PERCENT)
    }

    /// Returns true unless moving a replica with this load would widen the gap between two stores.
    pub(super) fn can_move_replica(&self, from: StoreId, to: StoreId, units: f64) -> bool {
        let load = |store| self.loads.get(&store).copied().unwrap_or(0.0);
        !self.is_significant(units) || !self.is_above_noise(load(to) + units - load(from))
    }

    /// Accounts for a chosen move.
    pub(super) fn apply_move(&mut self, from: StoreId, to: StoreId, units: f64) {
        for (store, delta) in [(from, -units), (to, units)] {
            if let Some(load) = self.loads.get_mut(&store) {
                *load += delta;
            }
        }
    }

    /// Returns a load as a multiple of the mean.
    pub(super) fn ratio_to_mean(&self, units: f64) -> f64 {
        units / self.mean.max(f64::MIN_POSITIVE)
    }

    /// Returns every store's load relative to the mean, least loaded first.
    pub(super) fn scores(&self) -> Vec<StoreScore> {
        let loads = self.loads.iter();
        ranked(loads.map(|(store, load)| (*store, self.ratio_to_mean(*load))))
    }
}

/// Returns the stores of the sequencer's zone that can take load. Returns none if there is no other
/// zone, or if this one is busy. Moves within the zone do not change its mean utilization, so that
/// is valid before they have been measured.
fn zone_with_headroom(loads: &BTreeMap<StoreId, f64>, view: &ClusterView<'_>) -> BTreeSet<StoreId> {
    let (mut zone, others): (BTreeSet<StoreId>, _) =
        loads.keys().partition(|it| view.is_in_sequencer_zone(**it));
    zone.retain(|store| view.can_take_load(*store));

    let used = zone.iter().map(|it| view.reports.utilization(*it).total());
    if others.is_empty() || used.sum::<f64>() >= MIN_SOURCE_PERCENT * as_f64(zone.len()) {
        zone.clear();
    }
    zone
}

/// Returns a range's load, or zero if it is unknown.
pub(super) fn range_load(range: RangeId, view: &ClusterView<'_>) -> Load {
    view.reports.load(range).unwrap_or_default()
}

/// Returns the store that will lead a range after its running operator.
pub(super) fn projected_leader(range: &Descriptor, view: &ClusterView<'_>) -> Option<StoreId> {
    let current = view.leader_store(range.id)?;
    let Some(operator) = view.operator_on(range.id) else {
        return Some(current);
    };
    let is_sole_voter = range.voters().count() == 1;
    match operator.intent.kind {
        OperatorKind::MoveReplica { from, to } if from == current && is_sole_voter => Some(to),
        _ => operator.next_leader().or(Some(current)),
    }
}

/// Returns the leader load, in units per second, above which leaders should sample keys.
pub fn sampling_threshold(view: &ClusterView<'_>) -> u64 {
    // Rates are well below 2⁵³.
    (StoreLoads::new(view).fair_share * SAMPLING_RATIO).max(MIN_LOAD) as u64
}

/// Returns the current load of the ranges that each store leads, in units per second.
pub fn current_store_loads(view: &ClusterView<'_>) -> BTreeMap<StoreId, f64> {
    let mut loads = BTreeMap::new();
    for range in view.state.map.iter() {
        if let Some(leader) = view.leader(range.id) {
            *loads.entry(leader.store).or_insert(0.0) += range_load(range.id, view).units();
        }
    }
    loads
}
