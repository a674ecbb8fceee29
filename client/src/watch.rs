//! Watches: streams of changes that resume from the last cursor after a broken connection.
//! `docs/internals/watches.md` describes the guarantees.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use reqwest::Method;
use serde_json::Value;
use tokio::time::Instant;

use crate::client::Client;
use crate::error::{Error, Problem};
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

/// A change to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    /// The key.
    pub key: Bytes,
    /// Revision of the change, greater than that of every earlier change to the key.
    pub revision: u64,
    /// The kind of change.
    pub kind: WatchEventKind,
}

/// The kind of change in a [`WatchEvent`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEventKind {
    /// The key was created or updated.
    Put {
        /// The new value, or empty for a keys-only watch.
        value: Bytes,
        /// Expiry time in milliseconds since the Unix epoch, or `None` if the key has no TTL.
        expires_ms: Option<u64>,
    },
    /// The key was deleted.
    Deleted,
    /// The key was removed because its TTL expired, possibly several minutes earlier.
    Expired,
}

/// Stream of events returned by [`Client::watch`]. It ends after the first error, and is `Unpin`.
pub struct WatchStream {
    updates: BoxStream<'static, Result<WatchUpdate, Error>>,
    cursor: Option<Arc<str>>,
}

/// An event, or `None` if only the cursor advanced, and the cursor after it.
type WatchUpdate = (Option<WatchEvent>, Option<Arc<str>>);

impl Client {
    /// Watches the keys that `scan` selects. The scan's direction and limit are ignored. Every
    /// change made after this call returns is delivered, in order for each key.
    ///
    /// If the connection breaks or goes idle, the stream resumes automatically, on another router
    /// if necessary. Some events may then be delivered again, with their original revisions. The
    /// stream ends with an error if:
    ///
    /// * no router has served it for [`ClientOptions::timeout`](crate::ClientOptions::timeout).
    ///   Resume with [`Client::watch_after`].
    /// * events were missed ([`Error::is_compacted`]). Read the keys again.
    /// * the router rejects the watch.
    ///
    /// To maintain a cache, start the watch, scan the keys, and then apply the events. Redelivered
    /// events may briefly bring back a deleted key:
    ///
    /// ```no_run
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// use std::collections::HashMap;
    ///
    /// use futures::TryStreamExt;
    /// use holdfast_client::{Scan, WatchEventKind};
    ///
    /// let users = Scan::prefix("user/");
    /// let mut events = client.watch(users.clone()).await?;
    /// let mut cache = HashMap::new();
    /// let mut rows = std::pin::pin!(client.scan(users));
    /// while let Some(user) = rows.try_next().await? {
    ///     cache.insert(user.key, (user.revision, user.value));
    /// }
    /// while let Some(event) = events.try_next().await? {
    ///     let cached = cache.get(&event.key);
    ///     if cached.is_some_and(|(revision, _)| *revision > event.revision) {
    ///         continue; // The scan returned a newer value.
    ///     }
    ///     match event.kind {
    ///         WatchEventKind::Put { value, .. } => {
    ///             cache.insert(event.key, (event.revision, value))
    ///         }
    ///         WatchEventKind::Deleted | WatchEventKind::Expired => cache.remove(&event.key),
    ///     };
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn watch(&self, scan: Scan) -> Result<WatchStream, Error> {
        self.start_watch(scan, None).await
    }

    /// Resumes a watch from the `cursor` ([`WatchStream::cursor`]) of an earlier watch on the same
    /// keys, which may have been made by another client.
    ///
    /// # Errors
    /// See [`Error`]. [`Error::is_compacted`] is true if the events after the cursor are no longer
    /// retained.
    pub async fn watch_after(&self, scan: Scan, cursor: &str) -> Result<WatchStream, Error> {
        self.start_watch(scan, Some(cursor.into())).await
    }

    async fn start_watch(
        &self,
        scan: Scan,
        cursor: Option<Arc<str>>,
    ) -> Result<WatchStream, Error> {
        let mut state = WatchState {
            client: self.clone(),
            query: format!("keys_only={}&{}", scan.keys_only, scan.span_query()),
            cursor: cursor.clone(),
            conn: None,
            backoff: StreamBackoff::new(self.options.timeout),
        };
        state.conn = Some(WatchConnection::open(self, &state.path()).await?);
        let updates = stream::try_unfold(state, |mut state| async move {
            let event = state.next().await?;
            let cursor = state.cursor.clone();
            Ok::<_, Error>(Some(((event, cursor), state)))
        });
        Ok(WatchStream {
            updates: updates.boxed(),
            cursor,
        })
    }
}

impl WatchStream {
    /// Returns the cursor from which [`Client::watch_after`] resumes without missing events.
    ///
    /// `None` until a router sends one, which it does not do if the keys span too many ranges
    /// (`docs/internals/watches.md`). The cursor advances while the stream is polled, even without
    /// events, because older cursors expire sooner.
    pub fn cursor(&self) -> Option<&str> {
        self.cursor.as_deref()
    }
}

impl Stream for WatchStream {
    type Item = Result<WatchEvent, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            let (event, cursor) = match ready!(self.updates.poll_next_unpin(context)) {
                Some(Ok(update)) => update,
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            };
            self.cursor = cursor;
            if let Some(event) = event {
                return Poll::Ready(Some(Ok(event)));
            }
        }
    }
}

impl fmt::Debug for WatchStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchStream")
            .field("cursor", &self.cursor)
            .finish_non_exhaustive()
    }
}

/// State of a running watch.
struct WatchState {
    client: Client,
    /// Query parameters for the key range and `keys_only`.
    query: String,
    cursor: Option<Arc<str>>,
    conn: Option<WatchConnection>,
    backoff: StreamBackoff,
}

impl WatchState {
    /// Returns the next event, or `None` if only the cursor advanced.
    async fn next(&mut self) -> Result<Option<WatchEvent>, Error> {
        loop {
            let conn = match &mut self.conn {
                Some(conn) => conn,
                None => {
                    let opened = WatchConnection::open(&self.client, &self.path()).await?;
                    self.conn.insert(opened)
                }
            };
            let message = conn.next().await;
            match message.and_then(|message| self.process_message(message)) {
                Ok(event) => return Ok(event),
                Err(error) => self.backoff_or_fail(error).await?,
            }
        }
    }

    /// Returns the request path that resumes from the current cursor.
    fn path(&self) -> String {
        let query = &self.query;
        match &self.cursor {
            Some(cursor) => format!("/v1/watch?{query}&after={}", url_encode(cursor.as_bytes())),
            None => format!("/v1/watch?{query}"),
        }
    }

    /// Updates the cursor and returns the message's event, if it has one.
    fn process_message(&mut self, message: SseMessage) -> Result<Option<WatchEvent>, Error> {
        if let Some(id) = message.id {
            self.cursor = Some(id.into());
        }
        message
            .data
            .map(|data| parse_event(&message.name, &data))
            .transpose()
    }

    /// Waits until it is time to reconnect after the stream failed with `error`.
    ///
    /// # Errors
    /// Fails if the error is not retryable or the timeout has elapsed.
    async fn backoff_or_fail(&mut self, error: Error) -> Result<(), Error> {
        if self.conn.take().is_some_and(|conn| conn.is_stable) {
            self.backoff.reset();
        }
        match error {
            Error::Unavailable(reason) if self.cursor.is_none() => {
                Err(missed_events_error(&reason))
            }
            error => self.backoff.wait(error).await,
        }
    }
}

/// One SSE connection of a watch.
struct WatchConnection {
    body: BodyStream,
    parser: SseParser,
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
            opened_at: Instant::now(),
            is_stable: false,
        })
    }

    async fn next(&mut self) -> Result<SseMessage, Error> {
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

/// Parses an SSE event.
///
/// # Errors
/// Fails for an `end` event, which carries the reason that the watch ended, and for a malformed
/// event.
fn parse_event(name: &str, data: &[u8]) -> Result<WatchEvent, Error> {
    let invalid = |error: serde_json::Error| Error::InvalidResponse(error.to_string());
    if name == "end" {
        let problem: Problem = serde_json::from_slice(data).map_err(invalid)?;
        return Err(match retry::is_retryable(problem.status) {
            true => Error::Unavailable(problem.detail),
            false => Error::Rejected(problem),
        });
    }
    let data: Value = serde_json::from_slice(data).map_err(invalid)?;
    let kind = match name {
        "put" => WatchEventKind::Put {
            value: encoding::get_bytes(&data, "value")?.unwrap_or_default(),
            expires_ms: data["expires_ms"].as_u64(),
        },
        "delete" => WatchEventKind::Deleted,
        "expire" => WatchEventKind::Expired,
        _ => {
            return Err(Error::InvalidResponse(format!(
                "unknown event type {name:?}"
            )));
        }
    };
    Ok(WatchEvent {
        key: encoding::get_bytes(&data, "key")?
            .ok_or_else(|| Error::InvalidResponse("event has no key".to_owned()))?,
        revision: encoding::revision(&data)?,
        kind,
    })
}

/// Builds the error for a watch that broke before it received a cursor. A new watch would miss the
/// changes made in between.
fn missed_events_error(reason: &str) -> Error {
    Error::Rejected(Problem {
        status: 410,
        code: "compacted".to_owned(),
        detail: format!("watch disconnected before it received a cursor: {reason}"),
        request_id: String::new(),
        current_revision: None,
    })
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;

    use super::*;
    use crate::ClientOptions;
    use crate::mock_router::{MockRouter, reply, truncated_reply};

    /// Builds a problem document with this status, for a response body or an `end` event.
    fn problem(status: u16) -> String {
        format!(r#"{{"status":{status},"code":"c","detail":"d","request_id":"r"}}"#)
    }

    /// Returns the next event and the cursor after it.
    async fn next(events: &mut WatchStream) -> Result<(WatchEvent, Option<String>), Error> {
        let event = events
            .try_next()
            .await?
            .expect("stream ends only after an error");
        Ok((event, events.cursor().map(str::to_owned)))
    }

    #[tokio::test]
    async fn watch_resumes_from_cursor_until_compacted() {
        let put = "event: put\ndata: \
                   {\"key\":\"a\",\"value\":\"1\",\"revision\":\"7\",\"expires_ms\":1700}\nid: t \
                   1\n\n";
        let removals = "id: t2\n\nevent: delete\ndata: \
            {\"key_base64\":\"/w==\",\"revision\":\"8\"}\n\nevent: expire\ndata: \
            {\"key\":\"a\",\"revision\":\"9\"}\nid: t3\n\n: \nevent: put\ndata: {";
        let end_event = format!("id: t4\n\nevent: end\ndata: {}\n\n", problem(503));
        let replies = vec![
            truncated_reply(200, "", put),
            reply(503, "", ""),
            truncated_reply(200, "", removals),
            reply(200, "", &end_event),
            reply(410, "", &problem(410)),
        ];
        let router = MockRouter::start(replies).await;
        let client = Client::new(&router.address).expect("create the client");
        let mut events = client
            .watch(Scan::prefix("a/"))
            .await
            .expect("start the watch");
        let put_kind = WatchEventKind::Put {
            value: "1".into(),
            expires_ms: Some(1_700),
        };
        for (key, revision, kind, cursor) in [
            (&b"a"[..], 7, put_kind, "t 1"),
            (&b"\xff"[..], 8, WatchEventKind::Deleted, "t2"),
            (&b"a"[..], 9, WatchEventKind::Expired, "t3"),
        ] {
            let event = WatchEvent {
                key: key.into(),
                revision,
                kind,
            };
            let received = next(&mut events).await.expect("receive an event");
            assert_eq!(received, (event, Some(cursor.to_owned())));
        }
        let end = next(&mut events).await;
        assert!(end.as_ref().is_err_and(Error::is_compacted), "{end:?}");
        assert_eq!(events.cursor(), Some("t4"));
        assert!(matches!(events.try_next().await, Ok(None)));

        let requests = router.requests();
        let paths = requests
            .iter()
            .filter_map(|request| request.split(' ').nth(1));
        let expected = ["", "&after=t%201", "&after=t%201", "&after=t3", "&after=t4"]
            .map(|after| format!("/v1/watch?keys_only=false&prefix=a%2F{after}"));
        assert_eq!(paths.collect::<Vec<_>>(), expected);
    }

    #[tokio::test]
    async fn disconnect_before_first_cursor_is_compacted() {
        let router = MockRouter::start(vec![truncated_reply(200, "", ": \n")]).await;
        let client = Client::new(&router.address).expect("create the client");
        let all_keys = Scan::all().keys_only();
        let mut events = client.watch(all_keys).await.expect("start the watch");
        let end = next(&mut events).await;
        assert!(end.as_ref().is_err_and(Error::is_compacted), "{end:?}");
        let requests = router.requests();
        let expected_path = "GET /v1/watch?keys_only=true&prefix= ";
        assert!(
            requests.len() == 1 && requests[0].starts_with(expected_path),
            "{requests:?}"
        );
    }

    #[tokio::test]
    async fn watch_without_progress_times_out() {
        let router = MockRouter::start(vec![reply(200, "", "id: t1\n\n")]).await;
        let options = ClientOptions {
            timeout: Duration::from_millis(400),
            ..ClientOptions::default()
        };
        let client = Client::with_options(&router.address, options).expect("create the client");
        let watch = async {
            let mut events = client.watch_after(Scan::all(), "t0").await?;
            next(&mut events).await
        };
        let result = tokio::time::timeout(Duration::from_secs(60), watch).await;
        let result = result.expect("stream ends before the timeout");
        assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
    }

    #[tokio::test]
    async fn watch_fails_over_on_429() {
        let full = MockRouter::start(vec![reply(429, "", &problem(429))]).await;
        let other = MockRouter::start(vec![reply(200, "", "id: t1\n\n")]).await;
        let routers = [&full.address, &other.address];
        let client =
            Client::with_routers(routers, ClientOptions::default()).expect("create the client");
        // The first router is picked at random, so force the full one.
        client.routers.fail_over(1);
        client.watch(Scan::all()).await.expect("start the watch");
        assert_eq!((full.requests().len(), other.requests().len()), (1, 1));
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
