//! A bounded queue of batches from a feed to one watcher. The feed never waits for a watcher.

use std::collections::VecDeque;
use std::sync::Arc;

use holdfast_common::env::table_limit;
use holdfast_common::proto::feed::{FeedCursor, FeedPage};
use holdfast_common::security::budget::{Budget, Reservation};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Size of a page that needs no memory budget, in bytes.
pub(super) const UNRESERVED_BYTES: usize = 16 * 1024;

/// Usual size limit of a page, in bytes.
pub(super) const PAGE_BYTES: usize = 128 * 1024;

/// Maximum size of an inbox while the budget has spare memory, in bytes.
const MAX_INBOX_BYTES: usize = 8 * 1024 * 1024;

/// Reserves `bytes` only if half of the budget then remains. That half is for omitted values.
pub(super) fn reserve_spare(budget: &Budget, bytes: usize) -> Option<Reservation> {
    let is_spare = budget.has_capacity_for(bytes + budget.limit() / 2);
    is_spare.then(|| budget.reserve(bytes))?
}

/// A page of changes, its start, and its memory reservation.
pub(super) struct Batch {
    start: FeedCursor,
    pub page: FeedPage,
    bytes: usize,
    _memory: Option<Reservation>,
    /// True if the batch may stay in memory for as long as a client stalls.
    pub is_retainable: bool,
}

impl Batch {
    /// Wraps a page that begins at `start`, and charges it to `budget` if there is spare memory.
    pub(super) fn new(start: FeedCursor, mut page: FeedPage, budget: &Budget) -> Self {
        page.changes.shrink_to_fit();
        let sizes = page.changes.iter().map(|item| item.change.size());
        let bytes = size_of::<Self>() + sizes.sum::<usize>();
        let memory = reserve_spare(budget, bytes);
        // Slow watchers may use only a quarter of the budget, so that they leave memory for reading
        // new pages.
        let is_retainable = memory.is_some() && budget.has_capacity_for(budget.limit() / 4 * 3);
        Self {
            start,
            page,
            bytes,
            _memory: memory,
            is_retainable,
        }
    }

    /// Returns the batch for an interval without changes.
    pub(super) fn empty(start: FeedCursor, end: FeedCursor) -> Self {
        Self {
            start,
            page: FeedPage::empty(end),
            bytes: size_of::<Self>(),
            _memory: None,
            is_retainable: true,
        }
    }

    /// Returns a batch that makes a watcher read the changes up to `end` itself.
    pub(super) fn gap(end: FeedCursor) -> Self {
        Self::empty(end.clone(), end)
    }

    fn is_empty(&self) -> bool {
        self.page.changes.is_empty()
    }
}

/// The batches that a watcher has not started to deliver.
pub(super) struct Inbox {
    queue: Mutex<Queue>,
    pushed: Notify,
    /// Memory for the batches that are not retainable. The inboxes of a stream share it.
    allowance: Budget,
}

#[derive(Default)]
struct Queue {
    batches: VecDeque<(Arc<Batch>, Option<Reservation>)>,
    bytes: usize,
}

impl Queue {
    /// Drops the changes. A leading interval without changes stays: it can be much longer than the
    /// retained history, so the watcher could not read it.
    fn shed(&mut self) {
        let first = self
            .batches
            .pop_front()
            .filter(|(batch, _)| batch.is_empty());
        self.bytes = first.as_ref().map_or(0, |(batch, _)| batch.bytes);
        self.batches = first.into_iter().collect();
    }
}

impl Inbox {
    /// Creates an empty inbox.
    pub(super) fn new(allowance: Budget) -> Self {
        Self {
            queue: Mutex::default(),
            pushed: Notify::new(),
            allowance,
        }
    }

    /// Appends a batch. If the inbox is full, drops the earlier changes, or all of them.
    pub(super) fn push(&self, mut batch: Arc<Batch>) {
        let (mut queue, mut memory) = (self.queue.lock(), None);
        if let Some((last, _)) = queue.batches.back_mut()
            && last.is_empty()
            && batch.is_empty()
            && last.page.end == batch.start
        {
            *last = Arc::new(Batch::empty(last.start.clone(), batch.page.end.clone()));
            return;
        }

        if queue.bytes + batch.bytes > table_limit(MAX_INBOX_BYTES, 1_024) {
            queue.shed();
        }
        if !batch.is_retainable && !batch.is_empty() {
            let reserve = || {
                self.allowance
                    .reserve(batch.bytes.min(self.allowance.limit()))
            };
            memory = reserve().or_else(|| {
                queue.shed();
                reserve()
            });
            if memory.is_none() {
                batch = Arc::new(Batch::gap(batch.page.end.clone()));
            }
        }
        queue.bytes += batch.bytes;
        queue.batches.push_back((batch, memory));
        self.pushed.notify_one();
    }

    /// Waits for the batch that continues at `cursor`.
    ///
    /// # Errors
    /// The inbox lacks the changes up to the returned cursor.
    pub(super) async fn next(&self, cursor: &FeedCursor) -> Result<Arc<Batch>, FeedCursor> {
        loop {
            if let Some(next) = self.try_next(cursor) {
                return next;
            }
            self.pushed.notified().await;
        }
    }

    fn try_next(&self, cursor: &FeedCursor) -> Option<Result<Arc<Batch>, FeedCursor>> {
        let mut queue = self.queue.lock();
        loop {
            let start = &queue.batches.front()?.0.start;
            if start > cursor {
                return Some(Err(start.clone()));
            }
            let (batch, _) = queue.batches.pop_front()?;
            queue.bytes -= batch.bytes;
            if batch.page.end > *cursor {
                return Some(Ok(batch));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::feed::{FeedChange, Projection};
    use holdfast_common::proto::history::{Change, ChangeKind};
    use holdfast_common::types::key::Key;
    use holdfast_common::types::revision::Revision;

    use super::*;

    #[test]
    fn full_inbox_drops_its_changes_but_not_the_idle_interval() {
        let after = |revision| FeedCursor::after(Revision(revision));
        let (inbox, budget) = (Inbox::new(Budget::new(1_000)), Budget::new(64_000));
        inbox.push(Arc::new(Batch::empty(after(0), after(50))));
        inbox.push(Arc::new(Batch::empty(after(50), after(100))));
        for revision in 101..=1_000 {
            let change = Change {
                key: Key::new("a").unwrap(),
                revision: Revision(revision),
                position: 0,
                kind: ChangeKind::Deleted,
                previous: None,
            };
            let page = FeedPage {
                changes: vec![FeedChange::new(change, Projection::default())],
                end: after(revision),
            };
            inbox.push(Arc::new(Batch::new(after(revision - 1), page, &budget)));
            assert!(budget.held() <= budget.limit() / 3);
        }

        let next = |cursor| Some(inbox.try_next(&cursor)?.map(|batch| batch.page.end.clone()));
        assert_eq!(next(after(0)), Some(Ok(after(100))));
        let gap_end = next(after(100)).unwrap().unwrap_err();
        assert_eq!(next(gap_end.clone()), Some(Ok(after(gap_end.revision.0))));
        assert_eq!((next(after(1_000)), budget.held()), (None, 0));
    }
}
