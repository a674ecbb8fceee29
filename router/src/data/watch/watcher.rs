//! One client's position in the changes to a span.
//!
//! A *feed* reads pages of changes once for all watchers of a span, and queues them as *batches* in
//! each watcher's *inbox*. If the inbox lacks the changes after the watcher's cursor, the watcher
//! reads that *gap* from the stores itself. It passes the changes to its client in *chunks*. Large
//! values are *omitted* from pages, and read just before delivery (`docs/internals/watches.md`).

use std::collections::VecDeque;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt;
use futures::future::try_join_all;
use holdfast_common::budget::{Budget, Reservation};
use holdfast_common::env::{clock, table_limit};
use holdfast_common::proto::feed::{FeedChange, FeedCursor};
use holdfast_common::types::limits::MAX_DEADLINE;
use holdfast_common::types::revision::Revision;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::WatchFilter;
use super::feed::{FeedHandle, Feeds, READ_SLOTS, with_slot};
use super::inbox::{Batch, Inbox, PAGE_BYTES, UNRESERVED_BYTES, reserve_spare};
use super::reader::Reader;
use super::values::{Event, HISTORY_CHANGED, OmittedValue};
use crate::cluster::dispatch::retry::AttemptFailure;
use crate::cluster::dispatch::sender::RequestError;

/// Size in bytes up to which the omitted values of consecutive changes are read concurrently.
const READ_AHEAD_BYTES: usize = 2 * 1024 * 1024;

/// The resources that the watchers of one response stream share. They bound the memory of a stalled
/// stream, however many watchers it has.
pub(crate) struct Consumer {
    feeds: Arc<Feeds>,
    budget: Budget,
    /// A small budget of the stream's own, for its inboxes while `budget` has no memory to spare.
    allowance: Budget,
    /// Limits the number of watchers that start to read a gap at once. A read holds its *slot* only
    /// for a short time, so that a blocked read does not delay the others.
    read_slots: Semaphore,
    /// The last values read, which the stream's next watcher may need as well.
    values: Mutex<Vec<Arc<OmittedValue>>>,
}

impl Consumer {
    /// Creates the resources of a stream whose pages are charged to `budget`.
    pub(crate) fn new(feeds: &Arc<Feeds>, budget: Budget) -> Arc<Self> {
        Arc::new(Self {
            feeds: feeds.clone(),
            budget,
            allowance: Budget::new(2 * UNRESERVED_BYTES),
            read_slots: Semaphore::new(READ_SLOTS),
            values: Mutex::default(),
        })
    }

    fn reader(&self, filter: &Arc<WatchFilter>) -> Box<Reader> {
        Box::new(Reader::new(&self.feeds.source, filter, &self.budget))
    }

    fn event(&self, item: &FeedChange) -> Event {
        let source = &self.feeds.source;
        source.values.event(&source.sender, item)
    }

    /// Reads the omitted values of the leading `items`, up to `READ_AHEAD_BYTES`, into the
    /// router's cache. Returns the number of items that this covers.
    async fn read_ahead(&self, items: &[FeedChange]) -> Result<usize, RequestError> {
        let mut values = Vec::new();
        let mut count = 0;
        let mut bytes = 0;
        while let Some(item) = items.get(count).filter(|_| bytes < READ_AHEAD_BYTES) {
            values.extend(self.event(item).omitted.into_iter().flatten());
            (count, bytes) = (count + 1, bytes + full_size(item));
        }
        self.values.lock().clone_from(&values);
        try_join_all(values.iter().map(|it| it.get().map_ok(drop))).await?;
        Ok(count)
    }
}

/// Yields the changes to a span in order.
pub(crate) struct Watcher {
    consumer: Arc<Consumer>,
    /// Present while the watcher reads a gap.
    reader: Option<Box<Reader>>,
    feed: Arc<FeedHandle>,
    inbox: Arc<Inbox>,
    /// Every change before this cursor has been taken.
    cursor: FeedCursor,
    /// A batch with changes that have not been taken, and the index of the first of them.
    batch: Option<(Arc<Batch>, usize)>,
}

/// Consecutive changes, possibly none.
pub(crate) struct Chunk {
    /// The revision of the last change.
    pub revision: Option<Revision>,
    /// False if the next chunk continues that revision.
    pub ends_revision: bool,
    /// Number of changes that remain.
    pub len: usize,
    /// The first of them, which are in memory, as batches and the indexes within each.
    held: VecDeque<(Arc<Batch>, Range<usize>)>,
    /// The others, which must be read again because there was no memory to keep them.
    dropped: Option<(Box<Reader>, Range<FeedCursor>)>,
    /// Number of the next changes whose omitted values have been read.
    read_ahead: usize,
    consumer: Arc<Consumer>,
}

impl Chunk {
    /// Returns the next change, which must exist.
    ///
    /// # Errors
    /// The change is no longer retained, or its range is unavailable for a minute.
    pub(crate) async fn next(&mut self) -> Result<Event, RequestError> {
        // Take the next change from memory, or else read the dropped changes again. If that read
        // has fewer changes than the first one, the cluster has lost data: `HISTORY_CHANGED`.
        self.len = self.len.checked_sub(1).ok_or(HISTORY_CHANGED)?;
        let (batch, range) = loop {
            if let Some(part) = self.held.pop_front() {
                break part;
            }
            let dropped = self.dropped.as_mut().filter(|(_, rest)| !rest.is_empty());
            let (reader, rest) = dropped.ok_or(HISTORY_CHANGED)?;
            let batch = within_a_minute(Box::pin(reader.read(&rest.start, &rest.end))).await?;
            rest.start = batch.page.end.clone();
            if let len @ 1.. = batch.page.changes.len() {
                break (Arc::new(batch), 0..len);
            }
        };

        // If the change has an omitted value, read it together with those of the next changes.
        let items = &batch.page.changes[range.clone()];
        if self.read_ahead == 0 && items[0].omitted_bytes != [0; 2] {
            self.read_ahead = Box::pin(self.consumer.read_ahead(items)).await?;
        }
        self.read_ahead = self.read_ahead.saturating_sub(1);
        let event = self.consumer.event(&items[0]);
        if range.len() > 1 {
            self.held.push_front((batch, range.start + 1..range.end));
        }
        Ok(event)
    }

    /// Returns true if the change that `next` has just returned is the last of its `revision`.
    pub(super) fn has_ended(&self, revision: Revision) -> bool {
        match self.held.front() {
            Some((batch, range)) => batch.page.changes[range.start].change.revision > revision,
            None => self.len == 0 && self.ends_revision,
        }
    }

    /// Reserves `bytes` for an encoding of the chunk, if there is spare memory.
    pub(crate) fn reserve_spare(&self, bytes: usize) -> Option<Reservation> {
        reserve_spare(&self.consumer.budget, bytes)
    }
}

impl Watcher {
    /// Starts after `position`, which may be in the future. The caller has just read the `current`
    /// revision and checked `position` against the compact revision.
    pub(crate) fn new(
        consumer: Arc<Consumer>,
        filter: WatchFilter,
        position: Revision,
        current: Revision,
    ) -> Self {
        let feeds = &consumer.feeds;
        let budget = &consumer.budget;
        let inbox = Arc::new(Inbox::new(budget.clone(), consumer.allowance.clone()));
        Self {
            feed: Arc::new(feeds.join(filter, inbox.clone(), position, current, budget)),
            consumer,
            reader: None,
            inbox,
            cursor: FeedCursor::after(position),
            batch: None,
        }
    }

    /// Returns the revision up to which every change has been taken.
    pub(crate) fn position(&self) -> Revision {
        self.cursor.last_whole()
    }

    /// Returns the feed that supplies new changes.
    pub(crate) fn feed(&self) -> Arc<FeedHandle> {
        self.feed.clone()
    }

    /// Returns true if there are changes to take.
    pub(crate) fn has_changes(&self) -> bool {
        self.batch.is_some()
    }

    /// Waits until there are changes to take or the cursor has advanced. The cursor of an idle
    /// watcher does not advance: see [`FeedHandle::progress`].
    ///
    /// # Errors
    /// The next changes are no longer retained, or the sequencer is unavailable for a minute.
    pub(crate) async fn ready(&mut self) -> Result<(), RequestError> {
        if self.has_changes() {
            Ok(())
        } else {
            self.next_batch(true).await
        }
    }

    /// Advances to the next batch from the inbox, or reads one from the stores if there is a gap.
    async fn next_batch(&mut self, needs_slot: bool) -> Result<(), RequestError> {
        let batch = match self.inbox.next(&self.cursor).await {
            Ok(batch) => batch,
            // Boxed, so that an idle watcher uses little memory.
            Err(end) => Arc::new(Box::pin(self.read_gap(end, needs_slot)).await?),
        };

        // A shared batch can start before this watcher's position.
        let index = batch.page.count_before(&self.cursor);
        self.seek(batch, index);
        Ok(())
    }

    /// Reads one page of the gap from the cursor to `end`. Drops the reader once the gap is closed.
    async fn read_gap(&mut self, end: FeedCursor, needs_slot: bool) -> Result<Batch, RequestError> {
        let slot = if needs_slot {
            self.consumer.read_slots.acquire().await.ok()
        } else {
            None
        };
        let reader = self
            .reader
            .get_or_insert_with(|| self.consumer.reader(&self.feed.filter));
        let batch = with_slot(slot, Box::pin(reader.read(&self.cursor, &end))).await?;
        self.reader.take_if(|_| batch.page.end == end);
        Ok(batch)
    }

    /// Takes some of the changes that are ready, up to revision `through`, and shows each to
    /// `visit`. Divides a revision only if it exceeds `max_bytes`.
    ///
    /// # Errors
    /// The rest of a revision is no longer retained, or its range is unavailable for a minute.
    pub(crate) async fn take(
        &mut self,
        mut through: Revision,
        max_bytes: usize,
        mut visit: impl FnMut(&FeedChange),
    ) -> Result<Chunk, RequestError> {
        let mut held = VecDeque::new();
        let mut dropped_from = None;
        let mut count = 0;
        let mut bytes = 0;
        while let Some((batch, index)) = self.batch.clone() {
            // Choose the changes to take from this batch. Lowering `through` to the last of them
            // limits later iterations to the rest of that revision.
            let rest = &batch.page.changes[index..];
            let room = max_bytes.saturating_sub(bytes);
            let due = rest.iter().take_while(|it| it.change.revision <= through);
            let len = chunk_len(due.map(|it| (it.change.revision, full_size(it))), room);
            let size: usize = rest[..len].iter().map(full_size).sum();
            if len == 0 || (size > room && bytes > 0) {
                break;
            }
            through = rest[len - 1].change.revision;
            (count, bytes) = (count + len, bytes + size);
            rest[..len].iter().for_each(&mut visit);

            // A large revision can span many pages. If there is no memory to hold them, show the
            // later ones to `visit` and drop them. The chunk reads them again when it delivers
            // them. `table_limit` has an effect only in the simulation, to exercise this path.
            let fits = batch.is_retainable && held.len() < table_limit(usize::MAX, 2);
            if dropped_from.is_none() && (fits || held.is_empty()) {
                held.push_back((batch.clone(), index..index + len));
            } else {
                dropped_from.get_or_insert_with(|| self.cursor.clone());
            }
            self.seek(batch, index + len);

            // If the page ends inside the revision, only a later page shows whether the last change
            // ends it. That page may also add to the chunk. The stream's other watchers do not run
            // until this function returns, so they cannot release their read slots. This read must
            // therefore not wait for one.
            while !self.has_changes() && self.position() < through {
                Box::pin(within_a_minute(self.next_batch(false))).await?;
            }
        }

        let end = self.cursor.clone().min(FeedCursor::after(through));
        Ok(Chunk {
            revision: (count > 0).then_some(through),
            ends_revision: count == 0 || through <= self.position(),
            len: count,
            held,
            dropped: dropped_from
                .map(|start| (self.consumer.reader(&self.feed.filter), start..end)),
            read_ahead: 0,
            consumer: self.consumer.clone(),
        })
    }

    /// Moves the cursor to the change at `index`, or to the end of the batch if there is none.
    fn seek(&mut self, batch: Arc<Batch>, index: usize) {
        (self.cursor, self.batch) = match batch.page.changes.get(index) {
            Some(next) => (next.change.cursor(), Some((batch, index))),
            None => (batch.page.end.clone(), None),
        };
    }
}

/// Fails `read` after a minute, because it blocks the other watches of a stream. A slow client can
/// keep this future from being polled for a long time, which must not fail the read. So this counts
/// timeouts of one second, and such a pause is only one of them.
async fn within_a_minute<T>(
    read: impl Future<Output = Result<T, RequestError>>,
) -> Result<T, RequestError> {
    let mut read = pin!(read);
    for _ in 0..MAX_DEADLINE.as_secs() {
        if let Ok(result) = clock::timeout(Duration::from_secs(1), &mut read).await {
            return result;
        }
    }
    Err(AttemptFailure::ResponseTimeout.into())
}

fn full_size(item: &FeedChange) -> usize {
    item.change.size() + item.omitted_bytes.iter().sum::<usize>()
}

/// Returns the number of changes in the first chunk, given their revisions and sizes. The chunk has
/// the whole revisions that fit in [`PAGE_BYTES`]. If the first revision is larger, the chunk has
/// up to `max_bytes` of it, and at least one change.
fn chunk_len(changes: impl Iterator<Item = (Revision, usize)>, max_bytes: usize) -> usize {
    let mut len = 0;
    let mut whole = 0;
    let mut bytes = 0;
    let mut last = None;
    for (revision, size) in changes {
        if last.replace(revision) != Some(revision) {
            whole = len;
        }
        bytes += size;
        if bytes > PAGE_BYTES && whole > 0 {
            return whole;
        }
        if bytes > max_bytes && len > 0 {
            break;
        }
        len += 1;
    }
    len
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_divides_only_a_revision_above_the_limit() {
        for (changes, expected) in [
            (&[][..], 0),
            (&[(1, 1), (2, 1), (2, 1)], 3),
            (&[(1, 1), (2, 1), (2, 200)], 1),
            (&[(1, 200), (1, 200), (2, 1)], 2),
            (&[(1, 400), (1, 400), (1, 400)], 2),
            (&[(1, 2_000), (1, 1)], 1),
        ] {
            let sizes = changes
                .iter()
                .map(|&(at, kib): &(u64, usize)| (Revision(at), kib << 10));
            assert_eq!(chunk_len(sizes, 1 << 20), expected, "{changes:?}");
        }
    }
}
