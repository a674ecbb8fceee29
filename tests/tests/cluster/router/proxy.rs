//! A proxy in front of an RPC port. It observes and changes the frames of the routers under test,
//! and passes all other connections through.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use holdfast_common::env::clock;
use holdfast_common::env::tcp::{OwnedReadHalf, OwnedWriteHalf, TcpListener, TcpStream};
use holdfast_common::proto::feed::{
    FeedNotice, FeedRequest, SubscriberId, SubscriptionId, SubscriptionUpdate,
};
use holdfast_common::proto::kv::{self, IdempotentWriteRequest, Mutation, WriteOutcome};
use holdfast_common::proto::placement::{self, MapEvent};
use holdfast_common::proto::txn::{TxnId, TxnStep};
use holdfast_common::proto::{self, method, timing};
use holdfast_common::rpc::frame::{Decoder, Frame, FrameHeader, FrameKind};
use holdfast_common::rpc::{ErrorCode, MAX_BODY_BYTES, PeerInfo};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The name with which a router under test identifies itself.
pub(super) const TESTED_ROUTER: &str = "tested";

/// A fault injected into one request.
#[derive(Clone, Debug)]
pub(super) enum Fault {
    /// The request is rejected with this error.
    Reject(kv::Error),
    /// The request is served, and the response is lost.
    LoseResponse,
    /// The request is lost before it is served.
    LoseRequest,
    /// The request is served, but the store never responds.
    Hang,
    /// The request is not served, and the store never responds.
    Ignore,
    /// The store cannot decode the request.
    BadRequest,
}

/// Returns a replacement for the response to a request, if it needs one.
pub(super) type Rewrite = Box<dyn Fn(&Frame, &Bytes) -> Option<Bytes> + Send>;

/// The records and the faults of all proxies of a cluster. Stores are numbered from 1.
#[derive(Default)]
pub(super) struct Traffic {
    /// Number of reads and writes, including those that were not served.
    pub requests: usize,
    /// All writes, in order, including those that were not served.
    pub writes: Vec<kv::WriteRequest>,
    /// The transaction of each lock request that a store granted, in order.
    pub lockers: Vec<TxnId>,
    /// All reads of changes.
    pub feed_reads: Vec<FeedRequest>,
    /// The open subscribers on each store, with their subscriptions.
    pub subscribers: BTreeMap<(usize, SubscriberId), BTreeSet<SubscriptionId>>,

    /// Number of requests to serve before faults are injected.
    pub serve_first: usize,
    /// Faults for the next requests, one each. They do not apply to reads of changes.
    pub faults: VecDeque<Fault>,
    /// If set, the responses to new requests are held until this is cancelled.
    pub gate: Option<CancellationToken>,
    /// Additional time that each response takes.
    pub delay: Duration,
    /// Stores that reject all reads, writes and polls.
    pub unavailable: BTreeSet<usize>,
    /// A store that never responds to reads of changes.
    pub stalled: Option<usize>,
    /// If true, subscriptions send no notices.
    pub is_silent: bool,
    pub rewrite: Option<Rewrite>,
    /// Stores that have left a request without a response.
    hung: BTreeSet<usize>,
}

impl Traffic {
    /// Injects `faults` after `served` more requests.
    pub(super) fn fail_after(&mut self, served: usize, faults: impl IntoIterator<Item = Fault>) {
        self.serve_first = served;
        self.faults.extend(faults);
    }

    /// Holds the responses to new requests until the returned token is cancelled.
    pub(super) fn close_gate(&mut self) -> CancellationToken {
        self.gate.insert(CancellationToken::new()).clone()
    }

    /// Returns true if a router has asked an anchor range for an outcome, to resolve a lock.
    pub(super) fn has_resolved_locks(&self) -> bool {
        let mut writes = self.writes.iter();
        writes.any(|write| matches!(write.mutation, Mutation::Step(TxnStep::Decide(_))))
    }

    /// Returns the number of requests that release locks.
    pub(super) fn finishes(&self) -> usize {
        let writes = self.writes.iter();
        writes
            .filter(|write| matches!(write.mutation, Mutation::Step(TxnStep::Finish(_))))
            .count()
    }

    /// Records a request to `store`, and returns its fault.
    fn on_request(&mut self, store: usize, request: &Frame) -> Option<Fault> {
        let method = request.header.method;
        match method {
            method::KV_SUBSCRIBE => {
                let subscriber = (store, decode(&request.body));
                self.subscribers.insert(subscriber, BTreeSet::new());
            }
            method::KV_SUBSCRIPTION_UPDATE => {
                let update: SubscriptionUpdate = decode(&request.body);
                if let Some(open) = self.subscribers.get_mut(&(store, update.subscriber)) {
                    open.extend(update.added.iter().map(|(id, _)| *id));
                    open.retain(|id| !update.removed.contains(id));
                }
            }
            method::KV_FEED => self.feed_reads.push(decode(&request.body)),
            method::KV_WRITE => self.writes.push(decode(&request.body)),
            method::KV_WRITE_IDEMPOTENT => {
                let IdempotentWriteRequest { write, .. } = decode(&request.body);
                self.writes.push(write);
            }
            _ => {}
        }
        self.requests += usize::from(is_read_or_write(method));

        // Faults apply only to reads, writes and polls. Reads of changes and polls do not use up
        // the queued faults.
        let fault = if !is_read_or_write(method) && method != method::KV_FEED_POLL {
            None
        } else if self.unavailable.contains(&store) {
            Some(Fault::LoseRequest)
        } else if matches!(method, method::KV_FEED | method::KV_FEED_POLL) {
            (self.stalled == Some(store)).then_some(Fault::Ignore)
        } else if self.serve_first > 0 {
            self.serve_first -= 1;
            None
        } else {
            self.faults.pop_front()
        };
        if matches!(fault, Some(Fault::Hang | Fault::Ignore)) {
            self.hung.insert(store);
        }
        fault
    }

    /// Records a store's response to `request`, and rewrites it if the test asks for that.
    fn on_response(&mut self, request: &Frame, response: &mut Bytes) {
        if request.header.method == method::KV_WRITE
            && let Mutation::Step(TxnStep::Lock(lock) | TxnStep::LockToDelete(lock)) =
                decode::<kv::WriteRequest>(&request.body).mutation
            && decode::<Result<WriteOutcome, kv::Error>>(response).is_ok()
        {
            self.lockers.push(lock.txn);
        }
        if let Some(replacement) = self.rewrite.as_ref().and_then(|it| it(request, response)) {
            *response = replacement;
        }
    }
}

fn is_read_or_write(method: u16) -> bool {
    let is_for_subscriber = matches!(
        method,
        method::KV_SUBSCRIBE | method::KV_SUBSCRIPTION_UPDATE | method::KV_FEED_POLL
    );

    // The high byte of a method identifies its service.
    method >> 8 == method::KV_GET >> 8 && !is_for_subscriber
}

/// Decodes a message, and ignores the timings that may follow it.
pub(super) fn decode<T: DeserializeOwned>(body: &[u8]) -> T {
    timing::decode(body).expect("valid message").0
}

/// A proxy for one store, or for the placement member.
#[derive(Clone)]
pub(super) struct Proxy {
    /// The store's number, or 0 for the placement member.
    pub store: usize,
    /// The address of the real server.
    pub upstream: String,
    /// The machine on which the routers run.
    pub routers: IpAddr,
    pub traffic: Arc<Mutex<Traffic>>,
}

impl Proxy {
    /// Accepts connections on `address` until an error.
    pub(super) async fn serve(self, address: String) -> io::Result<()> {
        let listener = TcpListener::bind(address).await?;
        loop {
            let (client, peer) = listener.accept().await?;
            tokio::spawn(self.clone().connect(client, peer.ip()));
        }
    }

    async fn connect(self, mut client: TcpStream, from: IpAddr) -> io::Result<()> {
        let mut server = TcpStream::connect(self.upstream.as_str()).await?;
        if from != self.routers {
            let size = 1 << 20;
            let copy =
                tokio::io::copy_bidirectional_with_sizes(&mut client, &mut server, size, size);
            return copy.await.map(drop);
        }

        let (from_client, to_client) = client.into_split();
        let (from_server, to_server) = server.into_split();
        let (mut from_client, mut from_server) =
            (Reader::new(from_client), Reader::new(from_server));
        let mut connection = Connection {
            proxy: self,
            is_tested: false,
            to_client: spawn_writer(to_client),
            to_server: spawn_writer(to_server),
            calls: BTreeMap::new(),
        };
        loop {
            tokio::select! {
                frame = from_client.next() => connection.on_client_frame(frame?),
                frame = from_server.next() => connection.on_server_frame(frame?),
            }
        }
    }
}

/// A connection from the routers' machine.
struct Connection {
    proxy: Proxy,
    is_tested: bool,
    to_client: Writer,
    to_server: Writer,
    /// The requests and streams that the server has not finished, by request ID.
    calls: BTreeMap<u64, Call>,
}

struct Call {
    request: Frame,
    fault: Option<Fault>,
    gate: Option<CancellationToken>,
}

impl Connection {
    fn on_client_frame(&mut self, frame: Frame) {
        let FrameHeader {
            kind,
            request_id,
            cluster_id,
            ..
        } = frame.header;
        match kind {
            FrameKind::Hello => {
                let peer = PeerInfo::decode(&frame.body, cluster_id, None);
                self.is_tested = peer.expect("valid hello").name == TESTED_ROUTER;
            }
            FrameKind::Request if self.is_tested => return self.on_request(frame),
            FrameKind::Cancel => self.end_stream(request_id),
            _ => {}
        }
        self.to_server.send(frame);
    }

    fn on_request(&mut self, request: Frame) {
        let FrameHeader {
            method,
            request_id,
            cluster_id,
            ..
        } = request.header;
        let respond = |kind, body| {
            let header = FrameHeader::new(kind, request_id, cluster_id);
            self.to_client.send(Frame { header, body });
        };
        let mut traffic = self.proxy.traffic.lock();

        // A router keeps waiting for a slow response while the store confirms its leadership. So a
        // store that is meant to hang must fail that check too.
        if method == method::STORE_READ_INDEX && traffic.hung.contains(&self.proxy.store) {
            return respond(FrameKind::Response, proto::encode(&None::<u64>));
        }

        let fault = traffic.on_request(self.proxy.store, &request);
        match &fault {
            Some(Fault::Reject(error)) => {
                return respond(FrameKind::Response, proto::encode(&Err::<(), _>(error)));
            }
            Some(Fault::LoseRequest) => return respond(FrameKind::Error, lost()),
            Some(Fault::BadRequest) => {
                return respond(
                    FrameKind::Error,
                    ErrorCode::BadRequest.encode("injected fault"),
                );
            }
            Some(Fault::Ignore) => return,
            Some(Fault::LoseResponse | Fault::Hang) | None => self.to_server.send(request.clone()),
        }
        let gate = traffic.gate.clone();
        self.calls.insert(
            request_id,
            Call {
                request,
                fault,
                gate,
            },
        );
    }

    fn on_server_frame(&mut self, mut frame: Frame) {
        let id = frame.header.request_id;
        let call = self.calls.get(&id);
        match (frame.header.kind, call.map(|it| it.request.header.method)) {
            (FrameKind::Response, Some(_)) => return self.on_response(frame),
            (FrameKind::StreamItem, Some(method::KV_SUBSCRIBE)) => {
                let is_notice = matches!(decode(&frame.body), FeedNotice::Changed(_));
                if is_notice && self.proxy.traffic.lock().is_silent {
                    return;
                }
            }
            // A router under test gets only the first range map. It must then learn of splits,
            // merges and elections from the stores, as when the placement driver is slow.
            (FrameKind::StreamItem, Some(method::PLACEMENT_WATCH_MAP)) => {
                let mut event: Result<MapEvent, placement::Error> = decode(&frame.body);
                if let Some(event) = event.as_mut().ok().filter(|it| !it.full) {
                    event.ranges.clear();
                    event.removed_ranges.clear();
                }
                frame.body = proto::encode(&event);
            }
            (FrameKind::StreamEnd | FrameKind::Error, _) => self.end_stream(id),
            _ => {}
        }
        self.to_client.send(frame);
    }

    fn on_response(&mut self, mut response: Frame) {
        let call = self.calls.remove(&response.header.request_id);
        let Call {
            request,
            fault,
            gate,
        } = call.expect("the call is open");
        let mut traffic = self.proxy.traffic.lock();
        traffic.on_response(&request, &mut response.body);
        match fault {
            Some(Fault::Hang) => return,
            Some(Fault::LoseResponse) => {
                (response.header.kind, response.body) = (FrameKind::Error, lost());
            }
            _ if !is_read_or_write(request.header.method) => return self.to_client.send(response),
            _ => {}
        }
        let delay = clock::sleep(traffic.delay);
        let held = async move {
            delay.await;
            if let Some(gate) = gate {
                gate.cancelled().await;
            }
        };
        self.to_client.send_after(held, response);
    }

    fn end_stream(&mut self, request_id: u64) {
        if let Some(Call { request, .. }) = self.calls.remove(&request_id)
            && request.header.method == method::KV_SUBSCRIBE
        {
            let subscriber = (self.proxy.store, decode(&request.body));
            self.proxy.traffic.lock().subscribers.remove(&subscriber);
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        for id in Vec::from_iter(self.calls.keys().copied()) {
            self.end_stream(id);
        }
    }
}

/// Returns the body of an error that leaves the outcome of a request unknown.
fn lost() -> Bytes {
    ErrorCode::Abandoned.encode("injected fault")
}

/// The incoming frames of a socket.
struct Reader(OwnedReadHalf, BytesMut);

impl Reader {
    fn new(socket: OwnedReadHalf) -> Self {
        Self(socket, BytesMut::new())
    }

    async fn next(&mut self) -> io::Result<Frame> {
        loop {
            let decoded = Decoder::new(MAX_BODY_BYTES).decode(&mut self.1);
            if let Some(frame) = decoded.map_err(io::Error::other)? {
                return Ok(frame);
            }
            self.1.reserve(4_096);
            if self.0.read_buf(&mut self.1).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

/// The outgoing frames of a socket.
#[derive(Clone)]
struct Writer(mpsc::UnboundedSender<Frame>);

fn spawn_writer(mut socket: OwnedWriteHalf) -> Writer {
    let (sender, mut frames) = mpsc::unbounded_channel::<Frame>();
    tokio::spawn(async move {
        while let Some(frame) = frames.recv().await {
            let mut bytes = BytesMut::new();
            frame.encode_into(&mut bytes);
            socket.write_all(&bytes).await?;
        }
        io::Result::Ok(())
    });
    Writer(sender)
}

impl Writer {
    /// Queues a frame, unless the socket is closed.
    fn send(&self, frame: Frame) {
        let _ = self.0.send(frame);
    }

    /// Sends a frame once `event` completes. Later frames do not wait for it.
    fn send_after(&self, event: impl Future<Output = ()> + Send + 'static, frame: Frame) {
        let writer = self.clone();
        tokio::spawn(async move {
            event.await;
            writer.send(frame);
        });
    }
}
