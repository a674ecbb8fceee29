//! Watches: the changes to a span of keys in revision order, independent of the client's protocol
//! (`docs/internals/watches.md`).
//!
//! A *watcher* serves one client. A *feed* reads new changes once for all watchers of the same
//! span. A store sends a *notice* when a watched span has new changes.
//!
//! * `reader` reads one page of changes from all ranges of a span, and `rollback` checks that the
//!   stores' disks were not restored from older copies in the meantime.
//! * `feed` reads the pages that its watchers share.
//! * `subscriber` receives the stores' notices, which wake feeds.
//! * `poll` advances all idle feeds at once.
//! * `inbox` queues a feed's pages for one watcher, and drops them if the watcher is slow.
//! * `watcher` divides the pages into chunks for one client.
//! * `values` keeps one copy of each value, and `output` encodes it in pieces.
//!
//! A watcher's only position is a cursor. If the next page in its inbox starts later than that, the
//! watcher reads the missing changes itself.

mod feed;
mod inbox;
mod output;
mod poll;
mod reader;
mod rollback;
mod span_map;
mod subscriber;
mod values;
mod watcher;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::stream::{self, BoxStream, Stream, StreamExt};
use holdfast_common::budget::Budget;
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::env::table_limit;
use holdfast_common::proto::feed::Projection;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

pub(crate) use self::feed::{FeedHandle, Feeds};
pub(crate) use self::output::{Encoding, Output, PIECE_BYTES, Side};
pub(crate) use self::values::Event;
pub(crate) use self::watcher::{Chunk, Consumer, Watcher};
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::sender::RequestError;

/// The changes that a watch delivers. Watches with equal filters share a feed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct WatchFilter {
    /// The watched keys.
    pub(in crate::data) span: Span,
    /// The parts of each change to deliver.
    pub projection: Projection,
}

#[cfg(any(test, feature = "testing"))]
impl WatchFilter {
    /// Creates a filter without a check of rights.
    pub(crate) fn unchecked(span: Span, projection: Projection) -> Self {
        Self { span, projection }
    }
}

/// One item of a watch.
pub(crate) enum WatchEvent {
    /// The next change, ordered by revision, position within its transaction, and key.
    Change {
        /// The change.
        event: Box<Event>,
        /// True if no other change of the same revision follows.
        ends_revision: bool,
    },
    /// Every change up to this revision has been delivered. It is above all earlier events.
    Progress(Revision),
}

/// A running watch. It waits for unavailable ranges, and ends only after an error.
pub(crate) struct Watch {
    events: BoxStream<'static, Result<WatchEvent, RequestError>>,
    feed: Arc<FeedHandle>,
    /// The last revision that was returned as complete.
    reported: Option<Revision>,
    start: Revision,
}

impl Watch {
    /// Returns the revision that an idle watch has reached, if it is above all earlier events. The
    /// stream itself yields nothing while the watched keys do not change.
    pub(crate) fn progress(&mut self) -> Option<Revision> {
        let position = self.reported.unwrap_or(self.start);
        let revision = self.feed.progress(position);
        (revision > position).then(|| *self.reported.insert(revision))
    }
}

impl Stream for Watch {
    type Item = Result<WatchEvent, RequestError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            let item = ready!(self.events.poll_next_unpin(context));
            match &item {
                // `Self::progress` or a change has already reported this revision.
                Some(Ok(WatchEvent::Progress(at))) if Some(*at) <= self.reported => continue,
                Some(Ok(WatchEvent::Progress(at))) => self.reported = Some(*at),
                Some(Ok(WatchEvent::Change {
                    event,
                    ends_revision: true,
                })) => self.reported = Some(event.change.revision),
                _ => {}
            }
            return Poll::Ready(item);
        }
    }
}

/// Starts a watch at the revision `from`, or after the current revision. If there can be no earlier
/// changes to deliver, the first event is a progress event.
///
/// # Errors
/// `from` is compacted or more than one above the current revision, or the sequencer does not
/// respond by `deadline`.
pub(crate) async fn start(
    feeds: &Arc<Feeds>,
    filter: WatchFilter,
    from: Option<Revision>,
    budget: Budget,
    deadline: Instant,
) -> Result<Watch, RequestError> {
    // Revisions are checked once here, so that an invalid start fails the request and not the
    // stream.
    let bounds = feeds.source.sender.verified_bounds(deadline).await?;
    let position = from.map_or(bounds.current, Revision::previous);
    if position > bounds.current {
        return Err(AttemptFailure::FutureRevision(bounds.current).into());
    }
    if position.next() < bounds.compact {
        return Err(AttemptFailure::Compacted(bounds.compact).into());
    }

    let consumer = Consumer::new(feeds, budget);
    let watcher = Watcher::new(consumer, filter, position, bounds.current);
    let feed = watcher.feed();
    let first = (position == bounds.current).then_some(Ok(WatchEvent::Progress(position)));
    let rest = stream::try_unfold(Box::new((watcher, None)), |mut state| async move {
        Ok(Some((next_event(&mut state.0, &mut state.1).await?, state)))
    });
    Ok(Watch {
        events: stream::iter(first).chain(rest).boxed(),
        feed,
        reported: None,
        start: position,
    })
}

async fn next_event(
    watcher: &mut Watcher,
    chunk: &mut Option<Chunk>,
) -> Result<WatchEvent, RequestError> {
    loop {
        if let Some(chunk) = chunk.as_mut().filter(|it| it.len > 0) {
            let event = Box::new(chunk.next().await?);
            let ends_revision = chunk.has_ended(event.change.revision);
            return Ok(WatchEvent::Change {
                event,
                ends_revision,
            });
        }

        // Progress lets the client resume after revisions that changed none of its keys.
        if chunk.take().is_some() && !watcher.has_changes() {
            return Ok(WatchEvent::Progress(watcher.position()));
        }

        // The simulation's events never fill a socket buffer, so no watcher would fall behind. Some
        // runs therefore delay watchers here. `table_limit(0, 1)` is 1 only in those runs.
        if table_limit(0, 1) > 0 && clock::random_below(50) == 0 {
            clock::sleep(Duration::from_millis(500)).await;
        }
        watcher.ready().await?;
        *chunk = Some(
            watcher
                .take(Revision::MAX, inbox::PAGE_BYTES, |_| {})
                .await?,
        );
    }
}
