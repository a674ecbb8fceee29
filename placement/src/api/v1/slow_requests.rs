//! Handler for the slow-request log.

use axum::Extension;
use axum::extract::RawQuery;
use axum::response::Response;
use holdfast_common::proto::router::{SlowCall, SlowRequest};
use serde_json::{Map, Value, json};

use crate::api::LeaderContext;
use crate::api::json::put_key;
use crate::api::pagination::PageRequest;
use crate::api::problem::Problem;
use crate::api::query::Query;

/// `GET /v1/slow-requests`: slow requests since this member became leader, newest first.
pub(crate) async fn list(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    let page = PageRequest::from_query(&Query::parse(raw_query.as_deref(), &["limit", "cursor"])?)?;
    let log = ctx.leader_state.slow_requests.lock();
    let entries = log.list(page.start_id()?.unwrap_or(u64::MAX));
    Ok(page.respond(
        entries.map(|(id, router, request)| {
            (id.to_be_bytes().to_vec(), describe(id, router, request))
        }),
    ))
}

fn describe(id: u64, router: &str, request: &SlowRequest) -> Value {
    let mut item = json!({
        "id": id,
        "at_ms": request.at_ms,
        "router": router,
        "request_id": request.request_id,
        "trace_id": request.trace_id,
        "principal": request.principal,
        "op": request.op,
        "status": request.status,
        "us": request.us,
        "calls": request.calls,
        "failures": request.failures,
        "attempts": request.attempts.iter().map(describe_call).collect::<Value>(),
    });
    if let Value::Object(fields) = &mut item {
        put_key(fields, "key", &request.key);
    }
    item
}

fn describe_call(call: &SlowCall) -> Value {
    let stages = call.store.iter().flat_map(|timing| timing.stages());
    let stages: Map<_, _> = stages
        .map(|(name, us)| (format!("{name}_us"), us.into()))
        .collect();
    let (range, store) = call.target.unzip();
    json!({
        "call": call.name,
        "range_id": range,
        "store_id": store,
        "start_us": call.start_us,
        "us": call.us,
        "failed": call.failed,
        "store": stages,
    })
}
