//! The number of voters of the system range (the sequencer). Performs no I/O.
//!
//! Every write depends on the sequencer, so it gets up to five voters even if user ranges have
//! fewer. The additional voters are optional: they never hold up a decommission, and the cluster is
//! healthy without them.

use std::collections::BTreeMap;

use holdfast_common::types::range::Descriptor;

use super::view::ClusterView;
use crate::fsm::state::StoreRecord;

/// Returns the number of voters that the sequencer needs if user ranges have `user_voters`.
pub(super) fn required_voters(user_voters: usize) -> usize {
    if user_voters >= 5 {
        5
    } else {
        user_voters.min(3)
    }
}

/// Returns the best number of voters for the stores that can keep or receive a replica.
pub(super) fn preferred_voters(range: &Descriptor, view: &ClusterView<'_>) -> usize {
    let is_usable = |store: &&StoreRecord| match range.replica_on(store.id) {
        Some(replica) => {
            !store.is_leaving()
                && view.is_allowed(range, store.id)
                && !view.is_replica_lost(range.id, replica)
        }
        None => view.is_valid_target(store, range),
    };
    // A store without a zone label counts as a zone of its own.
    let mut zones = BTreeMap::new();
    for store in view.state.live_stores().filter(is_usable) {
        *zones.entry(store.zone().ok_or(store.id)).or_insert(0) += 1;
    }
    let stores_up_to =
        |per_zone: usize| -> usize { zones.values().map(|stores| per_zone.min(*stores)).sum() };
    // Three voters in three zones survive the loss of any zone. Five do so only with at most two
    // in each zone.
    match stores_up_to(if zones.len() >= 3 { 2 } else { usize::MAX }) {
        5.. => 5,
        3.. => 3,
        _ => 1,
    }
}
