//! Watches: streams of whole revisions that resume after a broken connection.
//! `docs/guide/watches.md` describes the guarantees.

use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use reqwest::Method;
use tokio::time::Instant;

use crate::client::Client;
use crate::error::{Error, Problem};
use crate::history::Change;
use crate::scan::Scan;
use crate::transport::body_stream::BodyStream;
use crate::transport::encoding::url_encode;
use crate::transport::retry::StreamBackoff;
use crate::transport::sse::{SseMessage, SseParser};
use crate::transport::{encoding, retry};

/// Idle time after which a connection counts as broken. Routers send a keepalive every five
/// seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// A connection that still delivers data at this age counts as stable, and its failure resets the
/// backoff.
const STABLE_CONNECTION_AGE: Duration = Duration::from_secs(1);

/// Maximum number of changes to buffer for one revision, which take about 1 GiB with short keys.
const MAX_CHANGES: usize = if cfg!(test) { 1 << 12 } else { 1 << 22 };

/// Number of changes in a fragment.
const FRAGMENT_CHANGES: usize = 1_024;

/// The keys and options of a watch. A [`Scan`] converts to a watch of its keys, without its
/// direction, limit and snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watch {
    /// Query parameters that select the keys.
    keys: String,
    keys_only: bool,
    previous: bool,
    fragments: bool,
    start_revision: Option<u64>,
}

impl From<Scan> for Watch {
    fn from(scan: Scan) -> Self {
        Self {
            keys_only: scan.keys_only,
            ..Self::new(scan.span_query())
        }
    }
}

impl Watch {
    fn new(keys: String) -> Self {
        Self {
            keys,
            keys_only: false,
            previous: false,
            fragments: false,
            start_revision: None,
        }
    }

    /// Selects one key.
    pub fn key(key: impl AsRef<[u8]>) -> Self {
        Self::new(format!("key={}", url_encode(key.as_ref())))
    }

    /// Starts at this revision (inclusive). It must be at least the compact revision, and at most
    /// the current revision plus 1.
    #[must_use]
    pub fn start_revision(mut self, revision: u64) -> Self {
        self.start_revision = Some(revision);
        self
    }

    /// Requests [`Change::previous`].
    #[must_use]
    pub fn with_previous(mut self) -> Self {
        self.previous = true;
        self
    }

    /// Delivers a revision with more than 1,024 changes in several responses (see
    /// [`WatchResponse::is_fragment`]). Otherwise the client buffers each revision, and fails above
    /// 4,194,304 changes.
    #[must_use]
    pub fn with_fragments(mut self) -> Self {
        self.fragments = true;
        self
    }

    /// Omits the values.
    #[must_use]
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    fn path(&self) -> String {
        let keys = &self.keys;
        let keys_only = self.keys_only;
        let previous = self.previous;
        let path = format!("/v1/watch?{keys}&keys_only={keys_only}&prev={previous}");
        match self.start_revision {
            Some(revision) => format!("{path}&from_revision={revision}"),
            None => path,
        }
    }
}

/// All changes to the watched keys at one revision, or a progress notification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchResponse {
    /// Unless this is a fragment, the watch is complete up to this revision, and another watch can
    /// continue at the next one.
    pub revision: u64,
    /// The changes of one write or transaction. Empty in a progress notification.
    pub changes: Vec<Change>,
    /// True if the next response continues this revision. Requires [`Watch::with_fragments`].
    pub is_fragment: bool,
}

/// Stream returned by [`Client::watch`]. It ends after the first error.
pub type WatchStream = BoxStream<'static, Result<WatchResponse, Error>>;

impl Client {
    /// Streams changes in revision order, with no gaps and no duplicates. Without a start revision,
    /// the watch starts during this call, and its first response is a progress notification.
    ///
    /// If the connection breaks or goes idle, the stream resumes automatically, on another router
    /// if necessary. It ends with an error if:
    ///
    /// * no router has served it for [`ClientOptions::timeout`](crate::ClientOptions::timeout).
    ///   Resume with [`Watch::start_revision`].
    /// * it fell behind the compact revision ([`Error::is_compacted`]). Read the keys again.
    /// * the router rejects the watch.
    ///
    /// To maintain a cache, scan at a revision and watch from the next one:
    ///
    /// ```no_run
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// use std::collections::HashMap;
    ///
    /// use futures::TryStreamExt;
    /// use holdfast_client::{ChangeKind, Scan, Watch};
    ///
    /// let (users, revision) = (Scan::prefix("user/"), client.revision().await?.current);
    /// let rows = client.scan(users.clone().at(revision)).map_ok(|row| (row.key, row.record));
    /// let mut cache: HashMap<_, _> = rows.try_collect().await?;
    /// let mut watch = client.watch(Watch::from(users).start_revision(revision + 1)).await?;
    /// while let Some(response) = watch.try_next().await? {
    ///     for change in response.changes {
    ///         match change.kind {
    ///             ChangeKind::Put(record) => cache.insert(change.key, record),
    ///             ChangeKind::Deleted | ChangeKind::Expired => cache.remove(&change.key),
    ///         };
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Error`], [`Error::is_compacted`] and [`Error::is_future_revision`].
    pub async fn watch(&self, watch: impl Into<Watch>) -> Result<WatchStream, Error> {
        let watch = watch.into();
        let conn = WatchConnection::open(self, &watch.path()).await?;
        let mut state = WatchState {
            client: self.clone(),
            remaining: watch,
            conn: Some(conn),
            last_fragment: None,
            backoff: StreamBackoff::new(self.options.timeout),
        };
        // A reconnect before the start revision is known would skip changes, so wait for it here.
        let first = match state.remaining.start_revision {
            Some(_) => None,
            None => Some(Ok(state.next().await?)),
        };
        let rest = stream::try_unfold(state, |mut state| async move {
            Ok(Some((state.next().await?, state)))
        });
        Ok(stream::iter(first).chain(rest).boxed())
    }
}

/// State of a running watch.
struct WatchState {
    client: Client,
    remaining: Watch,
    conn: Option<WatchConnection>,
    /// The revision of the last fragment that was delivered, and its index in that revision.
    last_fragment: Option<(u64, u64)>,
    backoff: StreamBackoff,
}

impl WatchState {
    async fn next(&mut self) -> Result<WatchResponse, Error> {
        loop {
            let mut conn = match self.conn.take() {
                Some(conn) => conn,
                None => WatchConnection::open(&self.client, &self.remaining.path()).await?,
            };
            let index = conn.fragments;
            match conn.next_response(self.remaining.fragments).await {
                // After a reconnect, the router sends an incomplete revision again from its start,
                // in the same order. Skip the fragments that were already delivered.
                Ok(response) if Some((response.revision, index)) <= self.last_fragment => {
                    self.conn = Some(conn);
                }
                Ok(response) if response.is_fragment => {
                    self.last_fragment = Some((response.revision, index));
                    self.backoff.reset();
                    self.conn = Some(conn);
                    return Ok(response);
                }
                Ok(response) => {
                    self.last_fragment = None;
                    let next = Some(response.revision.saturating_add(1));
                    if next > self.remaining.start_revision {
                        self.remaining.start_revision = next;
                        self.backoff.reset();
                    }
                    self.conn = Some(conn);
                    return Ok(response);
                }
                Err(error) => {
                    if conn.is_stable {
                        self.backoff.reset();
                    }
                    self.backoff.wait(error).await?;
                }
            }
        }
    }
}

/// One SSE connection of a watch.
struct WatchConnection {
    body: BodyStream,
    parser: SseParser,
    /// Number of fragments of the current revision that were read.
    fragments: u64,
    opened_at: Instant,
    /// See [`STABLE_CONNECTION_AGE`].
    is_stable: bool,
}

impl WatchConnection {
    async fn open(client: &Client, path: &str) -> Result<Self, Error> {
        let opened = client.open_stream(
            &client.streaming_http,
            Method::GET,
            path,
            "text/event-stream",
        );
        Ok(Self {
            body: opened.await?,
            parser: SseParser::default(),
            fragments: 0,
            opened_at: Instant::now(),
            is_stable: false,
        })
    }

    /// Reads up to the next event with an ID, which ends a revision, or to the end of a fragment.
    /// An error discards the changes read so far, and the next connection receives them again.
    async fn next_response(&mut self, may_fragment: bool) -> Result<WatchResponse, Error> {
        let mut changes = Vec::new();
        while changes.len() < MAX_CHANGES {
            let message = self.next_message().await?;
            if let Some(data) = &message.data {
                changes.extend(parse_event(&message.name, data)?);
            }
            if let Some(id) = message.id {
                let revision = id.parse().map_err(|_| encoding::missing("id"))?;
                self.fragments = 0;
                return Ok(WatchResponse {
                    revision,
                    changes,
                    is_fragment: false,
                });
            }
            if may_fragment && changes.len() == FRAGMENT_CHANGES {
                self.fragments += 1;
                return Ok(WatchResponse {
                    revision: changes[0].revision,
                    changes,
                    is_fragment: true,
                });
            }
        }
        Err(Error::InvalidResponse(format!(
            "a revision has more than {MAX_CHANGES} changes: use Watch::with_fragments"
        )))
    }

    async fn next_message(&mut self) -> Result<SseMessage, Error> {
        loop {
            if let Some(message) = self.parser.next()? {
                return Ok(message);
            }
            let chunk = self.body.chunk(IDLE_TIMEOUT).await?;
            self.is_stable = self.opened_at.elapsed() >= STABLE_CONNECTION_AGE;
            self.parser.push(&chunk);
        }
    }
}

/// Parses an SSE event. A `progress` event has no change.
///
/// # Errors
/// Fails for an `end` event, which carries the reason that the watch ended, and for a malformed
/// event.
fn parse_event(name: &str, data: &[u8]) -> Result<Option<Change>, Error> {
    match name {
        "progress" => Ok(None),
        "end" => {
            let problem: Problem = encoding::json(data)?;
            Err(if retry::is_retryable(problem.status) {
                Error::Unavailable(problem.detail)
            } else {
                Error::Rejected(problem)
            })
        }
        _ => Change::parse(name, &encoding::json(data)?).map(Some),
    }
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;

    use super::*;
    use crate::mock_router::{MockRouter, item, record, reply, truncated_reply};
    use crate::{ChangeKind, ClientOptions};

    /// Builds a problem document with this status, for a response body or an `end` event.
    fn problem(status: u16) -> String {
        format!(r#"{{"status":{status},"code":"c","detail":"d","request_id":"r"}}"#)
    }

    fn progress(revision: u64) -> String {
        format!("event: progress\ndata: {{\"revision\":\"{revision}\"}}\nid: {revision}\n\n")
    }

    #[tokio::test]
    async fn watch_resumes_with_whole_transactions_until_compacted() {
        let put = format!("event: put\ndata: {}\n\n", item("a", 7, "new"));
        let delete = serde_json::json!({"key": "b", "revision": "7", "prev": item("b", 4, "old")});
        let txn = format!("{put}event: delete\ndata: {delete}\nid: 7\n\n");
        let end = format!("{}event: end\ndata: {}\n\n", progress(9), problem(503));
        let router = MockRouter::start(vec![
            truncated_reply(200, "", &(progress(5) + &put)),
            reply(503, "", ""),
            truncated_reply(200, "", &txn[..txn.len() - 1]),
            truncated_reply(200, "", &txn),
            reply(200, "", &end),
            reply(410, "", &problem(410)),
        ])
        .await;
        let client = Client::new(&router.address).expect("create the client");
        let watch = Watch::from(Scan::all()).with_previous();
        let mut watch = client.watch(watch).await.expect("start the watch");
        let change = |key: &'static str, kind, previous| Change {
            key: key.into(),
            revision: 7,
            kind,
            previous,
        };
        let both = vec![
            change("a", ChangeKind::Put(record(7, "new")), None),
            change("b", ChangeKind::Deleted, Some(record(4, "old"))),
        ];
        for (revision, changes) in [(5, vec![]), (7, both), (9, vec![])] {
            let received = watch.try_next().await.expect("receive a response");
            assert_eq!(
                received,
                Some(WatchResponse {
                    revision,
                    changes,
                    is_fragment: false
                })
            );
        }
        assert!(watch.try_next().await.is_err_and(|end| end.is_compacted()));
        assert!(matches!(watch.try_next().await, Ok(None)));
        for (request, start) in router.requests()[1..].iter().zip([6, 6, 6, 8, 10]) {
            let query = format!("?prefix=&keys_only=false&prev=true&from_revision={start} ");
            assert!(request.contains(&query), "{request}");
        }
    }

    #[tokio::test]
    async fn watch_returns_only_once_its_start_revision_is_known() {
        let replies = vec![
            truncated_reply(200, "", ": \n"),
            reply(200, "", &progress(5)),
        ];
        let router = MockRouter::start(replies).await;
        let client = Client::new(&router.address).expect("create the client");
        assert!(client.watch(Watch::key("a/").keys_only()).await.is_ok());
        let path = "GET /v1/watch?key=a%2F&keys_only=true&prev=false ";
        assert!(router.requests()[1].starts_with(path));
    }

    #[tokio::test]
    async fn watch_without_progress_times_out() {
        let router = MockRouter::start(vec![reply(200, "", &progress(1))]).await;
        let options = ClientOptions {
            timeout: Duration::from_millis(400),
            ..ClientOptions::default()
        };
        let client = Client::with_options(&router.address, options).expect("create the client");
        let watch = async {
            let watch = client.watch(Scan::all()).await?;
            watch.try_collect::<Vec<_>>().await
        };
        let result = tokio::time::timeout(Duration::from_secs(60), watch).await;
        let result = result.expect("stream ends before the timeout");
        assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
    }

    #[tokio::test]
    async fn watch_fails_over_on_429() {
        let full = MockRouter::start(vec![reply(429, "", &problem(429))]).await;
        let other = MockRouter::start(vec![reply(200, "", &progress(1))]).await;
        let routers = [&full.address, &other.address];
        let client =
            Client::with_routers(routers, ClientOptions::default()).expect("create the client");
        // The first router is picked at random, so force the full one.
        client.routers.fail_over(1);
        assert!(client.watch(Scan::all()).await.is_ok());
        assert_eq!((full.requests().len(), other.requests().len()), (1, 1));
    }

    #[tokio::test]
    async fn oversized_revision_names_the_limit() {
        let delete = "event: delete\ndata: {\"key\":\"a\",\"revision\":\"7\"}\n\n";
        let router = MockRouter::start(vec![reply(200, "", &delete.repeat(MAX_CHANGES))]).await;
        let client = Client::new(&router.address).expect("create the client");
        let result = client.watch(Scan::all()).await.map(drop);
        let error = result.expect_err("the watch fails").to_string();
        assert!(error.contains("more than 4096 changes"), "{error}");
    }

    #[tokio::test]
    async fn fragments_deliver_an_oversized_revision_once_across_connections() {
        let delete = |n| format!("event: delete\ndata: {{\"key\":\"{n}\",\"revision\":\"7\"}}\n");
        let deletes = |count: usize| Vec::from_iter((0..count).map(delete)).join("\n");
        let whole = progress(6) + &deletes(5_000) + "id: 7\n\n";
        let replies = vec![
            truncated_reply(200, "", &deletes(2_500)),
            reply(200, "", &whole),
        ];
        let router = MockRouter::start(replies).await;
        let client = Client::new(&router.address).expect("create the client");
        let watch = Watch::from(Scan::all()).start_revision(3).with_fragments();
        let watch = client.watch(watch).await.expect("start the watch");

        let responses: Vec<_> = watch.take(5).try_collect().await.expect("receive");
        let flags = responses.iter().map(|response| response.is_fragment);
        assert_eq!(Vec::from_iter(flags), [true, true, true, true, false]);
        let changes = responses.into_iter().flat_map(|response| response.changes);
        assert!(
            changes
                .map(|it| it.key)
                .eq((0..5_000).map(|n| n.to_string()))
        );
    }

    #[test]
    fn end_event_status_decides_retry() {
        let end = |status: u16| parse_event("end", problem(status).as_bytes());
        assert!(matches!(end(503), Err(Error::Unavailable(_))));
        assert!(matches!(end(403), Err(Error::Rejected(_))));
        assert!(end(410).is_err_and(|error| error.is_compacted()));
        assert!(matches!(
            parse_event("renamed", b"{}"),
            Err(Error::InvalidResponse(_))
        ));
    }
}
