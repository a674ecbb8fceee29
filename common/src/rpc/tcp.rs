//! TCP, from one place: the operating system's, or in tests with the feature `simulation` a simulated one.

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

/// Brings a connection that another runtime accepted into the one in which this is called, so that it is woken there.
///
/// # Errors
/// The operating system watches no more descriptors.
#[cfg(not(feature = "simulation"))]
pub fn adopt(connection: TcpStream) -> io::Result<TcpStream> {
    TcpStream::from_std(connection.into_std()?)
}
