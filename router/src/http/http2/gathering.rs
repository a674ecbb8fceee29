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
#[path = "gathering_test.rs"]
mod tests;
