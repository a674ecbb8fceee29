//! Reconciles the placement group's Raft membership with the replicated member list. A member is
//! *admitted* while it is in that list. It becomes a learner, then a voter once it has caught up. A
//! removed member leaves the group.
//!
//! A member that runs as a separate process always votes. The members that are part of servers fill
//! the group up to three voters, or five if ranges have that many. The other servers remain
//! learners, and replace a voter that is down or *leaving*, which means that its server's store was
//! decommissioned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_common::proto::store_status::Fitness;
use holdfast_common::types::ids::{MemberId, ReplicaId, StoreId};
use holdfast_raft::types::Node;
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;

use super::leader_state::LeaderState;
use super::member::Member;
use crate::cluster::view::{ClusterView, StoreHealth};
use crate::fsm::state::MemberRecord;
use crate::membership::raft_group::replica_id;

/// Time that a leader waits for its leadership transfer to complete.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum lag, in log entries, at which a learner is promoted to voter.
const MAX_PROMOTION_LAG: u64 = 100;

/// Flag that allows only one membership change at a time.
#[derive(Clone, Default)]
pub struct ConfChangeInFlight(Arc<AtomicBool>);

/// An admitted member.
#[derive(Clone, Debug, Default)]
struct Candidate {
    record: MemberRecord,
    /// The zone of its server's store.
    zone: Option<String>,
    /// True if that store is down or unknown. A restart is too short to make a store count as down,
    /// so it does not cost a server its vote.
    is_store_down: bool,
}

/// The admitted members, the Raft membership and the replication progress.
#[derive(Debug, Default)]
struct Group {
    admitted: BTreeMap<ReplicaId, Candidate>,
    target_voters: usize,
    leader: ReplicaId,
    voters: BTreeSet<ReplicaId>,
    learners: BTreeSet<ReplicaId>,
    /// Replication lag of each member in entries, where known.
    lag: BTreeMap<ReplicaId, u64>,
    /// Members that responded recently. Lag alone is not enough: without writes, a dead member's
    /// lag does not grow.
    responsive: BTreeSet<ReplicaId>,
    is_joint: bool,
}

/// One step toward the intended membership.
#[derive(Debug, PartialEq)]
enum Change {
    Raft(ChangeMembers<ReplicaId, Node>),
    /// Transfers leadership, so that the next leader can demote this one.
    StepDown,
    /// Removes a leaving server from the member list.
    Remove(ReplicaId),
}

impl Group {
    fn observe(member: &Member, leader: &LeaderState) -> Self {
        let admitted = member.with_view(leader, |view| {
            let members = view.state.members.iter();
            members
                .map(|(id, record)| (replica_id(id), candidate(record, view)))
                .collect()
        });
        let has_five_replicas = member.state().replication_factor() >= 5;

        let metrics = member.group.raft().metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let last = metrics.last_log_index.unwrap_or(0);
        let matched = metrics.replication.iter().flatten();
        let lag =
            matched.filter_map(|(id, it)| Some((*id, last.saturating_sub(it.as_ref()?.index))));
        Self {
            admitted,
            target_voters: if has_five_replicas { 5 } else { 3 },
            leader: replica_id(&member.id),
            voters: membership.voter_ids().collect(),
            learners: membership.non_write_voter_ids().collect(),
            lag: lag.collect(),
            responsive: member.responsive_members(),
            is_joint: membership.get_joint_config().len() > 1,
        }
    }

    fn is_caught_up(&self, id: &ReplicaId) -> bool {
        let is_close = self
            .lag
            .get(id)
            .is_some_and(|lag| *lag <= MAX_PROMOTION_LAG);
        *id == self.leader || (is_close && self.responsive.contains(id))
    }

    /// Returns the next change, if any. Performs no I/O.
    fn next_change(&self) -> Option<Change> {
        if let Some(change) = self.next_node_change() {
            return Some(Change::Raft(change));
        }
        let mut leaving = self.admitted.iter().filter(|(_, it)| it.record.is_leaving);
        if let Some((id, _)) = leaving.find(|(id, _)| !self.voters.contains(id)) {
            return Some(Change::Remove(*id));
        }

        // Change the voters only if a majority of the new set responds. Otherwise the change could
        // never commit, and would block the group.
        let mut wanted = self.choose_voters();
        let has_quorum = 2 * wanted.intersection(&self.responsive).count() > wanted.len();
        if wanted == self.voters || !has_quorum {
            return None;
        }
        // The leader does not demote itself. If it should lose its vote, it first makes the other
        // changes, and then transfers its leadership.
        if wanted.insert(self.leader) && wanted == self.voters {
            return Some(Change::StepDown);
        }
        Some(Change::Raft(ChangeMembers::ReplaceAllVoters(wanted)))
    }

    /// Returns the next change that makes the Raft group consist of the admitted members.
    fn next_node_change(&self) -> Option<ChangeMembers<ReplicaId, Node>> {
        if self.is_joint {
            // A previous leader left a joint configuration. Any change completes it.
            return Some(ChangeMembers::AddVoterIds(BTreeSet::new()));
        }

        // Add an admitted member as a learner, once its replica runs and can receive entries.
        let is_present = |id| self.voters.contains(id) || self.learners.contains(id);
        let mut running = self.admitted.iter().filter(|(_, it)| it.record.is_running);
        if let Some((new, _)) = running.find(|(id, _)| !is_present(id)) {
            let store = StoreId(new.0);
            return Some(ChangeMembers::AddNodes([(*new, Node { store })].into()));
        }

        // Remove the members that are no longer admitted, but never the last voter.
        let admitted = BTreeSet::from_iter(self.admitted.keys().copied());
        let voters = &self.voters - &admitted;
        let learners = &self.learners - &admitted;
        if !voters.is_empty() && voters.len() < self.voters.len() {
            return Some(ChangeMembers::RemoveVoters(voters));
        }
        (!learners.is_empty()).then_some(ChangeMembers::RemoveNodes(learners))
    }

    /// Returns the members that should vote now.
    fn choose_voters(&self) -> BTreeSet<ReplicaId> {
        let eligible = self.admitted.iter().filter(|(id, candidate)| {
            !candidate.record.is_leaving && (self.voters.contains(id) || self.is_caught_up(id))
        });
        // `chosen` starts with the separate members, which always vote.
        let (mut servers, mut chosen): (Vec<_>, Vec<_>) =
            eligible.partition(|(_, candidate)| candidate.record.is_server);

        // Prefer servers that are up, then new zones, and then whatever changes least.
        while chosen.len() < self.target_voters && !servers.is_empty() {
            servers.sort_by_key(|(id, server)| {
                let in_zone = chosen.iter().filter(|(_, it)| it.zone == server.zone);
                (
                    server.is_store_down && !self.responsive.contains(id),
                    server.zone.as_ref().map_or(0, |_| in_zone.count()),
                    **id != self.leader,
                    !self.voters.contains(id),
                    **id,
                )
            });
            chosen.push(servers.remove(0));
        }

        // Avoid a group of two voters, which stops if either fails. Promote the second voter
        // together with the third. The exceptions are a cluster of only two separate members, in
        // which no third is expected, and a leader that is being replaced.
        let expects_third =
            self.admitted.len() > 2 || chosen.iter().any(|it| it.1.record.is_server);
        let chosen = BTreeSet::from_iter(chosen.into_iter().map(|(id, _)| *id));
        let adds_second = self.voters.len() == 1 && chosen.len() == 2;
        if adds_second && expects_third && chosen.contains(&self.leader) {
            self.voters.clone()
        } else {
            chosen
        }
    }
}

fn candidate(record: &MemberRecord, view: &ClusterView<'_>) -> Candidate {
    let store = view.state.store_named(&record.name);
    Candidate {
        record: record.clone(),
        zone: store.and_then(|store| store.zone().cloned()),
        is_store_down: store.is_none_or(|store| view.store_health(store.id) == StoreHealth::Down),
    }
}

/// Returns true if the member `id` is up to date, and votes if it should.
pub fn has_caught_up(member: &Member, leader: &LeaderState, id: MemberId) -> bool {
    let group = Group::observe(member, leader);
    group.is_caught_up(&replica_id(&id)) && group.next_change().is_none()
}

/// Starts the next membership change, if one is needed and none is in flight.
pub fn reconcile(member: &Arc<Member>, leader: &LeaderState, in_flight: &ConfChangeInFlight) {
    let Some(change) = Group::observe(member, leader).next_change() else {
        return;
    };
    if in_flight.0.swap(true, Ordering::AcqRel) {
        return;
    }
    let member = member.clone();
    let in_flight = in_flight.clone();
    tokio::spawn(async move {
        tracing::info!(?change, "changing placement group membership");
        if let Err(error) = apply(&member, change).await {
            tracing::warn!(%error, "placement group membership change failed; will retry");
        }
        in_flight.0.store(false, Ordering::Release);
    });
}

async fn apply(member: &Member, change: Change) -> Result<(), Box<dyn std::error::Error>> {
    match change {
        Change::StepDown => {
            transfer_leadership(member, None).await;
        }
        Change::Remove(id) => member.remove_member(MemberId(id.0)).await?,
        Change::Raft(change) => {
            // A voter that only loses its vote stays as a learner. A removed one leaves the group.
            let keeps_learners = !matches!(change, ChangeMembers::RemoveVoters(_));
            let raft = member.group.raft();
            raft.change_membership(change, keeps_learners).await?;
        }
    }
    Ok(())
}

/// Transfers leadership, if this member has it, so that the others need not wait for an election
/// timeout. The successor is the reachable voter whose server has the best [`Fitness`] to lead, and
/// among those the one with the longest log. With `fitter_than`, its fitness must exceed that
/// value.
///
/// Returns false if no transfer began, for example because no such successor is reachable.
pub async fn transfer_leadership(member: &Member, fitter_than: Option<Fitness>) -> bool {
    let raft = member.group.raft();
    let me = replica_id(&member.id);
    let metrics = raft.metrics().borrow_watched().clone();
    if metrics.current_leader != Some(me) {
        return false;
    }

    let voters: BTreeSet<_> = metrics.membership_config.membership().voter_ids().collect();
    let others = metrics
        .replication
        .iter()
        .flatten()
        .filter(|(id, _)| **id != me && voters.contains(*id));
    let mut others: Vec<_> = others
        .map(|(id, matched)| {
            (
                member.fitness_of(MemberId(id.0)),
                matched.as_ref().map(|id| id.index),
                *id,
            )
        })
        .filter(|(fitness, ..)| Some(*fitness) > fitter_than)
        .collect();
    others.sort_unstable();

    let successor = loop {
        let Some((.., next)) = others.pop() else {
            return false;
        };
        // A member that was just killed may be as up to date as the others, so probe it first.
        if member.is_reachable(MemberId(next.0)).await {
            break next;
        }
    };

    if raft.trigger().transfer_leader(successor).await.is_err() {
        return false;
    }
    let wait = raft.wait(Some(LEADER_TRANSFER_TIMEOUT));
    let transferred = wait
        .metrics(
            |current| current.current_leader.is_some_and(|leader| leader != me),
            "leadership transfer",
        )
        .await;
    if transferred.is_err() {
        tracing::info!("placement leadership transfer timed out");
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> BTreeSet<ReplicaId> {
        ids.iter().copied().map(ReplicaId).collect()
    }

    /// Returns a group that member 1 leads, in which every member is admitted and up to date.
    fn group(is_server: bool, voters: &[u64], learners: &[u64]) -> Group {
        let all = &ids(voters) | &ids(learners);
        let mut candidate = Candidate::default();
        (candidate.record.is_running, candidate.record.is_server) = (true, is_server);
        Group {
            admitted: all.iter().map(|id| (*id, candidate.clone())).collect(),
            target_voters: 3,
            leader: ReplicaId(1),
            voters: ids(voters),
            learners: ids(learners),
            lag: all.iter().map(|id| (*id, 0)).collect(),
            responsive: all,
            is_joint: false,
        }
    }

    fn member(group: &mut Group, id: u64) -> &mut Candidate {
        group.admitted.entry(ReplicaId(id)).or_default()
    }

    fn voters(voters: &[u64]) -> Option<Change> {
        Some(Change::Raft(ChangeMembers::ReplaceAllVoters(ids(voters))))
    }

    #[test]
    fn member_is_added_once_it_runs() {
        let mut group = group(false, &[1], &[]);
        member(&mut group, 2);
        assert_eq!(group.next_change(), None);
        member(&mut group, 2).record.is_running = true;
        let node = [(ReplicaId(2), Node { store: StoreId(2) })].into();
        assert_eq!(
            group.next_node_change(),
            Some(ChangeMembers::AddNodes(node))
        );
    }

    #[test]
    fn group_grows_from_one_voter_directly_to_three() {
        for is_server in [false, true] {
            let mut group = group(is_server, &[1], &[2, 3]);
            assert_eq!(group.next_change(), voters(&[1, 2, 3]));
            group.lag.insert(ReplicaId(3), 1_000);
            assert_eq!(group.next_change(), None);
            group.lag.insert(ReplicaId(3), 0);
            group.responsive = ids(&[1, 2]);
            assert_eq!(group.next_change(), None);
        }
        assert_eq!(group(true, &[1], &[2]).next_change(), None);
    }

    #[test]
    fn only_separate_members_vote_beyond_the_target() {
        assert_eq!(group(true, &[1, 4, 5], &[2, 3]).next_change(), None);
        let separate = group(false, &[1, 2, 3], &[4, 5]);
        assert_eq!(separate.next_change(), voters(&[1, 2, 3, 4, 5]));
    }

    #[test]
    fn learner_replaces_a_voter_that_is_down_but_not_one_that_restarts() {
        let mut group = group(true, &[1, 2, 3], &[4]);
        group.responsive = ids(&[1, 3, 4]);
        assert_eq!(group.next_change(), None);
        member(&mut group, 2).is_store_down = true;
        assert_eq!(group.next_change(), voters(&[1, 3, 4]));
        group.responsive = ids(&[1, 3]);
        assert_eq!(group.next_change(), None);
    }

    #[test]
    fn voters_spread_over_zones() {
        let mut group = group(true, &[1, 2, 3], &[4, 5]);
        for (id, zone) in (1..).zip(["a", "a", "b", "b", "c"]) {
            member(&mut group, id).zone = Some(zone.into());
        }
        assert_eq!(group.next_change(), voters(&[1, 3, 5]));
    }

    #[test]
    fn leaving_leader_steps_down_before_it_is_demoted_and_removed() {
        for (leader, current, learners, expected) in [
            (1, &[1, 2, 3][..], &[4][..], voters(&[1, 2, 3, 4])),
            (1, &[1, 2, 3, 4], &[], Some(Change::StepDown)),
            (2, &[1, 2, 3, 4], &[], voters(&[2, 3, 4])),
            (2, &[2, 3, 4], &[1], Some(Change::Remove(ReplicaId(1)))),
            (1, &[1], &[], None),
        ] {
            let mut group = group(true, current, learners);
            group.leader = ReplicaId(leader);
            member(&mut group, 1).record.is_leaving = true;
            assert_eq!(group.next_change(), expected);
        }
    }

    #[test]
    fn removed_member_leaves_unless_it_is_the_last_voter() {
        for (current, learners, expected) in [
            (
                &[1, 2, 3][..],
                &[][..],
                Some(ChangeMembers::RemoveVoters(ids(&[2]))),
            ),
            (&[1], &[2], Some(ChangeMembers::RemoveNodes(ids(&[2])))),
            (&[2], &[], None),
        ] {
            let mut group = group(false, current, learners);
            group.admitted.remove(&ReplicaId(2));
            assert_eq!(group.next_change(), expected.map(Change::Raft));
        }
    }

    #[test]
    fn joint_configuration_is_completed_first() {
        let mut group = group(false, &[1, 2], &[3]);
        group.is_joint = true;
        let complete = ChangeMembers::AddVoterIds(ids(&[]));
        assert_eq!(group.next_change(), Some(Change::Raft(complete)));
    }
}
