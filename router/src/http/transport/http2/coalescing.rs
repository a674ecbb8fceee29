//! Write coalescing: a socket wrapper that turns all writes of one task poll into a single system
//! call.
//!
//! To avoid a copy, `h2` writes and flushes separately for each data frame of 256 bytes or more. A
//! socket write costs many times that copy and wakes the client for a single response. The wrapper
//! never waits for more data: it writes its buffer before the task yields.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum number of buffered bytes. A connection with nothing to write holds no buffer.
const MAX_BUFFER_BYTES: usize = 64 * 1024;

/// A socket that coalesces writes. I/O goes through shared references, inside
/// [`drive`](Self::drive).
pub(super) struct CoalescingSocket<S>(Mutex<WriteBuffer<S>>);

struct WriteBuffer<S> {
    socket: S,
    buffered: Vec<u8>,
    /// Number of buffered bytes already written to the socket.
    written: usize,
}

impl<S: AsyncWrite + Unpin> CoalescingSocket<S> {
    /// Wraps `socket` with an empty buffer.
    pub(super) fn new(socket: S) -> Self {
        Self(Mutex::new(WriteBuffer {
            socket,
            buffered: Vec::new(),
            written: 0,
        }))
    }

    /// Runs `work` and writes the buffer each time it yields or completes. Only a shutdown waits
    /// until the socket has accepted everything.
    ///
    /// # Errors
    /// The socket failed.
    pub(super) async fn drive<T>(&self, work: impl Future<Output = T>) -> io::Result<T> {
        let mut work = pin!(work);
        poll_fn(|context| {
            let result = work.as_mut().poll(context);
            self.flush_buffer(context)?;
            result.map(Ok)
        })
        .await
    }

    /// Writes as much of the buffer as the socket accepts. If data remains, the task is woken when
    /// the socket is writable again.
    ///
    /// # Errors
    /// The socket failed.
    pub(super) fn flush_buffer(&self, context: &mut Context<'_>) -> io::Result<()> {
        match self.0.lock().poll_drain(context) {
            Poll::Ready(drained) => drained,
            Poll::Pending => Ok(()),
        }
    }
}

impl<S: AsyncWrite + Unpin> WriteBuffer<S> {
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.buffered.is_empty() {
            return Poll::Ready(Ok(()));
        }
        while self.written < self.buffered.len() {
            match ready!(
                Pin::new(&mut self.socket).poll_write(context, &self.buffered[self.written..])
            )? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                more => self.written += more,
            }
        }
        // Flushes the TLS buffer. Plain sockets have none.
        ready!(Pin::new(&mut self.socket).poll_flush(context))?;
        (self.buffered, self.written) = (Vec::new(), 0);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for &CoalescingSocket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().socket).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for &CoalescingSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.lock();
        if state.buffered.len() == MAX_BUFFER_BYTES {
            ready!(state.poll_drain(context))?;
        }
        let buffered = &mut state.buffered;
        let before = buffered.len();
        if before > 0 {
            // A second write in one poll is usually followed by many more.
            buffered.reserve_exact(MAX_BUFFER_BYTES - before);
        }
        for slice in slices {
            let capacity_left = MAX_BUFFER_BYTES - buffered.len();
            buffered.extend_from_slice(&slice[..slice.len().min(capacity_left)]);
        }
        Poll::Ready(Ok(buffered.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        ready!(state.poll_drain(context))?;
        Pin::new(&mut state.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, BufWriter, duplex};

    use super::*;

    /// A socket that accepts everything and records the size of each write.
    #[derive(Default)]
    struct RecordingSocket(Vec<usize>);

    impl AsyncWrite for RecordingSocket {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.0.push(bytes.len());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// Writes like `h2`: in chunks, with a flush after each.
    async fn write(mut socket: impl AsyncWrite + Unpin, bytes: &[u8]) {
        for chunk in bytes.chunks(1_000) {
            socket.write_all(chunk).await.expect("written");
            socket.flush().await.expect("flushed");
        }
    }

    #[tokio::test]
    async fn each_poll_is_one_write_and_the_buffer_is_freed() {
        let socket = CoalescingSocket::new(RecordingSocket::default());
        let polls = async {
            write(&socket, &[0; 3_000]).await;
            tokio::task::yield_now().await;
            write(&socket, &[0; MAX_BUFFER_BYTES + 7]).await;
        };
        socket.drive(polls).await.expect("written");
        let state = socket.0.into_inner();
        assert_eq!(state.socket.0, [3_000, MAX_BUFFER_BYTES, 7]);
        assert_eq!(state.buffered.capacity(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn data_arrives_in_order_over_a_slow_socket() {
        let sent: Vec<u8> = (0..3 * MAX_BUFFER_BYTES + 5)
            .map(|at| (at % 251) as u8)
            .collect();
        for shuts_down in [true, false] {
            let (server_io, mut client_io) = duplex(777);
            let bytes = sent.clone();
            tokio::spawn(async move {
                // Buffers data until it is flushed, like TLS.
                let socket = CoalescingSocket::new(BufWriter::new(server_io));
                let work = async {
                    write(&socket, &bytes).await;
                    match shuts_down {
                        true => (&socket).shutdown().await,
                        false => std::future::pending().await,
                    }
                };
                socket.drive(work).await
            });
            let mut received = vec![0; sent.len()];
            let read = tokio::time::timeout(
                std::time::Duration::from_secs(1),
                client_io.read_exact(&mut received),
            );
            read.await
                .expect("no data is left in the buffer")
                .expect("no data is lost");
            assert!(received == sent);
        }
    }

    #[tokio::test]
    async fn socket_error_is_reported_after_buffered_writes() {
        let socket = CoalescingSocket::new(duplex(1).0);
        assert!(socket.drive(write(&socket, b"closed peer")).await.is_err());
    }
}
