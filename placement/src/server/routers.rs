//! Handles the requests of routers: heartbeats, deregistration, cluster health, changes to users
//! and roles, and `/leave`, the route of the compatibility API that decommissions a store.

use std::net::SocketAddr;
use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::proto::access::{AccessError, ChangeAccessRequest};
use holdfast_common::proto::placement::Error;
use holdfast_common::proto::router::{
    ClusterSummary, HealthResponse, LeaveRequest, LeaveResponse, RouterHeartbeat, StoreSummary,
};
use holdfast_common::rpc::PeerInfo;
use holdfast_common::security::acl::{AccessAction, AccessTable, AccessTarget, decision_name};
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::revision::Revision;

use crate::api::auth::audit_object::describe_target;
use crate::cluster::routers::RouterState;
use crate::cluster::view::ClusterView;
use crate::coordinator::access;
use crate::coordinator::member::Member;
use crate::fsm::command::{Command, MAX_ROUTERS, PlacementResult, check_text};
use crate::fsm::state::{BackupStatus, RouterRecord, StoreIntent};
use crate::schedule::precheck::plan_evacuation;

/// Records a heartbeat that arrived from `sender`, and registers the router if it is new.
pub(super) async fn heartbeat(
    member: Arc<Member>,
    mut heartbeat: RouterHeartbeat,
    sender: Arc<PeerInfo>,
) -> Result<ClusterSummary, Error> {
    let leader = member.leader_state()?;
    check_text("address", &heartbeat.address)?;
    check_text("release", &heartbeat.versions.release)?;
    if let Some(reason) = &heartbeat.not_ready {
        check_text("not_ready", reason)?;
    }

    let address = qualify(&heartbeat.address, sender.addr);
    let router = RouterRecord {
        name: sender.name.clone(),
        incarnation: heartbeat.incarnation,
    };
    let is_registered = {
        let state = member.state();
        heartbeat
            .unreachable_stores
            .retain(|store| state.stores.contains_key(store));
        state.routers.get(&address) == Some(&router)
    };

    // Only the registration is replicated, so an ordinary heartbeat needs no Raft command.
    if !is_registered {
        let command = Command::RegisterRouter {
            address: address.clone(),
            router,
        };
        if member.group.propose(&command).await? != PlacementResult::Applied(true) {
            return Err(Error::Invalid(format!(
                "{MAX_ROUTERS} routers are registered: run `holdfast router remove` for those that \
                 are down"
            )));
        }
        tracing::info!(address, "router registered");
    }

    let slow_requests = std::mem::take(&mut heartbeat.slow_requests);
    leader.slow_requests.lock().record(&address, slow_requests);
    leader
        .reports
        .lock()
        .record_router(address.clone(), heartbeat, member.now());
    Ok(member.with_view(&leader, |view| {
        summarize(address, leader.data_size.lock().get(view), view)
    }))
}

/// Returns the response to the heartbeat of the router at `address`. Free disk space is divided by
/// the replication factor, so that it is comparable to `data_bytes`, which counts each range once.
fn summarize(address: String, data_bytes: u64, view: &ClusterView<'_>) -> ClusterSummary {
    let routers = view
        .routers()
        .filter(|(_, state)| *state != RouterState::Down);
    let stores = || view.state.live_stores().map(|store| store.id);
    let reports = stores().filter_map(|store| view.reports.store(store));
    let available = reports.map(|report| report.capacity.available);
    let replicas = view.state.target_voters(None).max(1) as u64;
    ClusterSummary {
        address,
        routers: routers.map(|(address, _)| address.to_owned()).collect(),
        data_bytes,
        available_bytes: available.fold(0, u64::saturating_add) / replicas,
        has_full_store: stores().any(|store| view.is_full(store)),
        version: view.state.version,
    }
}

/// Lists the stores.
pub(super) fn stores(member: &Member) -> Result<Vec<StoreSummary>, Error> {
    Ok(member.with_view(&*member.leader_state()?, |view| {
        let stores = view.state.stores.values().map(|store| {
            let report = view.reports.store(store.id);
            let replicas = report.iter().flat_map(|report| report.replicas.values());
            let replicas =
                replicas.filter(|replica| !view.state.map.is_system(replica.descriptor.id));
            StoreSummary {
                id: store.id,
                name: store.name.clone(),
                rpc_address: store.rpc_address.clone(),
                state: view.store_state(store).name().to_owned(),
                replicas: replicas.count() as u64,
                leaders: view.range_totals().leaders_on(store.id) as u64,
                capacity: report.map(|report| report.capacity).unwrap_or_default(),
            }
        });
        stores.collect()
    }))
}

/// Returns the address under which to register a router. A wildcard or loopback `address` can be
/// the same on several machines, so its IP address is replaced with that of the connection's
/// `source`. A loopback address is kept if the router is on this machine.
pub(super) fn qualify(address: &str, source: Option<SocketAddr>) -> String {
    let source = source.map(|source| source.ip().to_canonical());
    match (address.parse::<SocketAddr>(), source) {
        (Ok(listen), Some(source))
            if listen.ip().is_unspecified()
                || (listen.ip().is_loopback() && !source.is_loopback()) =>
        {
            SocketAddr::new(source, listen.port()).to_string()
        }
        _ => address.to_owned(),
    }
}

/// Removes a router that is shutting down.
pub(super) async fn deregister(member: Arc<Member>, incarnation: u64) -> Result<(), Error> {
    member.leader_state()?;
    let command = Command::RemoveRouter { incarnation };
    member.group.propose(&command).await.map(drop)
}

/// Records a completed etcd `Snapshot` call as the latest backup, unless that would hide a newer
/// backup or end the monitoring of a continuous one.
pub(super) async fn report_backup(
    member: Arc<Member>,
    (revision, time_ms): (Revision, u64),
) -> Result<(), Error> {
    member.leader_state()?;
    let last = member.state().backup;
    if last.is_some_and(|last| last.is_continuous || last.time_ms > time_ms) {
        return Ok(());
    }
    let command = Command::ReportBackup(BackupStatus {
        revision: revision.0,
        time_ms: time_ms.min(clock::wall_ms()),
        is_continuous: false,
    });
    member.group.propose(&command).await.map(drop)
}

/// Returns the health of the cluster.
pub(super) fn health(member: &Member) -> Result<HealthResponse, Error> {
    let health = member.health(&*member.leader_state()?);
    Ok(HealthResponse {
        health: health.status().name().to_owned(),
        reasons: health.reasons(),
    })
}

/// Changes the access rules if the router's client is an admin. Returns their version afterwards.
pub(super) async fn change_access(
    member: Arc<Member>,
    request: ChangeAccessRequest,
    require_auth: bool,
) -> Result<Result<u64, AccessError>, Error> {
    // The router has authorized the client, but its rules may be old. So check again with the
    // current ones. That takes a read barrier and, if this is the only voter, confirmation from the
    // stores that its disk was not rolled back to older rules.
    member.wait_for_rollback_check().await;
    member.leader_state()?;
    member.check_not_rolled_back()?;
    member.group.read_barrier().await?;

    // This may be a retry of a change that has withdrawn the client's own rights. So a request is
    // also allowed if its nonce, a random ID that retries share, already has a recorded result.
    let is_allowed = {
        let access = &member.state().access;
        let principal =
            AccessTable::new(&access.rules, require_auth).resolve(request.client, clock::wall_ms());
        access.result_of(request.nonce).is_some() || principal.is_ok_and(|it| it.rights().is_admin)
    };
    if !is_allowed {
        return Ok(Err(AccessError::Denied));
    }
    let result = access::commit(&member, &request.change, request.nonce).await?;
    Ok(result.map(|_| member.state().access.rules.version))
}

/// Decommissions a store if the admin API would accept the client's token.
pub(super) async fn leave(
    member: Arc<Member>,
    request: LeaveRequest,
    require_auth: bool,
) -> Result<LeaveResponse, Error> {
    // If the only voter was restarted from an old disk, its rules may wrongly have authentication
    // off. Give it time to compare them with the stores.
    member.wait_for_rollback_check().await;
    let leader = member.leader_state()?;
    check_text("store", &request.store)?;
    check_text("request_id", &request.request_id)?;
    if !authorize_leave(&member, &request, require_auth) {
        return Ok(LeaveResponse::Denied);
    }
    let Some(store) = member.with_view(&leader, |view| find_store(&request.store, view)) else {
        return Ok(LeaveResponse::NotFound);
    };
    let make_command = || member.with_view(&leader, |view| decommission_command(store, view));
    match member.group.propose_serialized(make_command).await {
        Ok(PlacementResult::Applied(true)) => {
            leader.wake();
            Ok(LeaveResponse::Accepted(store))
        }
        Ok(_) => Ok(LeaveResponse::NotFound),
        Err(Error::Invalid(reason)) => Ok(LeaveResponse::Rejected(reason)),
        Err(error) => Err(error),
    }
}

/// Returns true if the client is an admin, and writes the decision to the audit log.
fn authorize_leave(member: &Member, request: &LeaveRequest, require_auth: bool) -> bool {
    let table = AccessTable::new(&member.state().access.rules, require_auth);
    let principal = table.authenticate(request.authorization.as_deref(), None, clock::wall_ms());
    let name = principal
        .as_ref()
        .map_or_else(|_| "unknown".to_owned(), ToString::to_string);
    let decision = principal
        .and_then(|principal| principal.authorize(AccessAction::Administer, AccessTarget::Cluster));
    tracing::info!(
        target: "audit",
        principal = name,
        method = "POST",
        path = "/leave",
        object = %describe_target(&request.store),
        decision = decision_name(decision),
        request_id = request.request_id,
        "admin request"
    );
    decision.is_ok()
}

/// Finds a store by its name or, failing that, by its ID or RPC address.
fn find_store(text: &str, view: &ClusterView<'_>) -> Option<StoreId> {
    let mut stores = view.state.live_stores();
    let other = stores.find(|store| store.id.to_string() == text || store.rpc_address == text);
    Some(view.state.store_named(text).or(other)?.id)
}

fn decommission_command(store: StoreId, view: &ClusterView<'_>) -> Result<Command, Error> {
    let intent = StoreIntent::Decommissioning;
    let record = view
        .state
        .stores
        .get(&store)
        .ok_or(Error::UnknownStore(store))?;
    let problems = plan_evacuation(record, intent, view).problems.join("; ");
    if problems.is_empty() {
        return Ok(Command::SetStoreIntent { store, intent });
    }
    Err(Error::Invalid(format!(
        "cannot take store {store} out of service: {problems}",
        store = view.state.store_name(store)
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_router_addresses_get_the_source_ip() {
        for (address, source, expected) in [
            ("0.0.0.0:7400", "10.0.0.5:9", "10.0.0.5:7400"),
            ("[::]:7400", "[::ffff:10.0.0.5]:9", "10.0.0.5:7400"),
            ("127.0.0.1:7400", "10.0.0.5:9", "10.0.0.5:7400"),
            ("127.0.0.2:7400", "127.0.0.1:9", "127.0.0.2:7400"),
            ("router-1:7400", "10.0.0.5:9", "router-1:7400"),
        ] {
            assert_eq!(qualify(address, source.parse().ok()), expected);
        }
    }
}
