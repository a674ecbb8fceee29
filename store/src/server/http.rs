//! The store's HTTP endpoints: health, readiness, metrics and debugging.

use std::sync::{Arc, OnceLock};

use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Json, Response};
use axum::routing::get;
use axum::{Extension, Router};
use holdfast_common::env::clock;
use holdfast_common::http::routes::{self, Port, RemotePeer};
use holdfast_common::process::Process;
use holdfast_common::security::tls::{IdentityKind, Tls};
use holdfast_common::telemetry::Audience;
use holdfast_common::types::principal::PrincipalId;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::config::Config;
use crate::host::Host;
use crate::replica::Replica;

/// State shared by the HTTP handlers.
#[derive(Clone)]
pub(crate) struct HttpState {
    pub(super) process: Process,
    /// Set once the store has started.
    host: Arc<OnceLock<Arc<Host>>>,
    shutdown: CancellationToken,
}

impl HttpState {
    /// Creates the state for a store that has not started yet.
    pub(crate) fn new(process: Process, shutdown: CancellationToken) -> Self {
        Self {
            process,
            host: Arc::default(),
            shutdown,
        }
    }

    pub(super) fn has_started(&self) -> bool {
        self.host.get().is_some()
    }

    fn is_removed(&self) -> bool {
        self.host
            .get()
            .is_some_and(|host| host.ctx.removed.is_cancelled())
    }

    /// Marks the store as started and exposes its replicas to the handlers.
    pub(crate) fn set_host(&self, host: Arc<Host>) {
        // Called only once, because a process runs one store.
        let _ = self.host.set(host);
    }
}

/// Starts serving on the configured address, until `stop` is cancelled.
///
/// # Errors
/// Fails if the address cannot be bound.
pub(crate) async fn serve(
    config: &Config,
    tls: Option<Tls>,
    http_state: HttpState,
    stop: CancellationToken,
) -> std::io::Result<()> {
    let routes = Router::new()
        .route("/health", get(health))
        .route("/livez", get(health))
        .route("/ready", get(ready))
        .route("/metrics", get(metrics))
        .route(
            "/debug/ranges",
            get(ranges).route_layer(middleware::from_fn_with_state(
                tls.clone(),
                require_cluster_cert,
            )),
        )
        .with_state(http_state);
    let port = Port {
        name: "store-http",
        address: &config.http,
        advertised: config.advertise_http.as_ref().unwrap_or(&config.http),
        tls,
        routes,
        requires_credentials: Box::new(|| false),
    };
    routes::serve(port, stop).await.map(drop)
}

/// With TLS, restricts a route to cluster nodes and admins, because range boundaries are user keys.
async fn require_cluster_cert(
    State(tls): State<Option<Tls>>,
    Extension(remote): Extension<RemotePeer>,
    request: Request,
    next: Next,
) -> Response {
    let mut is_allowed = true;
    if let Some(tls) = tls {
        let identity = remote.identity.as_ref();
        is_allowed = identity.is_some_and(|identity| identity.kind != IdentityKind::Client);

        // The token is cancelled once the store has the cluster's list of revoked certificates.
        // Until then, this certificate may be on it.
        if is_allowed && !tls.synced().is_cancelled() {
            let detail = "this store has not received the revoked certificates yet";
            let body = Json(json!({"detail": detail}));
            return (StatusCode::SERVICE_UNAVAILABLE, body).into_response();
        }

        // The certificate may have lost its trust since the handshake.
        is_allowed &= !remote.trust.has_ended();
    }

    // An unauthenticated connection may use only a little memory, and this response can be larger.
    // `assign` exempts the connection from that limit.
    if is_allowed && remote.assign(PrincipalId::Anonymous).is_ok() {
        return next.run(request).await;
    }
    let detail = json!({"detail": "a node or admin certificate is required: see `holdfast cert`"});
    (StatusCode::FORBIDDEN, Json(detail)).into_response()
}

/// Health detail for a removed store, whose process is alive but serves nothing.
const REMOVED_DETAIL: &str = "this store was removed from the cluster: its process can be stopped";

async fn health(State(http_state): State<HttpState>) -> Response {
    if http_state.is_removed() {
        let removed = Json(json!({"status": "removed", "detail": REMOVED_DETAIL}));
        return (StatusCode::SERVICE_UNAVAILABLE, removed).into_response();
    }
    Json(json!({"status": "ok"})).into_response()
}

/// Readiness probe: succeeds if the store can serve requests and has caught up since its start.
pub(crate) async fn ready(State(http_state): State<HttpState>) -> Response {
    let state = match http_state.host.get() {
        _ if http_state.shutdown.is_cancelled() => "stopping",
        _ if http_state.is_removed() => "removed",
        None => "starting",
        Some(host) if host.ctx.hibernation.is_log_stalled(clock::now()) => "disk stalled",
        Some(_) if http_state.process.is_catching_up() => "catching up",
        Some(_) => return Json(json!({"status": "ready"})).into_response(),
    };
    (
        StatusCode::SERVICE_UNAVAILABLE,
        Json(json!({"status": state})),
    )
        .into_response()
}

async fn metrics(State(http_state): State<HttpState>) -> Response {
    (
        [(
            header::CONTENT_TYPE,
            "text/plain; version=0.0.4; charset=utf-8",
        )],
        http_state.process.render_metrics(Audience::Public),
    )
        .into_response()
}

async fn ranges(State(http_state): State<HttpState>) -> Json<Value> {
    let mut replicas = http_state
        .host
        .get()
        .map_or_else(Vec::new, |host| host.replicas().to_vec());
    replicas.sort_unstable_by_key(|replica| replica.range);
    Json(json!({"items": replicas.iter().map(|replica| describe(replica)).collect::<Vec<_>>()}))
}

fn describe(replica: &Replica) -> Value {
    let view = replica.shared.get();
    let status = replica.leader_status();
    let descriptor = view.descriptor.as_deref();
    json!({
        "range": replica.range,
        "replica": replica.id,
        "span": descriptor.map(|descriptor| descriptor.span.to_string()),
        "epoch": descriptor.map(|descriptor| descriptor.epoch),
        "replicas": descriptor.map(|descriptor| &descriptor.replicas),
        "term": status.term,
        "is_leader": status.is_leader,
        "leader": replica.leader(),
        "applied": view.applied.map(|applied| json!({
            "term": applied.leader_id.term, "index": applied.index,
        })),
        "last_revision": view.last_revision.to_string(),
        "size_bytes": view.size_bytes,
        "keys": view.keys,
        "pending_writes": replica.pending_writes(),
        "peers": replica.peers().iter().map(|peer| json!({
            "replica": peer.replica, "lag_entries": peer.lag_entries, "live": peer.live,
        })).collect::<Vec<_>>(),
    })
}
