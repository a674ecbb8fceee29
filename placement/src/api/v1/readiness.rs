//! The readiness of all processes, which any member can report without a leader.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::{Extension, Json};
use futures::stream::{self, StreamExt};
use holdfast_api::cluster::{ProcessReadiness, Readiness};
use holdfast_common::env::clock;
use holdfast_common::security::acl::Principal;
use holdfast_common::types::role::Role;
use serde_json::Value;
use tokio::sync::Mutex;

use crate::api::extract::NoQuery;
use crate::api::proxy::relay::fetch;
use crate::api::response::Reply;
use crate::api::state::AdminState;
use crate::fsm::state::ClusterState;

/// Timeout for one process. It must exceed the second for which a placement member's `/ready` waits
/// for a leader.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of processes that are checked concurrently.
const MAX_CONCURRENT_CHECKS: usize = 64;

/// Maximum size of one process's response, in bytes.
const MAX_RESPONSE_BYTES: usize = 4096;

/// Lets one request run at a time, which bounds the number of outgoing connections.
#[derive(Clone, Default)]
pub(crate) struct CheckLock(Arc<Mutex<()>>);

/// A process to check: its kind in the response, the role that its TLS certificate must have, its
/// name and its HTTP address.
type Process = (String, Role, String, String);

/// `GET /v1/readiness`
pub(crate) async fn show(
    State(admin): State<AdminState>,
    Extension(lock): Extension<CheckLock>,
    principal: Option<Extension<Principal>>,
    _: NoQuery,
) -> Reply<Readiness> {
    // This request is not forwarded to the leader, so only this member's access rules authorize it.
    admin.check_rules_are_fresh(principal.as_deref()).await?;

    let _running = lock.0.lock().await;
    let known = known_processes(&admin.member()?.state());
    let checks = stream::iter(known).map(|process| check(&admin, process));
    let processes = checks.buffered(MAX_CONCURRENT_CHECKS).collect().await;
    Ok(Json(Readiness::new(processes)))
}

/// Lists each process once. A server is checked on its client port.
fn known_processes(state: &ClusterState) -> Vec<Process> {
    let members = state.members.values().map(|member| {
        let router = state.routers.iter().find(|(_, it)| it.name == member.name);
        let http = &member.http_address;
        match (member.is_server, router) {
            (true, Some((address, _))) => ("server", Role::Router, &member.name, address),
            (true, None) => ("server", Role::Placement, &member.name, http),
            (false, _) => ("placement", Role::Placement, &member.name, http),
        }
    });
    let stores = state.live_stores().filter(|it| !state.is_server(&it.name));
    let stores = stores.map(|store| ("store", Role::Store, &store.name, &store.http_address));
    let routers = state
        .routers
        .iter()
        .filter(|(_, it)| !state.is_server(&it.name));
    let routers = routers.map(|(address, _)| ("router", Role::Router, address, address));

    let all = members.chain(stores).chain(routers);
    all.map(|(kind, role, name, address)| (kind.to_owned(), role, name.clone(), address.clone()))
        .collect()
}

async fn check(admin: &AdminState, (kind, role, name, address): Process) -> ProcessReadiness {
    let tls_role = admin.tls.as_ref().map(|tls| (tls, role));
    let request = fetch(&address, tls_role, "/ready", MAX_RESPONSE_BYTES);
    let response = clock::timeout(TIMEOUT, request).await.ok().flatten();
    let ready = response.as_ref().map(|(status, _)| status.is_success());

    // A router responds with a problem document, and the other roles with a status.
    let reason = response
        .filter(|_| ready == Some(false))
        .and_then(|(_, body)| {
            let body: Value = serde_json::from_str(&body).ok()?;
            let reason = body["detail"].as_str().or(body["status"].as_str());
            reason.map(str::to_owned)
        });
    ProcessReadiness {
        role: kind,
        name,
        ready,
        reason,
    }
}
