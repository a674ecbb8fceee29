//! The server of an HTTP port: accepts connections up to a limit until shutdown. Each connection
//! runs as one task on the worker with the fewest connections. Clients use HTTP/1.1, or HTTP/2 from
//! the first byte (prior knowledge).
//!
//! A *principal* is the identity under which a client is authenticated. A connection has none until
//! a request presents a credential. Until then it can be evicted to make room for a new connection,
//! so that clients without credentials cannot use up the port.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use http::request::Parts;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::body::Body;
use super::http2;
use super::incoming_body::IncomingBody;
use super::listener::{IncomingConn, Listener};
use super::pace::HeldResource;
use super::timeout_io::{ConnState, ConnTimeouts, TimeoutSocket};
use crate::env::clock::{self, Instant};
use crate::env::workers::Workers;
use crate::security::conn_shares::{ConnOwner, ConnShares};
use crate::security::tls::socket::set_tcp_options;
use crate::types::principal::PrincipalId;

/// Maximum size in bytes of a request line plus headers; larger ones get a 431. A percent-encoded
/// key can take 3 x 4 KiB, a scan's bounds twice that, and its cursor as much again.
pub const MAX_HEAD_BYTES: usize = 64 * 1024;

/// Reason why a connection ended early. Used only for logging.
pub(super) type ConnError = Box<dyn std::error::Error + Send + Sync>;

/// Maximum bytes that an HTTP/1 connection buffers in each direction.
const MAX_BUFFER_BYTES: usize = 128 * 1024;

/// Response sent when the connection limit is reached.
const TOO_MANY_CONNECTIONS: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\n\
        retry-after: 1\r\ncontent-length: 0\r\n\r\n";

/// Maximum time spent reading and discarding data from a rejected client.
const LINGER: Duration = Duration::from_secs(2);

/// Handles the requests of a port on one worker.
pub trait HttpService: Send + Sync + 'static {
    /// Maximum number of concurrent HTTP/2 streams per connection.
    const MAX_STREAMS: u32;

    /// Serves a request that arrived at `started`. The body is still unread, so that the service
    /// can authenticate the client first.
    fn serve<'a>(
        service: &'a Arc<Self>,
        head: Parts,
        body: Option<IncomingBody>,
        conn_state: &'a Arc<ConnState>,
        started: Instant,
    ) -> impl Future<Output = Response<Body>> + Send + 'a;

    /// Returns true if the port is *open*: no client needs a credential. New connections then count
    /// as authenticated.
    fn is_open(&self) -> bool {
        false
    }

    /// Returns a guard that counts a connection until it is dropped.
    fn track_connection(&self) -> Option<Box<dyn Send>> {
        None
    }

    /// Counts a connection that was rejected at the limit.
    fn count_rejected_connection(&self) {}
}

/// The limits of a port.
#[derive(Clone, Copy, Debug)]
pub struct PortLimits {
    /// Maximum number of connections. One principal can have half of them.
    pub max_connections: usize,
    /// See [`ConnTimeouts::idle`].
    pub idle_timeout: Duration,
    /// See [`ConnTimeouts::headers`].
    pub header_timeout: Duration,
    /// Time for which in-flight requests can continue after the shutdown has begun.
    pub shutdown_grace: Duration,
}

/// Serves clients until `shutdown` is cancelled, then drains the in-flight requests and returns.
/// `service_for` returns the service of the worker with the given index.
pub async fn serve<S: HttpService>(
    listener: Listener,
    workers: &Workers,
    service_for: impl Fn(usize) -> S,
    limits: PortLimits,
    shutdown: &CancellationToken,
) {
    let abort = CancellationToken::new();
    let conn_shares = ConnShares::new(limits.max_connections, (limits.max_connections / 2).max(1));
    let mut http_workers = Vec::new();
    for (index, runtime) in workers.runtimes().enumerate() {
        http_workers.push(HttpWorker {
            runtime,
            connections: TaskTracker::new(),
            service: Arc::new(service_for(index)),
            conn_shares: conn_shares.clone(),
            timeouts: ConnTimeouts {
                idle: limits.idle_timeout,
                headers: limits.header_timeout,
                linger: LINGER,
            },
            shutdown: shutdown.clone(),
            abort: abort.clone(),
        });
    }
    let workers = http_workers;

    loop {
        let incoming = tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            incoming = listener.accept() => incoming,
        };
        dispatch_connection(incoming, &workers, limits.max_connections);
    }

    // Close the port first, so that new clients fail at once and can try another server.
    drop(listener);
    if clock::timeout(limits.shutdown_grace, drain(&workers))
        .await
        .is_err()
    {
        tracing::warn!(
            connections = open_connections(&workers),
            "shutdown grace period expired: closing the remaining connections"
        );
        abort.cancel();
        drain(&workers).await;
    }
}

/// Waits until all connections have ended.
async fn drain<S>(workers: &[HttpWorker<S>]) {
    for worker in workers {
        worker.connections.close();
        worker.connections.wait().await;
    }
}

/// A runtime and the connections it serves.
struct HttpWorker<S> {
    runtime: Handle,
    connections: TaskTracker,
    service: Arc<S>,
    /// The number of connections of each principal, across all workers.
    conn_shares: Arc<ConnShares>,
    timeouts: ConnTimeouts,
    /// Closes connections gracefully.
    shutdown: CancellationToken,
    /// Closes connections immediately.
    abort: CancellationToken,
}

/// Returns the number of open connections across all workers.
fn open_connections<S>(workers: &[HttpWorker<S>]) -> usize {
    workers.iter().map(|worker| worker.connections.len()).sum()
}

/// Assigns a connection to the least loaded worker, or rejects it if `max_connections` are already
/// open. If credentials are required, it first tries to evict a connection that has presented none.
fn dispatch_connection<S: HttpService>(
    incoming: IncomingConn,
    workers: &[HttpWorker<S>],
    max_connections: usize,
) {
    let Some(worker) = workers.iter().min_by_key(|worker| worker.connections.len()) else {
        return;
    };
    let service = worker.service.clone();
    let is_open = service.is_open();
    if open_connections(workers) >= max_connections && (is_open || !incoming.slot.evict_others()) {
        service.count_rejected_connection();
        return incoming.reject(TOO_MANY_CONNECTIONS);
    }

    // On an open port, exempt the connection from the limits on unauthenticated ones.
    if is_open {
        incoming.slot.assign(PrincipalId::Anonymous);
    }

    // A connection polls its tokens on every wake-up, which takes their locks. Per-connection
    // child tokens avoid contention between workers.
    let abort = worker.abort.child_token();
    let evicted = incoming.slot.evicted().clone();
    let shutdown = worker.shutdown.child_token();
    let owner = worker.conn_shares.register();
    let serving = serve_connection(incoming, service, owner, worker.timeouts, shutdown);
    let serving = abort.run_until_cancelled_owned(evicted.run_until_cancelled_owned(serving));
    worker.connections.spawn_on(serving, &worker.runtime);
}

/// Runs one connection on its worker: the TLS handshake if any, the detection of the protocol, and
/// then its requests.
async fn serve_connection<S: HttpService>(
    incoming: IncomingConn,
    service: Arc<S>,
    owner: ConnOwner,
    timeouts: ConnTimeouts,
    shutdown: CancellationToken,
) {
    let _connection_gauge = service.track_connection();
    let incoming = match incoming.adopt() {
        Ok(incoming) => incoming,
        Err(error) => return tracing::warn!(%error, "cannot move connection to its worker"),
    };
    let Some(Some(accepted)) = shutdown.run_until_cancelled(incoming.handshake()).await else {
        return;
    };
    if let Err(error) = set_tcp_options(&accepted.socket) {
        return tracing::debug!(%error, "client disconnected before it was served");
    }

    let conn_state = ConnState::new(&accepted, owner, shutdown.child_token());
    let conn_state = Arc::new(conn_state);
    let mut socket = TimeoutSocket::new(accepted.socket, conn_state.clone(), timeouts);
    // A client that has sent nothing awaits no response, so shutdown does not wait for it.
    let Some(is_http2) = shutdown.run_until_cancelled(socket.detect_http2()).await else {
        return;
    };

    let result = match is_http2 {
        Ok(true) => {
            let connection = http2::Http2Connection {
                service: &service,
                conn_state: &conn_state,
                write_timeout: timeouts.idle,
            };
            // Boxed to keep the future of a silent connection small.
            Box::pin(connection.serve(socket)).await
        }
        Ok(false) => Box::pin(serve_http1(socket, &conn_state, &service, &shutdown))
            .await
            .map_err(ConnError::from),
        Err(error) => return tracing::debug!(%error, "client sent no request"),
    };
    if let Err(error) = result {
        tracing::debug!(%error, "client connection ended early");
    }
}

async fn serve_http1<S: HttpService>(
    socket: TimeoutSocket,
    conn_state: &Arc<ConnState>,
    service: &Arc<S>,
    shutdown: &CancellationToken,
) -> hyper::Result<()> {
    let service = service_fn(|request: Request<Incoming>| {
        let (head, body) = request.into_parts();
        let body = IncomingBody::from_http1(body);
        let serving = S::serve(service, head, body, conn_state, clock::now());
        serving.map(|mut response| {
            // The response holds a resource that other requests may need, such as memory. Close the
            // connection if the client reads it too slowly.
            if let Some(held) = response.extensions_mut().remove::<HeldResource>() {
                response = response.map(|body| body.with_guard(conn_state.enforce_pace(held)));
            }
            Ok::<_, Infallible>(response)
        })
    });

    // `TimeoutSocket` enforces the header timeout, so hyper's own is off. Do not enable
    // `pipeline_flush`: with it, hyper 1.12 never writes the response to headers that it rejects.
    let connection = http1::Builder::new()
        .max_header_size(MAX_HEAD_BYTES)
        .max_buf_size(MAX_BUFFER_BYTES)
        .header_read_timeout(None)
        .serve_connection(TokioIo::new(socket), service);

    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        biased;
        result = connection.as_mut() => result,
        () = shutdown.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    }
}
