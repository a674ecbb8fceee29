//! Client of the etcd API, for etcd and for Holdfast's routers.
//!
//! A fair comparison must show etcd at its best. The client therefore sends to the leader (which
//! saves the hop from a follower), and uses the number of clients per connection that suits etcd
//! best. Unary calls use the same HTTP/2 code as the Holdfast client: a general-purpose gRPC
//! library used twice the CPU per call, at the servers' expense.

mod grpc;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_grpc::etcdserverpb::{
    PutRequest, RangeRequest, RangeResponse, StatusRequest, StatusResponse,
};
use prost::Message;

use crate::http::{Credentials, SharedConnection};
use crate::session::OpOutcome;
use crate::session::connection_handle::ConnectionHandle;
use crate::session::holdfast::parse_endpoint;
use crate::workload::Consistency;
use crate::workload::keys::Key;
use crate::{Error, Failure, http};

/// Default number of clients per connection. On two cores, sharing is cheapest for both sides.
const CLIENTS_PER_CONNECTION: usize = 256;
/// Delay after an `UNAVAILABLE` response, so that the closed loop does not become a busy loop.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// An etcd member or a Holdfast router, and its connection settings.
#[derive(Clone, Debug)]
pub struct EtcdTarget {
    pub(crate) member: http::Endpoint,
    pub(crate) clients_per_connection: usize,
}

/// The status reported by an etcd member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemberStatus {
    /// The member's ID.
    pub member: u64,
    /// ID of the leader known to this member, or 0 if there is none.
    pub leader: u64,
}

/// One client, with its handle to a shared connection.
#[derive(Debug)]
pub struct EtcdSession {
    handle: ConnectionHandle,
    serializable: bool,
}

impl EtcdTarget {
    /// Creates a plaintext target for the member at `http://HOST:PORT` or `HOST:PORT`.
    pub fn new(member: &str) -> Result<Self, Error> {
        Ok(Self {
            member: parse_endpoint(member, &Credentials::default())?,
            clients_per_connection: CLIENTS_PER_CONNECTION,
        })
    }

    /// Sets the number of clients per connection, at least 1.
    pub fn with_clients_per_connection(self, clients: usize) -> Self {
        Self {
            clients_per_connection: clients.max(1),
            ..self
        }
    }

    /// Connects a session for each of `clients`.
    pub async fn sessions(&self, clients: usize) -> Result<Vec<EtcdSession>, Error> {
        connect(self, clients, Consistency::Linearizable).await
    }

    /// Queries the member's ID and its current leader.
    pub async fn status(&self) -> Result<MemberStatus, Error> {
        let mut handle = ConnectionHandle::new(self.connect().await?);
        let response = grpc::call(
            &mut handle,
            "/etcdserverpb.Maintenance/Status",
            &StatusRequest {},
        )
        .await;
        let response = response.and_then(decode::<StatusResponse>);
        let response = response.map_err(|failure| self.connect_error(failure))?;
        Ok(MemberStatus {
            member: response.header.unwrap_or_default().member_id,
            leader: response.leader,
        })
    }

    async fn connect(&self) -> Result<Arc<SharedConnection>, Error> {
        let to_error = |error: io::Error| self.connect_error(Failure::Connect(error.kind()));
        let connection = SharedConnection::connect(std::slice::from_ref(&self.member), 0).await;
        connection.map(Arc::new).map_err(to_error)
    }

    fn connect_error(&self, failure: Failure) -> Error {
        Error::Connect {
            target: self.member.address.to_string(),
            failure,
        }
    }
}

/// Connects `clients` sessions.
pub(crate) async fn connect(
    target: &EtcdTarget,
    clients: usize,
    consistency: Consistency,
) -> Result<Vec<EtcdSession>, Error> {
    let mut connections = Vec::new();
    for _ in 0..clients.div_ceil(target.clients_per_connection) {
        connections.push(target.connect().await?);
    }
    let serializable = consistency == Consistency::Stale;
    let handles = connections
        .iter()
        .cycle()
        .take(clients)
        .cloned()
        .map(ConnectionHandle::new);
    Ok(handles
        .map(|handle| EtcdSession {
            handle,
            serializable,
        })
        .collect())
}

impl EtcdSession {
    /// Calls the unary method at `path` (`/package.Service/Method`).
    pub async fn unary<R: Message + Default>(
        &mut self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<R, Failure> {
        decode(self.call(path, request).await?)
    }

    /// Writes a key through Holdfast's HTTP API, on the same connection.
    pub async fn put_over_http(&mut self, key: Key, value: &[u8]) -> Result<(), Failure> {
        let (method, path) = (::http::Method::PUT, ["/v1/kv/", key.as_str()]);
        let send = |sender: http::Http2Sender| sender.request(&method, &path, Some(value));
        match self.handle.request(send).await? {
            201 | 204 => Ok(()),
            status => Err(Failure::Status(status)),
        }
    }

    pub(crate) async fn put(&mut self, key: Key, value: &[u8]) -> Result<OpOutcome, Failure> {
        let request = PutRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::copy_from_slice(value),
            ..PutRequest::default()
        };
        self.call("/etcdserverpb.KV/Put", &request).await?;
        Ok(OpOutcome::Done)
    }

    pub(crate) async fn get(&mut self, key: Key) -> Result<OpOutcome, Failure> {
        let request = RangeRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            serializable: self.serializable,
            ..RangeRequest::default()
        };
        let response: RangeResponse = decode(self.call("/etcdserverpb.KV/Range", &request).await?)?;
        Ok(if response.kvs.is_empty() {
            OpOutcome::NotFound
        } else {
            OpOutcome::Done
        })
    }

    pub(crate) async fn scan(&mut self, from: Key, limit: u32) -> Result<OpOutcome, Failure> {
        let request = RangeRequest {
            key: Bytes::copy_from_slice(from.as_bytes()),
            // A single zero byte means "to the end of the key space".
            range_end: Bytes::from_static(&[0]),
            limit: i64::from(limit),
            serializable: self.serializable,
            ..RangeRequest::default()
        };
        self.call("/etcdserverpb.KV/Range", &request).await?;
        Ok(OpOutcome::Done)
    }

    async fn call(&mut self, path: &'static str, request: &impl Message) -> Result<Bytes, Failure> {
        let response = grpc::call(&mut self.handle, path, request).await;
        if let Err(Failure::Grpc(grpc::UNAVAILABLE)) = response {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        response
    }
}

fn decode<A: Message + Default>(response: Bytes) -> Result<A, Failure> {
    A::decode(response).map_err(|_| Failure::Malformed)
}

#[cfg(test)]
mod tests {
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
    fn only_plain_http_is_accepted() {
        assert!(EtcdTarget::new("http://127.0.0.1:2379").is_ok());
        for url in ["https://127.0.0.1:2379", "127.0.0.1", "http://", ""] {
            assert!(
                matches!(EtcdTarget::new(url), Err(Error::InvalidTarget { .. })),
                "{url:?}"
            );
        }
    }
}
