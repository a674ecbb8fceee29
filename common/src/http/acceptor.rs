//! Serves an axum router on a [`Listener`] and passes the client's address and identity to
//! handlers.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use axum::Router;
use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::conn_limiter::LimitedSocket;
use super::listener::{AcceptedConn, Listener};
use crate::rpc::conn_limiter::{ConnLimiter, ConnSlot};
use crate::rpc::server::back_off_after;
use crate::security::tls::CertIdentity;
use crate::security::tls::socket::Socket;
use crate::types::principal::PrincipalId;

/// Maximum number of established connections waiting to be served. No new connection is accepted
/// while one is waiting.
const MAX_READY_CONNS: usize = 16;

/// Maximum number of concurrent HTTP connections.
const MAX_CONNECTIONS: usize = 512;

/// The client of an HTTP connection. Handlers extract it as `ConnectInfo<RemotePeer>`.
#[derive(Clone, Debug, Default)]
pub struct RemotePeer {
    /// The socket address, if known.
    pub addr: Option<SocketAddr>,
    /// The client's identity, if it presented a certificate.
    pub identity: Option<CertIdentity>,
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
        let routes = routes.into_make_service_with_connect_info::<RemotePeer>();
        let server = axum::serve(HttpAcceptor::new(listener), routes)
            .with_graceful_shutdown(shutdown.cancelled_owned());
        if let Err(error) = server.await {
            tracing::error!(%error, "HTTP server failed");
        }
    })
}

/// An axum listener that yields established connections. Each handshake runs on its own task.
struct HttpAcceptor {
    listener: Listener,
    limiter: ConnLimiter,
    ready: mpsc::Receiver<AcceptedConn>,
    sender: mpsc::Sender<AcceptedConn>,
}

impl HttpAcceptor {
    fn new(listener: Listener) -> Self {
        let (sender, ready) = mpsc::channel(MAX_READY_CONNS);
        Self {
            listener,
            limiter: ConnLimiter::new(MAX_CONNECTIONS),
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
                Some(AcceptedConn { socket, addr, identity }) = self.ready.recv() => {
                    let socket = LimitedSocket::new(socket, self.limiter.acquire());
                    let addr = Some(addr);
                    let slot = Arc::downgrade(&socket.slot);
                    return (socket, RemotePeer { addr, identity, slot });
                }
                incoming = self.listener.accept() => incoming,
            };
            match incoming {
                Ok(incoming) => {
                    let sender = self.sender.clone();
                    tokio::spawn(async move {
                        if let Some(accepted) = incoming.handshake().await {
                            // The send fails only during shutdown.
                            let _ = sender.send(accepted).await;
                        }
                    });
                }
                Err(error) => back_off_after(&error).await,
            }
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
