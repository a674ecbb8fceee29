//! A bounded queue of changes from a feed to one watcher.
//!
//! A *feed* reads each page of changes from the stores once, and pushes it as a [`Batch`] to all
//! the watchers that share it. If it waited for a slow watcher, one stalled client would stop the
//! others. If it queued without a limit, that client would use up the router's memory. So a full
//! inbox drops its batches. No change is lost: the watcher finds a *gap* between its cursor and the
//! next batch, and reads those changes from the stores itself.
//!
//! ```text
//! watcher's cursor: 10      inbox: (40, 50] (50, 60]      the watcher reads (10, 40] itself
//! ```
//!
//! Batches are charged to a memory budget. How they are kept depends on how much of it is free:
//!
//! * With three quarters free, a new batch is *retainable*: it may stay for as long as a client
//!   stalls. Stalled clients thus hold at most a quarter, and leave memory for reading new pages.
//! * Otherwise an inbox keeps the batch only within a small *allowance*, which the inboxes of one
//!   client stream share. A client that keeps up needs no more than that.
//! * The last half is never reserved for batches. It is for the large values that pages omit.

use std::collections::VecDeque;
use std::sync::Arc;

use holdfast_common::budget::{Budget, Reservation};
use holdfast_common::env::table_limit;
use holdfast_common::proto::feed::{FeedCursor, FeedPage};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Size of a page that needs no memory budget, in bytes.
pub(super) const UNRESERVED_BYTES: usize = 16 * 1024;

/// Usual size limit of a page, in bytes.
pub(super) const PAGE_BYTES: usize = 128 * 1024;

/// Maximum size of an inbox while the budget has spare memory, in bytes.
const MAX_INBOX_BYTES: usize = 8 * 1024 * 1024;

/// Number of batches that an inbox can list without a memory reservation.
const UNRESERVED_ENTRIES: usize = 16;

/// Reserves `bytes` only if half of the budget then remains.
pub(super) fn reserve_spare(budget: &Budget, bytes: usize) -> Option<Reservation> {
    let is_spare = budget.has_capacity_for(bytes + budget.limit() / 2);
    is_spare.then(|| budget.reserve(bytes))?
}

/// Returns true if three quarters of `budget` are free, so that slow watchers may keep what it
/// holds.
fn may_retain(budget: &Budget) -> bool {
    budget.has_capacity_for(budget.limit() / 4 * 3)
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
        let is_retainable = memory.is_some() && may_retain(budget);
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

    /// Returns a batch that makes a watcher read the changes up to `end` itself. It starts at
    /// `end`, so it leaves a gap before it.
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
    budget: Budget,
    /// Memory for the batches that are not retainable. The inboxes of a stream share it.
    allowance: Budget,
}

/// A batch, and its part of the allowance if it is not retainable.
type Entry = (Arc<Batch>, Option<Reservation>);

#[derive(Default)]
struct Queue {
    batches: VecDeque<Entry>,
    bytes: usize,
    /// Covers the capacity of `batches`, if that exceeds [`UNRESERVED_ENTRIES`].
    memory: Option<Reservation>,
}

impl Queue {
    /// Drops all batches, except a first one without changes.
    ///
    /// That batch can cover hours in which the watched keys did not change. If it became a gap, the
    /// watcher would read from a revision that is already compacted, and fail.
    fn drop_changes(&mut self) {
        let first = self
            .batches
            .pop_front()
            .filter(|(batch, _)| batch.is_empty());
        self.bytes = first.as_ref().map_or(0, |(batch, _)| batch.bytes);
        self.batches = first.into_iter().collect();
        self.memory = None;
    }

    /// Reserves memory for another entry of the queue itself. Returns false if there is none.
    ///
    /// A batch is charged only once, but every watcher of its feed has an entry for it. With
    /// thousands of stalled watchers, the entries would take more memory than the batches.
    fn make_room(&mut self, budget: &Budget) -> bool {
        let len = self.batches.len();
        if len < self.batches.capacity().max(UNRESERVED_ENTRIES) {
            return true;
        }

        // The next push doubles the capacity.
        self.memory = reserve_spare(budget, 2 * len * size_of::<Entry>());
        self.memory.is_some() && may_retain(budget)
    }
}

impl Inbox {
    /// Creates an empty inbox.
    pub(super) fn new(budget: Budget, allowance: Budget) -> Self {
        Self {
            queue: Mutex::default(),
            pushed: Notify::new(),
            budget,
            allowance,
        }
    }

    /// Appends a batch. If the inbox is full, drops the earlier changes, or all of them.
    pub(super) fn push(&self, mut batch: Arc<Batch>) {
        let mut queue = self.queue.lock();

        // An idle feed reports its progress with empty batches. Join them, so that they cannot fill
        // the inbox.
        if let Some((last, _)) = queue.batches.back_mut()
            && last.is_empty()
            && batch.is_empty()
            && last.page.end == batch.start
        {
            *last = Arc::new(Batch::empty(last.start.clone(), batch.page.end.clone()));
            return;
        }

        // Make room, if the inbox is at its size limit or cannot grow. The lower limit is for
        // simulations.
        if queue.bytes + batch.bytes > table_limit(MAX_INBOX_BYTES, 1_024)
            || !queue.make_room(&self.budget)
        {
            queue.drop_changes();
        }

        // Charge a batch that is not retainable to the allowance. If other inboxes of the stream
        // hold too much of that, leave a gap instead.
        let mut memory = None;
        if !batch.is_retainable && !batch.is_empty() {
            let reserve = || {
                self.allowance
                    .reserve(batch.bytes.min(self.allowance.limit()))
            };
            memory = reserve().or_else(|| {
                queue.drop_changes();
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
            // A first batch that starts after the cursor means a gap. It stays in the queue.
            let start = &queue.batches.front()?.0.start;
            if start > cursor {
                return Some(Err(start.clone()));
            }

            // Take the batch, and free a large queue once it is empty.
            let (batch, _) = queue.batches.pop_front()?;
            queue.bytes -= batch.bytes;
            if queue.batches.is_empty() && queue.memory.is_some() {
                *queue = Queue::default();
            }

            // Skip a batch whose changes the watcher has already passed.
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

    fn after(revision: u64) -> FeedCursor {
        FeedCursor::after(Revision(revision))
    }

    fn batch(revision: u64, budget: &Budget) -> Arc<Batch> {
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
        Arc::new(Batch::new(after(revision - 1), page, budget))
    }

    #[test]
    fn entries_of_many_stalled_inboxes_stay_within_the_budget() {
        let budget = Budget::new(1 << 20);
        let allowance = Budget::new(1_000);
        let inboxes = [(); 200].map(|()| Inbox::new(budget.clone(), allowance.clone()));
        for revision in 1..=500 {
            let batch = batch(revision, &budget);
            inboxes.iter().for_each(|it| it.push(batch.clone()));
            let entries = inboxes.iter().map(|it| it.queue.lock().batches.capacity());
            assert!(entries.sum::<usize>() * size_of::<Entry>() <= budget.limit() / 2);
        }

        assert!(inboxes.iter().all(|it| it.try_next(&after(500)).is_none()));
        assert_eq!(budget.held(), 0);
    }

    #[test]
    fn full_inbox_drops_its_changes_but_not_the_idle_interval() {
        let budget = Budget::new(64_000);
        let inbox = Inbox::new(budget.clone(), Budget::new(1_000));
        inbox.push(Arc::new(Batch::empty(after(0), after(50))));
        inbox.push(Arc::new(Batch::empty(after(50), after(100))));
        for revision in 101..=1_000 {
            inbox.push(batch(revision, &budget));
            assert!(budget.held() <= budget.limit() / 3);
        }

        let next = |cursor| Some(inbox.try_next(&cursor)?.map(|batch| batch.page.end.clone()));
        assert_eq!(next(after(0)), Some(Ok(after(100))));
        let gap_end = next(after(100)).unwrap().unwrap_err();
        assert_eq!(next(gap_end.clone()), Some(Ok(after(gap_end.revision.0))));
        assert_eq!((next(after(1_000)), budget.held()), (None, 0));
    }
}
