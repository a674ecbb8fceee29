//! The net effect of an operator once all its steps are done.

use holdfast_common::proto::placement::VoterChange;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::range::{Descriptor, Replica, Role};

use crate::operator::{Operator, OperatorStep, source};

/// Returns the range's descriptor and its leader's store after the operator, or `None` if the
/// operator does more than move replicas and leaders.
pub(super) fn apply_operator(
    operator: &Operator,
    before: &Descriptor,
    leader: Option<StoreId>,
) -> Option<(Descriptor, Option<StoreId>)> {
    let mut range = before.clone();
    let mut leader = leader;
    for step in operator.steps.get(operator.current..)? {
        match step {
            OperatorStep::CreateReplica { .. }
            | OperatorStep::CatchUp { .. }
            | OperatorStep::DestroyReplica { .. } => {}
            OperatorStep::AddLearner { replica } => {
                if range.replica(replica.id).is_none() {
                    range.replicas.push(*replica);
                }
            }
            OperatorStep::ChangeVoters(change) => change_voters(&mut range, change),
            OperatorStep::TransferLeader { to } => leader = Some(to.store),
            _ => return None,
        }
    }

    range.replicas.sort_unstable_by_key(|replica| replica.id);
    if range.replicas != before.replicas {
        range.epoch.membership += 1;
    }

    // A removed leader transfers leadership to a remaining voter.
    if leader.is_some_and(|leader| range.staying_voters().all(|voter| voter.store != leader)) {
        leader = range.staying_voters().next().map(|voter| voter.store);
    }
    Some((range, leader))
}

/// Returns the halves of the range, if the operator splits it at the bound of a placement rule.
pub(super) fn split_for_rule(operator: &Operator, before: &Descriptor) -> Option<[Descriptor; 2]> {
    let step = operator
        .current_step()
        .filter(|_| operator.intent.source == source::RULES);
    let OperatorStep::Split {
        at,
        right,
        replicas,
        ..
    } = step?
    else {
        return None;
    };
    let (left_span, right_span) = before.span.split_at(at.as_ref()?)?;
    let mut left = before.clone();
    left.span = left_span;
    left.epoch.bounds += 1;
    let replicas = replicas.iter().filter_map(|(store, id)| {
        let parent = *before.replica_on(*store)?;
        Some(Replica { id: *id, ..parent })
    });
    let right = Descriptor {
        id: *right,
        span: right_span,
        epoch: left.epoch,
        replicas: replicas.collect(),
    };
    Some([left, right])
}

fn change_voters(range: &mut Descriptor, change: &VoterChange) {
    range
        .replicas
        .retain(|replica| !change.remove.contains(&replica.id));
    for replica in &mut range.replicas {
        if change.promote.contains(&replica.id) {
            replica.role = Role::Voter;
        }
    }
}
