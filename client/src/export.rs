//! Snapshot exports: a consistent stream of rows that either completes or ends with an error.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, Stream, TryStreamExt};
use reqwest::Method;
use serde_json::Value;

use crate::client::Client;
use crate::error::Error;
use crate::scan::Scan;
use crate::transport::body_stream::{BodyStream, truncated};
use crate::transport::encoding;
use crate::transport::lines::LineBuffer;

/// A row returned by an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportItem {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// Expiry time in milliseconds since the Unix epoch, or `None` if the key has no TTL.
    pub expires_ms: Option<u64>,
}

impl Client {
    /// Streams a consistent snapshot of the keys that `scan` selects, in key order. The scan's
    /// direction and limit are ignored. Rows are read only as fast as the stream is polled.
    ///
    /// The snapshot is taken between the first poll and the first row, which pauses writes for a
    /// few milliseconds. Stores retain the snapshot's SSTs until the stream ends or is dropped.
    ///
    /// The request is retried until the export starts, but a started export cannot be resumed. If
    /// the connection then breaks, the stream ends with [`Error::Unavailable`] and the caller must
    /// discard the rows it received.
    ///
    /// ```no_run
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// use futures::TryStreamExt;
    /// use holdfast_client::Scan;
    ///
    /// let accounts: Vec<_> = client.export(Scan::prefix("account/")).try_collect().await?;
    /// println!("{} accounts", accounts.len());
    /// # Ok(())
    /// # }
    /// ```
    pub fn export(
        &self,
        scan: Scan,
    ) -> impl Stream<Item = Result<ExportItem, Error>> + Send + use<> {
        let client = self.clone();
        let start = async move {
            let path = format!("/v1/export?{}", scan.span_query());
            let opened = client.open_stream(
                &client.streaming_http,
                Method::GET,
                &path,
                "application/x-ndjson",
            );
            let state = ExportState {
                body: opened.await?,
                buffer: LineBuffer::default(),
                idle_timeout: client.options.timeout,
            };
            Ok::<_, Error>(stream::try_unfold(state, |mut state| async move {
                let next = state.next().await?;
                Ok::<_, Error>(next.map(|row| (row, state)))
            }))
        };
        stream::once(start).try_flatten()
    }
}

/// State of a running export.
struct ExportState {
    body: BodyStream,
    buffer: LineBuffer,
    /// Maximum time to wait for the next chunk.
    idle_timeout: Duration,
}

impl ExportState {
    async fn next(&mut self) -> Result<Option<ExportItem>, Error> {
        loop {
            if let Some(line) = self.buffer.next_line()? {
                return parse_item(&line).map(Some);
            }
            match self.body.chunk_or_end(self.idle_timeout).await? {
                Some(chunk) => self.buffer.push(&chunk),
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(truncated("stream ended in the middle of a row")),
            }
        }
    }
}

fn parse_item(line: &[u8]) -> Result<ExportItem, Error> {
    let line: Value =
        serde_json::from_slice(line).map_err(|error| Error::InvalidResponse(error.to_string()))?;
    let missing = |name: &str| Error::InvalidResponse(format!("row has no {name}"));
    Ok(ExportItem {
        key: encoding::get_bytes(&line, "key")?.ok_or_else(|| missing("key"))?,
        value: encoding::get_bytes(&line, "value")?.ok_or_else(|| missing("value"))?,
        expires_ms: line["expires_ms"].as_u64(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock_router::{MockRouter, reply, truncated_reply};

    const ROWS: &str = "{\"key\":\"a\",\"value\":\"1\",\"expires_ms\":1700}\n\
        {\"key_base64\":\"/w==\",\"value\":\"\"}\n";

    async fn export(replies: Vec<String>) -> (Result<Vec<ExportItem>, Error>, Vec<String>) {
        let router = MockRouter::start(replies).await;
        let client = Client::new(&router.address).expect("create the client");
        let rows = client.export(Scan::prefix("a/")).try_collect().await;
        (rows, router.requests())
    }

    #[tokio::test]
    async fn export_retries_then_returns_all_rows() {
        let (rows, requests) = export(vec![reply(503, "", ""), reply(200, "", ROWS)]).await;
        let row = |key: &'static [u8], value: &'static str, expires_ms| ExportItem {
            key: key.into(),
            value: value.into(),
            expires_ms,
        };
        let expected = vec![row(b"a", "1", Some(1_700)), row(b"\xff", "", None)];
        assert_eq!(rows.expect("export succeeds"), expected);
        let path = "GET /v1/export?prefix=a%2F ";
        assert!(
            requests.iter().all(|requests| requests.starts_with(path)),
            "{requests:?}"
        );
    }

    #[tokio::test]
    async fn truncated_export_fails_without_retry() {
        // A broken connection, and a complete response whose last row is truncated.
        for truncated in [
            truncated_reply(200, "", ROWS),
            reply(200, "", &ROWS[..ROWS.len() - 1]),
        ] {
            let (rows, requests) = export(vec![truncated, reply(200, "", ROWS)]).await;
            assert!(matches!(rows, Err(Error::Unavailable(_))), "{rows:?}");
            assert_eq!(requests.len(), 1, "a retry would read a different snapshot");
        }
    }
}
