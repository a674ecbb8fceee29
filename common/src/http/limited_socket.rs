//! A socket that fails once its port's limiter has evicted it.
//!
//! An idle client is indistinguishable from one that is waiting for a response, which may take an
//! hour, so there is no idle timeout. Eviction ensures that a client that leaves many connections
//! open cannot lock out health probes or administrators, or use up the file descriptors that the
//! process needs for its files.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::WaitForCancellationFutureOwned;

use crate::security::conn_limiter::ConnSlot;

/// A client's connection. Reads and writes fail once it has been evicted.
pub(super) struct LimitedSocket<S> {
    socket: S,
    evicted: Pin<Box<WaitForCancellationFutureOwned>>,
    slot: Arc<ConnSlot>,
}

impl<S: Unpin> LimitedSocket<S> {
    pub(super) fn new(socket: S, slot: Arc<ConnSlot>) -> Self {
        Self {
            socket,
            evicted: Box::pin(slot.evicted().clone().cancelled_owned()),
            slot,
        }
    }

    /// Returns the socket unless it has been evicted, and wakes the task when that changes.
    fn admitted(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut S>> {
        match self.evicted.as_mut().poll(context) {
            Poll::Pending => Ok(Pin::new(&mut self.socket)),
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LimitedSocket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.admitted(context)?;
        this.slot
            .poll_read(Pin::new(&mut this.socket), context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LimitedSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().admitted(context)?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut()
            .admitted(context)?
            .poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().admitted(context)?.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;
    use crate::security::conn_limiter::ConnLimiter;

    #[tokio::test]
    async fn new_connection_evicts_the_oldest() {
        let limiter = ConnLimiter::new(2);
        let connect = || {
            let (server_end, client_end) = duplex(16);
            (
                LimitedSocket::new(server_end, limiter.acquire([10, 0, 0, 1].into())),
                client_end,
            )
        };
        let (mut first, _silent) = connect();
        let (second, _silent_too) = connect();
        let (read, (mut third, mut client)) = tokio::join!(first.read_u8(), async { connect() });
        let failed = read.map_err(|error| error.kind());
        assert_eq!(failed, Err(io::ErrorKind::ConnectionAborted));

        drop(second);
        let _fourth = connect();
        client.write_u8(7).await.unwrap();
        assert_eq!(
            third.read_u8().await.unwrap(),
            7,
            "a free slot must not cause an eviction"
        );
    }
}
