//! Operational endpoints: liveness, readiness, `/version`, `/metrics` and `/openapi.json`.

use http::{Response, StatusCode};
use serde_json::json;

use crate::membership::ETCD_VERSION;
use crate::problem::{Problem, ProblemCode};
use crate::request::RequestContext;
use crate::transport::body::{Body, JSON};

/// Liveness probe: succeeds while the process is running.
pub(super) fn live() -> Response<Body> {
    Body::full(r#"{"status":"ok"}"#).respond(JSON)
}

/// Readiness probe in etcd's format. Deployments of etcd check liveness with `serializable=true`.
pub(super) fn health(ctx: &RequestContext<'_>) -> Response<Body> {
    let reason = ctx.service.membership.not_ready_reason();
    let Some(reason) = reason.filter(|_| !has_parameter(ctx, "serializable=true")) else {
        return Body::full(r#"{"status":"ok","health":"true"}"#).respond(JSON);
    };
    let json = json!({"status": "not ready", "health": "false", "reason": reason});
    let mut response = Body::full(json.to_string()).respond(JSON);
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}

/// Returns true if the query contains `pair`. Probes ignore unknown parameters, as in etcd.
fn has_parameter(ctx: &RequestContext<'_>, pair: &str) -> bool {
    let query = ctx.head.uri.query().unwrap_or_default();
    query.split('&').any(|other| other == pair)
}

/// Returns the version from which etcd clients infer the available API.
pub(super) fn version() -> Response<Body> {
    let json = format!(r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"3.5.0"}}"#);
    Body::full(json).respond(JSON)
}

/// Readiness probe: succeeds if the router can serve data requests.
pub(super) fn ready(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let reason = match has_parameter(ctx, "exclude=linearizable_read") {
        true => ctx.service.membership.rejection_reason(),
        false => ctx.service.membership.not_ready_reason(),
    };
    match reason {
        Some(reason) => Err(Problem::new(ProblemCode::Unavailable, reason)),
        None => Ok(Body::full(r#"{"status":"ready"}"#).respond(JSON)),
    }
}

/// Returns all metrics of the process in the Prometheus text format.
pub(super) fn metrics(ctx: &RequestContext<'_>) -> Response<Body> {
    Body::full((ctx.service.render_metrics)()).respond("text/plain; version=0.0.4; charset=utf-8")
}

/// Returns the committed OpenAPI document, which a test in `openapi.rs` keeps up to date.
pub(super) fn openapi() -> Response<Body> {
    Body::full(include_str!("../../../docs/reference/api/router.json")).respond(JSON)
}
