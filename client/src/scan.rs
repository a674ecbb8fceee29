//! Streaming scans and counts. After a broken connection, a scan or export resumes at the same
//! revision, after the last row it received.

use bytes::Bytes;
use futures::{Stream, stream};
use reqwest::Method;
use serde_json::Value;

use crate::client::{Client, Record};
use crate::error::Error;
use crate::history::ReadAt;
use crate::transport::encoding;
use crate::transport::encoding::url_encode;
use crate::transport::lines::NdjsonStream;
use crate::transport::retry::StreamBackoff;

/// Maximum number of rows per request. The response is streamed.
const MAX_ROWS: u64 = 1_000_000;

/// A key range and scan options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scan {
    prefix: Option<Bytes>,
    start: Option<Bytes>,
    end: Option<Bytes>,
    pub(crate) reverse: bool,
    pub(crate) keys_only: bool,
    pub(crate) limit: Option<u64>,
    pub(crate) at: Option<ReadAt>,
}

/// A row returned by a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanItem {
    /// The key.
    pub key: Bytes,
    /// The record. Its value is empty in a keys-only scan.
    pub record: Record,
}

/// Result of [`Client::count`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Count {
    /// Number of keys.
    pub keys: u64,
    /// Revision of the snapshot that was counted.
    pub revision: u64,
}

impl Scan {
    /// Selects all keys.
    pub fn all() -> Self {
        Self::default()
    }

    /// Selects the keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        Self {
            prefix: Some(prefix.into()),
            ..Self::default()
        }
    }

    /// Selects the keys from `start` (inclusive) to `end` (exclusive).
    pub fn between(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self::all().bounds(Some(start.into()), Some(end.into()))
    }

    /// Scans, counts or exports as of a revision or time, instead of the current revision.
    #[must_use]
    pub fn at(mut self, at: impl Into<ReadAt>) -> Self {
        self.at = Some(at.into());
        self
    }

    /// Scans in descending key order.
    #[must_use]
    pub fn reverse(mut self) -> Self {
        self.reverse = true;
        self
    }

    /// Omits the values.
    #[must_use]
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Returns at most `rows` rows.
    #[must_use]
    pub fn limit(mut self, rows: u64) -> Self {
        self.limit = Some(rows);
        self
    }

    /// Sets the start (inclusive) and end (exclusive) keys. `None` means unbounded.
    #[must_use]
    pub fn bounds(mut self, start: Option<Bytes>, end: Option<Bytes>) -> Self {
        (self.start, self.end) = (start, end);
        self
    }

    /// Encodes the key range as query parameters, each preceded by `&`.
    fn span_params(&self) -> String {
        let bounds = [&self.prefix, &self.start, &self.end];
        let params = ["prefix", "start", "end"].into_iter().zip(bounds);
        params
            .filter_map(|(name, key)| Some(format!("&{name}={}", url_encode(key.as_ref()?))))
            .collect()
    }

    /// Encodes the key range as a non-empty query string. All keys are selected with an explicit
    /// `prefix=`.
    pub(crate) fn span_query(&self) -> String {
        let span_params = self.span_params();
        span_params
            .strip_prefix('&')
            .unwrap_or("prefix=")
            .to_owned()
    }

    /// Encodes the snapshot, if one is set, as a query parameter preceded by `&`.
    pub(crate) fn snapshot_param(&self) -> String {
        let at = self.at.as_ref();
        at.map_or_else(String::new, |at| format!("&{}", at.to_query()))
    }

    /// Encodes the key range and the options as query parameters, each preceded by `&`.
    fn query_params(&self) -> String {
        let mut params = self.span_params() + &self.snapshot_param();
        if self.reverse {
            params += "&reverse=true";
        }
        if self.keys_only {
            params += "&keys_only=true";
        }
        params
    }

    /// Returns the part of the scan that remains after the key `last`.
    pub(crate) fn resume_after(&self, last: &Bytes) -> Self {
        let mut remaining = self.clone();
        if let Some(prefix) = remaining.prefix.take() {
            remaining.start = Some(prefix.clone());
            remaining.end = prefix_end(&prefix);
        }
        remaining.limit = self.limit.map(|rows| rows.saturating_sub(1));
        if self.reverse {
            remaining.end = Some(last.clone());
        } else {
            remaining.start = Some([&last[..], &[0]].concat().into());
        }
        remaining
    }
}

/// Returns the smallest key greater than all keys that start with `prefix`, if there is one.
fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let last_index = prefix.iter().rposition(|byte| *byte != 0xff)?;
    let mut end = prefix[..=last_index].to_vec();
    end[last_index] += 1;
    Some(end.into())
}

impl Client {
    /// Streams one snapshot in key order. Rows are read only as fast as the stream is polled.
    ///
    /// The scan crosses range boundaries and survives range changes and broken connections. It
    /// fails after [`ClientOptions::timeout`](crate::ClientOptions::timeout) without progress, and
    /// ends after the first error. If it outlasts the history retention, it fails with
    /// [`Error::is_compacted`]. [`Client::export`] has no such limit.
    ///
    /// ```no_run
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// use futures::TryStreamExt;
    /// use holdfast_client::Scan;
    ///
    /// let mut users = std::pin::pin!(client.scan(Scan::prefix("user/")));
    /// while let Some(user) = users.try_next().await? {
    ///     println!("{:?} has {} bytes", user.key, user.record.value.len());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan(&self, scan: Scan) -> impl Stream<Item = Result<ScanItem, Error>> + Send + use<> {
        ScanState::new(self, scan, Endpoint::Scan).into_stream(|key, line| {
            let record = encoding::record(line)?;
            Ok(ScanItem { key, record })
        })
    }

    /// Counts the keys that `scan` selects in one snapshot. The scan's limit is ignored.
    ///
    /// # Errors
    /// See [`Error`], [`Error::is_compacted`] and [`Error::is_future_revision`].
    pub async fn count(&self, scan: Scan) -> Result<Count, Error> {
        let mut keys = 0;
        let mut query = scan.span_query() + &scan.snapshot_param();
        loop {
            let page = self.get_json(&format!("/v1/kv?count=true&{query}")).await?;
            keys += encoding::number(&page, "count")?;
            let Some(cursor) = page["next_cursor"].as_str() else {
                let revision = encoding::revision(&page)?;
                return Ok(Count { keys, revision });
            };
            query = format!("cursor={cursor}");
        }
    }
}

/// The endpoint that streams the rows.
#[derive(Clone, Copy)]
pub(crate) enum Endpoint {
    /// `/v1/kv`, which ends each page with a line that has the next cursor.
    Scan,
    /// `/v1/export`, which sends all rows in one response and has no such line.
    Export,
}

/// State of a running scan or export.
pub(crate) struct ScanState {
    endpoint: Endpoint,
    client: Client,
    remaining: Scan,
    lines: Option<NdjsonStream>,
    /// Cursor for the next page, as returned by the router.
    cursor: Option<String>,
    backoff: StreamBackoff,
    finished: bool,
}

impl ScanState {
    pub(crate) fn new(client: &Client, scan: Scan, endpoint: Endpoint) -> Self {
        Self {
            endpoint,
            client: client.clone(),
            remaining: scan,
            lines: None,
            cursor: None,
            backoff: StreamBackoff::new(client.options.timeout),
            finished: false,
        }
    }

    /// Requests the remaining rows and returns their revision. Later requests read at that
    /// revision, so that all rows belong to one snapshot.
    pub(crate) async fn open(&mut self) -> Result<u64, Error> {
        let (http, path) = match self.endpoint {
            Endpoint::Scan => (&self.client.http, self.path()),
            Endpoint::Export => {
                let query = self.remaining.span_query() + &self.remaining.snapshot_param();
                (&self.client.streaming_http, format!("/v1/export?{query}"))
            }
        };
        let lines = self.client.open_ndjson(http, Method::GET, &path).await?;
        let revision = lines.body.snapshot_revision()?;
        (self.lines, self.remaining.at) = (Some(lines), Some(revision.into()));
        Ok(revision)
    }

    /// Streams the rows. `parse` converts the key and the line of each.
    pub(crate) fn into_stream<T>(
        self,
        parse: fn(Bytes, &Value) -> Result<T, Error>,
    ) -> impl Stream<Item = Result<T, Error>> {
        stream::try_unfold(self, move |mut state| async move {
            match state.next().await? {
                Some((key, line)) => Ok(Some((parse(key, &line)?, state))),
                None => Ok(None),
            }
        })
    }

    async fn next(&mut self) -> Result<Option<(Bytes, Value)>, Error> {
        while !self.finished && self.remaining.limit != Some(0) {
            let Some(lines) = &mut self.lines else {
                self.open().await?;
                continue;
            };
            let line = match self.endpoint {
                Endpoint::Scan => lines.next().await.map(Some),
                Endpoint::Export => lines.next_or_end().await,
            };

            match line {
                Ok(None) => self.finished = true,
                Ok(Some(line)) => {
                    self.backoff.reset();
                    if let Some(key) = self.process_line(&line)? {
                        return Ok(Some((key, line)));
                    }
                }
                // The cursor points to the start of the broken page and would repeat its rows.
                Err(error) => {
                    (self.lines, self.cursor) = (None, None);
                    self.backoff.wait(error).await?;
                }
            }
        }
        Ok(None)
    }

    /// Returns the request path for the rest of the scan.
    fn path(&self) -> String {
        let limit = self.remaining.limit.unwrap_or(MAX_ROWS).min(MAX_ROWS);
        match &self.cursor {
            Some(cursor) if self.remaining.keys_only => {
                format!("/v1/kv?limit={limit}&keys_only=true&cursor={cursor}")
            }
            Some(cursor) => format!("/v1/kv?limit={limit}&cursor={cursor}"),
            None => format!("/v1/kv?limit={limit}{}", self.remaining.query_params()),
        }
    }

    /// Returns the key in `line`, or `None` for the last line of a page, which carries the next
    /// cursor.
    fn process_line(&mut self, line: &Value) -> Result<Option<Bytes>, Error> {
        if let Some(cursor) = line.get("next_cursor") {
            self.cursor = cursor.as_str().map(str::to_owned);
            self.finished = self.cursor.is_none();
            self.lines = None;
            return Ok(None);
        }
        let key = encoding::key(line)?;
        self.remaining = self.remaining.resume_after(&key);
        Ok(Some(key))
    }
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;

    use super::*;
    use crate::mock_router::{MockRouter, item, reply, truncated_reply};

    const SNAPSHOT: &str = "Holdfast-Revision: 9\r\n";

    #[tokio::test]
    async fn compaction_during_a_scan_is_reported() {
        let rows = format!("{}\n{{\"error\":{{}}}}\n", item("a", 7, "1"));
        let router = MockRouter::start(vec![reply(200, SNAPSHOT, &rows), reply(410, "", "")]).await;
        let client = Client::new(&router.address).expect("create the client");
        let result = client.scan(Scan::all()).try_collect::<Vec<_>>().await;
        assert!(result.is_err_and(|error| error.is_compacted()));
    }

    #[tokio::test]
    async fn count_adds_up_its_pages() {
        let router = MockRouter::start(vec![
            reply(200, "", r#"{"count":2,"revision":"9","next_cursor":"c"}"#),
            reply(200, "", r#"{"count":3,"revision":"9","next_cursor":null}"#),
        ])
        .await;
        let client = Client::new(&router.address).expect("create the client");
        let count = client.count(Scan::all()).await.expect("count succeeds");
        assert_eq!((count.keys, count.revision), (5, 9));
        assert!(router.requests()[1].contains("count=true&cursor=c&"));
    }

    #[tokio::test]
    async fn scan_survives_repeated_disconnects() {
        let first = format!("{}\n", item("a", 7, "1"));
        let mut last = item("b", 8, "2");
        last["expires_ms"] = 1_700.into();
        let last = format!("{last}\n{{\"next_cursor\":null}}\n");
        let mut replies = vec![truncated_reply(200, SNAPSHOT, &first)];
        // Disconnects without data, like a restarting router, then a 503, like a router that has no
        // range map yet.
        replies.extend((0..4).map(|_| truncated_reply(200, SNAPSHOT, "")));
        replies.extend([reply(503, "", ""), reply(200, SNAPSHOT, &last)]);
        let router = MockRouter::start(replies).await;
        let client = Client::new(&router.address).expect("create the client");
        let items: Vec<ScanItem> = client
            .scan(Scan::all())
            .try_collect()
            .await
            .expect("scan succeeds");
        assert_eq!(
            items
                .iter()
                .map(|item| (&item.key[..], item.record.expires_ms))
                .collect::<Vec<_>>(),
            [(&b"a"[..], None), (&b"b"[..], Some(1_700))]
        );
        let requests = router.requests();
        let resumed = requests
            .last()
            .is_some_and(|last| last.contains("&start=a%00&revision=9 "));
        assert!(resumed, "scan resumes after the first key: {requests:?}");
    }

    #[test]
    fn scan_resumes_after_last_row() {
        let last = Bytes::from_static(b"user/5");
        let remaining = Scan::prefix("user/").resume_after(&last);
        assert_eq!(remaining.query_params(), "&start=user%2F5%00&end=user0");
        let remaining = Scan::prefix("user/").reverse().resume_after(&last);
        assert_eq!(
            remaining.query_params(),
            "&start=user%2F&end=user%2F5&reverse=true"
        );
        let remaining = Scan::all().keys_only().resume_after(&last);
        assert_eq!(
            remaining.query_params(),
            "&start=user%2F5%00&keys_only=true"
        );
        let limited = Scan::all().limit(2).resume_after(&last).resume_after(&last);
        assert_eq!(limited.limit, Some(0));
        assert_eq!(prefix_end(b"\xff\xff"), None);
        assert_eq!(prefix_end(b"a\xff").as_deref(), Some(&b"b"[..]));
    }
}
