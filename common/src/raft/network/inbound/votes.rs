//! Requests for a vote. One for a replica that is not here yet waits for it: when a range is split, the right part's replica beside
//! the leader is born first and campaigns at once, before the other stores have heard that the split is committed. Refused, it would
//! try again after an election timeout, and nobody could reach the range until then. (TiKV keeps such requests as `pending_votes`.)

use std::sync::Arc;

use openraft::storage::RaftStateMachine;
use tokio::sync::Semaphore;

use super::{Addressee, Admitted, Groups, Voter, respond};
use crate::env::clock;
use crate::env::clock::Instant;
use crate::proto::raft::{Refusal, Route, VoteAnswer, VoteRequest};
use crate::raft::network::convert;
use crate::raft::types::{SnapshotData, TypeConfig};
use crate::rpc::Reply;

/// Requests that wait for their replica at a time.
const MAX_EARLY: usize = 1024;

/// Lets requests wait for replicas that are not here yet.
pub(super) struct Early<SM> {
    groups: Arc<dyn Groups<SM>>,
    places: Arc<Semaphore>,
}

impl<SM> Early<SM>
where
    SM: RaftStateMachine<TypeConfig, SnapshotData = SnapshotData>,
{
    pub(super) fn new(groups: Arc<dyn Groups<SM>>) -> Self {
        let places = Arc::new(Semaphore::new(MAX_EARLY));
        Self { groups, places }
    }

    /// The voter that is asked, with the place that the request takes, once it runs here; until `deadline`, which is the
    /// candidate's. None if it is not worth waiting for.
    pub(super) fn voter(
        &self,
        request: &VoteRequest,
        deadline: Option<Instant>,
    ) -> Option<impl Future<Output = Admitted<SM>> + Send + use<SM>> {
        let (route, given_up) = (request.route, given_up(request));
        let (deadline, births) = (deadline?, self.groups.births(route.range, route.to)?);
        let place = self.places.clone().try_acquire_owned().ok()?;
        // A process that stops is not kept by a request that waits in vain.
        let groups = Arc::downgrade(&self.groups);
        Some(async move {
            loop {
                let birth = births.notified();
                let found = groups.upgrade().ok_or(Refusal::Stopped)?;
                match voter(&*found, route, given_up) {
                    Err(Refusal::UnknownReplica) => drop(found),
                    found => return Ok((found?, place)),
                }
                if clock::timeout_at(deadline, birth).await.is_err() {
                    return Err(Refusal::UnknownReplica);
                }
            }
        })
    }
}

/// The last term whose leader has asked for another, as far as `request` tells.
pub(super) fn given_up(request: &VoteRequest) -> Option<u64> {
    request.transfer_from.map(|leader| leader.term)
}

/// The replica that `route` names, if it is here and may vote.
pub(super) fn voter<SM>(groups: &dyn Groups<SM>, route: Route, given_up: Option<u64>) -> Addressee<SM>
where
    SM: RaftStateMachine<TypeConfig, SnapshotData = SnapshotData>,
{
    let raft = groups
        .raft(route.range, route.to, None)
        .ok_or(Refusal::UnknownReplica)?;
    if groups.may_vote(route.range, route.to, given_up) {
        Ok(raft)
    } else {
        Err(Refusal::NotVotingYet)
    }
}

/// Has the replica decide, and tells the candidate.
pub(super) async fn answer<SM>((raft, _place): Voter<SM>, message: VoteRequest, reply: Reply)
where
    SM: RaftStateMachine<TypeConfig, SnapshotData = SnapshotData>,
{
    let rpc = convert::from_vote_request(&message);
    let response = if message.pre {
        raft.pre_vote(rpc).await
    } else {
        raft.vote(rpc).await
    };
    let answer = response.map(|response| convert::vote_answer(&response));
    respond::<VoteAnswer>(reply, &answer.map_err(|_| Refusal::Stopped));
}
