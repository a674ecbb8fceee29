//! Operational endpoints: `/health`, `/ready`, `/version` and `/metrics`.

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Method, Response};

use super::RequestContext;
use super::grpc::ETCD_VERSION;
use super::problem::{Problem, ProblemCode};
use super::transport::body::Body;

/// Content type of the Prometheus text format.
const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Liveness probe: succeeds while the process is running. etcd's probes read the `health` field,
/// which gives the readiness.
pub(super) fn health(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    require_get_or_head(ctx)?;
    let is_ready = ctx.service.membership.not_ready_reason().is_none();
    let json = format!(r#"{{"status":"ok","health":"{is_ready}"}}"#);
    Ok(response_with_type(json.into(), "application/json"))
}

/// Returns the version from which etcd clients infer the available API.
pub(super) fn version(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    require_get_or_head(ctx)?;
    let json = format!(r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"3.5.0"}}"#);
    Ok(response_with_type(json.into(), "application/json"))
}

/// Readiness probe: succeeds if the router can serve data requests.
pub(super) fn ready(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    require_get_or_head(ctx)?;
    if let Some(reason) = ctx.service.membership.not_ready_reason() {
        return Err(Problem::new(ProblemCode::Unavailable, reason));
    }
    Ok(response_with_type(
        Bytes::from_static(b"{\"status\":\"ready\"}"),
        "application/json",
    ))
}

/// Returns all metrics of the process.
pub(super) fn metrics(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    require_get_or_head(ctx)?;
    Ok(response_with_type(
        (ctx.service.render_metrics)(),
        METRICS_CONTENT_TYPE,
    ))
}

fn require_get_or_head(ctx: &RequestContext<'_>) -> Result<(), Problem> {
    if matches!(ctx.head.method, Method::GET | Method::HEAD) {
        return Ok(());
    }
    Err(Problem::method_not_allowed("GET, HEAD"))
}

fn response_with_type(bytes: Bytes, content_type: &'static str) -> Response<Body> {
    let mut response = Response::new(Body::full(bytes));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
