//! The admin HTTP API, with one module per resource. Any member accepts requests; followers forward
//! them to the leader.

pub(crate) mod auth;
mod console;
pub mod fuzzing;
mod health;
mod json;
mod openapi;
mod pagination;
mod problem;
pub(crate) mod proxy;
mod query;
pub(crate) mod v1;

use std::io;
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::HeaderValue;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use holdfast_common::env::clock;
use holdfast_common::http::acceptor;
use holdfast_common::http::listener::Listener;
use holdfast_common::rpc::tcp::TcpListener;
use holdfast_common::security::acl::AccessDenied;
use holdfast_common::security::budget::Budget;
use holdfast_common::security::csrf::AllowedHosts;
use holdfast_common::security::tls::Tls;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::auth::middleware::Authorizer;
use self::auth::session::SessionRegistry;
use self::problem::Problem;
use self::proxy::relay::Proxied;
pub(crate) use self::proxy::relay::fetch_text;
pub use self::proxy::upstream::Upstreams;
pub(crate) use self::v1::live::LiveStateCache;
use crate::config::Config;
use crate::coordinator::leader_state::LeaderState;
use crate::coordinator::member::Member;
use crate::metrics::RenderMetrics;

/// Maximum request body size, in bytes.
const MAX_BODY_BYTES: usize = 64 * 1024;

/// Maximum length of a client-supplied request ID, in bytes.
const MAX_REQUEST_ID_BYTES: usize = 128;

const REQUEST_ID: &str = "x-request-id";

/// State shared by all admin API handlers.
#[derive(Clone)]
pub struct AdminState {
    member: Arc<OnceLock<Arc<Member>>>,
    upstreams: Arc<Upstreams>,
    render: RenderMetrics,
    authorizer: Arc<Authorizer>,
    sessions: Arc<SessionRegistry>,
    live_streams: Budget,
    dry_runs: Budget,
    /// `Host` header values accepted while authentication is disabled.
    allowed_hosts: AllowedHosts,
    insecure: bool,
    shutdown: CancellationToken,
}

/// Authentication options from the member's configuration.
#[derive(Clone, Copy, Debug, Default)]
pub struct AuthOptions {
    /// Requires credentials even if the replicated access rules do not.
    pub require_auth: bool,
    /// The member was started with `--insecure`. The console displays this.
    pub insecure: bool,
}

impl AdminState {
    /// Creates the state. `member` is set once the member has joined its cluster.
    pub fn new(
        member: Arc<OnceLock<Arc<Member>>>,
        upstreams: Arc<Upstreams>,
        render: RenderMetrics,
        auth_options: AuthOptions,
        shutdown: CancellationToken,
    ) -> Self {
        Self {
            member,
            upstreams,
            render,
            authorizer: Arc::new(Authorizer::new(auth_options.require_auth)),
            sessions: Arc::default(),
            live_streams: Budget::new(v1::live::MAX_WATCHERS),
            dry_runs: Budget::new(v1::plan::MAX_PENDING),
            allowed_hosts: AllowedHosts::default(),
            insecure: auth_options.insecure,
            shutdown,
        }
    }
}

/// The local member and its leader state, passed to every handler that runs on the leader.
#[derive(Clone)]
pub(crate) struct LeaderContext {
    member: Arc<Member>,
    leader_state: Arc<LeaderState>,
}

/// Serves the admin API on the configured address until `stop` is cancelled.
///
/// # Errors
/// Fails if the address cannot be bound.
pub async fn serve(
    config: &Config,
    tls: Option<Tls>,
    mut admin: AdminState,
    stop: CancellationToken,
) -> io::Result<JoinHandle<()>> {
    let listener = TcpListener::bind(config.http.as_str()).await?;
    admin.allowed_hosts = AllowedHosts::new(
        listener.local_addr()?,
        tls.is_some(),
        &config.http_address(),
    );
    let listener = Listener::new(listener, tls);
    Ok(acceptor::serve(listener, routes(admin), stop))
}

fn routes(admin: AdminState) -> Router {
    let leader_routes = Router::new()
        .route("/v1/cluster", get(v1::cluster::show))
        .route(
            "/v1/placement/transfer-leader",
            post(v1::cluster::transfer_leader),
        )
        .route("/v1/placement/add", post(v1::cluster::add_members))
        .route("/v1/placement/remove", post(v1::cluster::remove_member))
        .route("/v1/routers/remove", post(v1::routers::remove))
        .route("/v1/backup", axum::routing::put(v1::backup_status::report))
        .route("/v1/stores", get(v1::stores::list))
        .route("/v1/stores/{id}", get(v1::stores::show))
        .route("/v1/stores/{id}/drain", post(v1::decommission::drain))
        .route(
            "/v1/stores/{id}/decommission",
            post(v1::decommission::decommission),
        )
        .route("/v1/stores/{id}/resume", post(v1::decommission::resume))
        .route(
            "/v1/stores/{id}/compact",
            get(v1::compaction::show).post(v1::compaction::start),
        )
        .route("/v1/ranges", get(v1::ranges::list))
        .route("/v1/ranges/split", post(v1::ranges::split))
        .route("/v1/ranges/{id}", get(v1::ranges::show))
        .route("/v1/ranges/{id}/move", post(v1::ranges::move_replica))
        .route(
            "/v1/ranges/{id}/transfer-leader",
            post(v1::ranges::transfer_leader),
        )
        .route("/v1/ranges/{id}/merge", post(v1::ranges::merge))
        .route(
            "/v1/ranges/{id}/check",
            post(v1::consistency_check::check_range),
        )
        .route("/v1/ranges/{id}/scatter", post(v1::presplit::scatter_one))
        .route("/v1/presplits/{id}", get(v1::presplit::show))
        .route(
            "/v1/ranges/{id}/recover",
            post(v1::unsafe_recovery::recover_range),
        )
        .route("/v1/recover", post(v1::unsafe_recovery::recover_all))
        .route("/v1/rules", get(v1::rules::list))
        .route(
            "/v1/rules/{name}",
            get(v1::rules::show)
                .put(v1::rules::set)
                .delete(v1::rules::delete),
        )
        .route("/v1/plan", post(v1::plan::dry_run))
        .route("/v1/operators", get(v1::operators::list))
        .route(
            "/v1/operators/{id}",
            get(v1::operators::show).delete(v1::operators::cancel),
        )
        .route("/v1/decisions", get(v1::decisions::list))
        .route("/v1/slow-requests", get(v1::slow_requests::list))
        .route("/v1/live", get(v1::live::stream))
        .route(
            "/v1/config",
            get(v1::settings::show).patch(v1::settings::patch),
        )
        .route("/v1/backup/config", get(v1::restore::config))
        .route(
            "/v1/restore",
            get(v1::restore::show)
                .put(v1::restore::begin)
                .delete(v1::restore::end),
        )
        .route("/v1/restore/tokens", post(v1::tokens::restore))
        .route("/v1/heatmap", get(v1::heatmap::show))
        .route("/v1/stats", get(v1::stats::list))
        .route("/v1/tokens", get(v1::tokens::list).post(v1::tokens::create))
        .route("/v1/tokens/{id}", axum::routing::delete(v1::tokens::revoke))
        .route(
            "/v1/auth",
            get(v1::tokens::show_auth).put(v1::tokens::set_auth),
        )
        .route_layer(middleware::from_fn_with_state(
            admin.clone(),
            route_to_leader,
        ));
    let local_routes = Router::new()
        .route("/health", get(health::health))
        .route("/ready", get(health::ready))
        .route("/metrics", get(health::metrics))
        .route("/openapi.json", get(health::openapi))
        .route(
            "/v1/session",
            get(auth::session::show)
                .post(auth::session::log_in)
                .delete(auth::session::log_out),
        )
        .route("/router/{*path}", any(proxy::upstream::router))
        .route("/api/control/{*path}", any(proxy::upstream::control));
    leader_routes
        .merge(local_routes)
        .fallback(console::serve)
        .method_not_allowed_fallback(async || Problem::method_not_allowed())
        .layer(middleware::from_fn_with_state(
            admin.clone(),
            auth::middleware::authorize,
        ))
        .layer(middleware::from_fn_with_state(
            admin.clone(),
            auth::session::resolve_session,
        ))
        // This layer receives the body, and must run before the two above. Otherwise a client could
        // hold back the body and use its rights long after losing them.
        .layer(middleware::from_fn_with_state(
            admin.clone(),
            auth::audit_object::attach,
        ))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(middleware::from_fn_with_state(
            admin.clone(),
            proxy::upstream::reject_cross_site,
        ))
        .layer(middleware::from_fn(assign_request_id))
        .with_state(admin)
}

/// Rejects a change to the settings or the access rules while they may be rolled back. The change
/// would reuse a version number, and the stores' newer backup would then never be restored.
pub(crate) fn check_config_is_current(ctx: &LeaderContext) -> Result<(), Problem> {
    if ctx.member.may_be_rolled_back() {
        return Err(Problem::unavailable(
            "no store has confirmed the settings and tokens since the placement driver started: \
             start a store first",
        ));
    }
    Ok(())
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
        Ok(_)
            if request
                .extensions()
                .get::<auth::middleware::UnverifiedToken>()
                .is_some() =>
        {
            Problem::denied(AccessDenied::Unknown).into_response()
        }
        Ok(leader_state) => {
            request.extensions_mut().insert(LeaderContext {
                member,
                leader_state,
            });
            request.extensions_mut().insert(admin);
            next.run(request).await
        }
        Err(error) => proxy::forward::to_leader(
            &member,
            request,
            &error,
            (admin.upstreams.tls.as_ref(), &admin.shutdown),
        )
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
