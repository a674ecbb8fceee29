//! A worker's subscriptions: one stream of notices from each store that has a replica of a watched
//! range. Followers send nothing, but any of them may become a leader.
//!
//! A *feed* reads the changes to one watched span, and has a *subscription* on each such store. A
//! *notice* names the subscriptions that have new changes, and wakes their feeds. A *subscriber* is
//! one worker thread's stream and subscriptions on one store (`docs/internals/watches.md`).

use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use holdfast_common::env::clock;
use holdfast_common::proto::feed::{FeedNotice, SubscriberId, SubscriptionId, SubscriptionUpdate};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Lane, Peer};
use holdfast_common::types::key::Span;
use holdfast_common::types::span_index::SpanIndex;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

use super::feed::Feeds;
use super::reader::REQUEST_TIMEOUT;
use super::span_map::SpanMap;
use crate::cluster::routing::directory::StoreConnections;

/// Maximum number of subscriptions that one update adds, and that it removes. The store cannot
/// apply writes to watched keys while it processes an update, so an update must be short.
const MAX_UPDATE_LEN: usize = 128;

/// Delay before a failed stream is opened again, before jitter.
const RESUBSCRIBE_DELAY: Duration = Duration::from_millis(500);

/// The subscribers of a worker, by store address.
#[derive(Default)]
pub(super) struct Subscribers(BTreeMap<String, Subscriber>);

/// A worker's subscriptions on one store.
pub(super) struct Subscriber {
    /// The keys for which this store gets all subscriptions. Every feed that overlaps them is in
    /// `unsent` or in `added`. For a span, `max` is true if any of its keys is in scope, and `min`
    /// if all are.
    scope: SpanMap<bool>,
    /// The feeds that the store has not acknowledged, and those that it has.
    unsent: BTreeSet<SubscriptionId>,
    added: BTreeSet<SubscriptionId>,
    /// Stopped feeds that the store still has.
    removed: Vec<SubscriptionId>,
    /// The state of the stream. It is sent again after each acknowledged update, which wakes
    /// `subscribed`.
    state: watch::Sender<StreamState>,
    has_updates: Arc<Notify>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Clone, Copy)]
enum StreamState {
    Opening,
    Open(SubscriberId),
    Failed,
}

impl Subscribers {
    /// Subscribes a new feed on the stores that have replicas of its span, and on those whose scope
    /// it overlaps.
    pub(super) fn add(&mut self, feeds: &Arc<Feeds>, id: SubscriptionId, span: &Span) {
        for store in feeds.source.sender.routing.stores_in(span).values() {
            self.on(feeds, store).add(id);
        }
        for subscriber in self.0.values_mut().filter(|it| it.scope.max(span)) {
            subscriber.add(id);
        }
    }

    /// Unsubscribes a feed with the next update.
    pub(super) fn remove(&mut self, id: SubscriptionId) {
        for subscriber in self.0.values_mut() {
            subscriber.unsent.remove(&id);
            subscriber.removed.extend(subscriber.added.take(&id));
        }
    }

    /// Closes the streams of all stores but those at `addresses`, and sends the pending removals.
    pub(super) fn retain(&mut self, addresses: &BTreeSet<String>) {
        self.0.retain(|address, _| addresses.contains(address));
        for subscriber in self.0.values().filter(|it| !it.removed.is_empty()) {
            subscriber.has_updates.notify_one();
        }
    }

    /// Returns the subscriber on `store`, and starts it if necessary.
    pub(super) fn on(&mut self, feeds: &Arc<Feeds>, store: &StoreConnections) -> &mut Subscriber {
        self.0.entry(store.address().to_owned()).or_insert_with(|| {
            let driver = Driver {
                feeds: feeds.clone(),
                address: store.address().to_owned(),
                peer: feeds.source.sender.peer(store, Lane::Fast).clone(),
                has_updates: Arc::default(),
            };
            Subscriber {
                scope: SpanMap::default(),
                unsent: BTreeSet::new(),
                added: BTreeSet::new(),
                removed: Vec::new(),
                state: watch::Sender::new(StreamState::Opening),
                has_updates: driver.has_updates.clone(),
                _task: AbortOnDropHandle::new(tokio::spawn(driver.run())),
            }
        })
    }
}

impl Subscriber {
    /// Subscribes all present and future feeds that overlap `span`.
    pub(super) fn cover(&mut self, span: &Span, index: &SpanIndex<SubscriptionId>) {
        if !self.scope.min(span) {
            self.scope.raise(span, true);
            index.overlapping(span).for_each(|id| self.add(id));
        }
    }

    fn add(&mut self, id: SubscriptionId) {
        if !self.added.contains(&id) && self.unsent.insert(id) {
            self.has_updates.notify_one();
        }
    }
}

/// Waits until `store` has a subscription for each existing feed that overlaps `spans`. Returns
/// their subscriber, or `None` if its stream has failed.
pub(super) async fn subscribed(
    feeds: &Arc<Feeds>,
    store: &StoreConnections,
    spans: &[&Span],
) -> Option<SubscriberId> {
    // IDs increase, so the feeds that exist now have lower ones. Later feeds need not be awaited.
    let next_id = SubscriptionId(feeds.table.lock().next_id);
    loop {
        let mut updates = {
            let table = &mut *feeds.table.lock();
            let subscriber = table.subscribers.0.get_mut(store.address())?;
            for span in spans {
                subscriber.cover(span, &table.index);
            }
            let is_complete = subscriber.unsent.first().is_none_or(|id| *id >= next_id);
            let state = *subscriber.state.borrow();
            match state {
                StreamState::Open(id) if is_complete => return Some(id),
                StreamState::Failed => return None,
                _ => subscriber.state.subscribe(),
            }
        };
        updates.changed().await.ok()?;
    }
}

/// Runs the stream of a [`Subscriber`].
struct Driver {
    feeds: Arc<Feeds>,
    address: String,
    peer: Peer,
    has_updates: Arc<Notify>,
}

impl Driver {
    async fn run(self) {
        loop {
            // Each stream has a new ID, so that a delayed request cannot affect a later stream.
            self.serve(SubscriberId(clock::random_id())).await;
            // The stream has failed. The next one starts without subscriptions, so send all again.
            if let Some(subscriber) = self.own(&mut self.feeds.table.lock().subscribers) {
                subscriber.unsent.append(&mut subscriber.added);
                subscriber.removed.clear();
                subscriber.state.send_replace(StreamState::Failed);
            }
            clock::sleep(clock::jittered(RESUBSCRIBE_DELAY)).await;
        }
    }

    /// Returns this driver's subscriber, unless it has been removed or replaced.
    fn own<'a>(&self, subscribers: &'a mut Subscribers) -> Option<&'a mut Subscriber> {
        let subscriber = subscribers.0.get_mut(&self.address);
        subscriber.filter(|it| Arc::ptr_eq(&it.has_updates, &self.has_updates))
    }

    /// Opens a stream, and returns when it or an update fails.
    async fn serve(&self, id: SubscriberId) -> Option<()> {
        let feeds = &self.feeds;
        let deadline = clock::now() + REQUEST_TIMEOUT;
        let opening = self
            .peer
            .stream(method::KV_SUBSCRIBE, proto::encode(&id), deadline);
        let mut notices = opening.await.ok()?;
        // The store sends a first notice once it knows the subscriber, and so accepts updates.
        clock::timeout(REQUEST_TIMEOUT, notices.next())
            .await
            .ok()??
            .ok()?;
        feeds
            .source
            .subscribers
            .lock()
            .insert(self.address.clone(), id);
        self.own(&mut feeds.table.lock().subscribers)?
            .state
            .send_replace(StreamState::Open(id));

        let receive = async {
            loop {
                match proto::decode(&notices.next().await?.ok()?).ok()? {
                    FeedNotice::Changed(changed) => feeds.advance(&mut feeds.table.lock(), changed),
                    FeedNotice::Refresh => feeds.refresh.notify_one(),
                }
            }
        };
        tokio::select! {
            biased;
            end = receive => end,
            end = self.send_updates(id) => end,
        }
    }

    async fn send_updates(&self, id: SubscriberId) -> Option<()> {
        loop {
            let update = self.next_update(id)?;
            if update.added.is_empty() && update.removed.is_empty() {
                self.has_updates.notified().await;
                continue;
            }

            let body = proto::encode(&update);
            let deadline = clock::now() + REQUEST_TIMEOUT;
            let response = self
                .peer
                .call(method::KV_SUBSCRIPTION_UPDATE, body, deadline)
                .await;
            // False if the store does not know this subscriber, which then needs a new stream.
            let is_known: bool = proto::decode(&response.ok()?).ok()?;

            let table = &mut *self.feeds.table.lock();
            let subscriber = self.own(&mut table.subscribers).filter(|_| is_known)?;
            for (id, _) in &update.added {
                if subscriber.unsent.remove(id) {
                    subscriber.added.insert(*id);
                } else {
                    // The feed stopped while the update was in flight.
                    subscriber.removed.push(*id);
                }
            }
            subscriber.state.send_replace(StreamState::Open(id));

            // The store sent no notice for the changes between the start of a feed and its
            // subscription, so poll for them.
            if !update.added.is_empty() {
                self.feeds.refresh.notify_one();
            }
        }
    }

    fn next_update(&self, id: SubscriberId) -> Option<SubscriptionUpdate> {
        let table = &mut *self.feeds.table.lock();
        let subscriber = self.own(&mut table.subscribers)?;
        let with_span = |id: &SubscriptionId| Some((*id, table.by_id.get(id)?.filter.span.clone()));
        let added = subscriber.unsent.iter().filter_map(with_span);
        let removed = iter::from_fn(|| subscriber.removed.pop());
        Some(SubscriptionUpdate {
            subscriber: id,
            added: added.take(MAX_UPDATE_LEN).collect(),
            removed: removed.take(MAX_UPDATE_LEN).collect(),
        })
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.feeds.source.subscribers.lock().remove(&self.address);
    }
}
