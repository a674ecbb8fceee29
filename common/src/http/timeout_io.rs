//! Client socket with slow-client (slowloris) timeouts and lingering close.
//!
//! A client that is idle, sends its headers too slowly or does not read its response is
//! disconnected. A client whose request is rejected before it is fully sent can still read the
//! error.
//!
//! [`TimeoutSocket`] sees only bytes. It learns where requests begin and end from the counters in
//! [`ConnState`], which also holds the other state that the requests of a connection share.
//!
//! Each connection has one timer, re-armed only when it fires, so a request costs two clock reads
//! and no timer operations.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::env::clock;
use crate::env::clock::Instant;
use crate::http::listener::AcceptedConn;
use crate::security::conn_limiter::ConnSlot;
use crate::security::tls::socket::Socket;
use crate::security::tls::{CertIdentity, PeerTrust};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::time::Sleep;
use tokio_util::sync::CancellationToken;

use super::pace::{HeldResource, Pace};
use crate::security::conn_shares::ConnOwner;
use crate::security::rate_limit::LimitExceeded;
use crate::types::principal::PrincipalId;

/// Timeouts of a client connection.
#[derive(Clone, Copy, Debug)]
pub struct ConnTimeouts {
    /// Maximum time without a byte in either direction. Longer than the maximum request deadline.
    pub idle: Duration,
    /// Maximum time from the first byte of a request to the end of its headers. A violation is
    /// detected within twice this time.
    pub headers: Duration,
    /// Maximum time spent reading and discarding data from a rejected client.
    pub linger: Duration,
}

/// Start of the HTTP/2 connection preface. No HTTP/1 method starts with these bytes.
const PREFACE_START: &[u8; 4] = b"PRI ";

/// Size of an HTTP/2 PING frame or its acknowledgement.
const PING_BYTES: usize = 17;

/// Maximum bytes of a rejected request that are discarded before the connection is closed.
const LINGER_BYTES: usize = 64 << 20;

/// State shared between a connection's socket and its requests.
#[derive(Debug)]
pub struct ConnState {
    /// The client's address.
    pub addr: SocketAddr,
    /// True if the connection uses TLS.
    pub has_tls: bool,
    /// Identity from the client certificate, if one was presented.
    pub identity: Option<CertIdentity>,
    /// The status of that certificate.
    pub trust: PeerTrust,
    /// The entry in the limiter for unauthenticated connections.
    pub slot: Arc<ConnSlot>,
    /// The principal to which the connection is charged.
    pub owner: ConnOwner,
    /// Number of requests whose headers have arrived.
    started: AtomicU64,
    /// Number of completed requests. A short response counts when it is built, a long one when it
    /// has been written.
    completed: AtomicU64,
    /// Number of [`IdleExemption`]s.
    exemptions: AtomicU64,
    /// True if a response was sent before its request had been read completely.
    has_unread_body: AtomicBool,
    /// Cancelled to close the connection gracefully. Each connection has its own token, because
    /// waiting on a token takes its lock, which workers should not share.
    close_token: CancellationToken,
    /// Lets one request at a time wait for memory, so that connections take turns.
    pub memory_queue: Arc<tokio::sync::Mutex<()>>,
    /// The highest revision that the client may have seen, or 0 before its first etcd call.
    pub seen_revision: Arc<AtomicU64>,
    /// HTTP/1 only: the transfer rate of the response that is being written. See
    /// [`Self::enforce_pace`].
    pace: Mutex<Weak<Mutex<Pace>>>,
}

impl ConnState {
    /// Creates the state of a new connection, which closes gracefully once `close_token` is
    /// cancelled.
    pub fn new(conn: &AcceptedConn, owner: ConnOwner, close_token: CancellationToken) -> Self {
        Self {
            addr: conn.addr,
            has_tls: matches!(conn.socket, Socket::Right(_)),
            identity: conn.identity.clone(),
            trust: PeerTrust::of(&conn.socket),
            slot: conn.slot.clone(),
            owner,
            started: AtomicU64::new(0),
            completed: AtomicU64::new(0),
            exemptions: AtomicU64::new(0),
            has_unread_body: AtomicBool::new(false),
            close_token,
            memory_queue: Arc::default(),
            seen_revision: Arc::default(),
            pace: Mutex::default(),
        }
    }

    /// Charges the connection to a principal that was admitted on it, instead of to the limits for
    /// unauthenticated connections.
    ///
    /// # Errors
    /// The principal has too many connections.
    pub fn assign(&self, principal: PrincipalId) -> Result<(), LimitExceeded> {
        self.owner.assign(principal)?;
        self.slot.assign(principal);
        Ok(())
    }

    /// Records that the headers of a request have arrived.
    pub fn begin_request(self: &Arc<Self>) -> ResponseGuard {
        self.started.fetch_add(1, Ordering::Relaxed);
        ResponseGuard(self.clone())
    }

    /// Keeps the connection open without traffic, for a call whose protocol has no keepalive
    /// message. TCP keepalive still detects a lost client, and blocked writes still time out.
    pub fn exempt_from_idle_timeout(self: &Arc<Self>) -> IdleExemption {
        self.exemptions.fetch_add(1, Ordering::Relaxed);
        IdleExemption(self.clone())
    }

    /// A response can hold a resource that other requests need, such as memory, until the client
    /// has read it. Until the result is dropped, this closes the connection if the client reads too
    /// slowly while `held` delays another request. HTTP/1 has no other way to abort a response.
    pub fn enforce_pace(&self, held: HeldResource) -> Arc<Mutex<Pace>> {
        let pace = Arc::new(Mutex::new(Pace::new(Some(held))));
        *self.pace.lock() = Arc::downgrade(&pace);
        pace
    }

    /// Records that a response is sent although its request was not read completely.
    pub fn mark_unread_body(&self) {
        self.has_unread_body.store(true, Ordering::Relaxed);
    }

    /// Closes the connection once its in-flight requests have completed. In HTTP/1, the response's
    /// `Connection: close` header does this.
    pub fn request_close(&self) {
        self.close_token.cancel();
    }

    /// Resolves when the connection should close.
    pub async fn close_requested(&self) {
        self.close_token.cancelled().await;
    }
}

/// Held while a request is served and its response written. Dropping it marks the request as
/// completed or cancelled.
pub struct ResponseGuard(Arc<ConnState>);

impl Drop for ResponseGuard {
    fn drop(&mut self) {
        self.0.completed.fetch_add(1, Ordering::Relaxed);
    }
}

/// Suspends a connection's idle timeout until dropped.
pub struct IdleExemption(Arc<ConnState>);

impl Drop for IdleExemption {
    fn drop(&mut self) {
        self.0.exemptions.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A client socket that enforces [`ConnTimeouts`] and lingers on close.
pub struct TimeoutSocket {
    socket: Socket,
    conn_state: Arc<ConnState>,
    timeouts: ConnTimeouts,
    timer: Pin<Box<Sleep>>,
    last_progress: Instant,
    /// Time since which writes have been blocked because the client is not reading.
    write_blocked_since: Option<Instant>,
    /// For a request with incomplete headers: the arrival time of its first byte, and the number of
    /// requests started before it.
    partial_head: Option<(Instant, u64)>,
    /// Bytes consumed by protocol detection, which the next read returns again.
    replay: Bytes,
    /// HTTP/2 only: the number of requests started when the connection last made progress.
    http2: Option<u64>,
    lingering: Option<LingerState>,
}

struct LingerState {
    until: Pin<Box<Sleep>>,
    bytes_left: usize,
}

impl TimeoutSocket {
    /// Wraps a newly accepted socket.
    pub fn new(socket: Socket, conn_state: Arc<ConnState>, timeouts: ConnTimeouts) -> Self {
        let now = clock::now();
        Self {
            socket,
            conn_state,
            timeouts,
            timer: Box::pin(clock::sleep(timeouts.headers)),
            last_progress: now,
            write_blocked_since: None,
            // The header timeout for the first request starts now.
            partial_head: Some((now, 0)),
            replay: Bytes::new(),
            http2: None,
            lingering: None,
        }
    }

    /// Returns true if a new connection starts with the HTTP/2 preface (prior knowledge). Reads
    /// only as many bytes as needed to decide.
    ///
    /// # Errors
    /// The client sent nothing in time, or the socket failed.
    pub async fn detect_http2(&mut self) -> io::Result<bool> {
        let mut prefix = [0; PREFACE_START.len()];
        let mut len = 0;
        while len < prefix.len() && prefix[..len] == PREFACE_START[..len] {
            match self.read(&mut prefix[len..]).await? {
                0 => break,
                more => len += more,
            }
        }
        self.replay = Bytes::copy_from_slice(&prefix[..len]);
        let http2 = prefix[..len] == *PREFACE_START;
        self.http2 = http2.then_some(0);
        Ok(http2)
    }

    /// Updates the start of the idle and header timeouts after a read or a write of `bytes`.
    fn record_progress(&mut self, is_read: bool, bytes: usize) {
        let started = self.conn_state.started.load(Ordering::Relaxed);
        let between_requests = started == self.conn_state.completed.load(Ordering::Relaxed);
        if let Some(before) = self.http2 {
            // Frames outside any request do not count as progress, nor do pings while a response
            // waits to be read.
            if started != before || (!between_requests && bytes > PING_BYTES) {
                (self.http2, self.partial_head) = (Some(started), None);
                self.last_progress = clock::now();
            }
            return;
        }
        self.last_progress = clock::now();
        match self.partial_head {
            // More of the same headers have arrived. Their timeout keeps running.
            Some((_, before)) if before == started && is_read => {}
            // A pipelined request waits until the previous response is fully written, so writing
            // restarts its header timeout.
            Some((_, before)) if before == started => {
                self.partial_head = Some((self.last_progress, started))
            }
            // A read between requests is the start of the next headers.
            _ => {
                self.partial_head =
                    (is_read && between_requests).then_some((self.last_progress, started))
            }
        }
    }

    /// Returns true if only part of a request's headers has arrived.
    fn has_partial_head(&self) -> bool {
        self.partial_head
            .is_some_and(|(_, before)| before == self.conn_state.started.load(Ordering::Relaxed))
    }

    /// Called when the socket returns `Pending`. Fails with `TimedOut` once a timeout has expired.
    fn poll_timeouts<T>(&mut self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        while self.timer.as_mut().poll(context).is_ready() {
            let now = clock::now();
            let started = self.conn_state.started.load(Ordering::Relaxed);
            let head = self.partial_head.filter(|(_, before)| *before == started);
            if self.conn_state.exemptions.load(Ordering::Relaxed) > 0 {
                self.last_progress = now;
            }

            // A client that keeps sending requests but reads no responses counts as idle.
            let idle_since = self
                .write_blocked_since
                .map_or(self.last_progress, |since| since.min(self.last_progress));
            let idle_deadline = idle_since + self.timeouts.idle;
            let deadline = head.map_or(idle_deadline, |(since, _)| {
                idle_deadline.min(since + self.timeouts.headers)
            });

            if deadline <= now {
                if self.http2.is_none() || self.conn_state.close_token.is_cancelled() {
                    return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                }
                // Send GOAWAY first. gRPC clients keep idle connections, and a write that one sends
                // just now would otherwise have an unknown outcome.
                self.conn_state.request_close();
                let grace = self.timeouts.linger.min(self.timeouts.headers);
                self.timer.as_mut().reset(now + grace);
                continue;
            }

            // A new request does not re-arm the timer, so it must fire at least once per header
            // timeout.
            self.timer
                .as_mut()
                .reset(deadline.min(now + self.timeouts.headers));
        }
        Poll::Pending
    }

    /// Reads and discards input until the client closes or a linger limit is reached. Closing a
    /// socket with unread bytes sends a TCP reset, which could overtake the response.
    fn poll_linger(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let linger_timeout = self.timeouts.linger;
        let lingering = self.lingering.get_or_insert_with(|| LingerState {
            until: Box::pin(clock::sleep(linger_timeout)),
            bytes_left: LINGER_BYTES,
        });
        let mut scratch = [0; 16 * 1024];
        while lingering.bytes_left > 0 && lingering.until.as_mut().poll(context).is_pending() {
            let mut buffer = ReadBuf::new(&mut scratch);
            match ready!(Pin::new(&mut self.socket).poll_read(context, &mut buffer)) {
                Ok(()) if !buffer.filled().is_empty() => {
                    lingering.bytes_left =
                        lingering.bytes_left.saturating_sub(buffer.filled().len());
                }
                _ => break,
            }
        }
        Poll::Ready(())
    }
}

impl AsyncRead for TimeoutSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.replay.is_empty() {
            let len = self.replay.len().min(buffer.remaining());
            buffer.put_slice(&self.replay.split_to(len));
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        let Self {
            socket, conn_state, ..
        } = &mut *self;
        match conn_state.slot.poll_read(Pin::new(socket), context, buffer) {
            Poll::Ready(result) => {
                if buffer.filled().len() > before {
                    self.record_progress(true, buffer.filled().len() - before);
                }
                Poll::Ready(result)
            }
            Poll::Pending => self.poll_timeouts(context),
        }
    }
}

impl TimeoutSocket {
    fn after_write(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let pace = self.conn_state.pace.lock().upgrade();
        match written {
            Poll::Ready(result) => {
                if let (Some(pace), Ok(bytes)) = (pace, &result) {
                    pace.lock().record(*bytes);
                }
                self.write_blocked_since = None;
                self.record_progress(false, *result.as_ref().unwrap_or(&0));
                Poll::Ready(result)
            }
            Poll::Pending => {
                if pace.is_some_and(|pace| pace.lock().poll_too_slow(context).is_ready()) {
                    return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                }
                self.write_blocked_since.get_or_insert_with(clock::now);
                self.poll_timeouts(context)
            }
        }
    }
}

impl AsyncWrite for TimeoutSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.after_write(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write_vectored(context, slices);
        self.after_write(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.socket).poll_flush(context) {
            Poll::Ready(result) => Poll::Ready(result),
            Poll::Pending => self.poll_timeouts(context),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.socket).poll_shutdown(context))?;
        if self.conn_state.has_unread_body.load(Ordering::Relaxed) || self.has_partial_head() {
            ready!(self.poll_linger(context));
        }
        Poll::Ready(Ok(()))
    }
}
