//! A bounded queue of batches from a feed to one watcher. The feed never waits for a watcher.

use std::collections::VecDeque;
use std::sync::Arc;

use holdfast_common::proto::feed::{FeedCursor, FeedPage};
use holdfast_common::security::budget::{Budget, Reservation};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Size of a page or an inbox that needs no memory budget, in bytes. The limit on the number of
/// watches bounds the total.
pub(super) const UNRESERVED_BYTES: usize = 16 * 1024;

/// Usual size limit of a page, in bytes.
pub(super) const PAGE_BYTES: usize = 128 * 1024;

/// Maximum size of an inbox while the budget has spare memory, in bytes.
const MAX_INBOX_BYTES: usize = 8 * 1024 * 1024;

/// Reserves `bytes` only if half of the budget then remains free for requests.
pub(super) fn reserve_spare(budget: &Budget, bytes: usize) -> Option<Reservation> {
    let is_spare = budget.has_capacity_for(bytes + budget.limit() / 2);
    is_spare.then(|| budget.reserve(bytes))?
}

/// A page of changes, its start, and its memory reservation.
pub(super) struct Batch {
    start: FeedCursor,
    pub page: FeedPage,
    bytes: usize,
    memory: Option<Reservation>,
    max_inbox_bytes: usize,
}

impl Batch {
    /// Wraps a page that begins at `start`, and charges it to `budget` if there is spare memory.
    pub(super) fn new(start: FeedCursor, mut page: FeedPage, budget: &Budget) -> Self {
        page.changes.shrink_to_fit();
        let sizes = page.changes.iter().map(|item| item.change.size());
        let bytes = size_of::<Self>() + sizes.sum::<usize>();
        let memory = reserve_spare(budget, bytes);
        // Inboxes may grow only while three quarters of the budget are free, so that slow watchers
        // leave memory for reading new pages.
        let max_inbox_bytes =
            match memory.is_some() && budget.has_capacity_for(budget.limit() / 4 * 3) {
                true => MAX_INBOX_BYTES,
                false => UNRESERVED_BYTES,
            };
        Self {
            start,
            page,
            bytes,
            memory,
            max_inbox_bytes,
        }
    }

    /// Returns the size in bytes if the batch is not charged to the budget, and otherwise 0.
    pub(super) fn unreserved_bytes(&self) -> usize {
        self.memory.as_ref().map_or(self.bytes, |_| 0)
    }
}

/// The batches that a watcher has not started to deliver.
#[derive(Default)]
pub(super) struct Inbox {
    queue: Mutex<Queue>,
    pushed: Notify,
}

#[derive(Default)]
struct Queue {
    batches: VecDeque<Arc<Batch>>,
    bytes: usize,
}

impl Inbox {
    /// Appends a batch. If the inbox is full, drops all earlier ones.
    pub(super) fn push(&self, batch: Arc<Batch>) {
        let mut queue = self.queue.lock();
        if queue.bytes + batch.bytes > batch.max_inbox_bytes {
            *queue = Queue::default();
        }
        queue.bytes += batch.bytes;
        queue.batches.push_back(batch);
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
            let start = &queue.batches.front()?.start;
            if start > cursor {
                return Some(Err(start.clone()));
            }
            let batch = queue.batches.pop_front()?;
            queue.bytes -= batch.bytes;
            if batch.page.end > *cursor {
                return Some(Ok(batch));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::revision::Revision;

    use super::*;

    #[test]
    fn full_inbox_reports_a_gap_and_frees_its_memory() {
        let (inbox, budget) = (Inbox::default(), Budget::new(4 * UNRESERVED_BYTES));
        for after in (0..10_000).map(Revision) {
            inbox.push(Arc::new(Batch::new(
                FeedCursor::after(after),
                FeedPage::empty(FeedCursor::after(after.next())),
                &budget,
            )));
            assert!(budget.held() <= budget.limit() / 2);
        }
        let gap_end = inbox
            .try_next(&FeedCursor::default())
            .unwrap()
            .err()
            .unwrap();
        let batch = inbox.try_next(&gap_end).unwrap().unwrap();
        assert_eq!(batch.page.end.last_whole(), gap_end.revision);
        drop(batch);
        assert!(
            inbox
                .try_next(&FeedCursor::after(Revision(10_000)))
                .is_none()
        );
        assert_eq!(budget.held(), 0);
    }
}
