//! A router inside a program: no HTTP, and no process between the program and the stores.
//!
//! [`Embedded`] does what a router process does, by the same code: it follows the map of ranges, asks their leaders, names writes
//! and sends them again until their outcome is known. An operation costs a fraction of what it does over HTTP (docs/benchmarks.md).
//!
//! There is nobody in between who asks for credentials either. So it is for programs that may be trusted with every key: where a
//! cluster has TLS, they show a router's certificate.
//!
//! ```no_run
//! use holdfast_router::embedded::{Condition, Consistency, Embedded, Key, Settings};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let router = Embedded::join(Settings::new(["127.0.0.1:7450"])).await?;
//! router.put(Key::new("greeting")?, "hello", None, Condition::None).await?;
//! let record = router.get(Key::new("greeting")?, Consistency::Linearizable).await?;
//! assert_eq!(record.map(|record| record.value), Some("hello".into()));
//! # Ok(())
//! # }
//! ```

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use futures::stream::{self, BoxStream};
use holdfast_common::env::clock;
use holdfast_common::proto::kv::Mutation;
pub use holdfast_common::proto::kv::{Condition, Consistency, Record, Row, WriteOutcome};
use holdfast_common::proto::placement::MapEvent;
use holdfast_common::rpc::Client;
use holdfast_common::security::tls;
pub use holdfast_common::security::tls::Files;
pub use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::{MAX_SCAN_PAGE_BYTES, MAX_VALUE_BYTES};
use tokio_util::task::AbortOnDropHandle;

use crate::config::WAVE_WAIT_MS;
use crate::dispatch::retry::Code;
use crate::dispatch::sender::{Failed, Sender};
use crate::kv::point::{Freshness, Get, Write};
use crate::kv::scan::{Plan, Walk};
use crate::metrics::Metrics;
use crate::routing::cluster_client::Uplink;
use crate::routing::directory::Directory;
use crate::routing::map_feed;

/// Which cluster a program belongs to, and how long it waits.
#[derive(Clone, Debug)]
pub struct Settings {
    /// What to dial for the members of the placement driver: `HOST:PORT` of their RPC, at least one.
    pub placement: Vec<String>,
    /// The program's name, for the logs of those it connects to.
    pub name: String,
    /// A router's certificate, where the cluster has TLS.
    pub tls: Option<Files>,
    /// How long an operation, or a page of a scan, may take with all that is repeated.
    pub timeout: Duration,
    /// How long a store has for a first attempt before another replica is asked; twice as much after each without an answer.
    pub attempt_timeout: Duration,
    /// How long a write waits to leave with others at most, see [`Limits::wave_wait_ms`](crate::Limits::wave_wait_ms); zero for never.
    pub wave_wait: Duration,
}

impl Settings {
    /// A cluster without TLS, by its placement members; ten seconds for an operation, two for a first attempt.
    pub fn new<S: Into<String>>(placement: impl IntoIterator<Item = S>) -> Self {
        Self {
            placement: placement.into_iter().map(Into::into).collect(),
            name: "embedded".to_owned(),
            tls: None,
            timeout: Duration::from_secs(10),
            attempt_timeout: Duration::from_secs(2),
            wave_wait: Duration::from_millis(WAVE_WAIT_MS),
        }
    }
}

/// Why an operation has no result.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Nothing was changed. What may pass was tried until the time was over.
    #[error("{0}; nothing was applied")]
    NotApplied(String),
    /// A write that may have been applied, or may yet be.
    #[error("{0}; the write may have been applied")]
    OutcomeUnknown(String),
    /// The certificate.
    #[error(transparent)]
    Tls(#[from] tls::Error),
}

impl From<Failed> for Error {
    fn from(failed: Failed) -> Self {
        let reason = failed.to_string();
        match failed.code {
            Code::OutcomeUnknown => Self::OutcomeUnknown(reason),
            _ => Self::NotApplied(reason),
        }
    }
}

/// See the module. Its connections live on the runtime in which it was made, and end with it.
pub struct Embedded {
    sender: Sender,
    timeout: Duration,
    _feed: AbortOnDropHandle<()>,
}

impl fmt::Debug for Embedded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Embedded").finish_non_exhaustive()
    }
}

impl Embedded {
    /// Learns the map of a cluster.
    ///
    /// # Errors
    /// The certificate is of no use, or no placement member has told the map within [`Settings::timeout`].
    pub async fn join(settings: Settings) -> Result<Self, Error> {
        let Uplink { client, events, .. } =
            Uplink::new(&settings.placement, &settings.name, settings.tls.clone())?;
        Self::with(client, events, &settings).await
    }

    /// The same for a router that calls stores with `client` and hears of the map by `events`.
    pub(crate) async fn with(
        client: Client,
        events: BoxStream<'static, MapEvent>,
        settings: &Settings,
    ) -> Result<Self, Error> {
        let metrics = Arc::new(Metrics::new());
        let directory = Arc::new(Directory::new(vec![client], metrics.clone()));
        let feed = tokio::spawn(map_feed::follow(events, directory.clone()));
        let feed = AbortOnDropHandle::new(feed);
        let mut changes = directory.changes();
        let known = async { while !directory.is_ready() && changes.changed().await.is_ok() {} };
        if clock::timeout(settings.timeout, known).await.is_err() {
            let members = settings.placement.join(", ");
            return Err(Error::NotApplied(format!("no map of the cluster from {members}")));
        }
        Ok(Self {
            sender: Sender::new(directory, metrics, settings.attempt_timeout, settings.wave_wait),
            timeout: settings.timeout,
            _feed: feed,
        })
    }

    /// Reads a key; none if it does not exist.
    ///
    /// # Errors
    /// [`Error::NotApplied`]: nobody could answer in time.
    pub async fn get(&self, key: Key, consistency: Consistency) -> Result<Option<Record>, Error> {
        let mut get = Get::new(&self.sender, key, consistency);
        let answer = self.sender.send(&mut get, clock::now() + self.timeout).await?;
        Ok(answer.record)
    }

    /// Creates or replaces a key's record, which ceases to exist after `ttl` (whole milliseconds), if one is given.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`], or that nothing was applied. A condition that does not hold is an outcome.
    pub async fn put(
        &self,
        key: Key,
        value: impl Into<Bytes>,
        ttl: Option<Duration>,
        condition: Condition,
    ) -> Result<WriteOutcome, Error> {
        let value = value.into();
        if value.len() > MAX_VALUE_BYTES {
            let reason = format!("a value has at most {MAX_VALUE_BYTES} bytes");
            return Err(Error::NotApplied(reason));
        }
        // Zero stands for no end.
        let ttl_ms = ttl.map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1));
        self.write(key, condition, Mutation::Put { value, ttl_ms }).await
    }

    /// Removes a key's record.
    ///
    /// # Errors
    /// As with [`put`](Self::put).
    pub async fn delete(&self, key: Key, condition: Condition) -> Result<WriteOutcome, Error> {
        self.write(key, condition, Mutation::Delete).await
    }

    async fn write(&self, key: Key, condition: Condition, mutation: Mutation) -> Result<WriteOutcome, Error> {
        let mut write = Write::new(&self.sender, key, condition, mutation);
        Ok(self.sender.send(&mut write, clock::now() + self.timeout).await?)
    }

    /// Reads the first `limit` rows of a span in order, a page of at most a few MiB at a time, as they are asked for. Each page is
    /// linearizable by itself, the whole is not a snapshot. It ends behind the first error.
    pub fn scan(&self, span: Span, limit: usize) -> impl Stream<Item = Result<Vec<Row>, Error>> {
        let walk = Walk::new(Plan {
            span: Some(span),
            reverse: false,
            keys_only: false,
            freshness: Freshness::LINEARIZABLE,
            limit,
        });
        stream::try_unfold(walk, async |mut walk| {
            // A page without rows is the end, or a range behind empty ones that failed: the next one tells which.
            while !walk.is_over() {
                let deadline = clock::now() + self.timeout;
                let rows = walk
                    .next_page(&self.sender, MAX_SCAN_PAGE_BYTES, deadline)
                    .await?;
                if !rows.is_empty() {
                    return Ok(Some((rows, walk)));
                }
            }
            Ok(None)
        })
    }
}
