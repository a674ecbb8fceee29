//! So many clients of an HTTP server at a time, and no more: one more takes the place of whoever has been there longest.
//!
//! A client that says nothing can't be told from one that waits for its answer, which may take an hour. So nobody is sent away for being
//! silent; but whoever opens connections and leaves them open keeps neither probes nor operators out, and does not take the
//! descriptors that the process needs for its files.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::WaitForCancellationFutureOwned;

use crate::rpc::conn_limiter::{Place, Places};

/// The clients of one server.
pub(super) struct Guests(Places);

/// A client's connection. It fails once somebody else has its place.
pub(super) struct Guest<S> {
    socket: S,
    sent_away: Pin<Box<WaitForCancellationFutureOwned>>,
    _place: Place,
}

impl Guests {
    /// Room for `most`, which is not zero.
    pub(super) fn new(most: usize) -> Self {
        Self(Places::new(most))
    }

    /// Gives a client a place: the first one's, if all are taken.
    pub(super) fn seat<S>(&self, socket: S) -> Guest<S> {
        let place = self.0.take();
        Guest {
            socket,
            sent_away: Box::pin(place.lost().clone().cancelled_owned()),
            _place: place,
        }
    }
}

impl<S> Guest<S> {
    /// Fails if its place is another's; else whoever asks is woken when it comes to that.
    fn stay(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        match self.sent_away.as_mut().poll(context) {
            Poll::Pending => Ok(()),
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Guest<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let guest = self.get_mut();
        guest.stay(context)?;
        Pin::new(&mut guest.socket).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Guest<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let guest = self.get_mut();
        guest.stay(context)?;
        Pin::new(&mut guest.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let guest = self.get_mut();
        guest.stay(context)?;
        Pin::new(&mut guest.socket).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let guest = self.get_mut();
        guest.stay(context)?;
        Pin::new(&mut guest.socket).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn one_more_takes_the_place_of_whoever_came_first() {
        let guests = Guests::new(2);
        let come = || {
            let (ours, theirs) = duplex(16);
            (guests.seat(ours), theirs)
        };
        let (mut first, _silent) = come();
        let (second, _silent_too) = come();
        let (heard, (mut third, mut client)) = tokio::join!(first.read_u8(), async { come() });
        let failed = heard.map_err(|error| error.kind());
        assert_eq!(failed, Err(io::ErrorKind::ConnectionAborted));

        drop(second);
        let _fourth = come();
        client.write_u8(7).await.unwrap();
        assert_eq!(third.read_u8().await.unwrap(), 7, "there was a place left");
    }
}
