//! Watches: the changes to a span of keys in revision order, independent of the client's protocol
//! (`docs/internals/watches.md`).
//!
//! * `reader` reads one page of changes from all ranges of a span.
//! * `feed` reads new changes once for all watchers of the same span.
//! * `inbox` queues a feed's pages for one watcher, and drops them if the watcher is slow.
//!
//! A watcher's only position is a revision. If the next page in its inbox starts later than that,
//! the watcher reads the missing changes itself.

mod feed;
mod inbox;
mod reader;

use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::feed::{FeedChange, FeedPage, Projection};
use holdfast_common::proto::history::Change;
use holdfast_common::proto::kv::Consistency;
use holdfast_common::security::budget::{Budget, Reservation};
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::MAX_DEADLINE;
use holdfast_common::types::revision::Revision;
use tokio_util::task::AbortOnDropHandle;

use self::feed::Feed;
pub(crate) use self::feed::Feeds;
use self::inbox::{Batch, Inbox};
use self::reader::Reader;
use crate::dispatch::retry::{AttemptFailure, FailureCode};
use crate::dispatch::sender::{RequestError, RequestSender};
use crate::kv::point::GetOp;

/// The changes that a watch delivers. Watches with equal filters share a feed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct WatchFilter {
    /// The watched keys.
    pub span: Span,
    /// The parts of each change to deliver.
    pub projection: Projection,
}

/// One item of a watch.
#[derive(Debug)]
pub(crate) enum WatchEvent {
    /// The next change, by revision and then by key.
    Change {
        /// The change.
        change: Change,
        /// True if no other change of the same revision follows.
        ends_revision: bool,
    },
    /// Every change up to this revision has been delivered. It is above all earlier events.
    Progress(Revision),
}

/// A running watch. It waits for unavailable ranges, and ends only after an error. Large values are
/// charged to the memory budget until the next poll.
pub(crate) type Watch = BoxStream<'static, Result<WatchEvent, RequestError>>;

/// Starts a watch at the revision `from`, or after the current revision. If there can be no earlier
/// changes to deliver, the first event is a progress event.
///
/// # Errors
/// `from` is compacted or more than one above the current revision, or the sequencer does not
/// respond by `deadline`.
pub(crate) async fn start(
    feeds: &Feeds,
    filter: WatchFilter,
    from: Option<Revision>,
    budget: Budget,
    deadline: Instant,
) -> Result<Watch, RequestError> {
    let bounds = feeds.sender.revision_bounds(deadline).await?;
    let position = from.map_or(bounds.current, Revision::previous);
    if position > bounds.current {
        return Err(RequestError::future_revision(bounds.current));
    }
    if position.next() < bounds.compact {
        return Err(RequestError::compacted(bounds.compact));
    }
    let (feed, inbox) = feeds.join(&filter, bounds.current, &budget);
    let watcher = Watcher {
        reader: Reader::new(feeds.sender.clone(), filter, budget, None),
        _feed: feed,
        inbox,
        position,
        batch: None,
        index: 0,
        values: None,
    };
    let first = (position == bounds.current).then_some(Ok(WatchEvent::Progress(position)));
    let rest = stream::try_unfold(watcher, |mut watcher| async move {
        Ok(Some((watcher.next().await?, watcher)))
    });
    Ok(stream::iter(first).chain(rest).boxed())
}

struct Watcher {
    reader: Reader,
    _feed: Arc<Feed>,
    inbox: Arc<Inbox>,
    /// Every change up to this revision has been delivered.
    position: Revision,
    /// The batch being delivered, and the index of its next change.
    batch: Option<Arc<Batch>>,
    index: usize,
    /// Memory for the last event's values, if they were read separately.
    values: Option<Reservation>,
}

impl Watcher {
    async fn next(&mut self) -> Result<WatchEvent, RequestError> {
        self.values = None;
        let batch = match self.batch.take() {
            Some(batch) => batch,
            None => self.next_batch().await?,
        };
        let FeedPage { changes, through } = &batch.page;
        let Some(item) = changes.get(self.index) else {
            self.position = *through;
            return Ok(WatchEvent::Progress(*through));
        };
        let change = match item.omitted_bytes {
            0 => item.change.clone(),
            _ => self.with_values(item.clone()).await?,
        };
        self.index += 1;
        let next = changes.get(self.index);
        let ends_revision = next.is_none_or(|next| next.change.revision > change.revision);
        if ends_revision {
            self.position = change.revision;
        }
        self.batch = (self.position < *through).then_some(batch);
        Ok(WatchEvent::Change {
            change,
            ends_revision,
        })
    }

    /// Returns a batch that continues at the position, and skips its earlier changes.
    async fn next_batch(&mut self) -> Result<Arc<Batch>, RequestError> {
        let batch = match self.inbox.next(self.position).await {
            Ok(batch) => batch,
            // Boxed, so that this large future is not moved for every event.
            Err(gap_end) => Arc::new(Box::pin(self.reader.read(self.position, gap_end)).await?),
        };
        let changes = &batch.page.changes;
        self.index = changes.partition_point(|item| item.change.revision <= self.position);
        Ok(batch)
    }

    /// Reads the values that a page omitted, once the memory budget has room for them.
    async fn with_values(&mut self, item: FeedChange) -> Result<Change, RequestError> {
        let (sender, budget) = (self.reader.sender.clone(), self.reader.budget.clone());
        // Spawned, because a client that stops polling must not block the budget's other waiters.
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            // Batches can hold the other half until this watcher continues.
            let bytes = item.omitted_bytes.min(budget.limit() / 2);
            let memory = budget.reserve_when_available(bytes).await;
            (read_values(&sender, item.change).await, memory)
        }));
        let stopped = RequestError::new(FailureCode::Unavailable, AttemptFailure::ShuttingDown);
        let (change, memory) = task.await.map_err(|_| stopped)?;
        self.values = Some(memory);
        change
    }
}

async fn read_values(sender: &RequestSender, mut change: Change) -> Result<Change, RequestError> {
    let (key, before) = (change.key.clone(), change.revision.previous());
    for record in change.records_mut() {
        // The previous record's own revision may be compacted.
        let snapshot = Consistency::Snapshot(record.revision.max(before));
        let mut get = GetOp::new(sender, key.clone(), snapshot);
        let found = sender
            .send(&mut get, clock::now() + MAX_DEADLINE)
            .await?
            .record;
        // Only unsafe recovery changes what a snapshot returns.
        *record = found
            .filter(|found| found.revision == record.revision)
            .ok_or(RequestError::new(
                FailureCode::Unavailable,
                AttemptFailure::InvalidResponse,
            ))?;
    }
    Ok(change)
}
