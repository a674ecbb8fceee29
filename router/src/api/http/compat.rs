//! Compatibility routes for clients written for Holdfast's predecessors (Axon, ConsensusKV and
//! kvstore): `/kv`, `/kv/{key}`, `/set`, `/get`, `/delete`, `/status`, `/join` and `/leave`. The
//! data routes are thin wrappers around the `/v1` operations, with keys and values as JSON strings.

use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::proto::kv::{Mutation, WriteOutcome};
use holdfast_common::proto::method;
use holdfast_common::proto::router::HealthResponse;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::DEFAULT_DEADLINE;
use holdfast_common::types::revision::Revision;
use http::header::AUTHORIZATION;
use http::{Method, Response};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::codec::query::{Query, invalid};
use super::codec::{idempotency, json};
use super::v1::listing::ListingFormat;
use super::v1::scan::{self, ScanResponder};
use super::v1::{kv, operations};
use crate::api::request::{RequestContext, stores};
use crate::api::transport::body::{Body, JSON};
use crate::cluster::dispatch::revisions::ReadPoint;
use crate::data::admission::Write;
use crate::data::kv::point::ReadConsistency;
use crate::data::kv::scan::ScanOptions;
use crate::metrics::RequestOp;
use crate::problem::Problem;

/// A compatibility route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CompatRoute {
    /// A single key. Holds the offset of the key in the path.
    Key(usize),
    /// All key-value pairs.
    List,
    Set,
    Get,
    Delete,
    Status,
    Join,
    Leave,
}

const KEY_PREFIX: &str = "/kv/";

/// Maximum time that `/status` waits for the placement driver.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);

impl CompatRoute {
    /// Returns the route for a raw path, if there is one.
    pub(super) fn from_path(path: &str) -> Option<Self> {
        Some(match path {
            "/kv" => Self::List,
            "/set" => Self::Set,
            "/get" => Self::Get,
            "/delete" => Self::Delete,
            "/status" => Self::Status,
            "/join" => Self::Join,
            "/leave" => Self::Leave,
            path if path.starts_with(KEY_PREFIX) => Self::Key(KEY_PREFIX.len()),
            _ => return None,
        })
    }

    pub(super) fn allow(self) -> &'static str {
        match self {
            Self::Key(_) => "GET, PUT, DELETE",
            Self::Set | Self::Delete | Self::Leave => "POST",
            Self::List | Self::Get | Self::Status | Self::Join => "GET",
        }
    }

    /// Returns the operation under which a request is counted in metrics.
    pub(super) fn op(self, method: &Method) -> RequestOp {
        match (method.as_str(), self) {
            ("GET", Self::Key(_) | Self::Get) => RequestOp::Get,
            ("PUT", Self::Key(_)) | ("POST", Self::Set) => RequestOp::Put,
            ("DELETE", Self::Key(_)) | ("POST", Self::Delete) => RequestOp::Delete,
            ("GET", Self::List) => RequestOp::Scan,
            _ => RequestOp::Other,
        }
    }
}

/// Text value for the key in the path.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct ValueBody {
    value: String,
}

/// A text key and its text value.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct KeyValueBody {
    key: String,
    value: String,
}

/// A text key.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct KeyBody {
    key: String,
}

/// The store to decommission.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct LeaveBody {
    /// Name, ID or RPC address of the store.
    #[serde(deserialize_with = "string_or_number")]
    node_id: String,
}

fn string_or_number<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    match serde_json::Value::deserialize(deserializer)? {
        serde_json::Value::String(text) => Ok(text),
        serde_json::Value::Number(id) => Ok(id.to_string()),
        _ => Err(serde::de::Error::custom("expected a string or a number")),
    }
}

/// Handles a request to a compatibility route.
pub(super) async fn handle(
    ctx: &mut RequestContext<'_>,
    route: CompatRoute,
) -> Result<Response<Body>, Problem> {
    match route {
        CompatRoute::Key(key_offset) => handle_key(ctx, key_offset).await,
        CompatRoute::Set => set(ctx).await,
        CompatRoute::Get => get_value(ctx).await,
        CompatRoute::Delete => delete(ctx).await,
        CompatRoute::List => list_all(ctx).await,
        CompatRoute::Status => status(ctx).await,
        CompatRoute::Join => join(ctx),
        CompatRoute::Leave => leave(ctx).await,
    }
}

async fn handle_key(
    ctx: &mut RequestContext<'_>,
    key_offset: usize,
) -> Result<Response<Body>, Problem> {
    Query::parse(ctx.head.uri.query(), &[])?;
    let key = kv::key_from_path(&ctx.head.uri.path()[key_offset..])?;
    match ctx.head.method {
        Method::PUT => {
            let ValueBody { value } = read_json_body(ctx, "{\"value\": \"…\"}").await?;
            execute_put(ctx, key, value).await
        }
        Method::DELETE => execute_delete(ctx, key).await,
        _ => {
            let consistency = ReadConsistency::LINEARIZABLE;
            let (record, _) = kv::read(ctx, key.clone(), consistency, DEFAULT_DEADLINE).await?;
            let json = pair_json(&key, &record.value, record.revision, record.expires_ms);
            Ok(kv::value_body(ctx, json)?.respond(JSON))
        }
    }
}

async fn set(ctx: &mut RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let KeyValueBody { key, value } =
        read_json_body(ctx, "{\"key\": \"…\", \"value\": \"…\"}").await?;
    execute_put(ctx, kv::key_from_bytes(key.into())?, value).await
}

async fn get_value(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let key = Query::parse(ctx.head.uri.query(), &["key"])?.owned("key");
    let key = kv::key_from_bytes(key.ok_or_else(|| invalid("missing parameter: use /get?key=…"))?)?;
    let (record, _) = kv::read(ctx, key, ReadConsistency::LINEARIZABLE, DEFAULT_DEADLINE).await?;
    kv::value_response(ctx, record.value, "text/plain; charset=utf-8")
}

async fn delete(ctx: &mut RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let KeyBody { key } = read_json_body(ctx, "{\"key\": \"…\"}").await?;
    execute_delete(ctx, kv::key_from_bytes(key.into())?).await
}

/// Streams a snapshot of all pairs at the pace of the client, never holding them all in memory.
async fn list_all(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    Query::parse(ctx.head.uri.query(), &[])?;
    let options = ScanOptions::all(Some(Span::everything()), ReadConsistency::LINEARIZABLE);
    let options = scan::authorize_at(ctx, options, ReadPoint::Latest, DEFAULT_DEADLINE).await?;
    let permit = ctx.reserve_scan()?;
    let scan = ScanResponder::new(ctx, options, ListingFormat::Json, DEFAULT_DEADLINE, permit)?;
    scan.respond_streamed().await
}

/// Returns this router's view of the ranges and stores, and the health of the cluster.
async fn status(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let mut json = ctx.service.sender.routing.overview();
    let membership = &ctx.service.membership;
    let call = ctx.service.health_check.run(async {
        let deadline = clock::now() + HEALTH_TIMEOUT;
        let call = membership
            .placement
            .call(method::PLACEMENT_HEALTH, &(), deadline);
        call.await.map_err(|error| error.to_string())
    });

    // The reasons can name placement rules. As in the admin API, only a client that may read all
    // keys may see those.
    let may_read_all = ctx.principal.rights().read.covers(&Span::everything());
    let result = call.await.map(|mut response| {
        if !may_read_all && !response.reasons.is_empty() {
            response.reasons = vec!["the reasons need read access to all keys".to_owned()];
        }
        response
    });
    let HealthResponse {
        mut health,
        mut reasons,
    } = result.unwrap_or_else(|error| HealthResponse {
        health: "degraded".to_owned(),
        reasons: vec![error],
    });
    // If this router's readiness probe fails, it cannot serve requests, whatever the placement
    // driver reports.
    if membership.is_probe_failing() {
        health = "critical".to_owned();
        reasons.splice(..0, membership.not_ready_reason());
    }
    json["health"] = health.into();
    json["reasons"] = reasons.into();
    Ok(Body::full(json.to_string()).respond(JSON))
}

/// Responds with instructions only: stores register themselves with the placement driver.
fn join(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let address = Query::parse(ctx.head.uri.query(), &["peerAddress"])?.owned("peerAddress");
    let address = address.ok_or_else(|| invalid("missing parameter: use /join?peerAddress=…"))?;
    let json = serde_json::json!({
        "peer_address": String::from_utf8_lossy(&address),
        "message": stores::JOIN_MESSAGE,
        "command": stores::JOIN_COMMAND,
    });
    Ok(Body::full(json.to_string()).respond(JSON))
}

/// Starts to decommission the store named in the query or, without a query, in the body.
async fn leave(ctx: &mut RequestContext<'_>) -> Result<Response<Body>, Problem> {
    ctx.authorize_admin()?;
    let query = Query::parse(ctx.head.uri.query(), &["node_id", "peerAddress"])?;
    let store = match (query.owned("node_id"), query.owned("peerAddress")) {
        (Some(_), Some(_)) => return Err(invalid("use either node_id or peerAddress")),
        (Some(store), None) | (None, Some(store)) => String::from_utf8_lossy(&store).into_owned(),
        (None, None) => {
            let body: LeaveBody = read_json_body(ctx, "{\"node_id\": \"…\"}").await?;
            body.node_id
        }
    };
    let id = stores::decommission(ctx, store, ctx.head.headers.get(AUTHORIZATION)).await?;
    let json = serde_json::json!({"id": id, "state": "decommissioning"});
    Ok(Body::full(json.to_string()).respond(JSON))
}

async fn execute_put(
    ctx: &RequestContext<'_>,
    key: Key,
    value: String,
) -> Result<Response<Body>, Problem> {
    let value = Bytes::from(value);
    let mutation = Mutation::Put {
        value: value.clone(),
        ttl_ms: 0,
        lease: LeaseId::NONE,
    };
    let outcome = write(ctx, key.clone(), mutation).await?;
    let revision = match outcome {
        WriteOutcome::Created(revision) | WriteOutcome::Replaced(revision) => revision,
        // An unconditional put has no other outcome; the sender enforces this.
        _ => Revision::ZERO,
    };
    let body = Body::full(pair_json(&key, &value, revision, 0));
    Ok(body.respond(JSON))
}

async fn execute_delete(ctx: &RequestContext<'_>, key: Key) -> Result<Response<Body>, Problem> {
    let outcome = write(ctx, key, Mutation::Delete).await?;
    let deleted = matches!(outcome, WriteOutcome::Deleted(_));
    Ok(Body::full(format!("{{\"deleted\":{deleted}}}\n")).respond(JSON))
}

/// Authorizes and executes a write. The timeout starts now, after the whole body has arrived.
async fn write(
    ctx: &RequestContext<'_>,
    key: Key,
    mutation: Mutation,
) -> Result<WriteOutcome, Problem> {
    let write = Write {
        idempotency_key: idempotency::key(ctx)?,
        ..Write::new(key, mutation)
    };
    let deadline = clock::now() + DEFAULT_DEADLINE;
    let write = write.admit(&ctx.requester, deadline).await?;
    Ok(write.send(deadline).await?)
}

/// Reads the body as JSON regardless of its content type.
async fn read_json_body<T: DeserializeOwned>(
    ctx: &mut RequestContext<'_>,
    expected: &str,
) -> Result<T, Problem> {
    let received = ctx.read_body().await?;

    // The response to a put repeats the value. Once the write is applied, the request can no longer
    // be rejected for lack of memory, so reserve the memory of the response now.
    let bytes = received.bytes.len();
    let deadline = clock::now() + DEFAULT_DEADLINE;
    ctx.response_memory.reserve(bytes, deadline).await?;
    serde_json::from_slice(&received.bytes)
        .map_err(|error| operations::invalid(format!("expected {expected}: {error}")))
}

fn pair_json(key: &Key, value: &[u8], revision: Revision, expires_ms: u64) -> Bytes {
    let mut out = vec![b'{'];
    json::write_member(&mut out, "key", key.as_bytes());
    out.push(b',');
    json::write_member(&mut out, "value", value);
    out.push(b',');
    json::write_revision(&mut out, "revision", revision);
    json::write_expiry(&mut out, expires_ms);
    out.extend_from_slice(b"}\n");
    out.into()
}
