//! The lifecycle of one server connection, from handshake to close.
//!
//! After the TLS handshake, if any, the client sends `Hello` with its identity, and the server
//! responds with `Welcome` or an error. The server then reads requests until the connection closes.
//! At shutdown it *drains*: it sends `Goodbye`, rejects new requests and finishes the others.
//!
//! The same port also accepts the sockets of two other processes for which this one is the *relay*.
//! Such a socket starts with a *ticket* that the relay has issued, and is passed to it without a
//! handshake.

use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::AsyncRead;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

use super::reply::{Reply, StreamCredit};
use super::{ConnId, Request, ServerContext};
use crate::env::clock;
use crate::env::clock::Instant;
use crate::env::tcp::TcpStream;
use crate::proto::method;
use crate::rpc::conn::{CloseSignals, FrameHandler, FrameReader, Wire, write_frame};
use crate::rpc::error::{CloseReason, ErrorCode};
use crate::rpc::frame::{Frame, FrameHeader, FrameKind};
use crate::rpc::handshake::{HelloError, PeerInfo, check_cluster_id};
use crate::rpc::preamble;
use crate::security::conn_limiter::ConnSlot;
use crate::security::tls::socket::{ListenerKind, SocketReader, SocketWriter};
use crate::security::tls::{CertIdentity, socket};

/// Serves one accepted socket until either side closes it. `slot` counts it among the pending
/// handshakes.
pub(super) async fn run(
    context: Arc<ServerContext>,
    id: ConnId,
    socket: TcpStream,
    addr: SocketAddr,
    slot: Arc<ConnSlot>,
    stopping: CancellationToken,
) {
    let handshake_result = tokio::select! {
        biased;
        () = stopping.cancelled() => return,
        handshake_result = clock::timeout(
            context.config.hello_timeout,
            establish(&context, socket, addr, slot.clone()),
        ) => handshake_result,
        () = slot.evicted().cancelled() => {
            return tracing::debug!(%addr, "connection closed: evicted by newer connections before \
                the handshake");
        }
    };

    // The handshake has succeeded or failed, so release its slot.
    drop(slot);
    let established = match handshake_result {
        Ok(Ok(Some(established))) => established,
        Ok(Ok(None)) => return,
        Ok(Err(HandshakeError::Closed(CloseReason::ClosedByPeer | CloseReason::Io(_)))) => {
            return tracing::debug!(%addr, "connection closed before the handshake");
        }
        Ok(Err(reason)) => return tracing::warn!(%addr, %reason, "connection rejected"),
        Err(_) => return tracing::debug!(%addr, "connection closed: handshake timed out"),
    };

    let conn = ServerConn::new(context, id, established.peer, established.authenticated);
    let session = ServerSession::start(conn, established.writer);
    session.serve(established.reader, stopping).await;
}

/// A connection that has completed the handshake.
struct EstablishedConn {
    reader: FrameReader<SocketReader>,
    writer: SocketWriter,
    peer: Arc<PeerInfo>,
    /// True if a certificate authenticated the peer's role.
    authenticated: bool,
    /// The connection slot, held until the connection closes.
    _permit: OwnedSemaphorePermit,
}

/// Performs the TLS and RPC handshakes, or returns `None` if the socket is for the relay. Boxed and
/// not inlined, because a handshake needs far more stack than request handling, which would
/// otherwise run below that large stack frame.
#[inline(never)]
fn establish(
    context: &ServerContext,
    mut socket: TcpStream,
    addr: SocketAddr,
    slot: Arc<ConnSlot>,
) -> BoxFuture<'_, Result<Option<EstablishedConn>, HandshakeError>> {
    Box::pin(async move {
        socket.set_nodelay(true).map_err(CloseReason::from)?;
        let preamble = preamble::read(&mut socket).await;
        if let Some(ticket) = preamble.map_err(CloseReason::from)? {
            context.relay.attach(&ticket, socket);
            return Ok(None);
        }

        // TLS handshakes are expensive, so wait for a turn.
        if context.config.tls.is_some() {
            slot.begin_handshake().await;
        }
        let (socket, identity) =
            socket::accept(socket, context.config.tls.as_ref(), ListenerKind::Rpc).await?;
        let (reader, mut writer) = socket::split(socket);
        let mut reader = FrameReader::new(reader);

        let hello = reader.next().await?;
        if hello.header.kind != FrameKind::Hello {
            return Err(CloseReason::Unexpected("expected a Hello as the first frame").into());
        }

        // Respond with a `Welcome`, or with the reason for rejecting the peer.
        let admitted = admit_peer(context, &hello, addr, identity.as_ref());
        let own = &context.config.identity;
        let (kind, body) = match &admitted {
            Ok(_) => (FrameKind::Welcome, own.encode()),
            Err((code, message)) => (FrameKind::Error, code.encode(message)),
        };
        let header = FrameHeader::new(kind, 0, context.config.cluster.get());
        write_frame(&mut writer, Frame { header, body }).await?;

        let (peer, _permit) =
            admitted.map_err(|(code, message)| HandshakeError::Rejected { code, message })?;

        // Check the versions only after sending the `Welcome`. The client makes the same check with
        // it, and so learns which release it needs.
        own.check_versions(&peer)?;
        reader.allow_large_bodies();
        Ok(Some(EstablishedConn {
            reader,
            writer,
            peer: Arc::new(peer),
            authenticated: identity.is_some(),
            _permit,
        }))
    })
}

/// The reason a handshake failed.
#[derive(Debug, thiserror::Error)]
enum HandshakeError {
    #[error(transparent)]
    Closed(#[from] CloseReason),
    #[error(transparent)]
    Tls(#[from] socket::Error),
    #[error(transparent)]
    Hello(#[from] HelloError),
    #[error("{message} ({code:?})")]
    Rejected { code: ErrorCode, message: String },
}

/// Checks a peer's `Hello` against this cluster and the peer's certificate, if it presented one.
/// Then acquires a connection slot for the peer's class.
fn admit_peer(
    context: &ServerContext,
    hello: &Frame,
    addr: SocketAddr,
    identity: Option<&CertIdentity>,
) -> Result<(PeerInfo, OwnedSemaphorePermit), (ErrorCode, String)> {
    let (ours, theirs) = (context.config.cluster.get(), hello.header.cluster_id);
    let peer = PeerInfo::decode(&hello.body, theirs, Some(addr))
        .map_err(|error| (ErrorCode::BadHello, error.to_string()))?;
    let PeerInfo { role, name, .. } = &peer;
    let claim = identity.map_or(Ok(()), |it| it.check_claim(*role, name, theirs));

    if let Err(code) = check_cluster_id(ours, theirs, context.config.accept_unknown_cluster) {
        // If only the bootstrap ID differs, the peer is from a cluster that was created separately
        // but can use the same certificates. Report that to the service.
        if ours.shares_trust_domain(theirs) && claim.is_ok() {
            context.service.rejected_other_bootstrap(&peer);
        }
        let message = format!(
            "{role:?} {name:?} belongs to cluster {theirs}, but this process belongs to cluster \
             {ours}"
        );
        return Err((code, message));
    }
    claim.map_err(|error| (ErrorCode::Forbidden, error.to_string()))?;

    let Ok(permit) = context.slots(*role).try_acquire_owned() else {
        let message = format!("connection limit reached for role {role:?}");
        return Err((ErrorCode::Overloaded, message));
    };
    Ok((peer, permit))
}

/// The server side of one connection.
pub(super) struct ServerConn {
    pub(super) wire: Wire,
    id: ConnId,
    peer: Arc<PeerInfo>,
    context: Arc<ServerContext>,
    /// Number of in-flight requests. `request_bytes` is the total size of their bodies.
    requests: AtomicUsize,
    request_bytes: AtomicUsize,
    streams: Mutex<HashMap<u64, Arc<StreamCredit>>>,
    /// Set when the server shuts down. New requests are then rejected.
    draining: AtomicBool,
    authenticated: bool,
}

impl ServerConn {
    fn new(
        context: Arc<ServerContext>,
        id: ConnId,
        peer: Arc<PeerInfo>,
        authenticated: bool,
    ) -> Self {
        let config = &context.config;
        Self {
            wire: Wire::new(
                config.cluster.clone(),
                config.outbound_soft_limit,
                config.outbound_hard_limit,
            ),
            id,
            peer,
            requests: AtomicUsize::new(0),
            request_bytes: AtomicUsize::new(0),
            streams: Mutex::default(),
            draining: AtomicBool::new(false),
            authenticated,
            context,
        }
    }

    /// Removes a completed request with a body of `bytes` from the in-flight counts.
    pub(super) fn request_done(&self, bytes: usize) {
        self.requests.fetch_sub(1, Ordering::Relaxed);
        self.request_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Registers a stream, so that the client's credit and cancel frames reach it.
    pub(super) fn open_stream(
        &self,
        request_id: u64,
        flow: &Arc<StreamCredit>,
    ) -> Result<(), (ErrorCode, &'static str)> {
        let mut streams = self.streams.lock();
        // Shutdown and close set these flags before they take this lock to end all streams, so
        // checking under the lock cannot leak a stream.
        if self.draining.load(Ordering::Acquire) || self.wire.outbound.closed().is_cancelled() {
            return Err((ErrorCode::Abandoned, "the server is shutting down"));
        }
        if streams.len() >= self.context.config.max_streams {
            return Err((ErrorCode::Overloaded, "too many streams on this connection"));
        }
        if let Some(replaced) = streams.insert(request_id, flow.clone()) {
            replaced.close();
        }
        Ok(())
    }

    /// Unregisters a stream that the server has ended.
    pub(super) fn remove_stream(&self, request_id: u64) {
        self.streams.lock().remove(&request_id);
    }

    /// Checks that a request may be passed to the service.
    fn admit_request(
        &self,
        header: &FrameHeader,
        body_len: usize,
    ) -> Result<(), (ErrorCode, String)> {
        let config = &self.context.config;
        let (ours, theirs) = (config.cluster.get(), header.cluster_id);
        if let Err(code) = check_cluster_id(ours, theirs, config.accept_unknown_cluster) {
            let message = format!(
                "request is from cluster {theirs}, but this process belongs to cluster {ours}"
            );
            return Err((code, message));
        }

        if self.draining.load(Ordering::Acquire) {
            return Err((
                ErrorCode::ShuttingDown,
                "the server is shutting down".to_owned(),
            ));
        }

        // Without a certificate a peer can claim any role, so checking it would protect nothing.
        if self.authenticated && !(config.is_method_allowed)(self.peer.role, header.method) {
            let role = self.peer.role;
            let name = &self.peer.name;
            let method = header.method;
            tracing::warn!(?role, name, method, addr = ?self.peer.addr, "request rejected: role \
                may not call this method");
            let message = format!("role {role:?} may not call method {method:#06x} on this server");
            return Err((ErrorCode::Forbidden, message));
        }

        // An idle connection accepts a request of any size. A request larger than the limit could
        // otherwise never be served.
        let requests = self.requests.load(Ordering::Relaxed);
        let bytes = self.request_bytes.load(Ordering::Relaxed);
        let fits = requests == 0 || bytes + body_len <= config.max_request_bytes;
        if requests >= config.max_requests || !fits {
            let message = format!(
                "too many in-flight requests on this connection: {requests} requests totaling \
                 {bytes} bytes"
            );
            return Err((ErrorCode::Overloaded, message));
        }
        Ok(())
    }

    fn on_request(self: &Arc<Self>, frame: Frame, arrived: Instant) {
        let Frame { header, body } = frame;
        if let Err((code, message)) = self.admit_request(&header, body.len()) {
            return self
                .wire
                .push(FrameKind::Error, header.request_id, code.encode(&message));
        }
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.request_bytes.fetch_add(body.len(), Ordering::Relaxed);
        let timeout = Duration::from_millis(u64::from(header.deadline_ms));
        let reply = Reply::new(self.clone(), header.request_id, body.len(), arrived);
        let request = Request {
            conn: self.id,
            peer: self.peer.clone(),
            method: header.method,
            arrived,
            deadline: (!timeout.is_zero()).then(|| arrived + timeout),
            body,
        };

        let context = &self.context;
        match request.method {
            method::RELAY_LISTEN => context.relay.clone().listen(&request, reply),
            method::RELAY_OPEN => {
                let slots = context.slots(self.peer.role);
                context.relay.clone().open(&request, reply, slots);
            }
            _ => context.service.call(request, reply),
        }
    }

    fn on_credit(&self, request_id: u64, mut body: &[u8]) -> Result<(), CloseReason> {
        let bytes = body
            .try_get_u32()
            .map_err(|_| CloseReason::Unexpected("credit frame has no amount"))?;
        if let Some(flow) = self.streams.lock().get(&request_id) {
            flow.grant(bytes);
        }
        Ok(())
    }

    /// Ends all streams and sends `Goodbye`. In-flight requests continue.
    fn start_drain(&self) {
        self.draining.store(true, Ordering::Release);
        let streams = std::mem::take(&mut *self.streams.lock());
        for (request_id, flow) in streams {
            if flow.close() {
                let body = ErrorCode::Abandoned.encode("the server is shutting down");
                self.wire.push(FrameKind::Error, request_id, body);
            }
        }
        self.wire.push(FrameKind::Goodbye, 0, Bytes::new());
    }
}

impl fmt::Debug for ServerConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerConn")
            .field("id", &self.id)
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}

/// A connection being served. On drop, it ends the connection's streams and notifies the service,
/// regardless of why the connection closed.
struct ServerSession(Arc<ServerConn>);

impl ServerSession {
    /// Spawns the writer task. This runs once and is kept out of line; see [`establish`].
    #[inline(never)]
    fn start(conn: ServerConn, writer: SocketWriter) -> Self {
        let conn = Arc::new(conn);
        let session = Self(conn.clone());
        tokio::spawn(async move { conn.wire.outbound.write_to(writer).await });
        session
    }

    /// Returns the futures that can close the connection locally.
    #[inline(never)]
    fn close_signals(&self, stopping: CancellationToken) -> CloseSignals<'_> {
        let conn = &self.0;
        let config = &conn.context.config;
        let close_signals = CloseSignals::new();
        close_signals.push(Box::pin(conn.wire.closed()));
        close_signals.push(Box::pin(conn.wire.keep_alive(config.keep_alive)));
        close_signals.push(Box::pin(async move {
            let versions = &config.identity.versions;
            CloseReason::Version(versions.excludes(&conn.peer.versions).await)
        }));
        close_signals.push(Box::pin(async move {
            stopping.cancelled().await;
            conn.start_drain();
            // The peer closes the connection once it has received all its responses.
            clock::sleep(config.shutdown_grace).await;
            CloseReason::Local
        }));
        close_signals
    }

    /// Reads frames until the peer disconnects, violates the protocol or stops responding, or the
    /// server has shut down.
    async fn serve<R: AsyncRead + Unpin>(
        &self,
        mut reader: FrameReader<R>,
        stopping: CancellationToken,
    ) {
        let conn = &self.0;
        let reason = conn
            .wire
            .read_until_closed(&mut reader, self, self.close_signals(stopping))
            .await;

        let role = conn.peer.role;
        let name = &conn.peer.name;
        let addr = conn.peer.addr;
        if reason.is_violation() {
            tracing::warn!(?role, name, ?addr, %reason, "connection closed");
        } else {
            tracing::debug!(?role, name, ?addr, %reason, "connection closed");
        }
        conn.wire.outbound.close(reason);
    }
}

impl FrameHandler for ServerSession {
    fn handle_frame(&self, frame: Frame, arrived: Instant) -> Result<(), CloseReason> {
        let request_id = frame.header.request_id;
        match frame.header.kind {
            FrameKind::Request => self.0.on_request(frame, arrived),
            FrameKind::Credit => self.0.on_credit(request_id, &frame.body)?,
            FrameKind::Cancel => {
                if let Some(flow) = self.0.streams.lock().remove(&request_id) {
                    flow.close();
                }
            }
            _ => self.0.wire.handle_common_frame(&frame)?,
        }
        Ok(())
    }

    fn on_read_complete(&self) {
        self.0.context.service.flush(self.0.id);
    }

    fn on_slow_transfer(&self) {
        // A large frame is still arriving, and the client's keepalive ping is queued behind it.
        // Send a pong without waiting for the ping, or the client would give up on this server.
        self.0.wire.push(FrameKind::Pong, 0, Bytes::new());
    }
}

impl Drop for ServerSession {
    fn drop(&mut self) {
        // Close first, so that any later attempt to open a stream fails.
        self.0.wire.outbound.close(CloseReason::Local);
        let streams = std::mem::take(&mut *self.0.streams.lock());
        for flow in streams.into_values() {
            flow.close();
        }
        self.0.context.service.closed(self.0.id);
    }
}
