//! Divides a transfer into spans and batches, which are processed concurrently.

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use holdfast_client::ScanItem;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::MAX_BATCH_OPS;
use tokio_util::task::AbortOnDropHandle;

use crate::error::{Error, Result};

/// Size from which a batch takes no more rows. With one more row of the maximum size, its base64
/// form is still within the router's body limit.
const BATCH_BYTES: usize = 512 << 10;

/// Returns the parts of `span` between the `holes`, which are `[start, end)` and sorted by start.
/// An empty hole splits the span.
pub(super) fn cut(mut span: Span, holes: &[(Bytes, Bytes)]) -> Vec<Span> {
    let mut parts = Vec::new();
    for (start, end) in holes {
        parts.extend(span.before(start));
        match span.starting_at(end) {
            Some(rest) => span = rest,
            None => return parts,
        }
    }
    parts.push(span);
    parts
}

/// Returns the next rows of a fused stream, or none at its end.
pub(super) async fn next_batch<S, E>(rows: &mut S) -> Result<Vec<ScanItem>, E>
where
    S: Stream<Item = Result<ScanItem, E>> + Unpin,
{
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < MAX_BATCH_OPS
        && bytes < BATCH_BYTES
        && let Some(row) = rows.try_next().await?
    {
        bytes += row_bytes(&row);
        batch.push(row);
    }
    Ok(batch)
}

pub(super) fn row_bytes(row: &ScanItem) -> usize {
    row.key.len() + row.record.value.len()
}

/// Runs a request as a task, because its JSON takes most of a transfer's CPU time. Dropping the
/// future cancels the task.
pub(super) async fn spawn_request<T: Send + 'static>(
    request: impl Future<Output = Result<T, holdfast_client::Error>> + Send + 'static,
) -> Result<T> {
    let joined = AbortOnDropHandle::new(tokio::spawn(request)).await;
    joined.map_err(anyhow::Error::from)?.map_err(Error::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_have_each_key_outside_the_holes_once() {
        let holes = [
            ("", ""),
            ("a", "c"),
            ("d", "d"),
            ("e", "g"),
            ("f", "f"),
            ("x", "x"),
        ]
        .map(|(start, end)| (Bytes::from(start), Bytes::from(end)));
        let span = |(start, end): (&'static str, &'static str)| Span::new(start, end).unwrap();
        let parts = [("", "a"), ("c", "d"), ("d", "e"), ("g", "x"), ("x", "")].map(span);
        assert_eq!(cut(Span::everything(), &holes), parts);
        assert_eq!(cut(span(("b", "f")), &holes), parts[1..3]);
        assert!(cut(span(("e", "g")), &holes).is_empty());
    }
}
