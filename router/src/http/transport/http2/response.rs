//! Sends an answer on its stream.
//!
//! `h2` takes what it is given into its buffers, read or not. So a long answer is given piece by piece, and is over only when the last is
//! written. A client that leaves one unread loses that answer and keeps its connection, over which it may be busy with others: what such an
//! answer holds is everybody's, a scan's place or memory. Short ones need no timer, for they hold nothing that is counted.

use std::convert::Infallible;
use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use holdfast_common::env::clock;
use http::Response;
use http::header::{CONTENT_LENGTH, DATE};
use http_body_util::BodyExt;
use tokio::sync::oneshot;

use super::date;
use crate::http::transport::body;
use crate::http::transport::body::{Body, BrokenOff};

/// Bytes of a long answer that the connection is given at once; the next follow when these are on their way to the socket, whose buffer has
/// enough to keep the line busy meanwhile. Two frames of the usual size: fewer cost a wake-up each, and more take too long where many
/// answers share a slow line, for a client's patience is measured by the piece. For 128 of them 1 Mbit/s takes 34 seconds.
const PIECE_BYTES: usize = 32 * 1024;

/// Why an answer was not sent to its end.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unsent {
    /// The client took its request back, or the connection has ended.
    #[error(transparent)]
    Stream(#[from] h2::Error),
    /// There was no more of it.
    #[error(transparent)]
    Body(#[from] BrokenOff),
    /// A piece was not written in time.
    #[error("it was left unread")]
    Unread,
}

/// Sends `response`. A piece of a long one has to be written within `patience`.
pub(super) async fn send(
    response: Response<Body>,
    mut reply: SendResponse<Bytes>,
    patience: Duration,
) -> Result<(), Unsent> {
    let (mut head, body) = response.into_parts();
    let (length, is_long) = (body.known_len(), body.is_long());
    head.headers.insert(DATE, date::now());
    if let Some(length @ 1..) = length {
        head.headers.insert(CONTENT_LENGTH, length.into());
    }
    let mut stream = reply.send_response(Response::from_parts(head, ()), length == Some(0))?;
    match body {
        _ if length == Some(0) => Ok(()),
        Body::Full(Some(bytes)) if !is_long => Ok(stream.send_data(bytes, true)?),
        long => {
            // A place of its own, so that short ones need not carry it.
            let sent = Box::pin(send_long(long, &mut stream, patience)).await;
            sent.inspect_err(|why| match why {
                Unsent::Body(_) => stream.send_reset(Reason::INTERNAL_ERROR),
                Unsent::Unread => stream.send_reset(Reason::CANCEL),
                Unsent::Stream(_) => {}
            })
        }
    }
}

async fn send_long(body: Body, stream: &mut SendStream<Bytes>, patience: Duration) -> Result<(), Unsent> {
    let mut parts = body.into_data_stream();
    loop {
        let part = tokio::select! {
            biased;
            reason = poll_fn(|context| stream.poll_reset(context)) => return Err(h2::Error::from(reason?).into()),
            part = parts.next() => part.transpose()?,
        };
        let Some(mut part) = part else {
            return Ok(stream.send_data(Bytes::new(), true)?);
        };
        while !part.is_empty() {
            // A piece is dropped once it is written, or never will be: then the other end hears of it.
            let (unwritten, written) = oneshot::channel::<Infallible>();
            let piece = part.split_to(part.len().min(PIECE_BYTES));
            stream.send_data(body::along_with(piece, unwritten), false)?;
            if clock::timeout(patience, written).await.is_err() {
                return Err(Unsent::Unread);
            }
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

    const PATIENCE: Duration = Duration::from_secs(10);

    /// Sends `body` to a client that has room for `window` bytes: what that sees, and how sending ends.
    async fn answer(body: Body, window: usize) -> (Response<RecvStream>, JoinHandle<Result<(), Unsent>>) {
        let (near, far) = tokio::io::duplex(1024);
        let mut client = h2::client::Builder::new();
        let client = client
            .initial_window_size(window as u32)
            .handshake::<_, Bytes>(far);
        let (mut client, connection) = client.await.expect("HTTP/2");
        tokio::spawn(connection);
        let request = Request::get("http://router/").body(()).expect("a request");
        let (response, _) = client.send_request(request, true).expect("room for a request");
        let mut server = h2::server::handshake(near).await.expect("HTTP/2");
        let (_, reply) = server.accept().await.expect("a request").expect("a sound one");
        // The connection outlasts the stream.
        tokio::spawn(async move { (server.accept().await, client) });
        let sent = tokio::spawn(send(Response::new(body), reply, PATIENCE));
        (response.await.expect("an answer"), sent)
    }

    /// Reads a body with a pause after each part: how long it is, or why it was reset.
    async fn read(response: Response<RecvStream>, pause: Duration) -> Result<usize, Option<Reason>> {
        let (mut body, mut taken) = (response.into_body(), 0);
        while let Some(data) = body.data().await {
            let data = data.map_err(|error| error.reason())?;
            taken += data.len();
            clock::sleep(pause).await;
            body.flow_control()
                .release_capacity(data.len())
                .expect("what was taken");
        }
        Ok(taken)
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_slowly_gets_all_of_an_answer_of_any_length() {
        for length in [
            0,
            1,
            body::SMALL_BYTES,
            body::SMALL_BYTES + 1,
            4 * PIECE_BYTES + 1,
        ] {
            let (response, _) = answer(Body::full(vec![b'x'; length]), PIECE_BYTES / 2).await;
            let told = response.headers().get(CONTENT_LENGTH).cloned();
            assert_eq!(told, (length > 0).then(|| length.into()));
            assert!(response.headers().contains_key(DATE));
            assert_eq!(read(response, PATIENCE / 3).await, Ok(length));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_an_answer_keeps_is_kept_while_its_last_byte_is_unread_but_not_for_ever() {
        let kept = Arc::new(());
        let body = Body::stream(stream::iter([Bytes::from_static(b"four")]));
        let (response, sent) = answer(body.keeping(kept.clone()), 3).await;
        clock::sleep(PATIENCE / 2).await;
        assert_eq!(Arc::strong_count(&kept), 2);
        assert!(matches!(sent.await, Ok(Err(Unsent::Unread))));
        assert_eq!(Arc::strong_count(&kept), 1);
        assert_eq!(read(response, Duration::ZERO).await, Err(Some(Reason::CANCEL)));
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_breaks_off_does_not_look_whole() {
        let body = Body::breakable(stream::iter([Ok(Bytes::from_static(b"some")), Err(BrokenOff)]));
        let (response, _) = answer(body, PIECE_BYTES).await;
        assert_eq!(
            read(response, Duration::ZERO).await,
            Err(Some(Reason::INTERNAL_ERROR))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_has_nothing_to_say_lasts_until_its_client_lets_go() {
        let (response, mut sent) = answer(Body::stream(stream::pending()), PIECE_BYTES).await;
        assert!(clock::timeout(5 * PATIENCE, &mut sent).await.is_err());
        drop(response);
        let ended = clock::timeout(PATIENCE, sent).await;
        assert!(matches!(ended, Ok(Ok(Err(Unsent::Stream(_))))), "{ended:?}");
    }
}
