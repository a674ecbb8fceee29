//! Charges response bodies to the byte limit of their user.

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, TryStreamExt};

use super::body::{Body, BodyAborted};
use crate::auth::quota::QuotaGuard;
use crate::auth::usage::Meter;

/// Charges `body` to a quota as it is sent. A streamed response counts as an in-flight request
/// until the stream ends.
pub(crate) fn with_quota(body: Body, quota_guard: QuotaGuard, meter: &Meter) -> Body {
    match body {
        Body::Stream(chunks) => Body::try_stream(throttle(chunks, quota_guard, meter.clone())),
        complete => {
            quota_guard.charge_bytes(complete.known_len().unwrap_or(0));
            complete
        }
    }
}

/// Slows `chunks` down to the byte limit of their principal.
fn throttle(
    chunks: BoxStream<'static, Result<Bytes, BodyAborted>>,
    quota: QuotaGuard,
    meter: Meter,
) -> impl Stream<Item = Result<Bytes, BodyAborted>> {
    let state = (chunks, (quota, meter), None::<Bytes>);
    futures::stream::try_unfold(state, |(mut chunks, user, mut rest)| async move {
        let (quota, meter) = &user;
        if rest.is_none() {
            rest = chunks.try_next().await?;
        }
        let Some(mut chunk) = rest else {
            return Ok(None);
        };
        let limit = quota.max_chunk_bytes();
        let rest = (chunk.len() > limit).then(|| chunk.split_off(limit));

        quota.wait_for_bytes(meter).await;
        quota.charge_bytes(chunk.len());
        Ok(Some((chunk, (chunks, user, rest))))
    })
}
