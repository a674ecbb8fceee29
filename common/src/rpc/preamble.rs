//! The first bytes on a socket that becomes one end of a relay's tunnel.
//!
//! Two processes that cannot connect to each other both connect to a third, the *relay*, which
//! copies bytes between the two sockets (`docs/internals/relays.md`). Each presents a *ticket*, a
//! random number from the relay that is valid once, by which the relay pairs the sockets.
//!
//! The preamble is not encrypted, because the TLS session that follows it is with the process at
//! the other end. The role and the node ID are only for diagnostics, and have the same offsets as
//! in a `Hello` frame.
//!
//! ```text
//! offset  0       1         32      33        41
//!         | 0xF7  | ticket  | role  | node ID |
//! ```

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::handshake::PeerInfo;
use crate::env::tcp::TcpStream;
use crate::proto::relay::Ticket;

/// The first byte. Neither a frame nor a TLS record starts with it.
const MAGIC: u8 = 0xF7;

/// Sends the preamble on a new connection to a relay.
pub(super) async fn write(
    socket: &mut TcpStream,
    ticket: &Ticket,
    sender: &PeerInfo,
) -> io::Result<()> {
    let role = [sender.role as u8];
    let node_id = sender.node_id.to_be_bytes();
    let preamble = [&[MAGIC][..], ticket, &role, &node_id].concat();
    socket.write_all(&preamble).await
}

/// Reads the preamble and returns its ticket. Consumes nothing if the connection has no preamble.
pub(super) async fn read(socket: &mut TcpStream) -> io::Result<Option<Ticket>> {
    let mut first = [0];
    if socket.peek(&mut first).await? == 0 {
        // An unused tunnel ends like this, and must not be logged as a failed TLS handshake.
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    if first != [MAGIC] {
        return Ok(None);
    }

    let mut ticket = Ticket::default();
    socket.read_u8().await?;
    socket.read_exact(&mut ticket).await?;
    let role = socket.read_u8().await?;
    let node_id = socket.read_u64().await?;
    tracing::debug!(role, node_id, "accepted one end of a tunnel");
    Ok(Some(ticket))
}
