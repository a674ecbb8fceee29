//! JSON description of how a request was routed and where its time went. It is the response of
//! `/v1/explain/{key}`, and the `x-explain` header of a request with `explain=1`.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_common::proto::kv::{ExplainGetResponse, ExplainWriteResponse, ReadPath};
use holdfast_common::security::acl::AccessAction;
use holdfast_common::types::range::Role;
use http::header::{HeaderName, HeaderValue};
use http::{Method, Response};
use serde_json::{Map, Value, json};

use super::kv::key_from_path;
use crate::http::codec::query::Query;
use crate::kv::explain::{AttemptTrace, ExplainGet};
use crate::kv::point::GetOp;
use crate::problem::Problem;
use crate::request::RequestContext;
use crate::routing::range_cache::CachedRoute;
use crate::transport::body::{Body, JSON};

/// Methods allowed on `/v1/explain/{key}`.
pub(crate) const ALLOW: &str = "GET";

/// Response header that carries the explanation.
const X_EXPLAIN: HeaderName = HeaderName::from_static("x-explain");

/// Reads the key that starts at `key_offset` in the path and responds with the explanation.
pub(crate) async fn handle(
    ctx: &RequestContext<'_>,
    key_offset: usize,
) -> Result<Response<Body>, Problem> {
    let head = &ctx.head;
    if head.method != Method::GET {
        return Err(Problem::method_not_allowed(ALLOW));
    }
    let key = key_from_path(&head.uri.path()[key_offset..])?;
    ctx.authorize_key(AccessAction::Read, key.as_bytes())?;
    let query = Query::parse(head.uri.query(), &["consistency", "timeout_ms"])?;
    let (read_consistency, timeout) = (query.read_consistency()?, query.timeout()?);
    let sender = &ctx.service.sender;
    let mut get = ExplainGet::new(GetOp::new(
        sender,
        key.clone(),
        read_consistency.consistency,
    ));
    let explained = sender.send(&mut get, ctx.started + timeout).await?;
    let mut json = Map::new();
    insert_bytes(&mut json, "key", key.as_bytes());
    let record = explained.response.record.as_ref();
    json.insert("found".to_owned(), record.is_some().into());
    if let Some(record) = record {
        json.insert("revision".to_owned(), record.revision.to_string().into());
        json.insert("value_bytes".to_owned(), record.value.len().into());
    }
    json.extend(describe_read(ctx, &get.trace, &explained));
    Ok(Body::full(Value::Object(json).to_string() + "\n").respond(JSON))
}

/// Describes how a read was executed.
pub(crate) fn describe_read(
    ctx: &RequestContext<'_>,
    trace: &AttemptTrace,
    explained: &ExplainGetResponse,
) -> Map<String, Value> {
    let store_us = explained.wait_us + explained.read_us;
    let mut json = describe_route(ctx, trace, store_us);
    let path = match explained.path {
        ReadPath::Lease => "lease",
        ReadPath::ReadIndex => "read_index",
        ReadPath::Stale => "stale",
    };
    let store = json!({
        "replica_id": explained.replica,
        "path": path,
        "applied_index": explained.applied,
        "staleness_ms": explained.response.staleness_ms,
        "wait_us": explained.wait_us,
        "read_us": explained.read_us,
    });
    json.insert("store".to_owned(), store);
    json
}

/// Describes how a write was executed.
pub(crate) fn describe_write(
    ctx: &RequestContext<'_>,
    trace: &AttemptTrace,
    explained: &ExplainWriteResponse,
) -> Map<String, Value> {
    let store_us = explained.queue_us + explained.commit_us;
    let mut json = describe_route(ctx, trace, store_us);
    let store = json!({
        "replica_id": explained.replica,
        "writes_in_entry": explained.writes_in_entry,
        "queue_us": explained.queue_us,
        "commit_us": explained.commit_us,
    });
    json.insert("store".to_owned(), store);
    json
}

/// Adds the `x-explain` header.
pub(crate) fn add_header(response: &mut Response<Body>, json: Map<String, Value>) {
    // Header values must be printable ASCII. JSON escapes other characters as UTF-16 code units.
    let text: String = Value::Object(json)
        .to_string()
        .encode_utf16()
        .map(|unit| match u8::try_from(unit) {
            Ok(byte @ b' '..=b'~') => char::from(byte).to_string(),
            _ => format!("\\u{unit:04x}"),
        })
        .collect();
    response.headers_mut().extend(
        HeaderValue::from_str(&text)
            .ok()
            .map(|text| (X_EXPLAIN, text)),
    );
}

/// Describes the route and attempts, and breaks the latency down into router, network and store.
fn describe_route(
    ctx: &RequestContext<'_>,
    trace: &AttemptTrace,
    store_us: u64,
) -> Map<String, Value> {
    let attempts = trace.attempts.iter().map(|attempt| {
        json!({
            "store_id": attempt.store,
            "us": micros(attempt.elapsed),
            "failed": attempt.failure.map(|failure| failure.to_string()),
        })
    });
    let total_us = micros(ctx.started.elapsed());
    let last_us = trace
        .attempts
        .last()
        .map_or(0, |attempt| micros(attempt.elapsed));
    let mut json = Map::new();
    json.insert(
        "range".to_owned(),
        trace
            .route
            .as_ref()
            .map_or(Value::Null, |route| describe_range(ctx, route)),
    );
    json.insert(
        "cache".to_owned(),
        if trace.was_cache_hit() { "hit" } else { "miss" }.into(),
    );
    json.insert("retries".to_owned(), trace.count.saturating_sub(1).into());
    json.insert("attempts".to_owned(), attempts.collect());
    json.insert(
        "us".to_owned(),
        json!({
            "total": total_us,
            "router": total_us.saturating_sub(last_us),
            "network": last_us.saturating_sub(store_us),
            "store": store_us,
        }),
    );
    json
}

/// Describes a range. Its bounds are keys, so each is included only if the principal may read it.
fn describe_range(ctx: &RequestContext<'_>, route: &CachedRoute) -> Value {
    let descriptor = &route.descriptor;
    let replicas = descriptor.replicas.iter().map(|replica| {
        let role = match replica.role {
            Role::Voter => "voter",
            Role::Learner => "learner",
            Role::Outgoing => "outgoing",
        };
        json!({"id": replica.id, "store_id": replica.store, "role": role})
    });
    let mut json = Map::new();
    json.insert("id".to_owned(), json!(descriptor.id));
    for (name, bound) in [
        ("start", descriptor.span.start()),
        ("end", descriptor.span.end()),
    ] {
        if bound.is_empty() || ctx.may_read(bound) {
            insert_bytes(&mut json, name, bound);
        }
    }
    json.insert(
        "epoch".to_owned(),
        json!({"bounds": descriptor.epoch.bounds, "membership": descriptor.epoch.membership}),
    );
    json.insert("replicas".to_owned(), replicas.collect());
    json.insert("leader_store".to_owned(), json!(route.leader));
    Value::Object(json)
}

/// Inserts `bytes` as text under `name`, or as `{name}_base64` if they are not UTF-8.
fn insert_bytes(json: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match str::from_utf8(bytes) {
        Ok(text) => json.insert(name.to_owned(), text.into()),
        Err(_) => json.insert(format!("{name}_base64"), STANDARD.encode(bytes).into()),
    };
}

fn micros(duration: Duration) -> u64 {
    duration.as_micros() as u64
}
