//! Handlers that describe the local process: liveness, readiness, metrics and the OpenAPI document.
//! They are never forwarded.

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use super::{AdminState, openapi};

/// `GET /health`: liveness.
pub(super) async fn health() -> Json<Value> {
    Json(json!({"status": "ok"}))
}

/// `GET /ready`: succeeds if this member belongs to the cluster and can reach a leader.
pub(super) async fn ready(State(admin): State<AdminState>) -> Response {
    let status = match admin.member.get() {
        _ if admin.shutdown.is_cancelled() => "stopping",
        None => "waiting to join",
        Some(member) => match member.confirm_membership().await {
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
    (code, Json(json!({"status": status}))).into_response()
}

/// `GET /metrics`, in the Prometheus text format.
pub(super) async fn metrics(State(admin): State<AdminState>) -> Response {
    (
        [(header::CONTENT_TYPE, "text/plain; version=0.0.4")],
        (admin.render)(),
    )
        .into_response()
}

/// `GET /openapi.json`
pub(super) async fn openapi() -> Response {
    (
        [(header::CONTENT_TYPE, "application/json")],
        openapi::document(),
    )
        .into_response()
}
