//! Dry-run reporting: per-store totals and placement violations.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_api::plan::{StoreSummary, Violation, ViolationKind, Violations};
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::range::Descriptor;

use crate::cluster::view::{ClusterView, FREE_SPACE_DIVISOR};

/// Returns the totals of every store that has not left the cluster.
pub(super) fn store_summaries(view: &ClusterView<'_>) -> BTreeMap<StoreId, StoreSummary> {
    let stores = view.state.present_stores();
    let mut summaries = BTreeMap::from_iter(stores.map(|it| (it.id, StoreSummary::default())));
    for range in view.state.map.iter() {
        for replica in &range.replicas {
            if let Some(summary) = summaries.get_mut(&replica.store) {
                summary.replicas += 1;
                summary.size_bytes += view.size_bytes(range.id);
                summary.leaders += usize::from(view.leader_store(range.id) == Some(replica.store));
            }
        }
    }
    if let Some(range) = view.state.map.system() {
        for (store, summary) in &mut summaries {
            summary.sequencer_replica = range.replica_on(*store).is_some();
        }
    }
    summaries
}

/// Returns the violations, sorted by kind, range and store.
pub(super) fn violations(view: &ClusterView<'_>) -> Violations {
    let mut violations = BTreeSet::new();
    let mut zones_by_rule = BTreeMap::new();
    for range in view.state.map.iter_with_system() {
        let id = Some(range.id.0);
        if view.leader(range.id).is_none() {
            violations.insert((ViolationKind::NoQuorum, id, None));
        }
        if view.is_under_replicated(range) {
            violations.insert((ViolationKind::UnderReplicated, id, None));
        }
        if view.state.rules.has_bound_in(&range.span)
            || range
                .voters()
                .any(|voter| !view.is_allowed(range, voter.store))
        {
            violations.insert((ViolationKind::PlacementRule, id, None));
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
            violations.insert((ViolationKind::SharedZone, id, None));
        }
    }

    for (store, report) in view.reports.stores() {
        let capacity = report.capacity;
        if super::is_up(store, view)
            && capacity.total > 0
            && capacity.available < capacity.total / FREE_SPACE_DIVISOR
        {
            violations.insert((ViolationKind::DiskNearlyFull, None, Some(store.0)));
        }
    }

    if view.state.target_voters(None) < view.state.replication_factor() {
        violations.insert((ViolationKind::TooFewStores, None, None));
    }

    let total = violations.len();
    let listed = violations.into_iter().take(super::MAX_LISTED);
    let items = Vec::from_iter(listed.map(|(rule, range_id, store_id)| Violation {
        rule,
        range_id,
        store_id,
    }));
    Violations { total, items }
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
    let labeled: Vec<&String> = voters.filter_map(|voter| view.zone(voter.store)).collect();
    let distinct: BTreeSet<&String> = labeled.iter().copied().collect();
    distinct.len() < labeled.len().min(zones)
}
