//! Targets, and the sessions that send a client's operations through the HTTP or the etcd API.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, header, request};
use prost::Message;
use tokio::time::sleep;

use crate::error::{Error, Failure};
use crate::http::dedicated::DedicatedConnection;
use crate::http::endpoint::{Credentials, Endpoint, Servers};
use crate::http::grpc;
use crate::http::shared::SharedConnection;

/// Default number of etcd clients per connection. Sharing is cheapest for both sides.
const ETCD_CLIENTS_PER_CONNECTION: usize = 256;

/// Delay after a server was unreachable or unavailable, which keeps a closed loop from spinning.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The protocol of a workload's operations.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Api {
    Http,
    Etcd,
}

/// The system under test. Clients are spread over its servers.
pub struct Target {
    /// Never empty.
    pub(crate) endpoints: Arc<[Endpoint]>,
    pub(crate) api: Api,
    pub(crate) clients_per_connection: usize,
}

impl Target {
    /// Selects the HTTP API of one or more routers, each `http://HOST:PORT`, `https://HOST:PORT` or
    /// `HOST:PORT`.
    pub fn holdfast(routers: &[impl AsRef<str>], credentials: &Credentials) -> Result<Self, Error> {
        let invalid = |target: &str, reason| Error::InvalidTarget {
            target: target.to_owned(),
            reason,
        };
        if routers.is_empty() {
            return Err(invalid("", "no router address specified".to_owned()));
        }
        let endpoints = routers.iter().map(AsRef::as_ref).map(|url| {
            Endpoint::resolve(url, credentials).map_err(|error| invalid(url, error.to_string()))
        });
        Ok(Self {
            endpoints: endpoints.collect::<Result<_, _>>()?,
            api: Api::Http,
            clients_per_connection: 1,
        })
    }

    /// Selects the etcd API of etcd members or routers, without TLS or credentials.
    pub fn etcd(members: &[impl AsRef<str>]) -> Result<Self, Error> {
        Ok(Self {
            api: Api::Etcd,
            clients_per_connection: ETCD_CLIENTS_PER_CONNECTION,
            ..Self::holdfast(members, &Credentials::default())?
        })
    }

    /// Sets the number of clients per connection. With only one, the HTTP API uses HTTP/1.1.
    #[must_use]
    pub fn with_clients_per_connection(mut self, clients: usize) -> Self {
        self.clients_per_connection = clients.max(1);
        self
    }

    /// Returns the target's name as shown in reports.
    pub(crate) fn name(&self) -> &'static str {
        match self.api {
            Api::Http => "holdfast",
            Api::Etcd => "etcd API",
        }
    }

    /// Connects a session for each client.
    pub async fn connect(&self, clients: usize) -> Result<Vec<Session>, Error> {
        let mut connections = Vec::new();
        for group in Vec::from_iter(0..clients).chunks(self.clients_per_connection) {
            let servers = Servers {
                endpoints: self.endpoints.clone(),
                position: group[0] / self.clients_per_connection,
            };
            let target = servers.current().address.to_string();
            let failed = |failure| Error::Connect { target, failure };

            if self.api == Api::Http && self.clients_per_connection == 1 {
                let own = DedicatedConnection::open(servers).await.map_err(failed)?;
                connections.push(Connection::Dedicated(own));
            } else {
                let shared = SharedConnection::open(servers).await.map_err(failed)?;
                connections.extend(group.iter().map(|_| Connection::Shared(shared.clone())));
            }
        }
        let session = |connection| Session { connection };
        Ok(connections.into_iter().map(session).collect())
    }
}

/// One client.
pub struct Session {
    connection: Connection,
}

enum Connection {
    Dedicated(DedicatedConnection),
    Shared(SharedConnection),
}

impl Session {
    /// Calls the unary gRPC method at `path` (`/package.Service/Method`).
    pub async fn unary<R: Message + Default>(
        &mut self,
        path: &str,
        request: &impl Message,
    ) -> Result<R, Failure> {
        let body = grpc::frame(request);
        let response = grpc::decode(self.send(grpc::request(), &[path], body).await?);
        if let Err(Failure::Grpc(grpc::UNAVAILABLE)) = response {
            sleep(RETRY_DELAY).await;
        }
        response
    }

    pub(crate) async fn http_put(&mut self, key: &str, value: Bytes) -> anyhow::Result<()> {
        let request = Request::builder().method(Method::PUT);
        let request = request.header(header::CONTENT_LENGTH, value.len());
        let response = self.send(request, &["/v1/kv/", key], value).await?;
        match response.status().as_u16() {
            201 | 204 => Ok(()),
            status => Err(Failure::Status(status).into()),
        }
    }

    /// Returns the body of the response, or `None` for status 404.
    pub(crate) async fn http_get(&mut self, path: &[&str]) -> Result<Option<Bytes>, Failure> {
        let response = self.send(Request::builder(), path, Bytes::new()).await?;
        match response.status().as_u16() {
            200 => Ok(Some(response.into_body())),
            404 => Ok(None),
            status => Err(Failure::Status(status)),
        }
    }

    /// Sends one request. The parts of `path` form the percent-encoded path and query.
    async fn send(
        &mut self,
        request: request::Builder,
        path: &[&str],
        body: Bytes,
    ) -> Result<Response<Bytes>, Failure> {
        let response = match &mut self.connection {
            Connection::Dedicated(connection) => connection.send(request, path, body).await,
            Connection::Shared(connection) => connection.send(request, path, body).await,
        };
        if let Err(Failure::Connect(_)) = response {
            sleep(RETRY_DELAY).await;
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use holdfast_grpc::etcdserverpb::{PutRequest, RangeRequest, RangeResponse, StatusResponse};

    use super::*;

    #[test]
    fn requests_have_the_published_encoding() {
        let put = PutRequest {
            key: "k".into(),
            value: "v".into(),
            ..PutRequest::default()
        };
        assert_eq!(put.encode_to_vec(), [0x0a, 1, b'k', 0x12, 1, b'v']);
        let range = RangeRequest {
            key: "k".into(),
            range_end: vec![0].into(),
            limit: 5,
            serializable: true,
            ..RangeRequest::default()
        };
        assert_eq!(
            range.encode_to_vec(),
            [0x0a, 1, b'k', 0x12, 1, 0, 0x18, 5, 0x38, 1]
        );
    }

    #[test]
    fn responses_have_the_published_encoding() {
        // Fields: header (1); one key-value pair with key (1), mod_revision (3) and value (5); more
        // (3); count (4).
        let response = [
            0x0a, 2, 0x18, 9, 0x12, 8, 0x0a, 1, b'k', 0x18, 7, 0x2a, 1, b'v', 0x18, 0, 0x20, 1,
        ];
        let decoded = RangeResponse::decode(response.as_slice()).expect("decode message");
        assert_eq!(
            decoded
                .kvs
                .iter()
                .map(|pair| &pair.value[..])
                .collect::<Vec<_>>(),
            [b"v"]
        );

        let status = [0x0a, 4, 0x08, 1, 0x10, 42, 0x12, 1, b'3', 0x20, 42];
        let decoded = StatusResponse::decode(status.as_slice()).expect("decode message");
        assert_eq!(
            (
                decoded.header.map(|header| header.member_id),
                decoded.leader
            ),
            (Some(42), 42)
        );
    }

    #[test]
    fn scheme_is_optional_and_https_needs_a_ca() {
        for url in [
            "http://127.0.0.1:7400",
            "127.0.0.1:7400",
            "http://127.0.0.1:7400/",
        ] {
            let target = Target::etcd(&[url]).expect("valid address");
            assert_eq!(target.endpoints[0].origin, "http://127.0.0.1:7400");
        }
        assert!(Target::holdfast(&[""; 0], &Credentials::default()).is_err());
        for url in ["https://127.0.0.1:2379", "127.0.0.1", "http://", ""] {
            assert!(
                matches!(Target::etcd(&[url]), Err(Error::InvalidTarget { .. })),
                "{url:?}"
            );
        }
    }
}
