//! The TCP types used throughout Holdfast: tokio's, or simulated ones in tests with the
//! `simulation` feature.

#[cfg(not(feature = "simulation"))]
use std::io;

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

/// Moves a connection accepted on another runtime to the current one, so that the current runtime's
/// reactor wakes it.
///
/// # Errors
/// Fails if the socket cannot be registered with the reactor.
#[cfg(not(feature = "simulation"))]
pub fn adopt(connection: TcpStream) -> io::Result<TcpStream> {
    TcpStream::from_std(connection.into_std()?)
}
