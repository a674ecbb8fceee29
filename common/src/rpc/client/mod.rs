//! The RPC client: a pool of lazily opened connections, one per address and [`Lane`].

mod backoff;
mod conn;
mod dial;
mod link;
mod path;
mod pending;
mod relay;
mod resolver;
mod stream;

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use self::link::PeerLink;
use self::pending::{CallWaiter, NewCall, RpcResult};
use self::relay::Topology;
pub use self::resolver::Resolver;
pub use self::stream::{OpenStream, ResponseStream};
use super::conn::KeepAlive;
use super::error::{CloseReason, Error};
use super::handshake::{ClusterIdCell, PeerInfo};
use super::peer_leases::PeerLeases;
use crate::env::clock;
use crate::env::clock::Instant;
use crate::security::tls::Tls;
use crate::types::role::Role;
use crate::types::version::{ClusterVersion, VersionCell};

/// Selects which connection to a peer a call uses. Each lane has its own socket, so a snapshot on
/// one lane cannot delay a heartbeat on another (head-of-line blocking).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Latency-sensitive data: small requests and Raft appends.
    Fast,
    /// Large transfers: snapshots, large values and long scans.
    Bulk,
    /// Heartbeats, votes and other messages that show who is alive. They never wait behind data,
    /// so a slow link is not taken for a failure.
    Control,
}

impl Lane {
    const ALL: [Self; 3] = [Self::Fast, Self::Bulk, Self::Control];
}

/// Timeouts and limits of an RPC client.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// Timeout for connecting and completing the handshake.
    pub connect_timeout: Duration,
    /// Backoff after the first failed connection attempt. It doubles with each further failure.
    pub backoff_min: Duration,
    /// Maximum backoff, before jitter of up to 100% is added.
    pub backoff_max: Duration,
    /// Maximum number of pending calls and streams per connection.
    pub max_calls: usize,
    /// Maximum size of a connection's send queue, in bytes. Calls fail while it is full.
    pub max_queued_bytes: usize,
    /// Keepalive settings for detecting dead peers.
    pub keep_alive: KeepAlive,
    /// Mutual TLS certificates, or `None` for plaintext.
    pub tls: Option<Tls>,
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(1),
            backoff_min: Duration::from_millis(25),
            backoff_max: Duration::from_millis(500),
            max_calls: 65_536,
            max_queued_bytes: 64 << 20,
            keep_alive: KeepAlive::default(),
            tls: None,
        }
    }
}

/// State shared by all connections of a client.
#[derive(Clone, Debug)]
struct ClientShared {
    config: ClientConfig,
    cluster: ClusterIdCell,
    identity: PeerInfo,
    leases: PeerLeases,
    runtime: Handle,
    /// Cancelled when the client is closed.
    closed: CancellationToken,
    topology: Arc<Topology>,
    /// The client for calls to relays, which never uses a relay itself. `None` in that client.
    direct: Option<Client>,
}

/// An RPC client. Clones share their connections. The connections stay open until
/// [`close`](Self::close) is called or the last clone and [`Peer`] are dropped; a call or a stream
/// alone does not keep them open.
#[derive(Clone, Debug)]
pub struct Client {
    pool: Arc<ConnPool>,
}

#[derive(Debug)]
struct ConnPool {
    shared: Arc<ClientShared>,
    links: RwLock<HashMap<Arc<str>, [Arc<PeerLink>; 3]>>,
}

impl Drop for ConnPool {
    fn drop(&mut self) {
        self.shared.closed.cancel();
    }
}

impl Client {
    /// Creates a client with no connections. Must be called within a tokio runtime, which will run
    /// the connection tasks. Calls can then be made from any thread.
    pub fn new(config: ClientConfig, cluster: ClusterIdCell, identity: PeerInfo) -> Self {
        Self::with_relays(ClientShared {
            topology: Arc::default(),
            direct: None,
            config,
            cluster,
            identity,
            leases: PeerLeases::default(),
            runtime: Handle::current(),
            closed: CancellationToken::new(),
        })
    }

    /// Returns this process's cluster ID.
    pub(crate) fn cluster(&self) -> &ClusterIdCell {
        &self.pool.shared.cluster
    }

    /// Returns this process's versions, which its handshakes carry.
    pub fn versions(&self) -> &VersionCell {
        &self.pool.shared.identity.versions
    }

    /// Returns the role that this client identifies itself with.
    pub fn role(&self) -> Role {
        self.pool.shared.identity.role
    }

    /// Returns true if the connections use TLS.
    pub fn uses_tls(&self) -> bool {
        self.pool.shared.config.tls.is_some()
    }

    /// Returns the lease durations that peer stores reported in their handshakes.
    pub fn leases(&self) -> PeerLeases {
        self.pool.shared.leases.clone()
    }

    /// Returns a client with the same settings and its own connections, which run on `runtime`.
    /// Closing this client also closes the new one.
    pub fn on_runtime(&self, runtime: Handle) -> Self {
        let shared = &self.pool.shared;
        Self::from_shared(ClientShared {
            runtime,
            closed: shared.closed.child_token(),
            ..ClientShared::clone(shared)
        })
    }

    /// Returns a client with the same settings and its own connections, which identifies itself as
    /// `node_id`. Used once the process has been assigned its ID. Closing this client also closes
    /// the new one.
    pub fn with_node_id(&self, node_id: u64) -> Self {
        let shared = &self.pool.shared;
        Self::with_relays(ClientShared {
            identity: PeerInfo {
                node_id,
                ..shared.identity.clone()
            },
            closed: shared.closed.child_token(),
            ..ClientShared::clone(shared)
        })
    }

    /// Returns the runtime that runs the connections.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.pool.shared.runtime
    }

    /// Creates a client together with its client for calls to relays.
    fn with_relays(shared: ClientShared) -> Self {
        let direct = Some(Self::from_shared(ClientShared {
            leases: PeerLeases::default(),
            closed: shared.closed.child_token(),
            topology: Arc::default(),
            direct: None,
            ..shared.clone()
        }));
        Self::from_shared(ClientShared { direct, ..shared })
    }

    fn from_shared(shared: ClientShared) -> Self {
        Self {
            pool: Arc::new(ConnPool {
                shared: Arc::new(shared),
                links: RwLock::default(),
            }),
        }
    }

    /// Sends a request and returns a future for its response. See [`Peer::call`].
    pub fn call(
        &self,
        addr: &str,
        lane: Lane,
        method: u16,
        body: Bytes,
        deadline: Instant,
    ) -> Call {
        self.peer(addr, lane).call(method, body, deadline)
    }

    /// Opens a stream. See [`Peer::stream`].
    pub fn stream(
        &self,
        addr: &str,
        lane: Lane,
        method: u16,
        body: Bytes,
        open_deadline: Instant,
    ) -> OpenStream {
        stream::open(&self.link(addr, lane), method, body, open_deadline)
    }

    /// Returns false if the process at `address` is connected, and its release is before `version`.
    pub fn peer_supports(&self, address: &str, version: ClusterVersion) -> bool {
        let info = self.peer(address, Lane::Fast).info();
        info.is_none_or(|peer| peer.versions.supported().newest >= version)
    }

    /// Returns a handle to the connection to `addr`, which avoids a pool lookup on every call. Does
    /// not connect yet.
    pub fn peer(&self, addr: &str, lane: Lane) -> Peer {
        Peer {
            link: self.link(addr, lane),
            _pool: self.pool.clone(),
        }
    }

    /// Returns true if the fast lane to `addr` has stopped carrying data, for example because large
    /// packets are lost. The control lane may still work. A leader must then stop its heartbeats,
    /// or its followers would not elect one that can replicate.
    pub fn is_stalled(&self, addr: &str) -> bool {
        self.link(addr, Lane::Fast).is_stalled()
    }

    /// Closes the connections to `addr` and removes them from the pool. In-flight calls fail with
    /// [`Error::ConnectionLost`]. An existing [`Peer`] reconnects on its next use.
    pub fn disconnect(&self, addr: &str) {
        let links = self.pool.links.write().remove(addr);
        for link in links.into_iter().flatten() {
            link.disconnect();
        }
    }

    /// Closes all connections permanently. In-flight calls fail with [`Error::ConnectionLost`] and
    /// later calls with [`Error::Closed`].
    pub fn close(&self) {
        self.pool.shared.closed.cancel();
    }

    fn link(&self, addr: &str, lane: Lane) -> Arc<PeerLink> {
        if let Some(links) = self.pool.links.read().get(addr) {
            return links[lane as usize].clone();
        }
        let mut links = self.pool.links.write();
        let addr: Arc<str> = addr.into();
        let lanes = links.entry(addr.clone()).or_insert_with(|| {
            Lane::ALL
                .map(|lane| Arc::new(PeerLink::new(addr.clone(), lane, self.pool.shared.clone())))
        });
        lanes[lane as usize].clone()
    }
}

/// A [`Client`]'s handle to one address and [`Lane`].
#[derive(Clone, Debug)]
pub struct Peer {
    link: Arc<PeerLink>,
    /// Keeps the connections open.
    _pool: Arc<ConnPool>,
}

impl Peer {
    /// Returns the peer's address.
    pub fn addr(&self) -> &str {
        &self.link.addr
    }

    /// Returns true if a connection attempt has failed, and there is no open connection.
    pub fn has_failed(&self) -> bool {
        self.link.has_failed()
    }

    /// Returns the identity from the peer's handshake, or `None` if there is no open connection.
    pub fn info(&self) -> Option<Arc<PeerInfo>> {
        self.link.peer_info()
    }

    /// Sends a request and returns a future for its response. The request is queued immediately,
    /// before the future is first polled, so requests are sent in call order. Dropping the future
    /// does not cancel the request.
    pub fn call(&self, method: u16, body: Bytes, deadline: Instant) -> Call {
        self.call_at(clock::now(), method, body, deadline)
    }

    /// Like [`call`](Self::call), for callers that have just read the clock. The timeout sent to
    /// the peer is the time from `now` to `deadline`.
    pub fn call_at(&self, now: Instant, method: u16, body: Bytes, deadline: Instant) -> Call {
        let (sender, response) = oneshot::channel();
        let call = NewCall {
            method,
            body,
            deadline,
            waiter: CallWaiter::Call(sender),
        };
        self.link.submit_at(now, call);
        let addr = self.link.addr.clone();
        Call { response, addr }
    }

    /// Like [`call`](Self::call), but passes the result to `callback`, which avoids waking a task.
    /// The callback runs on the connection's reader task and must not block. If the call fails
    /// immediately, the callback runs before this method returns.
    pub fn call_with<F>(&self, method: u16, body: Bytes, deadline: Instant, callback: F)
    where
        F: FnOnce(Result<Bytes, Error>) + Send + 'static,
    {
        self.link.submit(NewCall {
            method,
            body,
            deadline,
            waiter: CallWaiter::Callback(Box::new(callback)),
        });
    }

    /// Opens a stream. The peer must start it by `open_deadline`; after that there is no time
    /// limit. The request is queued immediately. Dropping the future or the stream cancels it on
    /// the peer.
    pub fn stream(&self, method: u16, body: Bytes, open_deadline: Instant) -> OpenStream {
        stream::open(&self.link, method, body, open_deadline)
    }
}

/// A future for the response to an in-flight call.
#[must_use = "the result of a call must be checked"]
#[derive(Debug)]
pub struct Call {
    response: oneshot::Receiver<RpcResult>,
    addr: Arc<str>,
}

impl Future for Call {
    type Output = Result<Bytes, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let response = ready!(Pin::new(&mut self.response).poll(context));
        // Every waiter is sent a result, unless a runtime that is shutting down drops it first.
        let lost = |_| {
            Err(Error::ConnectionLost {
                addr: self.addr.clone(),
                reason: CloseReason::Local,
            })
        };
        Poll::Ready(response.unwrap_or_else(lost))
    }
}
