//! Accepting clients, within bounds, until shutdown: a task a connection, which parses, serves and answers, on the worker that
//! has the fewest. A client speaks HTTP/1.1, or HTTP/2 from its first byte on ("prior knowledge").

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use holdfast_common::env::clock;
use holdfast_common::security::tls::listener::{Accepted, Arrival, Listener};
use holdfast_common::security::tls::socket::Socket;
use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::http2;
use super::incoming_body::Upload;
use super::timeout_io::{Activity, Caller, Guarded, Patience};
use crate::http::{Ended, Front, MAX_HEAD_BYTES};
use crate::metrics::Rejection;

/// Most bytes that a connection of HTTP/1 buffers in either direction.
const MAX_BUFFER_BYTES: usize = 128 * 1024;

/// What a client is told that finds every place taken.
const NO_PLACE: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\nretry-after: 1\r\ncontent-length: 0\r\n\r\n";

/// How clients are treated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Manners {
    /// Most connections at a time; further ones are told to come back.
    pub max_connections: usize,
    /// How long a client is waited for.
    pub patience: Patience,
    /// How long requests in flight have to finish after shutdown began.
    pub grace: Duration,
}

/// Serves clients until `shutdown`, then finishes the requests in flight and returns. Each front is that of a worker, which
/// serves in the runtime beside it.
pub(crate) async fn serve(
    listener: Listener,
    fronts: impl IntoIterator<Item = (Handle, Front)>,
    manners: Manners,
    shutdown: CancellationToken,
) {
    let cut = CancellationToken::new();
    let worker = |(runtime, front)| Worker {
        runtime,
        connections: TaskTracker::new(),
        shared: Shared {
            front: Arc::new(front),
            patience: manners.patience,
            shutdown: shutdown.clone(),
            cut: cut.clone(),
        },
    };
    let workers: Vec<Worker> = fronts.into_iter().map(worker).collect();
    loop {
        let arrival = tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            arrival = listener.accept() => arrival,
        };
        match arrival {
            Ok(arrival) => take(arrival, &workers, manners.max_connections),
            Err(error) => pause_after(&error).await,
        }
    }
    drop(listener);
    let ended = async || {
        for worker in &workers {
            worker.connections.close();
            worker.connections.wait().await;
        }
    };
    if clock::timeout(manners.grace, ended()).await.is_err() {
        tracing::warn!(
            connections = open(&workers),
            "cutting connections that did not finish in time"
        );
        cut.cancel();
        ended().await;
    }
}

/// Who serves some of the clients.
struct Worker {
    runtime: Handle,
    connections: TaskTracker,
    shared: Shared,
}

/// Connections at this moment, over all workers.
fn open(workers: &[Worker]) -> usize {
    workers.iter().map(|worker| worker.connections.len()).sum()
}

/// Gives a client to the worker with the fewest, or tells it to come back when there are `most` already.
fn take(arrival: Arrival, workers: &[Worker], most: usize) {
    let Some(idlest) = workers.iter().min_by_key(|worker| worker.connections.len()) else {
        return;
    };
    let mut shared = idlest.shared.clone();
    if open(workers) >= most {
        shared.front.metrics.rejected(Rejection::Connections);
        return arrival.dismiss(NO_PLACE);
    }
    // A connection looks at these whenever it is woken, which takes their locks. It has its own, so that workers don't wait for each other.
    shared.shutdown = shared.shutdown.child_token();
    let cut = shared.cut.child_token();
    let served = cut.run_until_cancelled_owned(async move {
        let _open = shared.front.metrics.connected();
        welcome(arrival, &shared).await;
    });
    idlest.connections.spawn_on(served, &idlest.runtime);
}

/// What the connections of a listener share.
#[derive(Clone)]
struct Shared {
    front: Arc<Front>,
    patience: Patience,
    /// Has clients leave once they are answered.
    shutdown: CancellationToken,
    /// Ends connections at once.
    cut: CancellationToken,
}

async fn welcome(arrival: Arrival, shared: &Shared) {
    let arrival = match arrival.adopt() {
        Ok(arrival) => arrival,
        Err(error) => return tracing::warn!(%error, "a connection could not be taken over"),
    };
    let welcomed = shared.shutdown.run_until_cancelled(arrival.welcome()).await;
    if let Some(Some(Accepted {
        socket,
        addr,
        identity,
    })) = welcomed
    {
        connection(socket, Caller { addr, identity }, shared).await;
    }
}

async fn connection(socket: Socket, caller: Caller, shared: &Shared) {
    if let Err(error) = socket.set_nodelay() {
        return tracing::debug!(%error, "a client left before it was served");
    }
    let activity = Arc::new(Activity::of(caller, shared.shutdown.child_token()));
    let mut socket = Guarded::new(socket, activity.clone(), shared.patience);
    // Whoever has sent nothing is waiting for nothing.
    let Some(begun) = shared.shutdown.run_until_cancelled(socket.speaks_http2()).await else {
        return;
    };
    let ended = match begun {
        Ok(true) => {
            let connection = http2::Connection {
                front: &shared.front,
                activity: &activity,
                patience: shared.patience.idle,
            };
            // A place of its own, so that connections of HTTP/1 need not carry it.
            Box::pin(connection.serve(socket)).await
        }
        Ok(false) => http1(socket, &activity, shared).await.map_err(Ended::from),
        Err(error) => return tracing::debug!(%error, "a client sent no request"),
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a client's connection ended early");
    }
}

async fn http1(socket: Guarded, activity: &Arc<Activity>, shared: &Shared) -> hyper::Result<()> {
    let service = service_fn(|request: Request<Incoming>| {
        let (head, body) = request.into_parts();
        let served = shared
            .front
            .serve(head, Upload::of_http1(body), activity, clock::now());
        served.map(Ok::<_, Infallible>)
    });
    // No `pipeline_flush`: with it hyper never writes an answer to headers that it refuses (hyper 1.12).
    let connection = http1::Builder::new()
        .max_header_size(MAX_HEAD_BYTES)
        .max_buf_size(MAX_BUFFER_BYTES)
        .header_read_timeout(None)
        .serve_connection(TokioIo::new(socket), service);
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        biased;
        ended = connection.as_mut() => ended,
        () = shared.shutdown.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    }
}

/// Most errors of `accept` concern the one connection that failed. Running out of descriptors does not pass by itself, and
/// accepting again at once would spin.
async fn pause_after(error: &io::Error) {
    tracing::warn!(%error, "a connection could not be accepted");
    if !matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset
    ) {
        clock::sleep(Duration::from_millis(50)).await;
    }
}
