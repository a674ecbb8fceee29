//! Targets, and the sessions that send a client's operations through the HTTP or the etcd API.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_grpc::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use http::{Method, Request, Response, header, request};
use prost::Message;
use tokio::time::sleep;

use crate::error::{Error, Failure};
use crate::http::dedicated::DedicatedConnection;
use crate::http::endpoint::{Credentials, Endpoint, Servers};
use crate::http::grpc;
use crate::http::shared::SharedConnection;
use crate::workload::keys::Key;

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

    /// Selects the etcd API of an etcd member or a router, without TLS or credentials.
    pub fn etcd(member: &str) -> Result<Self, Error> {
        Ok(Self {
            api: Api::Etcd,
            clients_per_connection: ETCD_CLIENTS_PER_CONNECTION,
            ..Self::holdfast(&[member], &Credentials::default())?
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

    /// Connects a session for each of the clients with these numbers.
    pub async fn connect(&self, clients: Range<usize>) -> Result<Vec<Session>, Error> {
        let api = self.api;
        let mut connections = Vec::new();
        for group in Vec::from_iter(clients).chunks(self.clients_per_connection) {
            let servers = Servers {
                endpoints: self.endpoints.clone(),
                position: group[0] / self.clients_per_connection,
            };
            let target = servers.current().address.to_string();
            let failed = |failure| Error::Connect { target, failure };

            if api == Api::Http && self.clients_per_connection == 1 {
                let own = DedicatedConnection::open(servers).await.map_err(failed)?;
                connections.push(Connection::Dedicated(own));
            } else {
                let shared = SharedConnection::open(servers).await.map_err(failed)?;
                connections.extend(group.iter().map(|_| Connection::Shared(shared.clone())));
            }
        }
        let session = |connection| Session { connection, api };
        Ok(connections.into_iter().map(session).collect())
    }
}

/// The outcome of a successful operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OpOutcome {
    Done,
    NotFound,
}

pub(crate) type OpResult = Result<OpOutcome, Failure>;

/// One client.
pub struct Session {
    connection: Connection,
    api: Api,
}

enum Connection {
    Dedicated(DedicatedConnection),
    Shared(SharedConnection),
}

impl Session {
    /// Calls the unary gRPC method at `path` (`/package.Service/Method`). With `()` as the response
    /// type, it skips the response's fields.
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

    /// Writes a key through Holdfast's HTTP API, regardless of the target's API.
    pub async fn put_over_http(&mut self, key: Key, value: &[u8]) -> Result<(), Failure> {
        let request = Request::builder().method(Method::PUT);
        let request = request.header(header::CONTENT_LENGTH, value.len());
        let path = ["/v1/kv/", key.as_str()];
        let body = Bytes::copy_from_slice(value);
        match self.send(request, &path, body).await?.status().as_u16() {
            201 | 204 => Ok(()),
            status => Err(Failure::Status(status)),
        }
    }

    pub(crate) async fn put(&mut self, key: Key, value: &[u8]) -> Result<(), Failure> {
        if self.api == Api::Http {
            return self.put_over_http(key, value).await;
        }
        let request = PutRequest {
            key: key.into(),
            value: Bytes::copy_from_slice(value),
            ..PutRequest::default()
        };
        self.unary("/etcdserverpb.KV/Put", &request).await
    }

    pub(crate) async fn get(&mut self, key: Key, is_stale: bool) -> OpResult {
        if self.api == Api::Http {
            let query = if is_stale { "?consistency=stale" } else { "" };
            return match self.get_over_http(&["/v1/kv/", key.as_str(), query]).await {
                Err(Failure::Status(404)) => Ok(OpOutcome::NotFound),
                result => result,
            };
        }
        let request = RangeRequest {
            key: key.into(),
            serializable: is_stale,
            ..RangeRequest::default()
        };
        let response: RangeResponse = self.unary("/etcdserverpb.KV/Range", &request).await?;
        match response.kvs.is_empty() {
            true => Ok(OpOutcome::NotFound),
            false => Ok(OpOutcome::Done),
        }
    }

    pub(crate) async fn scan(&mut self, from: Key, limit: u32, is_stale: bool) -> OpResult {
        if self.api == Api::Http {
            let path = format!("/v1/kv?start={from}&limit={limit}");
            let query = if is_stale { "&consistency=stale" } else { "" };
            return self.get_over_http(&[&path, query]).await;
        }
        let request = RangeRequest {
            key: from.into(),
            // A single zero byte means "to the end of the key space".
            range_end: Bytes::from_static(&[0]),
            limit: i64::from(limit),
            serializable: is_stale,
            ..RangeRequest::default()
        };
        self.unary::<()>("/etcdserverpb.KV/Range", &request).await?;
        Ok(OpOutcome::Done)
    }

    async fn get_over_http(&mut self, path: &[&str]) -> OpResult {
        let response = self.send(Request::builder(), path, Bytes::new()).await?;
        match response.status().as_u16() {
            200 => Ok(OpOutcome::Done),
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
    use holdfast_grpc::etcdserverpb::StatusResponse;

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
            let target = Target::etcd(url).expect("valid address");
            assert_eq!(target.endpoints[0].origin, "http://127.0.0.1:7400");
        }
        assert!(Target::holdfast(&[""; 0], &Credentials::default()).is_err());
        for url in ["https://127.0.0.1:2379", "127.0.0.1", "http://", ""] {
            assert!(
                matches!(Target::etcd(url), Err(Error::InvalidTarget { .. })),
                "{url:?}"
            );
        }
    }
}
