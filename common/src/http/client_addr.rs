//! The address of a request's client, for the audit log.
//!
//! A placement member forwards requests to the leader and to routers, which would otherwise log the
//! member as the client. It therefore names its own client in [`CLIENT_HEADER`].

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use http::{HeaderMap, HeaderName};

use super::timeout_io::ConnState;
use crate::types::role::Role;

/// Carries the address of the client for which a placement member forwards a request.
pub const CLIENT_HEADER: HeaderName = HeaderName::from_static("x-holdfast-client");

/// The source of a request. Formats as `CLIENT`, or as `CLIENT via PEER` if it was forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ClientAddr {
    /// The other end of the connection.
    pub peer: SocketAddr,
    forwarded_for: Option<SocketAddr>,
}

impl ClientAddr {
    /// Returns the source of a request with these headers.
    ///
    /// With TLS, only a placement member can name another client. Without it, a member looks like
    /// any other peer, so the log must always show the peer too.
    pub fn of(headers: &HeaderMap, conn_state: &ConnState) -> Self {
        let may_forward = match &conn_state.identity {
            Some(identity) => identity.kind.has_role(Role::Placement),
            None => !conn_state.has_tls,
        };
        let header = may_forward.then(|| headers.get(CLIENT_HEADER)).flatten();
        Self {
            peer: conn_state.addr,
            forwarded_for: header.and_then(|it| it.to_str().ok()?.parse().ok()),
        }
    }

    /// Returns the address of the original client.
    pub fn original(&self) -> SocketAddr {
        self.forwarded_for.unwrap_or(self.peer)
    }

    /// Returns the IP address to which limits apply. It is the peer's, which no client can choose.
    pub fn ip(&self) -> IpAddr {
        self.peer.ip()
    }
}

impl fmt::Display for ClientAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.forwarded_for {
            Some(client) => write!(f, "{client} via {}", self.peer),
            None => write!(f, "{}", self.peer),
        }
    }
}
