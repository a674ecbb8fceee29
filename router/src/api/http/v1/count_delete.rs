//! Count (`GET /v1/kv?count=true`) and range delete (`DELETE /v1/kv`).
//!
//! Both proceed in key order and hold at most one page of keys in memory. The response is
//! either a number, with a cursor if the deadline passed first, or a stream with a progress line
//! after each page.
//!
//! A range delete is not atomic: each key is deleted individually, and a key written concurrently
//! may or may not be deleted. It can therefore fail partway. The response then still reports the
//! number deleted, because an error status would promise that nothing was applied.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use holdfast_common::budget::Reservation;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Mutation, Row, WriteOutcome};
use holdfast_common::security::acl::AccessAction;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::MAX_SCAN_PAGE_BYTES;
use http::Response;

use super::listing::NDJSON;
use super::revision;
use crate::api::http::codec::json;
use crate::api::request::{RequestContext, Requester};
use crate::api::transport::body::Body;
use crate::cluster::dispatch::{origin, progress};
use crate::data::admission::{Write, delete_small_span};
use crate::data::kv::scan::{ScanOptions, Scanner};
use crate::metrics::{OperationKind, RequestOp};
use crate::problem::{Problem, ProblemCode};

/// Maximum number of in-flight deletes per request.
const CONCURRENCY: usize = 128;

/// The operation applied to the scanned keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BulkOpKind {
    Count,
    Delete,
}

impl BulkOpKind {
    fn request_op(self) -> RequestOp {
        match self {
            Self::Count => RequestOp::Scan,
            Self::Delete => RequestOp::DeleteRange,
        }
    }

    /// Returns the name of the JSON field that holds the number of keys.
    fn json_field(self) -> &'static str {
        match self {
            Self::Count => "count",
            Self::Delete => "deleted",
        }
    }
}

/// A running count or range delete.
pub(crate) struct BulkOp {
    requester: Requester,
    op_kind: BulkOpKind,
    scanner: Scanner,
    /// The span of a delete that has no limit and has not started. The first step tries to delete
    /// it with a single request.
    whole_span: Option<Span>,
    processed: u64,
    /// Number of keys already reported to the client.
    reported: u64,
    /// Timeout for each page of a stream.
    timeout: Duration,
    _permit: Reservation,
}

impl BulkOp {
    /// Authorizes and starts the operation. Fails if the limit on concurrent scans is reached.
    pub(crate) fn begin(
        ctx: &RequestContext<'_>,
        op_kind: BulkOpKind,
        options: ScanOptions,
        timeout: Duration,
    ) -> Result<Self, Problem> {
        if op_kind == BulkOpKind::Delete {
            ctx.authorize_span(AccessAction::Write, options.span.as_ref())?;
        }
        // A delete also reads, because its cursor contains the next key.
        ctx.authorize_span(AccessAction::Read, options.span.as_ref())?;
        let permit = ctx.reserve_scan()?;
        if let (BulkOpKind::Delete, Some(span)) = (op_kind, &options.span) {
            ctx.audit_range_delete(span);
        }
        Ok(Self {
            requester: ctx.requester.clone(),
            op_kind,
            whole_span: options.span.clone().filter(|_| options.limit == usize::MAX),
            scanner: ctx.reads().scan(ScanOptions {
                keys_only: true,
                ..options
            })?,
            processed: 0,
            reported: 0,
            timeout,
            _permit: permit,
        })
    }

    /// Responds once the operation is complete or the deadline has passed.
    pub(crate) async fn respond_buffered(
        mut self,
        deadline: Instant,
    ) -> Result<Response<Body>, Problem> {
        loop {
            match self.advance(deadline).await {
                Ok(()) if self.scanner.is_finished() || clock::now() >= deadline => break,
                Ok(()) => {}
                // Report the partial progress, with a cursor to resume from.
                Err(problem)
                    if self.processed > 0
                        && (self.op_kind == BulkOpKind::Delete
                            || is_deadline_exceeded(&problem, deadline)) =>
                {
                    break;
                }
                Err(problem) => return Err(problem),
            }
        }
        Ok(self.response(Body::full(self.count_line(true)), "application/json"))
    }

    /// Responds with one line per page. The first page is processed before the response starts, so
    /// that an early failure gets an error status.
    pub(crate) async fn respond_streamed(mut self) -> Result<Response<Body>, Problem> {
        let first = match self.advance(clock::now() + self.timeout).await {
            Err(problem) if self.processed == 0 => return Err(problem),
            result => self.progress_lines(result),
        };
        let response = self.response(Body::Empty, NDJSON);
        let lines = stream::unfold((Some(self), Some(first)), |(op, first)| async move {
            let mut op = op?;
            let (lines, is_last) = match first {
                Some(first) => first,
                None => {
                    // The stream outlives the handler, so set its task-local values again: the
                    // client to which the stores charge the writes, and the measure of progress.
                    let lines = origin::scope(op.requester.origin(), op.next_lines());
                    progress::scope(clock::now(), lines).await
                }
            };
            op.requester
                .count_sent(op.op_kind.request_op(), lines.len());
            Some((lines, ((!is_last).then_some(op), None)))
        });
        Ok(response.map(|_| Body::stream(lines)))
    }

    async fn next_lines(&mut self) -> (Bytes, bool) {
        let result = self.advance(clock::now() + self.timeout).await;
        self.progress_lines(result)
    }

    /// Returns the output for a page and whether it ends the stream. Unreported progress is written
    /// before an error.
    fn progress_lines(&mut self, result: Result<(), Problem>) -> (Bytes, bool) {
        let has_progress = self.processed > self.reported;
        self.reported = self.processed;
        let Err(problem) = result else {
            let is_last = self.scanner.is_finished();
            return (self.count_line(is_last).into(), is_last);
        };
        let service = &self.requester.service;
        let status = service.counted_status(Some(problem.code.status()), self.timeout);
        service
            .metrics
            .record_stream_error(self.op_kind.request_op(), status);
        let mut lines = Vec::new();
        if has_progress {
            lines.extend_from_slice(&self.count_line(false));
        }
        lines.extend_from_slice(b"{\"error\":");
        lines.extend_from_slice(&problem.to_json(self.requester.id.as_str()));
        lines.extend_from_slice(b"}\n");
        (lines.into(), true)
    }

    /// Revalidates the credential, reads one page, and counts or deletes its keys.
    async fn advance(&mut self, deadline: Instant) -> Result<(), Problem> {
        self.requester.revalidate()?;
        let service = self.requester.service.clone();
        if self.op_kind == BulkOpKind::Count {
            let count = self.scanner.count_next(&service.sender, deadline).await?;
            self.requester.charge_read(count as usize);
            self.processed += count;
            return Ok(());
        }

        // The leader deletes a small span by itself, which saves a round trip.
        if let Some(span) = self.whole_span.take() {
            let charge = self.requester.reserve_delete()?;
            let deleted = delete_small_span::<Problem>(&self.requester, &span, deadline, charge);
            if let Some((_, keys)) = deleted.await? {
                let metrics = &service.metrics;
                metrics.record_operations(OperationKind::Write, 204, keys as usize);
                self.processed = keys;
                self.scanner.finish();
                return Ok(());
            }
        }

        // If a delete fails, go back to the start of the page, so that the cursor skips no key.
        let scanner_before = self.scanner.clone();
        let rows = self
            .scanner
            .next_page(&service.sender, MAX_SCAN_PAGE_BYTES, deadline)
            .await?;
        self.requester.charge_deletes(rows.len());
        let result = self.delete_rows(rows, deadline).await;
        result.inspect_err(|_| self.scanner = scanner_before)
    }

    async fn delete_rows(&mut self, rows: Vec<Row>, deadline: Instant) -> Result<(), Problem> {
        let service = self.requester.service.clone();
        let requester = &self.requester;
        let deletes = rows.into_iter().map(|row| async move {
            let write = Write::new(row.key, Mutation::Delete);
            let write = write.admit(requester, deadline).await?;
            Ok::<_, Problem>(write.send(deadline).await?)
        });
        let mut deletes = stream::iter(deletes).buffer_unordered(CONCURRENCY);
        let mut failure: Option<Problem> = None;
        while let Some(result) = deletes.next().await {
            match result {
                Ok(outcome) => {
                    service
                        .metrics
                        .record_operations(OperationKind::Write, 204, 1);
                    self.processed += u64::from(matches!(outcome, WriteOutcome::Deleted(_)))
                }
                // `OutcomeUnknown` takes precedence, because any other error would claim that
                // nothing was applied.
                Err(error) if error.code == ProblemCode::OutcomeUnknown => failure = Some(error),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Formats the running total. The last line also has the cursor, and for a count the snapshot
    /// revision.
    fn count_line(&self, is_last: bool) -> Vec<u8> {
        let mut line =
            format!("{{\"{}\":{}", self.op_kind.json_field(), self.processed).into_bytes();
        if is_last {
            let cursor = self.scanner.cursor().map(|cursor| cursor.encode());
            line.push(b',');
            json::write_plain(&mut line, "next_cursor", cursor.as_deref());
            if self.op_kind == BulkOpKind::Count {
                line.push(b',');
                json::write_revision(&mut line, "revision", self.scanner.revision());
            }
        }
        line.extend_from_slice(b"}\n");
        line
    }

    fn response(&self, body: Body, content_type: &'static str) -> Response<Body> {
        revision::with_header(body.respond(content_type), self.scanner.revision())
    }
}

impl Drop for BulkOp {
    /// Writes the result of a range delete to the audit log, even if the client has disconnected.
    fn drop(&mut self) {
        if self.op_kind == BulkOpKind::Delete {
            let deleted = self.processed;
            let request_id = self.requester.id.as_str();
            tracing::info!(target: "audit", deleted, request_id, "range delete ended");
        }
    }
}

/// Returns true if the only cause of the failure is that the deadline has passed.
fn is_deadline_exceeded(problem: &Problem, deadline: Instant) -> bool {
    problem.code == ProblemCode::Unavailable && clock::now() >= deadline
}
