//! `/v1/kv`: range scans in key order. Unless a scan is stale, all its pages are one snapshot.
//!
//! The response is either one JSON object, limited in rows and bytes, or an NDJSON stream produced
//! no faster than the client reads it. The last line of a stream marks it as complete or gives the
//! error.
//!
//! `GET /v1/export` uses the same stream, and is called an *export* here. It contains only rows, so
//! it has no such last line and can report an error only by aborting the response.

use std::sync::Arc;
use std::time::Duration;
use std::vec;

use bytes::Bytes;
use futures::{TryStreamExt, future, stream};
use holdfast_common::budget::Reservation;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Consistency, Row};
use holdfast_common::security::acl::AccessAction;
use holdfast_common::types::key::{MAX_BOUND_BYTES, Span};
use holdfast_common::types::limits::{DEFAULT_SCAN_LIMIT, MAX_KEY_BYTES, MAX_SCAN_LIMIT};
use http::header::{ACCEPT, CONTENT_ENCODING, HeaderValue, VARY};
use http::{HeaderMap, Method, Response};

use super::count_delete::{BulkOp, BulkOpKind};
use super::listing::{ListingFormat, ListingWriter, NDJSON};
use super::{kv, revision};
use crate::api::http::codec::query::{Query, invalid};
use crate::api::memory::HeldResource;
use crate::api::request::page_size::{LARGE_PAGE_BYTES, PageSizer};
use crate::api::request::{RequestContext, Requester};
use crate::api::transport::body::{Body, BodyAborted};
use crate::api::transport::gzip;
use crate::api::transport::gzip::GzipStream;
use crate::cluster::dispatch::hold::HistoryHold;
use crate::cluster::dispatch::revisions::ReadPoint;
use crate::data::kv::point::ReadConsistency;
use crate::data::kv::scan::{ScanOptions, Scanner};
use crate::data::kv::scan_cursor::ScanCursor;
use crate::metrics::RequestOp;
use crate::problem::{Problem, ProblemCode};

/// Size in bytes after which a JSON response ends with a cursor for the next page.
const MAX_RESPONSE_BYTES: usize = 4 * 1024 * 1024;
/// Number of rows encoded before yielding to other requests.
const ROWS_PER_CHUNK: usize = 512;

const PARAMETERS: [&str; 13] = [
    "prefix",
    "start",
    "end",
    "limit",
    "reverse",
    "keys_only",
    "count",
    "cursor",
    "revision",
    "at",
    "consistency",
    "max_staleness",
    "timeout_ms",
];

/// Handles a scan, count or range delete.
pub(crate) async fn handle(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let head = &ctx.head;
    if head.method == Method::DELETE {
        return delete(ctx).await;
    }

    let ndjson = accepts_ndjson(&head.headers);
    let query = Query::parse(head.uri.query(), &PARAMETERS)?;
    let count = query.flag("count")?;
    let (format, default_limit) = if ndjson {
        (ListingFormat::Ndjson, MAX_SCAN_LIMIT)
    } else {
        (ListingFormat::Json, DEFAULT_SCAN_LIMIT)
    };
    let default_limit = if count { usize::MAX } else { default_limit };
    let (mut options, point) = parse_options(&query, default_limit)?;
    let timeout = query.timeout()?;

    // A snapshot normally needs a call to the sequencer first. A scan of the latest data saves that
    // call, because the leader that reads the first page can get the current revision itself.
    let reads_page = head.method == Method::GET && !count && options.span.is_some();
    let is_current =
        point == ReadPoint::Latest && options.read_consistency.consistency != Consistency::Stale;
    if reads_page && is_current {
        ctx.authorize_span(AccessAction::Read, options.span.as_ref())?;
        options.read_consistency = ReadConsistency::of(Consistency::Current);
    } else {
        options = authorize_at(ctx, options, point, timeout).await?;
    }

    if head.method == Method::HEAD {
        // A `HEAD` response has no body, so there is nothing to read.
        let response = ListingWriter::new(format, false).response(Body::Empty);
        return Ok(revision::with_header(
            response,
            options.read_consistency.revision(),
        ));
    }
    if count {
        return run_bulk_op(ctx, BulkOpKind::Count, options, timeout, ndjson).await;
    }

    let scan = ScanResponder::new(ctx, options, format, timeout, ctx.reserve_scan()?)?;
    if ndjson {
        scan.respond_streamed().await
    } else {
        scan.respond_buffered(ctx.started + timeout).await
    }
}

/// Authorizes a scan and, unless it is stale, makes it a snapshot at `point`.
pub(crate) async fn authorize_at(
    ctx: &RequestContext<'_>,
    mut options: ScanOptions,
    point: ReadPoint,
    timeout: Duration,
) -> Result<ScanOptions, Problem> {
    ctx.authorize_span(AccessAction::Read, options.span.as_ref())?;
    if options.read_consistency.consistency != Consistency::Stale {
        let sender = &ctx.service.sender;
        let deadline = ctx.started + timeout;
        let snapshot = sender.resolve_snapshot(point, deadline).await?;
        options.read_consistency = ReadConsistency::snapshot(snapshot.revision);
    }
    Ok(options)
}

/// Deletes the keys in a span. The span must be explicit, so that a mistyped request cannot delete
/// everything.
async fn delete(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    const PARAMETERS: [&str; 6] = ["prefix", "start", "end", "limit", "cursor", "timeout_ms"];
    kv::reject_idempotency_key(&ctx.head.headers)?;
    let query = Query::parse(ctx.head.uri.query(), &PARAMETERS)?;
    if !query.has_any(&["prefix", "start", "end", "cursor"]) {
        return Err(invalid(
            "range delete requires prefix, start or end (an empty prefix deletes all keys)",
        ));
    }
    // Each page is read at a new revision, so the delete can outlast the retention time.
    let (options, _) = parse_options(&query, usize::MAX)?;
    let timeout = query.timeout()?;
    let ndjson = accepts_ndjson(&ctx.head.headers);
    run_bulk_op(ctx, BulkOpKind::Delete, options, timeout, ndjson).await
}

async fn run_bulk_op(
    ctx: &RequestContext<'_>,
    op_kind: BulkOpKind,
    options: ScanOptions,
    timeout: Duration,
    ndjson: bool,
) -> Result<Response<Body>, Problem> {
    let bulk_op = BulkOp::begin(ctx, op_kind, options, timeout)?;
    if ndjson {
        bulk_op.respond_streamed().await
    } else {
        bulk_op.respond_buffered(ctx.started + timeout).await
    }
}

/// Returns true if the `Accept` header lists NDJSON.
fn accepts_ndjson(headers: &HeaderMap) -> bool {
    let accepted = headers
        .get_all(ACCEPT)
        .into_iter()
        .filter_map(|value| value.to_str().ok());
    accepted.flat_map(|value| value.split(',')).any(|range| {
        let media_type = range.split(';').next().unwrap_or_default();
        media_type.trim().eq_ignore_ascii_case(NDJSON)
    })
}

/// Validates a raw scan query and returns its span.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn parse_query(raw: &str) -> Result<Option<Span>, Problem> {
    let query = Query::parse(Some(raw), &PARAMETERS)?;
    query.flag("count")?;
    query.timeout()?;
    Ok(parse_options(&query, DEFAULT_SCAN_LIMIT)?.0.span)
}

/// Builds the scan options and read point from a query, resuming from its cursor if it has one.
fn parse_options(
    query: &Query<'_>,
    default_limit: usize,
) -> Result<(ScanOptions, ReadPoint), Problem> {
    let span = parse_span(query)?;
    let (reverse, keys_only) = (query.flag("reverse")?, query.flag("keys_only")?);
    let limit = query
        .number_in("limit", 1..=MAX_SCAN_LIMIT)?
        .unwrap_or(default_limit);
    let read_consistency = query.read_consistency()?;
    let requested = ScanOptions {
        span,
        reverse,
        keys_only,
        read_consistency,
        limit,
    };
    let Some(cursor) = query.owned("cursor") else {
        return Ok((requested, query.read_point(None)?));
    };

    // The cursor replaces the span and the direction, so it must agree with the other parameters.
    let cursor =
        ScanCursor::decode(&cursor).map_err(|error| invalid(format!("cursor: {error}")))?;
    let same_direction = query.bytes("reverse").is_none() || cursor.reverse == reverse;
    if !same_direction
        || !requested
            .span
            .is_some_and(|span| span.covers(&cursor.remaining))
    {
        return Err(invalid(
            "cursor belongs to a scan with a different key range or direction",
        ));
    }

    let point = query.read_point(cursor.revision)?;
    if cursor.revision.is_none() && point != ReadPoint::Latest {
        return Err(invalid(
            "revision and at cannot be combined with the cursor of a stale scan",
        ));
    }
    let resumed = ScanOptions {
        span: Some(cursor.remaining),
        reverse: cursor.reverse,
        ..requested
    };
    Ok((resumed, point))
}

/// Returns the span given by `prefix`, `start` and `end`: all keys if none is set, and `None` if
/// the span is empty.
pub(crate) fn parse_span(query: &Query<'_>) -> Result<Option<Span>, Problem> {
    let bound = |name: &'static str, max: usize| match query.owned(name) {
        Some(bytes) if bytes.len() > max => Err(invalid(format!(
            "{name} is {} bytes long, which exceeds the maximum key length",
            bytes.len()
        ))),
        bytes => Ok(bytes),
    };
    let (prefix, start, end) = (
        bound("prefix", MAX_KEY_BYTES)?,
        // Bounds may be longer than keys: a scan that stopped at a maximum-length key resumes at
        // its immediate successor.
        bound("start", MAX_BOUND_BYTES)?,
        bound("end", MAX_BOUND_BYTES)?,
    );
    match (prefix, start, end) {
        (Some(prefix), None, None) => Ok(Some(Span::prefix(prefix))),
        (Some(_), _, _) => Err(invalid("prefix cannot be combined with start or end")),
        (None, start, end) => {
            let (start, end) = (start.unwrap_or_default(), end.unwrap_or_default());
            if !end.is_empty() && start > end {
                return Err(invalid("start must not be greater than end"));
            }
            Ok(Span::new(start, end).ok())
        }
    }
}

/// A running scan that produces an HTTP response.
pub(crate) struct ScanResponder {
    requester: Requester,
    scanner: Scanner,
    listing: ListingWriter,
    page_sizer: PageSizer,
    /// Rows of a stream that were received but not yet written.
    buffered_rows: vec::IntoIter<Row>,
    /// Timeout for each page of a stream.
    timeout: Duration,
    gzip: Option<GzipStream>,
    /// The hold that keeps an export's revision from being compacted. It is released when the
    /// export completes, or fails before its first chunk. After any other failure, it remains until
    /// it expires, so that the client can resume.
    pub hold: Option<HistoryHold>,
    /// True once the last chunk of a stream has been produced.
    is_ended: bool,
    _permit: Reservation,
}

impl ScanResponder {
    /// Starts a scan, if the principal may read its span.
    /// `permit` is its slot for a scan or an export.
    pub(crate) fn new(
        ctx: &RequestContext<'_>,
        options: ScanOptions,
        format: ListingFormat,
        timeout: Duration,
        permit: Reservation,
    ) -> Result<Self, Problem> {
        // A user's byte rate limit slows a stream by the bytes that it sends. With compression, the
        // user could read far more than the limit, so such a user gets none.
        let is_compressed = gzip::is_accepted(&ctx.head.headers) && !ctx.has_byte_limit;
        Ok(Self {
            requester: ctx.requester.clone(),
            listing: ListingWriter::new(format, options.keys_only),
            scanner: ctx.reads().scan(options)?,
            page_sizer: PageSizer::default(),
            buffered_rows: Vec::new().into_iter(),
            timeout,
            gzip: is_compressed.then(GzipStream::new),
            hold: None,
            is_ended: false,
            _permit: permit,
        })
    }

    /// Responds with the rows that fit the size limit and arrive before the deadline. The time must
    /// be bounded because the client receives nothing until then, and idle connections are closed.
    async fn respond_buffered(mut self, deadline: Instant) -> Result<Response<Body>, Problem> {
        let mut out = Vec::new();
        while !self.scanner.is_finished() && out.len() < MAX_RESPONSE_BYTES {
            let page = self.next_page(MAX_RESPONSE_BYTES - out.len(), deadline);
            let rows = match page.await {
                // Return the rows read so far, with a cursor to resume from.
                Err(problem) if !out.is_empty() && problem.code == ProblemCode::Unavailable => {
                    break;
                }
                page => page?,
            };
            if rows.is_empty() {
                // Either the scan is finished, or it found only empty ranges and then failed on the
                // next. In that case the client resumes from the cursor.
                break;
            }

            for chunk in rows.chunks(ROWS_PER_CHUNK) {
                self.listing.write_rows(&mut out, chunk);
                tokio::task::yield_now().await;
            }
            self.requester.response_memory.cover(out.len())?;
        }

        self.write_end(&mut out);
        let is_compressed = self.gzip.is_some();
        let out = self.compress(out.into(), true).await;
        Ok(self.response(Body::full(out), is_compressed))
    }

    /// Responds with a stream. The first page is read before the response starts, so that an early
    /// failure gets an error status.
    pub(crate) async fn respond_streamed(mut self) -> Result<Response<Body>, Problem> {
        let first = self.next_chunk().await;
        let first = first.inspect_err(|_| self.release_hold())?;
        let mut response = self.response(Body::Empty, self.gzip.is_some());
        if !self.listing.is_export() {
            // The stream holds one of a limited number of scan slots. While all are taken, this
            // lets the connection end the response of a client that reads too slowly.
            response.extensions_mut().insert(HeldResource {
                resource: Arc::new(self.requester.share(&self.requester.service.scans)),
                bytes: LARGE_PAGE_BYTES,
            });
        }

        let chunks = stream::try_unfold((self, Some(first)), |(mut scan, first)| async move {
            let chunk = match first {
                Some(chunk) => chunk,
                // The scan keeps its permit and its hold until the client has taken the last chunk.
                None if scan.is_ended => {
                    scan.release_hold();
                    return Ok(None);
                }
                None => scan.next_chunk().await.or_else(|error| scan.fail(error))?,
            };

            let bytes = scan.compress(chunk, scan.is_ended).await;
            scan.requester.count_sent(RequestOp::Scan, bytes.len());
            Ok(Some((bytes, (scan, None))))
        });
        let chunks = chunks.try_filter(|bytes| future::ready(!bytes.is_empty()));
        Ok(response.map(|_| Body::try_stream(chunks)))
    }

    /// Compresses a chunk if the response is compressed. Charges the client for the bytes that
    /// compression saves, because they were read although they are not sent.
    async fn compress(&mut self, chunk: Bytes, is_last: bool) -> Bytes {
        let read = chunk.len();
        let (gzip, sent) = gzip::compress(self.gzip.take(), chunk, is_last).await;
        self.gzip = gzip;
        self.requester.charge_read(read.saturating_sub(sent.len()));
        sent
    }

    async fn next_page(
        &mut self,
        max_bytes: usize,
        deadline: Instant,
    ) -> Result<Vec<Row>, Problem> {
        self.requester.revalidate()?;
        Ok(self
            .scanner
            .next_page(&self.requester.service.sender, max_bytes, deadline)
            .await?)
    }

    /// Fetches the next page of a stream into the buffer.
    async fn refill(&mut self) -> Result<(), Problem> {
        let started = clock::now();
        let bytes = self
            .page_sizer
            .next_page_bytes(&self.requester.service.foreground_load, started);
        self.buffered_rows = self
            .next_page(bytes, started + self.timeout)
            .await?
            .into_iter();
        // An export always uses large pages.
        if !self.listing.is_export() {
            self.page_sizer.record_latency(started.elapsed());
        }
        Ok(())
    }

    /// Encodes up to `ROWS_PER_CHUNK` rows, and the trailer if the scan is finished.
    async fn next_chunk(&mut self) -> Result<Bytes, Problem> {
        let mut out = Vec::new();
        loop {
            match self.buffered_rows.len() {
                0 => self.refill().await?,
                _ => tokio::task::yield_now().await,
            }
            let rows: Vec<Row> = self.buffered_rows.by_ref().take(ROWS_PER_CHUNK).collect();
            self.listing.write_rows(&mut out, &rows);

            self.is_ended = self.buffered_rows.len() == 0 && self.scanner.is_finished();
            if self.is_ended && !self.listing.is_export() {
                self.write_end(&mut out);
            }
            // An export cannot explain an error once its response has begun, so it waits for a row.
            if self.is_ended || !rows.is_empty() || !self.listing.is_export() {
                return Ok(out.into());
            }
        }
    }

    /// Ends a stream with an error trailer, or aborts it if the format has no trailer.
    fn fail(&mut self, problem: Problem) -> Result<Bytes, BodyAborted> {
        let Requester { service, id, .. } = &self.requester;
        let status = service.counted_status(Some(problem.code.status()), self.timeout);
        service.metrics.record_stream_error(RequestOp::Scan, status);
        if self.listing.is_export() {
            tracing::warn!(reason = %problem.detail, "export aborted");
            return Err(BodyAborted);
        }

        let mut out = Vec::new();
        let error = problem.to_json(id.as_str());
        self.listing.write_error(&mut out, &error);
        self.is_ended = true;
        Ok(out.into())
    }

    fn release_hold(&mut self) {
        if let Some(hold) = self.hold.take() {
            hold.release();
        }
    }

    fn write_end(&mut self, out: &mut Vec<u8>) {
        let cursor = self.scanner.cursor().map(|cursor| cursor.encode());
        self.listing
            .write_end(out, cursor.as_deref(), self.scanner.revision());
    }

    fn response(&self, body: Body, is_compressed: bool) -> Response<Body> {
        let mut response = self.listing.response(body);
        let headers = response.headers_mut();
        headers.insert(VARY, HeaderValue::from_static("accept, accept-encoding"));
        if is_compressed {
            headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        if let Some(staleness_ms) = self.scanner.staleness_ms() {
            kv::add_staleness_headers(&mut response, staleness_ms);
        }
        revision::with_header(response, self.scanner.revision())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(raw: &str) -> Result<ScanOptions, ProblemCode> {
        let query = Query::parse(Some(raw), &PARAMETERS).expect("valid query");
        parse_options(&query, DEFAULT_SCAN_LIMIT)
            .map(|(options, _)| options)
            .map_err(|problem| problem.code)
    }

    fn span(start: &str, end: &str) -> Option<Span> {
        Span::new(start.to_owned(), end.to_owned()).ok()
    }

    #[test]
    fn span_is_given_by_prefix_or_bounds() {
        let spans = [
            ("", span("", "")),
            ("prefix=", span("", "")),
            ("prefix=a", span("a", "b")),
            ("start=a", span("a", "")),
            ("end=b", span("", "b")),
            ("start=a&end=b", span("a", "b")),
            ("start=a&end=", span("a", "")),
            ("start=a&end=a", None),
        ];
        for (raw, span) in spans {
            assert_eq!(parse(raw).map(|options| options.span), Ok(span), "{raw}");
        }
    }

    #[test]
    fn scan_can_resume_after_the_longest_key() {
        let longest = "k".repeat(MAX_KEY_BYTES);
        for bound in ["start", "end"] {
            assert!(parse(&format!("{bound}={longest}%00")).is_ok());
            let beyond = parse(&format!("{bound}={longest}%00%00"));
            assert_eq!(beyond, Err(ProblemCode::InvalidParameter));
        }
    }

    #[test]
    fn invalid_parameters_are_rejected() {
        let long = format!("prefix={}", "a".repeat(MAX_KEY_BYTES + 1));
        for raw in [
            "prefix=a&start=b",
            "prefix=a&end=b",
            "start=b&end=a",
            "limit=0",
            "limit=1000001",
            "cursor=x",
            "cursor=",
            &long,
        ] {
            assert_eq!(parse(raw), Err(ProblemCode::InvalidParameter), "{raw}");
        }
    }

    #[test]
    fn cursor_resumes_only_its_own_scan() {
        let cursor = ScanCursor {
            remaining: span("c", "x").expect("valid span"),
            reverse: true,
            revision: None,
        }
        .encode();
        let with = |extra: &str| parse(&format!("cursor={cursor}{extra}"));
        let options = with("").expect("valid options");
        assert_eq!((options.span, options.reverse), (span("c", "x"), true));
        assert!(with("&start=a&end=x&reverse=true").is_ok());
        assert_eq!(with("&reverse=false"), Err(ProblemCode::InvalidParameter));
        assert_eq!(with("&revision=1"), Err(ProblemCode::InvalidParameter));
        assert_eq!(with("&start=d"), Err(ProblemCode::InvalidParameter));
        assert_eq!(with("&prefix=c"), Err(ProblemCode::InvalidParameter));
        assert_eq!(with("&start=c&end=c"), Err(ProblemCode::InvalidParameter));
    }

    #[test]
    fn ndjson_is_used_only_when_accepted() {
        let accepts = |accept: &'static str| {
            accepts_ndjson(&HeaderMap::from_iter([(
                ACCEPT,
                HeaderValue::from_static(accept),
            )]))
        };
        assert!(accepts("application/x-ndjson"));
        assert!(accepts("text/html, Application/X-NDJSON;q=0.9"));
        assert!(!accepts("application/json"));
        assert!(!accepts("*/*"));
    }
}
