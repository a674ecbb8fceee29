//! What both ends of a connection share: reading frames, answering pings, noticing that the peer is gone.
//!
//! A connection is two tasks. One reads: it hands every frame to an [`Endpoint`] (the client's or the server's side)
//! in order, and tells it when a socket read is used up. The other writes what anyone appended to [`Outbound`]. Either
//! closing the [`Outbound`] or the end of the reading task ends both.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::io::AsyncRead;
use tokio_util::io::poll_read_buf;

use super::error::CloseReason;
use super::frame::{Decoder, Frame, FrameHeader, FrameKind, MAX_BODY_BYTES};
use super::handshake::{ClusterIdCell, MAX_HELLO_BYTES};
use super::outbound::{Outbound, PushError};
use crate::env::clock;
use crate::env::clock::Instant;

/// Size of a read buffer: a socket read takes up to this much, more while a large body arrives.
const READ_BUFFER_BYTES: usize = 64 * 1024;

/// A read is not begun with less room than this.
const MIN_READ_BYTES: usize = 8 * 1024;

/// A buffer that a body has grown beyond this is not kept for what follows.
const KEPT_BUFFER_BYTES: usize = 2 * 1024 * 1024;

/// When to ask a silent peer for a sign of life, and when to give it up.
#[derive(Clone, Copy, Debug)]
pub struct KeepAlive {
    /// Silence after which a ping is sent, and the beat at which silence is measured.
    pub interval: Duration,
    /// Beats without a sign of life after which the connection is closed.
    pub misses: u32,
}

impl Default for KeepAlive {
    /// A peer that stops answering is given up after four to five seconds.
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(1),
            misses: 4,
        }
    }
}

/// One side's handling of the frames of a connection, on the task that reads them.
pub(super) trait Endpoint {
    /// Takes one frame, of those that were read together at `arrived`. An error closes the connection.
    fn frame(&self, frame: Frame, arrived: Instant) -> Result<(), CloseReason>;

    /// All frames of one socket read were taken.
    fn read_done(&self) {}
}

/// What may end a connection beside what is read from it. Each is polled when it has been woken itself. In a `select!` all would
/// be with every read, and to ask timers and tokens whether it is time takes a dozen locked operations.
pub(super) type Ends<'a> = FuturesUnordered<BoxFuture<'a, CloseReason>>;

/// The state of one connection that both sides have.
#[derive(Debug)]
pub(super) struct Wire {
    /// The sending half.
    pub(super) outbound: Outbound,
    cluster: ClusterIdCell,
    /// A peer for which this many bytes wait is disconnected.
    hard_bound: usize,
    /// Socket reads so far: a sign of life.
    reads: AtomicU64,
}

impl Wire {
    pub(super) fn new(cluster: ClusterIdCell, soft_bound: usize, hard_bound: usize) -> Self {
        Self {
            outbound: Outbound::new(soft_bound),
            cluster,
            hard_bound,
            reads: AtomicU64::new(0),
        }
    }

    /// A header of this process's cluster.
    pub(super) fn header(&self, kind: FrameKind, request_id: u64) -> FrameHeader {
        FrameHeader::new(kind, request_id, self.cluster.get())
    }

    /// Appends a frame that must not be withheld: if the peer leaves too much unread, it is disconnected instead.
    pub(super) fn push(&self, kind: FrameKind, request_id: u64, body: Bytes) {
        let pushed = self
            .outbound
            .push(&self.header(kind, request_id), &body, self.hard_bound);
        if pushed == Err(PushError::Full) {
            self.outbound.close(CloseReason::NotReading {
                buffered: self.outbound.buffered(),
            });
        }
    }

    /// Takes the frames that mean the same on both sides.
    pub(super) fn common_frame(&self, frame: &Frame) -> Result<(), CloseReason> {
        match frame.header.kind {
            FrameKind::Ping => self.push(FrameKind::Pong, 0, Bytes::new()),
            FrameKind::Pong => {}
            _ => return Err(CloseReason::Unexpected("a frame that this side never receives")),
        }
        Ok(())
    }

    /// Hands frames to `endpoint` until the peer leaves or breaks the protocol, or one of `ends` comes.
    pub(super) async fn carry<R: AsyncRead + Unpin>(
        &self,
        reader: &mut FrameReader<R>,
        endpoint: &impl Endpoint,
        mut ends: Ends<'_>,
    ) -> CloseReason {
        tokio::select! {
            biased;
            reason = self.read_frames(reader, endpoint) => reason,
            Some(reason) = ends.next() => reason,
        }
    }

    async fn read_frames<R: AsyncRead + Unpin>(
        &self,
        reader: &mut FrameReader<R>,
        endpoint: &impl Endpoint,
    ) -> CloseReason {
        loop {
            if let Err(reason) = self.take_buffered(reader, endpoint) {
                return reason;
            }
            if let Err(reason) = reader.fill().await {
                return reason;
            }
            self.reads.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn take_buffered<R: AsyncRead + Unpin>(
        &self,
        reader: &mut FrameReader<R>,
        endpoint: &impl Endpoint,
    ) -> Result<(), CloseReason> {
        let mut arrived = None;
        while let Some(frame) = reader.decoder.decode(&mut reader.buffer)? {
            endpoint.frame(frame, *arrived.get_or_insert_with(clock::now))?;
        }
        if arrived.is_some() {
            endpoint.read_done();
        }
        Ok(())
    }

    /// Returns when somebody has closed the connection.
    pub(super) async fn closed(&self) -> CloseReason {
        self.outbound.closed().cancelled().await;
        self.outbound.close_reason().unwrap_or(CloseReason::Local)
    }

    /// Pings the peer when it is silent; returns when it gave no sign of life for too long.
    pub(super) async fn keep_alive(&self, config: KeepAlive) -> CloseReason {
        let mut beats = clock::every(config.interval);
        let mut pulse = Pulse::default();
        loop {
            beats.tick().await;
            let backlog = self.outbound.buffered() > 0;
            pulse.beat(
                self.reads.load(Ordering::Relaxed),
                self.outbound.writes(),
                backlog,
            );
            if pulse.missed >= config.misses {
                return CloseReason::Silent;
            }
            if pulse.missed > 0 {
                self.push(FrameKind::Ping, 0, Bytes::new());
            }
        }
    }
}

/// Counts the beats in which the peer gave no sign of life. Beats, not time: a process that was itself stopped for a
/// minute finds one beat missed, not sixty, and gives the peer the chance to answer.
#[derive(Debug, Default)]
struct Pulse {
    reads: u64,
    writes: u64,
    missed: u32,
}

impl Pulse {
    /// `reads` and `writes` are totals so far, `backlog` tells whether written bytes still wait for the socket. While
    /// a backlog shrinks, the ping itself may be waiting in it, and the peer can't be blamed for not answering.
    fn beat(&mut self, reads: u64, writes: u64, backlog: bool) {
        if reads != self.reads {
            self.missed = 0;
        } else if !(backlog && writes != self.writes) {
            self.missed += 1;
        }
        (self.reads, self.writes) = (reads, writes);
    }
}

/// Reads frames from a socket.
#[derive(Debug)]
pub(super) struct FrameReader<R> {
    socket: R,
    buffer: BytesMut,
    decoder: Decoder,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// A reader for a stranger: it takes no body longer than a hello's.
    pub(super) fn new(socket: R) -> Self {
        Self {
            socket,
            buffer: BytesMut::new(),
            decoder: Decoder::new(MAX_HELLO_BYTES),
        }
    }

    /// The next frame, for the handshake.
    pub(super) async fn next(&mut self) -> Result<Frame, CloseReason> {
        loop {
            if let Some(frame) = self.decoder.decode(&mut self.buffer)? {
                return Ok(frame);
            }
            self.fill().await?;
        }
    }

    /// Takes bodies of every size from now on.
    pub(super) fn trust(&mut self) {
        self.decoder = Decoder::new(MAX_BODY_BYTES);
    }

    async fn fill(&mut self) -> Result<(), CloseReason> {
        let Self { socket, buffer, .. } = self;
        let read = poll_fn(|context| {
            // Each time anew: much of what was read is let go of while this waits.
            make_room(buffer);
            poll_read_buf(Pin::new(&mut *socket), context, buffer)
        });
        match read.await {
            Ok(0) => Err(CloseReason::PeerLeft),
            Ok(_) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Makes room for a read. Where nothing that was read before is in use any more, that is at the buffer's front: small frames then
/// keep to a few lines of the cache, instead of passing through all that the buffer has.
fn make_room(buffer: &mut BytesMut) {
    if buffer.is_empty() {
        // One byte more than there is behind: only the front has so much. If it is not free, nothing changes.
        let _ = buffer.try_reclaim(buffer.capacity() + 1);
        if buffer.capacity() > KEPT_BUFFER_BYTES {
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

    /// A frame with this body, as it travels.
    fn frame(body: &[u8]) -> BytesMut {
        let header = FrameHeader::new(FrameKind::Response, 1, ClusterId(1));
        let body = Bytes::copy_from_slice(body);
        let mut bytes = BytesMut::new();
        Frame { header, body }.encode_into(&mut bytes);
        bytes
    }

    #[tokio::test]
    async fn a_body_that_is_let_go_of_makes_room_for_the_next() {
        let (mut theirs, ours) = tokio::io::duplex(1_024);
        let mut reader = FrameReader::new(ours);
        theirs.write_all(&frame(b"first")).await.expect("there is room");
        let first = reader.next().await.expect("a frame").body;
        let place = first.as_ptr();

        let mut next = std::pin::pin!(reader.next());
        assert!(futures::poll!(&mut next).is_pending());
        drop(first);
        theirs.write_all(&frame(b"second")).await.expect("there is room");
        let second = next.await.expect("a frame").body;
        assert_eq!((&second[..], second.as_ptr()), (&b"second"[..], place));
    }

    #[tokio::test]
    async fn a_body_that_is_kept_stays_what_it_was() {
        let (mut theirs, ours) = tokio::io::duplex(1_024);
        let mut reader = FrameReader::new(ours);
        let mut kept = Vec::new();
        for sent in [&b"first"[..], b"second", b"third"] {
            theirs.write_all(&frame(sent)).await.expect("there is room");
            kept.push(reader.next().await.expect("a frame").body);
        }
        assert_eq!(kept, [&b"first"[..], b"second", b"third"]);
    }

    #[tokio::test]
    async fn the_memory_of_a_large_body_is_not_kept() {
        let (mut theirs, ours) = tokio::io::duplex(64 * 1024);
        let mut reader = FrameReader::new(ours);
        reader.trust();
        let sent = frame(&vec![0; KEPT_BUFFER_BYTES + 1]);
        let (written, read) = tokio::join!(theirs.write_all(&sent), reader.next());
        written.expect("it is read");
        drop(read.expect("a frame"));

        theirs.write_all(&frame(b"small")).await.expect("there is room");
        reader.next().await.expect("a frame");
        assert!(reader.buffer.capacity() <= KEPT_BUFFER_BYTES);
    }

    /// Takes every frame.
    struct Sink;

    impl Endpoint for Sink {
        fn frame(&self, _frame: Frame, _arrived: Instant) -> Result<(), CloseReason> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn what_may_end_a_connection_is_not_asked_with_every_read() {
        let (mut theirs, ours) = tokio::io::duplex(1_024);
        let (wire, mut reader) = (Wire::new(ClusterIdCell::default(), 1, 1), FrameReader::new(ours));
        let asked = AtomicU64::new(0);
        let ends = Ends::new();
        ends.push(Box::pin(poll_fn(|_| {
            asked.fetch_add(1, Ordering::Relaxed);
            Poll::<CloseReason>::Pending
        })));
        let sending = async move {
            for _ in 0..10 {
                theirs.write_all(&frame(b"body")).await.expect("there is room");
                tokio::task::yield_now().await;
            }
        };
        let (reason, ()) = tokio::join!(wire.carry(&mut reader, &Sink, ends), sending);
        assert_eq!(reason, CloseReason::PeerLeft);
        assert_eq!(asked.into_inner(), 1);
    }

    #[test]
    fn silence_is_counted_and_forgiven_when_something_is_read() {
        let mut pulse = Pulse::default();
        for expected in 1..=3 {
            pulse.beat(0, 0, false);
            assert_eq!(pulse.missed, expected);
        }
        pulse.beat(1, 0, false);
        assert_eq!(pulse.missed, 0);
    }

    #[test]
    fn a_shrinking_backlog_is_no_silence_but_a_stuck_one_is() {
        let mut pulse = Pulse::default();
        pulse.beat(0, 1, true);
        assert_eq!(pulse.missed, 0);
        pulse.beat(0, 1, true);
        assert_eq!(pulse.missed, 1);
    }

    #[test]
    fn small_writes_into_a_dead_socket_are_no_sign_of_life() {
        let mut pulse = Pulse::default();
        pulse.beat(0, 1, false);
        pulse.beat(0, 2, false);
        assert_eq!(pulse.missed, 2);
    }
}
