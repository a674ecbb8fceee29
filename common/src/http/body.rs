//! The body of a response.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{HeaderMap, Response};
use hyper::body::{Body as HttpBody, Frame, SizeHint};

/// Bodies up to this many bytes are short: they are read and written without flow control.
pub const SMALL_BYTES: usize = 16 * 1024;

/// Content type of JSON bodies.
pub const JSON: &str = "application/json";

/// A response body.
pub enum Body {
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
pub struct BodyAborted;

/// Response extension with the gRPC status that follows the body. It is OK unless another is set.
#[derive(Clone, Default)]
pub struct Trailers(Arc<OnceLock<HeaderMap>>);

impl Trailers {
    /// Sets the trailers. Only the first call has an effect.
    pub fn set(&self, headers: HeaderMap) {
        let _ = self.0.set(headers);
    }

    /// Returns the trailers to send once the body has ended.
    pub fn to_headers(&self) -> HeaderMap {
        self.0.get().cloned().unwrap_or_else(|| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-status", HeaderValue::from_static("0"));
            headers
        })
    }
}

impl Body {
    /// Creates a complete body.
    pub fn full(bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        if bytes.is_empty() {
            Self::Empty
        } else {
            Self::Full(Some(bytes))
        }
    }

    /// Keeps `guard` alive until the last byte of the body is written. A small body is written
    /// immediately and does not keep it.
    pub fn with_guard(self, guard: impl Send + Sync + 'static) -> Self {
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

    /// Creates a streamed body. The chunks must not be empty.
    pub fn stream(chunks: impl Stream<Item = Bytes> + Send + 'static) -> Self {
        Self::try_stream(chunks.map(Ok))
    }

    /// Creates a streamed body that can fail midway.
    pub fn try_stream(
        chunks: impl Stream<Item = Result<Bytes, BodyAborted>> + Send + 'static,
    ) -> Self {
        Self::Stream(chunks.boxed())
    }

    /// Returns a 200 response with this body.
    pub fn respond(self, content_type: &'static str) -> Response<Self> {
        let mut response = Response::new(self);
        let content_type = HeaderValue::from_static(content_type);
        response.headers_mut().insert(CONTENT_TYPE, content_type);
        response
    }

    /// Returns true if the body is streamed or large, so that writing it may take a while.
    pub fn is_long(&self) -> bool {
        self.known_len().is_none_or(|len| len > SMALL_BYTES)
    }

    /// Returns the length, or `None` for a streamed body.
    pub fn known_len(&self) -> Option<usize> {
        match self {
            Self::Empty => Some(0),
            Self::Full(bytes) => Some(bytes.as_ref().map_or(0, Bytes::len)),
            Self::Stream(_) => None,
        }
    }
}

/// Wraps `bytes` so that `guard` is dropped together with them.
pub fn attach_guard(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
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
