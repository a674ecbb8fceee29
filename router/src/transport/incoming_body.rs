//! Incoming request body, abstracted over HTTP/1 and HTTP/2.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use hyper::body::{Body, Incoming};

/// The next chunk of a body, `None` at its end, or the error that interrupted it.
pub(crate) type ChunkResult = Result<Option<Bytes>, Box<dyn Error + Send + Sync>>;

/// A request body that is still arriving.
pub(crate) struct IncomingBody {
    /// Length in bytes according to the request headers.
    pub declared_len: Option<u64>,
    source: BodySource,
}

enum BodySource {
    Http1(Incoming),
    Http2(RecvStream),
}

impl IncomingBody {
    /// Wraps the body of an HTTP/1 request. Returns `None` if it is empty.
    pub(crate) fn from_http1(body: Incoming) -> Option<Self> {
        (!body.is_end_stream()).then(|| Self {
            declared_len: body.size_hint().exact(),
            source: BodySource::Http1(body),
        })
    }

    /// Wraps the body of an HTTP/2 request. Returns `None` if it is empty. `h2` has already
    /// rejected a non-numeric `Content-Length` and enforces a numeric one.
    pub(crate) fn from_http2(stream: RecvStream, headers: &HeaderMap) -> Option<Self> {
        let declared_len = || headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok();
        (!stream.is_end_stream()).then(|| Self {
            declared_len: declared_len(),
            source: BodySource::Http2(stream),
        })
    }

    /// Returns true if the body is known to be fully consumed.
    pub(crate) fn is_end_stream(&self) -> bool {
        match &self.source {
            BodySource::Http1(body) => body.is_end_stream(),
            BodySource::Http2(stream) => stream.is_end_stream(),
        }
    }

    /// Polls for the next chunk. Trailers only mark the end of the body.
    pub(crate) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<ChunkResult> {
        let data = match &mut self.source {
            BodySource::Http1(body) => {
                let frame = ready!(Pin::new(body).poll_frame(context)).transpose()?;
                frame.and_then(|frame| frame.into_data().ok())
            }
            // A stream reset is an error even with `NO_ERROR`, which some proxies send to cancel an
            // upload after their client has disconnected.
            BodySource::Http2(stream) => {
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
