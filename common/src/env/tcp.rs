//! The TCP types used throughout Holdfast: tokio's, or simulated ones in tests with the
//! `simulation` feature.

use std::io;
use std::net::ToSocketAddrs;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
#[cfg(not(feature = "simulation"))]
pub use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
#[cfg(not(feature = "simulation"))]
pub use tokio::net::{TcpListener, TcpStream};

#[cfg(feature = "simulation")]
pub use crate::testing::simulation::tcp::OwnedReadHalf;
#[cfg(feature = "simulation")]
pub use crate::testing::simulation::tcp::OwnedWriteHalf;
#[cfg(feature = "simulation")]
pub use crate::testing::simulation::tcp::TcpListener;
#[cfg(feature = "simulation")]
pub use crate::testing::simulation::tcp::TcpStream;
#[cfg(feature = "simulation")]
pub use crate::testing::simulation::tcp::adopt;

/// Idle time before the first TCP keepalive probe, and the interval between probes. Linux closes
/// the connection after nine unanswered probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Returns whether other machines can reach a listener at `address`, or `None` if the address does
/// not resolve.
pub fn is_exposed(address: &str) -> Option<bool> {
    let resolved = address.to_socket_addrs().ok()?;
    resolved.map(|it| !it.ip().is_loopback()).max()
}

/// Enables TCP keepalive.
pub(crate) fn set_keepalive(connection: &TcpStream) -> io::Result<()> {
    #[cfg(feature = "simulation")]
    let TcpStream::Real(connection) = connection else {
        return Ok(());
    };
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL);
    SockRef::from(connection).set_tcp_keepalive(&keepalive.with_interval(KEEPALIVE_INTERVAL))
}

/// Moves a connection accepted on another runtime to the current one, so that the current runtime's
/// reactor wakes it.
///
/// # Errors
/// Fails if the socket cannot be registered with the reactor.
#[cfg(not(feature = "simulation"))]
pub fn adopt(connection: TcpStream) -> io::Result<TcpStream> {
    TcpStream::from_std(connection.into_std()?)
}
