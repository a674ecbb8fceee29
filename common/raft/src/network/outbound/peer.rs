//! The openraft network client from one replica to another.
//!
//! openraft creates separate clients for replication and for heartbeats. A replication client sends
//! its appends through a `Pipeline`. A heartbeat client adds its requests to a batch that all
//! groups share. Appends use the *fast lane*, and votes and leader transfers the *control lane*.
//! Each lane is a connection of its own, so an election never waits behind data.

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::{FutureExt, Stream};
use holdfast_common::env::clock;
use holdfast_common::proto::raft::{
    AppendResponse, HeartbeatBatch, Route, TransferResponse, VoteReply,
};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Call, Lane, Peer};
use holdfast_common::types::ids::{ReplicaId, StoreId};
use openraft::base::{BoxFuture, BoxStream, OptionalSend};
use openraft::errors::Unreachable;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RPCTypes, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, Semaphore, oneshot};

use super::catch_up::{CatchUp, Lag, WINDOW_BYTES};
use super::commit_delay::CommitDelay;
use super::failure::{SendFailure, decode_response};
use super::heartbeats::HeartbeatSender;
use super::pipeline::{Pipeline, Transport};
use super::snapshot::SnapshotSendError;
use super::{GroupNetwork, snapshot};
use crate::metrics::{Direction, MessageType, TransferResult};
use crate::network::convert;
use crate::types::{LogId, Snapshot, SnapshotData, TypeConfig, Vote};

/// Sends the messages of one replica to another.
pub struct PeerReplica {
    group: GroupNetwork,
    route: Route,
    store: StoreId,
    /// The connection to the address that the store last resolved to.
    peer: Option<Peer>,
    /// Set on a heartbeat client, whose requests are batched with those of other groups.
    heartbeat_sender: Option<HeartbeatSender>,
    /// The estimate of how far the follower is behind, for flow control.
    lag: Lag,
    /// The last entry that the follower has acknowledged to this leader.
    acknowledged: Option<LogId>,
}

/// The pending response to an append.
pub(super) enum AppendCall {
    /// A request of its own.
    Sent(Call),
    /// Part of a batch of heartbeats.
    Batched(oneshot::Receiver<Result<AppendResponse, SendFailure>>),
    /// Never sent. The first poll takes the failure.
    Failed(Option<SendFailure>),
}

impl PeerReplica {
    pub(super) fn new(group: GroupNetwork, to: ReplicaId, store: StoreId) -> Self {
        Self {
            route: group.route(to),
            group,
            store,
            peer: None,
            heartbeat_sender: None,
            lag: Lag::default(),
            acknowledged: None,
        }
    }

    pub(super) fn for_heartbeats(self) -> Self {
        let heartbeat_sender = Some(HeartbeatSender::new(&self.group.shared, self.store));
        Self {
            heartbeat_sender,
            ..self
        }
    }

    /// Returns true if the follower is sent neither entries nor snapshots, because its disk is
    /// almost full.
    fn is_paused(&self) -> bool {
        self.group.paused.contains(self.route.to)
    }

    /// Sends an append, or queues it as a heartbeat. Also returns its encoded length, which is 0
    /// for a heartbeat.
    fn try_append(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> Result<(AppendCall, usize), SendFailure> {
        if let Some(heartbeat_sender) = &self.heartbeat_sender
            && let Some(heartbeat) = convert::heartbeat(self.route, &rpc)
        {
            // A leader that has lost its quorum suppresses its heartbeats at times, so that the
            // followers that still hear it can elect another.
            if self.group.heartbeat_gate.is_suppressed() {
                return Err(SendFailure::HeartbeatsSuppressed);
            }
            return Ok((AppendCall::Batched(heartbeat_sender.push(heartbeat?)?), 0));
        }

        if self.is_paused() {
            return Err(SendFailure::ReplicationPaused);
        }
        let mut append = convert::append(self.route, rpc)?;

        // The follower keeps the entries after this index. If it becomes the leader, it then has
        // those that lagging replicas still need.
        append.released = self.group.purge_watermark.released();
        let body = append.encode();
        let deadline = clock::now() + self.group.shared.timings.response_timeout;
        let len = body.len();
        self.group.shared.metrics.sent[MessageType::Append].increment(1);
        let call = self.peer()?.call(method::RAFT_APPEND, body, deadline);
        Ok((AppendCall::Sent(call), len))
    }

    /// Checks that the follower's store responds. Without this check, every retry to a store that
    /// is down would read a full append from the log, for every group.
    ///
    /// The request is an empty batch of heartbeats. It reaches no Raft group, so it cannot renew
    /// the lease of a leader whose heartbeats are suppressed.
    async fn probe(&mut self) -> Result<(), SendFailure> {
        if self.is_paused() {
            return Err(SendFailure::ReplicationPaused);
        }
        let body = proto::encode(&HeartbeatBatch {
            heartbeats: Vec::new(),
        });
        let deadline = clock::now() + self.group.shared.timings.response_timeout;
        self.peer()?
            .call(method::RAFT_HEARTBEATS, body, deadline)
            .await?;
        Ok(())
    }

    /// Waits until replication is not paused and the follower's store responds. The groups take
    /// turns, so a store that is down gets one probe per interval, however many ranges it has.
    async fn wait_until_reachable(&mut self) {
        while self.is_paused() {
            clock::sleep(snapshot::PROBE_INTERVAL).await;
        }
        let probes = &self.group.shared.snapshot_probes;
        let turn = probes.get_or_create(self.store, Mutex::default);
        let _turn = turn.lock().await;
        while self.probe().await.is_err() && !self.is_paused() {
            clock::sleep(snapshot::PROBE_INTERVAL).await;
        }
    }

    /// Returns the fast-lane connection to the store's current address.
    fn peer(&mut self) -> Result<&Peer, SendFailure> {
        let address = self.group.shared.address(self.store)?;
        let peer = match self.peer.take() {
            Some(peer) if peer.addr() == &*address => peer,
            _ => self.group.shared.client.peer(&address, Lane::Fast),
        };
        Ok(self.peer.insert(peer))
    }

    /// Sends a small request and waits for its response.
    async fn call<Q: Serialize, A: DeserializeOwned>(
        &mut self,
        (method, action): (u16, RPCTypes),
        kind: MessageType,
        request: Result<Q, convert::InvalidOutbound>,
        ttl: Duration,
    ) -> RpcResult<A> {
        let exchange = async {
            let body = proto::encode(&request?);
            self.group.shared.metrics.sent[kind].increment(1);
            let shared = &self.group.shared;
            let peer = shared
                .client
                .peer(&shared.address(self.store)?, Lane::Control);
            let response = peer.call(method, body, clock::now() + ttl).await?;
            decode_response(&response)
        };
        exchange.await.map_err(|failure: SendFailure| {
            failure.record(self.group.shared.metrics);
            failure.into_rpc_error(action, self.route, ttl)
        })
    }

    async fn request_vote(
        &mut self,
        rpc: &VoteRequest<TypeConfig>,
        pre_vote: bool,
        ttl: Duration,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let kind = if pre_vote {
            MessageType::PreVote
        } else {
            MessageType::Vote
        };
        let request = convert::vote_request(self.route, rpc, pre_vote);
        let method = (method::RAFT_VOTE, RPCTypes::Vote);
        let response: VoteReply = self.call(method, kind, request, ttl).await?;
        Ok(convert::from_vote_reply(&response))
    }
}

impl Transport for PeerReplica {
    type Call = AppendCall;

    fn append(&mut self, rpc: AppendEntriesRequest<TypeConfig>) -> (AppendCall, usize) {
        self.try_append(rpc)
            .unwrap_or_else(|failure| (AppendCall::Failed(Some(failure)), 0))
    }

    fn record_failure(&self, failure: SendFailure) -> RPCError<TypeConfig> {
        failure.record(self.group.shared.metrics);
        let timeout = self.group.shared.timings.response_timeout;
        failure.into_rpc_error(RPCTypes::AppendEntries, self.route, timeout)
    }

    fn record_ack(&self, elapsed: Duration) {
        self.group.shared.metrics.follower_ack.record(elapsed);
    }

    fn lag(&mut self) -> &mut Lag {
        &mut self.lag
    }

    fn acknowledged(&mut self) -> &mut Option<LogId> {
        &mut self.acknowledged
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
        let result =
            response.and_then(|response| Ok(convert::append_result(response, prev, last)?));
        result.map_err(|failure| self.record_failure(failure))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.heartbeat_sender.is_some() {
            return stream_append_sequential(self, input, option);
        }

        Box::pin(async move {
            // The lag is unknown after a failed append, so the store may be down.
            if self.lag == Lag::Unknown {
                self.probe()
                    .await
                    .map_err(|failure| self.record_failure(failure))?;
            }

            let GroupNetwork { shared, .. } = &self.group;
            let commit_delay = CommitDelay::new(
                self.group.can_delay_commit.clone(),
                shared.timings.election_min,
            );
            let window = shared
                .catch_up_windows
                .get_or_create(self.store, || Semaphore::new(WINDOW_BYTES));
            let catch_up = CatchUp::new(window, self.group.log.disk_reads.clone());
            let purge_watermark = self.group.purge_watermark.clone();
            Ok(Box::pin(Pipeline::new(
                self,
                input,
                commit_delay,
                catch_up,
                purge_watermark,
            )) as BoxStream<'s, _>)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        // Ignore openraft's timeout. The voter must sync its vote before it responds, which can
        // take longer on a slow disk, and a late vote still counts while the election runs.
        let ttl = self.group.shared.timings.response_timeout;
        let _in_flight = self.group.log.record_vote_request(self.route.to);
        self.request_vote(&rpc, false, ttl).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        // A store that is unfit to lead, for example because its disk is slow, lets the other
        // voters campaign first. This replica must still campaign in the end, because its log may
        // be the only one that can win.
        let shared = &self.group.shared;
        if shared.campaigns_last.load(Ordering::Relaxed) {
            clock::sleep(2 * shared.timings.election_max).await;
        }

        // The voter may still be syncing its vote in the last election. A new campaign would raise
        // the term, and each of its votes would then arrive one term too late.
        if self.group.log.election_may_be_running(self.route.to) {
            return Err(Unreachable::new(&SendFailure::ElectionRunning).into());
        }
        self.request_vote(&rpc, true, option.soft_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        // After each failure, openraft takes a new snapshot, which costs a commit of the data
        // engine. So if the follower is paused or unreachable, release this snapshot at once, but
        // return the error only when the follower can receive the next one.
        let mut cancel = std::pin::pin!(cancel);
        let probed = tokio::select! {
            biased;
            closed = &mut cancel => return Err(closed.into()),
            probed = self.probe() => probed,
        };
        if let Err(failure) = probed {
            drop(snapshot);
            failure.record(self.group.shared.metrics);
            return tokio::select! {
                biased;
                closed = cancel => Err(closed.into()),
                () = self.wait_until_reachable() => {
                    Err(SnapshotSendError::from(failure).into_streaming_error())
                }
            };
        }

        let sending = snapshot::send(&self.group.shared, self.route, self.store, vote, snapshot);
        let transfers = &self.group.shared.metrics.snapshots[Direction::Send];
        tokio::select! {
            biased;
            closed = cancel => {
                transfers[TransferResult::Cancelled].increment(1);
                Err(closed.into())
            }
            result = sending => result.map(SnapshotResponse::new).map_err(|failure| {
                transfers[TransferResult::Failed].increment(1);
                if failure.is_busy() {
                    tracing::debug!(route = ?self.route, store = %self.store, %failure, "snapshot \
                        deferred: too many concurrent transfers");
                } else {
                    tracing::warn!(route = ?self.route, store = %self.store, %failure, "failed to \
                        send snapshot");
                }
                failure.into_streaming_error()
            }),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let method = (method::RAFT_TRANSFER, RPCTypes::TransferLeader);
        let kind = MessageType::Transfer;
        let message = convert::transfer(self.route, &request);
        let response: TransferResponse =
            self.call(method, kind, message, option.soft_ttl()).await?;
        Ok(convert::from_transfer_response(&request, response))
    }
}

impl Future for AppendCall {
    type Output = Result<AppendResponse, SendFailure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(match &mut *self {
            Self::Sent(call) => decode_response(&ready!(call.poll_unpin(context))?),
            Self::Batched(response) => {
                ready!(response.poll_unpin(context)).unwrap_or(Err(SendFailure::Stopped))
            }
            Self::Failed(failure) => Err(failure.take().unwrap_or(SendFailure::Stopped)),
        })
    }
}
