//! Feeds: one task per watched span, which reads new changes and passes them to its watchers.
//!
//! The stores' notices name the revision to read through. They are only hints: the feed also reads
//! through the sequencer's current revision periodically, which produces the progress events.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use holdfast_common::env::clock;
use holdfast_common::proto::feed::{
    FeedCursor, FeedNotice, FeedPage, SubscribeRequest, SubscriptionId,
};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Lane, Peer};
use holdfast_common::security::budget::Budget;
use holdfast_common::types::principal::PrincipalId;
use holdfast_common::types::revision::Revision;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use super::WatchFilter;
use super::inbox::{Batch, Inbox};
use super::reader::{Reader, task_count};
use crate::dispatch::sender::RequestSender;

/// Interval at which a feed asks for the current revision. It must stay well below the minimum
/// history retention, or the position of an idle watch could be compacted.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum jitter that is added to that interval, in microseconds: per feed task or watcher on this
/// worker, and in total. Thousands of idle feeds thus read less often and not all at once.
const SPREAD_US_PER_TASK: u64 = 200;
const MAX_SPREAD_US: u64 = 5_000_000;

/// Minimum interval between two requests of a feed for the current revision. A store failure causes
/// a notice for each of its ranges.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(20);

/// Delay before a failed subscription is opened again, before jitter.
const RESUBSCRIBE_DELAY: Duration = Duration::from_millis(500);

/// Minimum interval between the starts of two reads, per range. Every read checks every range's
/// lease, so this bounds the CPU time of a feed over thousands of mostly idle ranges.
const READ_INTERVAL_PER_RANGE: Duration = Duration::from_micros(15);

/// The feeds of one worker.
pub(crate) struct Feeds {
    pub(super) sender: Arc<RequestSender>,
    /// A feed charges its batches to one principal's memory budget, so principals do not share
    /// feeds.
    running: Mutex<HashMap<(PrincipalId, WatchFilter), Weak<Feed>>>,
}

/// A running feed. It stops when its last watcher drops it.
pub(crate) struct Feed {
    shared: Arc<Shared>,
    _tasks: [AbortOnDropHandle<()>; 2],
}

#[derive(Default)]
struct Shared {
    state: Mutex<FeedState>,
    /// Notified when the target advances.
    advanced: Notify,
    /// Notified when changes may have been made without a notice.
    refresh: Notify,
}

#[derive(Default)]
struct FeedState {
    /// The end of the last batch passed to the inboxes.
    resolved: FeedCursor,
    /// The revision to read through.
    target: Revision,
    inboxes: Vec<Weak<Inbox>>,
}

impl Feeds {
    /// Creates an empty set of feeds that use the connections of `sender`.
    pub(crate) fn new(sender: &RequestSender) -> Self {
        Self {
            sender: Arc::new(sender.clone_handle()),
            running: Mutex::default(),
        }
    }

    /// Adds an inbox to the feed for `filter`. If there is no such feed, starts one after the
    /// `current` revision, which charges its batches to `budget`.
    pub(super) fn join(
        &self,
        filter: &WatchFilter,
        current: Revision,
        budget: &Budget,
    ) -> (Arc<Feed>, Arc<Inbox>) {
        let mut running = self.running.lock();
        let key = (budget.principal(), filter.clone());
        let feed = running
            .get(&key)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                let feed = Arc::new(self.spawn(filter, current, budget));
                // Stopped feeds are removed in amortized constant time.
                if running.len() == running.capacity() {
                    running.retain(|_, feed| feed.strong_count() > 0);
                    let live = running.len();
                    running.reserve(live);
                }
                running.insert(key, Arc::downgrade(&feed));
                feed
            });

        // The lock keeps the feed from publishing in between. The watcher thus reads up to
        // `resolved` itself and is sent every later batch.
        let inbox = Arc::new(Inbox::default());
        let mut state = feed.shared.state.lock();
        inbox.push(Arc::new(skip_to(state.resolved.clone(), budget)));
        state.inboxes.retain(|inbox| inbox.strong_count() > 0);
        state.inboxes.push(Arc::downgrade(&inbox));
        drop(state);

        feed.advance(current);
        (feed, inbox)
    }

    fn spawn(&self, filter: &WatchFilter, current: Revision, budget: &Budget) -> Feed {
        let shared = Arc::new(Shared::default());
        shared.state.lock().resolved = FeedCursor::after(current);
        let (id, span) = (SubscriptionId(clock::random_id()), filter.span.clone());
        let reader = Reader::new(
            self.sender.clone(),
            filter.clone(),
            budget.clone(),
            Some(id),
        );
        let tasks = [
            tokio::spawn(read_changes(shared.clone(), reader)),
            tokio::spawn(refresh(
                shared.clone(),
                self.sender.clone(),
                SubscribeRequest { id, span },
            )),
        ];
        Feed {
            shared,
            _tasks: tasks.map(AbortOnDropHandle::new),
        }
    }
}

impl Feed {
    /// Reads through the allocated `revision` without waiting for a notice.
    pub(crate) fn advance(&self, revision: Revision) {
        self.shared.advance(revision);
    }
}

impl Shared {
    fn advance(&self, target: Revision) {
        let mut state = self.state.lock();
        if target > state.target {
            state.target = target;
            self.advanced.notify_one();
        }
    }

    fn unread(&self) -> Option<(FeedCursor, FeedCursor)> {
        let state = self.state.lock();
        let end = FeedCursor::after(state.target);
        (state.resolved < end).then(|| (state.resolved.clone(), end))
    }

    fn publish(&self, batch: Batch) {
        let (batch, mut state) = (Arc::new(batch), self.state.lock());
        state.resolved = batch.page.end.clone();
        for inbox in state.inboxes.iter().filter_map(Weak::upgrade) {
            inbox.push(batch.clone());
        }
    }
}

/// Returns a batch that makes each watcher read the changes up to `end` itself.
fn skip_to(end: FeedCursor, budget: &Budget) -> Batch {
    Batch::new(end.clone(), FeedPage::empty(end), budget)
}

async fn read_changes(shared: Arc<Shared>, mut reader: Reader) {
    loop {
        let Some((start, end)) = shared.unread() else {
            shared.advanced.notified().await;
            continue;
        };

        let started = clock::now();
        // Boxed, so that an idle feed uses little memory.
        let batch = Box::pin(reader.read(&start, &end)).await;
        // After an error, each watcher reads these revisions itself. Only the watchers that need
        // them then get the error, and not those that joined later.
        shared.publish(batch.unwrap_or_else(|_| skip_to(end, &reader.budget)));

        let next = started + READ_INTERVAL_PER_RANGE * reader.ranges;
        if clock::now() < next {
            clock::sleep_until(next).await;
        }
    }
}

/// Advances the target to the current revision, and keeps a subscription on every store with a
/// replica in the span. Followers send nothing, but any of them may become a leader.
async fn refresh(shared: Arc<Shared>, sender: Arc<RequestSender>, request: SubscribeRequest) {
    let mut subscriptions = BTreeMap::new();
    loop {
        let stores = sender.routing().stores_in(&request.span);
        subscriptions.retain(|address, _| stores.contains_key(address));
        for (address, connections) in stores {
            subscriptions.entry(address).or_insert_with(|| {
                let peer = sender.peer(&connections, Lane::Fast).clone();
                let task = subscribe(shared.clone(), peer, proto::encode(&request));
                AbortOnDropHandle::new(tokio::spawn(task))
            });
        }

        clock::sleep(MIN_REFRESH_INTERVAL).await;
        let spread_us = MAX_SPREAD_US.min(SPREAD_US_PER_TASK * u64::from(task_count(&sender)));
        let interval = PROGRESS_INTERVAL + Duration::from_micros(clock::random_below(spread_us));
        // The timeout is the normal case.
        let _ = clock::timeout(interval, shared.refresh.notified()).await;
        if let Ok(bounds) = sender
            .revision_bounds(clock::now() + PROGRESS_INTERVAL)
            .await
        {
            shared.advance(bounds.current);
        }
    }
}

async fn subscribe(shared: Arc<Shared>, store: Peer, request: Bytes) {
    loop {
        let deadline = clock::now() + PROGRESS_INTERVAL;
        if let Ok(mut notices) = store
            .stream(method::KV_SUBSCRIBE, request.clone(), deadline)
            .await
        {
            while let Some(Ok(notice)) = notices.next().await {
                match proto::decode(&notice) {
                    Ok(FeedNotice::Changed(revision)) => shared.advance(revision),
                    Ok(FeedNotice::Refresh) | Err(_) => shared.refresh.notify_one(),
                }
            }
        }
        clock::sleep(clock::jittered(RESUBSCRIBE_DELAY)).await;
    }
}
