//! Connection logic shared by client and server: reading frames, responding to pings and detecting
//! dead peers (keepalive).
//!
//! Each connection has two tasks. The reader passes every frame, in order, to a [`FrameHandler`]
//! (the client or the server side) and notifies it after the last frame of each socket read. The
//! writer sends the frames appended to [`SendBuffer`]. Both tasks end when the [`SendBuffer`] is
//! closed or the reader exits.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_util::io::poll_read_buf;

use super::error::CloseReason;
use super::frame::{Decoder, Frame, FrameHeader, FrameKind, MAX_BODY_BYTES};
use super::handshake::{ClusterIdCell, MAX_HELLO_BYTES};
use super::outbound::{PushError, SendBuffer};
use crate::env::clock;
use crate::env::clock::Instant;

/// Size of the read buffer, and so of a socket read. The buffer grows while a large body arrives.
const READ_BUFFER_BYTES: usize = 64 * 1024;

/// Minimum free buffer space for a socket read.
const MIN_READ_BYTES: usize = 8 * 1024;

/// A buffer that has grown beyond this size for a large body is freed instead of reused.
const MAX_RETAINED_BUFFER_BYTES: usize = 2 * 1024 * 1024;

/// Interval between calls of [`FrameHandler::on_slow_transfer`].
const SLOW_TRANSFER_INTERVAL: Duration = Duration::from_millis(50);

/// Keepalive settings: when to ping an idle peer and when to disconnect it.
#[derive(Clone, Copy, Debug)]
pub struct KeepAlive {
    /// Interval between liveness checks. A ping is sent if nothing was received during the last
    /// interval.
    pub interval: Duration,
    /// Number of consecutive intervals without activity after which the connection is closed.
    pub max_misses: u32,
}

impl Default for KeepAlive {
    /// Disconnects an unresponsive peer after four to five seconds.
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(1),
            max_misses: 4,
        }
    }
}

/// The client's or the server's handler for incoming frames. It runs on the connection's reader
/// task.
pub(super) trait FrameHandler {
    /// Handles one frame. `arrived` is the time of the socket read that completed it. An error
    /// closes the connection.
    fn handle_frame(&self, frame: Frame, arrived: Instant) -> Result<(), CloseReason>;

    /// Called after all frames from one socket read have been handled.
    fn on_read_complete(&self) {}

    /// Called periodically while data keeps arriving and every read ends inside a frame. Pings and
    /// pongs are then queued behind large frames, so the handler can use this as a sign of life
    /// instead.
    fn on_slow_transfer(&self) {}
}

/// Futures that can close a connection independently of its input. Each is polled only when it has
/// been woken. A `select!` would poll all of them on every read, and polling timers and
/// cancellation tokens costs about a dozen locked operations.
pub(super) type CloseSignals<'a> = FuturesUnordered<BoxFuture<'a, CloseReason>>;

/// Per-connection state common to client and server.
#[derive(Debug)]
pub(super) struct Wire {
    /// The send buffer.
    pub(super) outbound: SendBuffer,
    cluster: ClusterIdCell,
    /// The peer is disconnected when this many bytes are buffered for it.
    hard_limit: usize,
    /// Number of socket reads so far, used as evidence of liveness.
    reads: AtomicU64,
}

impl Wire {
    pub(super) fn new(cluster: ClusterIdCell, soft_limit: usize, hard_limit: usize) -> Self {
        Self {
            outbound: SendBuffer::new(soft_limit),
            cluster,
            hard_limit,
            reads: AtomicU64::new(0),
        }
    }

    /// Returns a frame header with this process's cluster ID.
    pub(super) fn header(&self, kind: FrameKind, request_id: u64) -> FrameHeader {
        FrameHeader::new(kind, request_id, self.cluster.get())
    }

    /// Appends a frame that must not be dropped. If the send buffer is at its hard limit,
    /// disconnects the peer instead.
    pub(super) fn push(&self, kind: FrameKind, request_id: u64, body: Bytes) {
        let pushed = self
            .outbound
            .push(&self.header(kind, request_id), &body, self.hard_limit);
        if pushed == Err(PushError::Full) {
            self.outbound.close(CloseReason::NotReading {
                buffered: self.outbound.buffered(),
            });
        }
    }

    /// Handles pings and pongs, which both sides treat alike. Any other frame is a protocol
    /// violation.
    pub(super) fn handle_common_frame(&self, frame: &Frame) -> Result<(), CloseReason> {
        match frame.header.kind {
            FrameKind::Ping => self.push(FrameKind::Pong, 0, frame.body.clone()),
            FrameKind::Pong => {}
            _ => {
                return Err(CloseReason::Unexpected(
                    "unexpected frame kind for this side of the connection",
                ));
            }
        }
        Ok(())
    }

    /// Passes frames to `handler` until the peer disconnects or violates the protocol, or one of
    /// `close_signals` completes.
    pub(super) async fn read_until_closed<R: AsyncRead + Unpin>(
        &self,
        reader: &mut FrameReader<R>,
        handler: &impl FrameHandler,
        mut close_signals: CloseSignals<'_>,
    ) -> CloseReason {
        tokio::select! {
            biased;
            reason = self.read_frames(reader, handler) => reason,
            Some(reason) = close_signals.next() => reason,
        }
    }

    async fn read_frames<R: AsyncRead + Unpin>(
        &self,
        reader: &mut FrameReader<R>,
        handler: &impl FrameHandler,
    ) -> CloseReason {
        let mut incomplete_since = None;
        loop {
            if let Err(reason) = self.dispatch_buffered(reader, handler) {
                return reason;
            }

            if reader.buffer.is_empty() {
                incomplete_since = None;
            } else {
                let since = incomplete_since.get_or_insert_with(clock::now);
                if since.elapsed() >= SLOW_TRANSFER_INTERVAL {
                    *since = clock::now();
                    handler.on_slow_transfer();
                }
            }

            if let Err(reason) = reader.fill().await {
                return reason;
            }
            self.reads.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn dispatch_buffered<R: AsyncRead + Unpin>(
        &self,
        reader: &mut FrameReader<R>,
        handler: &impl FrameHandler,
    ) -> Result<(), CloseReason> {
        let mut arrived = None;
        while let Some(frame) = reader.decoder.decode(&mut reader.buffer)? {
            handler.handle_frame(frame, *arrived.get_or_insert_with(clock::now))?;
        }
        if arrived.is_some() {
            handler.on_read_complete();
        }
        Ok(())
    }

    /// Waits until the connection is closed and returns the reason.
    pub(super) async fn closed(&self) -> CloseReason {
        self.outbound.closed().cancelled().await;
        self.outbound.close_reason().unwrap_or(CloseReason::Local)
    }

    /// Pings the peer while it is idle. Returns once it has been unresponsive for too long.
    pub(super) async fn keep_alive(&self, config: KeepAlive) -> CloseReason {
        let mut ticker = clock::every(config.interval);
        let mut state = KeepAliveState::default();
        loop {
            ticker.tick().await;
            let backlog = self.outbound.buffered() > 0;
            state.tick(
                self.reads.load(Ordering::Relaxed),
                self.outbound.writes(),
                backlog,
            );
            if state.missed >= config.max_misses {
                return CloseReason::KeepAliveTimeout;
            }
            if state.missed > 0 {
                self.push(FrameKind::Ping, 0, Bytes::new());
            }
        }
    }
}

/// Counts keepalive intervals without activity from the peer. It counts ticks instead of elapsed
/// time, so a process that was itself paused for a minute sees one miss, not sixty, and gives the
/// peer a chance to respond.
#[derive(Debug, Default)]
struct KeepAliveState {
    reads: u64,
    writes: u64,
    missed: u32,
}

impl KeepAliveState {
    /// Records one interval. `reads` and `writes` are running totals, and `backlog` is true if the
    /// send buffer is not empty. An interval in which the backlog is draining is not a miss,
    /// because the ping may still be queued in it.
    fn tick(&mut self, reads: u64, writes: u64, backlog: bool) {
        if reads != self.reads {
            self.missed = 0;
        } else if !(backlog && writes != self.writes) {
            self.missed += 1;
        }
        (self.reads, self.writes) = (reads, writes);
    }
}

/// Writes one frame to a connection that has no writer task yet.
pub(super) async fn write_frame(
    socket: &mut (impl AsyncWrite + Unpin),
    frame: Frame,
) -> Result<(), CloseReason> {
    let mut bytes = BytesMut::new();
    frame.encode_into(&mut bytes);
    socket.write_all(&bytes).await?;
    Ok(socket.flush().await?)
}

/// Reads frames from a socket.
#[derive(Debug)]
pub(super) struct FrameReader<R> {
    socket: R,
    buffer: BytesMut,
    decoder: Decoder,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Creates a reader for a peer that has not completed the handshake. Bodies are limited to the
    /// size of a hello.
    pub(super) fn new(socket: R) -> Self {
        Self {
            socket,
            buffer: BytesMut::new(),
            decoder: Decoder::new(MAX_HELLO_BYTES),
        }
    }

    /// Reads the next frame. Used during the handshake.
    pub(super) async fn next(&mut self) -> Result<Frame, CloseReason> {
        loop {
            if let Some(frame) = self.decoder.decode(&mut self.buffer)? {
                return Ok(frame);
            }
            self.fill().await?;
        }
    }

    /// Raises the body size limit to the maximum, after a successful handshake.
    pub(super) fn allow_large_bodies(&mut self) {
        self.decoder = Decoder::new(MAX_BODY_BYTES);
    }

    async fn fill(&mut self) -> Result<(), CloseReason> {
        let Self { socket, buffer, .. } = self;
        let read = poll_fn(|context| {
            // Repeat on every poll: many bodies from earlier reads are dropped while this future is
            // pending.
            reserve_for_read(buffer);
            poll_read_buf(Pin::new(&mut *socket), context, buffer)
        });
        match read.await {
            Ok(0) => Err(CloseReason::ClosedByPeer),
            Ok(_) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Reserves buffer space for a read. If no earlier body is still in use, the read starts at the
/// front of the buffer. Small frames then reuse a few CPU cache lines instead of cycling through
/// the whole buffer.
fn reserve_for_read(buffer: &mut BytesMut) {
    if buffer.is_empty() {
        // Requesting one byte more than the remaining capacity forces a move to the front. This is
        // a no-op if the front is still in use.
        let _ = buffer.try_reclaim(buffer.capacity() + 1);
        if buffer.capacity() > MAX_RETAINED_BUFFER_BYTES {
            *buffer = BytesMut::new();
        }
    }
    if buffer.capacity() - buffer.len() < MIN_READ_BYTES {
        buffer.reserve(READ_BUFFER_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use tokio::io::AsyncWriteExt;

    use super::*;
    use crate::types::ids::ClusterId;

    /// Returns an encoded frame with this body.
    fn frame(body: &[u8]) -> BytesMut {
        let header = FrameHeader::new(FrameKind::Response, 1, ClusterId(1));
        let body = Bytes::copy_from_slice(body);
        let mut bytes = BytesMut::new();
        Frame { header, body }.encode_into(&mut bytes);
        bytes
    }

    #[tokio::test]
    async fn buffer_is_reused_after_a_body_is_dropped() {
        let (mut remote, local) = tokio::io::duplex(1_024);
        let mut reader = FrameReader::new(local);
        remote
            .write_all(&frame(b"first"))
            .await
            .expect("write a frame");
        let first = reader.next().await.expect("read a frame").body;
        let first_ptr = first.as_ptr();

        let mut next = std::pin::pin!(reader.next());
        assert!(futures::poll!(&mut next).is_pending());
        drop(first);
        remote
            .write_all(&frame(b"second"))
            .await
            .expect("write a frame");
        let second = next.await.expect("read a frame").body;
        assert_eq!((&second[..], second.as_ptr()), (&b"second"[..], first_ptr));
    }

    #[tokio::test]
    async fn retained_body_is_not_overwritten() {
        let (mut remote, local) = tokio::io::duplex(1_024);
        let mut reader = FrameReader::new(local);
        let mut bodies = Vec::new();
        for sent in [&b"first"[..], b"second", b"third"] {
            remote.write_all(&frame(sent)).await.expect("write a frame");
            bodies.push(reader.next().await.expect("read a frame").body);
        }
        assert_eq!(bodies, [&b"first"[..], b"second", b"third"]);
    }

    #[tokio::test]
    async fn large_buffer_is_freed() {
        let (mut remote, local) = tokio::io::duplex(64 * 1024);
        let mut reader = FrameReader::new(local);
        reader.allow_large_bodies();
        let sent = frame(&vec![0; MAX_RETAINED_BUFFER_BYTES + 1]);
        let (written, read) = tokio::join!(remote.write_all(&sent), reader.next());
        written.expect("write the large frame");
        drop(read.expect("read a frame"));

        remote
            .write_all(&frame(b"small"))
            .await
            .expect("write a frame");
        reader.next().await.expect("read a frame");
        assert!(reader.buffer.capacity() <= MAX_RETAINED_BUFFER_BYTES);
    }

    /// Discards every frame.
    struct Sink;

    impl FrameHandler for Sink {
        fn handle_frame(&self, _frame: Frame, _arrived: Instant) -> Result<(), CloseReason> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn close_signals_are_not_polled_on_every_read() {
        let (mut remote, local) = tokio::io::duplex(1_024);
        let wire = Wire::new(ClusterIdCell::default(), 1, 1);
        let mut reader = FrameReader::new(local);
        let polls = AtomicU64::new(0);
        let close_signals = CloseSignals::new();
        close_signals.push(Box::pin(poll_fn(|_| {
            polls.fetch_add(1, Ordering::Relaxed);
            Poll::<CloseReason>::Pending
        })));
        let sending = async move {
            for _ in 0..10 {
                remote
                    .write_all(&frame(b"body"))
                    .await
                    .expect("write a frame");
                tokio::task::yield_now().await;
            }
        };
        let (reason, ()) = tokio::join!(
            wire.read_until_closed(&mut reader, &Sink, close_signals),
            sending
        );
        assert_eq!(reason, CloseReason::ClosedByPeer);
        assert_eq!(polls.into_inner(), 1);
    }

    #[test]
    fn read_resets_the_miss_count() {
        let mut state = KeepAliveState::default();
        for expected in 1..=3 {
            state.tick(0, 0, false);
            assert_eq!(state.missed, expected);
        }
        state.tick(1, 0, false);
        assert_eq!(state.missed, 0);
    }

    #[test]
    fn only_a_stuck_backlog_counts_as_a_miss() {
        let mut state = KeepAliveState::default();
        state.tick(0, 1, true);
        assert_eq!(state.missed, 0);
        state.tick(0, 1, true);
        assert_eq!(state.missed, 1);
    }

    #[test]
    fn writes_without_backlog_do_not_prove_liveness() {
        let mut state = KeepAliveState::default();
        state.tick(0, 1, false);
        state.tick(0, 2, false);
        assert_eq!(state.missed, 2);
    }
}
