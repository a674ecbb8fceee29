//! The sending half of a connection: a buffer that any thread appends frames to, and the task that writes it out.
//!
//! Appending takes no await and no task: it encodes under a mutex and wakes the writer only if that one sleeps. The
//! writer yields once before it writes, so that frames that become ready together leave in one write; socket writes
//! are the largest single cost of small calls. A body of [`LARGE_BODY_BYTES`] or more is queued as it is, not copied.
//!
//! Two batches take turns: one fills while the other is written, and each begins at its front again, in memory that was
//! touched a moment ago.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::error::CloseReason;
use super::frame::{FrameHeader, HEADER_LEN};
use crate::env::clock;

/// From this length on a body is written from where it lies.
const LARGE_BODY_BYTES: usize = 16 * 1024;

/// Most pieces handed to one vectored write.
const MAX_SLICES: usize = 32;

/// A buffer that a burst grew beyond this is not kept.
const KEPT_BUFFER_BYTES: usize = 256 * 1024;

/// How long a connection that is closed may take to tell the peer. With TLS that is written like anything else, and a peer that does not
/// read would keep the socket for ever.
const FAREWELL: Duration = Duration::from_secs(1);

/// Why a frame was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PushError {
    /// The buffer is at its bound.
    Full,
    /// The connection is closed.
    Closed,
}

/// Frames on their way to the socket.
#[derive(Debug)]
pub(super) struct Outbound {
    queue: Mutex<Queue>,
    /// Bytes appended and not yet written to the socket.
    buffered: AtomicUsize,
    /// Bytes from which on [`Outbound::has_room`] is false.
    soft_bound: usize,
    /// Wakes whoever waits for room.
    room: Notify,
    /// Socket writes so far.
    writes: AtomicU64,
    closed: CancellationToken,
}

#[derive(Debug, Default)]
struct Queue {
    /// What the writer takes next.
    batch: Batch,
    /// The writer, when it has found nothing and sleeps.
    writer: Option<Waker>,
    /// Set once, with `closed`, under the lock.
    close_reason: Option<CloseReason>,
}

/// Frames in the order in which they leave.
#[derive(Debug, Default)]
struct Batch {
    /// Complete pieces, each written from where it lies.
    pieces: VecDeque<Bytes>,
    /// What follows them, and grows.
    tail: BytesMut,
    /// Bytes of the tail that are written.
    written: usize,
}

impl Outbound {
    /// An empty buffer. From `soft_bound` bytes on, streams wait.
    pub(super) fn new(soft_bound: usize) -> Self {
        Self {
            queue: Mutex::default(),
            buffered: AtomicUsize::new(0),
            soft_bound,
            room: Notify::new(),
            writes: AtomicU64::new(0),
            closed: CancellationToken::new(),
        }
    }

    /// Appends a frame, unless `bound` bytes are waiting already.
    pub(super) fn push(&self, header: &FrameHeader, body: &Bytes, bound: usize) -> Result<(), PushError> {
        let writer = {
            let mut queue = self.queue.lock();
            if queue.close_reason.is_some() {
                return Err(PushError::Closed);
            }
            if self.buffered() >= bound {
                return Err(PushError::Full);
            }
            self.buffered
                .fetch_add(HEADER_LEN + body.len(), Ordering::Relaxed);
            queue.batch.append(header, body);
            queue.writer.take()
        };
        if let Some(writer) = writer {
            writer.wake();
        }
        Ok(())
    }

    /// Bytes appended and not yet written.
    pub(super) fn buffered(&self) -> usize {
        self.buffered.load(Ordering::Relaxed)
    }

    /// Whether a stream may append: what is buffered has not reached the soft bound.
    pub(super) fn has_room(&self) -> bool {
        self.buffered() < self.soft_bound
    }

    /// Notified, all waiters at once, when there is room again and when the connection closes.
    pub(super) fn room(&self) -> &Notify {
        &self.room
    }

    /// Socket writes so far: a sign of progress.
    pub(super) fn writes(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    /// Cancelled when the connection closes.
    pub(super) fn closed(&self) -> &CancellationToken {
        &self.closed
    }

    /// Closes the connection. The first reason given stays; what is buffered is dropped.
    pub(super) fn close(&self, reason: CloseReason) {
        let writer = {
            let mut queue = self.queue.lock();
            if queue.close_reason.is_some() {
                return;
            }
            queue.close_reason = Some(reason);
            queue.batch = Batch::default();
            queue.writer.take()
        };
        self.closed.cancel();
        self.room.notify_waiters();
        if let Some(writer) = writer {
            writer.wake();
        }
    }

    /// Why the connection was closed, once it was.
    pub(super) fn close_reason(&self) -> Option<CloseReason> {
        self.queue.lock().close_reason.clone()
    }

    /// Writes what is appended until the connection closes, and closes it when the socket fails.
    pub(super) async fn write_to<W: AsyncWrite + Unpin>(&self, mut socket: W) {
        if let Err(error) = self.write_loop(&mut socket).await {
            self.close(error.into());
        }
        let _ = clock::timeout(FAREWELL, socket.shutdown()).await;
    }

    async fn write_loop<W: AsyncWrite + Unpin>(&self, socket: &mut W) -> io::Result<()> {
        let mut batch = Batch::default();
        while self.has_work().await {
            tokio::task::yield_now().await;
            std::mem::swap(&mut self.queue.lock().batch, &mut batch);
            tokio::select! {
                // Mostly the socket takes all of it at once, and nobody need ask whether the connection is closed.
                biased;
                written = self.write(socket, &mut batch) => written?,
                () = self.closed.cancelled() => return Ok(()),
            }
            batch.begin_anew();
        }
        Ok(())
    }

    /// Returns when something waits to be written, or with false when the connection is closed.
    async fn has_work(&self) -> bool {
        poll_fn(|context| {
            let mut queue = self.queue.lock();
            if queue.close_reason.is_some() {
                return Poll::Ready(false);
            }
            if !queue.batch.is_empty() {
                return Poll::Ready(true);
            }
            queue.writer = Some(context.waker().clone());
            Poll::Pending
        })
        .await
    }

    async fn write<W: AsyncWrite + Unpin>(&self, socket: &mut W, batch: &mut Batch) -> io::Result<()> {
        while !batch.is_empty() {
            let written = poll_fn(|context| batch.poll_write(Pin::new(&mut *socket), context)).await?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            batch.advance(written);
            self.wrote(written);
        }
        // What TLS keeps until it has a record; of plain sockets nothing is kept.
        socket.flush().await
    }

    fn wrote(&self, bytes: usize) {
        self.writes.fetch_add(1, Ordering::Relaxed);
        let before = self.buffered.fetch_sub(bytes, Ordering::Relaxed);
        if before >= self.soft_bound && before - bytes < self.soft_bound {
            self.room.notify_waiters();
        }
    }
}

impl Batch {
    fn is_empty(&self) -> bool {
        self.pieces.is_empty() && self.written == self.tail.len()
    }

    fn append(&mut self, header: &FrameHeader, body: &Bytes) {
        if body.len() < LARGE_BODY_BYTES {
            self.tail.reserve(HEADER_LEN + body.len());
            header.encode_into(body.len(), &mut self.tail);
            self.tail.extend_from_slice(body);
        } else {
            self.tail.reserve(HEADER_LEN);
            header.encode_into(body.len(), &mut self.tail);
            self.pieces.push_back(std::mem::take(&mut self.tail).freeze());
            self.pieces.push_back(body.clone());
        }
    }

    /// Writes what `socket` takes now, and tells how many bytes that were.
    fn poll_write<W: AsyncWrite>(
        &self,
        socket: Pin<&mut W>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let tail = &self.tail[self.written..];
        if self.pieces.is_empty() {
            return socket.poll_write(context, tail);
        }
        let mut slices = [IoSlice::new(&[]); MAX_SLICES];
        let count = MAX_SLICES.min(self.pieces.len() + 1);
        let pieces = self.pieces.iter().map(|piece| &piece[..]).chain([tail]);
        for (slice, piece) in slices.iter_mut().zip(pieces) {
            *slice = IoSlice::new(piece);
        }
        socket.poll_write_vectored(context, &slices[..count])
    }

    /// The first `written` bytes of what is left are written.
    fn advance(&mut self, mut written: usize) {
        while let Some(first) = self.pieces.front_mut() {
            if written < first.len() {
                first.advance(written);
                return;
            }
            written -= first.len();
            self.pieces.pop_front();
        }
        self.written += written;
    }

    /// Takes frames again, now that all are written.
    fn begin_anew(&mut self) {
        self.written = 0;
        self.tail.clear();
        if self.tail.capacity() > KEPT_BUFFER_BYTES {
            self.tail = BytesMut::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::AsyncReadExt;

    use super::*;
    use crate::rpc::frame::{Decoder, Frame, FrameKind, MAX_BODY_BYTES};
    use crate::types::ids::ClusterId;

    const NO_BOUND: usize = usize::MAX;

    fn header(request_id: u64) -> FrameHeader {
        FrameHeader::new(FrameKind::Response, request_id, ClusterId(1))
    }

    /// Frames with bodies of these lengths, numbered from 0.
    fn frames(lengths: &[usize]) -> Vec<Frame> {
        let frame = |(id, len): (usize, &usize)| Frame {
            header: header(id as u64),
            body: vec![id as u8; *len].into(),
        };
        lengths.iter().enumerate().map(frame).collect()
    }

    fn push_all(outbound: &Outbound, frames: &[Frame]) {
        for Frame { header, body } in frames {
            assert_eq!(outbound.push(header, body, NO_BOUND), Ok(()));
        }
    }

    /// Reads as many frames as `outbound` was given, through a socket that holds `capacity` bytes.
    async fn written(outbound: &Arc<Outbound>, count: usize, capacity: usize) -> Vec<Frame> {
        let (theirs, mut ours) = tokio::io::duplex(capacity);
        let writer = outbound.clone();
        let writing = tokio::spawn(async move { writer.write_to(theirs).await });
        let (mut buffer, mut read) = (BytesMut::new(), Vec::new());
        while read.len() < count {
            match Decoder::new(MAX_BODY_BYTES).decode(&mut buffer).expect("frames") {
                Some(frame) => read.push(frame),
                None => assert_ne!(ours.read_buf(&mut buffer).await.expect("bytes"), 0, "cut off"),
            }
        }
        outbound.close(CloseReason::Local);
        writing.await.expect("the writer ends in order");
        read
    }

    #[tokio::test]
    async fn frames_that_become_ready_together_leave_in_one_write() {
        let outbound = Arc::new(Outbound::new(1 << 20));
        let sent = frames(&[100; 50]);
        push_all(&outbound, &sent);
        assert_eq!(written(&outbound, sent.len(), 1 << 20).await, sent);
        assert_eq!(outbound.writes(), 1);
        assert_eq!(outbound.buffered(), 0);
    }

    #[tokio::test]
    async fn small_and_large_bodies_keep_their_order_through_partial_writes() {
        let lengths = [
            0,
            10,
            LARGE_BODY_BYTES,
            1,
            3 * LARGE_BODY_BYTES,
            LARGE_BODY_BYTES - 1,
            0,
            500_000,
            7,
        ];
        for capacity in [1, 29, 1_000, 100_000] {
            let outbound = Arc::new(Outbound::new(1 << 20));
            let sent = frames(&lengths);
            push_all(&outbound, &sent);
            assert_eq!(
                written(&outbound, sent.len(), capacity).await,
                sent,
                "{capacity} bytes at a time"
            );
        }
    }

    #[tokio::test]
    async fn a_sleeping_writer_is_woken_from_another_thread() {
        let outbound = Arc::new(Outbound::new(1 << 20));
        let sent = frames(&[10; 1_000]);
        let pushing = std::thread::spawn({
            let (outbound, sent) = (outbound.clone(), sent.clone());
            move || push_all(&outbound, &sent)
        });
        assert_eq!(written(&outbound, sent.len(), 1 << 20).await, sent);
        pushing.join().expect("all was pushed");
    }

    #[test]
    fn beyond_the_bound_nothing_is_taken() {
        let outbound = Outbound::new(100);
        let body = Bytes::from(vec![0; 100]);
        assert!(outbound.has_room());
        assert_eq!(outbound.push(&header(1), &body, 120), Ok(()));
        assert!(!outbound.has_room());
        assert_eq!(outbound.push(&header(2), &body, 120), Err(PushError::Full));
        assert_eq!(outbound.buffered(), HEADER_LEN + 100);
    }

    #[tokio::test]
    async fn whoever_waits_for_room_is_told() {
        let outbound = Arc::new(Outbound::new(1_000));
        push_all(&outbound, &frames(&[2_000]));
        let mut room = std::pin::pin!(outbound.room().notified());
        room.as_mut().enable();
        assert!(!outbound.has_room());
        let _ = tokio::join!(written(&outbound, 1, 1 << 20), room);
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_does_not_read_keeps_no_closed_connection() {
        // As with TLS, there is something left to write when the socket is shut down.
        let (theirs, _unread) = tokio::io::duplex(1);
        let mut socket = tokio::io::BufWriter::new(theirs);
        socket.write_all(b"farewell").await.expect("it is kept");
        let outbound = Outbound::new(100);
        outbound.close(CloseReason::Silent);
        clock::timeout(60 * FAREWELL, outbound.write_to(socket))
            .await
            .expect("the socket is given up");
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_that_the_peer_holds_up_ends_with_the_connection() {
        let (theirs, _unread) = tokio::io::duplex(1);
        let outbound = Outbound::new(100);
        push_all(&outbound, &frames(&[1_000]));
        let closing = async {
            while outbound.writes() == 0 {
                tokio::task::yield_now().await;
            }
            outbound.close(CloseReason::Silent);
        };
        let writing = clock::timeout(60 * FAREWELL, outbound.write_to(theirs));
        let (written, ()) = tokio::join!(writing, closing);
        written.expect("the writer ends");
    }

    #[test]
    fn what_was_written_makes_room_for_what_follows() {
        let (mut batch, body) = (Batch::default(), Bytes::from_static(b"body"));
        batch.append(&header(1), &body);
        let place = batch.tail.as_ptr();
        batch.advance(HEADER_LEN + body.len());
        assert!(batch.is_empty());
        batch.begin_anew();
        batch.append(&header(2), &body);
        assert_eq!(batch.tail.as_ptr(), place);
    }

    #[test]
    fn the_first_reason_for_closing_stays_and_nothing_is_taken_after_it() {
        let outbound = Outbound::new(100);
        outbound.close(CloseReason::Silent);
        outbound.close(CloseReason::Local);
        assert_eq!(outbound.close_reason(), Some(CloseReason::Silent));
        assert_eq!(
            outbound.push(&header(1), &Bytes::new(), NO_BOUND),
            Err(PushError::Closed)
        );
    }
}
