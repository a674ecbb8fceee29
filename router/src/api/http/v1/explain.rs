//! JSON description of how a request was routed and where its time went. It is the response of
//! `/v1/explain/{key}`, and the `x-explain` header of a request with `explain=1`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_common::proto::kv::ReadPath;
use holdfast_common::proto::timing::StoreTiming;
use holdfast_common::security::acl::AccessAction;
use holdfast_common::types::range::Role;
use http::Response;
use http::header::{HeaderName, HeaderValue};
use serde_json::{Value, json};

use super::kv::key_from_path;
use crate::api::http::codec::query::Query;
use crate::api::request::RequestContext;
use crate::api::transport::body::{Body, JSON};
use crate::cluster::diagnostics::timeline::{self, Attempts};
use crate::cluster::routing::range_cache::CachedRoute;
use crate::problem::Problem;

/// Response header that carries the explanation.
const X_EXPLAIN: HeaderName = HeaderName::from_static("x-explain");

/// Reads the key that starts at `key_offset` in the path and responds with the explanation.
pub(crate) async fn handle(
    ctx: &RequestContext<'_>,
    key_offset: usize,
) -> Result<Response<Body>, Problem> {
    let head = &ctx.head;
    let key = key_from_path(&head.uri.path()[key_offset..])?;
    ctx.authorize_key(AccessAction::Read, key.as_bytes())?;
    let query = Query::parse(head.uri.query(), &["consistency", "timeout_ms"])?;
    let read_consistency = query.read_consistency()?;
    let timeout = query.timeout()?;

    let sender = &ctx.service.sender;
    let mut get = ctx.reads().get(key.clone(), read_consistency.consistency)?;
    let (read, attempts) = timeline::explain(sender.send(&mut get, ctx.started + timeout)).await;
    let read = read?;

    let mut json = describe(ctx, &attempts, read.staleness_ms);
    insert_bytes(&mut json, "key", key.as_bytes());
    json["found"] = read.record.is_some().into();
    if let Some(record) = read.record {
        ctx.charge_read(record.value.len());
        json["revision"] = record.revision.to_string().into();
        json["value_bytes"] = record.value.len().into();
    }
    Ok(Body::full(json.to_string() + "\n").respond(JSON))
}

/// Adds the `x-explain` header.
pub(crate) fn add_header(response: &mut Response<Body>, json: Value) {
    // Header values must be printable ASCII. JSON escapes other characters as UTF-16 code units.
    let text: String = json
        .to_string()
        .encode_utf16()
        .map(|unit| match u8::try_from(unit) {
            Ok(byte @ b' '..=b'~') => char::from(byte).to_string(),
            _ => format!("\\u{unit:04x}"),
        })
        .collect();
    if let Ok(text) = HeaderValue::try_from(text) {
        response.headers_mut().insert(X_EXPLAIN, text);
    }
}

/// Describes the route and the attempts of a successful operation, and breaks its latency down into
/// router, network and store. `staleness_ms` is reported only for a read.
pub(crate) fn describe(ctx: &RequestContext<'_>, attempts: &Attempts, staleness_ms: u64) -> Value {
    let first = &attempts.first;
    let was_cached = first.first().is_some_and(|call| call.target.is_some());
    let listed = first.iter().map(|call| {
        let store = call.target.map(|(_, store)| store);
        json!({"store_id": store, "us": call.us, "failed": call.failure})
    });

    // Failed attempts and backoffs count as router time.
    let last = attempts.succeeded.clone().unwrap_or_default();
    let total_us = ctx.started.elapsed().as_micros() as u64;
    let store_us = last.store.map_or(0, |timing| timing.total_us());
    let us = json!({
        "total": total_us,
        "router": total_us.saturating_sub(last.us),
        "network": last.us.saturating_sub(store_us),
        "store": store_us,
    });

    json!({
        "range": attempts.route.as_ref().map(|route| describe_range(ctx, route)),
        "cache": if was_cached { "hit" } else { "miss" },
        "retries": attempts.count.saturating_sub(1),
        "attempts": Value::from_iter(listed),
        "us": us,
        "store": describe_store(last.store, staleness_ms),
    })
}

/// Describes how the store executed a read or a write.
fn describe_store(timing: Option<StoreTiming>, staleness_ms: u64) -> Value {
    match timing {
        Some(StoreTiming::Read {
            us: [wait, read],
            replica,
            path,
            applied,
        }) => json!({
            "replica_id": replica,
            "path": match path {
                ReadPath::Lease => "lease",
                ReadPath::ReadIndex => "read_index",
                ReadPath::Stale => "stale",
            },
            "applied_index": applied,
            "staleness_ms": staleness_ms,
            "wait_us": wait,
            "read_us": read,
        }),
        Some(StoreTiming::Write {
            us: [wait, revision, replicate, apply],
            replica,
            writes_in_entry,
        }) => json!({
            "replica_id": replica,
            "writes_in_entry": writes_in_entry,
            "queue_us": wait.saturating_add(revision),
            "commit_us": replicate.saturating_add(apply),
        }),
        _ => Value::Null,
    }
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
    let mut json = json!({
        "id": descriptor.id,
        "epoch": {"bounds": descriptor.epoch.bounds, "membership": descriptor.epoch.membership},
        "replicas": Value::from_iter(replicas),
        "leader_store": route.leader,
    });

    let span = &descriptor.span;
    for (name, bound) in [("start", span.start()), ("end", span.end())] {
        if bound.is_empty() || ctx.may_read(bound) {
            insert_bytes(&mut json, name, bound);
        }
    }
    json
}

/// Inserts `bytes` as text under `name`, or as `{name}_base64` if they are not UTF-8.
fn insert_bytes(json: &mut Value, name: &str, bytes: &[u8]) {
    match str::from_utf8(bytes) {
        Ok(text) => json[name] = text.into(),
        Err(_) => json[format!("{name}_base64")] = STANDARD.encode(bytes).into(),
    }
}
