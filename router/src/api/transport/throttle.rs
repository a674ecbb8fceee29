//! Charges response bodies to the byte limit of their user.
//!
//! A user's rate limit includes bytes per second. A complete body is charged at once and sent
//! without delay. A streamed body waits before each chunk until the limit allows more.

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, TryStreamExt};

use super::body::{Body, BodyAborted};
use crate::auth::rate_limit::LimitGuard;
use crate::auth::usage::Meter;

/// Charges `body` to the rate limits as it is sent. A streamed response counts as an in-flight
/// request until the stream ends.
pub(crate) fn with_limits(body: Body, limit_guard: LimitGuard, meter: &Meter) -> Body {
    match body {
        Body::Stream(chunks) => Body::try_stream(throttle(chunks, limit_guard, meter.clone())),
        complete => {
            limit_guard.charge_bytes(complete.known_len().unwrap_or(0));
            complete
        }
    }
}

/// Slows `chunks` down to the byte limit of their principal.
fn throttle(
    chunks: BoxStream<'static, Result<Bytes, BodyAborted>>,
    limit_guard: LimitGuard,
    meter: Meter,
) -> impl Stream<Item = Result<Bytes, BodyAborted>> {
    // `rest` is the unsent part of a chunk that was divided.
    let state = (chunks, (limit_guard, meter), None::<Bytes>);
    futures::stream::try_unfold(state, |(mut chunks, user, mut rest)| async move {
        let (limit_guard, meter) = &user;
        if rest.is_none() {
            rest = chunks.try_next().await?;
        }
        let Some(mut chunk) = rest else {
            return Ok(None);
        };

        // A large chunk would cause a long pause before the next one, so send it in parts.
        let limit = limit_guard.max_chunk_bytes();
        let rest = (chunk.len() > limit).then(|| chunk.split_off(limit));

        limit_guard.wait_for_bytes(meter).await;
        limit_guard.charge_bytes(chunk.len());
        Ok(Some((chunk, (chunks, user, rest))))
    })
}
