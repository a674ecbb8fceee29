//! The openraft network client from one replica to another.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ::metrics::Counter;
use futures::{FutureExt, Stream};
use openraft::base::{BoxFuture, BoxStream, OptionalSend};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RPCTypes, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Semaphore, oneshot};

use super::catch_up::{CatchUp, Lag, WINDOW_BYTES};
use super::commit_delay::CommitDelay;
use super::failure::Failure;
use super::heartbeats::BeatLine;
use super::pipeline::{Pipeline, Transport};
use super::snapshot::SendError;
use super::{GroupNetwork, snapshot};
use crate::env::clock;
use crate::proto::raft::{Appended, Heartbeats, Refusal, Route, TransferAnswer, VoteAnswer};
use crate::proto::{self, method};
use crate::raft::network::convert;
use crate::raft::types::{Snapshot, SnapshotData, TypeConfig, Vote};
use crate::rpc::{Call, Lane, Peer};
use crate::types::ids::{ReplicaId, StoreId};

/// Sends the messages of one replica to another.
pub struct PeerReplica {
    group: GroupNetwork,
    route: Route,
    store: StoreId,
    /// The connection to the address that the store last resolved to.
    peer: Option<Peer>,
    /// Set on a heartbeat client, whose requests are batched with those of other groups.
    beats: Option<BeatLine>,
    lag: Lag,
}

/// The pending response to an append.
pub(super) enum AppendCall {
    /// A request of its own.
    Sent(Call),
    /// Part of a batch of heartbeats.
    Batched(oneshot::Receiver<Result<Appended, Failure>>),
    /// Never sent. The first poll takes the failure.
    Failed(Option<Failure>),
}

impl PeerReplica {
    pub(super) fn new(group: GroupNetwork, to: ReplicaId, store: StoreId) -> Self {
        Self {
            route: group.route(to),
            group,
            store,
            peer: None,
            beats: None,
            lag: Lag::default(),
        }
    }

    pub(super) fn for_heartbeats(self) -> Self {
        let beats = Some(BeatLine::to(&self.group.shared, self.store));
        Self { beats, ..self }
    }

    fn is_paused(&self) -> bool {
        self.group.paused.contains(self.route.to)
    }

    fn try_append(&mut self, rpc: AppendEntriesRequest<TypeConfig>) -> Result<(AppendCall, usize), Failure> {
        if let Some(beats) = &self.beats
            && let Some(beat) = convert::beat(self.route, &rpc)
        {
            if self.group.hush.is_set() {
                return Err(Failure::Hushed);
            }
            return Ok((AppendCall::Batched(beats.push(beat?)?), 0));
        }
        if self.is_paused() {
            return Err(Failure::LeftAlone);
        }
        let body = convert::append(self.route, rpc)?.encode();
        let deadline = clock::now() + self.group.shared.timings.append_timeout;
        let len = body.len();
        self.group.shared.sent.append.increment(1);
        let call = self.peer()?.call(method::RAFT_APPEND, body, deadline);
        Ok((AppendCall::Sent(call), len))
    }

    /// Checks that the follower's store responds. Without this check, every retry to a store that
    /// is down would read a full append from the log, for every group.
    ///
    /// The request is an empty batch of heartbeats. It reaches no Raft group, so it cannot renew
    /// the lease of a leader that should stay silent.
    async fn probe(&mut self) -> Result<(), Failure> {
        if self.is_paused() {
            return Err(Failure::LeftAlone);
        }
        let body = proto::encode(&Heartbeats { beats: Vec::new() });
        let deadline = clock::now() + self.group.shared.timings.append_timeout;
        self.peer()?.call(method::RAFT_HEARTBEATS, body, deadline).await?;
        Ok(())
    }

    /// The peer on the fast lane, at its present address.
    fn peer(&mut self) -> Result<&Peer, Failure> {
        let address = self
            .group
            .shared
            .resolve
            .address(self.store)
            .ok_or(Failure::NoAddress(self.store))?;
        let peer = match self.peer.take() {
            Some(peer) if peer.addr() == &*address => peer,
            _ => self.group.shared.client.peer(&address, Lane::Fast),
        };
        Ok(self.peer.insert(peer))
    }

    /// Sends a small message and waits for its answer.
    async fn ask<Q: Serialize, A: DeserializeOwned>(
        &mut self,
        (method, action): (u16, RPCTypes),
        sent: Counter,
        request: Result<Q, convert::Unsendable>,
        ttl: Duration,
    ) -> Result<A, RPCError<TypeConfig>> {
        let asked = async {
            let body = proto::encode(&request?);
            sent.increment(1);
            let answer = self.peer()?.call(method, body, clock::now() + ttl).await?;
            proto::decode::<Result<A, Refusal>>(&answer)?.map_err(Failure::from)
        };
        asked.await.map_err(|failure: Failure| {
            failure.count(&self.group.shared.sent);
            failure.into_rpc(action, self.route, ttl)
        })
    }

    async fn ask_vote(
        &mut self,
        rpc: &VoteRequest<TypeConfig>,
        pre: bool,
        option: &RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let sent = if pre {
            &self.group.shared.sent.pre_vote
        } else {
            &self.group.shared.sent.vote
        }
        .clone();
        let request = convert::vote_request(self.route, rpc, pre);
        let how = (method::RAFT_VOTE, RPCTypes::Vote);
        let answer: VoteAnswer = self.ask(how, sent, request, option.soft_ttl()).await?;
        Ok(convert::from_vote_answer(&answer))
    }
}

impl Transport for PeerReplica {
    type Call = AppendCall;

    fn append(&mut self, rpc: AppendEntriesRequest<TypeConfig>) -> (AppendCall, usize) {
        self.try_append(rpc)
            .unwrap_or_else(|failure| (AppendCall::Failed(Some(failure)), 0))
    }

    fn failed(&self, failure: Failure) -> RPCError<TypeConfig> {
        failure.count(&self.group.shared.sent);
        let timeout = self.group.shared.timings.append_timeout;
        failure.into_rpc(RPCTypes::AppendEntries, self.route, timeout)
    }

    fn lag(&mut self) -> &mut Lag {
        &mut self.lag
    }
}

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

impl RaftNetworkV2<TypeConfig> for PeerReplica {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let prev = rpc.prev_log_id;
        let last = rpc.entries.last().map(|entry| entry.log_id).or(prev);
        let response = self.append(rpc).0.await;
        let result = response.and_then(|appended| Ok(convert::append_result(appended, prev, last)?));
        result.map_err(|failure| self.failed(failure))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.beats.is_some() {
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            if self.lag == Lag::Unknown {
                self.probe().await.map_err(|failure| self.failed(failure))?;
            }
            let GroupNetwork { shared, .. } = &self.group;
            let commit_delay = CommitDelay::new(self.group.can_delay_commit, shared.timings.heartbeat);
            let window = shared.windows.share(self.store, || Semaphore::new(WINDOW_BYTES));
            let catch_up = CatchUp::new(window, self.group.disk_reads.clone());
            let horizon = self.group.horizon.clone();
            Ok(Box::pin(Pipeline::new(self, input, commit_delay, catch_up, horizon)) as BoxStream<'s, _>)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(&rpc, false, &option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(&rpc, true, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        if self.is_paused() {
            drop(snapshot);
            return tokio::select! {
                closed = cancel => Err(closed.into()),
                () = clock::sleep(snapshot::PUT_OFF) => Err(SendError::from(Failure::LeftAlone).into_streaming()),
            };
        }
        let sending = snapshot::send(&self.group.shared, self.route, self.store, vote, snapshot);
        let snapshots = &self.group.shared.sent.snapshots;
        tokio::select! {
            biased;
            closed = cancel => {
                snapshots.cancelled.increment(1);
                Err(closed.into())
            }
            sent = sending => sent.map(SnapshotResponse::new).map_err(|failure| {
                snapshots.failed.increment(1);
                if failure.is_waiting() {
                    tracing::debug!(route = ?self.route, store = %self.store, %failure, "a snapshot has to wait");
                } else {
                    tracing::warn!(route = ?self.route, store = %self.store, %failure, "a snapshot was not delivered");
                }
                failure.into_streaming()
            }),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let how = (method::RAFT_TRANSFER, RPCTypes::TransferLeader);
        let sent = self.group.shared.sent.transfer.clone();
        let message = convert::transfer(self.route, &request);
        let answer: TransferAnswer = self.ask(how, sent, message, option.soft_ttl()).await?;
        Ok(convert::from_transfer_answer(&request, answer))
    }
}

impl Future for AppendCall {
    type Output = Result<Appended, Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(match &mut *self {
            Self::Sent(call) => {
                let body = ready!(call.poll_unpin(context))?;
                proto::decode::<Result<Appended, Refusal>>(&body)?.map_err(Failure::from)
            }
            Self::Batched(response) => ready!(response.poll_unpin(context)).unwrap_or(Err(Failure::Stopped)),
            Self::Failed(failure) => Err(failure.take().unwrap_or(Failure::Stopped)),
        })
    }
}
