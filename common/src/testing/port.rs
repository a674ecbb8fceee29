//! Test helper that reserves a port before any server listens on it.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// A reserved loopback port. While this value exists, Linux does not assign the port as an
/// ephemeral port. A server can bind it explicitly any number of times, and connections are refused
/// while none is listening.
#[derive(Debug)]
pub struct ReservedPort {
    address: SocketAddr,
    _socket: TcpSocket,
}

impl ReservedPort {
    /// Reserves a free port.
    ///
    /// # Errors
    /// Fails if no port is available.
    pub fn new() -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        // Listeners set `SO_REUSEADDR` too. Such sockets can share a port as long as at most one of
        // them listens.
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        Ok(Self {
            address: socket.local_addr()?,
            _socket: socket,
        })
    }

    /// Returns the address as `host:port`.
    pub fn address(&self) -> String {
        self.address.to_string()
    }
}
