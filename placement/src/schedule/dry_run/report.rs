//! Dry-run reporting: per-store totals and placement violations.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_api::plan::StoreSummary;
use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::range::Descriptor;

use crate::cluster::view::{ClusterView, FREE_SPACE_DIVISOR};

/// A placement problem.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Violation {
    /// The range has no quorum, so it serves neither reads nor writes.
    NoQuorum(RangeId),
    /// The range has fewer live voters than it requires.
    UnderReplicated(RangeId),
    /// The range has two voters in one zone, although another zone is available.
    SharedZone(RangeId),
    /// The range crosses the bound of a placement rule, or has a voter on an excluded store.
    PlacementRule(RangeId),
    /// The store is low on disk space.
    DiskNearlyFull(StoreId),
    /// There are fewer stores than the replication factor.
    TooFewStores {
        /// Number of stores that hold replicas.
        stores: usize,
        /// The replication factor.
        wanted: usize,
    },
}

/// Returns the totals of every store that has not left the cluster.
pub(super) fn store_summaries(view: &ClusterView<'_>) -> BTreeMap<StoreId, StoreSummary> {
    let mut summaries: BTreeMap<StoreId, StoreSummary> = view
        .state
        .present_stores()
        .map(|store| (store.id, StoreSummary::default()))
        .collect();
    for range in view.state.map.iter() {
        let stats = view.reports.leader_stats(range.id);
        let bytes = stats.map_or(0, |stats| stats.size_bytes);
        for replica in &range.replicas {
            if let Some(summary) = summaries.get_mut(&replica.store) {
                summary.replicas += 1;
                summary.size_bytes += bytes;
            }
        }
        if let Some(summary) = view
            .leader(range.id)
            .and_then(|leader| summaries.get_mut(&leader.store))
        {
            summary.leaders += 1;
        }
    }
    if let Some(range) = view.state.map.system() {
        for (store, summary) in &mut summaries {
            summary.sequencer_replica = range.replica_on(*store).is_some();
        }
    }
    summaries
}

/// Returns all violations, sorted.
pub(super) fn violations(view: &ClusterView<'_>) -> Vec<Violation> {
    let mut violations = BTreeSet::new();
    let mut zones_by_rule = BTreeMap::new();
    for range in view.state.map.iter_with_system() {
        if view.leader(range.id).is_none() {
            violations.insert(Violation::NoQuorum(range.id));
        }
        if view.is_under_replicated(range) {
            violations.insert(Violation::UnderReplicated(range.id));
        }
        if view.state.rules.has_bound_in(&range.span)
            || range
                .voters()
                .any(|voter| !view.is_allowed(range, voter.store))
        {
            violations.insert(Violation::PlacementRule(range.id));
        }

        let zones = zones_by_rule
            .entry(view.rule(range).map(|rule| &rule.name))
            .or_insert_with(|| allowed_zones(range, view));
        // The sequencer survives the loss of a zone once it spans three.
        let wanted_zones = if range.span.is_system() {
            zones.len().min(3)
        } else {
            zones.len()
        };
        if shares_zone(range, wanted_zones, view) {
            violations.insert(Violation::SharedZone(range.id));
        }
    }

    for (store, report) in view.reports.stores() {
        let capacity = report.capacity;
        if super::is_up(store, view)
            && capacity.total > 0
            && capacity.available < capacity.total / FREE_SPACE_DIVISOR
        {
            violations.insert(Violation::DiskNearlyFull(store));
        }
    }

    let stores = view.state.target_voters(None);
    let wanted = view.state.replication_factor();
    if stores < wanted {
        violations.insert(Violation::TooFewStores { stores, wanted });
    }
    violations.into_iter().collect()
}

/// Returns the zones with a store that is up and may hold a replica of the range.
fn allowed_zones<'a>(range: &Descriptor, view: &ClusterView<'a>) -> BTreeSet<&'a String> {
    view.state
        .present_stores()
        .filter(|store| super::is_up(store.id, view) && view.is_allowed(range, store.id))
        .filter_map(|store| store.zone())
        .collect()
}

/// Returns true if two voters share a zone while another zone has none.
fn shares_zone(range: &Descriptor, zones: usize, view: &ClusterView<'_>) -> bool {
    let voters = range.staying_voters();
    let labeled: Vec<&String> = voters
        .filter_map(|voter| view.state.stores.get(&voter.store)?.zone())
        .collect();
    let distinct: BTreeSet<&String> = labeled.iter().copied().collect();
    distinct.len() < labeled.len().min(zones)
}
