//! HTTP/2 connection that serves all its streams concurrently within its own task.
//!
//! It uses `h2` directly, because hyper cannot report when a response has been written or reset a
//! stalled stream ([ADR 21](../../../../docs/adr/0021-http2-connection-task.md)).

mod date;
mod response;

use std::future::poll_fn;
use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use crate::env::clock;
use crate::env::clock::Instant;
use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use h2::RecvStream;
use h2::server::{Builder, SendResponse};
use http::Request;

use super::incoming_body::{ConnWindow, IncomingBody, STREAM_WINDOW_BYTES};
use super::request_id::X_REQUEST_ID;
use super::server::{ConnError, HttpService, MAX_HEAD_BYTES};
use super::timeout_io::{ConnState, TimeoutSocket};

/// Maximum number of header lines, as in HTTP/1. With HPACK, one byte on the wire can encode a line
/// that takes a hundred bytes of memory.
const MAX_HEADER_LINES: usize = 100;

/// `h2` limits the small DATA frames that have arrived together, and counts 256 bytes of overhead
/// for each. This budget is large because a gRPC client can fill a stream's window with lease
/// keep-alives of 15 bytes.
const DATA_FRAME_BUDGET_BYTES: usize = 8 << 20;

/// State shared by the requests of one connection.
pub(super) struct Http2Connection<'a, S> {
    /// Service that handles the requests.
    pub service: &'a Arc<S>,
    /// Client identity and request counters.
    pub conn_state: &'a Arc<ConnState>,
    /// Maximum time to write one chunk of a long response.
    pub write_timeout: Duration,
}

impl<S: HttpService> Http2Connection<'_, S> {
    /// Serves until the client disconnects or a graceful close has completed. No request outlives
    /// this call.
    ///
    /// # Errors
    /// The socket failed, or the client violated the protocol.
    pub(super) async fn serve(&self, socket: TimeoutSocket) -> Result<(), ConnError> {
        // `h2` stops counting a stream once the client resets it, but its future stays in
        // `requests` until it is next polled. So `requests` needs a limit of its own.
        let max_pending_requests = 2 * S::MAX_STREAMS as usize;
        let window = ConnWindow::default();
        let mut window_bytes = window.bytes();
        let mut connection = Builder::new()
            .max_concurrent_streams(S::MAX_STREAMS)
            // A gRPC client cancels many calls at once when their common deadline expires.
            .max_pending_accept_reset_streams(S::MAX_STREAMS as usize)
            .data_frame_budget(DATA_FRAME_BUDGET_BYTES)
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(window_bytes)
            .max_header_list_size(MAX_HEAD_BYTES as u32)
            .handshake(socket)
            .await?;

        let mut close_requested = pin!(self.conn_state.close_requested().fuse());
        let mut requests = FuturesUnordered::new();
        let mut is_first = true;
        poll_fn(|context| {
            if close_requested.as_mut().poll(context).is_ready() {
                connection.graceful_shutdown();
            }

            // Read the clocks once for all requests in this poll.
            let mut received_at = None;
            date::refresh();
            // `poll_accept` also drives socket reads and writes the responses of the previous poll.
            while requests.len() < max_pending_requests {
                match connection.poll_accept(context)? {
                    Poll::Ready(Some((request, _)))
                        if request.headers().len() > MAX_HEADER_LINES =>
                    {
                        return Poll::Ready(Err(
                            h2::Error::from(h2::Reason::ENHANCE_YOUR_CALM).into()
                        ));
                    }
                    Poll::Ready(Some((request, reply))) => {
                        let received_at = *received_at.get_or_insert_with(clock::now);
                        requests.push(self.serve_stream(
                            request,
                            reply,
                            &window,
                            received_at,
                            mem::take(&mut is_first),
                        ));
                    }
                    Poll::Ready(None) => return Poll::Ready(Ok(())),
                    Poll::Pending => break,
                }
            }

            // At the limit, `poll_accept` has not returned `Pending`, so it may not wake this task.
            if requests.len() == max_pending_requests {
                context.waker().wake_by_ref();
            }

            while let Poll::Ready(Some(())) = requests.poll_next_unpin(context) {}
            // The request bodies may have changed the size of the connection's flow-control window.
            if window_bytes != window.bytes() {
                window_bytes = window.bytes();
                connection.set_target_window_size(window_bytes);
            }
            Poll::Pending
        })
        .await
    }

    /// Serves one request unless the client resets its stream. The future is moved several times,
    /// so it is boxed to make the moves cheap.
    fn serve_stream(
        &self,
        request: Request<RecvStream>,
        mut reply: SendResponse<Bytes>,
        window: &ConnWindow,
        received_at: Instant,
        is_first: bool,
    ) -> impl Future<Output = ()> {
        let (head, body) = request.into_parts();
        let body = IncomingBody::from_http2(body, &head.headers, window);
        let serving = S::serve(self.service, head, body, self.conn_state, received_at);
        let mut serving = Box::pin(serving);
        async move {
            let mut response = tokio::select! {
                biased;
                response = &mut serving => response,
                _ = poll_fn(|context| reply.poll_reset(context)) => return,
            };
            drop(serving);
            // HPACK indexes a header name only together with a value. Indexing the first request's
            // ID lets later responses refer to the name by index.
            if is_first && let Some(id) = response.headers_mut().get_mut(X_REQUEST_ID) {
                id.set_sensitive(false);
            }
            if let Err(error) = response::send(response, reply, self.write_timeout).await {
                tracing::debug!(%error, "cannot send response to client");
            }
        }
    }
}
