//! One client's position in the changes to a span.

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use holdfast_common::env::clock;
use holdfast_common::proto::feed::{FeedChange, FeedCursor, MAX_FEED_PAGE_BYTES};
use holdfast_common::proto::history::Change;
use holdfast_common::proto::kv::Consistency;
use holdfast_common::security::budget::{Budget, Reservation};
use holdfast_common::types::limits::MAX_DEADLINE;
use holdfast_common::types::revision::Revision;
use tokio_util::task::AbortOnDropHandle;

use super::WatchFilter;
use super::feed::{Feed, Feeds};
use super::inbox::{Batch, Inbox, PAGE_BYTES};
use super::reader::Reader;
use crate::dispatch::retry::{AttemptFailure, FailureCode};
use crate::dispatch::sender::{RequestError, RequestSender};
use crate::kv::point::GetOp;

/// Limits on the concurrent reads of omitted values: their number, and their total size in bytes. A
/// single read may exceed the size.
const MAX_VALUE_READS: usize = 128;
const MAX_VALUE_READ_BYTES: usize = 2 * 1024 * 1024;

/// Yields the changes to a span in order.
pub(crate) struct Watcher {
    reader: Reader,
    feed: Arc<Feed>,
    inbox: Arc<Inbox>,
    /// Every change before this cursor has been taken.
    cursor: FeedCursor,
    /// A batch with changes that have not been taken, and the index of the first of them.
    batch: Option<(Arc<Batch>, usize)>,
}

/// Consecutive changes with their values.
pub(crate) struct Chunk {
    /// The changes, possibly none.
    pub changes: Vec<Change>,
    /// False if the next chunk continues the last revision.
    pub ends_revision: bool,
    /// Memory for a large chunk. It must be released before the next chunk is taken.
    pub memory: Option<Reservation>,
}

impl Watcher {
    /// Starts after `position`, which may be in the future. The caller has just read the `current`
    /// revision and checked `position` against the compact revision.
    pub(crate) fn new(
        feeds: &Feeds,
        filter: WatchFilter,
        position: Revision,
        current: Revision,
        budget: Budget,
    ) -> Self {
        let (feed, inbox) = feeds.join(&filter, current, &budget);
        Self {
            reader: Reader::new(feeds.sender.clone(), filter, budget, None),
            feed,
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
    pub(crate) fn feed(&self) -> Arc<Feed> {
        self.feed.clone()
    }

    /// Returns true if there are changes to take.
    pub(crate) fn has_changes(&self) -> bool {
        self.batch.is_some()
    }

    /// Waits until there are changes to take or the cursor has advanced.
    ///
    /// # Errors
    /// The next changes are no longer retained, or the sequencer is unavailable for a minute.
    pub(crate) async fn ready(&mut self) -> Result<(), RequestError> {
        if self.has_changes() {
            return Ok(());
        }

        let batch = match self.inbox.next(&self.cursor).await {
            Ok(batch) => batch,
            // Boxed, so that an idle watcher uses little memory.
            Err(gap_end) => Arc::new(Box::pin(self.reader.read(&self.cursor, &gap_end)).await?),
        };

        // A shared batch can start before this watcher's position.
        let index = batch.page.count_before(&self.cursor);
        self.seek(batch, index);
        Ok(())
    }

    /// Takes some of the changes that are ready, up to revision `through`. Divides a revision only
    /// if it exceeds `max_bytes`. Waits for memory if the chunk is large.
    ///
    /// # Errors
    /// An omitted value or the rest of a revision is no longer retained, or its range is
    /// unavailable for a minute.
    pub(crate) async fn take(
        &mut self,
        mut through: Revision,
        max_bytes: usize,
    ) -> Result<Chunk, RequestError> {
        let (mut parts, mut memory) = (Vec::new(), None);
        let (mut bytes, mut unreserved_bytes) = (0, 0);
        while let Some((batch, index)) = self.batch.clone() {
            let (rest, room) = (
                &batch.page.changes[index..],
                max_bytes.saturating_sub(bytes),
            );
            let due = rest.iter().take_while(|it| it.change.revision <= through);
            let len = chunk_len(due.map(|it| (it.change.revision, full_size(it))), room);
            let size: usize = rest[..len].iter().map(full_size).sum();
            if len == 0 || (size > room && bytes > 0) {
                break;
            }
            through = rest[len - 1].change.revision;
            bytes += size;
            unreserved_bytes += batch.unreserved_bytes();
            parts.push((batch.clone(), index..index + len));
            self.seek(batch, index + len);

            // If the page ends inside the revision, only a later page shows whether the last change
            // ends it. That page may also add to the chunk.
            while !self.has_changes() && self.position() < through {
                // Reserve for the largest chunk at once. Watchers that each hold a part and wait
                // for more could deadlock.
                if unreserved_bytes > MAX_FEED_PAGE_BYTES && memory.is_none() {
                    memory = Some(self.reserve(max_bytes).await?);
                }
                // Boxed, so that an idle watcher uses little memory.
                Box::pin(self.continue_revision()).await?;
            }
        }

        let (changes, memory) = self.load(parts, bytes, memory).await?;
        Ok(Chunk {
            ends_revision: changes
                .last()
                .is_none_or(|it| it.revision <= self.position()),
            changes,
            memory,
        })
    }

    /// Like [`ready`](Self::ready), but fails after a minute, because it blocks the other watches
    /// of a stream. Counts timeouts, so that the pause of a slow client is only one of them.
    async fn continue_revision(&mut self) -> Result<(), RequestError> {
        let mut ready = pin!(self.ready());
        for _ in 0..MAX_DEADLINE.as_secs() {
            if let Ok(result) = clock::timeout(Duration::from_secs(1), &mut ready).await {
                return result;
            }
        }
        Err(RequestError::new(
            FailureCode::Unavailable,
            AttemptFailure::ResponseTimeout,
        ))
    }

    fn seek(&mut self, batch: Arc<Batch>, index: usize) {
        (self.cursor, self.batch) = match batch.page.changes.get(index) {
            Some(next) => (next.change.cursor(), Some((batch, index))),
            None => (batch.page.end.clone(), None),
        };
    }

    /// Waits for `bytes` of memory, but at most half of the budget. Batches can hold the other half
    /// until this watcher continues, so waiting for more could deadlock.
    async fn reserve(&self, bytes: usize) -> Result<Reservation, RequestError> {
        let budget = self.reader.budget.clone();
        let bytes = bytes.min(budget.limit() / 2);
        detach(async move { budget.reserve_when_available(bytes).await }).await
    }

    /// Copies the changes in `parts` and reads their omitted values, once there is memory for their
    /// total size, `bytes`.
    async fn load(
        &self,
        parts: Vec<(Arc<Batch>, Range<usize>)>,
        bytes: usize,
        mut memory: Option<Reservation>,
    ) -> Result<(Vec<Change>, Option<Reservation>), RequestError> {
        let items = || {
            parts
                .iter()
                .flat_map(|(batch, range)| &batch.page.changes[range.clone()])
        };
        let largest = items().map(|it| it.omitted_bytes).fold(0, usize::max);
        if memory.is_none() && (bytes > PAGE_BYTES || largest > 0) {
            memory = Some(self.reserve(bytes).await?);
        }
        if largest == 0 {
            return Ok((items().map(|it| it.change.clone()).collect(), memory));
        }

        let sender = self.reader.sender.clone();
        let reads = stream::iter(Vec::from_iter(items().cloned()))
            .map(move |item| read_values(sender.clone(), item))
            .buffered((MAX_VALUE_READ_BYTES / largest).clamp(1, MAX_VALUE_READS));
        Ok((detach(reads.try_collect()).await??, memory))
    }
}

/// Runs `work` in a task, so that a client that stops polling neither blocks the budget's other
/// waiters nor makes reads time out.
async fn detach<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T, RequestError> {
    let result = AbortOnDropHandle::new(tokio::spawn(work)).await;
    result.map_err(|_| RequestError::new(FailureCode::Unavailable, AttemptFailure::ShuttingDown))
}

fn full_size(item: &FeedChange) -> usize {
    item.change.size() + item.omitted_bytes
}

/// Returns the number of changes in the first chunk, given their revisions and sizes. The chunk has
/// the whole revisions that fit in [`PAGE_BYTES`]. If the first revision is larger, the chunk has
/// up to `max_bytes` of it, and at least one change.
fn chunk_len(changes: impl Iterator<Item = (Revision, usize)>, max_bytes: usize) -> usize {
    let (mut len, mut whole, mut bytes, mut last) = (0, 0, 0, None);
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

async fn read_values(sender: Arc<RequestSender>, item: FeedChange) -> Result<Change, RequestError> {
    let mut change = item.change;
    if item.omitted_bytes == 0 {
        return Ok(change);
    }
    let (key, before) = (change.key.clone(), change.revision.previous());
    for record in change.records_mut() {
        // Read the previous record just before the change, because its own revision may be
        // compacted.
        let snapshot = Consistency::Snapshot(record.revision.max(before));
        let mut get = GetOp::new(&sender, key.clone(), snapshot);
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
