//! Operational endpoints: `/health`, `/ready`, `/version`, `/metrics` and `/openapi.json`.

use http::Response;

use crate::membership::ETCD_VERSION;
use crate::problem::{Problem, ProblemCode};
use crate::request::RequestContext;
use crate::transport::body::{Body, JSON};

/// Liveness probe: succeeds while the process is running. etcd's probes read the `health` field,
/// which gives the readiness.
pub(super) fn health(ctx: &RequestContext<'_>) -> Response<Body> {
    let is_ready = ctx.service.membership.not_ready_reason().is_none();
    Body::full(format!(r#"{{"status":"ok","health":"{is_ready}"}}"#)).respond(JSON)
}

/// Returns the version from which etcd clients infer the available API.
pub(super) fn version() -> Response<Body> {
    let json = format!(r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"3.5.0"}}"#);
    Body::full(json).respond(JSON)
}

/// Readiness probe: succeeds if the router can serve data requests.
pub(super) fn ready(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    match ctx.service.membership.not_ready_reason() {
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
