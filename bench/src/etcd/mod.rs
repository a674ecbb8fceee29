//! An etcd client for the side-by-side comparison: gRPC over HTTP/2, with the few messages it needs written by hand.
//!
//! The comparison is fair only if etcd is seen at its best, so the client decodes no more of an answer than it needs, talks to
//! the leader (which spares etcd the hop from a follower), and shares connections among as many clients as serves it best. It
//! speaks by the same code as Holdfast's: a general library for gRPC cost the machine twice as much for a call, and that was
//! missing to etcd.

mod grpc;
mod messages;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use self::messages::{PutRequest, RangeRequest, RangeResponse, StatusRequest, StatusResponse};
use crate::connection_handle::Seat;
use crate::holdfast::endpoint;
use crate::http::{Access, Party};
use crate::keys::Key;
use crate::session::Answer;
use crate::workload::Consistency;
use crate::{Error, Failure, http};

/// Clients to a connection. On two cores sharing is what costs both sides least: `docs/measurements.md` has the figures.
const CLIENTS_PER_CONNECTION: usize = 256;
/// How long a client waits after an unavailable member, so that the closed loop does not become a busy one.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// An etcd member, and how to connect to it.
#[derive(Clone, Debug)]
pub struct Endpoint {
    member: http::Endpoint,
    clients_per_connection: usize,
}

/// What a member says of itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemberStatus {
    /// The member's id.
    pub member: u64,
    /// The id of the member it takes for the leader; 0 is none.
    pub leader: u64,
}

/// One client: its share of a connection.
#[derive(Debug)]
pub(crate) struct EtcdSession {
    seat: Seat,
    serializable: bool,
}

impl Endpoint {
    /// The member at `http://HOST:PORT` or `HOST:PORT`, asked in plain text.
    pub fn new(member: &str) -> Result<Self, Error> {
        Ok(Self {
            member: endpoint(member, &Access::default())?,
            clients_per_connection: CLIENTS_PER_CONNECTION,
        })
    }

    /// Sets how many clients share a connection, at least 1.
    pub fn with_clients_per_connection(self, clients: usize) -> Self {
        Self {
            clients_per_connection: clients.max(1),
            ..self
        }
    }

    /// Asks the member who it is and who leads.
    pub async fn status(&self) -> Result<MemberStatus, Error> {
        let mut seat = Seat::at(self.dial().await?);
        let answer = grpc::call(&mut seat, "/etcdserverpb.Maintenance/Status", &StatusRequest {}).await;
        let answer = answer.and_then(decode::<StatusResponse>);
        let answer = answer.map_err(|failure| self.refused(failure))?;
        Ok(MemberStatus {
            member: answer.header.unwrap_or_default().member_id,
            leader: answer.leader,
        })
    }

    async fn dial(&self) -> Result<Arc<Party>, Error> {
        let refused = |error: io::Error| self.refused(Failure::Connect(error.kind()));
        let party = Party::connect(std::slice::from_ref(&self.member), 0).await;
        party.map(Arc::new).map_err(refused)
    }

    fn refused(&self, failure: Failure) -> Error {
        Error::Connect {
            target: self.member.address.to_string(),
            failure,
        }
    }
}

/// Connects as many clients as asked.
pub(crate) async fn connect(
    endpoint: &Endpoint,
    clients: usize,
    consistency: Consistency,
) -> Result<Vec<EtcdSession>, Error> {
    let mut parties = Vec::new();
    for _ in 0..clients.div_ceil(endpoint.clients_per_connection) {
        parties.push(endpoint.dial().await?);
    }
    let serializable = consistency == Consistency::Stale;
    let seats = parties.iter().cycle().take(clients).cloned().map(Seat::at);
    Ok(seats.map(|seat| EtcdSession { seat, serializable }).collect())
}

impl EtcdSession {
    pub(crate) async fn put(&mut self, key: Key, value: &[u8]) -> Result<Answer, Failure> {
        let request = PutRequest {
            key: key.as_bytes().to_vec(),
            value: value.to_vec(),
        };
        self.call("/etcdserverpb.KV/Put", &request).await?;
        Ok(Answer::Done)
    }

    pub(crate) async fn get(&mut self, key: Key) -> Result<Answer, Failure> {
        let request = RangeRequest {
            key: key.as_bytes().to_vec(),
            serializable: self.serializable,
            ..RangeRequest::default()
        };
        let response: RangeResponse = decode(self.call("/etcdserverpb.KV/Range", &request).await?)?;
        Ok(if response.kvs.is_empty() {
            Answer::NotFound
        } else {
            Answer::Done
        })
    }

    pub(crate) async fn scan(&mut self, from: Key, limit: u32) -> Result<Answer, Failure> {
        let request = RangeRequest {
            key: from.as_bytes().to_vec(),
            // A single zero byte means "to the end of the key space".
            range_end: vec![0],
            limit: i64::from(limit),
            serializable: self.serializable,
        };
        self.call("/etcdserverpb.KV/Range", &request).await?;
        Ok(Answer::Done)
    }

    async fn call(&mut self, path: &'static str, request: &impl Message) -> Result<Bytes, Failure> {
        let answer = grpc::call(&mut self.seat, path, request).await;
        if let Err(Failure::Grpc(grpc::UNAVAILABLE)) = answer {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        answer
    }
}

fn decode<A: Message + Default>(answer: Bytes) -> Result<A, Failure> {
    A::decode(answer).map_err(|_| Failure::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_http_is_taken() {
        assert!(Endpoint::new("http://127.0.0.1:2379").is_ok());
        for url in ["https://127.0.0.1:2379", "127.0.0.1", "http://", ""] {
            assert!(
                matches!(Endpoint::new(url), Err(Error::InvalidTarget { .. })),
                "{url:?}"
            );
        }
    }
}
