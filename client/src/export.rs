//! Exports: snapshot scans whose revision the cluster retains until they finish.

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use serde_json::Value;

use crate::client::Client;
use crate::error::Error;
use crate::scan::{Endpoint, Scan, ScanState};
use crate::transport::encoding;

/// A row returned by an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportItem {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// Expiry time in milliseconds since the Unix epoch, or `None` if the key has no TTL.
    pub expires_ms: Option<u64>,
    /// ID of the lease that the key is attached to.
    pub lease: Option<u64>,
}

/// A running export.
pub struct Export {
    /// Revision of the snapshot.
    pub revision: u64,
    /// The rows in key order, read only as fast as the stream is polled. The stream ends after the
    /// first error.
    pub rows: BoxStream<'static, Result<ExportItem, Error>>,
}

impl Client {
    /// Exports a snapshot of the keys that `scan` selects. The scan's direction and limit are
    /// ignored. Unlike a scan, an export keeps its revision from being compacted while it runs.
    ///
    /// If the connection breaks, the export resumes at the same revision, on another router if
    /// necessary. It fails after [`ClientOptions::timeout`](crate::ClientOptions::timeout) without
    /// progress.
    ///
    /// ```no_run
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// use futures::TryStreamExt;
    /// use holdfast_client::Scan;
    ///
    /// let export = client.export(Scan::prefix("account/")).await?;
    /// let accounts: Vec<_> = export.rows.try_collect().await?;
    /// println!("{} accounts at revision {}", accounts.len(), export.revision);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Error`], [`Error::is_compacted`] and [`Error::is_future_revision`].
    pub async fn export(&self, mut scan: Scan) -> Result<Export, Error> {
        (scan.reverse, scan.limit) = (false, None);
        let mut state = ScanState::new(self, scan, Endpoint::Export);
        let revision = state.open().await?;
        let rows = state.into_stream(parse_item).boxed();
        Ok(Export { revision, rows })
    }
}

fn parse_item(key: Bytes, line: &Value) -> Result<ExportItem, Error> {
    Ok(ExportItem {
        key,
        value: encoding::get_bytes(line, "value")?.ok_or_else(|| encoding::missing("value"))?,
        expires_ms: line["expires_ms"].as_u64(),
        lease: line["lease"].as_str().and_then(|id| id.parse().ok()),
    })
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;

    use super::*;
    use crate::ReadAt;
    use crate::mock_router::{MockRouter, reply, truncated_reply};

    const SNAPSHOT: &str = "Holdfast-Revision: 9\r\n";
    const FIRST: &str = "{\"key\":\"a\",\"value\":\"1\",\"expires_ms\":1700}\n";
    const SECOND: &str = "{\"key_base64\":\"Yf8=\",\"value\":\"\"}\n";

    async fn export(replies: Vec<String>) -> (Result<Vec<ExportItem>, Error>, Vec<String>) {
        let router = MockRouter::start(replies).await;
        let client = Client::new(&router.address).expect("create the client");
        let scan = Scan::prefix("a").reverse().at(ReadAt::Time("T+1".into()));
        let export = client.export(scan).await.expect("start the export");
        assert_eq!(export.revision, 9);
        (export.rows.try_collect().await, router.requests())
    }

    #[tokio::test]
    async fn export_resumes_at_its_revision_after_the_last_whole_row() {
        let row = |key: &'static [u8], value: &'static str, expires_ms| ExportItem {
            key: key.into(),
            value: value.into(),
            expires_ms,
            lease: None,
        };
        // A broken connection, and a complete response whose last row is truncated.
        for truncated in [
            truncated_reply(200, SNAPSHOT, FIRST),
            reply(200, SNAPSHOT, &[FIRST, SECOND.trim_end()].concat()),
        ] {
            let replies = vec![reply(503, "", ""), truncated, reply(200, SNAPSHOT, SECOND)];
            let (rows, requests) = export(replies).await;
            let expected = [row(b"a", "1", Some(1_700)), row(b"a\xff", "", None)];
            assert_eq!(rows.expect("export succeeds"), expected);
            assert!(requests[1].starts_with("GET /v1/export?prefix=a&at=T%2B1 "));
            assert!(requests[2].starts_with("GET /v1/export?start=a%00&end=b&revision=9 "));
        }
    }

    #[tokio::test]
    async fn export_fails_if_its_revision_was_compacted() {
        let replies = vec![truncated_reply(200, SNAPSHOT, FIRST), reply(410, "", "")];
        let (rows, _) = export(replies).await;
        assert!(rows.is_err_and(|error| error.is_compacted()));
    }
}
