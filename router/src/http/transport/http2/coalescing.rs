//! A socket that takes in one write what a task has for it in one turn.
//!
//! `h2` writes and flushes for each frame of data from 256 bytes on, to spare itself a copy. A write to a socket costs many times that copy, and
//! wakes the client for a single answer. Nothing waits here for more to come: what has gathered leaves before the task lets go of its thread.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Most bytes that gather. A connection with nothing to write has no room for them.
const MOST_BYTES: usize = 64 * 1024;

/// See the module. References to it are read from and written to, [`during`](Self::during) some work.
pub(super) struct Gathering<S>(Mutex<State<S>>);

struct State<S> {
    socket: S,
    gathered: Vec<u8>,
    /// How many of those the socket has taken.
    written: usize,
}

impl<S: AsyncWrite + Unpin> Gathering<S> {
    /// With nothing gathered.
    pub(super) fn new(socket: S) -> Self {
        Self(Mutex::new(State {
            socket,
            gathered: Vec::new(),
            written: 0,
        }))
    }

    /// Runs `work`, and writes what has gathered whenever that pauses or ends. Only a shutdown waits until the socket has taken it all.
    ///
    /// # Errors
    /// The socket failed.
    pub(super) async fn during<T>(&self, work: impl Future<Output = T>) -> io::Result<T> {
        let mut work = pin!(work);
        poll_fn(|context| {
            let done = work.as_mut().poll(context);
            self.release(context)?;
            done.map(Ok)
        })
        .await
    }

    /// Writes what has gathered, as far as the socket takes it. If that is not all, the task is woken when it takes more.
    ///
    /// # Errors
    /// The socket failed.
    pub(super) fn release(&self, context: &mut Context<'_>) -> io::Result<()> {
        match self.0.lock().poll_drain(context) {
            Poll::Ready(drained) => drained,
            Poll::Pending => Ok(()),
        }
    }
}

impl<S: AsyncWrite + Unpin> State<S> {
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.gathered.is_empty() {
            return Poll::Ready(Ok(()));
        }
        while self.written < self.gathered.len() {
            match ready!(Pin::new(&mut self.socket).poll_write(context, &self.gathered[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                more => self.written += more,
            }
        }
        // What TLS keeps; of plain sockets nothing is kept.
        ready!(Pin::new(&mut self.socket).poll_flush(context))?;
        (self.gathered, self.written) = (Vec::new(), 0);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for &Gathering<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().socket).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for &Gathering<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.lock();
        if state.gathered.len() == MOST_BYTES {
            ready!(state.poll_drain(context))?;
        }
        let gathered = &mut state.gathered;
        let before = gathered.len();
        if before > 0 {
            // More than one write in a turn are mostly many.
            gathered.reserve_exact(MOST_BYTES - before);
        }
        for slice in slices {
            let room = MOST_BYTES - gathered.len();
            gathered.extend_from_slice(&slice[..slice.len().min(room)]);
        }
        Poll::Ready(Ok(gathered.len() - before))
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

    /// A socket that takes everything, and notes how much each time.
    #[derive(Default)]
    struct Writes(Vec<usize>);

    impl AsyncWrite for Writes {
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

    /// Writes as `h2` does: flushed, piece by piece.
    async fn write(mut socket: impl AsyncWrite + Unpin, bytes: &[u8]) {
        for piece in bytes.chunks(1_000) {
            socket.write_all(piece).await.expect("written");
            socket.flush().await.expect("flushed");
        }
    }

    #[tokio::test]
    async fn each_turn_is_one_write_unless_it_has_too_much_and_no_room_is_kept() {
        let socket = Gathering::new(Writes::default());
        let turns = async {
            write(&socket, &[0; 3_000]).await;
            tokio::task::yield_now().await;
            write(&socket, &[0; MOST_BYTES + 7]).await;
        };
        socket.during(turns).await.expect("written");
        let state = socket.0.into_inner();
        assert_eq!(state.socket.0, [3_000, MOST_BYTES, 7]);
        assert_eq!(state.gathered.capacity(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn all_arrives_in_order_over_a_narrow_line_whether_the_writer_ends_or_falls_silent() {
        let sent: Vec<u8> = (0..3 * MOST_BYTES + 5).map(|at| (at % 251) as u8).collect();
        for ends in [true, false] {
            let (near, mut far) = duplex(777);
            let bytes = sent.clone();
            tokio::spawn(async move {
                // It keeps some until it is flushed, as TLS does.
                let socket = Gathering::new(BufWriter::new(near));
                let work = async {
                    write(&socket, &bytes).await;
                    match ends {
                        true => (&socket).shutdown().await,
                        false => std::future::pending().await,
                    }
                };
                socket.during(work).await
            });
            let mut received = vec![0; sent.len()];
            let read = tokio::time::timeout(std::time::Duration::from_secs(1), far.read_exact(&mut received));
            read.await
                .expect("nothing is kept back")
                .expect("nothing is lost");
            assert!(received == sent);
        }
    }

    #[tokio::test]
    async fn that_the_socket_has_failed_is_told_though_the_writer_saw_nothing_of_it() {
        let socket = Gathering::new(duplex(1).0);
        assert!(socket.during(write(&socket, b"to nobody")).await.is_err());
    }
}
