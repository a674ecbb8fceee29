//! Proxies the console's requests to a router (for data) and to the launcher (for process control).
//!
//! Both are reached through the member that served the page, so the console makes no cross-origin
//! requests.
//!
//! The *launcher* is the `holdfast up` process, which runs the processes of a local cluster.

use std::sync::atomic::Ordering;

use axum::extract::{Request, State};
use axum::http::{HeaderValue, Uri, header};
use axum::response::Response;
use holdfast_common::security::acl::NO_CERTIFICATE_HEADER;
use holdfast_common::security::acl::{AccessAction, AccessTarget};
use holdfast_common::types::role::Role;

use super::relay::{self, ProxyConnection};
use crate::api::auth::middleware::{audit, authenticate, remote};
use crate::api::problem::Problem;
use crate::api::state::AdminState;
use crate::cluster::routers::RouterState;
use crate::coordinator::member::Member;

/// Connects to the next reachable router, round-robin.
async fn connect_router(admin: &AdminState) -> Result<ProxyConnection, Problem> {
    let routers = router_addresses(admin.member()?);
    let first = admin.next_router.fetch_add(1, Ordering::Relaxed);
    let tls_role = admin.tls.as_ref().map(|tls| (tls, Role::Router));

    let mut reason = "no router is registered: start one with `holdfast router`".to_owned();
    for i in 0..routers.len() {
        let address = &routers[first.wrapping_add(i) % routers.len()];
        match ProxyConnection::connect(address, tls_role).await {
            Ok(connection) => return Ok(connection),
            Err(error) => reason = format!("no router is reachable; last error: {error}"),
        }
    }
    Err(Problem::unavailable(reason))
}

/// Returns the routers that are known to be up or, failing that, all registered routers. Only the
/// leader receives their heartbeats.
fn router_addresses(member: &Member) -> Vec<String> {
    let up = member.leader_state().map(|leader| {
        member.with_view(&leader, |view| {
            let up = view
                .routers()
                .filter(|(_, state)| matches!(state, RouterState::Up(_)));
            up.map(|(address, _)| address.to_owned())
                .collect::<Vec<_>>()
        })
    });
    match up {
        Ok(up) if !up.is_empty() => up,
        _ => Vec::from_iter(member.state().routers.keys().cloned()),
    }
}

/// Proxies `/router/…` to a router, without the `/router` prefix.
pub(crate) async fn router(
    State(admin): State<AdminState>,
    request: Request,
) -> Result<Response, Problem> {
    // This member may require credentials although authentication is off in the cluster. A router
    // on loopback then admits every request, so this proxy would give any client full access to the
    // data. Allow only admins in that case.
    let table = admin.access_table();
    if table.is_required() && !table.rules().auth_required {
        let deny = |principal: &str, denied| {
            audit(&request, principal, Err(denied));
            Problem::denied(denied)
        };
        let principal = authenticate(&table, &request).map_err(|it| deny("unknown", it))?;
        principal
            .authorize(AccessAction::Administer, AccessTarget::Cluster)
            .map_err(|it| deny(&principal.to_string(), it))?;
    }

    let mut request = strip_path_prefix(request, "/router")?;
    let remote = remote(&request);
    // The router sees this member's certificate, not the client's. A client without one could thus
    // bypass a router that requires certificates, so mark its request.
    if remote.identity.is_none() {
        request
            .headers_mut()
            .insert(NO_CERTIFICATE_HEADER, HeaderValue::from_static("1"));
    }
    admin.check_certificate(&remote).await?;
    // The router decides whether to admit the request. This member only counts the connection
    // against the user's limit, instead of the limit for unauthenticated connections.
    if let Ok(principal) = authenticate(&table, &request) {
        remote.assign(principal.id())?;
    }

    let request = relay::prepare(request, remote.addr.map(|it| it.peer))?;
    let connection = connect_router(&admin).await?;
    let response = connection.send(request).await.map(sandbox_response);
    response.map_err(Problem::outcome_unknown)
}

/// Proxies `/api/control/…` to the launcher.
pub(crate) async fn control(
    State(admin): State<AdminState>,
    request: Request,
) -> Result<Response, Problem> {
    // This request does not pass through the leader, so only this member's copy of the access rules
    // authorizes it. A stale copy could still accept a revoked credential.
    let principal = request.extensions().get();
    admin.check_rules_are_fresh(principal).await?;

    let address = admin.config.control.as_deref().ok_or_else(|| {
        Problem::not_found("no launcher: this cluster was not started by `holdfast up`")
    })?;
    let client = remote(&request).addr.map(|it| it.peer);
    let request = relay::prepare(request, client)?;

    // The launcher presents the certificate of a placement member.
    let tls_role = admin.tls.as_ref().map(|tls| (tls, Role::Placement));
    let connection = ProxyConnection::connect(address, tls_role).await;
    let response = connection.map_err(Problem::unavailable)?.send(request);
    response.await.map_err(Problem::outcome_unknown)
}

/// Stops browsers from executing the response. Values are arbitrary user data, served from the
/// console's origin.
fn sandbox_response(mut response: Response) -> Response {
    let headers = response.headers_mut();
    let policy = HeaderValue::from_static("sandbox; default-src 'none'");
    headers.insert(header::CONTENT_SECURITY_POLICY, policy);
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    response
}

/// Removes `prefix` from the request path and leaves all other bytes unchanged.
fn strip_path_prefix(mut request: Request, prefix: &str) -> Result<Request, Problem> {
    let target = request
        .uri()
        .path_and_query()
        .map_or("", |target| target.as_str());
    let rest = target
        .strip_prefix(prefix)
        .filter(|rest| rest.starts_with('/'));
    let uri = rest.and_then(|rest| rest.parse::<Uri>().ok());
    *request.uri_mut() = uri.ok_or_else(|| Problem::not_found("unknown path"))?;
    Ok(request)
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    #[test]
    fn key_is_forwarded_byte_for_byte() {
        let rewritten = |path: &str| {
            let request = Request::builder().uri(path).body(Body::empty()).unwrap();
            strip_path_prefix(request, "/router")
                .map(|request| request.uri().to_string())
                .ok()
        };
        assert_eq!(
            rewritten("/router/v1/kv/a%2Fb%FF/../c?ttl=3"),
            Some("/v1/kv/a%2Fb%FF/../c?ttl=3".into())
        );
        assert_eq!(rewritten("/routers"), None);
    }
}
