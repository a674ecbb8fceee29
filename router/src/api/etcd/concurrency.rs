//! etcd's Lock and Election services.
//!
//! They use the same keys as the Go client's `concurrency` package. Each contender puts
//! `NAME/LEASE`, with the lease ID in hexadecimal, and the key that was created first is the owner.
//! A waiter watches only the key before its own, so a release wakes one waiter.

use std::future::ready;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use holdfast_common::budget::Reservation;
use holdfast_common::env::clock;
use holdfast_common::proto::feed::Projection;
use holdfast_common::proto::history::{Change, ChangeKind};
use holdfast_common::security::acl::AccessAction;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use holdfast_grpc::etcdserverpb::compare::{CompareTarget, TargetUnion};
use holdfast_grpc::etcdserverpb::range_request::{SortOrder, SortTarget};
use holdfast_grpc::etcdserverpb::request_op::Request as Op;
use holdfast_grpc::etcdserverpb::response_op::Response as OpResponse;
use holdfast_grpc::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp,
    ResponseHeader, TxnRequest,
};
use holdfast_grpc::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use holdfast_grpc::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tokio::runtime::Handle;
use tonic::Status;

use super::call::Call;
use super::methods::CallResult;
use super::{kv, lease, status};
use crate::cluster::dispatch::origin;
use crate::data::watch::{self, WatchEvent};
use crate::problem::ProblemCode;

/// TTL in seconds of the lease that the router grants if a request has none. The router does not
/// renew it.
const DEFAULT_TTL_SECONDS: i64 = 60;

/// Attempts to delete an abandoned key, and the pause between them. If all fail, the key stays
/// until its lease ends.
const CLEANUP_ATTEMPTS: usize = 20;
const CLEANUP_RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) async fn lock(call: &Call, request: LockRequest) -> CallResult<LockResponse> {
    let LockRequest { name, lease } = request;
    let (header, LeaderKey { key, .. }) = acquire(call, name, lease, Bytes::new()).await?;
    Ok(LockResponse { header, key })
}

pub(super) async fn unlock(call: &Call, request: UnlockRequest) -> CallResult<UnlockResponse> {
    let header = kv::delete_range(call, delete(&request.key)).await?.header;
    Ok(UnlockResponse { header })
}

pub(super) async fn campaign(
    call: &Call,
    request: CampaignRequest,
) -> CallResult<CampaignResponse> {
    let (header, key) = acquire(call, request.name, request.lease, request.value).await?;
    let leader = Some(key);
    Ok(CampaignResponse { header, leader })
}

pub(super) async fn proclaim(
    call: &Call,
    request: ProclaimRequest,
) -> CallResult<ProclaimResponse> {
    let leader = request.leader.ok_or_else(missing_leader)?;
    let op = Op::RequestPut(put(&leader.key, request.value, leader.lease));
    let response = kv::txn(call, if_leader(leader, op)).await?;
    let header = response.header;
    if response.succeeded {
        Ok(ProclaimResponse { header })
    } else {
        Err(Status::unknown("election: not leader"))
    }
}

pub(super) async fn leader(call: &Call, request: LeaderRequest) -> CallResult<LeaderResponse> {
    let response = read_leader(call, &contenders(&request.name)).await?;
    match response.kv {
        Some(_) => Ok(response),
        None => Err(Status::unknown("election: no leader")),
    }
}

pub(super) async fn observe(
    call: Call,
    request: LeaderRequest,
) -> CallResult<BoxStream<'static, CallResult<LeaderResponse>>> {
    let span = contenders(&request.name);
    call.authorize_span(AccessAction::Read, Some(&span))?;
    let observer = Observer {
        _permit: call.reserve_watch(&span)?,
        call,
        span,
        leader: None,
        changes: stream::empty().boxed(),
    };
    let responses = stream::try_unfold(observer, |mut observer| async move {
        Ok(Some((observer.next().await?, observer)))
    });
    Ok(responses.boxed())
}

pub(super) async fn resign(call: &Call, request: ResignRequest) -> CallResult<ResignResponse> {
    let leader = request.leader.ok_or_else(missing_leader)?;
    let op = Op::RequestDeleteRange(delete(&leader.key));
    let header = kv::txn(call, if_leader(leader, op)).await?.header;
    Ok(ResignResponse { header })
}

/// Puts a contender's key and waits until it is the oldest.
async fn acquire(
    call: &Call,
    name: Bytes,
    mut lease: i64,
    value: Bytes,
) -> Result<(Option<ResponseHeader>, LeaderKey), Status> {
    let span = contenders(&name);
    call.authorize_span(AccessAction::Read, Some(&span))?;
    let _permit = call.reserve_watch(&span)?;

    if lease == 0 {
        let ttl = DEFAULT_TTL_SECONDS;
        lease = lease::grant(call, LeaseGrantRequest { ttl, id: 0 })
            .await?
            .id;
    }
    let sign = if lease < 0 { "-" } else { "" };
    let suffix = format!("{sign}{:x}", lease.unsigned_abs());
    let key = Bytes::from([&span.start()[..], suffix.as_bytes()].concat());

    // Spawned, so that the key is also deleted if the client disconnects during the put.
    let tasks = &call.sender().manager.detached_tasks;
    let joining = tasks.spawn(origin::scope(
        origin::current(),
        Contender::join(call.clone(), put(&key, value.clone(), lease)),
    ));
    let mut contender = joining.await.map_err(|_| status::stopped())??;
    let rev = contender.create_revision;

    // Wait until no older key remains. A predecessor may give up without ever having held the lock,
    // so look again after each deletion.
    let queue = loop {
        let request = RangeRequest {
            max_create_revision: rev,
            keys_only: true,
            limit: 0,
            ..first_by_creation(&span)
        };
        let queue = kv::range(call, request).await?;
        let ahead = queue.kvs.iter().rfind(|it| it.create_revision < rev);
        let Some(span) = ahead.and_then(|it| kv::span(&it.key, &Bytes::new())) else {
            break queue;
        };
        drop(queue.kvs);
        contender.deletes_on_drop = true;
        call.mark_waiting();
        changes_after(call, span, queue.header)
            .try_any(|it| ready(!matches!(it.kind, ChangeKind::Put(_))))
            .await?;
    };

    // During the wait, the credential may have been revoked, or the lease may have ended and
    // deleted this contender's key.
    call.check_credential()?;
    let leader = LeaderKey {
        name,
        key,
        rev,
        lease,
    };
    let is_held = match queue.kvs.iter().find(|it| it.key == leader.key) {
        Some(own) if own.mod_revision == contender.mod_revision => true,
        // Another call with the same lease has overwritten the key, and would delete it if it were
        // canceled. Writing the key again makes that conditional delete fail.
        Some(_) => {
            let op = Op::RequestPut(put(&leader.key, value, lease));
            kv::txn(call, if_leader(leader.clone(), op))
                .await?
                .succeeded
        }
        None => false,
    };

    contender.deletes_on_drop = false;
    if is_held {
        Ok((queue.header, leader))
    } else {
        Err(Status::unknown("mutex: session is expired"))
    }
}

/// The key of a waiting `Lock` or `Campaign` call. If the call is canceled, dropping this value
/// deletes the key.
struct Contender {
    call: Call,
    key: Bytes,
    create_revision: i64,
    /// The revision of this call's put. A retry with the same lease keeps the key's place but
    /// changes this revision, so that a late cleanup cannot release the lock that the retry got.
    mod_revision: i64,
    /// The key may exist from an earlier call with the same lease, through which the client holds
    /// the lock. Canceling this call must not release that lock. So this is true only if this call
    /// created the key or has seen an older contender, and only until its wait has ended.
    deletes_on_drop: bool,
}

impl Contender {
    async fn join(call: Call, mut request: PutRequest) -> Result<Self, Status> {
        // If the key exists, its `create_revision` is its place in the queue, so the put must
        // return the previous record. That costs a read, which the comparison avoids for a new key.
        let key = request.key.clone();
        let absent = TargetUnion::CreateRevision(0);
        let create = Op::RequestPut(request.clone());
        let mut txn = if_equal(key.clone(), CompareTarget::Create, absent, create);
        request.prev_kv = true;
        txn.failure.push(RequestOp {
            request: Some(Op::RequestPut(request)),
        });

        let mut response = kv::txn(&call, txn).await?;
        let mod_revision = response.header.unwrap_or_default().revision;
        let previous = match response.responses.pop().and_then(|op| op.response) {
            Some(OpResponse::ResponsePut(put)) => put.prev_kv,
            _ => None,
        };
        Ok(Self {
            call,
            key,
            deletes_on_drop: previous.is_none(),
            create_revision: previous.map_or(mod_revision, |it| it.create_revision),
            mod_revision,
        })
    }
}

impl Drop for Contender {
    fn drop(&mut self) {
        let (true, Ok(runtime)) = (self.deletes_on_drop, Handle::try_current()) else {
            return;
        };
        let call = self.call.clone();
        let op = Op::RequestDeleteRange(delete(&self.key));
        let revision = TargetUnion::ModRevision(self.mod_revision);
        let request = if_equal(self.key.clone(), CompareTarget::Mod, revision, op);
        let cleanup = async move {
            for _ in 0..CLEANUP_ATTEMPTS {
                if kv::txn(&call, request.clone()).await.is_ok() {
                    break;
                }
                clock::sleep(clock::jittered(CLEANUP_RETRY_DELAY)).await;
            }
        };
        let tasks = &self.call.sender().manager.detached_tasks;
        tasks.spawn_on(cleanup, &runtime);
    }
}

/// Follows the leaders of an election and their values.
struct Observer {
    call: Call,
    span: Span,
    /// The key of the current leader. While there is none, the next key that is put becomes it.
    leader: Option<Bytes>,
    changes: BoxStream<'static, Result<Change, Status>>,
    _permit: Reservation,
}

impl Observer {
    /// Waits for a new leader or a new value of the current one. The first call returns the current
    /// leader, if there is one.
    async fn next(&mut self) -> Result<LeaderResponse, Status> {
        loop {
            while let Some(change) = self.changes.try_next().await? {
                let key = change.key.as_bytes();
                if *self.leader.get_or_insert_with(|| key.clone()) != *key {
                    continue;
                }
                let ChangeKind::Put(record) = change.kind else {
                    break;
                };
                return Ok(LeaderResponse {
                    header: self.call.header(change.revision),
                    kv: Some(kv::key_value(change.key, record)),
                });
            }
            // This is the first call, the leader's key was deleted, or the changes were compacted.
            // Read the leader, and watch from that revision on.
            let response = read_leader(&self.call, &self.span).await?;
            self.changes = changes_after(&self.call, self.span.clone(), response.header);
            self.leader = response.kv.as_ref().map(|it| it.key.clone());
            if self.leader.is_some() {
                return Ok(response);
            }
        }
    }
}

/// Streams the changes to `span` after the revision in the header `read`. The stream ends without
/// an error if they are compacted.
fn changes_after(
    call: &Call,
    span: Span,
    read: Option<ResponseHeader>,
) -> BoxStream<'static, Result<Change, Status>> {
    let call = call.clone();
    let projection = Projection::default();
    let from = Some(Revision(read.unwrap_or_default().revision.cast_unsigned()).next());
    let filter = match call.reads().watch(span, projection) {
        Ok(filter) => filter,
        Err(denied) => return stream::iter([Err(denied.into())]).boxed(),
    };
    let start = async move {
        watch::start(
            &call.service.feeds,
            filter,
            from,
            call.watch_memory(),
            call.deadline(),
        )
        .await
    };
    let changes = stream::once(start).try_flatten().filter_map(|event| async {
        let change = match event {
            Ok(WatchEvent::Change { event, .. }) => event.load().await,
            Ok(WatchEvent::Progress(_)) => return None,
            Err(error) => Err(error),
        };
        Some(change)
    });
    changes
        .take_while(|it| ready(!matches!(it, Err(error) if error.code == ProblemCode::Compacted)))
        .err_into()
        .boxed()
}

async fn read_leader(call: &Call, span: &Span) -> Result<LeaderResponse, Status> {
    let mut response = kv::range(call, first_by_creation(span)).await?;
    Ok(LeaderResponse {
        header: response.header,
        kv: response.kvs.pop(),
    })
}

fn contenders(name: &[u8]) -> Span {
    Span::prefix([name, b"/"].concat())
}

fn first_by_creation(span: &Span) -> RangeRequest {
    RangeRequest {
        key: span.start().clone(),
        range_end: span.end().clone(),
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    }
}

fn put(key: &Bytes, value: Bytes, lease: i64) -> PutRequest {
    PutRequest {
        key: key.clone(),
        value,
        lease,
        ..PutRequest::default()
    }
}

fn delete(key: &Bytes) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key.clone(),
        ..DeleteRangeRequest::default()
    }
}

fn if_leader(leader: LeaderKey, op: Op) -> TxnRequest {
    let revision = TargetUnion::CreateRevision(leader.rev);
    if_equal(leader.key, CompareTarget::Create, revision, op)
}

fn if_equal(key: Bytes, target: CompareTarget, operand: TargetUnion, op: Op) -> TxnRequest {
    TxnRequest {
        compare: vec![Compare {
            key,
            target: target.into(),
            target_union: Some(operand),
            ..Compare::default()
        }],
        success: vec![RequestOp { request: Some(op) }],
        failure: Vec::new(),
    }
}

fn missing_leader() -> Status {
    Status::unknown(r#""leader" field must be provided"#)
}
