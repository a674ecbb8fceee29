//! `GET /v1/watch`: streams changes as server-sent events (SSE).
//!
//! The response starts only after every range's subscription is established, so a client that has
//! received the headers misses no later write. It ends when the client disconnects, the router
//! shuts down, or events are evicted before they could be delivered.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::security::acl::AccessAction;
use holdfast_common::security::budget::Reservation;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue};
use http::{HeaderMap, Method, Response};
use tokio_util::sync::CancellationToken;

use super::sse::EVENT_STREAM;
use super::{scan, sse};
use crate::http::authorization::AccessGrant;
use crate::http::codec::query::{Query, invalid};
use crate::http::codec::request_id::RequestId;
use crate::http::problem::{Problem, ProblemCode};
use crate::http::transport::body::Body;
use crate::http::{HttpService, RequestContext};
use crate::metrics::{RejectionReason, RequestOp, WatchGaugeGuard};
use crate::watch::{Error, Watch, WatchCursor, WatchOptions};

/// Methods allowed on `/v1/watch`.
pub(crate) const ALLOW: &str = "GET";

const PARAMETERS: [&str; 6] = ["prefix", "start", "end", "keys_only", "after", "timeout_ms"];

/// Header that browsers send when they reconnect.
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// Header that disables response buffering in nginx.
const X_ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// Bytes of events encoded before yielding to other requests.
const CHUNK_BYTES: usize = 64 * 1024;

/// Minimum interval between standalone cursors. An ID that covers many ranges is long and
/// expensive to encode.
const RESUME_ID_INTERVAL: Duration = Duration::from_secs(1);

/// Handles a watch request.
pub(crate) async fn handle(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let (head, service) = (&ctx.head, ctx.service);
    if head.method != Method::GET {
        return Err(Problem::method_not_allowed(ALLOW));
    }
    let query = Query::parse(head.uri.query(), &PARAMETERS)?;
    let span = scan::parse_span(&query)?
        .ok_or_else(|| invalid("the key range between start and end is empty"))?;
    let (keys_only, timeout) = (query.flag("keys_only")?, query.timeout()?);
    let resume_id = resume_id(&head.headers, &query);
    let cursor = resume_id
        .map(|resume_id| WatchCursor::decode(&resume_id, &span))
        .transpose();
    let cursor = cursor.map_err(|error| invalid(format!("invalid cursor: {error}")))?;
    ctx.authorize_span(AccessAction::Read, Some(&span))?;
    let permit = ctx.share(&service.watches).reserve(1).ok_or_else(|| {
        service.metrics.record_rejection(RejectionReason::Watches);
        Problem::new(
            ProblemCode::Overloaded,
            "too many concurrent watches on this router (limits.max_watches); retry later",
        )
    })?;
    let options = WatchOptions {
        span,
        keys_only,
        resume_from: cursor,
        stream_timeout: 3 * service.keepalive_interval,
        budget: ctx.memory(),
        stream_permits: ctx.share(&service.feeds),
    };
    let started = Watch::start(
        service.sender.clone_handle(),
        options,
        ctx.started + timeout,
    )
    .await;
    if started.as_ref().err() == Some(&Error::TooManyStreams) {
        service.metrics.record_rejection(RejectionReason::Watches);
    }
    let responder = WatchResponder {
        watch: started?,
        keys_only,
        access: AccessGrant::for_request(ctx),
        service: service.clone(),
        shutdown: service.shutdown.child_token(),
        id: ctx.id.clone(),
        next_keepalive_at: clock::now(),
        next_id_at: clock::now(),
        _permit: permit,
        _watch_gauge: service.metrics.track_watch(),
    };
    Ok(responder.into_response())
}

/// Returns the ID to resume from. The header takes precedence, because a reconnecting browser sends
/// its latest ID there but keeps the original URL.
fn resume_id(headers: &HeaderMap, query: &Query<'_>) -> Option<Bytes> {
    let header = headers.get(LAST_EVENT_ID).map(HeaderValue::as_bytes);
    let header = header
        .filter(|id| !id.is_empty())
        .map(Bytes::copy_from_slice);
    header.or_else(|| query.bytes("after"))
}

/// A running watch that produces an SSE response.
struct WatchResponder {
    watch: Watch,
    keys_only: bool,
    access: AccessGrant,
    service: Arc<HttpService>,
    shutdown: CancellationToken,
    id: RequestId,
    /// Time at which a keepalive is sent if nothing else has been.
    next_keepalive_at: Instant,
    /// Earliest time for the next standalone cursor.
    next_id_at: Instant,
    _permit: Reservation,
    _watch_gauge: WatchGaugeGuard,
}

/// A chunk of the response.
struct WatchChunk {
    bytes: Bytes,
    is_last: bool,
}

impl WatchResponder {
    fn into_response(mut self) -> Response<Body> {
        // Send a cursor first, so that even a client that is disconnected immediately can
        // resume.
        let first = self.encode_chunk();
        let chunks = stream::unfold(Some(self), |responder| async move {
            let mut responder = responder?;
            let WatchChunk { bytes, is_last } = responder.next_chunk().await?;
            Some((bytes, (!is_last).then_some(responder)))
        });
        let mut response = Response::new(Body::stream(stream::once(ready(first)).chain(chunks)));
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(EVENT_STREAM));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(X_ACCEL_BUFFERING, HeaderValue::from_static("no"));
        response
    }

    /// Returns the next chunk. The stream ends when the router shuts down; the client then
    /// reconnects to another router.
    async fn next_chunk(&mut self) -> Option<WatchChunk> {
        if self.watch.emitter.has_pending() {
            tokio::task::yield_now().await;
        }
        while !self.watch.emitter.has_pending() {
            let next_wakeup = self.next_wakeup();
            let received = tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return self.shutdown_chunk(),
                () = clock::sleep_until(next_wakeup) => break,
                received = self.watch.recv() => received,
            };
            if let Err(error) = received {
                return Some(self.error_chunk(&error.into()));
            }
        }
        if let Err(problem) = self.access.revalidate() {
            return Some(self.error_chunk(&problem));
        }
        Some(WatchChunk {
            bytes: self.encode_chunk(),
            is_last: false,
        })
    }

    /// Returns the time at which to send something even without new events. A newer cursor does
    /// not wait for the next keepalive, because under heavy writes the history after the client's
    /// ID is soon evicted.
    fn next_wakeup(&self) -> Instant {
        match self.watch.emitter.has_advanced() {
            true => self.next_keepalive_at.min(self.next_id_at),
            false => self.next_keepalive_at,
        }
    }

    /// Encodes up to `CHUNK_BYTES` of pending changes, or a keepalive if there are none.
    fn encode_chunk(&mut self) -> Bytes {
        let (mut out, mut count) = (Vec::new(), 0);
        while out.len() < CHUNK_BYTES
            && let Some((change, id)) = self.watch.emitter.next_change()
        {
            sse::write_change(&mut out, &change, id.as_deref(), self.keys_only);
            count += 1;
        }
        let (now, emitter) = (clock::now(), &mut self.watch.emitter);
        // A cursor covers all earlier changes, so send one only when none are pending.
        let is_due = !emitter.has_pending() && (count == 0 || now >= self.next_id_at);
        let id = is_due.then(|| emitter.take_new_id()).flatten();
        if is_due {
            self.next_id_at = now + RESUME_ID_INTERVAL;
        }
        if id.is_some() || count == 0 {
            sse::write_keepalive(&mut out, id.as_deref());
        }
        self.next_keepalive_at = now + self.service.keepalive_interval;
        self.service.metrics.record_watch_events(count);
        self.service
            .metrics
            .record_response_bytes(RequestOp::Watch, out.len());
        out.into()
    }

    /// Returns the final chunk at shutdown, if there is a newer cursor to send.
    fn shutdown_chunk(&mut self) -> Option<WatchChunk> {
        let out = self.encode_pending_id();
        (!out.is_empty()).then(|| WatchChunk {
            bytes: out.into(),
            is_last: true,
        })
    }

    /// Encodes the current cursor, or nothing if the client already has it.
    fn encode_pending_id(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        if let Some(id) = self.watch.emitter.take_new_id() {
            sse::write_keepalive(&mut out, Some(&id));
        }
        out
    }

    /// Returns the final chunk with the error that ended the watch.
    fn error_chunk(&mut self, problem: &Problem) -> WatchChunk {
        self.service
            .metrics
            .record_stream_error(RequestOp::Watch, problem.code.status());
        let mut out = self.encode_pending_id();
        sse::write_end(&mut out, &problem.to_json(&self.id));
        WatchChunk {
            bytes: out.into(),
            is_last: true,
        }
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        match error {
            Error::Failed(error) => error.into(),
            Error::TooManyRanges => invalid(error.to_string()),
            Error::TooManyStreams => Self::new(ProblemCode::Overloaded, error.to_string()),
        }
    }
}
