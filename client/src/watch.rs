//! Watching keys: changes as they happen, going on from the last token when a connection breaks. `docs/internals/watches.md` says what a watcher
//! may rely on.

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

use crate::body_stream::Incoming;
use crate::client::Client;
use crate::encoding;
use crate::encoding::escaped;
use crate::error::{Error, Problem};
use crate::retry::{self, Patience};
use crate::scan::Scan;
use crate::sse::{Event, Events};

/// Silence after which a connection counts as broken. Routers give a sign of life every five seconds.
const SILENCE: Duration = Duration::from_secs(15);

/// An answer by which something came so long after it had begun is not one of those that break at once.
const LASTING: Duration = Duration::from_secs(1);

/// A change of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// When it changed: larger than at every earlier change of the key.
    pub revision: u64,
    /// What it came to.
    pub news: News,
}

/// What a change came to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum News {
    /// The record was created or replaced.
    Put {
        /// Its value; empty when only keys were asked for.
        value: Bytes,
        /// When it ceases to exist, milliseconds since the Unix epoch; none if it does not.
        expires_ms: Option<u64>,
    },
    /// The record was deleted.
    Deleted,
    /// The record's time to live was over, for some minutes perhaps, and it was removed.
    Expired,
}

/// What [`Client::watch`] tells: a stream that ends with its first error. It needs no pinning.
pub struct Changes {
    told: BoxStream<'static, Result<Told, Error>>,
    token: Option<Arc<str>>,
}

/// A change, or none when only the token has moved; and the token that is there then.
type Told = (Option<Change>, Option<Arc<str>>);

impl Client {
    /// Watches the keys that `which` selects (its direction and its limit do not count). Once this returns, whatever changes from then on
    /// will be told, those of each key in their order.
    ///
    /// When a connection breaks or falls silent, the stream goes on by itself, at another router if need be. Some changes may then come
    /// again, with the revisions that they had. It ends with an error when no router has served it for
    /// [`Options::timeout`](crate::Options::timeout), after which [`Client::watch_after`] may go on; when changes were missed, so that the
    /// keys have to be read anew ([`Error::is_compacted`]); or when it is refused.
    ///
    /// For a cache, watch first, then list, then apply what is told. When changes come again, what was deleted may be back for a moment:
    ///
    /// ```no_run
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// use std::collections::HashMap;
    ///
    /// use futures::TryStreamExt;
    /// use holdfast_client::{News, Scan};
    ///
    /// let users = Scan::prefix("user/");
    /// let mut changes = client.watch(users.clone()).await?;
    /// let mut cache = HashMap::new();
    /// let mut listed = std::pin::pin!(client.scan(users));
    /// while let Some(user) = listed.try_next().await? {
    ///     cache.insert(user.key, (user.revision, user.value));
    /// }
    /// while let Some(change) = changes.try_next().await? {
    ///     let known = cache.get(&change.key);
    ///     if known.is_some_and(|(revision, _)| *revision > change.revision) {
    ///         continue; // What was listed is newer.
    ///     }
    ///     match change.news {
    ///         News::Put { value, .. } => cache.insert(change.key, (change.revision, value)),
    ///         News::Deleted | News::Expired => cache.remove(&change.key),
    ///     };
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn watch(&self, which: Scan) -> Result<Changes, Error> {
        self.follow(which, None).await
    }

    /// Watches on from the `token` of an earlier watch of the same keys ([`Changes::token`]), whichever client's that was.
    ///
    /// # Errors
    /// See [`Error`]; [`Error::is_compacted`] if what has changed since is forgotten.
    pub async fn watch_after(&self, which: Scan, token: &str) -> Result<Changes, Error> {
        self.follow(which, Some(token.into())).await
    }

    async fn follow(&self, which: Scan, token: Option<Arc<str>>) -> Result<Changes, Error> {
        let mut following = Following {
            client: self.clone(),
            keys: format!("keys_only={}&{}", which.keys_only, which.named()),
            token: token.clone(),
            feed: None,
            patience: Patience::of(self.options.timeout),
        };
        following.feed = Some(Feed::open(self, &following.path()).await?);
        let told = stream::try_unfold(following, |mut following| async move {
            let change = following.next().await?;
            let token = following.token.clone();
            Ok::<_, Error>(Some(((change, token), following)))
        });
        Ok(Changes {
            told: told.boxed(),
            token,
        })
    }
}

impl Changes {
    /// From where [`Client::watch_after`] goes on, so that nothing is missed after what was told here; none until a router has said it, which
    /// it does not for keys that lie in too many ranges (`docs/internals/watches.md`). It moves while the stream is polled, also when nothing changes:
    /// an old one is forgotten sooner than a new one.
    pub fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }
}

impl Stream for Changes {
    type Item = Result<Change, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            let (change, token) = match ready!(self.told.poll_next_unpin(context)) {
                Some(Ok(told)) => told,
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            };
            self.token = token;
            if let Some(change) = change {
                return Poll::Ready(Some(Ok(change)));
            }
        }
    }
}

impl fmt::Debug for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes")
            .field("token", &self.token)
            .finish_non_exhaustive()
    }
}

/// A watch under way.
struct Following {
    client: Client,
    /// Which keys, and whether their values are left out, as parameters.
    keys: String,
    token: Option<Arc<str>>,
    feed: Option<Feed>,
    patience: Patience,
}

impl Following {
    /// The next change, or none when only the token has moved.
    async fn next(&mut self) -> Result<Option<Change>, Error> {
        loop {
            let feed = match &mut self.feed {
                Some(feed) => feed,
                None => {
                    let opened = Feed::open(&self.client, &self.path()).await?;
                    self.feed.insert(opened)
                }
            };
            let event = feed.next().await;
            match event.and_then(|event| self.take(event)) {
                Ok(change) => return Ok(change),
                Err(error) => self.come_back(error).await?,
            }
        }
    }

    /// What is still to be told, as a request.
    fn path(&self) -> String {
        let keys = &self.keys;
        match &self.token {
            Some(token) => format!("/v1/watch?{keys}&after={}", escaped(token.as_bytes())),
            None => format!("/v1/watch?{keys}"),
        }
    }

    /// The change that an event tells, if it has more than a token.
    fn take(&mut self, event: Event) -> Result<Option<Change>, Error> {
        if let Some(id) = event.id {
            self.token = Some(id.into());
        }
        event.data.map(|data| change(&event.name, &data)).transpose()
    }

    /// Waits until it is time to ask again, after an answer has ended so.
    ///
    /// # Errors
    /// Asking again is pointless, or was done for long enough.
    async fn come_back(&mut self, ended: Error) -> Result<(), Error> {
        if self.feed.take().is_some_and(|feed| feed.has_lasted) {
            self.patience.renew();
        }
        match ended {
            Error::Unavailable(why) if self.token.is_none() => Err(gap(&why)),
            ended => self.patience.pause(ended).await,
        }
    }
}

/// An answer that tells changes.
struct Feed {
    incoming: Incoming,
    events: Events,
    begun: Instant,
    /// See [`LASTING`].
    has_lasted: bool,
}

impl Feed {
    async fn open(client: &Client, path: &str) -> Result<Self, Error> {
        let opened = client.open(&client.apart, Method::GET, path, "text/event-stream");
        Ok(Self {
            incoming: opened.await?,
            events: Events::default(),
            begun: Instant::now(),
            has_lasted: false,
        })
    }

    async fn next(&mut self) -> Result<Event, Error> {
        loop {
            if let Some(event) = self.events.next()? {
                return Ok(event);
            }
            let chunk = self.incoming.chunk(SILENCE).await?;
            self.has_lasted = self.begun.elapsed() >= LASTING;
            self.events.push(&chunk);
        }
    }
}

/// Reads what an event says.
///
/// # Errors
/// It says why the watch ends, or nothing that makes sense.
fn change(name: &str, data: &[u8]) -> Result<Change, Error> {
    let nonsense = |error: serde_json::Error| Error::Nonsense(error.to_string());
    if name == "end" {
        let problem: Problem = serde_json::from_slice(data).map_err(nonsense)?;
        return Err(match retry::passes(problem.status) {
            true => Error::Unavailable(problem.detail),
            false => Error::Refused(problem),
        });
    }
    let data: Value = serde_json::from_slice(data).map_err(nonsense)?;
    let news = match name {
        "put" => News::Put {
            value: encoding::take(&data, "value")?.unwrap_or_default(),
            expires_ms: data["expires_ms"].as_u64(),
        },
        "delete" => News::Deleted,
        "expire" => News::Expired,
        _ => return Err(Error::Nonsense(format!("an event called {name:?}"))),
    };
    Ok(Change {
        key: encoding::take(&data, "key")?
            .ok_or_else(|| Error::Nonsense("a change without a key".to_owned()))?,
        revision: encoding::revision(&data)?,
        news,
    })
}

/// What is to be said of a watch that broke before a router had told from where to go on: what changes until another begins is missed.
fn gap(why: &str) -> Error {
    Error::Refused(Problem {
        status: 410,
        code: "compacted".to_owned(),
        detail: format!("the watch broke before it had a token: {why}"),
        request_id: String::new(),
        present_revision: None,
    })
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;

    use super::*;
    use crate::Options;
    use crate::mock_router::{FakeRouter, cut, reply};

    /// What a router refuses with this status for, as an answer or an event has it.
    fn problem(status: u16) -> String {
        format!(r#"{{"status":{status},"code":"c","detail":"d","request_id":"r"}}"#)
    }

    /// The next change, with the token that is there after it.
    async fn next(changes: &mut Changes) -> Result<(Change, Option<String>), Error> {
        let change = changes.try_next().await?.expect("an error is the end");
        Ok((change, changes.token().map(str::to_owned)))
    }

    #[tokio::test]
    async fn a_watch_goes_on_from_its_last_token_until_that_is_forgotten() {
        let put = "event: put\ndata: {\"key\":\"a\",\"value\":\"1\",\"revision\":\"7\",\"expires_ms\":1700}\n\
               id: t 1\n\n";
        let gone = "id: t2\n\nevent: delete\ndata: {\"key_base64\":\"/w==\",\"revision\":\"8\"}\n\n\
                event: expire\ndata: {\"key\":\"a\",\"revision\":\"9\"}\nid: t3\n\n: \nevent: put\ndata: {";
        let ended = format!("id: t4\n\nevent: end\ndata: {}\n\n", problem(503));
        let replies = vec![
            cut(200, "", put),
            reply(503, "", ""),
            cut(200, "", gone),
            reply(200, "", &ended),
            reply(410, "", &problem(410)),
        ];
        let router = FakeRouter::start(replies).await;
        let client = Client::new(&router.address).expect("an address");
        let mut changes = client.watch(Scan::prefix("a/")).await.expect("a watch");
        let written = News::Put {
            value: "1".into(),
            expires_ms: Some(1_700),
        };
        for (key, revision, news, token) in [
            (&b"a"[..], 7, written, "t 1"),
            (&b"\xff"[..], 8, News::Deleted, "t2"),
            (&b"a"[..], 9, News::Expired, "t3"),
        ] {
            let change = Change {
                key: key.into(),
                revision,
                news,
            };
            let told = next(&mut changes).await.expect("a change");
            assert_eq!(told, (change, Some(token.to_owned())));
        }
        let end = next(&mut changes).await;
        assert!(end.as_ref().is_err_and(Error::is_compacted), "{end:?}");
        assert_eq!(changes.token(), Some("t4"));
        assert!(matches!(changes.try_next().await, Ok(None)));

        let requests = router.asked();
        let paths = requests.iter().filter_map(|request| request.split(' ').nth(1));
        let expected = ["", "&after=t%201", "&after=t%201", "&after=t3", "&after=t4"]
            .map(|after| format!("/v1/watch?keys_only=false&prefix=a%2F{after}"));
        assert_eq!(paths.collect::<Vec<_>>(), expected);
    }

    #[tokio::test]
    async fn a_watch_that_breaks_before_it_has_a_token_has_a_gap() {
        let router = FakeRouter::start(vec![cut(200, "", ": \n")]).await;
        let client = Client::new(&router.address).expect("an address");
        let everything = Scan::everything().keys_only();
        let mut changes = client.watch(everything).await.expect("a watch");
        let end = next(&mut changes).await;
        assert!(end.as_ref().is_err_and(Error::is_compacted), "{end:?}");
        let asked = router.asked();
        let once = "GET /v1/watch?keys_only=true&prefix= ";
        assert!(asked.len() == 1 && asked[0].starts_with(once), "{asked:?}");
    }

    #[tokio::test]
    async fn a_watch_that_gets_no_further_ends() {
        let router = FakeRouter::start(vec![reply(200, "", "id: t1\n\n")]).await;
        let options = Options {
            timeout: Duration::from_millis(400),
            ..Options::default()
        };
        let client = Client::with(&router.address, options).expect("an address");
        let watching = async {
            let mut changes = client.watch_after(Scan::everything(), "t0").await?;
            next(&mut changes).await
        };
        let ended = tokio::time::timeout(Duration::from_secs(60), watching).await;
        let ended = ended.expect("an end");
        assert!(matches!(ended, Err(Error::Unavailable(_))), "{ended:?}");
    }

    #[tokio::test]
    async fn a_router_that_has_no_place_for_a_watch_is_left() {
        let full = FakeRouter::start(vec![reply(429, "", &problem(429))]).await;
        let other = FakeRouter::start(vec![reply(200, "", "id: t1\n\n")]).await;
        let routers = [&full.address, &other.address];
        let client = Client::with_routers(routers, Options::default()).expect("addresses");
        // Which is asked first is left to chance.
        client.routers.leave(1);
        client.watch(Scan::everything()).await.expect("a watch");
        assert_eq!((full.asked().len(), other.asked().len()), (1, 1));
    }

    #[test]
    fn what_ends_a_watch_says_whether_to_come_back() {
        let end = |status: u16| change("end", problem(status).as_bytes());
        assert!(matches!(end(503), Err(Error::Unavailable(_))));
        assert!(matches!(end(403), Err(Error::Refused(_))));
        assert!(end(410).is_err_and(|error| error.is_compacted()));
        assert!(matches!(change("renamed", b"{}"), Err(Error::Nonsense(_))));
    }
}
