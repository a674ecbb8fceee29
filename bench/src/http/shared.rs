//! An HTTP/2 connection shared by several clients, with one stream per request.
//!
//! Requests that are ready together go out in one write, and responses that arrive together are
//! read together. Both sides therefore make far fewer system calls per request than with one
//! connection per client.

use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use h2::RecvStream;
use h2::client::{Builder, SendRequest};
use http::{HeaderValue, Method, Request, Response, header, request};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};

use super::connection::HttpError;
use super::endpoint::Endpoint;

/// HTTP/2 flow-control windows per stream and per connection, in bytes.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// A cloneable handle for sending requests on an HTTP/2 connection.
#[derive(Clone)]
pub struct Http2Sender {
    sender: SendRequest<Bytes>,
    endpoint: Arc<Endpoint>,
}

impl fmt::Debug for Http2Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Http2Sender({:?})", self.endpoint)
    }
}

impl Http2Sender {
    /// Connects to `endpoint` over HTTP/2. The current runtime drives the connection until it fails
    /// or its last handle is dropped.
    ///
    /// # Errors
    /// Fails if the server is unreachable or does not support HTTP/2.
    pub async fn open(endpoint: &Endpoint) -> io::Result<Self> {
        let sender = handshake(endpoint.dial(Some(vec![b"h2".to_vec()])).await?).await;
        Ok(Self {
            sender: sender.map_err(|error| {
                error
                    .into_io()
                    .unwrap_or_else(|| io::ErrorKind::InvalidData.into())
            })?,
            endpoint: Arc::new(endpoint.clone()),
        })
    }

    /// Sends one request, reads the whole response and returns its status. `target` is the
    /// percent-encoded path and query. Dropping the future cancels the request without affecting
    /// other streams.
    ///
    /// # Errors
    /// Same as [`Http2Sender::send`].
    pub async fn request(
        self,
        method: &Method,
        target: &[&str],
        body: Option<&[u8]>,
    ) -> Result<u16, HttpError> {
        let mut request = self.request_builder(method, target);
        if let Some(body) = body {
            request = request.header(header::CONTENT_LENGTH, HeaderValue::from(body.len()));
        }
        let response = self.send(request, body.map(Bytes::copy_from_slice)).await?;
        let status = response.status().as_u16();
        let mut body = response.into_body();
        while let Some(bytes) = body.data().await {
            let len = bytes?.len();
            body.flow_control().release_capacity(len)?;
        }
        Ok(status)
    }

    /// Starts building a request to this server, with the bearer token if there is one. `target` is
    /// as in [`Http2Sender::request`].
    pub fn request_builder(&self, method: &Method, target: &[&str]) -> request::Builder {
        let mut uri = String::with_capacity(96);
        uri.push_str(self.endpoint.origin());
        uri.extend(target.iter().copied());
        let request = Request::builder().method(method.clone()).uri(uri);
        match self.endpoint.authorization() {
            Some(token) => request.header(header::AUTHORIZATION, token.clone()),
            None => request,
        }
    }

    /// Sends a request and waits for the response headers. The caller must release flow-control
    /// capacity as it reads the body.
    ///
    /// # Errors
    /// Fails if there is no response, in which case the connection may be unusable.
    /// [`HttpError::NotSent`] means that the connection was already closed and the server did
    /// not receive the request.
    pub async fn send(
        self,
        request: request::Builder,
        body: Option<Bytes>,
    ) -> Result<Response<RecvStream>, HttpError> {
        let request = request.body(()).map_err(|_| HttpError::InvalidRequest)?;
        let ready = self.sender.ready().await;
        let mut sender = ready.map_err(|_| HttpError::NotSent)?;
        let (response, mut stream) = sender.send_request(request, body.is_none())?;
        if let Some(body) = body {
            // The connection buffers data that exceeds the server's flow-control window.
            stream.send_data(body, true)?;
        }
        Ok(response.await?)
    }
}

/// Performs the HTTP/2 handshake and spawns the connection task.
async fn handshake<S>(stream: S) -> Result<SendRequest<Bytes>, h2::Error>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (sender, connection) = Builder::new()
        .enable_push(false)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .handshake(stream)
        .await?;
    // Connection errors are reported to each in-flight request.
    tokio::spawn(connection);
    Ok(sender)
}

/// A connection shared by several clients. After a failure, the first client that needs it
/// reconnects.
#[derive(Debug)]
pub struct SharedConnection {
    routers: Vec<Endpoint>,
    state: Mutex<SharedConnectionState>,
    /// Held while connecting, so that only one client reconnects.
    connect_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct SharedConnectionState {
    /// Index of the router in use.
    current: usize,
    sender: Option<Http2Sender>,
    /// Number of connections established so far.
    generation: u64,
}

impl SharedConnection {
    /// Connects to the router at index `first`, modulo the number of routers.
    ///
    /// # Errors
    /// Same as [`Http2Sender::open`].
    pub async fn connect(routers: &[Endpoint], first: usize) -> io::Result<Self> {
        let current = first % routers.len();
        let sender = Http2Sender::open(&routers[current]).await?;
        Ok(Self {
            routers: routers.to_vec(),
            state: Mutex::new(SharedConnectionState {
                current,
                sender: Some(sender),
                generation: 1,
            }),
            connect_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Returns a sender and its connection's generation, which [`SharedConnection::mark_failed`]
    /// takes. Reconnects if necessary.
    ///
    /// # Errors
    /// Fails if reconnecting fails. The next caller then tries the next router.
    pub async fn sender(&self) -> io::Result<(Http2Sender, u64)> {
        if let Some(sender) = self.current_sender() {
            return Ok(sender);
        }
        let _guard = self.connect_lock.lock().await;
        if let Some(sender) = self.current_sender() {
            return Ok(sender);
        }
        let router = self.routers[self.state.lock().current].clone();
        let result = Http2Sender::open(&router).await;
        let mut state = self.state.lock();
        match result {
            Ok(sender) => {
                state.generation += 1;
                state.sender = Some(sender.clone());
                Ok((sender, state.generation))
            }
            Err(error) => {
                state.current = (state.current + 1) % self.routers.len();
                Err(error)
            }
        }
    }

    /// Marks the connection with this `generation` as failed, so that the next connection goes to
    /// the next router.
    pub fn mark_failed(&self, generation: u64) {
        let mut state = self.state.lock();
        if state.generation == generation && state.sender.take().is_some() {
            state.current = (state.current + 1) % self.routers.len();
        }
    }

    fn current_sender(&self) -> Option<(Http2Sender, u64)> {
        let state = self.state.lock();
        Some((state.sender.clone()?, state.generation))
    }
}
