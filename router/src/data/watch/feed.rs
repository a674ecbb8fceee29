//! Feeds: one for each watched span, which reads new changes and passes them to its watchers. Each
//! of the router's *worker* threads has its own feeds. A feed pushes each *batch* of changes into
//! the *inbox*, a bounded queue, of every watcher.
//!
//! A feed has passed on all changes before its *resolved* cursor, and must read through its
//! *target* revision. A store's *notice* of a change raises the target. So does a *poll*, in which
//! the router periodically asks the stores which feeds may have changes. A key's *frontier* is the
//! revision through which it has been polled (`docs/internals/watches.md`). A feed's *position* is
//! the revision through which it is known to have passed on every change.
//!
//! A feed has a task only while it has something to read. An idle feed advances without any work,
//! by this invariant: **a key has no changes between the target of a feed that contains it and the
//! key's frontier.** A poll preserves it by raising the targets before the frontier.
//!
//! ```text
//! event                            frontier  resolved  target  position
//! the feed starts                  10        10        10      10
//! a poll finds no change           20        10        10      20
//! notice of a change at 25         20        20        25      20, and reads (20, 25]
//! a poll reports the same change   30        20        25      20
//! the read ends                    30        25        25      30
//! ```

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::budget::Budget;
use holdfast_common::env::clock;
use holdfast_common::env::table_limit;
use holdfast_common::proto::feed::{FeedCursor, SubscriptionId};
use holdfast_common::types::key::Span;
use holdfast_common::types::principal::PrincipalId;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::span_index::SpanIndex;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::task::AbortOnDropHandle;

use super::inbox::{Batch, Inbox};
use super::reader::{Reader, Source};
use super::span_map::SpanMap;
use super::subscriber::Subscribers;
use super::{WatchFilter, poll};
use crate::cluster::dispatch::sender::RequestSender;

/// Minimum interval between the starts of two reads, per range. Every read checks every range's
/// lease, so this bounds the CPU time of a feed over thousands of mostly idle ranges.
const READ_INTERVAL_PER_RANGE: Duration = Duration::from_micros(15);

/// Number of reads that start at once when many feeds or watchers need one. The others wait for a
/// *slot*.
pub(super) const READ_SLOTS: usize = 64;

/// Time after which a read gives up its slot, so that a lock or an unavailable range does not block
/// the reads of other keys.
const MAX_SLOT_TIME: Duration = Duration::from_millis(50);

/// The feeds of one worker.
pub(crate) struct Feeds {
    pub(super) source: Arc<Source>,
    /// Interval between the progress notifications of an idle watch.
    pub progress_interval: Duration,
    pub(super) table: Mutex<FeedTable>,
    /// Starts a poll through the current revision.
    pub(super) refresh: Notify,
    /// Signaled when the frontier advances.
    pub(super) polled: watch::Sender<()>,
    /// Notified when a feed is queued.
    queued: Notify,
}

/// The state of a worker's feeds.
#[derive(Default)]
pub(super) struct FeedTable {
    pub by_id: BTreeMap<SubscriptionId, Box<Feed>>,
    /// A feed charges its batches to one principal's memory budget, so principals do not share
    /// feeds.
    by_filter: HashMap<(PrincipalId, Arc<WatchFilter>), SubscriptionId>,
    pub index: SpanIndex<SubscriptionId>,
    /// The next ID of a feed or an inbox.
    pub next_id: u64,
    watchers: u32,
    /// The revision through which each key has been polled.
    pub frontier: SpanMap<Revision>,
    /// The revision to poll through. Neither the frontier nor a poll in flight exceeds it.
    pub poll_target: Revision,
    /// True while [`poll::run`] is running.
    pub is_polling: bool,
    pub subscribers: Subscribers,
    /// Feeds that wait for a read slot.
    queue: BTreeSet<SubscriptionId>,
}

/// The reading position that the watchers with one filter share.
pub(super) struct Feed {
    pub filter: Arc<WatchFilter>,
    budget: Budget,
    /// The end of the last batch passed to the inboxes.
    resolved: FeedCursor,
    /// The revision to read through.
    target: Revision,
    inboxes: BTreeMap<u64, Arc<Inbox>>,
    task: Option<AbortOnDropHandle<()>>,
}

/// One watcher's membership of a feed. The feed stops when its last handle is dropped.
pub(crate) struct FeedHandle {
    feeds: Arc<Feeds>,
    id: SubscriptionId,
    inbox_id: u64,
    pub(super) filter: Arc<WatchFilter>,
}

impl Feeds {
    /// Creates the feeds of a router's first worker. Large values may take half of `budget`'s
    /// limit.
    pub(crate) fn new(
        sender: &RequestSender,
        budget: &Budget,
        progress_interval: Duration,
    ) -> Arc<Self> {
        Self::with_source(Source::new(sender, budget.limit() / 2), progress_interval)
    }

    /// Creates the feeds of another worker, which use the connections of `sender`.
    pub(crate) fn for_worker(&self, sender: &RequestSender) -> Arc<Self> {
        Self::with_source(self.source.for_worker(sender), self.progress_interval)
    }

    fn with_source(source: Source, progress_interval: Duration) -> Arc<Self> {
        Arc::new(Self {
            source: Arc::new(source),
            progress_interval,
            table: Mutex::default(),
            refresh: Notify::new(),
            polled: watch::Sender::default(),
            queued: Notify::new(),
        })
    }

    /// Adds the inbox of a watcher at `position` to the feed for `filter`. If there is no such
    /// feed, starts one that charges its batches to `budget`. `current` is the cluster's current
    /// revision.
    pub(super) fn join(
        self: &Arc<Self>,
        mut filter: WatchFilter,
        inbox: Arc<Inbox>,
        position: Revision,
        current: Revision,
        budget: &Budget,
    ) -> FeedHandle {
        let table = &mut *self.table.lock();
        // The first watcher starts the polls.
        if !table.is_polling {
            table.is_polling = true;
            table.poll_target = table.poll_target.max(current);
            table.frontier.raise(&Span::everything(), table.poll_target);
            tokio::spawn(poll::run(self.clone()));
        }

        // Find or create the feed. Copy the span, so that it does not pin the request's buffer.
        filter.span = filter.span.copied();
        let filter = Arc::new(filter);
        let inbox_id = table.next_id;
        table.next_id += 1;
        table.watchers += 1;
        let by_filter = table.by_filter.entry((budget.principal(), filter.clone()));
        let id = *by_filter.or_insert(SubscriptionId(inbox_id));
        let feed = table.by_id.entry(id).or_insert_with(|| {
            table.index.insert(filter.span.clone(), id);
            table.subscribers.add(self, id, &filter.span);
            // The polls that have already started may not include this feed.
            let target = current.max(table.poll_target);
            Box::new(Feed {
                filter,
                budget: budget.clone(),
                resolved: FeedCursor::after(target),
                target,
                inboxes: BTreeMap::new(),
                task: None,
            })
        });

        // The watcher is sent every batch after `resolved`. If it is further behind, a *gap* in its
        // inbox makes it read the changes up to there itself.
        if FeedCursor::after(position) < feed.resolved {
            inbox.push(Arc::new(Batch::gap(feed.resolved.clone())));
        }
        feed.inboxes.insert(inbox_id, inbox);
        let filter = feed.filter.clone();
        if position < current {
            self.advance(table, [(id, current)]);
        }
        FeedHandle {
            feeds: self.clone(),
            id,
            inbox_id,
            filter,
        }
    }

    /// Brings the feeds of `handles` to the allocated `revision` without waiting for the next
    /// periodic poll. The result signals when [`FeedHandle::progress`] may have advanced.
    pub(crate) fn catch_up<'a>(
        self: &Arc<Self>,
        handles: impl ExactSizeIterator<Item = &'a FeedHandle>,
        revision: Revision,
    ) -> watch::Receiver<()> {
        // A few reads are faster than a poll, which is paced and covers all watched ranges.
        if handles.len() <= READ_SLOTS {
            self.advance(&mut self.table.lock(), handles.map(|it| (it.id, revision)))
        } else {
            self.refresh.notify_one()
        }
        self.polled.subscribe()
    }

    /// Returns the number of watchers.
    pub(crate) fn watchers(&self) -> u32 {
        self.table.lock().watchers
    }

    /// Returns a recent revision that all idle feeds reach while their ranges are available.
    pub(crate) fn poll_target(&self) -> Revision {
        self.table.lock().poll_target
    }

    /// Makes feeds read through allocated revisions. If they are many, most wait in the queue.
    pub(super) fn advance(
        self: &Arc<Self>,
        table: &mut FeedTable,
        targets: impl IntoIterator<Item = (SubscriptionId, Revision)>,
    ) {
        let mut slots = table_limit(READ_SLOTS, 2);
        for (id, target) in targets {
            let Some(feed) = table.by_id.get_mut(&id).filter(|it| it.target < target) else {
                continue;
            };

            // Skip the revisions without changes, which may be compacted by now.
            let position = feed.position(&table.frontier);
            if position > feed.target {
                feed.publish(Batch::empty(
                    feed.resolved.clone(),
                    FeedCursor::after(position),
                ));
            }
            feed.target = target.max(position);

            if target <= position || feed.task.is_some() {
                continue;
            }
            if slots > 0 {
                slots -= 1;
                self.start_reading(id, feed, None);
            } else {
                table.queue.insert(id);
                self.queued.notify_one();
            }
        }
    }

    /// Starts the queued feeds in turn. Never returns.
    pub(super) async fn serve_queue(self: &Arc<Self>) {
        let slots = Arc::new(Semaphore::new(READ_SLOTS));
        let mut last = SubscriptionId(0);
        loop {
            self.queued.notified().await;
            while let Ok(slot) = slots.clone().acquire_owned().await {
                let table = &mut *self.table.lock();
                let Some(&id) = table.queue.range(last..).next().or(table.queue.first()) else {
                    break;
                };
                table.queue.remove(&id);
                last = id;
                if let Some(feed) = table.by_id.get_mut(&id).filter(|it| it.task.is_none()) {
                    self.start_reading(id, feed, Some(slot));
                }
            }
        }
    }

    fn start_reading(
        self: &Arc<Self>,
        id: SubscriptionId,
        feed: &mut Feed,
        slot: Option<OwnedSemaphorePermit>,
    ) {
        let mut reader = Reader::new(&self.source, &feed.filter, &feed.budget);
        reader.subscription = Some(id);
        let task = tokio::spawn(self.clone().read_changes(id, reader, slot));
        feed.task = Some(AbortOnDropHandle::new(task));
    }

    /// Reads until the feed has reached its target.
    async fn read_changes(
        self: Arc<Self>,
        id: SubscriptionId,
        mut reader: Reader,
        mut slot: Option<OwnedSemaphorePermit>,
    ) {
        while let Some((start, end)) = self.next_read(id) {
            let started = clock::now();
            let batch = with_slot(slot.take(), Box::pin(reader.read(&start, &end))).await;
            if let Some(feed) = self.table.lock().by_id.get_mut(&id) {
                // After an error, each watcher reads these revisions itself. Only the watchers that
                // need them then get the error, and not those that joined later.
                feed.publish(batch.unwrap_or_else(|_| Batch::gap(end)));
            }

            let next = started + READ_INTERVAL_PER_RANGE * reader.ranges;
            if clock::now() < next {
                clock::sleep_until(next).await;
            }
        }
    }

    /// Returns the interval that a feed's task must read, or records that the task has ended.
    fn next_read(&self, id: SubscriptionId) -> Option<(FeedCursor, FeedCursor)> {
        let mut table = self.table.lock();
        let feed = table.by_id.get_mut(&id)?;
        let end = FeedCursor::after(feed.target);
        if feed.resolved >= end {
            feed.task = None;
            return None;
        }
        Some((feed.resolved.clone(), end))
    }
}

/// Runs `read`, and holds `slot` for at most [`MAX_SLOT_TIME`] of that.
pub(super) async fn with_slot<T>(slot: Option<impl Sized>, read: impl Future<Output = T>) -> T {
    let mut read = pin!(read);
    if let Some(_slot) = slot
        && let Ok(result) = clock::timeout(MAX_SLOT_TIME, &mut read).await
    {
        return result;
    }
    read.await
}

impl Feed {
    /// Returns the revision up to which every change has been passed to the inboxes.
    fn position(&self, frontier: &SpanMap<Revision>) -> Revision {
        match self.resolved.last_whole() {
            resolved if resolved < self.target => resolved,
            resolved => resolved.max(frontier.min(&self.filter.span)),
        }
    }

    fn publish(&mut self, batch: Batch) {
        let batch = Arc::new(batch);
        self.resolved = batch.page.end.clone();
        for inbox in self.inboxes.values() {
            inbox.push(batch.clone());
        }
    }
}

impl FeedHandle {
    /// Returns the revision that a watcher has reached if it has delivered every change up to
    /// `position`. That is higher if no change has followed.
    pub(crate) fn progress(&self, position: Revision) -> Revision {
        let table = self.feeds.table.lock();
        let feed = table.by_id.get(&self.id);
        feed.filter(|feed| feed.resolved.last_started() <= position)
            .map_or(position, |feed| {
                feed.position(&table.frontier).max(position)
            })
    }
}

impl Drop for FeedHandle {
    fn drop(&mut self) {
        let table = &mut *self.feeds.table.lock();
        let Some(feed) = table.by_id.get_mut(&self.id) else {
            return;
        };
        table.watchers -= 1;
        feed.inboxes.remove(&self.inbox_id);
        if feed.inboxes.is_empty() {
            table
                .by_filter
                .remove(&(feed.budget.principal(), self.filter.clone()));
            table.by_id.remove(&self.id);
            table.index.remove(&self.filter.span, self.id);
            table.queue.remove(&self.id);
            table.subscribers.remove(self.id);
        }
    }
}
