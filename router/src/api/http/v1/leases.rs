//! `/v1/leases`: grants, renews, reads, lists and revokes [client leases](crate::data::lease).

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::lease::Lease;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::MAX_LEASE_TTL_SECONDS;
use holdfast_common::types::principal::PrincipalId;
use http::header::{HeaderValue, LOCATION};
use http::{Method, Response, StatusCode};
use serde::Deserialize;

use super::{kv, operations};
use crate::api::http::codec::json;
use crate::api::http::codec::query::{self, Query};
use crate::api::request::RequestContext;
use crate::api::transport::body::Body;
use crate::problem::Problem;

/// The path of the collection.
pub(crate) const PATH: &str = "/v1/leases";

/// The default and the maximum number of leases in a page.
const DEFAULT_LIMIT: u32 = 1_000;
const MAX_LIMIT: u32 = 10_000;

/// A path under [`PATH`]. The ID is `None` if it is malformed.
#[derive(Clone, Copy)]
pub(crate) enum LeaseRoute {
    Collection,
    Lease(Option<LeaseId>),
    KeepAlive(Option<LeaseId>),
}

impl LeaseRoute {
    /// Returns the route for a raw path.
    pub(crate) fn from_path(path: &str) -> Option<Self> {
        if path == PATH {
            return Some(Self::Collection);
        }
        let rest = path.strip_prefix(PATH)?.strip_prefix('/')?;
        match rest.split_once('/') {
            None => Some(Self::Lease(parse_id(rest))),
            Some((id, "keepalive")) => Some(Self::KeepAlive(parse_id(id))),
            Some(_) => None,
        }
    }

    /// Returns the allowed methods.
    pub(crate) fn allow(self) -> &'static str {
        match self {
            Self::Collection => "GET, HEAD, POST",
            Self::Lease(_) => "GET, HEAD, DELETE",
            Self::KeepAlive(_) => "POST",
        }
    }
}

/// Parses a lease ID: a positive decimal number.
pub(super) fn parse_id(text: &str) -> Option<LeaseId> {
    let id = LeaseId(text.parse().ok()?);
    (id.is_some() && !text.starts_with('+')).then_some(id)
}

/// A request for a new lease.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct GrantRequest {
    /// Time to live (TTL), in seconds.
    #[cfg_attr(test, schema(minimum = 1, maximum = 9_000_000_000_i64))]
    ttl: u64,
    /// The lease's ID, as a decimal string. The default is random.
    id: Option<String>,
}

/// Handles a request under [`PATH`].
pub(crate) async fn handle(
    ctx: &mut RequestContext<'_>,
    route: LeaseRoute,
) -> Result<Response<Body>, Problem> {
    let valid = |id: Option<LeaseId>| {
        id.ok_or_else(|| query::invalid("the lease ID must be a positive decimal number"))
    };
    match (route, ctx.head.method.clone()) {
        (LeaseRoute::Collection, Method::GET | Method::HEAD) => list(ctx).await,
        (LeaseRoute::Collection, Method::POST) => grant(ctx).await,
        (LeaseRoute::Lease(id), Method::GET | Method::HEAD) => get(ctx, valid(id)?).await,
        (LeaseRoute::Lease(id), Method::DELETE) => {
            let deadline = ctx.started + timeout(ctx)?;
            ctx.revoke_lease(valid(id)?, deadline).await?;
            Ok(kv::empty_response(StatusCode::NO_CONTENT))
        }
        (LeaseRoute::KeepAlive(id), Method::POST) => {
            let deadline = ctx.started + timeout(ctx)?;
            ctx.authorize_renewal(valid(id)?, deadline).await?;
            let lease = ctx.leases(deadline).keep_alive(valid(id)?).await?;
            json_response(ctx, encode(&lease, None))
        }
        _ => Err(Problem::method_not_allowed(route.allow())),
    }
}

fn timeout(ctx: &RequestContext<'_>) -> Result<Duration, Problem> {
    Query::parse(ctx.head.uri.query(), &["timeout_ms"])?.timeout()
}

async fn grant(ctx: &mut RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let timeout = timeout(ctx)?;
    kv::reject_idempotency_key(&ctx.head.headers)?;
    let (GrantRequest { ttl, id }, _) = operations::read_json_body(ctx).await?;
    operations::check_ttl(ttl, MAX_LEASE_TTL_SECONDS)?;
    let id = operations::decode_lease("id", id)?;
    let deadline = clock::now() + timeout;
    let lease = ctx.leases(deadline).grant(id, ttl).await?;
    let mut response = json_response(ctx, encode(&lease, None))?;
    *response.status_mut() = StatusCode::CREATED;
    let location = HeaderValue::try_from(format!("{PATH}/{}", lease.id)).ok();
    response
        .headers_mut()
        .extend(location.map(|path| (LOCATION, path)));
    Ok(response)
}

async fn get(ctx: &RequestContext<'_>, id: LeaseId) -> Result<Response<Body>, Problem> {
    let query = Query::parse(ctx.head.uri.query(), &["keys", "timeout_ms"])?;
    let leases = ctx.leases(ctx.started + query.timeout()?);

    // A client with limited rights gets "not found" for a lease that it has not granted, and to
    // whose keys it has no rights.
    ctx.hide_foreign_lease(id, leases.deadline).await?;
    // The keys are listed unless the request has `keys=false`. Listing them counts as a scan.
    if query.bytes("keys").is_some() && !query.flag("keys")? {
        let lease = leases.get(id).await?;
        return json_response(ctx, encode(&lease, None));
    }
    let _scan = ctx.reserve_scan()?;
    let reserve = |bytes| ctx.response_memory.cover(bytes).is_ok();
    let (lease, mut keys) = leases.keys(id, reserve).await?;
    keys.retain(|key| ctx.may_read(key.as_bytes()));
    json_response(ctx, encode(&lease, Some(&keys)))
}

async fn list(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let query = Query::parse(ctx.head.uri.query(), &["limit", "cursor", "timeout_ms"])?;
    let limit = query
        .number_in("limit", 1..=MAX_LIMIT)?
        .unwrap_or(DEFAULT_LIMIT);
    let after = LeaseId(query.number_in("cursor", 1..=u64::MAX)?.unwrap_or(0));
    let deadline = ctx.started + query.timeout()?;
    let _scan = ctx.reserve_scan()?;
    let (leases, next) = ctx.list_leases(after, limit, deadline).await?;
    let items: Vec<_> = leases.iter().map(|lease| encode(lease, None)).collect();
    let mut out = [&b"{\"items\":["[..], &items.join(&b','), b"],"].concat();
    let cursor = next.map(|id| id.to_string());
    json::write_plain(&mut out, "next_cursor", cursor.as_deref());
    out.push(b'}');
    json_response(ctx, out)
}

fn encode(lease: &Lease, keys: Option<&[Key]>) -> Vec<u8> {
    let id = lease.id;
    let ttl = lease.ttl_seconds;
    let remaining_ms = lease.remaining_ms;
    let mut out =
        format!(r#"{{"id":"{id}","ttl":{ttl},"remaining_ms":{remaining_ms}"#).into_bytes();
    // Only a *tenant*, a user without admin rights, is shown as an owner.
    if let PrincipalId::Tenant(owner) = lease.owner {
        out.extend_from_slice(format!(r#","owner":{owner}"#).as_bytes());
    }
    if let Some(keys) = keys {
        out.extend_from_slice(b",\"keys\":[");
        for (index, key) in keys.iter().enumerate() {
            out.extend_from_slice(if index == 0 { b"{" } else { b",{" });
            json::write_member(&mut out, "key", key.as_bytes());
            out.push(b'}');
        }
        out.push(b']');
    }
    out.push(b'}');
    out
}

fn json_response(ctx: &RequestContext<'_>, mut json: Vec<u8>) -> Result<Response<Body>, Problem> {
    json.push(b'\n');
    kv::value_response(ctx, json.into(), "application/json")
}
