//! The store's RPC service: decodes requests and dispatches them to replicas.
//!
//! `call` runs once per request, on the task that reads the connection. `flush` runs once per
//! socket read. Requests are batched between flushes, so writes to one range share a Raft entry and
//! reads of one range share a lease check.

mod reads;
mod writes;

use std::sync::Arc;

use dashmap::DashMap;
use futures::FutureExt;
use holdfast_common::env::clock;
use holdfast_common::proto::consistency_check::ConsistencyCheckRequest;
use holdfast_common::proto::hibernation::{PingRequest, SupportRequest};
use holdfast_common::proto::history::HistoryRequest;
use holdfast_common::proto::kv::{
    CountRequest, DuRequest, Error, GetRequest, IdempotencyQuery, IdempotentWriteRequest,
    KeysRequest, Origin, RangeProbe, ScanRequest, TargetRange, WriteRequest,
    WriteWithNoncesRequest,
};
use holdfast_common::proto::lease::LeaseNonces;
use holdfast_common::proto::recovery::{RecoveryStatusRequest, RecoveryStatusResponse};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{ConnId, ErrorCode, Reply, Request, Service};
use holdfast_common::types::du::DEFAULT_SEPARATOR;
use holdfast_common::types::ids::{IdHash, RangeId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use holdfast_raft::network::{Inbound, is_raft};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smallvec::SmallVec;

use self::reads::{PendingGet, serve_gets};
use crate::feed;
use crate::fsm::command::Write;
use crate::fsm::state_machine::RangeStateMachine;
use crate::host::Host;
use crate::metrics::{METRICS, Op, OpResult};
use crate::replica::Replica;
use crate::replica::read::{count, du, history, idempotency, key_list, scan};
use crate::sequencer::Sequencer;
use crate::worker::reclaim;

/// Maximum number of read slots preallocated per connection. A batch is usually about as large as
/// the previous one.
const MAX_PREALLOCATED_READS: usize = 64;

/// Requests collected from one socket read.
#[derive(Default)]
struct RequestBatch {
    reads: Vec<PendingGet>,
    /// Replicas with newly queued writes; usually few.
    proposers: SmallVec<[Arc<Replica>; 4]>,
}

/// RPC request handler of one store.
pub(crate) struct StoreService {
    host: Arc<Host>,
    sequencer: Arc<Sequencer>,
    raft: Inbound<RangeStateMachine>,
    batches: DashMap<ConnId, RequestBatch, IdHash>,
}

impl StoreService {
    /// Creates the service for the replicas of `host`. Raft messages are passed to `raft`.
    pub(crate) fn new(
        host: Arc<Host>,
        sequencer: Arc<Sequencer>,
        raft: Inbound<RangeStateMachine>,
    ) -> Self {
        Self {
            host,
            sequencer,
            raft,
            batches: DashMap::default(),
        }
    }

    /// Returns the replica that a read addresses, or rejects the read.
    fn find_reader(
        &self,
        op: Op,
        target: TargetRange,
        key: &[u8],
        reply: Reply,
    ) -> Option<(Arc<Replica>, Reply)> {
        if let Some(replica) = self.host.replica(target.range) {
            return Some((replica, reply));
        }
        let error = self.host.range_not_found(target, key);
        METRICS.ops[op][OpResult::from_error(&error)].increment(1);
        reply.send(proto::encode(&Err::<(), _>(error)));
        None
    }

    fn get(&self, request: &Request, reply: Reply) {
        if let Some((get, reply)) = decode::<GetRequest>(request, reply)
            && let Some((replica, reply)) =
                self.find_reader(Op::Get, get.target, get.key.as_ref(), reply)
        {
            let mut batch = self.batches.entry(request.conn).or_default();
            batch.reads.push((replica, get, reply));
        }
    }

    fn scan(&self, request: &Request, reply: Reply) {
        if let Some((scan, reply)) = decode::<ScanRequest>(request, reply)
            && let Some((replica, reply)) =
                self.find_reader(Op::Scan, scan.target, scan.span.start(), reply)
        {
            scan::start(replica, scan, reply);
        }
    }

    fn count(&self, request: &Request, reply: Reply) {
        if let Some((query, reply)) = decode::<CountRequest>(request, reply)
            && let Some((replica, reply)) =
                self.find_reader(Op::Scan, query.target, query.span.start(), reply)
        {
            let deadline = request.deadline.unwrap_or(request.arrived);
            count::start(replica, query, deadline, reply);
        }
    }

    /// Serves a request for the space used under each key prefix. `KV_DU` is the older method,
    /// which has no argument for the separator between the parts of a key.
    fn du(&self, request: &Request, reply: Reply) {
        let decoded = if request.method == method::KV_DU {
            let decoded = decode::<DuRequest>(request, reply);
            decoded.map(|(query, reply)| ((query, DEFAULT_SEPARATOR), reply))
        } else {
            decode::<(DuRequest, u8)>(request, reply)
        };
        if let Some(((query, separator), reply)) = decoded
            && let Some((replica, reply)) =
                self.find_reader(Op::Scan, query.target, query.span.start(), reply)
        {
            let deadline = request.deadline.unwrap_or(request.arrived);
            du::start(replica, query, separator, deadline, reply);
        }
    }

    fn keys(&self, request: &Request, reply: Reply) {
        if let Some((query, reply)) = decode::<KeysRequest>(request, reply)
            && let Some((replica, reply)) =
                self.find_reader(Op::Scan, query.target, query.span.start(), reply)
        {
            key_list::start(replica, query, reply);
        }
    }

    fn history(&self, request: &Request, reply: Reply) {
        if let Some((query, reply)) = decode::<HistoryRequest>(request, reply)
            && let Some((replica, reply)) =
                self.find_reader(Op::Scan, query.target, query.key.as_ref(), reply)
        {
            history::start(replica, query, reply);
        }
    }

    fn has_idempotency_key(&self, request: &Request, reply: Reply) {
        if let Some((query, reply)) = decode::<IdempotencyQuery>(request, reply)
            && let Some((replica, reply)) =
                self.find_reader(Op::Scan, query.target, query.key.as_ref(), reply)
        {
            idempotency::start(replica, query, reply);
        }
    }

    fn write(&self, request: &Request, reply: Reply) {
        if let Some((write, reply)) = decode::<WriteRequest>(request, reply) {
            let route = (write.target, write.origin);
            self.batch_write(request, route, write.into(), LeaseNonces::new(), reply);
        }
    }

    fn idempotent_write(&self, request: &Request, reply: Reply) {
        if let Some((idempotent, reply)) = decode::<IdempotentWriteRequest>(request, reply) {
            let route = (idempotent.write.target, idempotent.write.origin);
            self.batch_write(request, route, idempotent.into(), LeaseNonces::new(), reply);
        }
    }

    fn write_with_nonces(&self, request: &Request, reply: Reply) {
        let Some((decoded, reply)) = decode(request, reply) else {
            return;
        };
        let WriteWithNoncesRequest {
            write,
            idempotency_key,
            nonces,
        } = decoded;
        let route = (write.target, write.origin);
        let write = match idempotency_key {
            Some(idempotency_key) => Write::from(IdempotentWriteRequest {
                write,
                idempotency_key,
            }),
            None => Write::from(write),
        };
        self.batch_write(request, route, write, nonces, reply);
    }

    /// Queues a write on its replica, and remembers the replica so that `flush` proposes it.
    fn batch_write(
        &self,
        request: &Request,
        route: (TargetRange, Origin),
        write: Write,
        nonces: LeaseNonces,
        reply: Reply,
    ) {
        let queued = writes::enqueue(&self.host, request, route, write, nonces, None, reply);
        let Some(replica) = queued else {
            return;
        };
        let mut batch = self.batches.entry(request.conn).or_default();
        if !batch
            .proposers
            .iter()
            .any(|proposer| Arc::ptr_eq(proposer, &replica))
        {
            batch.proposers.push(replica);
        }
    }

    /// Serves a request to the sequencer.
    fn sequence(&self, request: &Request, reply: Reply) {
        let Some((call, reply)) = decode::<proto::sequencer::Request>(request, reply) else {
            return;
        };
        // Sequencer requests share one type, but routers may send only some of them. The RPC server
        // authorizes only the method number, so the body must match it. Otherwise a router could
        // allocate revisions.
        if call.method() != request.method {
            return reply.fail(ErrorCode::BadRequest, "wrong method for this request");
        }
        self.sequencer.serve(call, reply);
    }

    /// Runs `handler` on a decoded request in a new task and responds with its result. The task
    /// continues even if the caller goes away.
    fn spawn<T, F>(&self, decoded: Option<(T, Reply)>, handler: impl FnOnce(Arc<Host>, T) -> F)
    where
        F: Future<Output: Serialize> + Send + 'static,
    {
        if let Some((message, reply)) = decoded {
            let response = handler(self.host.clone(), message);
            tokio::spawn(response.map(|response| reply.send(proto::encode(&response))));
        }
    }

    /// Decodes a request that names its recipient, and refuses it if that is another store.
    fn decode_addressed<T: DeserializeOwned>(
        &self,
        request: &Request,
        reply: Reply,
    ) -> Option<(T, Reply)> {
        let ((recipient, message), reply) = decode::<(StoreId, T)>(request, reply)?;
        if recipient != self.host.ctx.store {
            let reason = "another store listens at this address; check the advertised addresses";
            reply.fail(ErrorCode::Unavailable, reason);
            return None;
        }
        Some((message, reply))
    }

    /// Reports the state of this store's replicas for an unsafe recovery.
    fn survey(&self, request: &Request, reply: Reply) {
        let Some((RecoveryStatusRequest { ranges }, reply)) = self.decode_addressed(request, reply)
        else {
            return;
        };
        let host = self.host.clone();
        tokio::spawn(async move {
            match host.survey(&ranges).await {
                Ok(replicas) => reply.send(proto::encode(&RecoveryStatusResponse {
                    replicas,
                    last_revision: host.last_revision(),
                })),
                Err(error) => reply.fail(ErrorCode::Unavailable, &error.to_string()),
            }
        });
    }

    fn ping(&self, request: &Request, reply: Reply) {
        if let Some((PingRequest {}, reply)) = decode(request, reply) {
            match self.host.handle_ping(&request.peer) {
                Some(pong) => reply.send(proto::encode(&pong)),
                None => reply.fail(
                    ErrorCode::Unavailable,
                    "this store cannot reach the caller, or its Raft log is stalled",
                ),
            }
        }
    }

    /// Renews this store's *support* for the caller: its promise not to vote against the caller's
    /// hibernated leaders, which lets them keep their leases (`docs/internals/hibernation.md`).
    fn support(&self, request: &Request, reply: Reply) {
        if let Some((query, reply)) = decode::<SupportRequest>(request, reply) {
            match self.host.handle_support(&query, clock::now()) {
                Some(response) => reply.send(proto::encode(&response)),
                None => reply.fail(ErrorCode::Unavailable, "unknown store"),
            }
        }
    }

    /// Decodes a request and passes it to `handler`, which responds.
    fn delegate<T: DeserializeOwned>(
        &self,
        request: &Request,
        reply: Reply,
        handler: fn(Arc<Host>, T, Reply),
    ) {
        if let Some((message, reply)) = decode(request, reply) {
            handler(self.host.clone(), message, reply);
        }
    }

    /// Dispatches infrequent methods. Many of them spawn tasks, whose futures are built on the
    /// stack. If this were inlined, it would add 50 KiB to the stack frame of every read, write and
    /// append.
    #[inline(never)]
    fn call_rare(&self, request: &Request, reply: Reply) {
        match request.method {
            method::KV_FEED => self.delegate(request, reply, feed::read),
            method::KV_SUBSCRIBE => self.delegate(request, reply, feed::subscribe),
            method::KV_SUBSCRIPTION_UPDATE => respond(request, reply, |update| {
                self.host.ctx.subscriptions.lock().update(&update)
            }),
            method::KV_FEED_POLL => self.delegate(request, reply, feed::poll),
            method::KV_SCAN | method::KV_SCAN_LATEST => self.scan(request, reply),
            method::KV_COUNT => self.count(request, reply),
            method::KV_DU | method::KV_DU_WITH_SEPARATOR => self.du(request, reply),
            method::KV_KEYS => self.keys(request, reply),
            method::KV_DELETE_SPAN => {
                if let Some((delete, reply)) = decode(request, reply) {
                    let host = self.host.clone();
                    tokio::spawn(writes::delete_span(host, request.clone(), delete, reply));
                }
            }
            method::KV_LOCAL_REVISION => respond(
                request,
                reply,
                |(target, span): (TargetRange, Span)| match self.host.replica(target.range) {
                    Some(replica) => replica.local_revision(target, &span),
                    None => Err(self.host.range_not_found(target, span.start())),
                },
            ),
            method::KV_HISTORY => self.history(request, reply),
            method::KV_HAS_IDEMPOTENCY_KEY => self.has_idempotency_key(request, reply),
            method::KV_PROBE => self.spawn(decode(request, reply), probe_range),
            method::LEASE => {
                if let Some((request, reply)) = decode(request, reply) {
                    self.sequencer.serve_lease(request, reply);
                }
            }
            method::STORE_STEP => self.spawn(
                self.decode_addressed(request, reply),
                |host, step| async move { host.execute_step(step).await },
            ),
            method::STORE_COMMIT_MERGE => self
                .spawn(decode(request, reply), |host, merge| async move {
                    host.commit_merge(merge).await
                }),
            method::STORE_RECOVERY_STATUS => self.survey(request, reply),
            method::STORE_HIBERNATE => self.spawn(
                self.decode_addressed(request, reply),
                |host, query| async move { host.handle_hibernate(&query) },
            ),
            method::STORE_WAKE => respond(request, reply, |wake| self.host.handle_wake(wake)),
            method::STORE_READ_INDEX => self.spawn(decode(request, reply), read_index),
            method::STORE_RESOLVE => self.spawn(decode(request, reply), resolve),
            method::STORE_PING => self.ping(request, reply),
            method::STORE_SUPPORT => self.support(request, reply),
            method::STORE_CONSISTENCY_CHECK => self.spawn(
                decode(request, reply),
                |host, check: ConsistencyCheckRequest| async move {
                    host.check_consistency(check.range).await
                },
            ),
            method::STORE_COMPACT => {
                self.spawn(self.decode_addressed(request, reply), reclaim::serve)
            }
            method::STORE_CHECKSUM => {
                respond(request, reply, |query| self.host.checksum_status(&query))
            }
            method::STORE_CHECK_REPORT => respond(request, reply, |report| {
                self.host.record_check_report(&report)
            }),

            // A router checks that it can reach this store. The response lists the locks that keep
            // keys from expiring, so that the router resolves them.
            method::STORE_PROBE => {
                if let Some(((), reply)) = self.decode_addressed(request, reply) {
                    let locks = std::mem::take(&mut *self.host.ctx.locks_blocking_expiry.lock());
                    reply.send(proto::encode(&locks));
                }
            }
            method::STORE_STATUS => respond(request, reply, |status| {
                let sender = StoreId(request.peer.node_id);
                self.host.ctx.statuses.record(sender, status, clock::now())
            }),
            _ => reply.fail(ErrorCode::UnknownMethod, "unknown store method"),
        }
    }
}

async fn probe_range(host: Arc<Host>, probe: RangeProbe) -> Result<(), Error> {
    match host.replica(probe.target.range) {
        Some(replica) => replica.probe(&probe).await,
        None => Err(host.range_not_found(probe.target, probe.span.start())),
    }
}

/// Returns the log index that a follower at `applied` must reach to be up to date, or `None` unless
/// this store's replica can confirm its leadership.
async fn read_index(host: Arc<Host>, (range, applied): (RangeId, u64)) -> Option<u64> {
    host.replica(range)?.read_index_for_follower(applied).await
}

/// Like `read_index`, but for a follower that needs the range's changes up to `revision`.
async fn resolve(
    host: Arc<Host>,
    (target, revision, applied): (TargetRange, Revision, u64),
) -> Option<u64> {
    let replica = host.replica(target.range)?;
    replica
        .resolve_for_follower(target, revision, applied)
        .await
}

/// Decodes a request and responds with the result of `handler`.
fn respond<T: DeserializeOwned, R: Serialize>(
    request: &Request,
    reply: Reply,
    handler: impl FnOnce(T) -> R,
) {
    if let Some((message, reply)) = decode(request, reply) {
        reply.send(proto::encode(&handler(message)));
    }
}

impl Service for StoreService {
    fn call(&self, request: Request, reply: Reply) {
        match request.method {
            method::KV_GET | method::KV_GET_LATEST => self.get(&request, reply),
            method::KV_WRITE => self.write(&request, reply),
            method::KV_WRITE_IDEMPOTENT => self.idempotent_write(&request, reply),
            method::KV_WRITE_WITH_NONCES => self.write_with_nonces(&request, reply),
            method::SEQUENCER | method::SEQUENCER_ADVANCE => self.sequence(&request, reply),
            raft if is_raft(raft) => self.raft.handle(request, reply),
            _ => self.call_rare(&request, reply),
        }
    }

    fn flush(&self, conn: ConnId) {
        let Some(mut batch) = self.batches.get_mut(&conn) else {
            return;
        };
        let RequestBatch { reads, proposers } = std::mem::take(&mut *batch);
        batch.reads.reserve(reads.len().min(MAX_PREALLOCATED_READS));
        drop(batch);
        for replica in proposers {
            replica.propose();
        }
        if !reads.is_empty() {
            serve_gets(reads);
        }
    }

    fn closed(&self, conn: ConnId) {
        self.batches.remove(&conn);
    }
}

/// Decodes a request body. On failure, responds with `BadRequest` and returns `None`.
fn decode<T: DeserializeOwned>(request: &Request, reply: Reply) -> Option<(T, Reply)> {
    match proto::decode(&request.body) {
        Ok(message) => Some((message, reply)),
        Err(error) => {
            reply.fail(ErrorCode::BadRequest, &error.to_string());
            None
        }
    }
}
