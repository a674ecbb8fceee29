//! Operator planning: turns a requested change into steps, or rejects it.
//!
//! Only the placement leader plans. The Raft log carries the finished steps, so planning may differ
//! between releases. The state can change before that entry is applied, so a [`Plan`] has a
//! *basis*: the parts of the state that it was derived from, which must be unchanged at apply.
//! Planning must therefore read nothing else. Range leaders and store liveness are consulted when
//! the steps are executed.

pub mod bootstrap;
mod recover;

use holdfast_common::proto::placement::VoterChange;
use holdfast_common::types::ids::{OperatorId, RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Key;
use holdfast_common::types::range::{Descriptor, Replica, Role};

use crate::fsm::command::Command;
use crate::fsm::operator_start::Plan;
use crate::fsm::state::{ClusterState, IdCounters, StoreIntent};
use crate::operator::PlanError::Conflict;
use crate::operator::step::voter_ids;
use crate::operator::{OperatorIntent, OperatorKind, OperatorStep, PlanError, ReplicaMove, source};

/// Plans any number of operators on one state, for one command.
pub struct Planner<'a> {
    /// The state that the operators are planned on.
    pub state: &'a ClusterState,
    ids: IdCounters,
    operators: Vec<(OperatorIntent, Vec<OperatorStep>)>,
}

impl<'a> Planner<'a> {
    /// Creates a planner without operators.
    pub fn new(state: &'a ClusterState) -> Self {
        Self {
            state,
            ids: state.next_ids,
            operators: Vec::new(),
        }
    }

    /// Plans an operator, and returns the ID that it has if the command takes effect.
    ///
    /// # Errors
    /// Fails if the change is invalid in the state, or conflicts with an earlier one of this plan.
    pub fn add(&mut self, intent: &OperatorIntent) -> Result<OperatorId, PlanError> {
        // Reject a range that an earlier operator of this plan uses, and count those operators
        // toward `max_operators`. *Irrevocable* operators (bootstrap and unsafe recovery) are
        // exempt. They cannot be canceled, so one unresponsive store could block all scheduling.
        let mut running = self.state.operators.len_for_limit();
        for ((earlier, _), id) in self.operators.iter().zip(self.state.next_ids.operator..) {
            let is_shared = |range: &RangeId| earlier.ranges().any(|other| other == *range);
            if let Some(range) = intent.ranges().find(is_shared) {
                return Err(PlanError::RangeBusy(range, OperatorId(id)));
            }
            running += usize::from(!earlier.kind.is_irrevocable());
        }
        let is_exempt = intent.kind.is_irrevocable() || is_sequencer_repair(intent, self.state);
        if !is_exempt && running >= self.state.settings.max_operators as usize {
            return Err(PlanError::TooManyOperators(running));
        }

        // Plan with a copy of the counters, so that a rejected operator uses no IDs.
        let mut ids = self.ids;
        let steps = plan(self.state, intent.range, &intent.kind, &mut ids)?;
        self.operators.push((intent.clone(), steps));
        self.ids = ids;
        self.ids.operator += 1;
        Ok(OperatorId(ids.operator))
    }

    /// Returns the command that starts the operators, or `None` if there are none.
    pub fn finish(self, now_ms: u64) -> Option<Command> {
        let new_ids = self.ids.range_or_replica - self.state.next_ids.range_or_replica;
        (!self.operators.is_empty()).then(|| {
            Command::StartOperators(Plan {
                basis: self.state.plan_basis(&self.operators),
                operators: self.operators,
                // The steps hold each of these IDs in memory, so there are far fewer than 2^32.
                new_ids: u32::try_from(new_ids).unwrap_or(u32::MAX),
                now_ms,
            })
        })
    }
}

/// Returns true for a repair of the system range, to which the operator limits do not apply. Every
/// write depends on that range, so it must not wait for the moves of large ranges to end.
pub(crate) fn is_sequencer_repair(intent: &OperatorIntent, state: &ClusterState) -> bool {
    intent.source == source::REPAIR && state.map.is_system(intent.range)
}

impl IdCounters {
    /// Returns a new range or replica ID.
    fn allocate(&mut self) -> u64 {
        self.range_or_replica += 1;
        self.range_or_replica - 1
    }
}

/// Plans the steps of change `kind` for `range`.
fn plan(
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
    // Check that each key is inside what remains of the range after the splits to its right.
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

    // Without keys, plan one split at the middle of the data. Each split increments the bounds
    // version, which the next step expects.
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

    // Check the placement rule. `for_span` finds only the rules of user ranges. For the system
    // range, the scheduler or the admin API has already checked the rule.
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
