//! The send buffer of a connection and its writer task, which coalesces frames into few socket
//! writes.
//!
//! Any thread can append a frame without awaiting or spawning: it encodes under a mutex and wakes
//! the writer only if the writer is idle. The writer yields once before each write, so that frames
//! that become ready together share one system call; socket writes are the largest single cost of
//! small calls. A body of at least [`LARGE_BODY_BYTES`] is queued without copying.
//!
//! The buffer is double-buffered: one batch fills while the other is written. Each batch restarts
//! at its front, so it reuses memory that was accessed recently.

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

/// Bodies of at least this many bytes are written without being copied.
const LARGE_BODY_BYTES: usize = 16 * 1024;

/// Maximum number of slices in one vectored write.
const MAX_SLICES: usize = 32;

/// A buffer that has grown beyond this size during a burst is freed instead of reused.
const MAX_RETAINED_BUFFER_BYTES: usize = 256 * 1024;

/// Timeout for shutting down the socket of a closed connection. A TLS shutdown writes data, so
/// without it a peer that does not read would hold the socket open forever.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason a frame could not be queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PushError {
    /// The buffer is at its limit.
    Full,
    /// The connection is closed.
    Closed,
}

/// The send buffer: frames waiting to be written to the socket.
#[derive(Debug)]
pub(super) struct SendBuffer {
    queue: Mutex<SendQueue>,
    /// Bytes appended and not yet written to the socket.
    buffered: AtomicUsize,
    /// [`SendBuffer::has_capacity`] returns false once this many bytes are buffered.
    soft_limit: usize,
    /// Wakes tasks that are waiting for buffer capacity.
    capacity_available: Notify,
    /// Number of socket writes so far.
    writes: AtomicU64,
    closed: CancellationToken,
}

#[derive(Debug, Default)]
struct SendQueue {
    /// The next batch to write.
    batch: FrameBatch,
    /// The writer's waker, while it is idle.
    writer: Option<Waker>,
    /// Set once, under the lock, when the connection is closed.
    close_reason: Option<CloseReason>,
}

/// A batch of encoded frames, in send order.
#[derive(Debug, Default)]
struct FrameBatch {
    /// Completed chunks, each written without copying.
    chunks: VecDeque<Bytes>,
    /// The buffer being appended to. It is written after `chunks`.
    tail: BytesMut,
    /// Number of bytes of `tail` already written.
    written: usize,
}

impl SendBuffer {
    /// Creates an empty buffer that applies backpressure to streams at `soft_limit` bytes.
    pub(super) fn new(soft_limit: usize) -> Self {
        Self {
            queue: Mutex::default(),
            buffered: AtomicUsize::new(0),
            soft_limit,
            capacity_available: Notify::new(),
            writes: AtomicU64::new(0),
            closed: CancellationToken::new(),
        }
    }

    /// Appends a frame. Fails if at least `limit` bytes are already buffered or the connection is
    /// closed.
    pub(super) fn push(
        &self,
        header: &FrameHeader,
        body: &Bytes,
        limit: usize,
    ) -> Result<(), PushError> {
        let writer = {
            let mut queue = self.queue.lock();
            if queue.close_reason.is_some() {
                return Err(PushError::Closed);
            }
            if self.buffered() >= limit {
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

    /// Returns the number of bytes appended but not yet written.
    pub(super) fn buffered(&self) -> usize {
        self.buffered.load(Ordering::Relaxed)
    }

    /// Returns true if the buffer is below its soft limit, so that streams may append.
    pub(super) fn has_capacity(&self) -> bool {
        self.buffered() < self.soft_limit
    }

    /// Returns a notifier that wakes all waiters when the buffer drops below its soft limit or the
    /// connection closes.
    pub(super) fn capacity_available(&self) -> &Notify {
        &self.capacity_available
    }

    /// Returns the number of socket writes so far, as a measure of progress.
    pub(super) fn writes(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    /// Returns a token that is cancelled when the connection closes.
    pub(super) fn closed(&self) -> &CancellationToken {
        &self.closed
    }

    /// Closes the connection and discards buffered frames. Only the first reason is recorded.
    pub(super) fn close(&self, reason: CloseReason) {
        let writer = {
            let mut queue = self.queue.lock();
            if queue.close_reason.is_some() {
                return;
            }
            queue.close_reason = Some(reason);
            queue.batch = FrameBatch::default();
            queue.writer.take()
        };
        self.closed.cancel();
        self.capacity_available.notify_waiters();
        if let Some(writer) = writer {
            writer.wake();
        }
    }

    /// Returns the close reason, or `None` if the connection is open.
    pub(super) fn close_reason(&self) -> Option<CloseReason> {
        self.queue.lock().close_reason.clone()
    }

    /// Writes appended frames until the connection closes. A socket error closes the connection.
    pub(super) async fn write_to<W: AsyncWrite + Unpin>(&self, mut socket: W) {
        if let Err(error) = self.write_loop(&mut socket).await {
            self.close(error.into());
        }
        let _ = clock::timeout(SHUTDOWN_TIMEOUT, socket.shutdown()).await;
    }

    async fn write_loop<W: AsyncWrite + Unpin>(&self, socket: &mut W) -> io::Result<()> {
        let mut batch = FrameBatch::default();
        while self.wait_for_frames().await {
            tokio::task::yield_now().await;
            std::mem::swap(&mut self.queue.lock().batch, &mut batch);
            tokio::select! {
                // The socket usually accepts the whole batch immediately, which avoids polling the
                // close token.
                biased;
                written = self.write(socket, &mut batch) => written?,
                () = self.closed.cancelled() => return Ok(()),
            }
            batch.reset();
        }
        Ok(())
    }

    /// Waits until there are frames to write. Returns false if the connection is closed.
    async fn wait_for_frames(&self) -> bool {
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

    async fn write<W: AsyncWrite + Unpin>(
        &self,
        socket: &mut W,
        batch: &mut FrameBatch,
    ) -> io::Result<()> {
        while !batch.is_empty() {
            let written =
                poll_fn(|context| batch.poll_write(Pin::new(&mut *socket), context)).await?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            batch.advance(written);
            self.record_write(written);
        }
        // TLS may buffer data until it has a full record. This is a no-op for plain sockets.
        socket.flush().await
    }

    fn record_write(&self, bytes: usize) {
        self.writes.fetch_add(1, Ordering::Relaxed);
        let before = self.buffered.fetch_sub(bytes, Ordering::Relaxed);
        if before >= self.soft_limit && before - bytes < self.soft_limit {
            self.capacity_available.notify_waiters();
        }
    }
}

impl FrameBatch {
    fn is_empty(&self) -> bool {
        self.chunks.is_empty() && self.written == self.tail.len()
    }

    fn append(&mut self, header: &FrameHeader, body: &Bytes) {
        if body.len() < LARGE_BODY_BYTES {
            self.tail.reserve(HEADER_LEN + body.len());
            header.encode_into(body.len(), &mut self.tail);
            self.tail.extend_from_slice(body);
        } else {
            self.tail.reserve(HEADER_LEN);
            header.encode_into(body.len(), &mut self.tail);
            self.chunks
                .push_back(std::mem::take(&mut self.tail).freeze());
            self.chunks.push_back(body.clone());
        }
    }

    /// Writes as much as `socket` accepts now and returns the number of bytes written.
    fn poll_write<W: AsyncWrite>(
        &self,
        socket: Pin<&mut W>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let tail = &self.tail[self.written..];
        if self.chunks.is_empty() {
            return socket.poll_write(context, tail);
        }
        let mut slices = [IoSlice::new(&[]); MAX_SLICES];
        let count = MAX_SLICES.min(self.chunks.len() + 1);
        let chunks = self.chunks.iter().map(|chunk| &chunk[..]).chain([tail]);
        for (slice, chunk) in slices.iter_mut().zip(chunks) {
            *slice = IoSlice::new(chunk);
        }
        socket.poll_write_vectored(context, &slices[..count])
    }

    /// Consumes `written` bytes from the front of the batch.
    fn advance(&mut self, mut written: usize) {
        while let Some(first) = self.chunks.front_mut() {
            if written < first.len() {
                first.advance(written);
                return;
            }
            written -= first.len();
            self.chunks.pop_front();
        }
        self.written += written;
    }

    /// Resets a fully written batch for reuse.
    fn reset(&mut self) {
        self.written = 0;
        self.tail.clear();
        if self.tail.capacity() > MAX_RETAINED_BUFFER_BYTES {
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

    const NO_LIMIT: usize = usize::MAX;

    fn header(request_id: u64) -> FrameHeader {
        FrameHeader::new(FrameKind::Response, request_id, ClusterId(1))
    }

    /// Returns frames with bodies of these lengths and request IDs starting at 0.
    fn frames(lengths: &[usize]) -> Vec<Frame> {
        let frame = |(id, len): (usize, &usize)| Frame {
            header: header(id as u64),
            body: vec![id as u8; *len].into(),
        };
        lengths.iter().enumerate().map(frame).collect()
    }

    fn push_all(outbound: &SendBuffer, frames: &[Frame]) {
        for Frame { header, body } in frames {
            assert_eq!(outbound.push(header, body, NO_LIMIT), Ok(()));
        }
    }

    /// Runs the writer over a socket that buffers `capacity` bytes, and reads back `count` frames.
    async fn write_and_read_back(
        outbound: &Arc<SendBuffer>,
        count: usize,
        capacity: usize,
    ) -> Vec<Frame> {
        let (socket_end, mut reader) = tokio::io::duplex(capacity);
        let writer = outbound.clone();
        let writing = tokio::spawn(async move { writer.write_to(socket_end).await });
        let mut buffer = BytesMut::new();
        let mut read = Vec::new();
        while read.len() < count {
            match Decoder::new(MAX_BODY_BYTES)
                .decode(&mut buffer)
                .expect("decode a frame")
            {
                Some(frame) => read.push(frame),
                None => assert_ne!(
                    reader
                        .read_buf(&mut buffer)
                        .await
                        .expect("read from the socket"),
                    0,
                    "unexpected end of stream"
                ),
            }
        }
        outbound.close(CloseReason::Local);
        writing.await.expect("writer exits cleanly");
        read
    }

    #[tokio::test]
    async fn ready_frames_are_coalesced_into_one_write() {
        let outbound = Arc::new(SendBuffer::new(1 << 20));
        let sent = frames(&[100; 50]);
        push_all(&outbound, &sent);
        assert_eq!(
            write_and_read_back(&outbound, sent.len(), 1 << 20).await,
            sent
        );
        assert_eq!(outbound.writes(), 1);
        assert_eq!(outbound.buffered(), 0);
    }

    #[tokio::test]
    async fn partial_writes_preserve_frame_order() {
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
            let outbound = Arc::new(SendBuffer::new(1 << 20));
            let sent = frames(&lengths);
            push_all(&outbound, &sent);
            assert_eq!(
                write_and_read_back(&outbound, sent.len(), capacity).await,
                sent,
                "{capacity} bytes at a time"
            );
        }
    }

    #[tokio::test]
    async fn idle_writer_is_woken_from_another_thread() {
        let outbound = Arc::new(SendBuffer::new(1 << 20));
        let sent = frames(&[10; 1_000]);
        let pushing = std::thread::spawn({
            let outbound = outbound.clone();
            let sent = sent.clone();
            move || push_all(&outbound, &sent)
        });
        assert_eq!(
            write_and_read_back(&outbound, sent.len(), 1 << 20).await,
            sent
        );
        pushing.join().expect("push all frames");
    }

    #[test]
    fn push_fails_at_the_limit() {
        let outbound = SendBuffer::new(100);
        let body = Bytes::from(vec![0; 100]);
        assert!(outbound.has_capacity());
        assert_eq!(outbound.push(&header(1), &body, 120), Ok(()));
        assert!(!outbound.has_capacity());
        assert_eq!(outbound.push(&header(2), &body, 120), Err(PushError::Full));
        assert_eq!(outbound.buffered(), HEADER_LEN + 100);
    }

    #[tokio::test]
    async fn waiters_are_notified_when_the_buffer_drains() {
        let outbound = Arc::new(SendBuffer::new(1_000));
        push_all(&outbound, &frames(&[2_000]));
        let mut capacity_available = std::pin::pin!(outbound.capacity_available().notified());
        capacity_available.as_mut().enable();
        assert!(!outbound.has_capacity());
        let _ = tokio::join!(
            write_and_read_back(&outbound, 1, 1 << 20),
            capacity_available
        );
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_times_out_if_the_peer_does_not_read() {
        // As with TLS, buffered data remains to be written when the socket is shut down.
        let (socket_end, _unread) = tokio::io::duplex(1);
        let mut socket = tokio::io::BufWriter::new(socket_end);
        socket
            .write_all(b"buffered")
            .await
            .expect("buffer the data");
        let outbound = SendBuffer::new(100);
        outbound.close(CloseReason::KeepAliveTimeout);
        clock::timeout(60 * SHUTDOWN_TIMEOUT, outbound.write_to(socket))
            .await
            .expect("socket shutdown times out");
    }

    #[tokio::test(start_paused = true)]
    async fn close_aborts_a_blocked_write() {
        let (socket_end, _unread) = tokio::io::duplex(1);
        let outbound = SendBuffer::new(100);
        push_all(&outbound, &frames(&[1_000]));
        let closing = async {
            while outbound.writes() == 0 {
                tokio::task::yield_now().await;
            }
            outbound.close(CloseReason::KeepAliveTimeout);
        };
        let writing = clock::timeout(60 * SHUTDOWN_TIMEOUT, outbound.write_to(socket_end));
        let (written, ()) = tokio::join!(writing, closing);
        written.expect("writer exits");
    }

    #[test]
    fn batch_reuses_its_buffer_after_reset() {
        let mut batch = FrameBatch::default();
        let body = Bytes::from_static(b"body");
        batch.append(&header(1), &body);
        let tail_ptr = batch.tail.as_ptr();
        batch.advance(HEADER_LEN + body.len());
        assert!(batch.is_empty());
        batch.reset();
        batch.append(&header(2), &body);
        assert_eq!(batch.tail.as_ptr(), tail_ptr);
    }

    #[test]
    fn close_keeps_the_first_reason_and_rejects_pushes() {
        let outbound = SendBuffer::new(100);
        outbound.close(CloseReason::KeepAliveTimeout);
        outbound.close(CloseReason::Local);
        assert_eq!(outbound.close_reason(), Some(CloseReason::KeepAliveTimeout));
        assert_eq!(
            outbound.push(&header(1), &Bytes::new(), NO_LIMIT),
            Err(PushError::Closed)
        );
    }
}
