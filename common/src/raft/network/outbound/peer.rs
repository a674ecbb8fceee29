//! One replica's line to another.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ::metrics::Counter;
use bytes::Bytes;
use futures::{FutureExt, Stream};
use openraft::base::{BoxFuture, BoxStream, OptionalSend};
use openraft::error::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{Acknowledge, Backoff, RPCOption, RPCTypes, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Semaphore, oneshot};

use super::answer::{Answer, Awaited};
use super::catch_up::{CatchUp, Footing, WINDOW, Window};
use super::failure::Failure;
use super::heartbeats::BeatLine;
use super::horizon::Horizon;
use super::hush::Hush;
use super::news::{News, Patience};
use super::pace::Pace;
use super::pipeline::{LATE, Line, Outcome, Pipeline};
use super::snapshot::SendError;
use super::spares::Spares;
use super::{Shared, snapshot};
use crate::clock::{self, Instant};
use crate::ids::StoreId;
use crate::net::{Call, Caller, Lane, Peer};
use crate::proto::raft::{Appended, Refusal, Route, TransferAnswer, VoteAnswer};
use crate::proto::{self, method};
use crate::raft::network::convert;
use crate::raft::types::{Snapshot, SnapshotData, TypeConfig, Vote};

/// Sends the messages of one replica to another.
pub struct PeerReplica {
    shared: Arc<Shared>,
    route: Route,
    store: StoreId,
    /// The connection, at the address it was last looked up under.
    peer: Option<Peer>,
    /// Where appends without entries go instead: set for openraft's heartbeats.
    beats: Option<BeatLine>,
    /// Holds those back.
    hush: Hush,
    /// Which commits need not be told at once.
    may_wait: Patience,
    /// Who gets entries by and by, or not at all.
    spares: Spares,
    /// Which entries are sent to nobody any more.
    horizon: Horizon,
    footing: Footing,
}

/// An append under way.
pub(super) enum AppendCall {
    /// Sent by itself.
    Sent(Call),
    /// The same, with the group's core told of a success.
    Told(Awaited),
    /// Waiting with other groups' heartbeats, or sent with them.
    Gathered(oneshot::Receiver<Result<Appended, Failure>>),
    /// Not sent; taken by the first poll.
    Failed(Option<Failure>),
}

impl PeerReplica {
    pub(super) fn new(
        shared: Arc<Shared>,
        route: Route,
        store: StoreId,
        may_wait: Patience,
        spares: Spares,
        horizon: Horizon,
    ) -> Self {
        Self {
            shared,
            route,
            store,
            peer: None,
            beats: None,
            hush: Hush::default(),
            may_wait,
            spares,
            horizon,
            footing: Footing::default(),
        }
    }

    pub(super) fn for_heartbeats(shared: Arc<Shared>, route: Route, store: StoreId, hush: Hush) -> Self {
        let beats = Some(BeatLine::to(&shared, store));
        Self {
            beats,
            hush,
            ..Self::new(
                shared,
                route,
                store,
                |_| false,
                Spares::default(),
                Horizon::default(),
            )
        }
    }

    fn try_append(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        acknowledge: Option<Acknowledge>,
    ) -> Result<(AppendCall, usize), Failure> {
        if let Some(beats) = &self.beats
            && let Some(beat) = convert::beat(self.route, &rpc)
        {
            if self.hush.is_set() {
                return Err(Failure::Hushed);
            }
            return Ok((AppendCall::Gathered(beats.push(beat?)?), 0));
        }
        if self.spares.leaves_alone(self.route.to) {
            return Err(Failure::LeftAlone);
        }
        if let Some((acknowledge, last)) = acknowledge.zip(rpc.entries.last()) {
            let answer = Answer::new(last.log_id.index, acknowledge);
            let len = self.append_for(rpc, clock::now(), answer.clone())?;
            return Ok((AppendCall::Told(Awaited(answer)), len));
        }
        let body = convert::append(self.route, rpc)?.encode();
        let deadline = clock::now() + self.shared.timings.append_timeout;
        let len = body.len();
        self.shared.sent.append.increment(1);
        Ok((
            AppendCall::Sent(self.peer()?.call(method::RAFT_APPEND, body, deadline)),
            len,
        ))
    }

    /// Sends an append at `sent`, which is now, and has `caller` told what comes of it. Returns its length on the wire.
    pub(super) fn append_for(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        sent: Instant,
        caller: Arc<dyn Caller>,
    ) -> Result<usize, Failure> {
        let body = convert::append(self.route, rpc)?.encode();
        let deadline = sent + self.shared.timings.append_timeout;
        let len = body.len();
        self.shared.sent.append.increment(1);
        self.peer()?
            .call_for(method::RAFT_APPEND, body, deadline, sent + LATE, caller);
        Ok(len)
    }

    /// The peer on the fast lane, at its present address.
    fn peer(&mut self) -> Result<&Peer, Failure> {
        let address = self
            .shared
            .resolve
            .address(self.store)
            .ok_or(Failure::NoAddress(self.store))?;
        let peer = match self.peer.take() {
            Some(peer) if peer.addr() == &*address => peer,
            _ => self.shared.client.peer(&address, Lane::Fast),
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
            failure.count(&self.shared.sent);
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
            &self.shared.sent.pre_vote
        } else {
            &self.shared.sent.vote
        }
        .clone();
        let request = convert::vote_request(self.route, rpc, pre);
        let how = (method::RAFT_VOTE, RPCTypes::Vote);
        let answer: VoteAnswer = self.ask(how, sent, request, option.soft_ttl()).await?;
        Ok(convert::from_vote_answer(&answer))
    }
}

impl Line for PeerReplica {
    type Call = AppendCall;

    fn append(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        acknowledge: Option<Acknowledge>,
    ) -> (AppendCall, usize) {
        self.try_append(rpc, acknowledge)
            .unwrap_or_else(|failure| (AppendCall::Failed(Some(failure)), 0))
    }

    fn hear(call: &mut AppendCall) {
        if let AppendCall::Told(answer) = call {
            answer.hear();
        }
    }

    fn failed(&self, failure: Failure) -> RPCError<TypeConfig> {
        failure.count(&self.shared.sent);
        let timeout = self.shared.timings.append_timeout;
        failure.into_rpc(RPCTypes::AppendEntries, self.route, timeout)
    }

    fn footing(&mut self) -> &mut Footing {
        &mut self.footing
    }

    fn window(&self) -> Window {
        self.shared.windows.share(self.store, || Semaphore::new(WINDOW))
    }
}

impl RaftNetworkV2<TypeConfig> for PeerReplica {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let call = self.append(rpc, None).0;
        let appended = match call.await.map_err(|failure| self.failed(failure))? {
            Outcome::Answered(appended) => appended,
            Outcome::Told => Appended::Success,
        };
        Ok(convert::from_appended(appended))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<
            BoxStream<'s, Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>>,
            RPCError<TypeConfig>,
        >,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let acknowledge = option.acknowledge().cloned();
        let catch_up = CatchUp::new(self.footing, option.clone());
        let news = News::new(self.may_wait, self.shared.timings.heartbeat, option);
        let gather = self.shared.timings.spare_gather;
        let first = Duration::from_micros(clock::random_below(gather.as_micros() as u64));
        let pace = Pace::new(self.spares.clone(), self.route.to, gather).at_first(first);
        let horizon = self.horizon.clone();
        let pipeline = Pipeline::new(self, input, news, pace, catch_up, horizon).acknowledging(acknowledge);
        let pipeline: BoxStream<'s, _> = Box::pin(pipeline);
        Box::pin(async move { Ok(pipeline) })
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
        if self.spares.leaves_alone(self.route.to) {
            drop(snapshot);
            return tokio::select! {
                closed = cancel => Err(closed.into()),
                () = clock::sleep(snapshot::PUT_OFF) => Err(SendError::from(Failure::LeftAlone).into_streaming()),
            };
        }
        let sending = snapshot::send(&self.shared, self.route, self.store, vote, snapshot);
        let snapshots = &self.shared.sent.snapshots;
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
        let sent = self.shared.sent.transfer.clone();
        let message = convert::transfer(self.route, &request);
        let answer: TransferAnswer = self.ask(how, sent, message, option.soft_ttl()).await?;
        Ok(convert::from_transfer_answer(&request, answer))
    }

    /// As [`RaftTimings::config`](crate::raft::network::RaftTimings::config) says.
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}

impl Future for AppendCall {
    type Output = Result<Outcome, Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let appended = match &mut *self {
            Self::Told(answer) => return answer.poll_unpin(context),
            Self::Sent(call) => ready!(call.poll_unpin(context))
                .map_err(Failure::from)
                .and_then(read_appended),
            Self::Gathered(answer) => ready!(answer.poll_unpin(context)).unwrap_or(Err(Failure::Stopped)),
            Self::Failed(failure) => Err(failure.take().unwrap_or(Failure::Stopped)),
        };
        Poll::Ready(appended.map(Outcome::Answered))
    }
}

pub(super) fn read_appended(answer: Bytes) -> Result<Appended, Failure> {
    proto::decode::<Result<Appended, Refusal>>(&answer)?.map_err(Failure::from)
}
