//! HTTP clients for a Holdfast cluster, with either a dedicated or a shared connection.

use std::io;
use std::net::ToSocketAddrs;
use std::ops::Range;
use std::sync::Arc;

use http::Method;

use super::connection_handle::{ConnectionHandle, RECONNECT_DELAY};
use super::{Failure, OpOutcome};
use crate::Error;
use crate::http::{Connection, Credentials, Endpoint, SharedConnection};
use crate::workload::Consistency;
use crate::workload::keys::Key;

/// The routers of a cluster and the number of clients per connection. Clients are spread over the
/// routers and fail over to the next one on error.
#[derive(Clone, Debug)]
pub struct HttpTarget {
    routers: Vec<Endpoint>,
    clients_per_connection: usize,
}

/// One client.
#[derive(Debug)]
pub(crate) struct HoldfastSession {
    transport: Transport,
    /// Query string appended to the path of a read.
    read_query: &'static str,
}

/// The connection that carries a client's requests.
#[derive(Debug)]
enum Transport {
    Dedicated(DedicatedConnection),
    Shared(ConnectionHandle),
}

/// An HTTP/1.1 connection used by a single client.
#[derive(Debug)]
struct DedicatedConnection {
    routers: Vec<Endpoint>,
    /// Index of the router in use.
    current: usize,
    /// `None` after a failure and while a request is in flight, so that cancelling a request also
    /// drops its connection.
    connection: Option<Connection>,
}

impl HttpTarget {
    /// Resolves one or more router addresses: `http://HOST:PORT`, `https://HOST:PORT` or
    /// `HOST:PORT`. By default each client has its own connection.
    pub(crate) fn resolve<S: AsRef<str>>(
        routers: impl IntoIterator<Item = S>,
        credentials: &Credentials,
    ) -> Result<Self, Error> {
        let routers: Vec<_> = routers
            .into_iter()
            .map(|router| parse_endpoint(router.as_ref(), credentials))
            .collect::<Result<_, _>>()?;
        if routers.is_empty() {
            return Err(Error::InvalidTarget {
                target: String::new(),
                reason: "no router address specified".to_owned(),
            });
        }
        Ok(Self {
            routers,
            clients_per_connection: 1,
        })
    }

    pub(crate) fn with_clients_per_connection(self, clients: usize) -> Self {
        Self {
            clients_per_connection: clients.max(1),
            ..self
        }
    }

    #[cfg(test)]
    pub(crate) fn addresses(&self) -> impl Iterator<Item = std::net::SocketAddr> {
        self.routers.iter().map(|router| router.address)
    }

    /// Connects a session for each of `clients`.
    pub(crate) async fn connect(
        &self,
        clients: Range<usize>,
        consistency: Consistency,
    ) -> Result<Vec<HoldfastSession>, Error> {
        let read_query = match consistency {
            Consistency::Linearizable => "",
            Consistency::Stale => "?consistency=stale",
        };

        let mut sessions = Vec::with_capacity(clients.len());
        let session = |transport| HoldfastSession {
            transport,
            read_query,
        };
        for group in Vec::from_iter(clients).chunks(self.clients_per_connection) {
            let index = group[0] / self.clients_per_connection;
            let to_error = |error: io::Error| Error::Connect {
                target: self.routers[index % self.routers.len()].address.to_string(),
                failure: Failure::Connect(error.kind()),
            };

            if self.clients_per_connection == 1 {
                let connection = DedicatedConnection::connect(&self.routers, index).await;
                sessions.push(session(Transport::Dedicated(connection.map_err(to_error)?)));
            } else {
                let connection = SharedConnection::connect(&self.routers, index).await;
                let connection = Arc::new(connection.map_err(to_error)?);
                let handles = group
                    .iter()
                    .map(|_| ConnectionHandle::new(connection.clone()));
                sessions.extend(handles.map(Transport::Shared).map(session));
            }
        }
        Ok(sessions)
    }
}

/// Parses and resolves `http://HOST:PORT`, `https://HOST:PORT` or `HOST:PORT`.
pub(crate) fn parse_endpoint(server: &str, credentials: &Credentials) -> Result<Endpoint, Error> {
    let invalid = |reason: String| Error::InvalidTarget {
        target: server.to_owned(),
        reason,
    };
    let (use_tls, address) = match server.strip_prefix("https://") {
        Some(address) => (true, address),
        None => (false, server.strip_prefix("http://").unwrap_or(server)),
    };
    let address = address.trim_end_matches('/');
    let mut resolved = address
        .to_socket_addrs()
        .map_err(|error| invalid(error.to_string()))?;
    let resolved = resolved
        .next()
        .ok_or_else(|| invalid("host name resolves to no address".to_owned()))?;
    let name = address.rsplit_once(':').map_or(address, |(name, _)| name);
    let endpoint = match use_tls {
        true => Endpoint::with_tls(resolved, name.trim_matches(['[', ']']), credentials)
            .map_err(invalid)?,
        false => Endpoint::plain(resolved),
    };
    Ok(endpoint.with_token(credentials))
}

impl HoldfastSession {
    pub(crate) async fn put(&mut self, key: Key, value: &[u8]) -> Result<OpOutcome, Failure> {
        match self
            .request(Method::PUT, &["/v1/kv/", key.as_str()], Some(value))
            .await?
        {
            201 | 204 => Ok(OpOutcome::Done),
            status => Err(Failure::Status(status)),
        }
    }

    pub(crate) async fn get(&mut self, key: Key) -> Result<OpOutcome, Failure> {
        let query = self.read_query;
        match self
            .request(Method::GET, &["/v1/kv/", key.as_str(), query], None)
            .await?
        {
            200 => Ok(OpOutcome::Done),
            404 => Ok(OpOutcome::NotFound),
            status => Err(Failure::Status(status)),
        }
    }

    pub(crate) async fn scan(&mut self, from: Key, limit: u32) -> Result<OpOutcome, Failure> {
        let limit = limit.to_string();
        match self
            .request(
                Method::GET,
                &["/v1/kv?start=", from.as_str(), "&limit=", &limit],
                None,
            )
            .await?
        {
            200 => Ok(OpOutcome::Done),
            status => Err(Failure::Status(status)),
        }
    }

    /// Sends one request and returns the response's status code.
    async fn request(
        &mut self,
        method: Method,
        target: &[&str],
        body: Option<&[u8]>,
    ) -> Result<u16, Failure> {
        match &mut self.transport {
            Transport::Dedicated(connection) => connection.request(&method, target, body).await,
            Transport::Shared(handle) => {
                handle
                    .request(|sender| sender.request(&method, target, body))
                    .await
            }
        }
    }
}

impl DedicatedConnection {
    async fn connect(routers: &[Endpoint], client: usize) -> io::Result<Self> {
        let current = client % routers.len();
        Ok(Self {
            routers: routers.to_vec(),
            current,
            connection: Some(Connection::open(&routers[current]).await?),
        })
    }

    async fn request(
        &mut self,
        method: &Method,
        target: &[&str],
        body: Option<&[u8]>,
    ) -> Result<u16, Failure> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.reconnect().await?,
        };
        match connection.request(method.as_str(), target, body).await {
            Ok(response) => {
                self.connection = connection.is_reusable().await.then_some(connection);
                Ok(response.status().as_u16())
            }
            Err(error) => {
                self.current = (self.current + 1) % self.routers.len();
                Err(error.into())
            }
        }
    }

    async fn reconnect(&mut self) -> Result<Connection, Failure> {
        match Connection::open(&self.routers[self.current]).await {
            Ok(connection) => Ok(connection),
            Err(error) => {
                self.current = (self.current + 1) % self.routers.len();
                tokio::time::sleep(RECONNECT_DELAY).await;
                Err(Failure::Connect(error.kind()))
            }
        }
    }
}
