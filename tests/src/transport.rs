//! HTTP and gRPC transport for test clients, over the real network or the simulated one.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::tcp::TcpStream;
use holdfast_common::testing::simulation;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use reqwest::header::{HOST, HeaderMap, HeaderValue};
use reqwest::{RequestBuilder, StatusCode};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::{Channel, Endpoint};

/// Response timeout in a simulation, unless the request sets its own.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// A fully read HTTP response, with headers.
pub(crate) struct RawResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Vec<u8>,
}

impl RawResponse {
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

/// The request was never sent.
#[derive(Debug, thiserror::Error)]
#[error("not sent: {0}")]
pub(crate) struct NotSent(String);

/// Sends requests and pools idle simulated connections.
#[derive(Clone, Default)]
pub(crate) struct Transport(Arc<Mutex<Vec<SendRequest<Full<Bytes>>>>>);

impl Transport {
    /// Sends a request and reads the whole response.
    pub(crate) async fn send(&self, request: RequestBuilder) -> anyhow::Result<RawResponse> {
        if simulation::is_active() {
            return self.send_simulated(request.build()?).await;
        }
        let response = request.send().await?;
        Ok(RawResponse {
            status: response.status(),
            headers: response.headers().clone(),
            body: response.bytes().await?.to_vec(),
        })
    }

    async fn send_simulated(&self, request: reqwest::Request) -> anyhow::Result<RawResponse> {
        // A simulated machine that loses power does not close its connections. Without a timeout, a
        // request to it could wait forever.
        let timeout = request.timeout().copied().unwrap_or(DEFAULT_TIMEOUT);
        let exchange = self.exchange(request);
        clock::timeout(timeout, exchange)
            .await
            .context("request timed out")?
    }

    async fn exchange(&self, request: reqwest::Request) -> anyhow::Result<RawResponse> {
        let (address, http_request) = to_http_request(&request)?;
        let mut sender = self.connection(&address).await?;
        let response = sender.send_request(http_request).await?;
        let (head, body) = response.into_parts();
        let body = body.collect().await?.to_bytes().to_vec();
        if !sender.is_closed() {
            self.0.lock().push(sender);
        }
        Ok(RawResponse {
            status: head.status,
            headers: head.headers,
            body,
        })
    }

    async fn connection(&self, address: &str) -> anyhow::Result<SendRequest<Full<Bytes>>> {
        loop {
            let idle = self.0.lock().pop();
            match idle {
                Some(sender) if sender.is_ready() => return Ok(sender),
                Some(_) => {}
                None => break,
            }
        }
        let (sender, _) = dial(address).await?;
        Ok(sender)
    }
}

/// A streaming response on a dedicated connection. Dropping it closes the connection.
pub(crate) struct StreamingResponse {
    pub(crate) status: StatusCode,
    body: Incoming,
    _sender: SendRequest<Full<Bytes>>,
    _connection: AbortOnDropHandle<()>,
}

impl StreamingResponse {
    /// Sends a request and reads the response headers. The caller must apply its own timeout.
    pub(crate) async fn open(request: RequestBuilder) -> anyhow::Result<Self> {
        let (address, http_request) = to_http_request(&request.build()?)?;
        let (mut sender, connection) = dial(&address).await?;
        let connection = AbortOnDropHandle::new(connection);
        let response = sender.send_request(http_request).await?;
        Ok(Self {
            status: response.status(),
            body: response.into_body(),
            _sender: sender,
            _connection: connection,
        })
    }

    /// Returns the next chunk of the body, or `None` at the end.
    pub(crate) async fn next(&mut self) -> anyhow::Result<Option<Bytes>> {
        while let Some(frame) = self.body.frame().await {
            if let Ok(chunk) = frame?.into_data() {
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }
}

/// Converts a request for use with hyper. Returns the target address and the converted request.
fn to_http_request(
    request: &reqwest::Request,
) -> anyhow::Result<(String, http::Request<Full<Bytes>>)> {
    let url = request.url();
    let address = format!(
        "{}:{}",
        url.host_str().context("URL has no host")?,
        url.port().context("URL has no port")?
    );
    let body = request
        .body()
        .and_then(reqwest::Body::as_bytes)
        .map(Bytes::copy_from_slice);
    let path = match url.query() {
        Some(query) => format!("{}?{query}", url.path()),
        None => url.path().to_owned(),
    };
    let mut http_request = http::Request::builder()
        .method(request.method().clone())
        .uri(path);
    if let Some(headers) = http_request.headers_mut() {
        headers.clone_from(request.headers());
        headers.insert(HOST, HeaderValue::from_str(&address)?);
    }
    let http_request = http_request.body(Full::new(body.unwrap_or_default()))?;
    Ok((address, http_request))
}

/// Opens a connection. Returns its sender and the task that drives it.
async fn dial(address: &str) -> anyhow::Result<(SendRequest<Full<Bytes>>, JoinHandle<()>)> {
    let not_sent = |error: &dyn std::fmt::Display| NotSent(error.to_string());
    let stream = TcpStream::connect(address)
        .await
        .map_err(|error| not_sent(&error))?;
    let (sender, connection) = http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|error| not_sent(&error))?;
    let task = tokio::spawn(async move { drop(connection.await) });
    Ok((sender, task))
}

/// Opens a gRPC connection to `url`, of the form `http://HOST:PORT`. Dropping the guard closes it.
pub async fn connect_grpc(url: &str) -> anyhow::Result<(Channel, DropGuard)> {
    let address = url.trim_start_matches("http://").to_owned();
    let connector = tower::service_fn(move |_: http::Uri| {
        let address = address.clone();
        async move { TcpStream::connect(address.as_str()).await.map(TokioIo::new) }
    });

    let closed = CancellationToken::new();
    let guard = closed.clone().drop_guard();
    let endpoint = Endpoint::from_shared(url.to_owned())?.executor(CancellableExecutor(closed));
    Ok((endpoint.connect_with_connector(connector).await?, guard))
}

/// Runs the tasks of a gRPC connection, which an endless request stream would otherwise keep open.
#[derive(Clone)]
struct CancellableExecutor(CancellationToken);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for CancellableExecutor {
    fn execute(&self, task: F) {
        tokio::spawn(self.0.clone().run_until_cancelled_owned(task));
    }
}
