//! The body of a response.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use http::Response;
use http::header::{CONTENT_TYPE, HeaderValue};
use hyper::body::{Body as HttpBody, Frame, SizeHint};

pub(crate) use crate::api::memory::SMALL_BYTES;
use crate::auth::quota::QuotaGuard;
use crate::auth::usage::Meter;

/// Content type of JSON bodies.
pub(crate) const JSON: &str = "application/json";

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
    pub(crate) fn with_quota(self, quota_guard: QuotaGuard, meter: &Meter) -> Self {
        match self {
            Self::Stream(chunks) => Self::try_stream(throttle(chunks, quota_guard, meter.clone())),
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

/// Slows `chunks` down to the byte limit of their principal.
fn throttle(
    chunks: BoxStream<'static, Result<Bytes, BodyAborted>>,
    quota: QuotaGuard,
    meter: Meter,
) -> impl Stream<Item = Result<Bytes, BodyAborted>> {
    let state = (chunks, (quota, meter), None::<Bytes>);
    futures::stream::try_unfold(state, |(mut chunks, user, mut rest)| async move {
        let (quota, meter) = &user;
        if rest.is_none() {
            rest = chunks.try_next().await?;
        }
        let Some(mut chunk) = rest else {
            return Ok(None);
        };
        let limit = quota.max_chunk_bytes();
        let rest = (chunk.len() > limit).then(|| chunk.split_off(limit));

        quota.wait_for_bytes(meter).await;
        quota.charge_bytes(chunk.len());
        Ok(Some((chunk, (chunks, user, rest))))
    })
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
