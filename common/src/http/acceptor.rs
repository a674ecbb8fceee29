//! Serves an axum router on a [`Listener`] and passes the client's address and identity to
//! handlers.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Request};
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use axum::serve::IncomingStream;
use http_body_util::BodyExt;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::limited_socket::LimitedSocket;
use super::listener::{AcceptedConn, Listener};
use crate::security::conn_limiter::ConnSlot;
use crate::security::tls::socket::Socket;
use crate::security::tls::{CertIdentity, PeerTrust};
use crate::types::principal::PrincipalId;

/// Maximum number of established connections waiting to be served. No new connection is accepted
/// while one is waiting.
const MAX_READY_CONNS: usize = 16;

/// Maximum size of a request body that a handler may buffer, in bytes.
pub const MAX_BODY_BYTES: usize = 64 * 1024;

/// The client of an HTTP connection. Handlers extract it as `ConnectInfo<RemotePeer>`.
#[derive(Clone, Debug, Default)]
pub struct RemotePeer {
    /// The socket address, if known.
    pub addr: Option<SocketAddr>,
    /// The client's identity, if it presented a certificate.
    pub identity: Option<CertIdentity>,
    /// The status of that certificate.
    pub trust: PeerTrust,
    slot: Weak<ConnSlot>,
}

impl RemotePeer {
    /// Charges the connection to `principal`, so that a flood of other connections cannot evict it.
    pub fn assign(&self, principal: PrincipalId) {
        if let Some(slot) = self.slot.upgrade() {
            slot.assign(principal);
        }
    }
}

/// Serves `routes` until `shutdown` is cancelled, then finishes the in-flight requests. Handlers
/// can extract `ConnectInfo<RemotePeer>`.
///
/// This is not an `async fn`, because the whole HTTP server would then be compiled as part of each
/// caller that awaits it.
pub fn serve(listener: Listener, routes: Router, shutdown: CancellationToken) -> JoinHandle<()> {
    tokio::spawn(async move {
        let routes = routes.layer(from_fn(charge_request));
        let routes = routes.into_make_service_with_connect_info::<RemotePeer>();
        let server = axum::serve(HttpAcceptor::new(listener), routes)
            .with_graceful_shutdown(shutdown.cancelled_owned());
        if let Err(error) = server.await {
            tracing::error!(%error, "HTTP server failed");
        }
    })
}

/// Middleware that charges a request to its connection until the response has been sent.
async fn charge_request(
    ConnectInfo(peer): ConnectInfo<RemotePeer>,
    request: Request,
    next: Next,
) -> Response {
    let (head, body) = request.into_parts();
    let body_bytes = if body.is_end_stream() {
        0
    } else {
        MAX_BODY_BYTES
    };
    let charge = peer
        .slot
        .upgrade()
        .and_then(|slot| slot.begin_request(&head, body_bytes));

    let response = next.run(Request::from_parts(head, body)).await;
    // Unlike the other adapters, `map_err` keeps the length of the body.
    let keep_charge = move |error| {
        let _ = &charge;
        error
    };
    response.map(|body| Body::new(body.map_err(keep_charge)))
}

/// An axum listener that yields established connections. Each handshake runs on its own task.
struct HttpAcceptor {
    listener: Listener,
    ready: mpsc::Receiver<AcceptedConn>,
    sender: mpsc::Sender<AcceptedConn>,
}

impl HttpAcceptor {
    fn new(listener: Listener) -> Self {
        let (sender, ready) = mpsc::channel(MAX_READY_CONNS);
        Self {
            listener,
            ready,
            sender,
        }
    }
}

impl axum::serve::Listener for HttpAcceptor {
    type Io = LimitedSocket<Socket>;
    type Addr = RemotePeer;

    async fn accept(&mut self) -> (LimitedSocket<Socket>, RemotePeer) {
        loop {
            let incoming = tokio::select! {
                biased;
                Some(AcceptedConn { socket, addr, identity, slot }) = self.ready.recv() => {
                    let peer = RemotePeer {
                        addr: Some(addr),
                        identity,
                        trust: PeerTrust::of(&socket),
                        slot: Arc::downgrade(&slot),
                    };
                    return (LimitedSocket::new(socket, slot), peer);
                }
                incoming = self.listener.accept() => incoming,
            };

            let sender = self.sender.clone();
            tokio::spawn(async move {
                if let Some(accepted) = incoming.handshake().await {
                    // The send fails only during shutdown.
                    let _ = sender.send(accepted).await;
                }
            });
        }
    }

    fn local_addr(&self) -> io::Result<RemotePeer> {
        Ok(RemotePeer {
            addr: Some(self.listener.local_addr()?),
            ..RemotePeer::default()
        })
    }
}

impl Connected<IncomingStream<'_, HttpAcceptor>> for RemotePeer {
    fn connect_info(stream: IncomingStream<'_, HttpAcceptor>) -> Self {
        stream.remote_addr().clone()
    }
}
