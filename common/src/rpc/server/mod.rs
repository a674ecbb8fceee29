//! The RPC server: a listener, one reader task per connection, and a [`Service`] that handles
//! requests.

mod conn;
mod relay;
mod reply;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::relay::Relay;
pub use self::reply::{Closed, Reply, StreamReply, TrySendError};
use super::client::Client;
use super::conn::KeepAlive;
use super::handshake::{ClusterIdCell, PeerInfo};
use crate::env::clock;
use crate::env::clock::Instant;
use crate::env::tcp::TcpListener;
use crate::security::conn_limiter::ConnLimiter;
use crate::security::tls::Tls;
use crate::types::role::Role;

/// Default limit on open streams per connection. A router needs one for each worker.
pub const MAX_STREAMS: usize = 16_384;

/// Identifies a connection within a server. Never reused by that server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConnId(pub u64);

/// An incoming RPC request.
#[derive(Clone, Debug)]
pub struct Request {
    /// The connection that the request arrived on.
    pub conn: ConnId,
    /// The sender's identity.
    pub peer: Arc<PeerInfo>,
    /// The RPC method.
    pub method: u16,
    /// The time the request was read from the socket.
    pub arrived: Instant,
    /// The caller's deadline. For a stream, the time by which it must have started.
    pub deadline: Option<Instant>,
    /// The encoded arguments. This is a slice of the read buffer, so copy any data that is
    /// retained.
    pub body: Bytes,
}

/// A server's request handler. The methods run on the connection's reader task, in frame order, and
/// must not block. Hand slow work to another task together with the [`Reply`].
pub trait Service: Send + Sync + 'static {
    /// Handles a request. The response can be sent through `reply` now or later, from any thread.
    fn call(&self, request: Request, reply: Reply);

    /// Called after all requests from one socket read have been passed to [`call`](Self::call). Use
    /// it to process those requests as a batch.
    fn flush(&self, _conn: ConnId) {}

    /// Called when the handshake rejects a peer whose cluster ID differs only in the bootstrap ID.
    /// Its cluster was created separately, but can use the same certificates.
    fn rejected_other_bootstrap(&self, _peer: &PeerInfo) {}

    /// Called once when the connection closes. No more requests arrive on it, and responses to it
    /// are discarded.
    fn closed(&self, _conn: ConnId) {}
}

/// Timeouts and limits of an RPC server. [`ServerConfig::new`] sets the defaults.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// The identity that this process sends in handshakes.
    pub identity: PeerInfo,
    /// This process's cluster ID.
    pub cluster: ClusterIdCell,
    /// Accepts peers that have no cluster ID yet. The placement driver needs this for joining
    /// processes.
    pub accept_unknown_cluster: bool,
    /// Maximum number of connections from routers and admin tools. Stores and placement members
    /// have a separate limit of the same size, so the former cannot lock them out. Further
    /// connections are rejected.
    pub max_connections: usize,
    /// Maximum number of connections that have not completed the handshake. Must not be zero. At
    /// the limit, a new connection evicts another.
    pub max_pending_handshakes: usize,
    /// Time allowed for a new connection to complete the handshake.
    pub hello_timeout: Duration,
    /// Maximum number of in-flight requests per connection. Further requests are rejected as
    /// overloaded.
    pub max_requests: usize,
    /// Maximum total body size of a connection's in-flight requests, in bytes. A request of any
    /// size is accepted if no other is in flight.
    pub max_request_bytes: usize,
    /// Maximum number of open streams per connection. Further streams are rejected as overloaded.
    pub max_streams: usize,
    /// Send buffer size, in bytes, at which streams wait (backpressure).
    pub outbound_soft_limit: usize,
    /// Send buffer size, in bytes, at which the peer is disconnected for not reading.
    pub outbound_hard_limit: usize,
    /// Keepalive settings for detecting dead peers.
    pub keep_alive: KeepAlive,
    /// Time allowed for in-flight requests to finish during shutdown.
    pub shutdown_grace: Duration,
    /// Mutual TLS certificates, or `None` for plaintext.
    pub tls: Option<Tls>,
    /// Decides whether a role may call a method. Applied only to peers authenticated by a
    /// certificate: on a plaintext connection a peer can claim any role, so the check would be
    /// useless.
    pub is_method_allowed: fn(Role, u16) -> bool,
    /// This process's RPC client and its advertised address. If set, the server also accepts
    /// connections through every relay that the client knows (`docs/internals/relays.md`).
    pub listen_on_relays: Option<(Client, String)>,
}

impl ServerConfig {
    /// Creates a configuration with the default limits: 4,096 connections of each class and 1,024
    /// pending handshakes. Each connection may have 65,536 requests totaling 64 MiB and
    /// [`MAX_STREAMS`] streams in flight. A send buffer of 1 MiB pauses streams, and one of 64 MiB
    /// closes the connection.
    pub fn new(identity: PeerInfo, cluster: ClusterIdCell) -> Self {
        Self {
            identity,
            cluster,
            accept_unknown_cluster: false,
            max_connections: 4_096,
            max_pending_handshakes: 1_024,
            hello_timeout: Duration::from_secs(5),
            max_requests: 65_536,
            max_request_bytes: 64 << 20,
            max_streams: MAX_STREAMS,
            outbound_soft_limit: 1 << 20,
            outbound_hard_limit: 64 << 20,
            keep_alive: KeepAlive::default(),
            shutdown_grace: Duration::from_secs(5),
            tls: None,
            is_method_allowed: |_, _| true,
            listen_on_relays: None,
        }
    }
}

/// An RPC server bound to its port. Call [`Server::serve`] to run it.
pub struct Server {
    listener: TcpListener,
    context: Arc<ServerContext>,
}

/// State shared by all connections of a server.
struct ServerContext {
    config: ServerConfig,
    service: Arc<dyn Service>,
    /// Connection slots for stores and placement members.
    member_slots: Arc<Semaphore>,
    /// Connection slots for routers and admin tools.
    client_slots: Arc<Semaphore>,
    relay: Arc<Relay>,
}

impl ServerContext {
    /// Returns the connection slots for a peer's class. The classes are separate so that no number
    /// of routers can prevent stores from connecting to each other.
    fn slots(&self, role: Role) -> Arc<Semaphore> {
        match role {
            Role::Placement | Role::Store => self.member_slots.clone(),
            Role::Router | Role::Admin => self.client_slots.clone(),
        }
    }
}

impl Server {
    /// Binds the port. Peers can connect from now on, but are served only once
    /// [`serve`](Self::serve) runs.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub async fn bind(
        addr: &str,
        config: ServerConfig,
        service: Arc<dyn Service>,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind(addr).await?;
        let new_slots = || Arc::new(Semaphore::new(config.max_connections));
        let member_slots = new_slots();
        let client_slots = new_slots();
        let context = ServerContext {
            config,
            service,
            member_slots,
            client_slots,
            relay: Arc::default(),
        };
        Ok(Self {
            listener,
            context: Arc::new(context),
        })
    }

    /// Returns the listening address, including the assigned port if the server was bound to
    /// port 0.
    ///
    /// # Errors
    /// Fails if the operating system cannot report the address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Accepts connections until `shutdown` is cancelled, then shuts down gracefully: stops
    /// listening, sends `Goodbye` to peers, rejects new requests and gives in-flight requests
    /// [`ServerConfig::shutdown_grace`] to finish. Returns when every connection is closed.
    /// Dropping the future starts the same shutdown in the background.
    pub async fn serve(self, shutdown: CancellationToken) {
        let stopping = shutdown.child_token();
        let _stop_when_dropped = stopping.clone().drop_guard();

        let (sender, mut relayed) = mpsc::channel(1);
        if let Some((client, address)) = self.context.config.listen_on_relays.clone() {
            let listening = client.listen_on_relays(address, sender);
            tokio::spawn(stopping.clone().run_until_cancelled_owned(listening));
        }

        let connections = TaskTracker::new();
        let handshakes = ConnLimiter::new(self.context.config.max_pending_handshakes);
        let mut next_id = 0;
        loop {
            let accepted = tokio::select! {
                biased;
                () = stopping.cancelled() => break,
                Some(accepted) = relayed.recv() => Ok(accepted),
                accepted = self.listener.accept() => accepted,
            };
            match accepted {
                Ok((socket, addr)) => {
                    next_id += 1;
                    let id = ConnId(next_id);
                    let slot = handshakes.acquire(addr.ip());
                    let context = self.context.clone();
                    let stopping = stopping.clone();
                    connections.spawn(conn::run(context, id, socket, addr, slot, stopping));
                }
                Err(error) => back_off_after(&error).await,
            }
        }

        // Close the port first, so that new connections are refused while the others drain.
        drop(self.listener);
        connections.close();
        connections.wait().await;
    }
}

/// Logs an `accept` error and backs off, unless only the peer has ended its connection. File
/// descriptor exhaustion persists, and retrying immediately would spin.
pub(crate) async fn back_off_after(error: &io::Error) {
    if !matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset
    ) {
        tracing::warn!(%error, "failed to accept a connection");
        clock::sleep(Duration::from_millis(50)).await;
    }
}
