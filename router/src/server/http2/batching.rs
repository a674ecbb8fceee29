//! Combines consecutive full DATA frames into one write.
//!
//! `h2` writes and flushes each frame of 16 KiB separately. The system call, the packet and the
//! client's wake-up cost much more than a copy.

use std::io::{self, IoSlice};
use std::mem;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Size in bytes of a full frame by default, with its header. Another one usually follows it.
const FRAME_BYTES: usize = 16 * 1024 + 9;

/// Maximum size of a batch in bytes.
const BATCH_BYTES: usize = 8 * FRAME_BYTES;

/// The socket of an `h2` connection, which must flush it whenever the connection is polled.
pub(super) struct BatchingSocket<S> {
    socket: S,
    batch: BytesMut,
    /// True directly after a full frame.
    skips_flush: bool,
}

impl<S: AsyncWrite + Unpin> BatchingSocket<S> {
    pub(super) fn new(socket: S) -> Self {
        Self {
            socket,
            batch: BytesMut::new(),
            skips_flush: false,
        }
    }

    fn poll_write_batch(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.batch.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(context, &self.batch))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.batch.advance(written),
            }
        }
        // An idle connection keeps no buffer.
        self.batch = BytesMut::new();
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BatchingSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BatchingSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let len = slices.iter().map(|slice| slice.len()).sum();
        if self.batch.len() + len > self.batch.capacity() {
            ready!(self.poll_write_batch(context))?;
        }

        self.skips_flush = (FRAME_BYTES..2 * FRAME_BYTES).contains(&len);
        if self.batch.is_empty() {
            if !self.skips_flush {
                return Pin::new(&mut self.socket).poll_write_vectored(context, slices);
            }
            self.batch.reserve(BATCH_BYTES);
        }
        for slice in slices {
            self.batch.extend_from_slice(slice);
        }
        Poll::Ready(Ok(len))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if mem::take(&mut self.skips_flush) {
            // If no frame follows, the connection's next poll sends the batch.
            context.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_write_batch(context))?;
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_batch(context))?;
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn only_full_frames_are_delayed_and_order_is_kept() -> io::Result<()> {
        let (mut socket, mut sent) = (BatchingSocket::new(Vec::new()), Vec::new());
        let full = FRAME_BYTES;
        let steps = [
            (9, 0),
            (full, 1),
            (full, 2),
            (9, 0),
            (full, 1),
            (1 << 20, 0),
            (full, 1),
        ];
        for (byte, (len, delayed_frames)) in (0..).zip(steps) {
            sent.extend(vec![byte; len]);
            socket.write_all(&vec![byte; len]).await?;
            socket.flush().await?;
            assert_eq!(sent.len() - socket.socket.len(), delayed_frames * full);
        }
        socket.flush().await?;
        assert!(socket.socket == sent);
        Ok(())
    }
}
