//! `GET /v1/export`: streams a consistent snapshot of the rows as NDJSON, in the row format of
//! `holdfast kv export`.
//!
//! The format contains only rows, so no final line marks the export as complete. On failure the
//! router aborts the response, which clients detect at the HTTP level. The export is a snapshot
//! scan under a [`HistoryHold`], so the client can resume it on any router at the same revision.

use holdfast_common::security::acl::AccessAction;
use http::{Response, Version};

use super::listing::ListingFormat;
use super::scan::{self, ScanResponder};
use crate::api::http::codec::query::Query;
use crate::api::request::RequestContext;
use crate::api::transport::body::Body;
use crate::cluster::dispatch::hold::HistoryHold;
use crate::data::kv::point::ReadConsistency;
use crate::data::kv::scan::ScanOptions;
use crate::problem::{Problem, ProblemCode};

const PARAMETERS: [&str; 6] = ["prefix", "start", "end", "revision", "at", "timeout_ms"];

/// Handles an export. The first rows are read before the response starts, so that an early failure
/// gets an error status.
pub(crate) async fn handle(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let head = &ctx.head;
    let service = ctx.service;
    if head.version < Version::HTTP_11 {
        let reason = "HTTP/1.0 cannot distinguish a complete export from a truncated one: use \
            HTTP/1.1 or later";
        return Err(Problem::new(ProblemCode::NotImplemented, reason));
    }

    let query = Query::parse(head.uri.query(), &PARAMETERS)?;
    let span = scan::parse_span(&query)?;
    let timeout = query.timeout()?;
    ctx.authorize_span(AccessAction::Read, span.as_ref())?;
    let point = query.read_point(None)?;

    let permit = ctx.reserve_export()?;
    let sender = &service.sender;
    let deadline = ctx.started + timeout;
    let revision = sender.resolve_snapshot(point, deadline).await?.revision;
    let hold = HistoryHold::acquire(sender, ctx.principal.id(), revision, deadline).await?;

    let options = ScanOptions::all(span, ReadConsistency::snapshot(revision));
    let mut scan = ScanResponder::new(ctx, options, ListingFormat::Export, timeout, permit)?;
    scan.hold = Some(hold);
    scan.respond_streamed().await
}
