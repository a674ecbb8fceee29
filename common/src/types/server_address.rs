//! The ports of a server, which are all counted from one base port.

use std::net::{IpAddr, Ipv6Addr};

/// The base port unless another is configured.
pub const DEFAULT_BASE_PORT: u16 = 7400;

/// The highest base port that leaves room for all listeners.
pub const MAX_BASE_PORT: u16 = u16::MAX - ServerPort::StoreRpc as u16;

/// A listener of a server. The value is its offset from the base port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerPort {
    /// The HTTP and etcd APIs.
    Client = 0,
    /// The admin API and the console.
    Admin = 10,
    /// The store's diagnostics.
    StoreHttp = 20,
    /// RPC to the placement member.
    PlacementRpc = 50,
    /// RPC to the store.
    StoreRpc = 51,
}

/// The host and the base port of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerAddress {
    /// A host name or an IP address. An IPv6 address is in brackets.
    pub host: String,
    base_port: u16,
}

impl ServerAddress {
    /// Parses `HOST` or `HOST:P`. Returns `None` if the host is malformed, or the port is not from
    /// 1 to [`MAX_BASE_PORT`].
    pub fn parse(text: &str, default_port: u16) -> Option<Self> {
        let (host, base_port) = match text.rsplit_once(':') {
            _ if text.parse::<Ipv6Addr>().is_ok() => (format!("[{text}]"), default_port),
            Some((host, port)) if !text.ends_with(']') => (host.to_owned(), port.parse().ok()?),
            _ => (text.to_owned(), default_port),
        };
        let is_valid = !host.is_empty()
            && !host.contains(['/', '=', ' '])
            && (1..=MAX_BASE_PORT).contains(&base_port);
        is_valid.then_some(Self { host, base_port })
    }

    /// Returns the server whose listener `port` is at `address`, which is `HOST:PORT`.
    pub fn from_listener(address: &str, port: ServerPort) -> Option<Self> {
        let (host, number) = address.rsplit_once(':')?;
        Self::parse(host, number.parse::<u16>().ok()?.checked_sub(port as u16)?)
    }

    /// Returns the base port.
    pub fn base_port(&self) -> u16 {
        self.base_port
    }

    /// Returns the address of a listener, as `HOST:PORT`.
    pub fn at(&self, port: ServerPort) -> String {
        format!("{}:{}", self.host, self.base_port + port as u16)
    }

    /// Returns true if the host is an IP address that satisfies `predicate`.
    pub fn is(&self, predicate: fn(&IpAddr) -> bool) -> bool {
        let ip = self.host.trim_matches(['[', ']']).parse();
        ip.is_ok_and(|ip| predicate(&ip))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_listener_gives_the_others() {
        let member = |store| {
            let server = ServerAddress::from_listener(store, ServerPort::StoreRpc)?;
            Some(server.at(ServerPort::PlacementRpc))
        };
        assert_eq!(member("[::1]:7451").unwrap(), "[::1]:7450");
        assert_eq!(member("kv1:65535").unwrap(), "kv1:65534");
        assert_eq!(member("kv1:51"), None);
    }
}
