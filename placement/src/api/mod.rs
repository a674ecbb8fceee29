//! The admin API over HTTP: one file a resource. Any member answers: one that does not lead hands the request on.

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
use holdfast_common::rpc::tcp::TcpListener;
use holdfast_common::security::acl::Denied;
use holdfast_common::security::csrf::Names;
use holdfast_common::security::tls;
use holdfast_common::security::tls::Tls;
use holdfast_common::security::tls::listener::Listener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::auth::middleware::Guard;
use self::auth::session::Register;
use self::problem::Problem;
use self::proxy::relay::Verbatim;
pub(crate) use self::proxy::relay::fetch_text;
pub use self::proxy::upstream::Upstreams;
pub(crate) use self::v1::live::Pictures;
use crate::coordinator::leader_state::Lead;
use crate::coordinator::member::Member;
use crate::server::config::Config;
use crate::server::process::Render;

/// Largest body of a request, in bytes.
const MAX_BODY_BYTES: usize = 64 * 1024;

/// Longest request id that is taken from a client, in bytes.
const MAX_REQUEST_ID_BYTES: usize = 128;

const REQUEST_ID: &str = "x-request-id";

/// What the handlers look at.
#[derive(Clone)]
pub struct Admin {
    member: Arc<OnceLock<Arc<Member>>>,
    upstreams: Arc<Upstreams>,
    render: Render,
    guard: Arc<Guard>,
    sessions: Arc<Register>,
    /// By which requests may call this member that need no credential.
    names: Names,
    insecure: bool,
    shutdown: CancellationToken,
}

/// How a member was told to deal with strangers.
#[derive(Clone, Copy, Debug, Default)]
pub struct Posture {
    /// It asks for credentials even before the rules do.
    pub demands_credentials: bool,
    /// It was started with `--insecure`, which the console says.
    pub insecure: bool,
}

impl Admin {
    /// The window on the member that `member` will hold once it is admitted.
    pub fn new(
        member: Arc<OnceLock<Arc<Member>>>,
        upstreams: Arc<Upstreams>,
        render: Render,
        posture: Posture,
        shutdown: CancellationToken,
    ) -> Self {
        Self {
            member,
            upstreams,
            render,
            guard: Arc::new(Guard::new(posture.demands_credentials)),
            sessions: Arc::default(),
            names: Names::default(),
            insecure: posture.insecure,
            shutdown,
        }
    }
}

/// The leading member, which every handler under `/v1` is given.
#[derive(Clone)]
pub(crate) struct Leading {
    member: Arc<Member>,
    lead: Arc<Lead>,
}

/// Serves at the configured address until `ended`.
///
/// # Errors
/// The address can't be bound.
pub async fn serve(
    config: &Config,
    tls: Option<Tls>,
    mut admin: Admin,
    ended: CancellationToken,
) -> io::Result<JoinHandle<()>> {
    let listener = TcpListener::bind(config.http.as_str()).await?;
    admin.names = Names::new(listener.local_addr()?, tls.is_some(), &config.http_address());
    let listener = Listener::new(listener, tls);
    Ok(tls::serve(listener, routes(admin), ended))
}

fn routes(admin: Admin) -> Router {
    let led = Router::new()
        .route("/v1/cluster", get(v1::cluster::show))
        .route(
            "/v1/placement/transfer-leader",
            post(v1::cluster::transfer_leader),
        )
        .route("/v1/placement/add", post(v1::member_add::add))
        .route("/v1/placement/remove", post(v1::cluster::remove_member))
        .route("/v1/stores", get(v1::stores::list))
        .route("/v1/stores/{id}", get(v1::stores::show))
        .route("/v1/stores/{id}/drain", post(v1::decommission::drain))
        .route(
            "/v1/stores/{id}/decommission",
            post(v1::decommission::decommission),
        )
        .route("/v1/stores/{id}/resume", post(v1::decommission::resume))
        .route("/v1/ranges", get(v1::ranges::list))
        .route("/v1/ranges/split", post(v1::ranges::split))
        .route("/v1/ranges/{id}", get(v1::ranges::show))
        .route("/v1/ranges/{id}/move", post(v1::ranges::move_replica))
        .route(
            "/v1/ranges/{id}/transfer-leader",
            post(v1::ranges::transfer_leader),
        )
        .route("/v1/ranges/{id}/merge", post(v1::ranges::merge))
        .route("/v1/ranges/{id}/check", post(v1::consistency_check::range))
        .route("/v1/ranges/{id}/scatter", post(v1::presplit::scatter_one))
        .route("/v1/presplits/{id}", get(v1::presplit::show))
        .route("/v1/ranges/{id}/recover", post(v1::unsafe_recovery::range))
        .route("/v1/recover", post(v1::unsafe_recovery::all))
        .route("/v1/plan", post(v1::plan::ask))
        .route("/v1/operators", get(v1::operators::list))
        .route(
            "/v1/operators/{id}",
            get(v1::operators::show).delete(v1::operators::cancel),
        )
        .route("/v1/decisions", get(v1::decisions::list))
        .route("/v1/live", get(v1::live::follow))
        .route("/v1/config", get(v1::settings::show).patch(v1::settings::patch))
        .route("/v1/heatmap", get(v1::heatmap::show))
        .route("/v1/tokens", get(v1::tokens::list).post(v1::tokens::create))
        .route("/v1/tokens/{id}", axum::routing::delete(v1::tokens::revoke))
        .route("/v1/auth", get(v1::tokens::show).put(v1::tokens::demand))
        .route_layer(middleware::from_fn_with_state(admin.clone(), led_here));
    let own = Router::new()
        .route("/health", get(health::health))
        .route("/ready", get(health::ready))
        .route("/metrics", get(health::metrics))
        .route("/openapi.json", get(health::openapi))
        .route(
            "/v1/session",
            get(auth::session::show)
                .post(auth::session::open)
                .delete(auth::session::close),
        )
        .route("/router/{*path}", any(proxy::upstream::router))
        .route("/api/control/{*path}", any(proxy::upstream::control));
    led.merge(own)
        .fallback(console::serve)
        .method_not_allowed_fallback(async || Problem::method_not_allowed())
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(middleware::from_fn_with_state(
            admin.clone(),
            auth::middleware::check,
        ))
        .layer(middleware::from_fn_with_state(
            admin.clone(),
            auth::session::recognise,
        ))
        .layer(middleware::from_fn_with_state(
            admin.clone(),
            proxy::upstream::own_pages,
        ))
        .layer(middleware::from_fn(identified))
        .with_state(admin)
}

/// Hands the request to the leading member, or to the handler if that is this one.
async fn led_here(State(admin): State<Admin>, mut request: Request, next: Next) -> Response {
    let Some(member) = admin.member.get().cloned() else {
        return Problem::not_bootstrapped().into_response();
    };
    match member.lead() {
        // It began to lead after the request was looked at.
        Ok(_)
            if request
                .extensions()
                .get::<auth::middleware::Unvouched>()
                .is_some() =>
        {
            Problem::denied(Denied::Unknown).into_response()
        }
        Ok(lead) => {
            request.extensions_mut().insert(Leading { member, lead });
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

/// Gives every request an id, and every problem document the id of its request.
async fn identified(mut request: Request, next: Next) -> Response {
    let given = request
        .headers()
        .get(REQUEST_ID)
        .filter(|id| is_plain(id))
        .cloned();
    let minted = || HeaderValue::from_str(&format!("{:016x}", clock::random_id()));
    let id = given
        .or_else(|| minted().ok())
        .unwrap_or_else(|| HeaderValue::from_static("none"));
    request.headers_mut().insert(REQUEST_ID, id.clone());
    let mut response = next.run(request).await;
    let is_ours = response.extensions().get::<Verbatim>().is_none();
    if let Some(problem) = response
        .extensions()
        .get::<Problem>()
        .cloned()
        .or_else(|| Problem::unsaid(&response))
        .filter(|_| is_ours)
    {
        response = problem.document(id.to_str().unwrap_or_default());
    }
    response.headers_mut().insert(REQUEST_ID, id);
    response
}

fn is_plain(id: &HeaderValue) -> bool {
    (1..=MAX_REQUEST_ID_BYTES).contains(&id.len())
        && id
            .to_str()
            .is_ok_and(|id| id.chars().all(|c| c.is_ascii_graphic()))
}
