//! Compatibility routes of Holdfast's predecessors, so that their clients keep working: `/kv`,
//! `/kv/{key}`, `/set`, `/get`, `/delete`, `/status`, `/join` and `/leave`. The data routes are
//! thin wrappers around the `/v1` operations, with keys and values as JSON strings.

use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::placement_client::Error as CallError;
use holdfast_common::proto::kv::{Condition, Mutation, WriteOutcome};
use holdfast_common::proto::method;
use holdfast_common::proto::router::{HealthResponse, LeaveRequest, LeaveResponse};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::DEFAULT_DEADLINE;
use holdfast_common::types::revision::Revision;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use http::{HeaderMap, Method, Response};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use utoipa::ToSchema;

use super::codec::json;
use super::codec::query::{Query, invalid};
use super::codec::request_id::RequestId;
use super::problem::{Problem, ProblemCode};
use super::transport::body::Body;
use super::v1::kv;
use super::v1::listing::ListingFormat;
use super::v1::scan::{self, ScanResponder};
use super::{HttpService, RequestContext};
use crate::dispatch::revisions::ReadPoint;
use crate::kv::point::ReadConsistency;
use crate::kv::scan::ScanOptions;
use crate::metrics::RequestOp;

/// A compatibility route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CompatRoute {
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

/// Instructions for adding a store.
pub(super) const JOIN_MESSAGE: &str =
    "a store joins automatically when it is started with the addresses of the placement driver";
pub(super) const JOIN_COMMAND: &str =
    "holdfast store --name NAME --data-dir DIR --http ADDR --rpc ADDR --placement RPC,RPC…";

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
#[derive(Deserialize, ToSchema)]
pub(super) struct ValueBody {
    value: String,
}

/// A text key and its text value.
#[derive(Deserialize, ToSchema)]
pub(super) struct KeyValueBody {
    key: String,
    value: String,
}

/// A text key.
#[derive(Deserialize, ToSchema)]
pub(super) struct KeyBody {
    key: String,
}

/// The store to decommission.
#[derive(Deserialize, ToSchema)]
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
    let method = ctx.head.method.clone();
    match (method, route) {
        (Method::GET, CompatRoute::Key(key_offset)) => get_pair(ctx, key_offset).await,
        (Method::PUT, CompatRoute::Key(key_offset)) => put_value(ctx, key_offset).await,
        (Method::DELETE, CompatRoute::Key(key_offset)) => delete_key(ctx, key_offset).await,
        (Method::POST, CompatRoute::Set) => set(ctx).await,
        (Method::GET, CompatRoute::Get) => get_value(ctx).await,
        (Method::POST, CompatRoute::Delete) => delete(ctx).await,
        (Method::GET, CompatRoute::List) => list_all(ctx).await,
        (Method::GET, CompatRoute::Status) => status(ctx).await,
        (Method::GET, CompatRoute::Join) => join(ctx),
        (Method::POST, CompatRoute::Leave) => leave(ctx).await,
        (_, route) => Err(Problem::method_not_allowed(route.allow())),
    }
}

async fn get_pair(ctx: &RequestContext<'_>, key_offset: usize) -> Result<Response<Body>, Problem> {
    Query::parse(ctx.head.uri.query(), &[])?;
    let key = kv::key_from_path(&ctx.head.uri.path()[key_offset..])?;
    let (record, _) = kv::read(
        ctx,
        key.clone(),
        ReadConsistency::LINEARIZABLE,
        DEFAULT_DEADLINE,
    )
    .await?;
    let body = kv::value_body(
        ctx,
        pair_json(&key, &record.value, record.revision, record.expires_ms),
    )?;
    Ok(response_with_type(body, "application/json"))
}

async fn put_value(
    ctx: &mut RequestContext<'_>,
    key_offset: usize,
) -> Result<Response<Body>, Problem> {
    Query::parse(ctx.head.uri.query(), &[])?;
    let key = kv::key_from_path(&ctx.head.uri.path()[key_offset..])?;
    let ValueBody { value } = read_json_body(ctx, RequestOp::Put, "{\"value\": \"…\"}").await?;
    execute_put(ctx, key, value).await
}

async fn set(ctx: &mut RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let KeyValueBody { key, value } =
        read_json_body(ctx, RequestOp::Put, "{\"key\": \"…\", \"value\": \"…\"}").await?;
    execute_put(ctx, kv::key_from_bytes(key.into())?, value).await
}

async fn get_value(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let key = Query::parse(ctx.head.uri.query(), &["key"])?.owned("key");
    let key = kv::key_from_bytes(key.ok_or_else(|| invalid("missing parameter: use /get?key=…"))?)?;
    let (record, _) = kv::read(ctx, key, ReadConsistency::LINEARIZABLE, DEFAULT_DEADLINE).await?;
    kv::value_response(ctx, record.value, "text/plain; charset=utf-8")
}

async fn delete_key(
    ctx: &RequestContext<'_>,
    key_offset: usize,
) -> Result<Response<Body>, Problem> {
    Query::parse(ctx.head.uri.query(), &[])?;
    execute_delete(ctx, kv::key_from_path(&ctx.head.uri.path()[key_offset..])?).await
}

async fn delete(ctx: &mut RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let KeyBody { key } = read_json_body(ctx, RequestOp::Delete, "{\"key\": \"…\"}").await?;
    execute_delete(ctx, kv::key_from_bytes(key.into())?).await
}

/// Streams a snapshot of all pairs at the pace of the client, never holding them all in memory.
async fn list_all(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    Query::parse(ctx.head.uri.query(), &[])?;
    let options = ScanOptions {
        span: Some(holdfast_common::types::key::Span::everything()),
        reverse: false,
        keys_only: false,
        read_consistency: ReadConsistency::LINEARIZABLE,
        limit: usize::MAX,
    };
    let options = scan::authorize_at(ctx, options, ReadPoint::Latest, DEFAULT_DEADLINE).await?;
    ScanResponder::begin(ctx, options, ListingFormat::Json, DEFAULT_DEADLINE)?
        .respond_streamed()
        .await
}

/// Returns this router's view of the ranges and stores, and the health of the cluster.
async fn status(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let overview = ctx.service.routing.overview();
    // Serializing numbers and addresses cannot fail.
    let mut json = serde_json::to_value(&overview).unwrap_or_default();
    let (membership, deadline) = (&ctx.service.membership, clock::now() + HEALTH_TIMEOUT);
    let call = membership
        .placement
        .call(method::PLACEMENT_HEALTH, &(), deadline);
    let HealthResponse { health, reasons } = call.await.unwrap_or_else(|error| HealthResponse {
        health: "degraded".to_owned(),
        reasons: vec![error.to_string()],
    });
    json["health"] = health.into();
    json["reasons"] = reasons.into();
    Ok(response_with_type(
        Body::full(json.to_string()),
        "application/json",
    ))
}

/// Responds with instructions only: stores register themselves with the placement driver.
fn join(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let address = Query::parse(ctx.head.uri.query(), &["peerAddress"])?.owned("peerAddress");
    let address = address.ok_or_else(|| invalid("missing parameter: use /join?peerAddress=…"))?;
    let json = serde_json::json!({
        "peer_address": String::from_utf8_lossy(&address),
        "message": JOIN_MESSAGE,
        "command": JOIN_COMMAND,
    });
    Ok(response_with_type(
        Body::full(json.to_string()),
        "application/json",
    ))
}

/// Starts to decommission the store named in the query or, without a query, in the body.
async fn leave(ctx: &mut RequestContext<'_>) -> Result<Response<Body>, Problem> {
    ctx.authorize_admin()?;
    let query = Query::parse(ctx.head.uri.query(), &["node_id", "peerAddress"])?;
    let store = match (query.owned("node_id"), query.owned("peerAddress")) {
        (Some(_), Some(_)) => return Err(invalid("use either node_id or peerAddress")),
        (Some(store), None) | (None, Some(store)) => String::from_utf8_lossy(&store).into_owned(),
        (None, None) => {
            let body: LeaveBody =
                read_json_body(ctx, RequestOp::Other, "{\"node_id\": \"…\"}").await?;
            body.node_id
        }
    };
    let id = decommission(ctx.service, store, &ctx.head.headers, &ctx.id).await?;
    let json = serde_json::json!({"id": id, "state": "decommissioning"});
    Ok(response_with_type(
        Body::full(json.to_string()),
        "application/json",
    ))
}

/// Asks the placement driver to decommission `store` with the token in the client's `headers`.
pub(super) async fn decommission(
    service: &HttpService,
    store: String,
    headers: &HeaderMap,
    request_id: &RequestId,
) -> Result<StoreId, Problem> {
    let header = headers.get(AUTHORIZATION);
    let request = LeaveRequest {
        store,
        authorization: header
            .and_then(|value| value.to_str().ok())
            .map(str::to_owned),
        request_id: request_id.as_str().to_owned(),
    };
    let (placement, deadline) = (
        &service.membership.placement,
        clock::now() + DEFAULT_DEADLINE,
    );
    let (code, detail) = match placement
        .call(method::PLACEMENT_LEAVE, &request, deadline)
        .await
    {
        Ok(LeaveResponse::Accepted(id)) => return Ok(id),
        Ok(LeaveResponse::Denied) => (
            ProblemCode::Forbidden,
            "/leave needs an admin token: with a certificate, run `holdfast store decommission`"
                .to_owned(),
        ),
        Ok(LeaveResponse::NotFound) => (
            ProblemCode::NotFound,
            format!("store {:?} not found", request.store),
        ),
        Ok(LeaveResponse::Rejected(reason)) => (ProblemCode::PreconditionFailed, reason),
        Err(CallError::Rejected(error)) => (ProblemCode::InvalidParameter, error.to_string()),
        Err(error) => (ProblemCode::OutcomeUnknown, error.to_string()),
    };
    Err(Problem::new(code, detail))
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
    let idempotency_key = ctx.idempotency_key()?;
    let outcome = kv::write(
        ctx,
        key.clone(),
        Condition::None,
        mutation,
        idempotency_key,
        DEFAULT_DEADLINE,
    )
    .await?;
    let revision = match outcome {
        WriteOutcome::Created(revision) | WriteOutcome::Replaced(revision) => revision,
        // An unconditional put has no other outcome; the sender enforces this.
        _ => Revision::ZERO,
    };
    let body = kv::write_result_body(ctx, pair_json(&key, &value, revision, 0));
    Ok(response_with_type(body, "application/json"))
}

async fn execute_delete(ctx: &RequestContext<'_>, key: Key) -> Result<Response<Body>, Problem> {
    let idempotency_key = ctx.idempotency_key()?;
    let outcome = kv::write(
        ctx,
        key,
        Condition::None,
        Mutation::Delete,
        idempotency_key,
        DEFAULT_DEADLINE,
    )
    .await?;
    let deleted = matches!(outcome, WriteOutcome::Deleted(_));
    Ok(response_with_type(
        Body::full(format!("{{\"deleted\":{deleted}}}\n")),
        "application/json",
    ))
}

/// Reads the body as JSON regardless of its content type.
async fn read_json_body<T: DeserializeOwned>(
    ctx: &mut RequestContext<'_>,
    op: RequestOp,
    expected: &str,
) -> Result<T, Problem> {
    let received = ctx.read_body(op).await?;
    serde_json::from_slice(&received.bytes).map_err(|error| {
        Problem::new(
            ProblemCode::InvalidBody,
            format!("expected {expected}: {error}"),
        )
    })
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

fn response_with_type(body: Body, content_type: &'static str) -> Response<Body> {
    let mut response = Response::new(body);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
