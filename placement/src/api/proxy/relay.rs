//! A minimal HTTP reverse proxy: forwards one request to another process and streams the response
//! back.

use std::net::SocketAddr;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, Version, header};
use axum::response::Response;
use holdfast_common::env::clock;
use holdfast_common::http::client_addr::CLIENT_HEADER;
use holdfast_common::http::routes::MEMORY_EXHAUSTED;
use holdfast_common::rpc::Resolver;
use holdfast_common::security::tls::socket;
use holdfast_common::security::tls::{IdentityKind, Tls};
use holdfast_common::types::role::Role;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;

use crate::api::auth::middleware::remote;
use crate::api::problem::Problem;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum bytes that a connection buffers in each direction.
const BUFFER_BYTES: usize = 64 * 1024;

/// Estimated memory of a connection with TLS and full buffers, in bytes. Charging it also bounds
/// the number of connections, and thus of file descriptors.
const CONNECTION_BYTES: usize = 4 * BUFFER_BYTES;

/// Hop-by-hop headers, which must not be forwarded.
const HOP_BY_HOP_HEADERS: [HeaderName; 5] = [
    header::CONNECTION,
    header::TRANSFER_ENCODING,
    header::TE,
    header::TRAILER,
    header::UPGRADE,
];

/// Headers that describe the page making a request. This member has already checked them, and they
/// would not match the rewritten `Host`.
const BROWSER_ORIGIN_HEADERS: [&str; 3] = ["origin", "referer", "sec-fetch-site"];

/// Marks a response from another process, which is returned unchanged.
#[derive(Clone, Copy)]
pub(crate) struct Proxied;

/// Prepares to forward a request of `client`. Reserves the memory of the outgoing connection as
/// part of the request, and names the client for the audit log of the next process.
pub(crate) fn prepare(
    mut request: Request,
    client: Option<SocketAddr>,
) -> Result<Request, Problem> {
    if !remote(&request).reserve(CONNECTION_BYTES) {
        return Err(Problem::unavailable(MEMORY_EXHAUSTED));
    }

    let headers = request.headers_mut();
    headers.remove(CLIENT_HEADER);
    if let Some(client) = client.and_then(|it| HeaderValue::try_from(it.to_string()).ok()) {
        headers.insert(CLIENT_HEADER, client);
    }
    Ok(request)
}

/// An HTTP/1.1 connection to another process, used for one request.
pub(crate) struct ProxyConnection {
    address: String,
    sender: http1::SendRequest<Body>,
}

impl ProxyConnection {
    /// Connects to `address` (`host:port`). With TLS, the peer must be a process of this cluster
    /// with the given role.
    pub(crate) async fn connect(
        address: &str,
        tls_role: Option<(&Tls, Role)>,
    ) -> Result<Self, String> {
        let unreachable =
            |error: &dyn std::fmt::Display| format!("{address} is unreachable: {error}");
        let resolver = Resolver::default();
        let connecting = clock::timeout(CONNECT_TIMEOUT, resolver.connect(address)).await;
        let stream = connecting
            .map_err(|error| unreachable(&error))?
            .map_err(|error| unreachable(&error))?;

        let handshake = socket::connect(stream, tls_role.map(|(tls, _)| tls));
        let (stream, peer) = clock::timeout(CONNECT_TIMEOUT, handshake)
            .await
            .map_err(|error| unreachable(&error))?
            .map_err(|error| unreachable(&error))?;
        if let (Some((_, role)), Some(peer)) = (tls_role, peer)
            && !peer.kind.has_role(role)
        {
            let expected = IdentityKind::Node(role).as_str();
            let reason = format!("peer is {peer}, expected a {expected}");
            return Err(unreachable(&reason));
        }

        let handshake = http1::Builder::new()
            .max_buf_size(BUFFER_BYTES)
            .handshake(TokioIo::new(stream))
            .await;
        let (sender, connection) = handshake.map_err(|error| unreachable(&error))?;
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "proxy connection failed");
            }
        });
        Ok(Self {
            address: address.to_owned(),
            sender,
        })
    }

    /// Forwards the request and returns the response. After an error, it may have taken effect.
    pub(crate) async fn send(mut self, request: Request) -> Result<Response, String> {
        let (mut head, body) = request.into_parts();
        strip_hop_by_hop(&mut head.headers);
        for name in BROWSER_ORIGIN_HEADERS {
            head.headers.remove(name);
        }
        // An HTTP/2 request has the host in its URI. Keep only the path and query.
        if let Some(path) = head.uri.path_and_query().cloned() {
            head.uri = Uri::from(path);
        }
        if let Ok(host) = HeaderValue::from_str(&self.address) {
            head.headers.insert(header::HOST, host);
        }
        head.version = Version::HTTP_11;

        let response = self
            .sender
            .send_request(Request::from_parts(head, body))
            .await;
        let no_response =
            |error: hyper::Error| format!("{} did not respond: {error}", self.address);
        let mut response = response.map_err(no_response)?.map(Body::new);
        strip_hop_by_hop(response.headers_mut());
        response.extensions_mut().insert(Proxied);
        Ok(response)
    }
}

fn strip_hop_by_hop(headers: &mut HeaderMap) {
    for name in HOP_BY_HOP_HEADERS {
        headers.remove(name);
    }
}

/// Fetches `path` from `address`. Returns `None` unless the peer has the expected role and responds
/// with at most `max_bytes` of UTF-8.
pub(crate) async fn fetch(
    address: &str,
    tls_role: Option<(&Tls, Role)>,
    path: &str,
    max_bytes: usize,
) -> Option<(StatusCode, String)> {
    let connection = ProxyConnection::connect(address, tls_role).await.ok()?;
    let request = Request::builder().uri(path).body(Body::empty()).ok()?;
    let response = connection.send(request).await.ok()?;
    let status = response.status();
    let bytes = axum::body::to_bytes(response.into_body(), max_bytes)
        .await
        .ok()?;
    Some((status, String::from_utf8(bytes.into()).ok()?))
}
