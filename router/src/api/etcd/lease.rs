//! etcd's Lease service, on top of [`crate::data::lease`].

use std::time::Duration;

use futures::future::{FutureExt, join, try_join};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use holdfast_common::env::clock;
use holdfast_common::security::acl::AccessAction;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::MAX_LEASE_TTL_SECONDS;
use holdfast_grpc::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, ResponseHeader,
};
use tonic::{Code, Status, Streaming};

use super::call::Call;
use super::methods::CallResult;
use super::status;
use crate::cluster::dispatch::sender::RequestError;
use crate::data::lease;
use crate::metrics::RequestOp;

/// etcd raises a shorter TTL to this many seconds, given its default election timeout.
const MIN_TTL_SECONDS: i64 = 2;

/// Maximum number of keep-alives or permission checks in progress for one call.
const MAX_PIPELINED: usize = 128;

/// Maximum time that a keep-alive of an ended lease waits for the deletion of its keys. Responses
/// are ordered, so the wait delays the stream's other leases.
const MAX_DELETION_WAIT: Duration = Duration::from_secs(1);

/// Number of leases that a listing requests at once.
const LIST_PAGE_LEN: u32 = 10_000;

pub(super) async fn revoke(
    call: &Call,
    request: LeaseRevokeRequest,
) -> CallResult<LeaseRevokeResponse> {
    let id = lease_id(request.id);
    let header = match call.revoke_lease(id, call.deadline()).await? {
        Some(revision) => call.header(revision),
        // The revision of the deletes is unknown, so read the current one, which includes them. If
        // that fails, the lease is already revoked. The error must then be a timeout, which does
        // not claim that nothing was applied.
        None => header(call).await.map_err(|_| status::timed_out())?,
    };
    Ok(LeaseRevokeResponse { header })
}

pub(super) async fn keep_alive(
    call: Call,
    requests: Streaming<LeaseKeepAliveRequest>,
) -> CallResult<BoxStream<'static, CallResult<LeaseKeepAliveResponse>>> {
    let responses = requests.map(move |request| {
        let call = call.clone();
        async move { serve_keep_alive(&call, request?.id).await }
    });
    Ok(responses.buffered(MAX_PIPELINED).boxed())
}

pub(super) async fn time_to_live(
    call: &Call,
    request: LeaseTimeToLiveRequest,
) -> CallResult<LeaseTimeToLiveResponse> {
    let id = lease_id(request.id);
    let result = if request.keys {
        let _slot = call.scan_slot().await?;
        call.authorize_lease(AccessAction::Read, id, call.deadline())
            .await?;
        let reserve = |bytes| call.response_memory.cover(bytes).is_ok();
        call.leases(call.read_deadline()).keys(id, reserve).await
    } else {
        let lease = call.leases(call.deadline()).get(id).await;
        lease.map(|lease| (lease, Vec::new()))
    };
    let found = lease::found(result)?;

    // etcd reports a missing lease as a TTL of -1, not as an error.
    let mut response = LeaseTimeToLiveResponse {
        header: header(call).await?,
        id: request.id,
        ttl: -1,
        ..LeaseTimeToLiveResponse::default()
    };
    if let Some((lease, keys)) = found {
        // The lease may have gained keys since the first check.
        for key in &keys {
            call.authorize_leased_key(AccessAction::Read, key)?;
        }
        response.ttl = (lease.remaining_ms / 1_000).cast_signed();
        response.granted_ttl = lease.ttl_seconds.cast_signed();
        response.keys = keys.into_iter().map(Key::into_bytes).collect();
    }
    Ok(response)
}

pub(super) async fn leases(call: &Call, _: LeaseLeasesRequest) -> CallResult<LeaseLeasesResponse> {
    let _slot = call.scan_slot().await?;
    let mut leases = Vec::new();
    let mut cursor = Some(LeaseId::NONE);
    while let Some(after) = cursor {
        let (page, next) = call
            .leases(call.read_deadline())
            .list(after, LIST_PAGE_LEN)
            .await?;
        // As in etcd, one unreadable key denies the whole list.
        let check = |id| call.authorize_lease(AccessAction::Read, id, call.read_deadline());
        let ids = Vec::from_iter(page.iter().map(|lease| lease.id));
        stream::iter(ids)
            .map(check)
            .buffered(MAX_PIPELINED)
            .try_collect::<()>()
            .await?;

        // That check passes for any lease without keys. So also hide the leases that a restricted
        // user has not granted and has no key in.
        let page = call.readable_leases(page, call.read_deadline()).await?;
        let ids = page.iter().map(|lease| lease.id.0.cast_signed());
        leases.extend(ids.map(|id| LeaseStatus { id }));
        cursor = next;
    }
    let header = header(call).await?;
    Ok(LeaseLeasesResponse { header, leases })
}

/// Serves `LeaseGrant`.
pub(super) async fn grant(
    call: &Call,
    request: LeaseGrantRequest,
) -> CallResult<LeaseGrantResponse> {
    let id = lease_id(request.id);
    let ttl = request.ttl.max(MIN_TTL_SECONDS);
    let seconds = ttl.cast_unsigned();
    if seconds > MAX_LEASE_TTL_SECONDS {
        return Err(status::lease_ttl_too_large());
    }
    let grant = call.leases(call.deadline()).grant(id, seconds);
    let (header, lease) = join(header(call), grant).await;
    Ok(LeaseGrantResponse {
        id: lease?.id.0.cast_signed(),
        // The lease was granted, so the call must succeed even if the current revision could not be
        // read. Use the last one that the router knows.
        header: header.unwrap_or_else(|_| call.header(call.sender().known_revision())),
        ttl,
        error: String::new(),
    })
}

/// Serves one keep-alive, which the metrics count as a request of its own.
async fn serve_keep_alive(call: &Call, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
    let mut metrics_guard = call.service.metrics.track_request(clock::now());
    metrics_guard.op = RequestOp::Lease;
    let result = renew(call, id).await;
    let code = result.as_ref().map_or_else(Status::code, |_| Code::Ok);
    metrics_guard.finish(status::for_metrics(code));
    result
}

async fn renew(call: &Call, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
    call.authorize_renewal(lease_id(id), call.deadline())
        .await?;
    let renewal = call
        .leases(call.deadline())
        .keep_alive_with_max_wait(lease_id(id), MAX_DELETION_WAIT);
    let (header, lease) = try_join(header(call), renewal.map(lease::found)).await?;
    // etcd reports a lease that has ended as a TTL of 0, not as an error.
    let ttl = lease.map_or(0, |lease| lease.ttl_seconds.cast_signed());
    Ok(LeaseKeepAliveResponse { header, id, ttl })
}

async fn header(call: &Call) -> Result<Option<ResponseHeader>, RequestError> {
    let bounds = call.sender().revision_bounds(call.deadline()).await?;
    Ok(call.header(bounds.current))
}

fn lease_id(id: i64) -> LeaseId {
    LeaseId(id.cast_unsigned())
}
