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
use holdfast_common::clock;
use http::Response;
use http::header::{CONTENT_LENGTH, DATE};
use http_body_util::BodyExt;
use tokio::sync::oneshot;

use super::date;
use crate::http::body::{self, Body, BrokenOff};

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
#[path = "answer_test.rs"]
mod tests;
