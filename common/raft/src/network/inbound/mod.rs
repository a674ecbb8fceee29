//! Receiving side of the Raft transport: decodes requests and dispatches them to their Raft groups.
//!
//! Dispatch runs on the connection's reader task until the group's Raft core has the message, so
//! appends are queued in frame order. Votes, heartbeat batches and snapshots take longer and run in
//! their own tasks, whose number is bounded.

mod appends;
mod heartbeats;
mod snapshot_transfer;
mod snapshots;
mod votes;

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;
use holdfast_common::proto::raft::{
    AppendRequest, Entry, RaftRejection, Route, TransferRequest, TransferResponse, VoteRequest,
};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{ErrorCode, Reply, Request};
use holdfast_common::types::ids::{RangeId, ReplicaId};
use serde::Serialize;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use self::snapshots::SnapshotReceiver;
use self::votes::PendingVotes;
use super::{SnapshotStaging, convert};
use crate::metrics::{self, DropReason, RaftMetrics};
use crate::rollback::RollbackDetector;
use crate::types::{Raft, StateMachine};

/// Maximum number of votes, leadership transfers and heartbeat batches handled concurrently.
const MAX_TASKS: usize = 1024;

/// The leader that sent an append or a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageLeader {
    /// The leader's replica ID.
    pub replica: ReplicaId,
    /// The leader's term.
    pub term: u64,
    /// The index up to which the leader no longer keeps entries for lagging followers (see
    /// [`AppendRequest::released`]). 0 in a heartbeat.
    pub released: u64,
}

/// The transport's view of the Raft groups in this process.
pub trait RaftGroups<SM: StateMachine>: Send + Sync + 'static {
    /// Returns the local replica of `range` if it is running and has exactly this ID. Called before
    /// each message is dispatched. `leader` is the sender of an append or heartbeat, and `None` for
    /// other messages.
    fn raft(
        &self,
        range: RangeId,
        replica: ReplicaId,
        leader: Option<MessageLeader>,
    ) -> Option<Arc<Raft<SM>>>;

    /// Returns true if the replica may take part in elections. This is false for a while after a
    /// restart: the replica may have acknowledged a leader lease that it no longer remembers, and a
    /// vote during that lease would let the old leader serve stale reads. `transfer_term` is the
    /// latest term whose leader is known to have started a leadership transfer.
    fn may_vote(&self, range: RangeId, replica: ReplicaId, transfer_term: Option<u64>) -> bool;

    /// Returns a notifier that wakes all waiters whenever any replica starts here. Returns `None`
    /// if this replica is known never to be created here.
    fn creation_notifier(&self, range: RangeId, replica: ReplicaId) -> Option<Arc<Notify>> {
        let _ = (range, replica);
        None
    }

    /// Returns the process's rollback detector, once its Raft log is open. It finds out from the
    /// peers whether the disk was restored to an earlier state.
    fn rollback_detector(&self) -> Option<Arc<RollbackDetector>> {
        None
    }

    /// Returns true if the process has the disk space for these entries of `range`. Otherwise the
    /// append is rejected, and the leader sends it again later. Must not block.
    fn admit_entries(&self, range: RangeId, entries: &[Entry]) -> bool {
        let _ = (range, entries);
        true
    }

    /// Checks that the replica can accept this snapshot now. Called when it is offered, and as the
    /// `bytes` that have been received grow.
    ///
    /// # Errors
    /// A human-readable reason for the rejection. The leader retries later.
    fn accept_snapshot(&self, range: RangeId, replica: ReplicaId, bytes: u64)
    -> Result<(), String>;

    /// Waits until the process has the capacity for `bytes` more of a snapshot. The wait must be
    /// well below the sender's timeout.
    fn admit_chunk(&self, bytes: usize) -> BoxFuture<'static, ()> {
        let _ = bytes;
        Box::pin(async {})
    }

    /// Checks the first chunk of a snapshot, so that one that cannot be installed is not received
    /// in full. `file` may end anywhere. May block.
    ///
    /// # Errors
    /// A human-readable reason for the rejection. The leader retries later.
    fn accept_first_chunk(&self, replica: ReplicaId, file: &Path) -> Result<(), String> {
        let _ = (replica, file);
        Ok(())
    }

    /// Checks that the replica can install this fully received file. Called just before
    /// installation, because a failed installation stops the group. May block.
    ///
    /// # Errors
    /// A human-readable reason for the rejection. The leader retries later.
    fn accept_file(
        &self,
        range: RangeId,
        replica: ReplicaId,
        file: &Path,
    ) -> Result<InstallGuard, String> {
        let _ = (range, replica, file);
        Ok(Box::new(()))
    }
}

/// Resources that a process sets aside for a snapshot. They are dropped once it is installed.
pub type InstallGuard = Box<dyn Send>;

/// Returns true if [`Inbound::handle`] serves `method`.
pub fn is_raft(method: u16) -> bool {
    matches!(
        method,
        method::RAFT_APPEND
            | method::RAFT_VOTE
            | method::RAFT_SNAPSHOT
            | method::RAFT_TRANSFER
            | method::RAFT_HEARTBEATS
            | method::RAFT_WAL_POSITION
    )
}

/// The target replica of a message, or the reason for rejecting the message.
type ReplicaLookup<SM> = Result<Arc<Raft<SM>>, RaftRejection>;

/// A replica that may vote, and the concurrency permit held while it handles the request.
type AdmittedVoter<SM> = (Arc<Raft<SM>>, OwnedSemaphorePermit);

/// The target replica of a vote request with its permit, or the reason for rejecting the request.
type VoterAdmission<SM> = Result<AdmittedVoter<SM>, RaftRejection>;

/// Receives the Raft messages of all groups in a process.
pub struct Inbound<SM: StateMachine> {
    groups: Arc<dyn RaftGroups<SM>>,
    snapshots: SnapshotReceiver<SM>,
    pending_votes: PendingVotes<SM>,
    task_permits: Arc<Semaphore>,
    metrics: &'static RaftMetrics,
}

impl<SM: StateMachine> Inbound<SM> {
    /// Creates the receiver.
    pub fn new(groups: Arc<dyn RaftGroups<SM>>, staging: Arc<SnapshotStaging>) -> Self {
        Self {
            metrics: metrics::of(staging.role),
            snapshots: SnapshotReceiver::new(groups.clone(), staging),
            pending_votes: PendingVotes::new(groups.clone()),
            task_permits: Arc::new(Semaphore::new(MAX_TASKS)),
            groups,
        }
    }

    /// Serves a request for which [`is_raft`] is true, and rejects any other. Never blocks. Must be
    /// called within a tokio runtime, and in order for the requests of one connection, as
    /// [`rpc::Service::call`](holdfast_common::rpc::Service::call) is.
    pub fn handle(&self, request: Request, reply: Reply) {
        match request.method {
            method::RAFT_APPEND => self.handle_append(request, reply),
            method::RAFT_VOTE => self.handle_vote(&request, reply),
            method::RAFT_SNAPSHOT => self.handle_snapshot(&request, reply),
            method::RAFT_TRANSFER => self.handle_transfer(&request, reply),
            method::RAFT_HEARTBEATS => self.handle_heartbeats(&request, reply),
            method::RAFT_WAL_POSITION => self.handle_wal_position(&request, reply),
            _ => reply.fail(ErrorCode::UnknownMethod, "not a Raft method"),
        }
    }

    fn handle_append(&self, request: Request, reply: Reply) {
        let append = match AppendRequest::decode(request.body) {
            Ok(append) => append,
            Err(error) => return reject_malformed(self.metrics, reply, &error),
        };
        let route = append.route;
        let term = append.term;
        let released = append.released;
        let has_space = self.groups.admit_entries(route.range, &append.entries);
        let append = match convert::from_append(append) {
            Ok(append) => append,
            Err(error) => return reject_malformed(self.metrics, reply, &error),
        };
        match self.find_follower(route, term, released) {
            Ok(raft) if has_space => appends::submit(raft, append, reply),
            Ok(_) => reject(self.metrics, reply, RaftRejection::Busy),
            Err(rejection) => reject(self.metrics, reply, rejection),
        }
    }

    fn handle_vote(&self, request: &Request, reply: Reply) {
        let message: VoteRequest = match proto::decode(&request.body) {
            Ok(message) => message,
            Err(error) => return reject_malformed(self.metrics, reply, &error),
        };
        let admitted = self.admit_voter(message.route, votes::transfer_term(&message));

        // After a split, a vote request can arrive before this store has created the new replica. A
        // rejection would leave the range without a leader for an election timeout, so wait.
        if let Err(RaftRejection::UnknownReplica) = admitted
            && let Some(pending) = self
                .pending_votes
                .wait_for_voter(&message, request.deadline)
        {
            let metrics = self.metrics;
            tokio::spawn(async move {
                match pending.await {
                    Ok(admitted) => votes::handle(admitted, message, reply).await,
                    Err(rejection) => reject(metrics, reply, rejection),
                }
            });
            return;
        }
        match admitted {
            Ok(admitted) => drop(tokio::spawn(votes::handle(admitted, message, reply))),
            Err(rejection) => reject(self.metrics, reply, rejection),
        }
    }

    fn handle_transfer(&self, request: &Request, reply: Reply) {
        let message: TransferRequest = match proto::decode(&request.body) {
            Ok(message) => message,
            Err(error) => return reject_malformed(self.metrics, reply, &error),
        };
        // A replica that may not vote may not campaign either.
        let (raft, permit) = match self.admit_voter(message.route, Some(message.term)) {
            Ok(admitted) => admitted,
            Err(rejection) => return reject(self.metrics, reply, rejection),
        };
        tokio::spawn(async move {
            let _permit = permit;
            let response = raft
                .handle_transfer_leader(convert::from_transfer(&message))
                .await;
            let wire_response = response.map(convert::transfer_response);
            respond::<TransferResponse>(reply, &wire_response.map_err(|_| RaftRejection::Stopped));
        });
    }

    fn handle_heartbeats(&self, request: &Request, reply: Reply) {
        let message = match heartbeats::decode_batch(&request.body) {
            Ok(message) => message,
            Err(error) => return reject_malformed(self.metrics, reply, &error),
        };
        let permit = match self.acquire_permit() {
            Ok(permit) => permit,
            Err(rejection) => return reject(self.metrics, reply, rejection),
        };
        let heartbeats = message
            .heartbeats
            .into_iter()
            .map(|heartbeat| {
                (
                    heartbeat,
                    self.find_follower(heartbeat.route, heartbeat.term, 0),
                )
            })
            .collect();
        let deadline = request.deadline;
        let detector = self.groups.rollback_detector();
        tokio::spawn(async move {
            let _permit = permit;
            heartbeats::handle_batch(heartbeats, detector.as_deref(), deadline, reply).await;
        });
    }

    /// Records the last WAL batch that a peer has synced, and returns the one on record for it. The
    /// peer compares that with its WAL to detect a rollback of its own disk.
    fn handle_wal_position(&self, request: &Request, reply: Reply) {
        let report = match proto::decode(&request.body) {
            Ok(report) => report,
            Err(error) => return reject_malformed(self.metrics, reply, &error),
        };
        let detector = self.groups.rollback_detector().ok_or(RaftRejection::Busy);
        respond(
            reply,
            &detector.map(|detector| detector.record(&request.peer, &report)),
        );
    }

    fn handle_snapshot(&self, request: &Request, reply: Reply) {
        let message = match proto::decode(&request.body) {
            Ok(message) => message,
            Err(error) => return reject_malformed(self.metrics, reply, &error),
        };
        match self.snapshots.admit(&message) {
            Ok(place) => drop(place.send((message, reply))),
            Err(rejection) => reject(self.metrics, reply, rejection),
        }
    }

    /// Looks up the target of a message from the leader of `term`.
    fn find_follower(&self, route: Route, term: u64, released: u64) -> ReplicaLookup<SM> {
        let replica = route.from;
        let leader = Some(MessageLeader {
            replica,
            term,
            released,
        });
        let raft = self.groups.raft(route.range, route.to, leader);
        raft.ok_or(RaftRejection::UnknownReplica)
    }

    /// Looks up the target of a vote or transfer request, and acquires a concurrency permit.
    fn admit_voter(&self, route: Route, transfer_term: Option<u64>) -> VoterAdmission<SM> {
        Ok((
            votes::find_voter(&*self.groups, route, transfer_term)?,
            self.acquire_permit()?,
        ))
    }

    fn acquire_permit(&self) -> Result<OwnedSemaphorePermit, RaftRejection> {
        self.task_permits
            .clone()
            .try_acquire_owned()
            .map_err(|_| RaftRejection::Busy)
    }
}

fn reject_malformed(metrics: &RaftMetrics, reply: Reply, error: &dyn Display) {
    metrics.dropped[DropReason::Malformed].increment(1);
    reply.fail(ErrorCode::BadRequest, &error.to_string());
}

/// Sends a rejection and counts the message as dropped.
fn reject(metrics: &RaftMetrics, reply: Reply, rejection: RaftRejection) {
    let reason = match &rejection {
        RaftRejection::UnknownReplica => DropReason::UnknownReplica,
        RaftRejection::NotVotingYet => DropReason::NotVotingYet,
        RaftRejection::Stopped => DropReason::Stopped,
        RaftRejection::Busy | RaftRejection::TimedOut | RaftRejection::Snapshot(_) => {
            DropReason::Busy
        }
    };
    metrics.dropped[reason].increment(1);
    respond::<()>(reply, &Err(rejection));
}

/// Encodes and sends a response. An `Err` has the same encoding for every `T`.
fn respond<T: Serialize>(reply: Reply, response: &Result<T, RaftRejection>) {
    reply.send(proto::encode(response));
}
