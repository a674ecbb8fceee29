//! Membership changes (conf changes): adds learners and changes voters through joint consensus.
//!
//! The next proposal is a pure function of the latest configuration, so a step can be retried at
//! any point. An existing learner is not added again, and a joint configuration left by an earlier
//! leader is completed first.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::proto::placement::{StepError, VoterChange};
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::types::ids::ReplicaId;
use holdfast_common::types::range::Replica as Member;
use holdfast_raft::types::{Membership, Node, StoredMembership};
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::Precondition;

use super::{busy, rejected, step_error};
use crate::replica::{Replica, has_acked};

/// Maximum lag, in entries, of a learner that is promoted. A quorum that needs it has to wait until
/// it catches up.
const MAX_LEARNER_LAG: u64 = 1_024;

/// Number of heartbeat intervals that the voters of a new configuration have to show that they form
/// a quorum.
const QUORUM_WAIT_HEARTBEATS: u32 = 10;

/// Next action in a voter change.
#[derive(Debug, PartialEq, Eq)]
enum ConfChangeAction {
    /// The change is complete.
    Done,
    /// Leave the joint configuration.
    LeaveJoint,
    /// This leader is being removed and must transfer leadership first.
    TransferLeader,
    /// Propose this change.
    Propose(ChangeMembers<ReplicaId, Node>),
}

impl Replica {
    /// Adds a learner.
    pub(super) async fn add_learner(&self, member: Member) -> Result<(), StepError> {
        let membership = self.membership();
        match membership.get_node(&member.id) {
            Some(node) if node.store == member.store => return Ok(()),
            Some(node) => {
                return Err(rejected(format!(
                    "replica {} already exists on store {}",
                    member.id, node.store
                )));
            }
            None if membership.get_joint_config().len() > 1 => {
                return Err(busy("a membership change is in progress"));
            }
            None => {}
        }

        // Do not wait for the learner to catch up. Its promotion checks that.
        let Member { id, store, .. } = member;
        let added = self.raft.add_learner(id, Node { store }, false).await;
        added.map_err(|error| step_error(self.range, error))?;
        failpoint::reached(CrashPoint::ConfChangeCommitted);
        Ok(())
    }

    /// Promotes learners and removes replicas.
    pub(super) async fn change_voters(
        self: &Arc<Self>,
        requested: &VoterChange,
    ) -> Result<(), StepError> {
        let mut latest = self.stored_membership();
        loop {
            let change = match next_action(latest.membership(), self.id, requested)? {
                ConfChangeAction::Done => return Ok(()),
                ConfChangeAction::TransferLeader => {
                    return self.transfer_before_removal(&requested.remove).await;
                }
                // In openraft, any change completes a joint configuration, even an empty one.
                ConfChangeAction::LeaveJoint => ChangeMembers::AddVoterIds(BTreeSet::new()),
                ConfChangeAction::Propose(change) => {
                    self.check_learners(&requested.promote)?;
                    self.check_new_quorum(latest.membership(), requested)
                        .await?;
                    change
                }
            };

            // The decision is valid only for the configuration it was based on.
            let unchanged = Precondition::LastMembershipLogId {
                last_membership_log_id: *latest.log_id(),
            };
            let changed = self
                .raft
                .change_membership_if(change, false, [unchanged])
                .await;
            let changed = changed.map_err(|error| step_error(self.range, error))?;
            failpoint::reached(CrashPoint::ConfChangeCommitted);

            latest = match changed.membership {
                Some(membership) => {
                    Arc::new(StoredMembership::new(Some(changed.log_id), membership))
                }
                None => self.stored_membership(),
            };
        }
    }

    /// Checks that the learners to promote are live and caught up.
    fn check_learners(&self, promote: &[ReplicaId]) -> Result<(), StepError> {
        let peers = self.peers();
        let is_lagging = |id: &&ReplicaId| {
            let peer = peers.iter().find(|peer| peer.replica == **id);
            !peer.is_some_and(|peer| {
                peer.live && peer.lag_entries.is_some_and(|lag| lag <= MAX_LEARNER_LAG)
            })
        };
        match promote.iter().filter(|id| **id != self.id).find(is_lagging) {
            Some(id) => Err(busy(format!("replica {id} is not caught up"))),
            None => Ok(()),
        }
    }

    /// If the voters change, waits until a majority of the new ones has responded and has the whole
    /// log. Once the change is in the leader's log, nothing commits without them and it cannot be
    /// undone.
    ///
    /// A live store and a small lag are not enough. The replica on that store may have stopped, or
    /// may wait for a snapshot for which it has no room.
    async fn check_new_quorum(
        &self,
        membership: &Membership,
        requested: &VoterChange,
    ) -> Result<(), StepError> {
        let Some(voters) = new_voters(membership, requested) else {
            return Ok(());
        };

        let since = clock::now();
        let deadline = since + QUORUM_WAIT_HEARTBEATS * self.ctx.hibernation.heartbeat_interval;
        let mut metrics = self.metrics.clone();
        let last = metrics.borrow_watched().last_log_index;
        self.send_heartbeat();

        loop {
            let is_ready = |id: &&ReplicaId| {
                **id == self.id || has_acked(&metrics.borrow_watched(), **id, last, since)
            };
            let (ready, count) = (voters.iter().filter(is_ready).count(), voters.len());
            if 2 * ready > count {
                return Ok(());
            }
            let changed = clock::timeout_at(deadline, metrics.changed()).await;
            if !matches!(changed, Ok(Ok(()))) {
                let reason = format!(
                    "only {ready} of the {count} voters after the change are live and caught up"
                );
                tracing::info!(range = %self.range, reason, "refused to change the voters");
                return Err(busy(reason));
            }
        }
    }

    /// Transfers leadership to a remaining voter. The new leader then executes the step.
    async fn transfer_before_removal(
        self: &Arc<Self>,
        remove: &[ReplicaId],
    ) -> Result<(), StepError> {
        let to = self.best_successor(remove);
        let to = to.ok_or_else(|| busy("no remaining voter can take over leadership"))?;
        self.transfer_leader(to).await?;
        Err(StepError::NotLeader(self.range))
    }
}

fn next_action(
    membership: &Membership,
    leader: ReplicaId,
    requested: &VoterChange,
) -> Result<ConfChangeAction, StepError> {
    let [voters] = membership.get_joint_config().as_slice() else {
        return Ok(ConfChangeAction::LeaveJoint);
    };

    if let Some(unknown) = requested
        .promote
        .iter()
        .find(|id| membership.get_node(id).is_none())
    {
        return Err(rejected(format!(
            "replica {unknown} is not a learner of the range"
        )));
    }

    // Leave out what is already done, so that a repeated step succeeds.
    let added: BTreeSet<_> = requested
        .promote
        .iter()
        .copied()
        .filter(|id| !voters.contains(id))
        .collect();
    let members = requested
        .remove
        .iter()
        .copied()
        .filter(|id| membership.get_node(id).is_some());
    let (dropped, learners): (BTreeSet<_>, BTreeSet<_>) =
        members.partition(|id| voters.contains(id));
    if added.is_empty() && dropped.is_empty() && learners.is_empty() {
        return Ok(ConfChangeAction::Done);
    }

    // `from` lists the voters for which the placement driver planned this step. If they have
    // changed since, the step is late and must not undo the newer change.
    if !voters.iter().eq(&requested.from) {
        return Err(rejected(format!(
            "the change was planned for different voters; the current voters are {voters:?}"
        )));
    }
    if voters.iter().chain(&added).all(|id| dropped.contains(id)) {
        return Err(rejected("the change would remove all voters"));
    }
    if dropped.contains(&leader) {
        return Ok(ConfChangeAction::TransferLeader);
    }

    let mut changes = Vec::new();
    if !added.is_empty() {
        changes.push(ChangeMembers::AddVoterIds(added));
    }
    if !dropped.is_empty() {
        changes.push(ChangeMembers::RemoveVoters(dropped));
    }
    if !learners.is_empty() {
        changes.push(ChangeMembers::RemoveNodes(learners));
    }
    Ok(ConfChangeAction::Propose(ChangeMembers::Batch(changes)))
}

/// Returns the voters after the change, or `None` if it affects only learners.
fn new_voters(membership: &Membership, requested: &VoterChange) -> Option<BTreeSet<ReplicaId>> {
    let current: BTreeSet<ReplicaId> = membership.voter_ids().collect();
    let mut voters = current.clone();
    voters.extend(&requested.promote);
    voters.retain(|id| !requested.remove.contains(id));
    (voters != current).then_some(voters)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use holdfast_common::types::ids::StoreId;

    use super::*;

    fn ids(ids: &[u64]) -> BTreeSet<ReplicaId> {
        ids.iter().copied().map(ReplicaId).collect()
    }

    fn membership(configs: &[&[u64]], members: &[u64]) -> Membership {
        let nodes: BTreeMap<_, _> = members
            .iter()
            .map(|&id| (ReplicaId(id), Node { store: StoreId(id) }))
            .collect();
        Membership::new(configs.iter().map(|voters| ids(voters)).collect(), nodes).unwrap()
    }

    fn change(from: &[u64], promote: &[u64], remove: &[u64]) -> VoterChange {
        let list = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect::<Vec<_>>();
        VoterChange {
            from: list(from),
            promote: list(promote),
            remove: list(remove),
        }
    }

    fn plan(
        membership: &Membership,
        from: &[u64],
        promote: &[u64],
        remove: &[u64],
    ) -> Result<ConfChangeAction, StepError> {
        next_action(membership, ReplicaId(1), &change(from, promote, remove))
    }

    #[test]
    fn replacement_is_single_change() {
        let three_and_a_learner = membership(&[&[1, 2, 3]], &[1, 2, 3, 4]);
        let expected = vec![
            ChangeMembers::AddVoterIds(ids(&[4])),
            ChangeMembers::RemoveVoters(ids(&[3])),
        ];
        assert_eq!(
            plan(&three_and_a_learner, &[1, 2, 3], &[4], &[3]),
            Ok(ConfChangeAction::Propose(ChangeMembers::Batch(expected)))
        );
    }

    #[test]
    fn removing_learner_does_not_change_voters() {
        let three_and_a_learner = membership(&[&[1, 2, 3]], &[1, 2, 3, 4]);
        let expected = vec![ChangeMembers::RemoveNodes(ids(&[4]))];
        assert_eq!(
            plan(&three_and_a_learner, &[1, 2, 3], &[], &[4]),
            Ok(ConfChangeAction::Propose(ChangeMembers::Batch(expected)))
        );
    }

    #[test]
    fn new_voters_matter_only_when_they_differ() {
        let three_and_a_learner = membership(&[&[1, 2, 3]], &[1, 2, 3, 4]);
        let voters = |promote: &[u64], remove: &[u64]| {
            new_voters(&three_and_a_learner, &change(&[1, 2, 3], promote, remove))
        };
        assert_eq!(voters(&[4], &[3]), Some(ids(&[1, 2, 4])));
        assert_eq!(voters(&[], &[3]), Some(ids(&[1, 2])));
        assert_eq!(voters(&[4], &[]), Some(ids(&[1, 2, 3, 4])));
        assert_eq!(voters(&[], &[4]), None, "replica 4 is a learner");
    }

    #[test]
    fn completed_change_is_not_repeated() {
        assert_eq!(
            plan(
                &membership(&[&[1, 2, 4]], &[1, 2, 4]),
                &[1, 2, 3],
                &[4],
                &[3]
            ),
            Ok(ConfChangeAction::Done)
        );
    }

    #[test]
    fn joint_configuration_is_completed_first() {
        let joint = membership(&[&[1, 2, 3], &[1, 2, 4]], &[1, 2, 3, 4]);
        assert_eq!(
            plan(&joint, &[1, 2, 3], &[4], &[3]),
            Ok(ConfChangeAction::LeaveJoint)
        );
        assert_eq!(
            plan(&joint, &[1, 2, 3], &[], &[]),
            Ok(ConfChangeAction::LeaveJoint)
        );
    }

    #[test]
    fn removed_leader_transfers_first() {
        assert_eq!(
            plan(
                &membership(&[&[1, 2, 3]], &[1, 2, 3, 4]),
                &[1, 2, 3],
                &[4],
                &[1]
            ),
            Ok(ConfChangeAction::TransferLeader)
        );
    }

    #[test]
    fn change_planned_for_other_voters_is_rejected() {
        let changed = membership(&[&[1, 2, 4]], &[1, 2, 4, 5]);
        let result = plan(&changed, &[1, 2, 3], &[5], &[1]);
        assert!(matches!(result, Err(StepError::Rejected(_))), "{result:?}");
        let result = plan(&changed, &[1, 2, 3], &[], &[4]);
        assert!(matches!(result, Err(StepError::Rejected(_))), "{result:?}");
    }

    #[test]
    fn removing_last_voter_or_promoting_non_member_is_rejected() {
        assert!(matches!(
            plan(&membership(&[&[1]], &[1]), &[1], &[], &[1]),
            Err(StepError::Rejected(_))
        ));
        assert!(matches!(
            plan(&membership(&[&[1]], &[1]), &[1], &[9], &[]),
            Err(StepError::Rejected(_))
        ));
    }
}
