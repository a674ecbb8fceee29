//! Serves an axum router with the [`server`], and applies the same checks to each of its routes.
//!
//! The admin API, a store's diagnostics and the launcher's control API use this. Their handlers
//! share a process with Raft groups and have no memory accounting of their own. Therefore:
//!
//! * Requests run on a separate thread, so that they cannot delay heartbeats or elections.
//! * The memory of a request's head, body and response is *charged* until the client has read the
//!   response. Before a connection has authenticated, the charge counts toward the limits at which
//!   the port *evicts* (closes) such connections. Afterwards it comes from the share of
//!   [`MEMORY_BYTES`] that the connection's principal (its user) may use. A request that does not
//!   fit gets status 503.
//! * A body is read only when a handler asks for it, and must then arrive in time.
//! * Requests that a browser sends for a page of another site are rejected (CSRF).

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body as AxumBody, HttpBody};
use axum::extract::DefaultBodyLimit;
use bytes::Bytes;
use futures::future::{poll_fn, ready};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use http::header::{CONNECTION, HeaderValue};
use http::request::Parts;
use http::{Request, Response, Version};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::body::{Body, BodyAborted, attach_guard};
use super::client_addr::ClientAddr;
use super::incoming_body::IncomingBody;
use super::listener::{Listener, MAX_CONNECTIONS};
use super::problem::{ProblemType, RETRY_AFTER_SECONDS};
use super::request_id::{self, X_REQUEST_ID};
use super::server::{self, HttpService, PortLimits};
use super::timeout_io::{ConnState, ResponseGuard};
use crate::budget::{Budget, Reservation};
use crate::env::clock::{self, Instant};
use crate::env::tcp::TcpListener;
use crate::env::workers::Workers;
use crate::security::conn_limiter::{self, RequestCharge};
use crate::security::csrf::{self, AllowedHosts};
use crate::security::rate_limit::LimitExceeded;
use crate::security::tls::{CertIdentity, PeerTrust, Tls};
use crate::types::principal::PrincipalId;

/// Maximum size of a request body that a handler may buffer, in bytes.
pub const MAX_BODY_BYTES: usize = 64 * 1024;

/// Memory for the requests of a port's authenticated connections, in bytes.
pub const MEMORY_BYTES: usize = 64 << 20;

/// The timeouts are the defaults of the client port.
const LIMITS: PortLimits = PortLimits {
    max_connections: MAX_CONNECTIONS,
    idle_timeout: Duration::from_secs(75),
    header_timeout: Duration::from_secs(10),
    shutdown_grace: Duration::from_secs(30),
};

/// Maximum pause within a request body, and maximum time for all of it.
const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

const FORBIDDEN: ProblemType = ProblemType {
    uri_prefix: None,
    code: "forbidden",
    status: 403,
    title: "Permission denied",
};

const UNAVAILABLE: ProblemType = ProblemType {
    uri_prefix: None,
    code: "unavailable",
    status: 503,
    title: "Temporarily unavailable",
};

/// Error message for a request that does not fit in the port's memory.
pub const MEMORY_EXHAUSTED: &str = "too many unfinished requests on this port; retry later";

/// The client of a request. Handlers extract it as `Extension<RemotePeer>`.
#[derive(Clone, Default)]
pub struct RemotePeer {
    /// The client's address, if known.
    pub addr: Option<ClientAddr>,
    /// The client's identity, if it presented a certificate.
    pub identity: Option<CertIdentity>,
    /// The status of that certificate.
    pub trust: PeerTrust,
    charge: Option<Arc<Charge>>,
}

impl RemotePeer {
    /// Charges the connection to `principal`, so that a flood of other connections cannot evict it.
    ///
    /// # Errors
    /// The principal has too many connections.
    pub fn assign(&self, principal: PrincipalId) -> Result<(), LimitExceeded> {
        let conn_state = self.charge.as_ref().map(|it| &it.conn_state);
        conn_state.map_or(Ok(()), |it| it.assign(principal))
    }

    /// Charges `bytes` more to the request until its response has been sent. Returns false if they
    /// are not available. The handler must then fail.
    #[must_use]
    pub fn reserve(&self, bytes: usize) -> bool {
        self.charge.as_ref().is_none_or(|it| it.add(bytes))
    }

    /// Keeps `guard` until the response has been sent.
    pub fn hold(&self, guard: impl Send + 'static) {
        if let Some(charge) = &self.charge {
            charge.held.lock().guards.push(Box::new(guard));
        }
    }
}

/// The resources of one request, released on drop.
struct Charge {
    conn_state: Arc<ConnState>,
    memory: Budget,
    held: Mutex<Held>,
    _in_flight: ResponseGuard,
}

#[derive(Default)]
struct Held {
    bytes: usize,
    /// Covers `bytes` until the connection is authenticated, and `reservation` afterwards.
    unauthenticated: Vec<RequestCharge>,
    reservation: Option<Reservation>,
    guards: Vec<Box<dyn Send>>,
}

impl Charge {
    fn add(&self, bytes: usize) -> bool {
        let mut held = self.held.lock();
        held.bytes += bytes;
        let slot = &self.conn_state.slot;
        // The slot accepts a charge only while the connection is unauthenticated. The charge may
        // get this very connection evicted.
        if let Some(charge) = slot.charge(bytes) {
            held.unauthenticated.push(charge);
            return !slot.evicted().is_cancelled();
        }

        // A response has no size limit, and one that exceeds the principal's share could never be
        // sent. So a request is charged at most three quarters of that share.
        let share = self.memory.share(self.conn_state.owner.principal());
        held.reservation = None;
        held.reservation = share.reserve(held.bytes.min(share.limit() / 4 * 3));
        held.reservation.is_some()
    }
}

/// A port and its routes.
pub struct Port<'a> {
    /// Name of the thread that serves it.
    pub name: &'a str,
    /// The address to listen on.
    pub address: &'a str,
    /// The host and port that others connect to, or an empty string.
    pub advertised: &'a str,
    /// The TLS identity, if any.
    pub tls: Option<Tls>,
    /// The routes and their authentication.
    pub routes: Router,
    /// Returns true while the routes require credentials, which a page of another site lacks. The
    /// `Host` header is then not checked.
    pub requires_credentials: Box<dyn Fn() -> bool + Send + Sync>,
}

/// Serves `port` until `shutdown` is cancelled. The returned task ends after the in-flight
/// requests.
///
/// # Errors
/// Fails if the address cannot be bound or the thread cannot be started.
pub async fn serve(port: Port<'_>, shutdown: CancellationToken) -> io::Result<JoinHandle<()>> {
    let listener = TcpListener::bind(port.address).await?;
    let hosts = AllowedHosts::new(listener.local_addr()?, port.tls.is_some(), port.advertised);
    let service = RouteService {
        routes: port.routes.layer(DefaultBodyLimit::max(MAX_BODY_BYTES)),
        hosts,
        requires_credentials: port.requires_credentials.into(),
        memory: Budget::new(MEMORY_BYTES),
    };
    let workers = Workers::start_separate(port.name)?;
    Ok(spawn(
        Listener::new(listener, port.tls),
        workers,
        service,
        shutdown,
    ))
}

/// Starts the server's task. This is a separate function, because each caller of the `async fn`
/// above would otherwise compile the whole server again.
fn spawn(
    listener: Listener,
    workers: Workers,
    service: RouteService,
    shutdown: CancellationToken,
) -> JoinHandle<()> {
    tokio::spawn(async move {
        server::serve(listener, &workers, |_| service.clone(), LIMITS, &shutdown).await;
    })
}

#[derive(Clone)]
struct RouteService {
    routes: Router,
    hosts: AllowedHosts,
    requires_credentials: Arc<dyn Fn() -> bool + Send + Sync>,
    memory: Budget,
}

impl HttpService for RouteService {
    const MAX_STREAMS: u32 = 128;

    fn serve<'a>(
        service: &'a Arc<Self>,
        mut head: Parts,
        body: Option<IncomingBody>,
        conn_state: &'a Arc<ConnState>,
        _: Instant,
    ) -> impl Future<Output = Response<Body>> + Send + 'a {
        let charge = Arc::new(Charge {
            conn_state: conn_state.clone(),
            memory: service.memory.clone(),
            held: Mutex::default(),
            _in_flight: conn_state.begin_request(),
        });
        let id = request_id::from_client(&head.headers).cloned();
        let id = id.unwrap_or_else(new_request_id);
        head.headers.insert(X_REQUEST_ID, id.clone());

        async move {
            let is_http1 = head.version < Version::HTTP_2;
            let is_read = Arc::new(AtomicBool::new(body.is_none()));
            let body = body.map(|body| timed_body(body, is_read.clone()));
            let result = service.respond(head, body, &charge).await;
            let mut response = result.unwrap_or_else(|(kind, detail)| {
                let id = id.to_str().unwrap_or_default();
                let response = kind.to_response(&detail, id, RETRY_AFTER_SECONDS);
                response.map(Body::full)
            });

            // In HTTP/1, the unread rest of a body would precede the next request, so close the
            // connection. In HTTP/2, a stream can end early without affecting the others.
            let headers = response.headers_mut();
            headers.insert(X_REQUEST_ID, id);
            if is_http1 && !is_read.load(Ordering::Relaxed) {
                conn_state.mark_unread_body();
                headers.insert(CONNECTION, HeaderValue::from_static("close"));
            }

            // Keep the charge until the body is sent. `with_guard` would drop it at once for a
            // short body, but a client can leave many of those unread.
            response.map(|body| match body {
                Body::Full(Some(bytes)) => Body::full(attach_guard(bytes, charge)),
                other => other.with_guard(charge),
            })
        }
    }
}

impl RouteService {
    async fn respond(
        &self,
        mut head: Parts,
        body: Option<AxumBody>,
        charge: &Arc<Charge>,
    ) -> Result<Response<Body>, (ProblemType, String)> {
        let exhausted = || (UNAVAILABLE, MEMORY_EXHAUSTED.to_owned());
        let body_bytes = body.as_ref().map_or(0, |_| MAX_BODY_BYTES);
        if !charge.add(conn_limiter::request_bytes(&head) + body_bytes) {
            return Err(exhausted());
        }

        // Reject the changes that another site's page requests. With DNS rebinding, such a page
        // appears to be of this site, so also check `Host` unless the routes require credentials.
        let is_safe = head.method.is_safe();
        if !is_safe && csrf::is_cross_site(&head.headers, &head.uri) {
            return Err((FORBIDDEN, "cross-site request rejected".to_owned()));
        }
        if !self.hosts.allows(&head.headers, &head.uri) && !(self.requires_credentials)() {
            return Err((FORBIDDEN, csrf::host_not_allowed_message("advertise_http")));
        }

        // A request can wait for an operator for an hour, with no traffic on its connection.
        let conn_state = &charge.conn_state;
        let _exemption = conn_state.exempt_from_idle_timeout();
        head.extensions.insert(RemotePeer {
            addr: Some(ClientAddr::of(&head.headers, conn_state)),
            identity: conn_state.identity.clone(),
            trust: conn_state.trust.clone(),
            charge: Some(charge.clone()),
        });
        let request = Request::from_parts(head, body.unwrap_or_default());
        let Ok(response) = self.routes.clone().oneshot(request).await;

        // If the response does not fit in memory, fail only a read. A request that may have changed
        // something keeps its response, because a 503 would mean that nothing was applied.
        let response = response.map(into_body);
        if !charge.add(response.body().known_len().unwrap_or(0)) && is_safe {
            return Err(exhausted());
        }
        Ok(response)
    }
}

fn new_request_id() -> HeaderValue {
    // Hexadecimal digits are always a valid header value.
    HeaderValue::try_from(format!("{:016x}", clock::random_id()))
        .unwrap_or_else(|_| HeaderValue::from_static("0"))
}

/// Returns a body that fails if the client sends it too slowly, and sets `is_read` at its end.
fn timed_body(body: IncomingBody, is_read: Arc<AtomicBool>) -> AxumBody {
    let deadline = clock::now() + BODY_TIMEOUT;
    let chunks = stream::try_unfold((body, is_read), move |(mut body, is_read)| async move {
        let deadline = deadline.min(clock::now() + BODY_IDLE_TIMEOUT);
        let next = clock::timeout_at(deadline, poll_fn(|context| body.poll_next(context))).await;
        let chunk = next.map_err(|_| io::Error::other("the request body arrived too slowly"))?;
        let chunk = chunk.map_err(io::Error::other)?;
        is_read.store(chunk.is_none() || body.is_end_stream(), Ordering::Relaxed);
        Ok::<_, io::Error>(chunk.map(|chunk| (chunk, (body, is_read))))
    });
    AxumBody::from_stream(chunks)
}

/// Converts a handler's body. One that is complete in memory keeps its length.
fn into_body(body: AxumBody) -> Body {
    let length = body.size_hint().exact();
    let mut chunks = body.into_data_stream();
    let first = match chunks.next().now_or_never() {
        Some(None) => return Body::Empty,
        Some(Some(Ok(all))) if length == Some(all.len() as u64) => return Body::full(all),
        first => first.flatten(),
    };
    let chunks = stream::iter(first).chain(chunks).map_err(|_| BodyAborted);
    Body::try_stream(chunks.try_filter(|chunk: &Bytes| ready(!chunk.is_empty())))
}

#[cfg(test)]
mod tests {
    use axum::routing::any;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Sends one request to a port whose route returns the name of its thread.
    async fn exchange(request_head: &str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let thread_name = async || std::thread::current().name().unwrap().to_owned();
        let service = RouteService {
            routes: Router::new().route("/", any(thread_name)),
            hosts: AllowedHosts::new(address, false, ""),
            requires_credentials: Arc::new(|| false),
            memory: Budget::new(MEMORY_BYTES),
        };
        let workers = Workers::start_separate("separate-thread").unwrap();
        let listener = Listener::new(listener, None);
        spawn(listener, workers, service, CancellationToken::new());

        let mut socket = tokio::net::TcpStream::connect(address).await.unwrap();
        let request = format!("{request_head}\r\nconnection: close\r\n\r\n");
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).await.unwrap();
        response
    }

    #[tokio::test]
    async fn requests_do_not_run_on_the_thread_of_the_caller() {
        let response = exchange("GET / HTTP/1.1\r\nhost: localhost").await;
        assert!(response.ends_with("separate-thread"), "{response}");
    }

    #[tokio::test]
    async fn requests_from_other_sites_are_rejected() {
        for head in [
            "GET / HTTP/1.1\r\nhost: example.com",
            "POST / HTTP/1.1\r\nhost: localhost\r\norigin: http://example.com",
        ] {
            let response = exchange(head).await;
            assert!(response.starts_with("HTTP/1.1 403"), "{response}");
        }
    }
}
