//! HTTP bodies: reading request bodies within size, time and memory limits, and the response body
//! type.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::security::budget::{Budget, Reservation};
use http::Response;
use http::header::{CONTENT_TYPE, HeaderValue};
use hyper::body::{Body as HttpBody, Frame, SizeHint};

use super::incoming_body::IncomingBody;
use crate::auth::quota::QuotaGuard;
use crate::problem::{Problem, ProblemCode};

/// Bodies up to this many bytes are not charged to the memory budget. The connection limit bounds
/// their total.
pub(crate) const SMALL_BYTES: usize = 16 * 1024;

/// Content type of JSON bodies.
pub(crate) const JSON: &str = "application/json";

/// Limits for reading a request body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BodyReadLimits {
    /// Maximum size in bytes.
    pub bytes: usize,
    /// Maximum wait for the next byte.
    pub idle: Duration,
    /// Maximum time for the whole body.
    pub total: Duration,
}

/// A request body and its memory reservation.
#[derive(Debug, Default)]
pub(crate) struct ReceivedBody {
    /// Contents of the body.
    pub bytes: Bytes,
    /// Held while the request is served. `None` for small bodies.
    pub reservation: Option<Reservation>,
}

/// Reads a request body. If the declared length exceeds the size limit or the free memory budget,
/// the request is rejected before any byte is read or, with `Expect: 100-continue`, requested. A
/// body of unknown length is rejected as soon as it exceeds either. A truncated body is an error.
pub(crate) async fn read(
    body: &mut IncomingBody,
    limits: BodyReadLimits,
    budget: &Budget,
) -> Result<ReceivedBody, Problem> {
    let declared_len = body
        .declared_len
        .map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
    if declared_len == Some(0) || body.is_end_stream() {
        return Ok(ReceivedBody::default());
    }
    if declared_len.is_some_and(|bytes| bytes > limits.bytes) {
        return Err(too_large(limits.bytes));
    }
    if declared_len.is_some_and(|bytes| bytes > SMALL_BYTES && !budget.has_capacity_for(bytes)) {
        return Err(Problem::memory_exhausted());
    }

    let mut buffer = BodyBuffer {
        received: Vec::new(),
        reservation: None,
        max_len: declared_len.unwrap_or(limits.bytes),
        limits,
        budget,
    };
    let total_deadline = clock::now() + limits.total;
    while let Some(data) = next_data(body, limits.idle, total_deadline).await? {
        // Fast path: a typical body is small and arrives in one chunk, which is used without
        // copying.
        if buffer.received.is_empty() && body.is_end_stream() && data.len() <= limits.bytes {
            buffer.reserve(data.len())?;
            return Ok(ReceivedBody {
                bytes: data,
                reservation: buffer.reservation,
            });
        }
        buffer.append(&data)?;
    }

    if declared_len.is_some_and(|bytes| bytes != buffer.received.len()) {
        return Err(Problem::new(
            ProblemCode::InvalidBody,
            "request body is truncated",
        ));
    }
    Ok(ReceivedBody {
        bytes: buffer.received.into(),
        reservation: buffer.reservation,
    })
}

async fn next_data(
    body: &mut IncomingBody,
    idle: Duration,
    deadline: Instant,
) -> Result<Option<Bytes>, Problem> {
    let deadline = deadline.min(clock::now() + idle);
    let result = clock::timeout_at(deadline, poll_fn(|context| body.poll_next(context))).await;
    let chunk_result = result.map_err(|_| {
        Problem::new(
            ProblemCode::RequestTimeout,
            "timed out reading the request body",
        )
    })?;
    chunk_result.map_err(|error| {
        Problem::new(
            ProblemCode::InvalidBody,
            format!("cannot read request body: {error}"),
        )
    })
}

fn too_large(limit: usize) -> Problem {
    Problem::new(
        ProblemCode::ValueTooLarge,
        format!("request body exceeds the limit of {limit} bytes"),
    )
}

/// Buffer for a body that arrives in several chunks. Memory is reserved for the bytes received, not
/// for the declared length. Otherwise a few clients that declare a lot and send little could
/// exhaust the budget.
struct BodyBuffer<'a> {
    received: Vec<u8>,
    reservation: Option<Reservation>,
    /// Upper bound on the body length.
    max_len: usize,
    limits: BodyReadLimits,
    budget: &'a Budget,
}

impl BodyBuffer<'_> {
    fn append(&mut self, data: &[u8]) -> Result<(), Problem> {
        let len = self.received.len() + data.len();
        if len > self.limits.bytes {
            return Err(too_large(self.limits.bytes));
        }
        self.reserve(len)?;
        if let Some(reservation) = &self.reservation {
            // Allocate exactly the reserved amount.
            self.received
                .reserve_exact(reservation.amount() - self.received.len());
        }
        self.received.extend_from_slice(data);
        Ok(())
    }

    /// Ensures that the reservation covers `len` bytes. Doubles it if the budget allows, so that a
    /// large body needs few steps.
    fn reserve(&mut self, len: usize) -> Result<(), Problem> {
        let reserved = self.reservation.as_ref().map_or(0, Reservation::amount);
        if len <= SMALL_BYTES.max(reserved) {
            return Ok(());
        }
        let doubled = (2 * reserved.max(SMALL_BYTES)).min(self.max_len).max(len);
        let has_grown = self.grow(doubled - reserved) || self.grow(len - reserved);
        has_grown
            .then_some(())
            .ok_or_else(Problem::memory_exhausted)
    }

    /// Reserves `more` additional bytes. Returns false if the budget is exhausted.
    fn grow(&mut self, more: usize) -> bool {
        match &mut self.reservation {
            Some(reservation) => reservation.grow(more),
            None => {
                self.reservation = self.budget.reserve(more);
                self.reservation.is_some()
            }
        }
    }
}

/// A response body.
pub(crate) enum Body {
    /// No body.
    Empty,
    /// A complete body in memory, taken when it is sent.
    Full(Option<Bytes>),
    /// A body produced while it is sent, no faster than the client reads (backpressure).
    Stream(BoxStream<'static, Result<Bytes, BodyAborted>>),
}

/// A streamed body failed before its end. This aborts the connection, or the HTTP/2 stream, so that
/// the client cannot mistake the partial body for a complete one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("response body aborted")]
pub(crate) struct BodyAborted;

impl Body {
    /// Creates a complete body.
    pub(crate) fn full(bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        if bytes.is_empty() {
            Self::Empty
        } else {
            Self::Full(Some(bytes))
        }
    }

    /// Creates a complete body that holds `reservation` until its last byte is written.
    pub(crate) fn with_reservation(bytes: Bytes, reservation: Reservation) -> Self {
        Self::full(attach_guard(bytes, reservation))
    }

    /// Keeps `guard` alive until the last byte of the body is written. A small body is written
    /// immediately and does not keep it.
    pub(crate) fn with_guard(self, guard: impl Send + Sync + 'static) -> Self {
        match self {
            Self::Full(Some(bytes)) if bytes.len() > SMALL_BYTES => {
                Self::full(attach_guard(bytes, guard))
            }
            Self::Stream(chunks) => Self::try_stream(chunks.inspect(move |_| {
                let _ = &guard;
            })),
            other => other,
        }
    }

    /// Charges the body to a quota as it is sent. A streamed response counts as an in-flight
    /// request until the stream ends.
    pub(crate) fn with_quota(self, quota_guard: QuotaGuard) -> Self {
        match self {
            Self::Stream(chunks) => Self::try_stream(
                chunks.inspect_ok(move |chunk| quota_guard.charge_bytes(chunk.len())),
            ),
            complete => {
                quota_guard.charge_bytes(complete.known_len().unwrap_or(0));
                complete
            }
        }
    }

    /// Creates a streamed body. The chunks must not be empty.
    pub(crate) fn stream(chunks: impl Stream<Item = Bytes> + Send + 'static) -> Self {
        Self::try_stream(chunks.map(Ok))
    }

    /// Creates a streamed body that can fail midway.
    pub(crate) fn try_stream(
        chunks: impl Stream<Item = Result<Bytes, BodyAborted>> + Send + 'static,
    ) -> Self {
        Self::Stream(chunks.boxed())
    }

    /// Returns a 200 response with this body.
    pub(crate) fn respond(self, content_type: &'static str) -> Response<Self> {
        let mut response = Response::new(self);
        let content_type = HeaderValue::from_static(content_type);
        response.headers_mut().insert(CONTENT_TYPE, content_type);
        response
    }

    /// Returns true if the body is streamed or large, so that writing it may take a while.
    pub(crate) fn is_long(&self) -> bool {
        self.known_len().is_none_or(|len| len > SMALL_BYTES)
    }

    /// Returns the length, or `None` for a streamed body.
    pub(crate) fn known_len(&self) -> Option<usize> {
        match self {
            Self::Empty => Some(0),
            Self::Full(bytes) => Some(bytes.as_ref().map_or(0, Bytes::len)),
            Self::Stream(_) => None,
        }
    }
}

/// Wraps `bytes` so that `guard` is dropped together with them.
pub(crate) fn attach_guard(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    Bytes::from_owner(GuardedBytes {
        bytes,
        _guard: guard,
    })
}

struct GuardedBytes<T> {
    bytes: Bytes,
    _guard: T,
}

impl<T> AsRef<[u8]> for GuardedBytes<T> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl HttpBody for Body {
    type Data = Bytes;
    type Error = BodyAborted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyAborted>>> {
        match &mut *self {
            Self::Empty => Poll::Ready(None),
            Self::Full(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Self::Stream(chunks) => chunks.poll_next_unpin(context).map_ok(Frame::data),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Empty | Self::Full(None))
    }

    fn size_hint(&self) -> SizeHint {
        self.known_len()
            .map_or_else(SizeHint::new, |len| SizeHint::with_exact(len as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_capacity_stays_within_the_reservation() {
        const MAX_LEN: usize = 100_000;
        let budget = Budget::new(MAX_LEN);
        let mut buffer = BodyBuffer {
            received: Vec::new(),
            reservation: None,
            max_len: MAX_LEN,
            limits: BodyReadLimits {
                bytes: MAX_LEN,
                idle: Duration::ZERO,
                total: Duration::ZERO,
            },
            budget: &budget,
        };
        buffer.append(b"tiny").expect("within the limit");
        assert!(buffer.reservation.is_none() && buffer.received.capacity() < 100);
        while buffer.received.len() + 10_000 <= MAX_LEN {
            buffer.append(&[b'x'; 10_000]).expect("within the limit");
            let reserved = buffer
                .reservation
                .as_ref()
                .map_or(SMALL_BYTES, Reservation::amount);
            assert!(buffer.received.capacity() <= reserved, "{reserved}");
        }
        assert!(buffer.append(&[b'x'; 10_000]).is_err());
    }
}
