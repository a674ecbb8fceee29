//! Messages for relayed connections, which bypass a broken link (`docs/internals/relays.md`).
//!
//! If a client cannot reach an RPC server, both connect to a third process, the *relay*. It joins
//! their two sockets into a *tunnel*, and copies bytes between them.

use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Interval between the [`LinkReport`]s of a process that has broken links.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A random secret that admits one socket to one end of a tunnel.
pub type Ticket = [u8; 31];

/// A store or placement member, as its callers know it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Endpoint {
    /// The name of the store, or `None` for a placement member.
    pub store: Option<String>,
    /// Its advertised RPC address.
    pub address: String,
}

/// A relay's request that a server connect to it, because a client is waiting for a tunnel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectNotice {
    /// The ticket for the server's end.
    pub ticket: Ticket,
    /// The client's socket address, as the relay sees it.
    pub client: SocketAddr,
}

/// The servers that a process reaches only through a relay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkReport {
    /// The sender's advertised RPC address or, for a router, its registered HTTP address.
    pub from: String,
    /// The RPC addresses of the servers.
    pub to: Vec<String>,
}
