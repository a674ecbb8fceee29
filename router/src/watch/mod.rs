//! Watches: the changes to a span of keys in revision order, independent of the client's protocol
//! (`docs/internals/watches.md`).
//!
//! * `reader` reads one page of changes from all ranges of a span.
//! * `feed` reads new changes once for all watchers of the same span.
//! * `inbox` queues a feed's pages for one watcher, and drops them if the watcher is slow.
//! * `watcher` divides the pages into chunks for one client, and reads the values that they omit.
//!
//! A watcher's only position is a cursor. If the next page in its inbox starts later than that,
//! the watcher reads the missing changes itself.

mod feed;
mod inbox;
mod reader;
mod watcher;

use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::feed::Projection;
use holdfast_common::proto::history::Change;
use holdfast_common::security::budget::Budget;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

pub(crate) use self::feed::{Feed, Feeds};
pub(crate) use self::watcher::Watcher;
use crate::dispatch::sender::RequestError;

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
    /// The next change, ordered by revision, position within its transaction, and key.
    Change {
        /// The change.
        change: Change,
        /// True if no other change of the same revision follows.
        ends_revision: bool,
    },
    /// Every change up to this revision has been delivered. It is above all earlier events.
    Progress(Revision),
}

/// A running watch. It waits for unavailable ranges, and ends only after an error. A chunk with
/// large values stays charged to the memory budget until the caller polls for the next chunk.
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
    // Revisions are checked once here, so that an invalid start fails the request and not the
    // stream.
    let bounds = feeds.sender.revision_bounds(deadline).await?;
    let position = from.map_or(bounds.current, Revision::previous);
    if position > bounds.current {
        return Err(RequestError::future_revision(bounds.current));
    }
    if position.next() < bounds.compact {
        return Err(RequestError::compacted(bounds.compact));
    }

    let watcher = Watcher::new(feeds, filter, position, bounds.current, budget);
    let first = (position == bounds.current).then_some(Ok(WatchEvent::Progress(position)));
    let rest = stream::try_unfold((watcher, None), |(mut watcher, memory)| async move {
        // Release the previous chunk's memory first, or the next chunk could wait for it forever.
        drop(memory);
        let before = watcher.position();
        watcher.ready().await?;
        let chunk = watcher.take(Revision::MAX, inbox::PAGE_BYTES).await?;

        let last = chunk.changes.last().map(|change| change.revision);
        let (mut changes, mut events) = (chunk.changes.into_iter().peekable(), Vec::new());
        while let Some(change) = changes.next() {
            let next = changes.peek();
            let ends_revision =
                next.map_or(chunk.ends_revision, |it| it.revision > change.revision);
            events.push(Ok(WatchEvent::Change {
                change,
                ends_revision,
            }));
        }

        // Progress lets the client resume after revisions that changed none of its keys. It is
        // redundant if the last change already has that revision.
        if !watcher.has_changes() && last.unwrap_or(before) < watcher.position() {
            events.push(Ok(WatchEvent::Progress(watcher.position())));
        }
        Ok::<_, RequestError>(Some((stream::iter(events), (watcher, chunk.memory))))
    });

    Ok(stream::iter(first).chain(rest.try_flatten()).boxed())
}
