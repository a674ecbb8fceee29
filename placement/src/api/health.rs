//! Handlers that describe the local process: liveness, readiness, metrics and the OpenAPI document.
//! Unlike other admin requests, they are never forwarded to the leader.

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use holdfast_api::cluster::Probe;
use holdfast_common::env::clock;
use holdfast_common::http::routes::RemotePeer;
use holdfast_common::telemetry::Audience;

use crate::api::state::AdminState;

/// `GET /health`: liveness.
pub(super) async fn health() -> Json<Probe> {
    let status = "ok".to_owned();
    Json(Probe { status })
}

/// `GET /ready`: succeeds if this member belongs to the cluster and can reach a leader.
pub(super) async fn ready(State(admin): State<AdminState>) -> Response {
    let status = match admin.member.get() {
        _ if admin.shutdown.is_cancelled() => "stopping",
        None => "waiting to join",
        Some(member) => match admin
            .membership_check
            .run(member.confirm_membership())
            .await
        {
            Some(true) if admin.process.is_catching_up() => "catching up",
            Some(true) => "ready",
            Some(false) => "removed",
            None => "no leader",
        },
    };
    let code = if status == "ready" {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let status = status.to_owned();
    (code, Json(Probe { status })).into_response()
}

/// `GET /metrics`, in the Prometheus text format. The series of placement rules need a credential.
pub(super) async fn metrics(
    State(admin): State<AdminState>,
    remote: Option<Extension<RemotePeer>>,
    request_headers: HeaderMap,
) -> impl IntoResponse {
    let remote = remote.unwrap_or_default();
    let authorization = request_headers.get(header::AUTHORIZATION);
    let authorization = authorization.map(|value| value.to_str().unwrap_or_default());
    let table = admin.access_table();
    let reader = table.metrics_reader(authorization, remote.identity.as_ref(), clock::wall_ms());

    // Only the leader reports the series of placement rules. It also has the current access rules
    // and revoked certificates, whereas a follower might accept a credential that was withdrawn.
    let audience = if reader.is_some() && admin.is_leader() && !remote.trust.has_ended() {
        Audience::Trusted
    } else {
        Audience::Public
    };
    let headers = [(header::CONTENT_TYPE, "text/plain; version=0.0.4")];
    (headers, admin.process.render_metrics(audience))
}

/// `GET /openapi.json`
pub(super) async fn openapi() -> impl IntoResponse {
    let document = include_str!("../../../docs/reference/api/placement.json");
    ([(header::CONTENT_TYPE, "application/json")], document)
}
