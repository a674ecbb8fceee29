//! A connection of HTTP/2, whose requests are served side by side, all by the connection's own task.
//!
//! The protocol is `h2`'s. It is used without hyper around it, which makes a task for each request and can't tell when an answer is
//! written ([ADR 21](../../../../docs/adr/0021-http2-connection-task.md)). What has come together is served together, and the answers that
//! are ready leave [in one write](coalescing).

mod coalescing;
mod date;
mod response;

use std::future::poll_fn;
use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use h2::RecvStream;
use h2::server::{Builder, SendResponse};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use http::Request;

use self::coalescing::Gathering;
use super::incoming_body::Upload;
use super::timeout_io::{Activity, Guarded};
use crate::http::codec::request_id::X_REQUEST_ID;
use crate::http::{Ended, Front, MAX_HEAD_BYTES};

/// Most requests at a time on one connection.
const MAX_STREAMS: u32 = 128;

/// Most that are held, with those that their client has taken back: they count no more for `h2`, and end when they are next looked at.
const MAX_HELD: usize = 2 * MAX_STREAMS as usize;

/// Bytes of a body that a client may send ahead of its being read: of one request, and of all on a connection.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 1024 * 1024;

/// What the requests of a connection share.
pub(crate) struct Connection<'a> {
    /// Who answers them.
    pub front: &'a Arc<Front>,
    /// What is known of the client.
    pub activity: &'a Arc<Activity>,
    /// Longest time that a piece of a long answer may take to be written.
    pub patience: Duration,
}

impl Connection<'_> {
    /// Serves until the client has left, or was dismissed and has its answers. No request outlasts this.
    ///
    /// # Errors
    /// The socket failed, or the client broke the protocol.
    pub(crate) async fn serve(&self, socket: Guarded) -> Result<(), Ended> {
        let socket = Gathering::new(socket);
        socket.during(self.converse(&socket)).await?
    }

    async fn converse(&self, socket: &Gathering<Guarded>) -> Result<(), Ended> {
        let mut protocol = Builder::new()
            .max_concurrent_streams(MAX_STREAMS)
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_header_list_size(MAX_HEAD_BYTES as u32)
            .handshake(socket)
            .await?;
        let mut dismissed = pin!(self.activity.dismissed().fuse());
        let mut requests = FuturesUnordered::new();
        let mut is_first = true;
        poll_fn(|context| {
            if dismissed.as_mut().poll(context).is_ready() {
                protocol.graceful_shutdown();
            }
            // The clocks are read once for all requests of a turn.
            let mut came = None;
            date::keep_up();
            // To accept is also what reads, and what writes the answers of the last turn.
            while requests.len() < MAX_HELD {
                match protocol.poll_accept(context)? {
                    Poll::Ready(Some((request, reply))) => {
                        let came = *came.get_or_insert_with(clock::now);
                        requests.push(self.stream(request, reply, came, mem::take(&mut is_first)));
                    }
                    Poll::Ready(None) => return Poll::Ready(Ok(())),
                    Poll::Pending => break,
                }
            }
            if requests.len() == MAX_HELD {
                context.waker().wake_by_ref();
            }
            // The client gets on with those while more are made.
            socket.release(context)?;
            while let Poll::Ready(Some(())) = requests.poll_next_unpin(context) {}
            Poll::Pending
        })
        .await
    }

    /// Serves one request, unless its client takes it back. It is handed on several times: a box is cheaper to hand on than what is in it.
    fn stream(
        &self,
        request: Request<RecvStream>,
        mut reply: SendResponse<Bytes>,
        came: Instant,
        is_first: bool,
    ) -> impl Future<Output = ()> {
        let (head, body) = request.into_parts();
        let body = Upload::of_http2(body, &head.headers);
        let mut served = Box::pin(self.front.serve(head, body, self.activity, came));
        async move {
            let mut response = tokio::select! {
                biased;
                response = &mut served => response,
                _ = poll_fn(|context| reply.poll_reset(context)) => return,
            };
            drop(served);
            // HPACK remembers a header's name only together with a value. With that of a connection's first request, no later answer spells the name out.
            if is_first && let Some(id) = response.headers_mut().get_mut(X_REQUEST_ID) {
                id.set_sensitive(false);
            }
            if let Err(error) = response::send(response, reply, self.patience).await {
                tracing::debug!(%error, "an answer did not reach its client");
            }
        }
    }
}
