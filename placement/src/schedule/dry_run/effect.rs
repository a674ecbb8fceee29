//! The net effect of an operator once all its steps are done.

use holdfast_common::proto::placement::VoterChange;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::range::{Descriptor, Role};

use crate::operator::{Operator, OperatorStep};

/// Returns the range's descriptor and its leader's store after the operator, or `None` if the
/// operator does more than move replicas and leaders.
pub(super) fn apply_operator(
    operator: &Operator,
    before: &Descriptor,
    leader: Option<StoreId>,
) -> Option<(Descriptor, Option<StoreId>)> {
    let (mut range, mut leader) = (before.clone(), leader);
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
    let voters = || {
        range
            .replicas
            .iter()
            .filter(|replica| replica.role == Role::Voter)
    };
    if leader.is_some_and(|leader| voters().all(|voter| voter.store != leader)) {
        leader = voters().next().map(|voter| voter.store);
    }
    Some((range, leader))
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
