//! Sends a response on an HTTP/2 stream, with backpressure and a write timeout.
//!
//! `h2` buffers whatever it is given, whether or not the client reads. A *long* response, one that
//! is streamed or large, is therefore handed over chunk by chunk and completes only when the last
//! chunk is written. It holds shared resources (a scan permit or memory), so its stream is reset if
//! the client leaves it unread. The connection stays open, since other streams may be active. Short
//! responses hold no counted resources and need no timer.

use std::convert::Infallible;
use std::future::poll_fn;
use std::time::Duration;

use crate::env::clock;
use bytes::Bytes;
use futures::StreamExt;
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http::Response;
use http::header::{CONTENT_LENGTH, DATE};
use http_body_util::BodyExt;
use tokio::sync::oneshot;

use super::date;
use crate::http::body::{self, Body, BodyAborted, Trailers};
use crate::http::pace::Pace;

/// Bytes of a long response handed to the connection at a time. The next chunk follows once this
/// one is on its way to the socket, whose buffer keeps the link busy in the meantime.
///
/// The size is two default frames. Smaller chunks cost a wake-up each. Larger ones take too long
/// when many responses share a slow link, because the write timeout applies per chunk: 128 chunks
/// take 34 seconds at 1 Mbit/s.
const CHUNK_BYTES: usize = 32 * 1024;

/// Chunks double up to this many bytes while each is written within [`FAST_WRITE`].
const FAST_CHUNK_BYTES: usize = 256 * 1024;
const FAST_WRITE: Duration = Duration::from_millis(20);

/// Reason why a response was not sent completely.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendResponseError {
    /// The client reset the stream, or the connection ended.
    #[error(transparent)]
    Stream(#[from] h2::Error),
    /// The body failed midway.
    #[error(transparent)]
    Body(#[from] BodyAborted),
    /// A chunk was not written within the timeout.
    #[error("client did not read the response in time")]
    WriteTimeout,
}

/// Sends `response`. Each chunk of a long response must be written within `write_timeout`.
pub(super) async fn send(
    response: Response<Body>,
    mut reply: SendResponse<Bytes>,
    write_timeout: Duration,
) -> Result<(), SendResponseError> {
    let (mut head, body) = response.into_parts();
    let length = body.known_len();
    let is_long = body.is_long();
    let is_rejection = !head.status.is_success();
    head.headers.insert(DATE, date::now());
    let trailers = head.extensions.remove::<Trailers>();
    // The shared resource that the response holds until it is sent, if any.
    let held = head.extensions.remove();
    if let (Some(length @ 1..), None) = (length, &trailers) {
        head.headers.insert(CONTENT_LENGTH, length.into());
    }

    let mut stream = reply.send_response(Response::from_parts(head, ()), length == Some(0))?;

    // A rejection can be sent while the client is still sending its request. If the client's
    // flow-control window is also too small for the body, dropping the stream fails a debug
    // assertion in `h2`. So send such a response like a long one, which keeps the stream until the
    // body is written.
    let is_blocked = is_rejection && !is_long && {
        stream.reserve_capacity(length.unwrap_or(0));
        stream.capacity() < length.unwrap_or(0)
    };
    match body {
        _ if length == Some(0) => return Ok(()),
        Body::Full(Some(bytes)) if !is_long && !is_blocked => {
            stream.send_data(bytes, trailers.is_none())?
        }
        long => {
            let pace = Pace::new(held);
            // Boxed to keep the future of short responses small.
            let result = Box::pin(send_long(long, &mut stream, pace, write_timeout)).await;
            result.inspect_err(|error| match error {
                SendResponseError::Stream(_) => {}
                // A response with trailers is gRPC. It gets `INTERNAL_ERROR` instead, because an
                // etcd client does not resume its watches after `CANCEL`.
                SendResponseError::WriteTimeout if trailers.is_none() => {
                    stream.send_reset(Reason::CANCEL)
                }
                _ => stream.send_reset(Reason::INTERNAL_ERROR),
            })?;
            if trailers.is_none() {
                stream.send_data(Bytes::new(), true)?;
            }
        }
    }

    if let Some(trailers) = trailers {
        stream.send_trailers(trailers.to_headers())?;
    }
    Ok(())
}

/// Sends `body` one chunk at a time. Fails if a chunk takes longer than `write_timeout`, or if
/// `pace` finds the client too slow while other requests wait for the resource that it holds.
async fn send_long(
    body: Body,
    stream: &mut SendStream<Bytes>,
    mut pace: Pace,
    write_timeout: Duration,
) -> Result<(), SendResponseError> {
    let mut parts = body.into_data_stream();
    let mut chunk_bytes = CHUNK_BYTES;
    loop {
        let part = tokio::select! {
            biased;
            reason = poll_fn(|context| stream.poll_reset(context)) => {
                return Err(h2::Error::from(reason?).into())
            }
            part = parts.next() => part.transpose()?,
        };
        let Some(mut part) = part else {
            return Ok(());
        };
        while !part.is_empty() {
            // `h2` drops a chunk once it is written or never will be, which closes the channel.
            let (drop_guard, written) = oneshot::channel::<Infallible>();
            let len = part.len().min(chunk_bytes);
            let started = clock::now();
            stream.send_data(body::attach_guard(part.split_to(len), drop_guard), false)?;
            if pace.run(started + write_timeout, written).await.is_none() {
                return Err(SendResponseError::WriteTimeout);
            }
            pace.record(len);

            let is_fast = clock::now() - started < FAST_WRITE;
            chunk_bytes = if is_fast {
                FAST_CHUNK_BYTES.min(2 * chunk_bytes)
            } else {
                CHUNK_BYTES
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::stream;
    use h2::RecvStream;
    use http::Request;
    use tokio::task::JoinHandle;

    use super::*;

    const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

    /// Sends `body` to a client with a flow-control window of `window` bytes. Returns the client's
    /// response and the sending task.
    async fn send_to_client(
        body: Body,
        window: usize,
    ) -> (
        Response<RecvStream>,
        JoinHandle<Result<(), SendResponseError>>,
    ) {
        let (server_io, client_io) = tokio::io::duplex(1024);
        let mut client = h2::client::Builder::new();
        let client = client
            .initial_window_size(window as u32)
            .handshake::<_, Bytes>(client_io);
        let (mut client, connection) = client.await.expect("HTTP/2 handshake");
        tokio::spawn(connection);
        let request = Request::get("http://router/")
            .body(())
            .expect("valid request");
        let (response, _) = client
            .send_request(request, true)
            .expect("send the request");
        let mut server = h2::server::handshake(server_io)
            .await
            .expect("HTTP/2 handshake");
        let (_, reply) = server
            .accept()
            .await
            .expect("an incoming request")
            .expect("valid request");
        // Keep the connection alive longer than the stream.
        tokio::spawn(async move { (server.accept().await, client) });
        let sent = tokio::spawn(send(Response::new(body), reply, WRITE_TIMEOUT));
        (response.await.expect("receive a response"), sent)
    }

    /// Reads a body, pausing after each frame. Returns its length or the reset reason.
    async fn read(
        response: Response<RecvStream>,
        pause: Duration,
    ) -> Result<usize, Option<Reason>> {
        let mut body = response.into_body();
        let mut received = 0;
        while let Some(data) = body.data().await {
            let data = data.map_err(|error| error.reason())?;
            received += data.len();
            clock::sleep(pause).await;
            body.flow_control()
                .release_capacity(data.len())
                .expect("release flow-control capacity");
        }
        Ok(received)
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_receives_the_complete_response() {
        for length in [
            0,
            1,
            body::SMALL_BYTES,
            body::SMALL_BYTES + 1,
            4 * CHUNK_BYTES + 1,
        ] {
            let (response, _) =
                send_to_client(Body::full(vec![b'x'; length]), CHUNK_BYTES / 2).await;
            let content_length = response.headers().get(CONTENT_LENGTH).cloned();
            assert_eq!(content_length, (length > 0).then(|| length.into()));
            assert!(response.headers().contains_key(DATE));
            assert_eq!(read(response, WRITE_TIMEOUT / 3).await, Ok(length));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unread_response_holds_its_guard_until_the_timeout() {
        let guard = Arc::new(());
        let body = Body::stream(stream::iter([Bytes::from_static(b"four")]));
        let (response, sent) = send_to_client(body.with_guard(guard.clone()), 3).await;
        clock::sleep(WRITE_TIMEOUT / 2).await;
        assert_eq!(Arc::strong_count(&guard), 2);
        assert!(matches!(
            sent.await,
            Ok(Err(SendResponseError::WriteTimeout))
        ));
        assert_eq!(Arc::strong_count(&guard), 1);
        assert_eq!(
            read(response, Duration::ZERO).await,
            Err(Some(Reason::CANCEL))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn aborted_body_resets_the_stream() {
        let body = Body::try_stream(stream::iter([
            Ok(Bytes::from_static(b"some")),
            Err(BodyAborted),
        ]));
        let (response, _) = send_to_client(body, CHUNK_BYTES).await;
        assert_eq!(
            read(response, Duration::ZERO).await,
            Err(Some(Reason::INTERNAL_ERROR))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn idle_stream_stays_open_until_the_client_cancels() {
        let (response, mut sent) =
            send_to_client(Body::stream(stream::pending()), CHUNK_BYTES).await;
        assert!(clock::timeout(5 * WRITE_TIMEOUT, &mut sent).await.is_err());
        drop(response);
        let result = clock::timeout(WRITE_TIMEOUT, sent).await;
        assert!(
            matches!(result, Ok(Ok(Err(SendResponseError::Stream(_))))),
            "{result:?}"
        );
    }
}
