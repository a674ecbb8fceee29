//! Transport tests over real sockets. Raw sockets stand in for a misbehaving peer.

mod calls;
mod faults;
mod relays;
mod shutdown;
mod streams;
mod tls;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::frame::{Decoder, Frame, FrameHeader, FrameKind};
use super::*;
use crate::env::clock;
use crate::env::clock::Instant;
use crate::types::ids::ClusterId;
use crate::types::role::Role;

const CLUSTER: ClusterId = ClusterId(7);
const OTHER_CLUSTER: ClusterId = ClusterId(8);

/// Responds with the request body.
pub(super) const ECHO: u16 = 1;
/// Passes the reply handle to the test.
const HOLD: u16 = 2;
/// Drops the reply handle.
const DROP: u16 = 3;
/// Fails with [`ErrorCode::BadRequest`].
const FAIL: u16 = 4;
/// Opens a stream and passes it to the test.
const STREAM: u16 = 5;

/// Returns a deadline that only a hung test would reach.
fn far_deadline() -> Instant {
    clock::now() + Duration::from_secs(20)
}

fn identity(role: Role) -> PeerInfo {
    PeerInfo::new(role, 1, format!("{role:?}-1"))
}

/// An event recorded by [`TestService`].
#[derive(Clone, Debug, PartialEq, Eq)]
enum ServiceEvent {
    Call(ConnId, Bytes),
    Flush(ConnId),
    Closed(ConnId),
}

/// A service whose behavior is selected by the method number.
struct TestService {
    events: Mutex<Vec<ServiceEvent>>,
    requests: Mutex<Vec<Request>>,
    held: mpsc::UnboundedSender<Reply>,
    streams: mpsc::UnboundedSender<StreamReply>,
    closed: mpsc::UnboundedSender<ConnId>,
}

impl Service for TestService {
    fn call(&self, request: Request, reply: Reply) {
        self.events
            .lock()
            .push(ServiceEvent::Call(request.conn, request.body.clone()));
        self.requests.lock().push(request.clone());
        match request.method {
            ECHO => reply.send(request.body),
            HOLD => drop(self.held.send(reply)),
            DROP => drop(reply),
            FAIL => reply.fail(ErrorCode::BadRequest, "requested failure"),
            STREAM => drop(self.streams.send(reply.into_stream())),
            _ => reply.fail(ErrorCode::UnknownMethod, "no such method"),
        }
    }

    fn flush(&self, conn: ConnId) {
        self.events.lock().push(ServiceEvent::Flush(conn));
    }

    fn closed(&self, conn: ConnId) {
        self.events.lock().push(ServiceEvent::Closed(conn));
        let _ = self.closed.send(conn);
    }
}

/// A running server and the channels through which a test observes its service.
pub(super) struct TestServer {
    pub(super) addr: String,
    service: Arc<TestService>,
    held: mpsc::UnboundedReceiver<Reply>,
    streams: mpsc::UnboundedReceiver<StreamReply>,
    closed: mpsc::UnboundedReceiver<ConnId>,
    shutdown: CancellationToken,
    task: JoinHandle<()>,
}

impl TestServer {
    async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    pub(super) async fn start_with(configure: impl FnOnce(&mut ServerConfig)) -> Self {
        Self::start_at("127.0.0.1:0", configure).await
    }

    async fn start_at(addr: &str, configure: impl FnOnce(&mut ServerConfig)) -> Self {
        let (held_sender, held) = mpsc::unbounded_channel();
        let (streams_sender, streams) = mpsc::unbounded_channel();
        let (closed_sender, closed) = mpsc::unbounded_channel();
        let service = Arc::new(TestService {
            events: Mutex::default(),
            requests: Mutex::default(),
            held: held_sender,
            streams: streams_sender,
            closed: closed_sender,
        });
        let mut config = ServerConfig::new(identity(Role::Store), ClusterIdCell::known(CLUSTER));
        configure(&mut config);
        let server = Server::bind(addr, config, service.clone())
            .await
            .expect("bind a port");
        let addr = server.local_addr().expect("get the address").to_string();
        let shutdown = CancellationToken::new();
        let task = tokio::spawn(server.serve(shutdown.clone()));
        Self {
            addr,
            service,
            held,
            streams,
            closed,
            shutdown,
            task,
        }
    }

    async fn stop(self) -> String {
        self.shutdown.cancel();
        self.task.await.expect("server shuts down cleanly");
        self.addr
    }

    async fn next_held(&mut self) -> Reply {
        self.held.recv().await.expect("receive a held reply")
    }

    async fn next_stream(&mut self) -> StreamReply {
        self.streams.recv().await.expect("receive a stream")
    }

    pub(super) async fn next_closed(&mut self) -> ConnId {
        self.closed
            .recv()
            .await
            .expect("receive a close notification")
    }

    /// Returns the request bodies in the order in which the service received them.
    fn calls(&self) -> Vec<Bytes> {
        let events = self.service.events.lock();
        events
            .iter()
            .filter_map(|events| {
                if let ServiceEvent::Call(_, body) = events {
                    Some(body.clone())
                } else {
                    None
                }
            })
            .collect()
    }
}

pub(super) fn client() -> Client {
    client_in_cluster(CLUSTER)
}

fn client_in_cluster(cluster: ClusterId) -> Client {
    Client::new(
        ClientConfig::default(),
        ClusterIdCell::known(cluster),
        identity(Role::Router),
    )
}

fn number(n: u32) -> Bytes {
    Bytes::copy_from_slice(&n.to_be_bytes())
}

/// A peer that sends and receives raw bytes and frames.
struct RawPeer {
    socket: TcpStream,
    buffer: BytesMut,
}

impl RawPeer {
    async fn connect(addr: &str) -> Self {
        let socket = TcpStream::connect(addr)
            .await
            .expect("connect to the server");
        Self {
            socket,
            buffer: BytesMut::new(),
        }
    }

    /// Connects and completes the handshake as a router.
    async fn handshake(addr: &str) -> Self {
        let mut raw = Self::connect(addr).await;
        raw.send(FrameKind::Hello, 0, 0, identity(Role::Router).encode())
            .await;
        assert_eq!(
            raw.receive().await.expect("receive a response").header.kind,
            FrameKind::Welcome
        );
        raw
    }

    async fn send(&mut self, kind: FrameKind, request_id: u64, method: u16, body: Bytes) {
        let header = FrameHeader {
            method,
            ..FrameHeader::new(kind, request_id, CLUSTER)
        };
        let mut bytes = BytesMut::new();
        Frame { header, body }.encode_into(&mut bytes);
        self.send_bytes(&bytes).await;
    }

    async fn send_bytes(&mut self, bytes: &[u8]) {
        self.socket
            .write_all(bytes)
            .await
            .expect("write to the socket");
    }

    /// Returns the next frame, or `None` if the peer closed the connection.
    async fn receive(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = Decoder::new(MAX_BODY_BYTES)
                .decode(&mut self.buffer)
                .expect("decode a frame")
            {
                return Some(frame);
            }
            if !matches!(self.socket.read_buf(&mut self.buffer).await, Ok(1..)) {
                return None;
            }
        }
    }
}

/// Binds a plain TCP listener that the test drives by hand.
async fn raw_listener() -> (tokio::net::TcpListener, SocketAddr) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("bind a port");
    let addr = listener.local_addr().expect("get the address");
    (listener, addr)
}

/// Accepts a client and completes the handshake as a store.
async fn accept_and_handshake(listener: &tokio::net::TcpListener) -> RawPeer {
    let (socket, _) = listener.accept().await.expect("accept a client");
    let mut raw = RawPeer {
        socket,
        buffer: BytesMut::new(),
    };
    assert_eq!(
        raw.receive().await.expect("receive the hello").header.kind,
        FrameKind::Hello
    );
    raw.send(FrameKind::Welcome, 0, 0, identity(Role::Store).encode())
        .await;
    raw
}
