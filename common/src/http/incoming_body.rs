//! Incoming request body, abstracted over HTTP/1 and HTTP/2.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll, ready};

use crate::budget::Reservation;
use bytes::Bytes;
use h2::RecvStream;
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use hyper::body::{Body, Incoming};

/// HTTP/2 flow-control windows in bytes for request bodies: per stream and per connection.
pub const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 1024 * 1024;

/// Number of paused bodies that leave enough of a connection's window for its other streams.
const FREE_PAUSES: u32 = 3;

/// The receive window of an HTTP/2 connection.
///
/// A request that waits for memory *pauses* its body, whose unread data then occupies the window. A
/// few such bodies would block all streams, including those whose memory they are waiting for. So
/// the window grows with the number of paused bodies.
#[derive(Clone, Default)]
pub struct ConnWindow {
    paused: Arc<AtomicU32>,
}

impl ConnWindow {
    /// Returns the size in bytes that the window must have now.
    pub fn bytes(&self) -> u32 {
        let extra = self
            .paused
            .load(Ordering::Relaxed)
            .saturating_sub(FREE_PAUSES);
        CONNECTION_WINDOW_BYTES + extra * STREAM_WINDOW_BYTES
    }
}

/// Extends a [`ConnWindow`] until dropped.
pub struct PausedBody {
    window: ConnWindow,
    _memory: Option<Reservation>,
}

impl Drop for PausedBody {
    fn drop(&mut self) {
        self.window.paused.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The next chunk of a body, `None` at its end, or the error that interrupted it.
pub type ChunkResult = Result<Option<Bytes>, Box<dyn Error + Send + Sync>>;

/// A request body that is still arriving.
pub struct IncomingBody {
    /// Length in bytes according to the request headers.
    pub declared_len: Option<u64>,
    /// True if the body must be one gRPC message, whose prefix declares its length.
    pub is_grpc_message: bool,
    source: BodySource,
}

enum BodySource {
    Http1(Incoming),
    Http2(RecvStream, ConnWindow),
}

impl IncomingBody {
    /// Wraps the body of an HTTP/1 request. Returns `None` if it is empty.
    pub fn from_http1(body: Incoming) -> Option<Self> {
        (!body.is_end_stream()).then(|| Self {
            declared_len: body.size_hint().exact(),
            is_grpc_message: false,
            source: BodySource::Http1(body),
        })
    }

    /// Wraps the body of an HTTP/2 request. Returns `None` if it is empty. `h2` has already
    /// rejected a non-numeric `Content-Length` and enforces a numeric one.
    pub fn from_http2(
        stream: RecvStream,
        headers: &HeaderMap,
        window: &ConnWindow,
    ) -> Option<Self> {
        let declared_len = || headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok();
        (!stream.is_end_stream()).then(|| Self {
            declared_len: declared_len(),
            is_grpc_message: false,
            source: BodySource::Http2(stream, window.clone()),
        })
    }

    /// Returns true if the body is known to be fully consumed.
    pub fn is_end_stream(&self) -> bool {
        match &self.source {
            BodySource::Http1(body) => body.is_end_stream(),
            BodySource::Http2(stream, _) => stream.is_end_stream(),
        }
    }

    /// Prepares to leave the body unread until the result is dropped. If that extends the
    /// connection's window, calls `reserve` for the additional bytes that can arrive.
    ///
    /// # Errors
    /// `reserve` failed.
    pub fn pause<E>(
        &self,
        reserve: impl FnOnce(usize) -> Result<Reservation, E>,
    ) -> Result<Option<PausedBody>, E> {
        let BodySource::Http2(_, window) = &self.source else {
            return Ok(None);
        };
        let _memory = match window.paused.load(Ordering::Relaxed) {
            ..FREE_PAUSES => None,
            _ => Some(reserve(STREAM_WINDOW_BYTES as usize)?),
        };
        window.paused.fetch_add(1, Ordering::Relaxed);
        let window = window.clone();
        Ok(Some(PausedBody { window, _memory }))
    }

    /// Polls for the next chunk. Trailers only mark the end of the body.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<ChunkResult> {
        let data = match &mut self.source {
            BodySource::Http1(body) => {
                let frame = ready!(Pin::new(body).poll_frame(context)).transpose()?;
                frame.and_then(|frame| frame.into_data().ok())
            }
            // A stream reset is an error even with `NO_ERROR`, which some proxies send to cancel an
            // upload after their client has disconnected.
            BodySource::Http2(stream, _) => {
                let data = ready!(stream.poll_data(context)).transpose()?;
                if let Some(data) = &data {
                    stream.flow_control().release_capacity(data.len())?;
                }
                data
            }
        };
        Poll::Ready(Ok(data))
    }
}
