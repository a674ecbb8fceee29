//! Operator planning: turns a requested change into steps, or rejects it.
//!
//! Planning runs when the command that starts an operator is applied. It uses only the replicated
//! state, so every member produces the same plan. State that only the placement leader has (range
//! leaders, store liveness) is consulted when the steps are executed.

pub mod bootstrap;
mod recover;

use holdfast_common::proto::placement::VoterChange;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Key;
use holdfast_common::types::range::{Descriptor, Replica, Role};

use crate::fsm::state::{ClusterState, IdCounters, StoreIntent};
use crate::operator::PlanError::Conflict;
use crate::operator::step::voter_ids;
use crate::operator::{OperatorKind, OperatorStep, PlanError, ReplicaMove};

/// Plans the steps of change `kind` for `range`.
///
/// # Errors
/// Fails if the change is invalid in the current state.
pub fn plan(
    state: &ClusterState,
    range: RangeId,
    kind: &OperatorKind,
    ids: &mut IdCounters,
) -> Result<Vec<OperatorStep>, PlanError> {
    let idle = || idle_range(state, range);
    match kind {
        // These two may supersede a running operator, and their range may be missing from the map.
        OperatorKind::Recover(recovery) => recover::plan(state, range, recovery, ids),
        OperatorKind::CreateFirst { on } => bootstrap::plan(state, range, *on, ids),

        OperatorKind::Split { .. } | OperatorKind::Merge { .. } if state.map.is_system(range) => {
            Err(PlanError::SystemRange(range))
        }
        OperatorKind::Split { at } => split(idle()?, at, ids),
        OperatorKind::MoveReplica { from, to } => {
            move_replica(state, &mut idle()?.clone(), *from, *to, ids)
        }
        OperatorKind::AddReplica { to } => add_replica(state, idle()?, *to, ids),
        OperatorKind::RemoveReplica { replica } => remove_replica(idle()?, *replica),
        OperatorKind::TransferLeader { to } => transfer_leader(state, idle()?, *to),
        OperatorKind::Merge { into } => merge(state, idle()?, *into, ids),
        OperatorKind::Scatter { moves, leader } => scatter(state, idle()?, moves, *leader, ids),
    }
}

/// Returns a range's descriptor, unless a change is in progress that would invalidate a plan.
fn idle_range(state: &ClusterState, range: RangeId) -> Result<&Descriptor, PlanError> {
    if let Some(busy) = state.operators.on_range(range) {
        return Err(PlanError::RangeBusy(range, busy.id));
    }
    let descriptor = state.map.get(range).ok_or(PlanError::NoSuchRange(range))?;
    if descriptor.is_joint() {
        return Err(Conflict(format!(
            "range {range} has an unfinished membership change, which must complete first"
        )));
    }
    Ok(descriptor)
}

fn voter_on(state: &ClusterState, range: &Descriptor, on: StoreId) -> Result<Replica, PlanError> {
    let store = state.stores.get(&on).ok_or(PlanError::NoSuchStore(on))?;
    let id = range.id;
    let name = &store.name;
    let voter = range.staying_voters().copied().find(|it| it.store == on);
    voter.ok_or_else(|| Conflict(format!("range {id} has no voter on store {name}")))
}

/// Plans one step per key, from right to left, so that every step splits the operator's own range.
fn split(
    range: &Descriptor,
    keys: &[Key],
    ids: &mut IdCounters,
) -> Result<Vec<OperatorStep>, PlanError> {
    let mut span = range.span.clone();
    for key in keys.iter().rev() {
        (span, _) = span.split_at(key).ok_or_else(|| {
            Conflict(format!(
                "cannot split range {} {span} at {key}: the key is its start key or lies outside \
                 it",
                range.id
            ))
        })?;
    }

    let middle = keys.is_empty().then_some(None);
    let points = keys.iter().rev().cloned().map(Some).chain(middle);
    let steps = points.zip(range.epoch.bounds..).map(|(at, bounds)| {
        let right = RangeId(ids.allocate());
        let replicas = range.replicas.iter();
        let replicas = replicas.map(|replica| (replica.store, ReplicaId(ids.allocate())));
        OperatorStep::Split {
            bounds,
            at,
            right,
            replicas: replicas.collect(),
        }
    });
    Ok(steps.collect())
}

/// Plans the move of a voter, and updates `range` to its result.
fn move_replica(
    state: &ClusterState,
    range: &mut Descriptor,
    from: StoreId,
    to: StoreId,
    ids: &mut IdCounters,
) -> Result<Vec<OperatorStep>, PlanError> {
    let old = voter_on(state, range, from)?;
    let (new, mut steps) = add_learner_steps(state, range, to, ids)?;
    if range.voters().count() > 1 {
        steps.push(change_voters(voter_ids(range), &[new.id], &[old.id]));
    } else {
        // The only voter cannot be removed until there is another voter to transfer leadership to.
        steps.push(change_voters(voter_ids(range), &[new.id], &[]));
        steps.push(change_voters(vec![old.id, new.id], &[], &[old.id]));
    }
    steps.push(OperatorStep::DestroyReplica { replica: old });

    let role = Role::Voter;
    range.replicas.retain(|replica| replica.id != old.id);
    range.replicas.push(Replica { role, ..new });
    Ok(steps)
}

/// Plans a merge: moves the range's replicas to the left neighbor's stores, then merges it.
fn merge(
    state: &ClusterState,
    range: &Descriptor,
    into: RangeId,
    ids: &mut IdCounters,
) -> Result<Vec<OperatorStep>, PlanError> {
    // The operator locks both ranges, so that the neighbor's replicas stay where they are.
    if let Some(busy) = state.operators.on_range(into) {
        return Err(PlanError::RangeBusy(into, busy.id));
    }
    let left = state.map.get(into).ok_or(PlanError::NoSuchRange(into))?;
    let Some(joined) = left.span.join(&range.span) else {
        return Err(Conflict(format!(
            "range {} is not the right neighbor of range {into}",
            range.id
        )));
    };

    if state.rules.has_bound_in(&joined) {
        return Err(Conflict(format!(
            "ranges {into} and {} cannot be merged across the bound of a placement rule",
            range.id
        )));
    }

    // Each store merges its two replicas locally, so they must pair up one to one.
    for descriptor in [left, range] {
        if descriptor.is_joint() || descriptor.voters().count() != descriptor.replicas.len() {
            let id = descriptor.id;
            return Err(Conflict(format!(
                "range {id} has an unfinished membership change"
            )));
        }
    }
    if left.replicas.len() != range.replicas.len() {
        return Err(Conflict(format!(
            "ranges {into} and {} have different numbers of replicas",
            range.id
        )));
    }

    // Plan each move on the result of the previous one, because a voter change names the voters
    // that it starts from.
    let mut projected = range.clone();
    let mut steps = Vec::new();
    let targets = left.replicas.iter().map(|replica| replica.store);
    for to in targets.filter(|store| range.replica_on(*store).is_none()) {
        let must_move = |replica: &&Replica| left.replica_on(replica.store).is_none();
        let Some(from) = projected.replicas.iter().find(must_move).copied() else {
            break;
        };
        steps.extend(move_replica(state, &mut projected, from.store, to, ids)?);
    }

    steps.push(OperatorStep::Merge {
        bounds: range.epoch.bounds,
    });
    Ok(steps)
}

fn add_replica(
    state: &ClusterState,
    range: &Descriptor,
    to: StoreId,
    ids: &mut IdCounters,
) -> Result<Vec<OperatorStep>, PlanError> {
    let (new, mut steps) = add_learner_steps(state, range, to, ids)?;
    steps.push(change_voters(voter_ids(range), &[new.id], &[]));
    Ok(steps)
}

/// Returns a new learner on store `to` and the steps that prepare it for promotion.
fn add_learner_steps(
    state: &ClusterState,
    range: &Descriptor,
    to: StoreId,
    ids: &mut IdCounters,
) -> Result<(Replica, Vec<OperatorStep>), PlanError> {
    let store = state.stores.get(&to).ok_or(PlanError::NoSuchStore(to))?;
    let id = range.id;
    let name = &store.name;
    if store.intent != StoreIntent::Active {
        return Err(Conflict(format!(
            "store {name} is not active and accepts no new replicas"
        )));
    }

    // The proposer checks the system range.
    if let Some(rule) = state.rules.for_span(&range.span)
        && !rule.allows(store)
    {
        return Err(Conflict(format!(
            "rule {} does not allow range {id} on store {name}",
            rule.name
        )));
    }

    if range.replica_on(to).is_some() {
        return Err(Conflict(format!(
            "range {id} already has a replica on store {name}"
        )));
    }

    let replica = Replica {
        id: ReplicaId(ids.allocate()),
        store: to,
        role: Role::Learner,
    };
    let steps = vec![
        OperatorStep::CreateReplica { replica },
        OperatorStep::AddLearner { replica },
        OperatorStep::CatchUp { replica },
    ];
    Ok((replica, steps))
}

fn remove_replica(range: &Descriptor, id: ReplicaId) -> Result<Vec<OperatorStep>, PlanError> {
    let not_found = || Conflict(format!("range {} has no replica {id}", range.id));
    let replica = *range.replica(id).ok_or_else(not_found)?;
    if replica.role == Role::Voter && range.voters().count() == 1 {
        return Err(Conflict(format!(
            "replica {id} is the only voter of range {}",
            range.id
        )));
    }
    Ok(vec![
        change_voters(voter_ids(range), &[], &[id]),
        OperatorStep::DestroyReplica { replica },
    ])
}

fn transfer_leader(
    state: &ClusterState,
    range: &Descriptor,
    to: StoreId,
) -> Result<Vec<OperatorStep>, PlanError> {
    let to = voter_on(state, range, to)?;
    Ok(vec![OperatorStep::TransferLeader { to }])
}

/// Plans the moves in sequence, each on the result of the previous one, and then the leader
/// transfer.
fn scatter(
    state: &ClusterState,
    range: &Descriptor,
    moves: &[ReplicaMove],
    leader: StoreId,
    ids: &mut IdCounters,
) -> Result<Vec<OperatorStep>, PlanError> {
    let mut range = range.clone();
    let mut steps = Vec::new();
    for ReplicaMove { from, to } in moves {
        steps.extend(move_replica(state, &mut range, *from, *to, ids)?);
    }
    steps.extend(transfer_leader(state, &range, leader)?);
    Ok(steps)
}

fn change_voters(
    from: Vec<ReplicaId>,
    promote: &[ReplicaId],
    remove: &[ReplicaId],
) -> OperatorStep {
    let promote = promote.to_vec();
    let remove = remove.to_vec();
    OperatorStep::ChangeVoters(VoterChange {
        from,
        promote,
        remove,
    })
}
