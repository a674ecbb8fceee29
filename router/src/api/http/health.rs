//! Operational endpoints: liveness, readiness, `/version`, `/metrics` and `/openapi.json`.
//!
//! A router can be unready in two ways. It may reject requests itself (`rejection_reason`), because
//! it is shutting down, or lacks the range map or current access rules. Or its own test requests to
//! the sequencer and the ranges may fail. `not_ready_reason` covers both. etcd's check
//! `serializable_read` stands for the first, and `linearizable_read` for both.

use holdfast_common::security::acl::MetricsReader;
use holdfast_common::telemetry::Audience;
use http::{Response, StatusCode};
use serde_json::json;

use crate::api::request::{RequestContext, Service};
use crate::api::transport::body::{Body, JSON};
use crate::api::transport::timeout_io::ConnState;
use crate::cluster::membership::ETCD_VERSION;
use crate::problem::{Problem, ProblemCode};

/// The name of a check, and a function that returns the reason why it fails.
type Check = (&'static str, fn(&Service) -> Option<String>);

/// Restarting a router repairs no other process, so it is live while it runs.
const LIVENESS_CHECKS: &[Check] = &[("serializable_read", |_| None)];

/// The checks that etcd has, under their names there. A router has no data that could be corrupt. A
/// server whose replicas are still catching up after its start is the equivalent of a learner.
const READINESS_CHECKS: &[Check] = &[
    ("data_corruption", |_| None),
    ("serializable_read", |it| it.membership.rejection_reason()),
    ("linearizable_read", |it| it.membership.not_ready_reason()),
    ("non_learner", catch_up_reason),
];

fn catch_up_reason(service: &Service) -> Option<String> {
    let reason = "the server is catching up after its start";
    service.process.is_catching_up().then(|| reason.to_owned())
}

/// Returns the checks for `/livez` or `/readyz`, or the one that a further path segment names.
pub(super) fn checks(path: &str) -> Option<&'static [Check]> {
    let (all, rest) = match path.strip_prefix("/livez") {
        Some(rest) => (LIVENESS_CHECKS, rest),
        None => (READINESS_CHECKS, path.strip_prefix("/readyz")?),
    };
    match rest.strip_prefix('/') {
        Some(name) => all.chunks(1).find(|check| check[0].0 == name),
        None => rest.is_empty().then_some(all),
    }
}

/// Runs the [`checks`] that are not in an `exclude` parameter, and responds in etcd's format.
pub(super) fn run_checks(ctx: &RequestContext<'_>) -> Response<Body> {
    let mut text = String::new();
    let mut status = StatusCode::OK;
    for (name, check) in checks(ctx.head.uri.path()).unwrap_or_default() {
        if has_parameter(ctx, &format!("exclude={name}")) {
            continue;
        }
        match check(ctx.service) {
            None => text += &format!("[+]{name} ok\n"),
            Some(reason) => {
                text += &format!("[-]{name} failed: {reason}\n");
                status = StatusCode::SERVICE_UNAVAILABLE;
            }
        }
    }

    if status.is_success() {
        if !has_parameter(ctx, "verbose") {
            text.clear();
        }
        text += "ok\n";
    }
    let mut response = Body::full(text).respond("text/plain; charset=utf-8");
    *response.status_mut() = status;
    response
}

/// `/health`: a readiness probe in etcd's format. Deployments of etcd check liveness with
/// `serializable=true`, so with that parameter it always succeeds.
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

/// Returns true if the query contains `wanted`, which is a name or a `name=value` pair. Probes
/// ignore unknown parameters, as in etcd.
fn has_parameter(ctx: &RequestContext<'_>, wanted: &str) -> bool {
    let query = ctx.head.uri.query().unwrap_or_default();
    query
        .split('&')
        .any(|pair| pair == wanted || pair.split('=').next() == Some(wanted))
}

/// Returns the version from which etcd clients infer the available API.
pub(super) fn version() -> Response<Body> {
    let version = ETCD_VERSION;
    let json = json!({"etcdserver": version, "etcdcluster": version, "storage": version});
    Body::full(json.to_string()).respond(JSON)
}

/// Readiness probe: succeeds if the router can serve data requests, and its server has caught up.
pub(super) fn ready(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let reason = if has_parameter(ctx, "exclude=linearizable_read") {
        ctx.service.membership.rejection_reason()
    } else {
        ctx.service.membership.not_ready_reason()
    };
    match reason.or_else(|| catch_up_reason(ctx.service)) {
        Some(reason) => Err(Problem::new(ProblemCode::Unavailable, reason)),
        None => Ok(Body::full(r#"{"status":"ready"}"#).respond(JSON)),
    }
}

/// Returns all metrics of the process in the Prometheus text format. Only a
/// [`MetricsReader`] gets the names of users and rules.
pub(super) fn metrics(ctx: &RequestContext<'_>, conn_state: &ConnState) -> Response<Body> {
    let reader = ctx.metrics_reader(conn_state);
    let audience = reader.map_or(Audience::Public, |_| Audience::Trusted);
    let mut text = ctx.service.process.render_metrics(audience);

    // The metrics identify users by ID. Adding their names copies the text, so the names are
    // omitted if there is no memory for that.
    if reader == Some(MetricsReader::Authenticated)
        && let Ok(public) = str::from_utf8(&text)
        && ctx.response_memory.cover(text.len()).is_ok()
    {
        text = ctx.service.authorizer.usage.with_names(public).into();
    }
    Body::full(text).respond("text/plain; version=0.0.4; charset=utf-8")
}

/// Returns the committed OpenAPI document, which a test in `openapi.rs` keeps up to date.
pub(super) fn openapi() -> Response<Body> {
    Body::full(include_str!("../../../../docs/reference/api/router.json")).respond(JSON)
}
