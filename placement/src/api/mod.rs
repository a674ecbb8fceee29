//! The admin HTTP API, with one module per resource. Any member accepts requests; followers forward
//! them to the leader.
//!
//! The request and response bodies are the types of [`holdfast_api`].

pub(crate) mod auth;
mod console;
mod extract;
mod health;
#[cfg(test)]
mod openapi;
mod pagination;
mod problem;
mod proxy;
mod render;
mod response;
mod session_registry;
mod state;
#[cfg(feature = "testing")]
pub mod testing;
mod v1;

use std::io;

use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::HeaderValue;
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use axum::{Extension, Router};
use holdfast_common::env::clock;
use holdfast_common::env::tcp::TcpListener;
use holdfast_common::http::acceptor;
use holdfast_common::http::listener::Listener;
use holdfast_common::security::acl::AccessDenied;
use holdfast_common::security::csrf::AllowedHosts;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::auth::middleware::{UnverifiedToken, attach_audit_object, authorize};
use self::auth::session::resolve_session;
use self::extract::{MAX_BODY_BYTES, REQUEST_ID};
use self::problem::Problem;
use self::proxy::relay::Proxied;
pub(crate) use self::proxy::relay::fetch;
use self::proxy::upstream::reject_cross_site;
pub use self::state::AdminState;
use self::state::LeaderContext;
pub(crate) use self::v1::backup::backup_config_json;
pub(crate) use self::v1::unsafe_recovery::recover_ranges_of_survivor;

/// Maximum length of a client-supplied request ID, in bytes.
const MAX_REQUEST_ID_BYTES: usize = 128;

/// Serves the admin API on the configured address until `stop` is cancelled.
///
/// # Errors
/// Fails if the address cannot be bound.
pub async fn serve(mut admin: AdminState, stop: CancellationToken) -> io::Result<JoinHandle<()>> {
    let config = &admin.config;
    let listener = TcpListener::bind(config.http.as_str()).await?;
    let tls = admin.tls.clone();
    admin.allowed_hosts = AllowedHosts::new(
        listener.local_addr()?,
        tls.is_some(),
        &config.http_address(),
    );
    let listener = Listener::new(listener, tls);
    Ok(acceptor::serve(listener, routes(admin), stop))
}

fn routes(admin: AdminState) -> Router {
    let to_leader = from_fn_with_state(admin.clone(), route_to_leader);
    let leader_routes = v1::routes().route_layer(to_leader);
    let check_lock = Extension(v1::readiness::CheckLock::default());
    let local_routes = Router::new()
        .route("/health", get(health::health))
        .route("/livez", get(health::health))
        .route("/ready", get(health::ready))
        .route("/metrics", get(health::metrics))
        .route("/openapi.json", get(health::openapi))
        .route(
            "/v1/session",
            get(auth::session::show)
                .post(auth::session::log_in)
                .delete(auth::session::log_out),
        )
        .route("/v1/login", post(auth::session::issue_token))
        .route("/v1/readiness", get(v1::readiness::show).layer(check_lock))
        .route("/router/{*path}", any(proxy::upstream::router))
        .route("/api/control/{*path}", any(proxy::upstream::control));

    leader_routes
        .merge(local_routes)
        .fallback(console::serve)
        .method_not_allowed_fallback(async || Problem::method_not_allowed())
        .layer(from_fn_with_state(admin.clone(), authorize))
        .layer(from_fn_with_state(admin.clone(), resolve_session))
        // This layer receives the body, and must run before the two above. Otherwise a client could
        // hold back the body and use its rights long after losing them.
        .layer(from_fn_with_state(admin.clone(), attach_audit_object))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(from_fn_with_state(admin.clone(), reject_cross_site))
        .layer(from_fn(assign_request_id))
        .with_state(admin)
}

/// Middleware that runs the handler if this member is the leader, and otherwise forwards the
/// request to the leader.
async fn route_to_leader(
    State(admin): State<AdminState>,
    mut request: Request,
    next: Next,
) -> Response {
    let Some(member) = admin.member.get().cloned() else {
        return Problem::not_bootstrapped().into_response();
    };

    match member.leader_state() {
        // This member became leader after the auth middleware had deferred the token check to the
        // leader.
        Ok(_) if request.extensions().get::<UnverifiedToken>().is_some() => {
            Problem::denied(AccessDenied::Unknown).into_response()
        }
        Ok(leader_state) => {
            request.extensions_mut().insert(LeaderContext {
                member,
                leader_state,
            });
            next.run(request).await
        }
        Err(error) => proxy::forward::to_leader(&member, request, &error, &admin)
            .await
            .unwrap_or_else(IntoResponse::into_response),
    }
}

/// Middleware that assigns a request ID and adds it to the response and to any problem document.
async fn assign_request_id(mut request: Request, next: Next) -> Response {
    let client_id = request
        .headers()
        .get(REQUEST_ID)
        .filter(|id| is_valid_request_id(id))
        .cloned();
    let generate = || HeaderValue::from_str(&format!("{:016x}", clock::random_id()));
    let id = client_id
        .or_else(|| generate().ok())
        .unwrap_or_else(|| HeaderValue::from_static("none"));
    request.headers_mut().insert(REQUEST_ID, id.clone());

    let mut response = next.run(request).await;
    let is_local = response.extensions().get::<Proxied>().is_none();
    if let Some(problem) = response
        .extensions()
        .get::<Problem>()
        .cloned()
        .or_else(|| Problem::from_bare_rejection(&response))
        .filter(|_| is_local)
    {
        response = problem.to_response(id.to_str().unwrap_or_default());
    }
    response.headers_mut().insert(REQUEST_ID, id);
    response
}

fn is_valid_request_id(id: &HeaderValue) -> bool {
    (1..=MAX_REQUEST_ID_BYTES).contains(&id.len())
        && id
            .to_str()
            .is_ok_and(|id| id.chars().all(|c| c.is_ascii_graphic()))
}
