//! Accepting HTTP clients, with TLS where there is some.
//!
//! A handshake takes a while, and as long as the other side pleases up to [`HANDSHAKE_WITHIN`], so whoever accepts leaves it to
//! the client's own task. At most [`MAX_HANDSHAKES`] are under way; beyond that, connections wait in the backlog, and a handshake that
//! has had [`FAIR_TIME`] makes way for them: else clients that say nothing would keep all others out.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::socket::{Side, Socket};
use super::{Identity, Tls};
use crate::env::clock;
use crate::rpc::tcp;
use crate::rpc::tcp::{TcpListener, TcpStream};

/// How long a client may take for its handshake.
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(10);

/// How long one may take when every place is taken. It is plenty for whoever means to finish.
const FAIR_TIME: Duration = Duration::from_secs(1);

/// Most handshakes at a time.
const MAX_HANDSHAKES: usize = 256;

/// A client whose connection stands.
#[derive(Debug)]
pub struct Accepted {
    /// Its connection.
    pub socket: Socket,
    /// Where it is.
    pub addr: SocketAddr,
    /// Who it is, if it showed a certificate.
    pub identity: Option<Identity>,
}

/// A client that has connected, and has yet to shake hands where there is TLS.
#[derive(Debug)]
pub struct Arrival {
    socket: TcpStream,
    addr: SocketAddr,
    /// With its place among the handshakes under way.
    tls: Option<(Tls, OwnedSemaphorePermit)>,
}

/// A listener for HTTP.
#[derive(Debug)]
pub struct Listener {
    tcp: TcpListener,
    secured: Option<Secured>,
}

/// What a listener with TLS has besides.
#[derive(Debug)]
struct Secured {
    tls: Tls,
    places: Arc<Semaphore>,
}

impl Listener {
    /// Takes clients of `tcp`.
    pub fn new(tcp: TcpListener, tls: Option<Tls>) -> Self {
        let secured = tls.map(|tls| Secured {
            tls,
            places: Arc::new(Semaphore::new(MAX_HANDSHAKES)),
        });
        Self { tcp, secured }
    }

    /// Where it listens.
    ///
    /// # Errors
    /// The operating system doesn't say.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    /// The next client. May be dropped and called again without losing one.
    ///
    /// # Errors
    /// The operating system gave none.
    pub async fn accept(&self) -> io::Result<Arrival> {
        let tls = match &self.secured {
            Some(secured) => {
                let place = secured.places.clone().acquire_owned().await;
                Some((secured.tls.clone(), place.map_err(io::Error::other)?))
            }
            None => None,
        };
        let (socket, addr) = self.tcp.accept().await?;
        Ok(Arrival { socket, addr, tls })
    }
}

impl Arrival {
    /// Shakes hands. None, and a line in the log, if the client is refused or too slow.
    pub async fn welcome(self) -> Option<Accepted> {
        let Self { socket, addr, tls } = self;
        let Some((tls, place)) = tls else {
            let socket = Socket::Plain(socket);
            return Some(Accepted {
                socket,
                addr,
                identity: None,
            });
        };
        let shaken = tokio::select! {
            biased;
            shaken = Socket::accept(socket, Some(&tls), Side::Http) => shaken,
            () = overdue(place.semaphore()) => {
                tracing::debug!(%addr, "an HTTP client did not finish its handshake");
                return None;
            }
        };
        match shaken {
            Ok((socket, identity)) => Some(Accepted {
                socket,
                addr,
                identity,
            }),
            Err(error) => {
                tracing::info!(%addr, %error, "an HTTP client was refused");
                None
            }
        }
    }

    /// Brings the connection into the runtime in which this is called, which then carries it.
    ///
    /// # Errors
    /// The operating system watches no more descriptors.
    pub fn adopt(self) -> io::Result<Self> {
        Ok(Self {
            socket: tcp::adopt(self.socket)?,
            ..self
        })
    }

    /// Sends the client away, with these last words if it understands them: as much of them as fits a fresh connection, which is
    /// a few KiB at least.
    pub fn dismiss(self, words: &[u8]) {
        if self.tls.is_none() {
            // Without them it sees its connection end.
            let _ = self.socket.try_write(words);
        }
    }
}

/// Ends when a handshake that begins now has taken too long.
async fn overdue(places: &Semaphore) {
    let end = clock::now() + HANDSHAKE_WITHIN;
    while clock::now() < end {
        clock::sleep(FAIR_TIME).await;
        if places.available_permits() == 0 {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn who_takes_long_makes_way_once_every_place_is_taken() {
        let places = Semaphore::new(2);
        let lasted = async || {
            let begun = clock::now();
            overdue(&places).await;
            clock::now() - begun
        };
        let _first = places.acquire().await.expect("a place");
        assert!(lasted().await >= HANDSHAKE_WITHIN, "there is room for others");
        let _last = places.acquire().await.expect("a place");
        assert!(lasted().await < 2 * FAIR_TIME, "others wait");
    }
}
