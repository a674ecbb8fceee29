//! For tests: a port that is known before anybody listens there.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// A port of the loopback address that Linux gives to nobody who asks for just any, for as long as this lives. Who names it may listen there,
/// again and again; in between, connections are refused.
#[derive(Debug)]
pub struct KeptPort {
    address: SocketAddr,
    _bound: TcpSocket,
}

impl KeptPort {
    /// Takes a free one.
    ///
    /// # Errors
    /// There is none.
    pub fn new() -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        // As listeners do: such sockets share a port while no more than one of them listens.
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        Ok(Self {
            address: socket.local_addr()?,
            _bound: socket,
        })
    }

    /// As `host:port`.
    pub fn address(&self) -> String {
        self.address.to_string()
    }
}
