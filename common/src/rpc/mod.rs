//! The RPC transport between Holdfast processes. It multiplexes many concurrent requests over a few
//! TCP connections.
//!
//! A [`Client`] sends requests and a [`Server`] passes them to a [`Service`]. Bodies are opaque
//! here; `proto` defines their meaning. `docs/internals/rpc.md` describes the wire format.
//!
//! - [`frame`] is the codec and `handshake` decides which peers may connect. Neither performs I/O.
//! - `conn` and `outbound` are the two halves of every connection: the reader and the coalescing
//!   write buffer.
//! - [`client`] pools connections, tracks pending calls and enforces deadlines. [`server`] limits
//!   each peer's in-flight requests and drains them on shutdown.
//! - A client that cannot reach a server connects through another one (`client::relay`,
//!   `server::relay`). Callers and services see an ordinary connection.
//!
//! # Guarantees
//! 1. Calls made by one caller on one [`Lane`] reach the peer in order, for as long as the
//!    connection lasts.
//! 2. Every call completes with a response, an error, or [`Error::DeadlineExceeded`] within a few
//!    milliseconds of its deadline.
//! 3. A request reaches the service at most once. The transport never resends it.
//! 4. An error reports whether the request may have been executed
//!    ([`Error::certainly_not_delivered`]).
//! 5. Every buffer has a size limit in bytes: the sender's, the receiver's and each stream's.
//! 6. No input from a peer can make a process panic or exceed those limits.

pub mod client;
mod conn;
mod error;
pub mod frame;
mod handshake;
mod outbound;
mod peer_leases;
mod preamble;
pub mod server;
#[cfg(test)]
mod tests;

pub use client::{Call, Client, ClientConfig, Lane, OpenStream, Peer, Resolver, ResponseStream};
pub use conn::KeepAlive;
pub use error::{CloseReason, Error, ErrorCode};
pub use frame::{MAX_BODY_BYTES, STREAM_WINDOW};
pub use handshake::{ClusterIdCell, HelloError, MAX_NAME_BYTES, PeerInfo};
pub use peer_leases::PeerLeases;
pub use server::{
    Closed, ConnId, Reply, Request, Server, ServerConfig, Service, StreamReply, TrySendError,
};
