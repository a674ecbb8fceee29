//! `GET /v1/watch`: streams changes as server-sent events (SSE).
//!
//! The start revision is fixed before the response begins, so a client that has received the
//! headers misses no later write. The response ends when the client disconnects, the router shuts
//! down, or the watch fails.
//!
//! Events are encoded in *pieces* of about `PIECE_BYTES`, so that a stalled client holds no copy of
//! a large value. A piece is *partial* if it ends inside an event. A watch without changes sends
//! *progress* events, which give the client a later revision to resume from, and keepalives.

use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use holdfast_common::budget::Reservation;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::feed::Projection;
use holdfast_common::security::acl::AccessAction;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;
use http::header::{CACHE_CONTROL, HeaderName, HeaderValue};
use http::{HeaderMap, Response};
use tokio_util::sync::CancellationToken;

use super::sse::EVENT_STREAM;
use super::{scan, sse};
use crate::api::http::codec::query::{Query, invalid};
use crate::api::request::{RequestContext, Requester};
use crate::api::transport::body::Body;
use crate::cluster::dispatch::sender::RequestError;
use crate::data::watch::{self, Output, PIECE_BYTES, Watch, WatchEvent};
use crate::metrics::{GaugeGuard, RequestOp};
use crate::problem::{Problem, ProblemCode};

const PARAMETERS: [&str; 8] = [
    "key",
    "prefix",
    "start",
    "end",
    "keys_only",
    "prev",
    "from_revision",
    "timeout_ms",
];

/// Header that browsers send when they reconnect.
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// Header that disables response buffering in nginx.
const X_ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// Minimum time between any event and a following progress event.
const PROGRESS_DELAY: Duration = Duration::from_secs(1);

/// Each watcher on this worker adds this much to the interval between an idle watch's checks for
/// progress. That bounds the total rate of progress events.
const PROGRESS_INTERVAL_PER_WATCHER: Duration = Duration::from_millis(1);

/// Handles a watch request.
pub(crate) async fn handle(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let head = &ctx.head;
    let service = ctx.service;
    let query = Query::parse(head.uri.query(), &PARAMETERS)?;
    let span = parse_span(&query)?;
    let from = start_revision(&head.headers, &query)?;
    let projection = Projection {
        keys_only: query.flag("keys_only")?,
        previous: query.flag("prev")?,
    };
    let deadline = ctx.started + query.timeout()?;

    ctx.authorize_span(AccessAction::Read, Some(&span))?;
    let permit = ctx.reserve_watch(&span)?;
    let filter = ctx.reads().watch(span, projection)?;

    let responder = WatchResponder {
        watch: watch::start(&service.feeds, filter, from, ctx.watch_memory(), deadline).await?,
        projection,
        output: Output::default(),
        progress: None,
        is_ended: false,
        requester: ctx.requester.clone(),
        shutdown: service.shutdown.child_token(),
        next_keepalive_at: clock::now(),
        next_progress_at: clock::now(),
        next_check_at: clock::now(),
        _permit: permit,
        _watch_gauge: service.metrics.track_watch(),
    };
    Ok(responder.into_response())
}

fn parse_span(query: &Query<'_>) -> Result<Span, Problem> {
    let Some(key) = query.owned("key") else {
        return scan::parse_span(query)?
            .ok_or_else(|| invalid("the key range between start and end is empty"));
    };
    if query.has_any(&["prefix", "start", "end"]) {
        return Err(invalid("key cannot be combined with prefix, start or end"));
    }
    let key = Key::new(key).map_err(|error| invalid(format!("invalid key: {error}")))?;
    Ok(Span::single(&key))
}

/// Returns the first revision to deliver. The header takes precedence, because a reconnecting
/// browser sends its latest ID there but keeps the original URL.
fn start_revision(headers: &HeaderMap, query: &Query<'_>) -> Result<Option<Revision>, Problem> {
    let from = query.revision("from_revision")?;
    let Some(id) = headers.get(LAST_EVENT_ID).filter(|id| !id.is_empty()) else {
        return Ok(from);
    };
    let last = id.to_str().ok().and_then(|id| id.parse::<Revision>().ok());
    let last = last.ok_or_else(|| {
        Problem::new(
            ProblemCode::InvalidHeader,
            "Last-Event-ID must be a revision",
        )
    })?;
    Ok(Some(last.next()))
}

/// A running watch that produces an SSE response.
struct WatchResponder {
    watch: Watch,
    projection: Projection,
    output: Output,
    /// The revision up to which all changes have been delivered, if it is above the last event ID.
    /// A `progress` event reports it, so that the client can resume from there.
    progress: Option<Revision>,
    is_ended: bool,
    requester: Requester,
    shutdown: CancellationToken,
    /// Time at which a keepalive is sent if nothing else has been.
    next_keepalive_at: Instant,
    /// Earliest time for the next progress event.
    next_progress_at: Instant,
    /// Time at which an idle watch looks for progress.
    next_check_at: Instant,
    _permit: Reservation,
    _watch_gauge: GaugeGuard,
}

impl WatchResponder {
    fn into_response(self) -> Response<Body> {
        let chunks = stream::unfold(self, |mut responder| async move {
            Some((responder.next_chunk().await?, responder))
        });
        let mut response = Body::stream(chunks).respond(EVENT_STREAM);
        let headers = response.headers_mut();
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(X_ACCEL_BUFFERING, HeaderValue::from_static("no"));
        response
    }

    /// Returns the next chunk. The stream ends when the router shuts down; the client then
    /// reconnects to another router.
    async fn next_chunk(&mut self) -> Option<Bytes> {
        if self.is_ended {
            return None;
        }
        let was_partial = self.output.is_partial();
        let mut result = self.fill().await;
        let mut out = self.output.take();
        let mut is_partial = self.output.is_partial();

        // The credential may have been revoked during the wait. Its client then gets neither the
        // events nor their revision.
        if let Err(problem) = self.requester.revalidate() {
            out.clear();
            (self.progress, result, is_partial) = (None, Err(problem), was_partial);
        }

        self.is_ended = result.is_err() || (self.shutdown.is_cancelled() && !is_partial);
        if let Some(revision) = self.progress.take_if(|_| out.is_empty() || self.is_ended) {
            sse::write_progress(&mut out, revision);
        }
        let now = clock::now();
        let metrics = &self.requester.service.metrics;
        if let Err(problem) = result {
            metrics.record_stream_error(RequestOp::Watch, Some(problem.code.status()));
            // If the client has received only part of an event, the empty line of an `end` event
            // would complete it. So just close the stream. The client gets the error when it
            // resumes.
            if is_partial {
                return None;
            }
            sse::write_end(&mut out, &problem.to_json(self.requester.id.as_str()));
        }

        let interval = self.progress_interval();
        if out.is_empty() {
            out.extend_from_slice(sse::KEEPALIVE)
        } else {
            self.next_progress_at = now + PROGRESS_DELAY.min(interval);
        }
        self.next_keepalive_at = now + self.requester.service.keepalive_interval;
        self.next_check_at = now + interval;
        self.requester.count_sent(RequestOp::Watch, out.len());
        Some(out.into())
    }

    /// Encodes one piece of the changes that are ready. If there are none, waits for one,
    /// or until a progress event or a keepalive is due.
    async fn fill(&mut self) -> Result<(), Problem> {
        while !self.output.fill(PIECE_BYTES).await? {
            // Wait only while there is nothing to send. Otherwise add just the events that are
            // ready.
            let event = if self.output.end().is_empty() {
                self.wait_for_event().await
            } else {
                self.watch.next().now_or_never().flatten()
            };
            match event.transpose()? {
                Some(WatchEvent::Change {
                    event,
                    ends_revision,
                }) => {
                    sse::write_change(&mut self.output, &event, ends_revision, self.projection);
                    self.requester.service.metrics.watch_events.increment(1);
                    self.progress = None;
                }
                Some(WatchEvent::Progress(revision)) => self.progress = Some(revision),
                None => return Ok(()),
            }
        }
        // The piece is full. Yield, so that a watch with a backlog does not starve other requests.
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Returns the time after which an idle watch looks for progress, unless a keepalive comes
    /// first. It is short while that is cheap, because an HTTP client cannot request progress.
    fn progress_interval(&self) -> Duration {
        let feeds = &self.requester.service.feeds;
        let interval = PROGRESS_DELAY.max(PROGRESS_INTERVAL_PER_WATCHER * feeds.watchers());
        interval.min(feeds.progress_interval)
    }

    /// Returns the next event, or `None` if a progress event or a keepalive is due or the router is
    /// shutting down.
    async fn wait_for_event(&mut self) -> Option<Result<WatchEvent, RequestError>> {
        loop {
            let now = clock::now();
            let mut due = self.next_keepalive_at.min(self.next_check_at);
            if self.progress.is_some() {
                due = due.min(self.next_progress_at);
                if due <= now {
                    return None;
                }
            }
            tokio::select! {
                biased;
                event = self.watch.next() => return event,
                () = self.shutdown.cancelled() => {}
                () = clock::sleep_until(due) => {}
            }

            self.progress = self.watch.progress().or(self.progress);
            if self.progress.is_some()
                || due == self.next_keepalive_at
                || self.shutdown.is_cancelled()
            {
                return None;
            }
            self.next_check_at = clock::now() + self.progress_interval();
        }
    }
}
