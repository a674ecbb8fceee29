//! Streaming response bodies with an idle timeout.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use reqwest::Response;
use reqwest::header::HeaderMap;

use super::encoding;
use crate::error::Error;
use crate::routers::RouterSet;

/// A response body that is being received.
pub(crate) struct BodyStream {
    headers: HeaderMap,
    body: BoxStream<'static, reqwest::Result<Bytes>>,
    routers: RouterSet,
    /// Index of the router that is sending the body.
    router_index: usize,
}

impl BodyStream {
    /// Wraps the response from the router at `router_index`.
    pub(crate) fn new(mut response: Response, routers: &RouterSet, router_index: usize) -> Self {
        Self {
            headers: std::mem::take(response.headers_mut()),
            body: response.bytes_stream().boxed(),
            routers: routers.clone(),
            router_index,
        }
    }

    /// Returns the revision of the snapshot that a scan or export reads.
    pub(crate) fn snapshot_revision(&self) -> Result<u64, Error> {
        encoding::header_number(&self.headers, "holdfast-revision")
    }

    /// Returns the next chunk of a body whose content marks its own end.
    ///
    /// # Errors
    /// Same as [`chunk_or_end`](Self::chunk_or_end). The end of the body is also an error, because
    /// the caller expects more data.
    pub(crate) async fn chunk(&mut self, idle_timeout: Duration) -> Result<Bytes, Error> {
        let chunk = self.chunk_or_end(idle_timeout).await?;
        chunk.ok_or_else(|| truncated("unexpected end of stream"))
    }

    /// Returns the next chunk, or `None` at the end of the body. A connection that is idle for
    /// `idle_timeout` counts as broken. After a broken connection, the client fails over to the
    /// next router.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if the connection is broken.
    pub(crate) async fn chunk_or_end(
        &mut self,
        idle_timeout: Duration,
    ) -> Result<Option<Bytes>, Error> {
        let reason = match tokio::time::timeout(idle_timeout, self.body.next()).await {
            Ok(Some(Ok(chunk))) => return Ok(Some(chunk)),
            Ok(None) => return Ok(None),
            Ok(Some(Err(error))) => error.to_string(),
            Err(_) => format!("no data for {idle_timeout:?}"),
        };
        self.routers.fail_over(self.router_index);
        Err(truncated(&reason))
    }
}

/// Builds the error for an incomplete response.
pub(crate) fn truncated(reason: &str) -> Error {
    Error::Unavailable(format!("incomplete response: {reason}"))
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn idle_timeout_fails_over_to_next_router() {
        let routers = RouterSet::new(vec!["a".to_owned(), "b".to_owned()]);
        let (router_index, _) = routers.current();
        let mut body_stream = BodyStream {
            headers: HeaderMap::new(),
            body: stream::pending().boxed(),
            routers: routers.clone(),
            router_index,
        };
        let result = body_stream.chunk(Duration::ZERO).await;
        assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
        assert_ne!(routers.current().0, router_index);
    }
}
