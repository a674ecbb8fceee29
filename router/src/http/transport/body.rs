//! Bodies: reading a request's within bounds of size, time and memory, and sending a response's.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use hyper::body::{Body as HttpBody, Frame, SizeHint};

use super::incoming_body::{Arrived, Upload};
use crate::auth::quota::Spending;
use crate::http::memory_budget::{Budget, Reservation};
use crate::http::problem::{Code, Problem};

/// Bodies up to this size, bytes, are not counted: the bound on connections bounds them.
pub(crate) const SMALL_BYTES: usize = 16 * 1024;

/// Bounds on reading a request's body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadLimits {
    /// Most bytes.
    pub bytes: usize,
    /// Longest wait for the next byte.
    pub idle: Duration,
    /// Longest time for all of it.
    pub total: Duration,
}

/// A request's body, and the room that it takes.
#[derive(Debug)]
pub(crate) struct Received {
    /// The body.
    pub bytes: Bytes,
    /// Held while the request is served.
    pub room: Option<Reservation>,
}

impl Received {
    /// An empty body.
    pub(crate) fn nothing() -> Self {
        Self {
            bytes: Bytes::new(),
            room: None,
        }
    }
}

/// Reads a request's body. One that is announced as too large, or for which there is no room now, is refused before a byte of it is
/// read or, under `Expect: 100-continue`, asked for; one of unknown length as soon as it turns out to be. One that ends before its end
/// is none.
pub(crate) async fn read(
    body: &mut Upload,
    limits: ReadLimits,
    budget: &Budget,
) -> Result<Received, Problem> {
    let announced = body
        .announced
        .map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
    if announced == Some(0) || body.is_over() {
        return Ok(Received::nothing());
    }
    if announced.is_some_and(|bytes| bytes > limits.bytes) {
        return Err(too_large(limits.bytes));
    }
    if announced.is_some_and(|bytes| bytes > SMALL_BYTES && !budget.has_room_for(bytes)) {
        return Err(Problem::no_room());
    }
    let mut reading = Reading {
        received: Vec::new(),
        room: None,
        most: announced.unwrap_or(limits.bytes),
        limits,
        budget,
    };
    let total_deadline = clock::now() + limits.total;
    while let Some(data) = next_data(body, limits.idle, total_deadline).await? {
        // The usual body is small and comes in one piece, which is taken as it is.
        if reading.received.is_empty() && body.is_over() && data.len() <= limits.bytes {
            reading.make_room(data.len())?;
            return Ok(Received {
                bytes: data,
                room: reading.room,
            });
        }
        reading.append(&data)?;
    }
    if announced.is_some_and(|bytes| bytes != reading.received.len()) {
        return Err(Problem::new(Code::InvalidBody, "the body broke off"));
    }
    Ok(Received {
        bytes: reading.received.into(),
        room: reading.room,
    })
}

async fn next_data(body: &mut Upload, idle: Duration, deadline: Instant) -> Result<Option<Bytes>, Problem> {
    let arrived = match poll_fn(|context| Poll::Ready(body.poll_next(context))).await {
        Poll::Ready(arrived) => arrived,
        Poll::Pending => wait_for_data(body, idle, deadline).await?,
    };
    arrived.map_err(|error| Problem::new(Code::InvalidBody, format!("the body can't be read: {error}")))
}

/// Ends at the next poll, which it asks for. Unlike tokio's `yield_now` it does not go by way of the IO driver.
async fn next_poll() {
    let mut asked = false;
    poll_fn(|context| {
        if asked {
            return Poll::Ready(());
        }
        asked = true;
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

async fn wait_for_data(body: &mut Upload, idle: Duration, deadline: Instant) -> Result<Arrived, Problem> {
    // Being asked, the connection hands over what it has read already, which mostly is all there is: no timer for that.
    next_poll().await;
    let deadline = deadline.min(clock::now() + idle);
    let timely = clock::timeout_at(deadline, poll_fn(|context| body.poll_next(context))).await;
    timely.map_err(|_| Problem::new(Code::RequestTimeout, "the body did not arrive in time"))
}

fn too_large(limit: usize) -> Problem {
    Problem::new(Code::ValueTooLarge, format!("the body has at most {limit} bytes"))
}

/// A body of several pieces on its way. Room is taken for what has come, not for what is announced: else a few clients that announce
/// much and send little would keep all others out.
struct Reading<'a> {
    received: Vec<u8>,
    room: Option<Reservation>,
    /// How much may come.
    most: usize,
    limits: ReadLimits,
    budget: &'a Budget,
}

impl Reading<'_> {
    fn append(&mut self, data: &[u8]) -> Result<(), Problem> {
        let len = self.received.len() + data.len();
        if len > self.limits.bytes {
            return Err(too_large(self.limits.bytes));
        }
        self.make_room(len)?;
        if let Some(room) = &self.room {
            // Exactly as much as is counted.
            self.received.reserve_exact(room.bytes() - self.received.len());
        }
        self.received.extend_from_slice(data);
        Ok(())
    }

    /// Sees that the first `len` bytes have their room: twice as much as before, if there is, so that few steps do for a large body.
    fn make_room(&mut self, len: usize) -> Result<(), Problem> {
        let held = self.room.as_ref().map_or(0, Reservation::bytes);
        if len <= SMALL_BYTES.max(held) {
            return Ok(());
        }
        let doubled = (2 * held.max(SMALL_BYTES)).min(self.most).max(len);
        let has_grown = self.grow(doubled - held) || self.grow(len - held);
        has_grown.then_some(()).ok_or_else(Problem::no_room)
    }

    /// Takes room for `more` bytes, if there is.
    fn grow(&mut self, more: usize) -> bool {
        match &mut self.room {
            Some(room) => room.grow(more),
            None => {
                self.room = self.budget.reserve(more);
                self.room.is_some()
            }
        }
    }
}

/// A response's body.
pub(crate) enum Body {
    /// Nothing.
    Empty,
    /// All of it is there; taken when it is sent.
    Full(Option<Bytes>),
    /// It is made as it is sent, no faster than the client reads.
    Stream(BoxStream<'static, Result<Bytes, BrokenOff>>),
}

/// A body ends before its end. So does its connection, or its stream of HTTP/2: nobody takes what has come for all of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the answer broke off")]
pub(crate) struct BrokenOff;

impl Body {
    /// A body that is there.
    pub(crate) fn full(bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        if bytes.is_empty() {
            Self::Empty
        } else {
            Self::Full(Some(bytes))
        }
    }

    /// A body that is there, and the room that it takes until its last byte is written.
    pub(crate) fn held(bytes: Bytes, room: Reservation) -> Self {
        Self::full(along_with(bytes, room))
    }

    /// The same, and what is to be kept until the last byte of it is written. A small one is written at once.
    pub(crate) fn keeping(self, kept: impl Send + Sync + 'static) -> Self {
        match self {
            Self::Full(Some(bytes)) if bytes.len() > SMALL_BYTES => Self::full(along_with(bytes, kept)),
            Self::Stream(pieces) => Self::breakable(pieces.inspect(move |_| {
                let _ = &kept;
            })),
            other => other,
        }
    }

    /// The same, paid for by `spending` as it is sent. A request whose answer comes in pieces lasts as long as they do.
    pub(crate) fn charged_to(self, spending: Spending) -> Self {
        match self {
            Self::Stream(pieces) => {
                Self::breakable(pieces.inspect_ok(move |piece| spending.bytes(piece.len())))
            }
            whole => {
                spending.bytes(whole.known_len().unwrap_or(0));
                whole
            }
        }
    }

    /// A body that comes in pieces, none of them empty.
    pub(crate) fn stream(pieces: impl Stream<Item = Bytes> + Send + 'static) -> Self {
        Self::breakable(pieces.map(Ok))
    }

    /// The same, which may break off.
    pub(crate) fn breakable(pieces: impl Stream<Item = Result<Bytes, BrokenOff>> + Send + 'static) -> Self {
        Self::Stream(pieces.boxed())
    }

    /// Whether it may take a while to write.
    pub(crate) fn is_long(&self) -> bool {
        self.known_len().is_none_or(|len| len > SMALL_BYTES)
    }

    /// Its length, if that is known.
    pub(crate) fn known_len(&self) -> Option<usize> {
        match self {
            Self::Empty => Some(0),
            Self::Full(bytes) => Some(bytes.as_ref().map_or(0, Bytes::len)),
            Self::Stream(_) => None,
        }
    }
}

/// The same bytes, and what goes with them when they are dropped.
pub(crate) fn along_with(bytes: Bytes, kept: impl Send + 'static) -> Bytes {
    Bytes::from_owner(Held { bytes, _kept: kept })
}

struct Held<T> {
    bytes: Bytes,
    _kept: T,
}

impl<T> AsRef<[u8]> for Held<T> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl HttpBody for Body {
    type Data = Bytes;
    type Error = BrokenOff;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BrokenOff>>> {
        match &mut *self {
            Self::Empty => Poll::Ready(None),
            Self::Full(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Self::Stream(pieces) => pieces.poll_next_unpin(context).map_ok(Frame::data),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Empty | Self::Full(None))
    }

    fn size_hint(&self) -> SizeHint {
        self.known_len()
            .map_or_else(SizeHint::new, |len| SizeHint::with_exact(len as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_in_pieces_takes_what_is_counted() {
        const MOST: usize = 100_000;
        let budget = Budget::new(MOST);
        let mut reading = Reading {
            received: Vec::new(),
            room: None,
            most: MOST,
            limits: ReadLimits {
                bytes: MOST,
                idle: Duration::ZERO,
                total: Duration::ZERO,
            },
            budget: &budget,
        };
        reading.append(b"tiny").expect("room");
        assert!(reading.room.is_none() && reading.received.capacity() < 100);
        while reading.received.len() + 10_000 <= MOST {
            reading.append(&[b'x'; 10_000]).expect("room");
            let counted = reading.room.as_ref().map_or(SMALL_BYTES, Reservation::bytes);
            assert!(reading.received.capacity() <= counted, "{counted}");
        }
        assert!(reading.append(&[b'x'; 10_000]).is_err());
    }
}
