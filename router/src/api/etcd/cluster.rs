//! The services that describe the cluster: members, status, alarms, health, reflection and
//! `holdfast.v1.Cluster`.
//!
//! etcd's members are the routers. The list comes from the latest heartbeat response, so it remains
//! available while the placement driver is down.

use std::time::Duration;

use futures::future::{BoxFuture, ready};
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use holdfast_common::env::clock;
use holdfast_common::proto::method;
use holdfast_common::proto::router::{ClusterSummary, StoreSummary};
use holdfast_common::security::acl::AccessAction;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use holdfast_grpc::etcdserverpb::alarm_request::AlarmAction;
use holdfast_grpc::{etcdserverpb as pb, holdfast_v1 as v1};
use http::uri::Authority;
use tonic::{Status, Streaming};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};

use super::call::RAFT_TERM;
use super::methods::{CallResult, METHODS, unsupported};
use super::{Call, status};
use crate::api::request::stores;
use crate::cluster::membership::{ETCD_VERSION, member_id};

/// Time that `Status` waits for the sequencer before it reports that there is no leader.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval at which a health watch checks the router's readiness.
const HEALTH_INTERVAL: Duration = Duration::from_millis(250);

/// Memory in bytes for the descriptors of one reflection stream.
const REFLECTION_BYTES: usize = 512 * 1024;

pub(super) async fn member_list(
    call: &Call,
    _: pb::MemberListRequest,
) -> CallResult<pb::MemberListResponse> {
    let membership = &call.service.membership;
    let summary = membership.summary();
    let dialed = call
        .authority
        .as_ref()
        .filter(|_| membership.has_wildcard_address());
    let members = summary.routers.iter().map(|address| {
        let reachable = client_address(address, &summary, dialed);
        pb::Member {
            id: member_id(address),
            name: address.clone(),
            // Routers have no peers, but clients expect the field.
            peer_ur_ls: vec![format!("{}://{address}", membership.scheme)],
            client_ur_ls: vec![format!("{}://{reachable}", membership.scheme)],
            is_learner: false,
        }
    });
    Ok(pb::MemberListResponse {
        header: call.header(Revision::ZERO),
        members: members.collect(),
    })
}

/// Returns the address at which a client reaches the router that is registered at `address`.
///
/// A router on a wildcard address is registered under the IP address that the placement driver
/// sees, which may be loopback or behind NAT. `dialed` is then the address that the client used.
fn client_address(address: &str, summary: &ClusterSummary, dialed: Option<&Authority>) -> String {
    // A client with several endpoints may send the first one as the authority on all its
    // connections, so ignore an authority that is a registered router's address.
    let dialed = dialed.filter(|dialed| {
        dialed.port().is_some()
            && !summary
                .routers
                .iter()
                .any(|router| router == dialed.as_str())
    });
    // This router is reachable at the dialed address, and another router with the same registered
    // host at the dialed host and its own port.
    match (
        dialed,
        address.rsplit_once(':'),
        summary.address.rsplit_once(':'),
    ) {
        (Some(dialed), ..) if address == summary.address => dialed.to_string(),
        (Some(dialed), Some((host, port)), Some((own_host, _))) if host == own_host => {
            format!("{}:{port}", dialed.host())
        }
        _ => address.to_owned(),
    }
}

pub(super) async fn status(call: &Call, _: pb::StatusRequest) -> CallResult<pb::StatusResponse> {
    let deadline = call.deadline().min(clock::now() + STATUS_TIMEOUT);
    let bounds = call.sender().revision_bounds(deadline).await.ok();
    let revision = bounds.map_or(Revision::ZERO, |bounds| bounds.current);
    let summary = call.service.membership.summary();
    // Routers have no leader, but tools expect all endpoints to name the same member.
    let leader = bounds.and(summary.routers.first());
    let leader = leader.filter(|_| !call.service.membership.is_probe_failing());
    let errors = [
        leader
            .is_none()
            .then(|| status::no_leader().message().to_owned()),
        summary.has_full_store.then(|| "alarm:NOSPACE".to_owned()),
    ];
    // Some clients divide by the size.
    let size = i64::try_from(summary.data_bytes.max(1)).unwrap_or(i64::MAX);
    Ok(pb::StatusResponse {
        header: call.header(revision),
        version: ETCD_VERSION.to_owned(),
        db_size: size,
        // Jobs that defragment etcd compare the two sizes.
        db_size_in_use: size,
        db_size_quota: size.saturating_add_unsigned(summary.available_bytes),
        storage_version: ETCD_VERSION.to_owned(),
        downgrade_info: Some(pb::DowngradeInfo::default()),
        leader: leader.map_or(0, |address| member_id(address)),
        raft_index: revision.0,
        raft_applied_index: revision.0,
        raft_term: RAFT_TERM,
        errors: errors.into_iter().flatten().collect(),
        is_learner: false,
    })
}

/// Does nothing, because stores reclaim disk space automatically.
pub(super) async fn defragment(
    call: &Call,
    _: pb::DefragmentRequest,
) -> CallResult<pb::DefragmentResponse> {
    call.authorize_admin()?;
    let header = call.header(Revision::ZERO);
    Ok(pb::DefragmentResponse { header })
}

pub(super) async fn alarm(call: &Call, request: pb::AlarmRequest) -> CallResult<pb::AlarmResponse> {
    let membership = &call.service.membership;
    let is_raised = match AlarmAction::try_from(request.action) {
        Ok(AlarmAction::Get) => {
            membership.summary().has_full_store && request.alarm() != pb::AlarmType::Corrupt
        }
        // The response lists the alarms that the call cleared. NOSPACE clears only by itself.
        Ok(AlarmAction::Deactivate) => call.authorize_admin().map(|()| false)?,
        _ => return Err(unsupported("alarms follow the state of the stores")),
    };
    let alarm = is_raised.then(|| pb::AlarmMember {
        member_id: membership.member_id(),
        alarm: pb::AlarmType::Nospace.into(),
    });
    Ok(pb::AlarmResponse {
        header: call.header(Revision::ZERO),
        alarms: alarm.into_iter().collect(),
    })
}
/// Changes nothing, because a store joins by itself. Returns the instructions for starting one.
pub(super) async fn join_cluster(
    _: &Call,
    request: v1::JoinClusterRequest,
) -> CallResult<v1::JoinClusterResponse> {
    let peer_address = request.peer_address;
    if peer_address.is_empty() {
        return Err(Status::invalid_argument("peer_address is missing"));
    }
    Ok(v1::JoinClusterResponse {
        peer_address,
        message: stores::JOIN_MESSAGE.to_owned(),
        command: stores::JOIN_COMMAND.to_owned(),
    })
}

pub(super) async fn leave_cluster(
    call: &Call,
    request: v1::LeaveClusterRequest,
) -> CallResult<v1::LeaveClusterResponse> {
    call.authorize_admin()?;
    let store = stores::decommission(call, request.node_id, call.authorization.as_ref());
    Ok(v1::LeaveClusterResponse {
        id: store.await?.0,
        state: "decommissioning".to_owned(),
    })
}

pub(super) async fn list_stores(
    call: &Call,
    _: v1::ListStoresRequest,
) -> CallResult<v1::ListStoresResponse> {
    // The admin API also requires read access to all keys for its store list.
    call.authorize_span(AccessAction::Read, Some(&Span::everything()))?;
    let placement = &call.service.membership.placement;
    let stores: Vec<StoreSummary> = placement
        .call(method::PLACEMENT_STORES, &(), call.deadline())
        .await
        .map_err(|error| Status::unavailable(error.to_string()))?;
    let stores = stores.into_iter().map(|store| v1::Store {
        id: store.id.0,
        name: store.name,
        rpc_address: store.rpc_address,
        state: store.state,
        replicas: store.replicas,
        leaders: store.leaders,
        used_bytes: store.capacity.used,
        available_bytes: store.capacity.available,
    });
    Ok(v1::ListStoresResponse {
        stores: stores.collect(),
    })
}

/// Returns the router's readiness. An empty `service` means all services.
fn health(call: &Call, service: &str) -> HealthCheckResponse {
    let mut services = METHODS.iter().map(|method| method.path.split('/').nth(1));
    let status = if !service.is_empty() && !services.any(|name| name == Some(service)) {
        ServingStatus::ServiceUnknown
    } else if call.service.membership.not_ready_reason().is_some() {
        ServingStatus::NotServing
    } else {
        ServingStatus::Serving
    };
    HealthCheckResponse {
        status: status.into(),
    }
}

pub(super) async fn check_health(
    call: &Call,
    request: HealthCheckRequest,
) -> CallResult<HealthCheckResponse> {
    let response = health(call, &request.service);
    match response.status() {
        ServingStatus::ServiceUnknown => Err(Status::not_found("unknown service")),
        _ => Ok(response),
    }
}

pub(super) async fn watch_health(
    call: Call,
    request: HealthCheckRequest,
) -> CallResult<BoxStream<'static, CallResult<HealthCheckResponse>>> {
    let state = (call, request.service, None);
    let changes = stream::unfold(state, |(call, service, sent)| async move {
        loop {
            let current = health(&call, &service);
            if sent != Some(current) {
                return Some((Ok(current), (call, service, Some(current))));
            }
            clock::sleep(HEALTH_INTERVAL).await;
        }
    });
    Ok(changes.boxed())
}
/// Serves reflection. tonic exposes its implementation only as an HTTP service, so this calls
/// it through an in-process client.
pub(super) fn reflect(
    call: Call,
    requests: Streaming<ServerReflectionRequest>,
) -> BoxFuture<'static, CallResult<Streaming<ServerReflectionResponse>>> {
    Box::pin(async move {
        call.keep_stream_memory(REFLECTION_BYTES)?;
        let server = tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(holdfast_grpc::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .build_v1()
            .map_err(|error| Status::internal(error.to_string()))?;
        let requests = requests.scan((), |(), request| ready(request.ok()));
        let mut client = ServerReflectionClient::new(server);
        Ok(client.server_reflection_info(requests).await?.into_inner())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_routers_are_listed_under_the_dialed_host() {
        let routers = ["127.0.0.1:7400", "127.0.0.1:7401", "10.0.0.2:7400"];
        let summary = ClusterSummary {
            address: routers[0].to_owned(),
            routers: routers.map(str::to_owned).into(),
            ..ClusterSummary::default()
        };
        for (dialed, expected) in [
            ("kv:2379", ["kv:2379", "kv:7401", routers[2]]),
            (routers[2], routers),
            ("etcd-endpoints", routers),
        ] {
            let dialed = Authority::from_static(dialed);
            let listed = routers.map(|address| client_address(address, &summary, Some(&dialed)));
            assert_eq!(listed, expected);
        }
    }
}
