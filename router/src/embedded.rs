//! The embedded router: a library client that talks to the stores directly, without HTTP or a
//! router process.
//!
//! [`Embedded`] runs the same code as a router process. It follows the range map, sends requests to
//! range leaders, assigns sequence numbers to writes and retries them until their outcome is known.
//! An operation costs a fraction of what it costs over HTTP (docs/benchmarks.md).
//!
//! It also bypasses authentication and authorization, so it is only for programs that are trusted
//! with every key. If the cluster uses TLS, the program must present a router certificate.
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
use futures::stream::{self, BoxStream};
use futures::{Stream, TryFutureExt};
use holdfast_common::env::clock;
use holdfast_common::proto::kv::Mutation;
pub use holdfast_common::proto::kv::{Condition, Consistency, Record, Row, WriteOutcome};
use holdfast_common::proto::placement::MapEvent;
use holdfast_common::rpc::Client;
use holdfast_common::security::tls;
pub use holdfast_common::security::tls::TlsFiles;
pub use holdfast_common::types::ids::LeaseId;
pub use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::{MAX_SCAN_PAGE_BYTES, MAX_VALUE_BYTES};
pub use holdfast_common::types::revision::Revision;
use tokio_util::task::AbortOnDropHandle;

use crate::config::DEFAULT_WRITE_BATCH_DELAY_MS;
use crate::dispatch::retry::FailureCode;
use crate::dispatch::revisions::ReadPoint;
use crate::dispatch::sender::{RequestError, RequestSender};
use crate::kv::point::{GetOp, ReadConsistency, WriteOp};
use crate::kv::scan::{ScanOptions, Scanner};
use crate::metrics::RouterMetrics;
use crate::routing::cluster_client::ClusterClient;
use crate::routing::directory::RoutingTable;
use crate::routing::map_feed;

/// Cluster addresses and timeouts of an embedded router.
#[derive(Clone, Debug)]
pub struct Settings {
    /// RPC addresses (`HOST:PORT`) of placement driver members. At least one is required.
    pub placement: Vec<String>,
    /// Name of the program, shown in the logs of the processes that it connects to.
    pub name: String,
    /// Router certificate, if the cluster uses TLS.
    pub tls: Option<TlsFiles>,
    /// Timeout for one operation or one scan page, including retries.
    pub timeout: Duration,
    /// Timeout for the first attempt, after which another replica is tried. Doubles after each
    /// attempt that times out.
    pub attempt_timeout: Duration,
    /// Maximum time that a write waits to be batched with others. Zero disables batching. See
    /// [`Limits::write_batch_max_delay_ms`](crate::Limits::write_batch_max_delay_ms).
    pub write_batch_max_delay: Duration,
}

impl Settings {
    /// Returns settings for a cluster without TLS, with a 10 s operation timeout and a 2 s attempt
    /// timeout.
    pub fn new<S: Into<String>>(placement: impl IntoIterator<Item = S>) -> Self {
        Self {
            placement: placement.into_iter().map(Into::into).collect(),
            name: "embedded".to_owned(),
            tls: None,
            timeout: Duration::from_secs(10),
            attempt_timeout: Duration::from_secs(2),
            write_batch_max_delay: Duration::from_millis(DEFAULT_WRITE_BATCH_DELAY_MS),
        }
    }
}

/// Error from an embedded router.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Nothing was changed. Transient failures were retried until the timeout.
    #[error("{0}; nothing was applied")]
    NotApplied(String),
    /// The write may have been applied, or may still be applied later.
    #[error("{0}; the write may have been applied")]
    OutcomeUnknown(String),
    /// The TLS certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] tls::Error),
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Self {
        let reason = error.to_string();
        match error.code {
            FailureCode::OutcomeUnknown => Self::OutcomeUnknown(reason),
            _ => Self::NotApplied(reason),
        }
    }
}

/// An in-process router. Its connections run on the runtime that created it and close when that
/// runtime shuts down.
pub struct Embedded {
    sender: RequestSender,
    timeout: Duration,
    _feed: AbortOnDropHandle<()>,
}

impl fmt::Debug for Embedded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Embedded").finish_non_exhaustive()
    }
}

impl Embedded {
    /// Connects to a cluster and waits for its range map.
    ///
    /// # Errors
    /// The certificate cannot be used, or no placement member sent the map within
    /// [`Settings::timeout`].
    pub async fn join(settings: Settings) -> Result<Self, Error> {
        let ClusterClient { client, events, .. } =
            ClusterClient::new(&settings.placement, &settings.name, settings.tls.clone())?;
        Self::with_client(client, events, &settings).await
    }

    /// Like [`Self::join`], but calls stores through `client` and reads map updates from `events`.
    pub(crate) async fn with_client(
        client: Client,
        events: BoxStream<'static, MapEvent>,
        settings: &Settings,
    ) -> Result<Self, Error> {
        let metrics = Arc::new(RouterMetrics::new());
        let routing = Arc::new(RoutingTable::new(vec![client], metrics.clone()));
        let feed = tokio::spawn(map_feed::apply_events(events, routing.clone()));
        let feed = AbortOnDropHandle::new(feed);
        let mut changes = routing.subscribe();
        let map_loaded = async { while !routing.is_ready() && changes.changed().await.is_ok() {} };
        if clock::timeout(settings.timeout, map_loaded).await.is_err() {
            let members = settings.placement.join(", ");
            return Err(Error::NotApplied(format!(
                "timed out waiting for the range map from {members}"
            )));
        }
        Ok(Self {
            sender: RequestSender::new(
                routing,
                metrics,
                settings.attempt_timeout,
                settings.write_batch_max_delay,
            ),
            timeout: settings.timeout,
            _feed: feed,
        })
    }

    /// Returns the current revision, for use with [`Consistency::Snapshot`].
    ///
    /// # Errors
    /// [`Error::NotApplied`] if the sequencer did not respond in time.
    pub async fn revision(&self) -> Result<Revision, Error> {
        let deadline = clock::now() + self.timeout;
        Ok(self.sender.revision_bounds(deadline).await?.current)
    }

    /// Reads a key. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// [`Error::NotApplied`] if no replica could serve the read in time, or if the revision of a
    /// snapshot read is compacted or in the future.
    pub async fn get(&self, key: Key, consistency: Consistency) -> Result<Option<Record>, Error> {
        let deadline = clock::now() + self.timeout;
        if let Consistency::Snapshot(revision) = consistency {
            let point = ReadPoint::Revision(revision);
            Box::pin(self.sender.resolve_snapshot(point, deadline)).await?;
        }
        let mut get = GetOp::new(&self.sender, key, consistency);
        Ok(self.sender.send(&mut get, deadline).await?.record)
    }

    /// Creates or replaces a key. If `ttl` is given, the key expires after that time (in whole
    /// milliseconds).
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] or [`Error::NotApplied`]. A failed condition is returned as an
    /// outcome, not as an error.
    pub async fn put(
        &self,
        key: Key,
        value: impl Into<Bytes>,
        ttl: Option<Duration>,
        condition: Condition,
    ) -> Result<WriteOutcome, Error> {
        let value = value.into();
        if value.len() > MAX_VALUE_BYTES {
            let reason = format!("value exceeds the limit of {MAX_VALUE_BYTES} bytes");
            return Err(Error::NotApplied(reason));
        }
        // Zero means no expiry.
        let ttl_ms = ttl.map_or(0, |ttl| {
            u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1)
        });
        self.write(
            key,
            condition,
            Mutation::Put {
                value,
                ttl_ms,
                lease: LeaseId::NONE,
            },
        )
        .await
    }

    /// Deletes a key.
    ///
    /// # Errors
    /// Same as [`put`](Self::put).
    pub async fn delete(&self, key: Key, condition: Condition) -> Result<WriteOutcome, Error> {
        self.write(key, condition, Mutation::Delete).await
    }

    async fn write(
        &self,
        key: Key,
        condition: Condition,
        mutation: Mutation,
    ) -> Result<WriteOutcome, Error> {
        let mut write = WriteOp::new(&self.sender, key, condition, mutation);
        Ok(self
            .sender
            .send(&mut write, clock::now() + self.timeout)
            .await?)
    }

    /// Streams the first `limit` rows of `span` in key order, in pages of at most a few MiB that
    /// are fetched on demand.
    ///
    /// All pages are one snapshot, taken when the stream is first polled. The stream ends after the
    /// first error, for example if it outlasts `history_retention_seconds`.
    pub fn scan(&self, span: Span, limit: usize) -> impl Stream<Item = Result<Vec<Row>, Error>> {
        let pages = self.revision().map_ok(move |revision| {
            self.pages(Scanner::new(ScanOptions {
                span: Some(span),
                reverse: false,
                keys_only: false,
                read_consistency: ReadConsistency::snapshot(revision),
                limit,
            }))
        });
        pages.try_flatten_stream()
    }

    fn pages(&self, scanner: Scanner) -> impl Stream<Item = Result<Vec<Row>, Error>> {
        stream::try_unfold(scanner, async |mut scanner| {
            // An empty page means either the end of the scan or that a range failed after some
            // empty ones were skipped. In the second case the next call retries that range.
            while !scanner.is_finished() {
                let deadline = clock::now() + self.timeout;
                let rows = scanner
                    .next_page(&self.sender, MAX_SCAN_PAGE_BYTES, deadline)
                    .await?;
                if !rows.is_empty() {
                    return Ok(Some((rows, scanner)));
                }
            }
            Ok(None)
        })
    }
}
