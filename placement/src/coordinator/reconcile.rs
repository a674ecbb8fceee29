//! Reconciles the placement group's Raft membership with the replicated member list. An admitted
//! member becomes a learner, then a voter once it has caught up. A removed member leaves the group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_common::types::ids::{ReplicaId, StoreId};
use holdfast_raft::types::Node;
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;

use super::member::Member;
use crate::membership::raft_group::replica_id;

/// Maximum lag, in log entries, at which a learner is promoted to voter.
const MAX_PROMOTION_LAG: u64 = 100;

/// Flag that allows only one membership change at a time.
#[derive(Clone, Default)]
pub struct ConfChangeInFlight(Arc<AtomicBool>);

/// The group's current Raft membership and replication progress.
#[derive(Debug, Default)]
struct CurrentMembership {
    voters: BTreeSet<ReplicaId>,
    learners: BTreeSet<ReplicaId>,
    /// Replication lag of each member in entries, where known.
    lag: BTreeMap<ReplicaId, u64>,
    /// Members that responded recently. Lag alone is not enough: without writes, a dead member's
    /// lag does not grow.
    responsive: BTreeSet<ReplicaId>,
    is_joint: bool,
}

/// Returns the next membership change, if any. `admitted` maps each member to whether its replica
/// is running. Performs no I/O.
fn next_change(
    admitted: &BTreeMap<ReplicaId, bool>,
    current: &CurrentMembership,
) -> Option<ChangeMembers<ReplicaId, Node>> {
    if current.is_joint {
        // A previous leader left a joint configuration. Any change completes it.
        return Some(ChangeMembers::AddVoterIds(BTreeSet::new()));
    }

    let is_present = |id| current.voters.contains(id) || current.learners.contains(id);
    let new = admitted
        .iter()
        .find(|(id, is_running)| **is_running && !is_present(id));
    if let Some((new, _)) = new {
        let node = Node {
            store: StoreId(new.0),
        };
        return Some(ChangeMembers::AddNodes(BTreeMap::from([(*new, node)])));
    }

    let removed_from = |members: &BTreeSet<ReplicaId>| -> BTreeSet<ReplicaId> {
        members
            .iter()
            .filter(|id| !admitted.contains_key(id))
            .copied()
            .collect()
    };
    let voters = removed_from(&current.voters);
    if !voters.is_empty() && voters.len() < current.voters.len() {
        return Some(ChangeMembers::RemoveVoters(voters));
    }
    let learners = removed_from(&current.learners);
    if !learners.is_empty() {
        return Some(ChangeMembers::RemoveNodes(learners));
    }

    let caught_up = |id: &&ReplicaId| {
        let lag = current
            .lag
            .get(id)
            .filter(|_| current.responsive.contains(id));
        lag.is_some_and(|lag| *lag <= MAX_PROMOTION_LAG)
    };
    let ready: BTreeSet<ReplicaId> = current.learners.iter().filter(caught_up).copied().collect();

    // Avoid a group of two voters, which stops if either fails. Promote the second voter together
    // with the third.
    let would_make_two_voters = current.voters.len() == 1 && ready.len() == 1 && admitted.len() > 2;
    (!ready.is_empty() && !would_make_two_voters).then_some(ChangeMembers::AddVoterIds(ready))
}

/// Starts the next membership change, if one is needed and none is in flight.
pub fn reconcile(member: &Arc<Member>, in_flight: &ConfChangeInFlight) {
    let members: BTreeMap<ReplicaId, bool> = {
        let state = member.state();
        let members = state.members.iter();
        members
            .map(|(id, member)| (replica_id(id), member.is_running))
            .collect()
    };
    let Some(change) = next_change(&members, &current_membership(member)) else {
        return;
    };
    if in_flight.0.swap(true, Ordering::AcqRel) {
        return;
    }
    let (member, in_flight) = (member.clone(), in_flight.clone());
    tokio::spawn(async move {
        tracing::info!(?change, "changing placement group membership");
        if let Err(error) = member.group.raft().change_membership(change, false).await {
            tracing::warn!(%error, "placement group membership change failed; will retry");
        }
        in_flight.0.store(false, Ordering::Release);
    });
}

fn current_membership(member: &Member) -> CurrentMembership {
    let metrics = member.group.raft().metrics().borrow_watched().clone();
    let membership = metrics.membership_config.membership();
    let last = metrics.last_log_index.unwrap_or(0);
    let matched = metrics
        .replication
        .iter()
        .flatten()
        .filter_map(|(id, matched)| Some((*id, matched.as_ref()?.index)));
    CurrentMembership {
        voters: membership.voter_ids().collect(),
        learners: membership.non_write_voter_ids().collect(),
        lag: matched
            .map(|(id, index)| (id, last.saturating_sub(index)))
            .collect(),
        responsive: member.responsive_members(),
        is_joint: membership.get_joint_config().len() > 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> BTreeSet<ReplicaId> {
        ids.iter().copied().map(ReplicaId).collect()
    }

    fn membership(voters: &[u64], learners: &[u64], lag: u64) -> CurrentMembership {
        let lag = learners.iter().map(|id| (ReplicaId(*id), lag)).collect();
        CurrentMembership {
            voters: ids(voters),
            learners: ids(learners),
            lag,
            responsive: ids(learners),
            is_joint: false,
        }
    }

    fn admitted(ids: &[u64]) -> BTreeMap<ReplicaId, bool> {
        ids.iter().map(|id| (ReplicaId(*id), true)).collect()
    }

    #[test]
    fn admitted_member_becomes_learner_then_voter() {
        let three = admitted(&[1, 2, 3]);
        let node = |id| BTreeMap::from([(ReplicaId(id), Node { store: StoreId(id) })]);
        assert_eq!(
            next_change(&three, &membership(&[1], &[], 0)),
            Some(ChangeMembers::AddNodes(node(2)))
        );
        assert_eq!(
            next_change(&three, &membership(&[1], &[2], 0)),
            Some(ChangeMembers::AddNodes(node(3)))
        );
        assert_eq!(
            next_change(&three, &membership(&[1], &[2, 3], 1_000)),
            None,
            "the learners lag too far behind"
        );
        let both = Some(ChangeMembers::AddVoterIds(ids(&[2, 3])));
        assert_eq!(next_change(&three, &membership(&[1], &[2, 3], 5)), both);
        assert_eq!(next_change(&three, &membership(&[1, 2, 3], &[], 0)), None);
    }

    #[test]
    fn group_grows_from_one_voter_directly_to_three() {
        let mut three = admitted(&[1, 2, 3]);
        three.insert(ReplicaId(3), false);
        assert_eq!(
            next_change(&three, &membership(&[1], &[2], 0)),
            None,
            "the third member has not started"
        );
        let second = Some(ChangeMembers::AddVoterIds(ids(&[2])));
        assert_eq!(
            next_change(&admitted(&[1, 2]), &membership(&[1], &[2], 0)),
            second
        );
        assert_eq!(next_change(&three, &membership(&[1, 3], &[2], 0)), second);
    }

    #[test]
    fn unresponsive_learner_is_not_promoted() {
        let unresponsive = CurrentMembership {
            responsive: ids(&[3]),
            ..membership(&[1], &[2, 3], 0)
        };
        assert_eq!(next_change(&admitted(&[1, 2, 3]), &unresponsive), None);
    }

    #[test]
    fn member_is_not_added_before_it_runs() {
        let mut two = admitted(&[1]);
        two.insert(ReplicaId(2), false);
        assert_eq!(next_change(&two, &membership(&[1], &[], 0)), None);
        assert_eq!(
            next_change(&two, &membership(&[1, 2], &[], 0)),
            None,
            "it is not removed either"
        );
    }

    #[test]
    fn removed_member_leaves_unless_it_is_the_last_voter() {
        let removed = Some(ChangeMembers::RemoveVoters(ids(&[2])));
        assert_eq!(
            next_change(&admitted(&[1, 3]), &membership(&[1, 2, 3], &[], 0)),
            removed
        );
        let removed = Some(ChangeMembers::RemoveNodes(ids(&[2])));
        assert_eq!(
            next_change(&admitted(&[1]), &membership(&[1], &[2], 0)),
            removed
        );
        assert_eq!(next_change(&admitted(&[]), &membership(&[1], &[], 0)), None);
    }

    #[test]
    fn joint_configuration_is_completed_first() {
        let joint = CurrentMembership {
            is_joint: true,
            ..membership(&[1, 2], &[], 0)
        };
        assert_eq!(
            next_change(&admitted(&[1, 2, 3]), &joint),
            Some(ChangeMembers::AddVoterIds(ids(&[])))
        );
    }
}
