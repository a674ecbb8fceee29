//! The `evacuate` scheduler: moves leaders off draining stores, and replicas off decommissioning
//! stores.
//!
//! An administrator sets both states. A *draining* store keeps its replicas, and a
//! *decommissioning* store is leaving the cluster permanently.

use std::collections::BTreeMap;

use holdfast_common::types::ids::StoreId;
use holdfast_common::types::range::{Descriptor, Role};

use super::selector::{
    as_f64, can_remove_voter, leader_candidates, projected_leader_counts, propose_move, ranked,
};
use super::{Proposal, limit_proposals};
use crate::cluster::view::ClusterView;
use crate::fsm::state::{StoreIntent, StoreRecord};
use crate::operator::OperatorKind;

/// Proposes at most one change per range. See [`Propose`](super::Propose).
pub(crate) fn propose(view: &ClusterView<'_>) -> Vec<Proposal> {
    let with_intent = |intent: StoreIntent| {
        let stores = view.state.stores.values();
        stores
            .filter(move |store| store.intent == intent)
            .collect::<Vec<_>>()
    };
    let draining = with_intent(StoreIntent::Draining);
    let decommissioning = with_intent(StoreIntent::Decommissioning);
    if draining.is_empty() && decommissioning.is_empty() {
        return Vec::new();
    }

    // Skip ranges that already have an operator. Also skip those without a quorum: they cannot be
    // changed, and there may be enough of them to starve the others.
    let idle = view
        .state
        .map
        .iter_with_system()
        .filter(|range| view.is_idle(range))
        .filter(|range| view.can_run_operator(range));

    // The counts include this pass's choices, so that they do not all go to the same store.
    let mut leaders = projected_leader_counts(view);
    let mut moves = BTreeMap::new();

    // Prefer a replica move. A proposal without a `change` only reports why the move is blocked, so
    // a leader transfer replaces it.
    let proposal = |range: &Descriptor| {
        let replica_move = decommissioning
            .iter()
            .find_map(|store| move_replica(range, store, &mut moves, view));
        if replica_move.as_ref().is_some_and(|it| it.change.is_some()) {
            return replica_move;
        }
        let mut draining = draining.iter();
        let transfer = draining.find_map(|store| transfer_leader(range, store, &mut leaders, view));
        transfer.or(replica_move)
    };
    limit_proposals(idle.filter_map(proposal), view)
}

/// Proposes to move or remove the range's voter on `store`. `assigned` counts the replicas that
/// this pass has already sent to each store.
fn move_replica(
    range: &Descriptor,
    store: &StoreRecord,
    assigned: &mut BTreeMap<StoreId, usize>,
    view: &ClusterView<'_>,
) -> Option<Proposal> {
    let replica = *range.replica_on(store.id)?;
    if replica.role != Role::Voter {
        return None; // `repair` removes leftover learners.
    }

    let reason = format!("store {} is being decommissioned", store.name);
    // A surplus voter can simply be removed, unless other voters are down; `repair` removes those
    // first. A required voter is never a surplus, however few stores remain: another store
    // may have been lost since decommissioning started.
    if view.has_surplus_voter(range) {
        let replica = replica.id;
        let change = OperatorKind::RemoveReplica { replica };
        return can_remove_voter(range, replica, view)
            .then(|| Proposal::new(range, change, reason, Vec::new()));
    }

    Some(propose_move(range, replica, reason, assigned, view))
}

/// If `store` leads the range, proposes a transfer to the candidate with the fewest leaders in
/// `counts`.
fn transfer_leader(
    range: &Descriptor,
    store: &StoreRecord,
    counts: &mut BTreeMap<StoreId, usize>,
    view: &ClusterView<'_>,
) -> Option<Proposal> {
    view.leader(range.id)
        .filter(|leader| leader.store == store.id)?;
    let leaders = |store| as_f64(counts.get(&store).copied().unwrap_or(0));

    let candidates = leader_candidates(range, view).into_iter();
    let scores = ranked(candidates.map(|to| (to, leaders(to))));

    let to = scores.first().map(|best| best.store);
    if let Some(to) = to {
        *counts.entry(to).or_default() += 1;
    }
    let reason = format!("store {} is being drained", store.name);
    Some(Proposal {
        range: range.id,
        change: to.map(|to| OperatorKind::TransferLeader { to }),
        reason: match to {
            Some(_) => reason,
            None => format!("{reason}; no other voter can become leader"),
        },
        scores,
    })
}
