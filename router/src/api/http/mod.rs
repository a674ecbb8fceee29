//! The router's HTTP API.
//!
//! [`handle`] *admits* a request, which means that it authenticates the client and applies its rate
//! limits. It then calls the handler of the request's [`Resource`]. Each resource has its own
//! module, such as [`v1::kv`], [`v1::scan`], [`v1::watch`] and [`health`]. [`compat`] serves the
//! compatibility routes of Holdfast's predecessors.

pub(crate) mod codec;
mod compat;
mod health;
#[cfg(test)]
mod openapi;
pub(crate) mod resource;
pub(crate) mod v1;

use holdfast_common::http::requested_port;
use holdfast_common::types::server_address::{DEFAULT_BASE_PORT, ServerPort};
use http::header::{IF_MATCH, IF_NONE_MATCH};
use http::{Method, Response};

use self::resource::Resource;
use crate::api::request::RequestContext;
use crate::api::transport::body::Body;
use crate::api::transport::timeout_io::ConnState;
use crate::problem::{Problem, ProblemCode};

/// Serves a request for `resource`. A handler receives only the methods that its resource allows.
pub(crate) async fn handle(
    ctx: &mut RequestContext<'_>,
    conn_state: &ConnState,
    resource: Resource,
) -> Result<Response<Body>, Problem> {
    if ctx.head.method == Method::OPTIONS {
        return resource.options();
    }

    // The checks of the origin and the host keep web pages from using a visitor's access to the
    // router, by cross-site request forgery or DNS rebinding.
    ctx.metrics_guard.op = resource.op(&ctx.head.method);
    ctx.check_origin()?;
    if !resource.is_public() {
        ctx.timeout = codec::query::requested_timeout(ctx.head.uri.query());
        ctx.admit(conn_state, resource.class())?;
    }
    ctx.check_host()?;

    // Conditional headers apply only to a single key. Batches and transactions carry their
    // conditions in the body.
    if !ctx.head.method.is_safe() && !matches!(resource, Resource::Key(_)) {
        v1::kv::reject_headers(&ctx.head.headers, &[IF_MATCH, IF_NONE_MATCH])?;
    }

    // Streamed scans use smaller pages while such requests arrive, so that they delay them less.
    if matches!(resource, Resource::Key(_) | Resource::Batch | Resource::Txn) {
        ctx.service.foreground_load.record_request(ctx.started);
    }

    // A user without admin rights gets only a share of the router's in-flight operations. A batch
    // runs several at once.
    let operations = match resource {
        Resource::Batch => v1::batch::CONCURRENCY,
        _ => 1,
    };
    let _in_flight = ctx.reserve_in_flight(&ctx.service.operations, operations)?;
    if matches!(resource, Resource::Unknown) {
        return Err(unknown_path(ctx));
    }
    resource.check_method(&ctx.head.method)?;

    // A read whose response does not fit in memory waits for the memory and starts again. The
    // client's credential may be revoked meanwhile, so it is checked again.
    loop {
        let problem = match call_handler(ctx, conn_state, resource).await {
            Err(it) if it.code == ProblemCode::Overloaded && ctx.head.method.is_safe() => it,
            result => return result,
        };
        let deadline = ctx.started + ctx.timeout;
        if !ctx.response_memory.wait_if_refused(deadline).await? {
            return Err(problem);
        }
        ctx.revalidate()?;
    }
}

/// Most requests for an unknown path were meant for the admin port.
fn unknown_path(ctx: &RequestContext<'_>) -> Problem {
    let port = requested_port(&ctx.head.headers, &ctx.head.uri).unwrap_or(DEFAULT_BASE_PORT);
    let admin_port = port.saturating_add(ServerPort::Admin as u16);
    let detail = format!(
        "no endpoint matches this path: this port serves keys, and the console and the admin API \
         are usually on port {admin_port}"
    );
    Problem::new(ProblemCode::UnknownPath, detail)
}

async fn call_handler(
    ctx: &mut RequestContext<'_>,
    conn_state: &ConnState,
    resource: Resource,
) -> Result<Response<Body>, Problem> {
    // The other async handlers are boxed to keep the future of single-key requests small.
    match resource {
        Resource::Key(key_offset) => v1::kv::handle(ctx, key_offset).await,
        Resource::Explain(key_offset) => Box::pin(v1::explain::handle(ctx, key_offset)).await,
        Resource::History(key_offset) => Box::pin(v1::history::handle(ctx, key_offset)).await,
        Resource::Revision => Box::pin(v1::revision::handle(ctx)).await,
        Resource::Hold => Box::pin(v1::holds::handle(ctx)).await,
        Resource::Keys => Box::pin(v1::scan::handle(ctx)).await,
        Resource::Du => Box::pin(v1::du::handle(ctx)).await,
        Resource::Export => Box::pin(v1::export::handle(ctx)).await,
        Resource::Batch => Box::pin(v1::batch::handle(ctx)).await,
        Resource::Marks => Box::pin(v1::marks::handle(ctx)).await,
        Resource::Ingest => Box::pin(v1::ingest::handle(ctx)).await,
        Resource::Txn => Box::pin(v1::txn::handle(ctx)).await,
        Resource::Leases(route) => Box::pin(v1::leases::handle(ctx, route)).await,
        Resource::Watch => Box::pin(v1::watch::handle(ctx)).await,
        Resource::Operational(handler) => handler(ctx),
        Resource::Metrics => Ok(health::metrics(ctx, conn_state)),
        Resource::Compat(route) => Box::pin(compat::handle(ctx, route)).await,
        Resource::Unknown => Err(Problem::unknown_path()),
    }
}
