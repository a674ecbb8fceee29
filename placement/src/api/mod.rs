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

use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use axum::{Extension, Router};
use holdfast_common::http::request_id::X_REQUEST_ID;
use holdfast_common::http::routes::{self, Port};
use holdfast_common::security::acl::AccessDenied;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::auth::middleware::{UnverifiedToken, authorize};
use self::auth::session::resolve_session;
use self::problem::Problem;
use self::proxy::relay::Proxied;
pub use self::state::AdminState;
use self::state::LeaderContext;
pub(crate) use self::v1::backup::backup_config_json;
pub(crate) use self::v1::unsafe_recovery::recover_ranges_of_survivors;

/// Serves the admin API on the configured address until `stop` is cancelled.
///
/// # Errors
/// Fails if the address cannot be bound.
pub async fn serve(admin: AdminState, stop: CancellationToken) -> io::Result<JoinHandle<()>> {
    let config = admin.config.clone();
    let advertised = config.http_address();
    let port = Port {
        name: "admin-api",
        address: &config.http,
        advertised: &advertised,
        tls: admin.tls.clone(),
        routes: routes(admin.clone()),
        requires_credentials: Box::new(move || !admin.is_auth_disabled()),
    };
    routes::serve(port, stop).await
}

fn routes(admin: AdminState) -> Router {
    let to_leader = from_fn_with_state(admin.clone(), route_to_leader);
    let leader_routes = v1::routes().route_layer(to_leader);

    // Every member serves the remaining routes itself, so they work without a leader.
    let check_lock = Extension(v1::readiness::CheckLock::default());
    let local_api = Router::new()
        .route("/v1/readiness", get(v1::readiness::show).layer(check_lock))
        .route("/v1/targets", get(v1::targets::list))
        .route_layer(from_fn(reject_unverified));

    // The last two routes are the console's proxies to a router and to `holdfast up`.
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
        .merge(local_api)
        .route("/router/{*path}", any(proxy::upstream::router))
        .route("/api/control/{*path}", any(proxy::upstream::control));

    // The layer that is added last runs first, so a session is resolved before authorization.
    leader_routes
        .merge(local_routes)
        .fallback(console::serve)
        .method_not_allowed_fallback(async || Problem::method_not_allowed())
        .layer(from_fn_with_state(admin.clone(), authorize))
        .layer(from_fn_with_state(admin.clone(), resolve_session))
        .layer(from_fn(render_problem))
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
        // A follower that does not know a token marks the request as unverified, and leaves the
        // check to the leader. This member has become leader since, so nothing else would check the
        // token.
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

/// Middleware for the routes that need a credential and that every member serves itself. A follower
/// leaves a token that it does not know to the leader, but these requests never reach the leader.
async fn reject_unverified(request: Request, next: Next) -> Response {
    match request.extensions().get::<UnverifiedToken>() {
        Some(_) => Problem::denied(AccessDenied::Unknown).into_response(),
        None => next.run(request).await,
    }
}

/// Middleware that renders a problem document with the request ID.
async fn render_problem(request: Request, next: Next) -> Response {
    let id = request.headers().get(X_REQUEST_ID).cloned();
    let response = next.run(request).await;
    if response.extensions().get::<Proxied>().is_some() {
        return response;
    }

    let problem = response.extensions().get::<Problem>().cloned();
    let id = id.as_ref().and_then(|id| id.to_str().ok());
    match problem.or_else(|| Problem::from_bare_rejection(&response)) {
        Some(problem) => problem.to_response(id.unwrap_or_default()),
        None => response,
    }
}
