//! `GET /v1/export`: streams a consistent snapshot of the rows as NDJSON, in the row format of
//! `holdfast kv export`.
//!
//! The format contains only rows, so no final line marks the export as complete. On failure the
//! router aborts the response, which clients detect at the HTTP level. The export is a snapshot
//! scan under a [`HistoryHold`], so the client can resume it on any router at the same revision.

use std::sync::Arc;
use std::time::Duration;
use std::vec;

use bytes::Bytes;
use futures::stream;
use holdfast_common::env::clock;
use holdfast_common::proto::kv::Row;
use holdfast_common::security::acl::AccessAction;
use holdfast_common::security::budget::Reservation;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderValue, VARY};
use http::{Method, Response, Version};

use super::listing::NDJSON;
use super::page_size::LARGE_PAGE_BYTES;
use super::revision;
use super::scan::{self, ROWS_PER_CHUNK};
use crate::dispatch::hold::HistoryHold;
use crate::http::authorization::AccessGrant;
use crate::http::codec::json;
use crate::http::codec::query::Query;
use crate::http::problem::{Problem, ProblemCode};
use crate::http::transport::body::{Body, BodyAborted};
use crate::http::transport::gzip;
use crate::http::transport::gzip::GzipStream;
use crate::http::{HttpService, RequestContext};
use crate::kv::point::ReadConsistency;
use crate::kv::scan::{ScanOptions, Scanner};
use crate::metrics::{RejectionReason, RequestOp};

/// Maximum number of concurrent exports. Each one holds back the compact revision.
pub(crate) const MAX_CONCURRENT: usize = 16;

/// Methods allowed on `/v1/export`.
pub(crate) const ALLOW: &str = "GET";

const PARAMETERS: [&str; 6] = ["prefix", "start", "end", "revision", "at", "timeout_ms"];

/// Handles an export. The first rows are read before the response starts, so that an early failure
/// gets an error status.
pub(crate) async fn handle(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let (head, service) = (&ctx.head, ctx.service);
    if head.method != Method::GET {
        return Err(Problem::method_not_allowed(ALLOW));
    }
    if head.version < Version::HTTP_11 {
        let reason = "HTTP/1.0 cannot distinguish a complete export from a truncated one: use \
            HTTP/1.1 or later";
        return Err(Problem::new(ProblemCode::NotImplemented, reason));
    }
    let query = Query::parse(head.uri.query(), &PARAMETERS)?;
    let (span, timeout) = (scan::parse_span(&query)?, query.timeout()?);
    ctx.authorize_span(AccessAction::Read, span.as_ref())?;
    let point = query.read_point(None)?;
    let permit = ctx.share(&service.exports).reserve(1).ok_or_else(|| {
        service.metrics.record_rejection(RejectionReason::Scans);
        Problem::new(
            ProblemCode::Overloaded,
            "too many concurrent exports; retry later",
        )
    })?;
    let (sender, deadline) = (&service.sender, ctx.started + timeout);
    let revision = sender.resolve_snapshot(point, deadline).await?.revision;
    let hold = HistoryHold::acquire(sender, ctx.principal.id(), revision, deadline).await?;
    let export = ExportStream {
        access: AccessGrant::for_request(ctx),
        service: service.clone(),
        scanner: Scanner::new(ScanOptions {
            span,
            reverse: false,
            keys_only: false,
            read_consistency: ReadConsistency::snapshot(revision),
            limit: usize::MAX,
        }),
        hold: Some(hold),
        timeout,
        buffered_rows: Vec::new().into_iter(),
        gzip: gzip::is_accepted(&head.headers).then(GzipStream::new),
        is_finished: false,
        _permit: permit,
    };
    let response = export.into_response().await?;
    Ok(revision::with_header(response, Some(revision)))
}

/// State of a running export.
struct ExportStream {
    access: AccessGrant,
    service: Arc<HttpService>,
    scanner: Scanner,
    /// Released when the export completes, or fails before its first chunk. After any other
    /// failure, the hold remains until it expires, so that the client can resume.
    hold: Option<HistoryHold>,
    /// Timeout for each page.
    timeout: Duration,
    /// Rows received but not yet written.
    buffered_rows: vec::IntoIter<Row>,
    gzip: Option<GzipStream>,
    /// True once the last chunk has been produced.
    is_finished: bool,
    _permit: Reservation,
}

impl ExportStream {
    async fn into_response(mut self) -> Result<Response<Body>, Problem> {
        let is_compressed = self.gzip.is_some();
        let first = self.next_chunk().await;
        let first = first.inspect_err(|_| self.release_hold())?;
        let chunks = stream::unfold(Some((self, first)), |state| async move {
            let (mut export, prefetched) = state?;
            let chunk = match prefetched {
                Some(chunk) => Ok(Some(chunk)),
                None => export.next_chunk().await,
            };
            match chunk {
                Ok(chunk) => {
                    let chunk = chunk?;
                    export
                        .service
                        .metrics
                        .record_response_bytes(RequestOp::Scan, chunk.len());
                    Some((Ok(chunk), Some((export, None))))
                }
                Err(problem) => {
                    tracing::warn!(reason = %problem.detail, "export aborted");
                    export
                        .service
                        .metrics
                        .record_stream_error(RequestOp::Scan, problem.code.status());
                    Some((Err(BodyAborted), None))
                }
            }
        });
        Ok(response(Body::try_stream(chunks), is_compressed))
    }

    /// Returns the next chunk, or `None` at the end of the export.
    async fn next_chunk(&mut self) -> Result<Option<Bytes>, Problem> {
        while !self.is_finished {
            if self.buffered_rows.len() > 0 {
                // Let other requests run.
                tokio::task::yield_now().await;
            } else {
                self.access.revalidate()?;
                let (sender, deadline) = (&self.service.sender, clock::now() + self.timeout);
                let page = self.scanner.next_page(sender, LARGE_PAGE_BYTES, deadline);
                self.buffered_rows = page.await?.into_iter();
            }
            let mut lines = Vec::new();
            for row in self.buffered_rows.by_ref().take(ROWS_PER_CHUNK) {
                json::write_export_row(&mut lines, &row);
                lines.push(b'\n');
            }
            self.is_finished = self.buffered_rows.len() == 0 && self.scanner.is_finished();
            if lines.is_empty() && !self.is_finished {
                continue;
            }
            let (gzip, chunk) =
                gzip::compress(self.gzip.take(), lines.into(), self.is_finished).await;
            self.gzip = gzip;
            if !chunk.is_empty() {
                return Ok(Some(chunk));
            }
        }
        self.release_hold();
        Ok(None)
    }

    fn release_hold(&mut self) {
        if let Some(hold) = self.hold.take() {
            hold.release();
        }
    }
}

fn response(body: Body, is_compressed: bool) -> Response<Body> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(NDJSON));
    headers.insert(VARY, HeaderValue::from_static("accept-encoding"));
    if is_compressed {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}
