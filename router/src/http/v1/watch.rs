//! `GET /v1/watch`: what changes, as server-sent events, for as long as the client stays.
//!
//! The answer begins when every range tells: a client who has its head misses nothing that is written afterwards. It ends when the client
//! leaves, the router stops, or something was forgotten before it could be told.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::security::acl::Action;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue};
use http::{HeaderMap, Method, Response};
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

use super::sse::EVENT_STREAM;
use super::{scan, sse};
use crate::http::authorization::Leave;
use crate::http::codec::query::{Query, invalid};
use crate::http::codec::request_id::RequestId;
use crate::http::problem::{Code, Problem};
use crate::http::transport::body::Body;
use crate::http::{Exchange, Front};
use crate::metrics::{Op, Rejection, Watching};
use crate::watch::{Cursor, Error, Plan, Watch};

/// The methods of `/v1/watch`.
pub(crate) const ALLOW: &str = "GET";

const PARAMETERS: [&str; 6] = ["prefix", "start", "end", "keys_only", "after", "timeout_ms"];

/// With which browsers come back.
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// Has nginx pass on what comes as it comes.
const X_ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// Bytes of events after which other requests have their turn.
const PORTION_BYTES: usize = 64 * 1024;

/// How often an id comes by itself: those of many ranges are long, and take a while to make.
const ID_EVERY: Duration = Duration::from_secs(1);

/// Answers a watch.
pub(crate) async fn answer(exchange: &Exchange<'_>) -> Result<Response<Body>, Problem> {
    let (head, front) = (&exchange.head, exchange.front);
    if head.method != Method::GET {
        return Err(Problem::method_not_allowed(ALLOW));
    }
    let query = Query::parse(head.uri.query(), &PARAMETERS)?;
    let span = scan::span(&query)?.ok_or_else(|| invalid("there is no key between start and end"))?;
    let (keys_only, timeout) = (query.flag("keys_only")?, query.timeout()?);
    let token = token(&head.headers, &query);
    let from = token.map(|token| Cursor::decode(&token, &span)).transpose();
    let from = from.map_err(|error| invalid(format!("the id to go on from: {error}")))?;
    exchange.permit_span(Action::Read, Some(&span))?;
    let place = front.watches.clone().try_acquire_owned().map_err(|_| {
        front.metrics.rejected(Rejection::Watches);
        Problem::new(Code::Overloaded, "too many watches go on at this router")
    })?;
    let plan = Plan {
        span,
        keys_only,
        from,
        silence: 3 * front.pulse,
        budget: front.budget.clone(),
        feeds: front.feeds.clone(),
    };
    let begun = Watch::begin(front.sender.another(), plan, exchange.started + timeout).await;
    if begun.as_ref().err() == Some(&Error::NoPlace) {
        front.metrics.rejected(Rejection::Watches);
    }
    let audience = Audience {
        watch: begun?,
        keys_only,
        leave: Leave::of(exchange),
        front: front.clone(),
        shutdown: front.shutdown.child_token(),
        id: exchange.id.clone(),
        pulse_at: clock::now(),
        id_at: clock::now(),
        _place: place,
        _present: front.metrics.watching(),
    };
    Ok(audience.response())
}

/// The id that the client goes on from. The header counts: a browser that comes back sends a newer one with it, and the address that it began with.
fn token(headers: &HeaderMap, query: &Query<'_>) -> Option<Bytes> {
    let header = headers.get(LAST_EVENT_ID).map(HeaderValue::as_bytes);
    let header = header.filter(|id| !id.is_empty()).map(Bytes::copy_from_slice);
    header.or_else(|| query.bytes("after"))
}

/// A client being told.
struct Audience {
    watch: Watch,
    keys_only: bool,
    leave: Leave,
    front: Arc<Front>,
    shutdown: CancellationToken,
    id: RequestId,
    /// When it gets a sign of life, if nothing comes before.
    pulse_at: Instant,
    /// From when on it gets an id by itself, beside changes.
    id_at: Instant,
    _place: OwnedSemaphorePermit,
    _present: Watching,
}

/// A part of the answer.
struct Piece {
    bytes: Bytes,
    is_last: bool,
}

impl Audience {
    fn response(mut self) -> Response<Body> {
        // Whoever loses the connection at once can come back, too.
        let first = self.portion();
        let pieces = stream::unfold(Some(self), |audience| async move {
            let mut audience = audience?;
            let Piece { bytes, is_last } = audience.next_piece().await?;
            Some((bytes, (!is_last).then_some(audience)))
        });
        let mut response = Response::new(Body::stream(stream::once(ready(first)).chain(pieces)));
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(EVENT_STREAM));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(X_ACCEL_BUFFERING, HeaderValue::from_static("no"));
        response
    }

    /// What is told next; nothing more once the router stops: the client comes back to another one.
    async fn next_piece(&mut self) -> Option<Piece> {
        if self.watch.telling.has_news() {
            tokio::task::yield_now().await;
        }
        while !self.watch.telling.has_news() {
            let wakes_at = self.wakes_at();
            let heard = tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return self.farewell(),
                () = clock::sleep_until(wakes_at) => break,
                heard = self.watch.listen() => heard,
            };
            if let Err(error) = heard {
                return Some(self.end(&error.into()));
            }
        }
        if let Err(problem) = self.leave.holds() {
            return Some(self.end(&problem));
        }
        Some(Piece {
            bytes: self.portion(),
            is_last: false,
        })
    }

    /// When the client gets something although there is no news. A newer id does not wait for the next sign of life: what has changed since the
    /// one that it has is soon forgotten where others write a lot.
    fn wakes_at(&self) -> Instant {
        match self.watch.telling.has_moved() {
            true => self.pulse_at.min(self.id_at),
            false => self.pulse_at,
        }
    }

    /// Some of the changes on hand; without any, a sign of life.
    fn portion(&mut self) -> Bytes {
        let (mut out, mut count) = (Vec::new(), 0);
        while out.len() < PORTION_BYTES
            && let Some((change, id)) = self.watch.telling.next_change()
        {
            sse::write_change(&mut out, &change, id.as_deref(), self.keys_only);
            count += 1;
        }
        let (now, telling) = (clock::now(), &mut self.watch.telling);
        // An id stands for all that came before it.
        let is_due = !telling.has_news() && (count == 0 || now >= self.id_at);
        let id = is_due.then(|| telling.newer_id()).flatten();
        if is_due {
            self.id_at = now + ID_EVERY;
        }
        if id.is_some() || count == 0 {
            sse::write_pulse(&mut out, id.as_deref());
        }
        self.pulse_at = now + self.front.pulse;
        self.front.metrics.told(count);
        self.front.metrics.response_bytes(Op::Watch, out.len());
        out.into()
    }

    /// The last piece of an answer that ends well, if there is one.
    fn farewell(&mut self) -> Option<Piece> {
        let out = self.last_id();
        (!out.is_empty()).then(|| Piece {
            bytes: out.into(),
            is_last: true,
        })
    }

    /// The id to go on from, unless the client has it.
    fn last_id(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        if let Some(id) = self.watch.telling.newer_id() {
            sse::write_pulse(&mut out, Some(&id));
        }
        out
    }

    /// The last piece: why the watch can't go on.
    fn end(&mut self, problem: &Problem) -> Piece {
        self.front.metrics.broke_off(Op::Watch, problem.code.status());
        let mut out = self.last_id();
        sse::write_end(&mut out, &problem.to_json(&self.id));
        Piece {
            bytes: out.into(),
            is_last: true,
        }
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        match error {
            Error::Failed(failed) => failed.into(),
            Error::TooManyRanges => invalid(error.to_string()),
            Error::NoPlace => Self::new(Code::Overloaded, error.to_string()),
        }
    }
}
