//! Targets and client sessions: dispatches operations to a target's protocol and classifies the
//! responses.

pub(crate) mod connection_handle;
pub(crate) mod etcd;
pub(crate) mod holdfast;
pub(crate) mod library;

use self::holdfast::{HoldfastSession, HttpTarget};
use self::library::{LibrarySession, LibraryTarget};
use crate::http::Credentials;
use crate::workload::Consistency;
use crate::workload::keys::Key;
use crate::{Error, Failure};

/// The system under test.
#[derive(Clone, Debug)]
pub enum Target {
    /// A Holdfast cluster, through its routers.
    Holdfast(HttpTarget),
    /// A Holdfast cluster, through the client library.
    Library(LibraryTarget),
    /// An etcd member or a Holdfast router, through the etcd API.
    Etcd(etcd::EtcdTarget),
}

/// The outcome of a successful operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OpOutcome {
    Done,
    NotFound,
}

/// One client.
#[derive(Debug)]
pub(crate) enum Session {
    Holdfast(HoldfastSession),
    Library(LibrarySession),
    Etcd(etcd::EtcdSession),
}

impl Target {
    /// Creates a target for a Holdfast cluster without authentication. Takes one or more router
    /// addresses, `http://HOST:PORT` or `HOST:PORT`.
    pub fn holdfast<S: AsRef<str>>(routers: impl IntoIterator<Item = S>) -> Result<Self, Error> {
        Self::holdfast_with_access(routers, &Credentials::default())
    }

    /// Creates a target for a Holdfast cluster with credentials. Router addresses may also be
    /// `https://HOST:PORT`.
    pub fn holdfast_with_access<S: AsRef<str>>(
        routers: impl IntoIterator<Item = S>,
        credentials: &Credentials,
    ) -> Result<Self, Error> {
        HttpTarget::resolve(routers, credentials).map(Self::Holdfast)
    }

    /// Sets the number of clients per connection for a [`Target::Holdfast`]. More than one selects
    /// HTTP/2; otherwise each client has its own HTTP/1.1 connection. Other targets are unchanged.
    #[must_use]
    pub fn with_clients_per_connection(self, clients: usize) -> Self {
        match self {
            Self::Holdfast(target) => Self::Holdfast(target.with_clients_per_connection(clients)),
            other => other,
        }
    }

    /// Creates a target for a Holdfast cluster that uses the client library.
    ///
    /// # Errors
    /// Fails if an address or a credential is invalid.
    pub fn library(routers: LibraryTarget) -> Result<Self, Error> {
        routers.validate().map(Self::Library)
    }

    /// Returns the target's name as shown in reports.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Holdfast(_) => "holdfast",
            Self::Library(_) => "holdfast (client library)",
            Self::Etcd(_) => "etcd API",
        }
    }
}

/// Connects a session to the target for each of `clients`.
pub(crate) async fn connect(
    target: &Target,
    clients: std::ops::Range<usize>,
    consistency: Consistency,
) -> Result<Vec<Session>, Error> {
    match target {
        Target::Holdfast(target) => {
            let sessions = target.connect(clients, consistency).await?;
            Ok(sessions.into_iter().map(Session::Holdfast).collect())
        }
        Target::Library(routers) => {
            let sessions = routers.connect(clients, consistency).await?;
            Ok(sessions.into_iter().map(Session::Library).collect())
        }
        Target::Etcd(endpoint) => {
            let sessions = etcd::connect(endpoint, clients.len(), consistency).await?;
            Ok(sessions.into_iter().map(Session::Etcd).collect())
        }
    }
}

impl Session {
    pub(crate) async fn put(&mut self, key: Key, value: &[u8]) -> Result<OpOutcome, Failure> {
        match self {
            Self::Holdfast(session) => session.put(key, value).await,
            Self::Library(session) => session.put(key, value).await,
            Self::Etcd(session) => session.put(key, value).await,
        }
    }

    pub(crate) async fn get(&mut self, key: Key) -> Result<OpOutcome, Failure> {
        match self {
            Self::Holdfast(session) => session.get(key).await,
            Self::Library(session) => session.get(key).await,
            Self::Etcd(session) => session.get(key).await,
        }
    }

    pub(crate) async fn scan(&mut self, from: Key, limit: u32) -> Result<OpOutcome, Failure> {
        match self {
            Self::Holdfast(session) => session.scan(from, limit).await,
            Self::Library(session) => session.scan(from, limit).await,
            Self::Etcd(session) => session.scan(from, limit).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn router_address_scheme_is_optional() {
        for text in [
            "http://127.0.0.1:7400",
            "127.0.0.1:7400",
            "http://127.0.0.1:7400/",
        ] {
            match Target::holdfast([text]) {
                Ok(Target::Holdfast(target)) => {
                    let addresses: Vec<_> = target.addresses().collect();
                    assert_eq!(
                        addresses,
                        ["127.0.0.1:7400".parse().expect("valid address")]
                    )
                }
                other => panic!("{text}: {other:?}"),
            }
        }
        for text in ["https://127.0.0.1:7400", "127.0.0.1", "http://", ""] {
            assert!(
                matches!(Target::holdfast([text]), Err(Error::InvalidTarget { .. })),
                "{text:?}"
            );
        }
        assert!(Target::holdfast::<&str>([]).is_err());
    }
}
