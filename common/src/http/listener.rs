//! Accepts HTTP connections, with or without TLS.
//!
//! A client can drag out its TLS handshake for up to [`HANDSHAKE_TIMEOUT`], so the handshake runs
//! on the connection's own task instead of the accept loop.
//!
//! Each port has a *limiter*, which bounds what connections can use before they authenticate. It
//! refuses no connection. If it needs room, it *evicts* (closes) an unauthenticated one. A
//! connection's *slot* is its entry in the limiter.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::env::clock;
use crate::env::tcp;
use crate::env::tcp::{TcpListener, TcpStream};
use crate::rpc::server::back_off_after;
use crate::security::conn_limiter::{ConnLimiter, ConnSlot};
use crate::security::tls::socket::{self, Error, ListenerKind, Socket};
use crate::security::tls::{CertIdentity, Tls};

/// Timeout for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of connections, except on a router, which has a setting for that.
pub const MAX_CONNECTIONS: usize = 512;

/// An established client connection.
#[derive(Debug)]
pub struct AcceptedConn {
    /// The connection's socket.
    pub socket: Socket,
    /// The client's address.
    pub addr: SocketAddr,
    /// The client's identity, if it presented a certificate.
    pub identity: Option<CertIdentity>,
    /// Its entry in the port's limiter.
    pub slot: Arc<ConnSlot>,
}

/// An accepted TCP connection whose TLS handshake, if any, has not run yet.
#[derive(Debug)]
pub struct IncomingConn {
    socket: TcpStream,
    addr: SocketAddr,
    tls: Option<Tls>,
    /// Its entry in the port's limiter.
    pub slot: Arc<ConnSlot>,
    kind: ListenerKind,
}

/// An HTTP listener with optional TLS.
#[derive(Debug)]
pub struct Listener {
    tcp: TcpListener,
    tls: Option<Tls>,
    limiter: Arc<ConnLimiter>,
    kind: ListenerKind,
}

impl Listener {
    /// Creates a listener that accepts clients from `tcp`.
    pub fn new(tcp: TcpListener, tls: Option<Tls>) -> Self {
        Self {
            tcp,
            tls,
            limiter: ConnLimiter::new(MAX_CONNECTIONS),
            kind: ListenerKind::Http,
        }
    }

    /// Creates the listener for a router's clients ([`ListenerKind::Public`]). The router has its
    /// own setting for the number of connections, so [`MAX_CONNECTIONS`] does not apply.
    pub fn public(tcp: TcpListener, tls: Option<Tls>) -> Self {
        Self {
            kind: ListenerKind::Public,
            limiter: ConnLimiter::new(usize::MAX),
            ..Self::new(tcp, tls)
        }
    }

    /// Returns the listening address.
    ///
    /// # Errors
    /// Fails if the operating system cannot report the address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    /// Accepts the next connection. Cancel safe: dropping the future loses no connection.
    pub async fn accept(&self) -> IncomingConn {
        let (socket, addr) = loop {
            match self.tcp.accept().await {
                Ok(accepted) => break accepted,
                Err(error) => back_off_after(&error).await,
            }
        };
        IncomingConn {
            socket,
            addr,
            tls: self.tls.clone(),
            slot: self.limiter.acquire(addr.ip()),
            kind: self.kind,
        }
    }
}

impl IncomingConn {
    /// Performs the TLS handshake, if TLS is enabled. Logs and returns `None` if the client is
    /// rejected or times out.
    pub async fn handshake(self) -> Option<AcceptedConn> {
        let addr = self.addr;
        let slot = self.slot;
        let accepting = async {
            // The limiter paces the TLS handshakes. A client that has sent nothing yet must not
            // take a turn, so wait for its first byte.
            if self.tls.is_some() {
                self.socket.peek(&mut [0]).await?;
                slot.begin_handshake().await;
            }
            // Boxed to keep the future of a silent connection small.
            Box::pin(socket::accept(self.socket, self.tls.as_ref(), self.kind)).await
        };
        let accepting = clock::timeout(HANDSHAKE_TIMEOUT, accepting);
        let result = slot.evicted().run_until_cancelled(accepting).await?.ok()?;

        match result {
            Ok((socket, identity)) => Some(AcceptedConn {
                socket,
                addr,
                identity,
                slot,
            }),
            // A load balancer's TCP check closes or resets the connection without a handshake.
            Err(Error::Handshake(error)) if is_disconnect(&error) => None,
            Err(error) => {
                tracing::info!(%addr, %error, "rejected an HTTP client");
                None
            }
        }
    }

    /// Moves the connection to the current runtime, which then drives its I/O.
    ///
    /// # Errors
    /// Fails if the socket cannot be registered with the reactor.
    pub fn adopt(self) -> io::Result<Self> {
        Ok(Self {
            socket: tcp::adopt(self.socket)?,
            ..self
        })
    }

    /// Closes the connection. On a plaintext connection, first writes as much of `response` as fits
    /// in a new socket's send buffer, which is at least a few KiB.
    pub fn reject(self, response: &[u8]) {
        if self.tls.is_none() {
            // Best effort: if this fails, the client just sees the connection close.
            let _ = self.socket.try_write(response);
        }
    }
}

/// Returns true if the peer has closed or reset the connection.
fn is_disconnect(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, NotConnected, UnexpectedEof};
    [UnexpectedEof, ConnectionReset, BrokenPipe, NotConnected].contains(&error.kind())
}
