//! HTTP listener: accepts connections up to a limit until shutdown. Each connection runs as one
//! task on the worker with the fewest connections. Clients use HTTP/1.1, or HTTP/2 from the first
//! byte (prior knowledge).

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use holdfast_common::env::clock;
use holdfast_common::http::listener::{IncomingConn, Listener};
use holdfast_common::security::tls::socket::set_tcp_options;
use holdfast_common::types::principal::PrincipalId;
use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::workers::Workers;
use super::{handler, http2};
use crate::api::memory::HeldResource;
use crate::api::request::Service;
use crate::api::transport::incoming_body::IncomingBody;
use crate::api::transport::timeout_io::{ConnState, ConnTimeouts, TimeoutSocket};
use crate::api::transport::{ConnError, MAX_HEAD_BYTES};
use crate::config::Limits;
use crate::metrics::RejectionReason;

/// Maximum bytes that an HTTP/1 connection buffers in each direction.
const MAX_BUFFER_BYTES: usize = 128 * 1024;

/// Response sent when the connection limit is reached.
const TOO_MANY_CONNECTIONS: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\n\
        retry-after: 1\r\ncontent-length: 0\r\n\r\n";

/// Maximum time spent reading and discarding data from a rejected client.
const LINGER: Duration = Duration::from_secs(2);

/// Serves clients until the router shuts down, then drains the in-flight requests and returns.
pub(crate) async fn serve(
    listener: Listener,
    workers: &Workers,
    service: &Service,
    limits: &Limits,
) {
    let shutdown = &service.shutdown;
    let abort = CancellationToken::new();
    let worker = |(index, runtime)| HttpWorker {
        runtime,
        connections: TaskTracker::new(),
        service: Arc::new(service.for_worker(index)),
        timeouts: ConnTimeouts {
            idle: Duration::from_millis(limits.idle_timeout_ms),
            headers: Duration::from_millis(limits.header_timeout_ms),
            linger: LINGER,
        },
        abort: abort.clone(),
    };
    let workers = Vec::from_iter(workers.runtimes().enumerate().map(worker));

    loop {
        let incoming = tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            incoming = listener.accept() => incoming,
        };
        dispatch_connection(incoming, &workers, limits.max_connections);
    }

    // Close the port first, so that new clients fail at once and can try another router.
    drop(listener);
    let drained = async || {
        for worker in &workers {
            worker.connections.close();
            worker.connections.wait().await;
        }
    };
    let grace = limits.shutdown_grace();
    if clock::timeout(grace, drained()).await.is_err() {
        tracing::warn!(
            connections = open_connections(&workers),
            "shutdown grace period expired: closing the remaining connections"
        );
        abort.cancel();
        drained().await;
    }
}

/// A runtime and the connections it serves.
struct HttpWorker {
    runtime: Handle,
    connections: TaskTracker,
    service: Arc<Service>,
    timeouts: ConnTimeouts,
    /// Closes connections immediately.
    abort: CancellationToken,
}

/// Returns the number of open connections across all workers.
fn open_connections(workers: &[HttpWorker]) -> usize {
    workers.iter().map(|worker| worker.connections.len()).sum()
}

/// Assigns a connection to the least loaded worker, or rejects it if `max_connections` are already
/// open. If credentials are required, it first tries to evict a connection that has presented none.
fn dispatch_connection(incoming: IncomingConn, workers: &[HttpWorker], max_connections: usize) {
    let Some(worker) = workers.iter().min_by_key(|worker| worker.connections.len()) else {
        return;
    };
    let service = worker.service.clone();
    let is_open = service.authorizer.allows_anonymous() && !service.requires_certificate;
    if open_connections(workers) >= max_connections && (is_open || !incoming.slot.evict_others()) {
        service.metrics.rejections[RejectionReason::Connections].increment(1);
        return incoming.reject(TOO_MANY_CONNECTIONS);
    }
    if is_open {
        incoming.slot.assign(PrincipalId::Anonymous);
    }

    // A connection polls its tokens on every wake-up, which takes their locks. Per-connection
    // child tokens avoid contention between workers.
    let abort = worker.abort.child_token();
    let evicted = incoming.slot.evicted().clone();
    let serving = serve_connection(incoming, service, worker.timeouts);
    let serving = abort.run_until_cancelled_owned(evicted.run_until_cancelled_owned(serving));
    worker.connections.spawn_on(serving, &worker.runtime);
}

async fn serve_connection(incoming: IncomingConn, service: Arc<Service>, timeouts: ConnTimeouts) {
    let _connection_gauge = service.metrics.track_connection();
    let shutdown = service.shutdown.child_token();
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

    let conn_state = ConnState::new(
        &accepted,
        service.conn_quota.register(),
        shutdown.child_token(),
    );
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

async fn serve_http1(
    socket: TimeoutSocket,
    conn_state: &Arc<ConnState>,
    service: &Arc<Service>,
    shutdown: &CancellationToken,
) -> hyper::Result<()> {
    let service = service_fn(|request: Request<Incoming>| {
        let (head, body) = request.into_parts();
        let body = IncomingBody::from_http1(body);
        let serving = handler::serve(service, head, body, conn_state, clock::now());
        serving.map(|mut response| {
            if let Some(held) = response.extensions_mut().remove::<HeldResource>() {
                response = response.map(|body| body.with_guard(conn_state.enforce_pace(held)));
            }
            Ok::<_, Infallible>(response)
        })
    });

    // Do not enable `pipeline_flush`: with it, hyper 1.12 never writes the response to headers that
    // it rejects.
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
