//! The `rules` scheduler: splits ranges at the bounds of placement rules, and moves replicas off
//! stores that their rule excludes. Only the moves need `schedulers.repair`.
//!
//! `repair` enforces a rule's replica count, and `balance_leaders` its leader preference. No
//! operator merges across a bound or adds a replica to an excluded store, so nothing undoes these
//! changes.

use std::collections::BTreeMap;

use holdfast_common::types::ids::StoreId;
use holdfast_common::types::range::Descriptor;

use super::selector::propose_move;
use super::{Proposal, limit_proposals};
use crate::cluster::view::ClusterView;
use crate::operator::OperatorKind;

/// See [`Propose`](super::Propose).
pub(crate) fn propose(view: &ClusterView<'_>) -> Vec<Proposal> {
    if view.state.rules.is_empty() {
        return Vec::new();
    }

    // The system range comes first, because every write depends on it.
    let system = view.state.map.system().filter(|range| view.is_idle(range));

    // A range without a leader cannot execute an operator.
    let (unsplit, aligned): (Vec<_>, Vec<_>) = system
        .into_iter()
        .chain(view.idle_ranges())
        .filter(|range| view.can_run_operator(range))
        .partition(|range| view.state.rules.has_bound_in(&range.span));
    let mut assigned = BTreeMap::new();
    let splits = unsplit.into_iter().filter_map(|range| split(range, view));
    let moves = aligned
        .into_iter()
        .filter(|_| view.state.settings.schedulers.repair)
        .filter_map(|range| move_replica(range, &mut assigned, view));
    limit_proposals(splits.chain(moves), view)
}

/// Proposes a split at the median of the rule bounds in the range, so that both halves can then be
/// split concurrently.
fn split(range: &Descriptor, view: &ClusterView<'_>) -> Option<Proposal> {
    let keys: Vec<_> = view.state.rules.split_keys(&range.span).collect();
    let at = vec![keys.get(keys.len() / 2).copied()?.clone()];
    let reason = "a placement rule starts or ends inside the range".to_owned();
    let change = OperatorKind::Split { at };
    Some(Proposal::new(range, change, reason, Vec::new()))
}

/// Proposes to move a voter off an excluded store. Voters that are down move first, and the leader
/// moves last.
fn move_replica(
    range: &Descriptor,
    assigned: &mut BTreeMap<StoreId, usize>,
    view: &ClusterView<'_>,
) -> Option<Proposal> {
    let rule = view.rule(range)?;
    let leader = view.leader(range.id)?.replica;
    // `repair` first removes surplus voters and leftover learners, which copies no data.
    if range.replicas.len() > view.max_voters(range) {
        return None;
    }
    let excluded = range
        .voters()
        .filter(|voter| !view.is_allowed(range, voter.store));
    let voter =
        excluded.max_by_key(|voter| (view.is_voter_down(range.id, voter), voter.id != leader))?;
    let reason = format!(
        "rule {} does not allow store {}",
        rule.name,
        view.state.store_name(voter.store)
    );
    Some(propose_move(range, *voter, reason, assigned, view))
}
