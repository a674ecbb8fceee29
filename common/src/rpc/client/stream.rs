//! The client side of a response stream, with credit-based flow control.
//!
//! Items are buffered in a [`StreamInbox`] until they are polled. It never holds more than the
//! window plus one item, because the peer may send only as much as it has credit for, and credit is
//! granted as items are consumed.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures::Stream;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::conn::ClientConn;
use super::link::PeerLink;
use super::pending::{CallWaiter, NewCall, RpcResult};
use crate::env::clock::Instant;
use crate::rpc::error::{CloseReason, Error};
use crate::rpc::frame::{HEADER_LEN, STREAM_WINDOW};

/// Credit is returned to the peer once this many bytes have been consumed.
const GRANT_THRESHOLD_BYTES: usize = STREAM_WINDOW / 2;

/// Items shorter than this are copied. Otherwise a buffered item would pin its whole read buffer
/// (64 KiB) while counting only its own length against the window.
const COPY_THRESHOLD_BYTES: usize = 16 * 1024;

/// The receive buffer of one stream, filled by the connection's reader task.
#[derive(Debug, Default)]
pub(super) struct StreamInbox(Mutex<StreamInboxState>);

#[derive(Debug, Default)]
struct StreamInboxState {
    started: bool,
    items: VecDeque<Bytes>,
    /// The stream's final status, once it has ended. Reported after the buffered items.
    end: Option<Result<(), Error>>,
    /// Bytes received but not yet returned as credit. The last item may exceed the window.
    received: usize,
    /// Bytes consumed but not yet returned as credit.
    consumed: usize,
    waker: Option<Waker>,
}

/// The next item, and the credit in bytes to grant to the peer, if any.
type ItemAndCredit = (Result<Bytes, Error>, Option<u32>);

impl StreamInbox {
    /// Marks the stream as started by the peer.
    pub(super) fn start(&self) {
        self.update(|state| state.started = true);
    }

    /// Buffers an item. Fails if the peer has no credit left.
    pub(super) fn push_item(&self, body: Bytes) -> Result<(), CloseReason> {
        self.update(|state| {
            if state.received >= STREAM_WINDOW {
                return Err(CloseReason::Unexpected(
                    "stream exceeded its flow-control window",
                ));
            }
            state.received += window_cost(&body);
            state.items.push_back(if body.len() < COPY_THRESHOLD_BYTES {
                Bytes::copy_from_slice(&body)
            } else {
                body
            });
            Ok(())
        })
    }

    /// Marks the stream as successfully completed.
    pub(super) fn complete(&self) {
        self.update(|state| state.end = Some(Ok(())));
    }

    /// Ends the stream with an error, or with a unary response as its only item.
    pub(super) fn finish(&self, result: RpcResult) {
        self.update(|state| {
            state.started |= result.is_ok();
            state.end = Some(result.map(|body| state.items.push_back(body)));
        });
    }

    fn update<T>(&self, mutate: impl FnOnce(&mut StreamInboxState) -> T) -> T {
        let (result, waker) = {
            let mut state = self.0.lock();
            (mutate(&mut state), state.waker.take())
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        result
    }

    fn is_ended(&self) -> bool {
        self.0.lock().end.is_some()
    }

    fn poll_started(&self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        let mut state = self.0.lock();
        if state.started {
            return Poll::Ready(Ok(()));
        }
        match state.end.clone() {
            Some(end) => Poll::Ready(end),
            None => state.wait(context),
        }
    }

    fn poll_item(&self, context: &mut Context<'_>) -> Poll<Option<ItemAndCredit>> {
        let mut state = self.0.lock();
        if let Some(body) = state.items.pop_front() {
            state.consumed += window_cost(&body);
            let grant =
                (state.consumed >= GRANT_THRESHOLD_BYTES && state.end.is_none()).then(|| {
                    let bytes = std::mem::take(&mut state.consumed);
                    state.received -= bytes;
                    bytes as u32
                });
            return Poll::Ready(Some((Ok(body), grant)));
        }
        match &mut state.end {
            Some(end) => {
                let error = std::mem::replace(end, Ok(())).err();
                Poll::Ready(error.map(|error| (Err(error), None)))
            }
            None => state.wait(context),
        }
    }
}

impl StreamInboxState {
    fn wait<T>(&mut self, context: &mut Context<'_>) -> Poll<T> {
        match &mut self.waker {
            Some(waker) => waker.clone_from(context.waker()),
            None => self.waker = Some(context.waker().clone()),
        }
        Poll::Pending
    }
}

/// Returns the bytes that an item counts against the window. The header is included, so that empty
/// items are limited too.
fn window_cost(body: &Bytes) -> usize {
    HEADER_LEN + body.len()
}

/// Sends the request that opens a stream.
pub(super) fn open(
    link: &Arc<PeerLink>,
    method: u16,
    body: Bytes,
    deadline: Instant,
) -> OpenStream {
    let inbox = Arc::new(StreamInbox::default());
    let request = link.submit(NewCall {
        method,
        body,
        deadline,
        waiter: CallWaiter::Stream(inbox.clone()),
    });
    let stream = ResponseStream { inbox, request };
    Box::pin(async move {
        poll_fn(|context| stream.inbox.poll_started(context)).await?;
        Ok(stream)
    })
}

/// A future that resolves when the peer starts the stream or opening it fails.
pub type OpenStream = BoxFuture<'static, Result<ResponseStream, Error>>;

/// The items of a streaming response, in order. The stream ends after the last item or with an
/// error; an end without an error means that no item is missing. Dropping it cancels the stream on
/// the peer.
#[must_use = "dropping it cancels the stream"]
#[derive(Debug)]
pub struct ResponseStream {
    inbox: Arc<StreamInbox>,
    /// The connection and request ID, if the request was submitted.
    request: Option<(Arc<ClientConn>, u64)>,
}

impl Stream for ResponseStream {
    type Item = Result<Bytes, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = std::task::ready!(self.inbox.poll_item(context));
        Poll::Ready(next.map(|(item, grant)| {
            if let (Some(bytes), Some((conn, id))) = (grant, &self.request) {
                conn.grant(*id, bytes);
            }
            item
        }))
    }
}

impl Drop for ResponseStream {
    fn drop(&mut self) {
        if let Some((conn, id)) = &self.request
            && !self.inbox.is_ended()
        {
            conn.cancel(*id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn context() -> Context<'static> {
        Context::from_waker(Waker::noop())
    }

    #[test]
    fn exceeding_the_window_is_detected() {
        let inbox = StreamInbox::default();
        let item = Bytes::from(vec![0; STREAM_WINDOW]);
        assert!(inbox.push_item(item.clone()).is_ok());
        assert!(inbox.push_item(item).is_err());
    }

    #[test]
    fn small_item_does_not_pin_the_read_buffer() {
        let inbox = StreamInbox::default();
        let buffer = Bytes::from(vec![0; 64 * 1024]);
        inbox
            .push_item(buffer.slice(..100))
            .expect("within the window");
        assert!(buffer.is_unique());
    }

    #[test]
    fn credit_is_granted_in_batches() {
        let inbox = StreamInbox::default();
        let third = Bytes::from(vec![0; STREAM_WINDOW / 3]);
        for _ in 0..3 {
            inbox.push_item(third.clone()).expect("within the window");
        }
        let mut granted = Vec::new();
        for _ in 0..3 {
            let Poll::Ready(Some((Ok(_), grant))) = inbox.poll_item(&mut context()) else {
                panic!("expected an item")
            };
            granted.push(grant);
        }
        assert_eq!(
            granted,
            [
                None,
                Some(2 * (HEADER_LEN + STREAM_WINDOW / 3) as u32),
                None
            ]
        );
        assert!(inbox.poll_item(&mut context()).is_pending());
    }

    #[test]
    fn error_is_reported_once_after_the_items() {
        let inbox = StreamInbox::default();
        inbox.start();
        inbox
            .push_item(Bytes::from_static(b"item"))
            .expect("within the window");
        inbox.finish(Err(Error::Closed));
        let next = || match inbox.poll_item(&mut context()) {
            Poll::Ready(next) => next.map(|(item, _)| item),
            Poll::Pending => panic!("the stream must have ended"),
        };
        assert_eq!(next(), Some(Ok(Bytes::from_static(b"item"))));
        assert_eq!(next(), Some(Err(Error::Closed)));
        assert_eq!(next(), None);
    }
}
