//! A request's body as it arrives, by either version of HTTP.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use hyper::body::{Body, Incoming};

/// The next bytes of a body; none at its end; or why it has broken off.
pub(crate) type Arrived = Result<Option<Bytes>, Box<dyn Error + Send + Sync>>;

/// See the module.
pub(crate) struct Upload {
    /// Its length by the request's headers, bytes.
    pub announced: Option<u64>,
    source: Source,
}

enum Source {
    Http1(Incoming),
    Http2(RecvStream),
}

impl Upload {
    /// The body of a request of HTTP/1, if it has one.
    pub(crate) fn of_http1(body: Incoming) -> Option<Self> {
        (!body.is_end_stream()).then(|| Self {
            announced: body.size_hint().exact(),
            source: Source::Http1(body),
        })
    }

    /// The same of HTTP/2. `h2` has refused a length that is no number, and holds the stream to one that is.
    pub(crate) fn of_http2(stream: RecvStream, headers: &HeaderMap) -> Option<Self> {
        let announced = || headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok();
        (!stream.is_end_stream()).then(|| Self {
            announced: announced(),
            source: Source::Http2(stream),
        })
    }

    /// Whether all of it is known to have been taken.
    pub(crate) fn is_over(&self) -> bool {
        match &self.source {
            Source::Http1(body) => body.is_end_stream(),
            Source::Http2(stream) => stream.is_end_stream(),
        }
    }

    /// What has arrived. Trailers mean nothing here, but that it has ended.
    pub(crate) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Arrived> {
        let data = match &mut self.source {
            Source::Http1(body) => {
                let frame = ready!(Pin::new(body).poll_frame(context)).transpose()?;
                frame.and_then(|frame| frame.into_data().ok())
            }
            // A reset is an error here though it names none, which is how some proxies let go of an upload whose client has gone.
            Source::Http2(stream) => {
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
