//! Exports: all rows of one moment, as a stream that is whole or ends with an error.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, Stream, TryStreamExt};
use reqwest::Method;
use serde_json::Value;

use crate::body_stream::{Incoming, cut};
use crate::client::Client;
use crate::encoding;
use crate::error::Error;
use crate::lines::LineBuffer;
use crate::scan::Scan;

/// A row of an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exported {
    /// Its key.
    pub key: Bytes,
    /// Its value.
    pub value: Bytes,
    /// When it ceases to exist, milliseconds since the Unix epoch; none if it does not.
    pub expires_ms: Option<u64>,
}

impl Client {
    /// Reads the rows that `which` selects (its direction and its limit do not count) as they were at one moment, in order, as a stream that
    /// is read as fast as it is polled. The moment lies between the first poll and the first row; writes wait for some milliseconds then, and
    /// stores keep the tables of that moment until the stream ends or is dropped.
    ///
    /// A router is asked again until it begins. Nobody can go on with a moment that has passed: when a connection breaks afterwards, the stream
    /// ends with [`Error::Unavailable`], and what came is to be thrown away.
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
    pub fn export(&self, which: Scan) -> impl Stream<Item = Result<Exported, Error>> + Send + use<> {
        let client = self.clone();
        let begun = async move {
            let path = format!("/v1/export?{}", which.named());
            let opened = client.open(&client.apart, Method::GET, &path, "application/x-ndjson");
            let taking = Taking {
                incoming: opened.await?,
                arrived: LineBuffer::default(),
                silence: client.options.timeout,
            };
            Ok::<_, Error>(stream::try_unfold(taking, |mut taking| async move {
                let next = taking.next().await?;
                Ok::<_, Error>(next.map(|row| (row, taking)))
            }))
        };
        stream::once(begun).try_flatten()
    }
}

/// An export under way.
struct Taking {
    incoming: Incoming,
    arrived: LineBuffer,
    /// How long nothing may come.
    silence: Duration,
}

impl Taking {
    async fn next(&mut self) -> Result<Option<Exported>, Error> {
        loop {
            if let Some(line) = self.arrived.line()? {
                return row(&line).map(Some);
            }
            match self.incoming.chunk_or_end(self.silence).await? {
                Some(chunk) => self.arrived.push(&chunk),
                None if self.arrived.is_empty() => return Ok(None),
                None => return Err(cut("it ended within a row")),
            }
        }
    }
}

fn row(line: &[u8]) -> Result<Exported, Error> {
    let line: Value = serde_json::from_slice(line).map_err(|error| Error::Nonsense(error.to_string()))?;
    let missing = |name: &str| Error::Nonsense(format!("a row without a {name}"));
    Ok(Exported {
        key: encoding::take(&line, "key")?.ok_or_else(|| missing("key"))?,
        value: encoding::take(&line, "value")?.ok_or_else(|| missing("value"))?,
        expires_ms: line["expires_ms"].as_u64(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock_router::{FakeRouter, cut, reply};

    const ROWS: &str =
        "{\"key\":\"a\",\"value\":\"1\",\"expires_ms\":1700}\n{\"key_base64\":\"/w==\",\"value\":\"\"}\n";

    async fn export(replies: Vec<String>) -> (Result<Vec<Exported>, Error>, Vec<String>) {
        let router = FakeRouter::start(replies).await;
        let client = Client::new(&router.address).expect("an address");
        let rows = client.export(Scan::prefix("a/")).try_collect().await;
        (rows, router.asked())
    }

    #[tokio::test]
    async fn an_export_that_comes_to_its_end_is_whole() {
        let (rows, asked) = export(vec![reply(503, "", ""), reply(200, "", ROWS)]).await;
        let row = |key: &'static [u8], value: &'static str, expires_ms| Exported {
            key: key.into(),
            value: value.into(),
            expires_ms,
        };
        let expected = vec![row(b"a", "1", Some(1_700)), row(b"\xff", "", None)];
        assert_eq!(rows.expect("an export"), expected);
        let path = "GET /v1/export?prefix=a%2F ";
        assert!(asked.iter().all(|asked| asked.starts_with(path)), "{asked:?}");
    }

    #[tokio::test]
    async fn an_export_that_broke_off_is_none() {
        // Within the answer, and by an answer that is whole and yet ends within a row.
        for broken in [cut(200, "", ROWS), reply(200, "", &ROWS[..ROWS.len() - 1])] {
            let (rows, asked) = export(vec![broken, reply(200, "", ROWS)]).await;
            assert!(matches!(rows, Err(Error::Unavailable(_))), "{rows:?}");
            assert_eq!(asked.len(), 1, "another moment would not go on with it");
        }
    }
}
