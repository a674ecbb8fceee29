//! Accepts HTTP connections, with or without TLS.
//!
//! A client can drag out its TLS handshake for up to [`HANDSHAKE_TIMEOUT`], so the handshake runs
//! on the connection's own task instead of the accept loop. At most [`MAX_HANDSHAKES`] run
//! concurrently. At that limit, new connections wait in the backlog and handshakes older than
//! [`BUSY_HANDSHAKE_TIMEOUT`] are aborted. Otherwise stalled clients could lock out all others.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::env::clock;
use crate::env::tcp;
use crate::env::tcp::{TcpListener, TcpStream};
use crate::security::tls::socket::{self, Error, ListenerKind, Socket};
use crate::security::tls::{CertIdentity, Tls};
use crate::telemetry::LogLimit;

/// Timeout for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a TLS handshake while all slots are in use. It is ample for a well-behaved client.
const BUSY_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of concurrent TLS handshakes.
const MAX_HANDSHAKES: usize = 256;

/// Limits the log lines about rejected handshakes.
static REJECTION_LOG: LogLimit = LogLimit::new(10);

/// An established client connection.
#[derive(Debug)]
pub struct AcceptedConn {
    /// The connection's socket.
    pub socket: Socket,
    /// The client's address.
    pub addr: SocketAddr,
    /// The client's identity, if it presented a certificate.
    pub identity: Option<CertIdentity>,
}

/// An accepted TCP connection whose TLS handshake, if any, has not run yet.
#[derive(Debug)]
pub struct IncomingConn {
    socket: TcpStream,
    addr: SocketAddr,
    /// The certificates and this connection's handshake slot.
    tls: Option<(Tls, OwnedSemaphorePermit)>,
    kind: ListenerKind,
}

/// An HTTP listener with optional TLS.
#[derive(Debug)]
pub struct Listener {
    tcp: TcpListener,
    tls: Option<Tls>,
    handshake_slots: Arc<Semaphore>,
    kind: ListenerKind,
}

impl Listener {
    /// Creates a listener that accepts clients from `tcp`.
    pub fn new(tcp: TcpListener, tls: Option<Tls>) -> Self {
        Self {
            tcp,
            tls,
            handshake_slots: Arc::new(Semaphore::new(MAX_HANDSHAKES)),
            kind: ListenerKind::Http,
        }
    }

    /// Creates a listener of the kind [`ListenerKind::Public`].
    pub fn public(tcp: TcpListener, tls: Option<Tls>) -> Self {
        Self {
            kind: ListenerKind::Public,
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
    ///
    /// # Errors
    /// Fails if the operating system's `accept` fails.
    pub async fn accept(&self) -> io::Result<IncomingConn> {
        let tls = match &self.tls {
            Some(tls) => {
                let permit = self.handshake_slots.clone().acquire_owned().await;
                Some((tls.clone(), permit.map_err(io::Error::other)?))
            }
            None => None,
        };
        let (socket, addr) = self.tcp.accept().await?;
        Ok(IncomingConn {
            socket,
            addr,
            tls,
            kind: self.kind,
        })
    }
}

impl IncomingConn {
    /// Performs the TLS handshake, if TLS is enabled. Logs and returns `None` if the client is
    /// rejected or times out.
    pub async fn handshake(self) -> Option<AcceptedConn> {
        let addr = self.addr;
        let result = match &self.tls {
            None => socket::accept(self.socket, None, self.kind).await,
            Some((tls, permit)) => tokio::select! {
                biased;
                result = socket::accept(self.socket, Some(tls), self.kind) => result,
                () = handshake_timeout(permit.semaphore()) => {
                    tracing::debug!(%addr, "TLS handshake with an HTTP client timed out");
                    return None;
                }
            },
        };

        match result {
            Ok((socket, identity)) => Some(AcceptedConn {
                socket,
                addr,
                identity,
            }),
            // A load balancer's TCP check closes the connection without a handshake.
            Err(Error::Handshake(error)) if error.kind() == io::ErrorKind::UnexpectedEof => None,
            Err(error) => {
                if REJECTION_LOG.allows() {
                    tracing::info!(%addr, %error, "rejected an HTTP client");
                }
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

/// Completes when a handshake that starts now has timed out.
async fn handshake_timeout(handshake_slots: &Semaphore) {
    let deadline = clock::now() + HANDSHAKE_TIMEOUT;
    while clock::now() < deadline {
        clock::sleep(BUSY_HANDSHAKE_TIMEOUT).await;
        if handshake_slots.available_permits() == 0 {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn handshake_timeout_shrinks_when_slots_are_full() {
        let handshake_slots = Semaphore::new(2);
        let time_to_timeout = async || {
            let started = clock::now();
            handshake_timeout(&handshake_slots).await;
            clock::now() - started
        };
        let _first = handshake_slots.acquire().await.expect("acquire a permit");
        assert!(
            time_to_timeout().await >= HANDSHAKE_TIMEOUT,
            "a slot is still free"
        );
        let _last = handshake_slots.acquire().await.expect("acquire a permit");
        assert!(
            time_to_timeout().await < 2 * BUSY_HANDSHAKE_TIMEOUT,
            "all slots are in use"
        );
    }
}
