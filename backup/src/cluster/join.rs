//! A merge join of two streams that are sorted by key.

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};

/// Returns each key of either stream once, in order, with its value on each side.
pub(super) fn join<A, B, E>(
    left: impl Stream<Item = Result<(Bytes, A), E>>,
    right: impl Stream<Item = Result<(Bytes, B), E>>,
) -> impl Stream<Item = Result<(Bytes, Option<A>, Option<B>), E>> {
    let state = (Box::pin(left.fuse()), Box::pin(right.fuse()), None, None);
    stream::try_unfold(state, |(mut left, mut right, a, b)| async move {
        let mut a = match a {
            None => left.try_next().await?,
            pending => pending,
        };
        let mut b = match b {
            None => right.try_next().await?,
            pending => pending,
        };
        let keys = [a.as_ref().map(|a| &a.0), b.as_ref().map(|b| &b.0)];
        let Some(key) = keys.into_iter().flatten().min().cloned() else {
            return Ok::<_, E>(None);
        };
        let in_left = a.take_if(|a| a.0 == key).map(|a| a.1);
        let in_right = b.take_if(|b| b.0 == key).map(|b| b.1);
        Ok(Some(((key, in_left, in_right), (left, right, a, b))))
    })
}
