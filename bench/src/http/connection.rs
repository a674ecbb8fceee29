//! An HTTP/1.1 keep-alive connection.

use std::io;

use bytes::Bytes;
use http::{HeaderValue, Request, Response, header};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;

use super::endpoint::Endpoint;

/// A connection to one server. Drop it after an error or a cancelled request.
#[derive(Debug)]
pub struct Connection {
    sender: SendRequest<Full<Bytes>>,
    host: HeaderValue,
    authorization: Option<HeaderValue>,
}

/// The reason a request got no response. The server may have processed it, unless noted otherwise.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The server closed the connection before the response was complete.
    #[error("connection closed")]
    Closed,
    /// The socket failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The response is not valid HTTP/1.1.
    #[error(transparent)]
    Malformed(hyper::Error),
    /// The connection was closed before the request was sent.
    #[error("connection closed before the request was sent")]
    NotSent,
    /// An HTTP/2 stream or connection error.
    #[error(transparent)]
    Http2(h2::Error),
    /// The method or path is invalid. Nothing was sent.
    #[error("invalid method or path")]
    InvalidRequest,
}

impl From<h2::Error> for HttpError {
    fn from(error: h2::Error) -> Self {
        match error.get_io().map(io::Error::kind) {
            Some(kind) => Self::Io(kind.into()),
            None if error.is_go_away() => Self::Closed,
            None => Self::Http2(error),
        }
    }
}

impl From<hyper::Error> for HttpError {
    fn from(error: hyper::Error) -> Self {
        if error.is_parse() {
            Self::Malformed(error)
        } else {
            Self::Closed
        }
    }
}

impl Connection {
    /// Connects to `endpoint`. The current runtime drives the connection until it is dropped.
    pub async fn open(endpoint: &Endpoint) -> io::Result<Self> {
        let handshake = http1::handshake(TokioIo::new(endpoint.dial(None).await?));
        let (sender, connection) = handshake.await.map_err(io::Error::other)?;
        tokio::spawn(connection);
        Ok(Self {
            sender,
            host: HeaderValue::try_from(endpoint.address.to_string()).map_err(io::Error::other)?,
            authorization: endpoint.authorization().cloned(),
        })
    }

    /// Returns true if the server keeps the connection open for another request.
    pub async fn is_reusable(&mut self) -> bool {
        self.sender.ready().await.is_ok()
    }

    /// Sends one request and reads the whole response. The parts of `target` form the
    /// percent-encoded path and query.
    pub async fn request(
        &mut self,
        method: &str,
        target: &[&str],
        body: Option<&[u8]>,
    ) -> Result<Response<Bytes>, HttpError> {
        let mut request = Request::builder().method(method).uri(target.concat());
        request = request.header(header::HOST, self.host.clone());
        if let Some(token) = &self.authorization {
            request = request.header(header::AUTHORIZATION, token.clone());
        }
        if let Some(body) = body {
            request = request.header(header::CONTENT_LENGTH, body.len());
        }
        let body = Full::new(Bytes::copy_from_slice(body.unwrap_or_default()));
        let request = request.body(body).map_err(|_| HttpError::InvalidRequest)?;
        self.sender.ready().await?;
        let (head, body) = self.sender.send_request(request).await?.into_parts();
        Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
    }
}
