//! Authentication and authorization middleware of the admin API. Each request is checked before
//! its body is read, and its credential must still be valid once its body has arrived.
//!
//! | Request | Requires |
//! |---|---|
//! | `/health`, `/ready`, `/metrics`, `/openapi.json`, console files | nothing: they contain no keys |
//! | `/v1/session`, `/v1/login` | nothing: they identify the caller and handle logins |
//! | `/router/…` | nothing here: the router authorizes the forwarded token |
//! | `/v1/targets` | the metrics certificate, or the same as other GET |
//! | other GET | read access to all keys, because range bounds are keys |
//! | everything else, and any request for users, roles, tokens or `/v1/backup/config` | admin |
//!
//! A follower checks a request before forwarding it, and the leader checks it again. A client
//! certificate cannot be forwarded, so the follower passes the client's identity in a header. The
//! leader trusts that header only from a peer with a placement member's certificate.
//!
//! A *principal* is the authenticated client with its rights. A *session* is a login to the
//! console, which a cookie identifies.

use std::error::Error;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody, to_bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use axum::middleware::Next;
use axum::response::Response;
use futures::StreamExt;
use holdfast_common::env::clock;
use holdfast_common::http::request_id::X_REQUEST_ID;
use holdfast_common::http::routes::RemotePeer;
use holdfast_common::proto::access::Proof;
use holdfast_common::security::acl::{
    AccessAction, AccessDenied, AccessTable, AccessTarget, Principal, count_decision,
    is_metrics_certificate,
};
use holdfast_common::security::conn_limiter::{DENIAL_LOG, FAILED_LOGIN_LOG, UNAUTHENTICATED_LOG};
use holdfast_common::security::login::LOGIN_PREFIX;
use holdfast_common::security::rate_limit::{LimitGuard, RequestClass, ThrottleMeter};
use holdfast_common::security::redact::without_secrets;
use holdfast_common::security::tls::CertIdentity;
use holdfast_common::telemetry::LogLimit;
use holdfast_common::types::key::Span;
use holdfast_common::types::role::Role;
use http_body_util::LengthLimitError;

use super::audit_object::{describe, resolve_id};
use crate::api::extract::MAX_BODY_BYTES;
use crate::api::problem::Problem;
use crate::api::session_registry::SessionKey;
use crate::api::state::AdminState;

/// Carries the client's certificate identity in a forwarded request.
const IDENTITY_HEADER: HeaderName = HeaderName::from_static("x-holdfast-identity");

/// Marks a request whose token is unknown to this follower, possibly because it was just created.
/// The request may only be forwarded to the leader, which decides.
#[derive(Clone, Copy)]
pub(crate) struct UnverifiedToken;

/// Limits the audit lines of successful logins. A login with a token computes no password hash, so
/// a client can repeat it very quickly.
static LOGIN_LOG: LogLimit = LogLimit::new(100);

/// Interval at which a proxied watch rechecks its session.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Prefixes of the paths that only admins may read.
const ADMIN_PATHS: [&str; 4] = ["/v1/users", "/v1/roles", "/v1/tokens", "/api/"];

/// Prefixes of the paths that change the access rules.
const ACCESS_PATHS: [&str; 6] = [
    "/v1/users",
    "/v1/roles",
    "/v1/tokens",
    "/v1/auth",
    "/v1/revocations",
    "/v1/restore/users",
];

/// The admin port has no usage metrics.
struct Unmetered;

impl ThrottleMeter for Unmetered {
    fn add_throttled(&self, _: Duration) {}
}

/// Returns the permission that a request requires, or `None` if it is public.
fn required_action(method: &Method, path: &str) -> Option<AccessAction> {
    let is_api = path.starts_with("/v1/") || path.starts_with("/api/");
    match path {
        _ if !is_api => None,
        "/v1/session" | "/v1/login" => None,
        path if ADMIN_PATHS.iter().any(|it| path.starts_with(it)) => Some(AccessAction::Administer),
        "/v1/backup/config" => Some(AccessAction::Administer),
        _ if method.is_safe() => Some(AccessAction::Read),
        _ => Some(AccessAction::Administer),
    }
}

/// Middleware that authenticates and authorizes a request, and only then receives its body.
pub(crate) async fn authorize(
    State(admin): State<AdminState>,
    mut request: Request,
    next: Next,
) -> Result<Response, Problem> {
    // Remove the identity header, so that the leader never receives one that the client chose.
    let remote = remote(&request);
    let identity = effective_identity(request.headers(), remote.identity.as_ref());
    request.headers_mut().remove(IDENTITY_HEADER);

    let Some(action) = required_action(request.method(), request.uri().path()) else {
        let session_key = request.extensions().get::<SessionKey>().copied();
        return Ok(while_logged_in(next.run(request).await, admin, session_key));
    };

    // Prometheus has a certificate without a user.
    let is_prometheus = remote.identity.as_ref().is_some_and(is_metrics_certificate);
    if is_prometheus && request.uri().path() == "/v1/targets" {
        admin.check_certificate(&remote).await?;
        return Ok(next.run(request).await);
    }

    // Apply the rate limits before checking the rights, so that denied requests count too.
    let (head, body) = request.into_parts();
    let mut request = Request::from_parts(head, ());
    let Some(principal) = identify(&admin, &request, identity.as_ref()).await? else {
        request.extensions_mut().insert(UnverifiedToken);
        return Ok(next.run(request.map(|()| body)).await);
    };
    let limit_guard = begin_limited(&admin, &principal)?;
    check_rights(&request, &principal, action)?;
    // Charge the connection to the principal, so that a flood of other connections cannot evict it.
    remote.assign(principal.id())?;

    // A client could send the headers, and the body only after it has lost its rights or used up
    // its rate limit. So check both again once the body has arrived.
    let (principal, body) = if body.is_end_stream() {
        (principal, Bytes::new())
    } else {
        let body = receive(body).await?;
        if let Some(limit_guard) = &limit_guard {
            limit_guard.charge_body(body.len(), &Unmetered)?;
        }
        let principal = identify(&admin, &request, identity.as_ref()).await?;
        let principal = principal.ok_or_else(|| Problem::denied(AccessDenied::Unknown))?;
        check_rights(&request, &principal, action)?;
        (principal, body)
    };

    // After a restart, a sole member may have old access rules from a rolled-back disk, and a
    // change would hide that. So reject changes until the stores have confirmed the rules. An admin
    // certificate is exempt: it does not depend on the rules, and is needed to replace a lost admin
    // token.
    let path = request.uri().path();
    let is_change = !request.method().is_safe();
    if is_change
        && ACCESS_PATHS.iter().any(|it| path.starts_with(it))
        && !matches!(principal.proof(), Proof::AdminCertificate(_))
        && let Some(member) = admin.member.get()
        && let Err(error) = member.check_not_rolled_back()
    {
        return Err(Problem::unavailable(error.to_string()));
    }

    if action == AccessAction::Administer || is_change {
        let query = request.uri().query().unwrap_or_default();
        let object = describe(resolve_id(&admin, path), query, &body);
        let decision = count_decision(Ok(()));
        write_audit_line(&request, &principal.to_string(), decision, Some(&object));
    }
    // If this member forwards the request, the leader needs the verified identity.
    if let Some(value) = identity.and_then(|it| HeaderValue::from_str(&it.to_string()).ok()) {
        request.headers_mut().insert(IDENTITY_HEADER, value);
    }

    request.extensions_mut().insert(principal);
    let response = next.run(request.map(|()| Body::from(body))).await;
    if let Some(limit_guard) = limit_guard {
        limit_guard.charge_bytes(response.body().size_hint().lower() as usize);
        remote.hold(limit_guard);
    }
    Ok(response)
}

/// Returns the principal of a request, or `None` if only the leader can verify its token. A failure
/// is audited.
async fn identify(
    admin: &AdminState,
    request: &Request<()>,
    identity: Option<&CertIdentity>,
) -> Result<Option<Principal>, Problem> {
    if let Some(member) = admin.member.get() {
        // A sole member may have restarted from an older copy of its disk, with authentication off.
        // Give it time to compare its state with the stores.
        member.wait_for_rollback_check().await;
    }
    admin.check_certificate(&remote(request)).await?;

    let table = admin.access_table();
    let header = request.headers().get(header::AUTHORIZATION);
    let header = header.map(|value| value.to_str().unwrap_or_default());
    // A placement driver that replaces a lost one (an adoption) has no users. The token that it
    // wrote to its data directory then counts as an admin certificate.
    let authenticated = if header.is_some_and(|it| admin.is_adoption_token(it)) {
        table.resolve(Proof::AdminCertificate("adoption".into()), clock::wall_ms())
    } else {
        table.authenticate(header, identity, clock::wall_ms())
    };

    // A token that this follower does not know may be new, so it leaves the decision to the leader.
    // That is not safe for a login token while authentication is off: a leader that requires no
    // credential would ignore the token and admit the request.
    let leader_can_verify =
        table.rules().auth_required || !header.is_some_and(|it| it.contains(LOGIN_PREFIX));
    match authenticated {
        Ok(principal) => Ok(Some(principal)),
        Err(AccessDenied::Unknown)
            if leader_can_verify
                && request.uri().path().starts_with("/v1/")
                && !admin.is_leader() =>
        {
            Ok(None)
        }
        Err(denied) => {
            audit(request, "unknown", Err(denied));
            Err(Problem::denied(denied))
        }
    }
}

/// Charges a request to the rate limits of its user, if it has one.
fn begin_limited(admin: &AdminState, principal: &Principal) -> Result<Option<LimitGuard>, Problem> {
    let Some(user) = principal.usage_id() else {
        return Ok(None);
    };
    let credential = principal.credential().map(|it| it.id);
    let limiter = &admin.limiter;
    Ok(limiter.begin(user, credential, RequestClass::Normal, clock::now())?)
}

/// Checks that `principal` may perform `action` on the whole cluster. A denial is audited.
fn check_rights(
    request: &Request<()>,
    principal: &Principal,
    action: AccessAction,
) -> Result<(), Problem> {
    let everything = Span::everything();
    let target = match action {
        AccessAction::Administer => AccessTarget::Cluster,
        _ => AccessTarget::Span(&everything),
    };
    principal.authorize(action, target).map_err(|denied| {
        audit(request, &principal.to_string(), Err(denied));
        Problem::denied(denied)
    })
}

/// Reads a whole body, within the size limit.
async fn receive(body: Body) -> Result<Bytes, Problem> {
    to_bytes(body, MAX_BODY_BYTES).await.map_err(|error| {
        if error.source().is_some_and(|it| it.is::<LengthLimitError>()) {
            Problem::too_large()
        } else {
            Problem::invalid(format!("cannot read the request body: {error}"))
        }
    })
}

/// Returns the peer address and certificate identity of the request's connection.
pub(crate) fn remote<B>(request: &Request<B>) -> RemotePeer {
    request.extensions().get().cloned().unwrap_or_default()
}

/// Authenticates a request by its `Authorization` header or by its connection's certificate.
pub(crate) fn authenticate(
    table: &AccessTable,
    request: &Request,
) -> Result<Principal, AccessDenied> {
    let header = request.headers().get(header::AUTHORIZATION);
    let header = header.map(|value| value.to_str().unwrap_or_default());
    table.authenticate(header, remote(request).identity.as_ref(), clock::wall_ms())
}

/// Returns the identity to authorize: the connection's own, or the one forwarded by a placement
/// member.
fn effective_identity(
    headers: &HeaderMap,
    peer_identity: Option<&CertIdentity>,
) -> Option<CertIdentity> {
    let identity = peer_identity?;
    let forwarded = headers
        .get(IDENTITY_HEADER)
        .and_then(|value| value.to_str().ok()?.parse::<CertIdentity>().ok());
    match forwarded {
        Some(forwarded)
            if identity.kind.has_role(Role::Placement)
                && forwarded.cluster.shares_trust_domain(identity.cluster) =>
        {
            Some(forwarded)
        }
        _ => Some(identity.clone()),
    }
}

/// Ends a proxied watch when its session ends. The router revalidates the watch's token, but does
/// not know the session.
fn while_logged_in(response: Response, admin: AdminState, key: Option<SessionKey>) -> Response {
    let content_type = response.headers().get(header::CONTENT_TYPE);
    let is_watch = content_type.is_some_and(|it| it == "text/event-stream");
    let Some(key) = key.filter(|_| is_watch) else {
        return response;
    };

    let ended = async move {
        let mut ticks = clock::every(RECHECK_INTERVAL);
        while admin.sessions.is_open(key, clock::now()) {
            ticks.tick().await;
        }
    };
    response.map(|body| Body::from_stream(body.into_data_stream().take_until(ended)))
}

/// Writes the audit log line for a login or a denial, within a rate limit. It has no object, so
/// that a client cannot fill the log with text of its choice.
pub(crate) fn audit<B>(request: &Request<B>, principal: &str, result: Result<(), AccessDenied>) {
    let decision = count_decision(result);
    let limit = match result {
        Ok(()) => &LOGIN_LOG,
        Err(denied) if !denied.is_unauthenticated() => &DENIAL_LOG,
        Err(_) if principal == "unknown" => &UNAUTHENTICATED_LOG,
        Err(_) => &FAILED_LOGIN_LOG,
    };
    if limit.allows() {
        write_audit_line(request, principal, decision, None);
    }
}

fn write_audit_line<B>(
    request: &Request<B>,
    principal: &str,
    decision: &str,
    object: Option<&str>,
) {
    let max_path_chars = object.map_or(128, |_| 1_024);
    let from = remote(request).addr.map(|addr| addr.to_string());
    let request_id = request.headers().get(X_REQUEST_ID);
    let request_id = request_id
        .and_then(|id| id.to_str().ok())
        .unwrap_or_default();
    tracing::info!(
        target: "audit",
        principal,
        method = format!("{:.16}", request.method().as_str()),
        path = format!("{:.max_path_chars$}", without_secrets(request.uri().path())),
        object = object.map(tracing::field::display),
        decision,
        from = from.unwrap_or_default(),
        request_id,
        "admin request"
    );
}

#[cfg(test)]
mod tests {
    use holdfast_common::security::tls::IdentityKind;
    use holdfast_common::types::ids::ClusterId;

    use super::*;

    #[test]
    fn requests_need_an_admin_unless_known_to_be_safe() {
        let get = |path| required_action(&Method::GET, path);
        let post = |path| required_action(&Method::POST, path);
        for path in [
            "/health",
            "/ready",
            "/metrics",
            "/openapi.json",
            "/",
            "/assets/x.js",
            "/router/v1/kv",
            "/v1/session",
        ] {
            assert_eq!(get(path), None, "{path}");
        }
        for path in [
            "/v1/cluster",
            "/v1/ranges",
            "/v1/heatmap",
            "/v1/config",
            "/v1/made-later",
        ] {
            assert_eq!(get(path), Some(AccessAction::Read), "{path}");
            assert_eq!(post(path), Some(AccessAction::Administer), "{path}");
        }
        for path in [
            "/v1/users",
            "/v1/roles",
            "/v1/tokens",
            "/v1/tokens/7",
            "/api/control/nodes",
        ] {
            assert_eq!(get(path), Some(AccessAction::Administer), "{path}");
        }
    }

    #[test]
    fn only_placement_members_can_forward_an_identity() {
        let identity =
            |kind, name| CertIdentity::new(ClusterId(7), kind, name).expect("valid name");
        let admin = identity(IdentityKind::Node(Role::Admin), "ops");
        let mut headers = HeaderMap::new();
        headers.insert(
            IDENTITY_HEADER,
            HeaderValue::from_str(&admin.to_string()).expect("valid header value"),
        );
        let identity_via = |kind| effective_identity(&headers, Some(&identity(kind, "x")));
        assert_eq!(
            identity_via(IdentityKind::Node(Role::Placement)),
            Some(admin.clone())
        );
        for kind in [
            IdentityKind::Client,
            IdentityKind::Node(Role::Router),
            IdentityKind::Node(Role::Store),
        ] {
            assert_eq!(identity_via(kind), Some(identity(kind, "x")));
        }
        assert_eq!(effective_identity(&headers, None), None);
    }
}
