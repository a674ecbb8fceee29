//! Handles vote requests, including those for a replica that has not been created yet.
//!
//! After a split, the right-hand replica on the leader's store is created first and campaigns
//! immediately, before the other stores learn that the split is committed. If they rejected its
//! request, it would retry only after an election timeout and the range would be unavailable until
//! then. So the request waits for its replica, like TiKV's `pending_votes`.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::raft::{RaftRejection, Route, VoteReply, VoteRequest};
use holdfast_common::rpc::Reply;
use tokio::sync::Semaphore;

use super::{AdmittedVoter, RaftGroups, ReplicaLookup, VoterAdmission, respond};
use crate::network::convert;
use crate::types::StateMachine;

/// Maximum number of vote requests waiting for their replica.
const MAX_PENDING_VOTES: usize = 1024;

/// Maximum time for which a vote request waits for its replica.
const MAX_PENDING_TIME: Duration = Duration::from_secs(1);

/// Holds vote requests for replicas that have not been created yet.
pub(super) struct PendingVotes<SM> {
    groups: Arc<dyn RaftGroups<SM>>,
    permits: Arc<Semaphore>,
}

impl<SM: StateMachine> PendingVotes<SM> {
    pub(super) fn new(groups: Arc<dyn RaftGroups<SM>>) -> Self {
        let permits = Arc::new(Semaphore::new(MAX_PENDING_VOTES));
        Self { groups, permits }
    }

    /// Returns a future that yields the target replica and the request's permit once the replica is
    /// running, or fails at the candidate's `deadline`. Returns `None` if the request has no
    /// deadline, the replica will never be created, or too many requests are waiting.
    pub(super) fn wait_for_voter(
        &self,
        request: &VoteRequest,
        deadline: Option<Instant>,
    ) -> Option<impl Future<Output = VoterAdmission<SM>> + Send + use<SM>> {
        let route = request.route;
        let transfer_term = transfer_term(request);
        let deadline = deadline?.min(clock::now() + MAX_PENDING_TIME);
        let created = self.groups.creation_notifier(route.range, route.to)?;
        let permit = self.permits.clone().try_acquire_owned().ok()?;
        // Hold only a weak reference, so that a waiting request does not block shutdown.
        let groups = Arc::downgrade(&self.groups);
        Some(async move {
            loop {
                // Subscribe before the lookup, so that a creation in between is not missed.
                let notified = created.notified();
                let lookup = groups.upgrade().ok_or(RaftRejection::Stopped)?;
                match find_voter(&*lookup, route, transfer_term) {
                    Err(RaftRejection::UnknownReplica) => drop(lookup),
                    lookup => return Ok((lookup?, permit)),
                }
                if clock::timeout_at(deadline, notified).await.is_err() {
                    return Err(RaftRejection::UnknownReplica);
                }
            }
        })
    }
}

/// Returns the term of the leader whose leadership transfer triggered `request`, if any.
pub(super) fn transfer_term(request: &VoteRequest) -> Option<u64> {
    request.transfer_from.map(|leader| leader.term)
}

/// Returns the target replica of `route` if it exists here and may vote. It may not for a while
/// after a restart, because it may have acknowledged a leader lease that it no longer remembers.
pub(super) fn find_voter<SM: StateMachine>(
    groups: &dyn RaftGroups<SM>,
    route: Route,
    transfer_term: Option<u64>,
) -> ReplicaLookup<SM> {
    let raft = groups
        .raft(route.range, route.to, None)
        .ok_or(RaftRejection::UnknownReplica)?;
    if groups.may_vote(route.range, route.to, transfer_term) {
        Ok(raft)
    } else {
        Err(RaftRejection::NotVotingYet)
    }
}

/// Passes the request to the replica and sends its decision to the candidate.
pub(super) async fn handle<SM: StateMachine>(
    (raft, _permit): AdmittedVoter<SM>,
    message: VoteRequest,
    reply: Reply,
) {
    let rpc = convert::from_vote_request(&message);
    let response = if message.pre_vote {
        raft.pre_vote(rpc).await
    } else {
        raft.vote(rpc).await
    };
    let wire_response = response.map(|response| convert::vote_reply(&response));
    respond::<VoteReply>(reply, &wire_response.map_err(|_| RaftRejection::Stopped));
}
