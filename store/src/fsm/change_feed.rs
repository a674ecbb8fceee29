//! Subscriptions: buffers of the changes that this store has applied as a leader and that routers
//! have not read yet (`docs/internals/watches.md`). Performs no I/O.
//!
//! A *subscription* is a span that a router watches, and a *subscriber* is the router thread that
//! owns it. When a leader applies an entry that it proposed, it *publishes* the changes: each
//! matching subscription buffers them, and its subscriber gets a *notice*.
//!
//! A buffer is a cache of the history on disk, and can serve a read only if it lacks none of the
//! changes. It is *complete after* some revision: it holds every published change to its span above
//! that one. But a replica also applies changes without publishing them, for example as a follower,
//! and separately tracks the highest such revision. A read that starts below either of these two
//! revisions goes to disk.
//!
//! A notice is only a hint. A router also *polls*: it asks which of its subscriptions may have
//! changes above a revision.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{iter, mem};

use holdfast_common::env::clock;
use holdfast_common::proto::feed::{
    FeedChange, FeedCursor, FeedNotice, FeedPage, FeedRequest, SubscriberId, SubscriptionId,
    SubscriptionUpdate,
};
use holdfast_common::proto::history::Change;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::span_index::SpanIndex;
use tokio::sync::Notify;

/// Maximum number of subscriptions in a notice.
const MAX_NOTICE_LEN: usize = 4_096;

/// Number of calls to [`Subscriptions::trim`] after which an unused buffer is dropped unread.
const MAX_BUFFER_AGE: u32 = 30;

/// All subscriptions of a store.
///
/// For example, take one subscription that is added when revision 10 has been published. `a@14` is
/// a change to key `a` at revision 14. A *secondary* is a transaction's write outside its anchor's
/// range. It is applied after the commit, and so can follow a higher revision.
///
/// ```text
/// event                          buffer     complete after  result
/// publish a@14                   a@14       10
/// publish b@12, a secondary      b@12 a@14  10
/// read after 10 through 13       b@12 a@14  10              b@12
/// read after 13 through 15       a@14       13              a@14
/// publish c@17, memory is full              17
/// read after 15 through 20                  17              None: read from disk
/// ```
#[derive(Default)]
pub(crate) struct Subscriptions {
    subscribers: BTreeMap<SubscriberId, Subscriber>,
    /// Only subscriptions with recent changes have a buffer.
    buffers: BTreeMap<(SubscriberId, SubscriptionId), Buffer>,
    /// The highest revision published so far, to any subscription.
    published: Revision,
    bytes: usize,
    max_bytes: usize,
    /// The incarnation of this process, by which a router notices a restart of the store.
    pub process: u64,
}

/// The subscriptions of one router thread.
#[derive(Default)]
pub(crate) struct Subscriber {
    by_id: BTreeMap<SubscriptionId, Subscription>,
    /// The subscriptions by key.
    pub index: SpanIndex<SubscriptionId>,
    /// The subscriptions that have received a change, by [`Subscription::latest`].
    changed: BTreeSet<(Revision, SubscriptionId)>,
    /// The subscriptions that have received no change since they were added, in the same order.
    added: BTreeSet<(Revision, SubscriptionId)>,
    /// The changes for which no notice has been sent yet.
    unsent: BTreeMap<SubscriptionId, Revision>,
    /// True if keys may have changed without a notice, because the subscriber is new or a leader
    /// has changed. The next notice is then a [`FeedNotice::Refresh`].
    needs_refresh: bool,
    signal: Arc<Notify>,
}

struct Subscription {
    span: Span,
    /// No published change to the span, even from before the subscription, has a higher revision.
    latest: Revision,
}

#[derive(Default)]
struct Buffer {
    /// Sorted, because a transaction's secondary writes are applied out of revision order.
    changes: BTreeMap<FeedCursor, Arc<Change>>,
    /// `changes` holds every published change from this cursor on.
    start: FeedCursor,
    bytes: usize,
    /// Calls to [`Subscriptions::trim`] that the buffer survives unless it is used again.
    trims_left: u32,
}

impl Buffer {
    /// Discards the changes before `end` and returns their size in bytes.
    fn discard(&mut self, end: &FeedCursor) -> usize {
        self.start = end.max(&self.start).clone();
        let before = self.bytes;
        while let Some(oldest) = self.changes.first_entry().filter(|it| it.key() < end) {
            self.bytes -= oldest.remove().size();
        }
        before - self.bytes
    }
}

impl Subscriber {
    /// Returns the subscriptions that have received changes and may have one above `revision`, each
    /// with an upper bound on its revisions.
    pub(crate) fn changed_after(
        &self,
        revision: Revision,
    ) -> impl Iterator<Item = (SubscriptionId, Revision)> {
        entries_after(&self.changed, revision)
    }

    /// Returns the other subscriptions that may have a published change above `revision`, because
    /// they were added too late to receive it.
    pub(crate) fn added_after(
        &self,
        revision: Revision,
    ) -> impl Iterator<Item = (SubscriptionId, Revision)> {
        entries_after(&self.added, revision)
    }

    fn refresh(&mut self) {
        self.needs_refresh = true;
        self.signal.notify_one();
    }

    fn is_watching(&self, span: &Span) -> bool {
        self.index.overlapping(span).next().is_some()
    }
}

fn entries_after(
    entries: &BTreeSet<(Revision, SubscriptionId)>,
    revision: Revision,
) -> impl Iterator<Item = (SubscriptionId, Revision)> {
    let later = entries.range((revision.next(), SubscriptionId(0))..);
    later.map(|&(latest, id)| (id, latest))
}

impl Subscriptions {
    /// Creates an empty set that buffers at most `max_bytes` in total.
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            process: clock::random_id(),
            ..Self::default()
        }
    }

    /// Returns the buffered bytes and the number of subscribers.
    pub(crate) fn usage(&self) -> (usize, usize) {
        (self.bytes, self.subscribers.len())
    }

    /// Adds a subscriber, unless it exists. The returned signal fires when it has a notice.
    pub(crate) fn open(&mut self, id: SubscriberId) -> Option<Arc<Notify>> {
        if self.subscribers.contains_key(&id) {
            return None;
        }
        let subscriber = self.subscribers.entry(id).or_default();
        subscriber.refresh();
        Some(subscriber.signal.clone())
    }

    /// Removes a subscriber and returns it, so that the caller can free it outside the lock.
    pub(crate) fn close(&mut self, id: SubscriberId) -> Option<Subscriber> {
        self.drop_buffers(id, |_| true);
        self.subscribers.remove(&id)
    }

    /// Returns a subscriber, if it exists.
    pub(crate) fn subscriber(&self, id: SubscriberId) -> Option<&Subscriber> {
        self.subscribers.get(&id)
    }

    /// Adds and removes subscriptions. Returns false if the subscriber is unknown.
    pub(crate) fn update(&mut self, update: &SubscriptionUpdate) -> bool {
        let Some(subscriber) = self.subscribers.get_mut(&update.subscriber) else {
            return false;
        };
        for &(id, ref span) in &update.added {
            subscriber.by_id.entry(id).or_insert_with(|| {
                let span = span.copied();
                let latest = self.published;
                subscriber.index.insert(span.clone(), id);
                subscriber.added.insert((latest, id));
                Subscription { span, latest }
            });
        }
        for &id in &update.removed {
            if let Some(Subscription { span, latest }) = subscriber.by_id.remove(&id) {
                subscriber.index.remove(&span, id);
                subscriber.added.remove(&(latest, id));
                subscriber.changed.remove(&(latest, id));
                subscriber.unsent.remove(&id);
                let buffer = self.buffers.remove(&(update.subscriber, id));
                self.bytes -= buffer.map_or(0, |it| it.bytes);
            }
        }
        true
    }

    /// Drops a subscriber's unused buffers. A read normally frees the changes before its start, but
    /// no read follows the last changes of a subscription that has become idle.
    pub(crate) fn trim(&mut self, id: SubscriberId) {
        self.drop_buffers(id, |buffer| {
            let left = buffer.trims_left;
            buffer.trims_left = left.saturating_sub(1);
            left == 0
        });
    }

    fn drop_buffers(&mut self, id: SubscriberId, is_unused: impl Fn(&mut Buffer) -> bool) {
        let own = (id, SubscriptionId(0))..=(id, SubscriptionId(u64::MAX));
        let own = self.buffers.range_mut(own);
        let unused: Vec<_> = own
            .filter_map(|(key, it)| is_unused(it).then_some(*key))
            .collect();
        for key in unused {
            self.bytes -= self.buffers.remove(&key).map_or(0, |it| it.bytes);
        }
    }

    /// Takes a subscriber's next unsent notice.
    pub(crate) fn take_notice(&mut self, id: SubscriberId) -> Option<FeedNotice> {
        let subscriber = self.subscribers.get_mut(&id)?;
        let notice = if mem::take(&mut subscriber.needs_refresh) {
            FeedNotice::Refresh
        } else if subscriber.unsent.is_empty() {
            return None;
        } else {
            let unsent = iter::from_fn(|| subscriber.unsent.pop_first());
            FeedNotice::Changed(unsent.take(MAX_NOTICE_LEN).collect())
        };
        if !subscriber.unsent.is_empty() {
            subscriber.signal.notify_one();
        }
        Some(notice)
    }

    /// Returns true if any subscription overlaps `span`.
    pub(crate) fn is_watched(&self, span: &Span) -> bool {
        self.subscribers.values().any(|it| it.is_watching(span))
    }

    /// Notifies the subscribers of `span` that its leader changed.
    pub(crate) fn refresh(&mut self, span: &Span) {
        let subscribers = self.subscribers.values_mut();
        subscribers
            .filter(|it| it.is_watching(span))
            .for_each(Subscriber::refresh);
    }

    /// Buffers a change for the subscriptions that contain its key, and notifies them.
    pub(crate) fn publish(&mut self, change: &Change) {
        self.published = self.published.max(change.revision);
        let equal_share = self.max_bytes / 2 / (self.buffers.len() + 1);
        let mut shared = None;
        for (&owner, subscriber) in &mut self.subscribers {
            for id in subscriber.index.containing(change.key.as_bytes()) {
                let Some(Subscription { latest, .. }) = subscriber.by_id.get_mut(&id) else {
                    continue;
                };
                let buffer = self.buffers.entry((owner, id)).or_insert_with(|| Buffer {
                    start: FeedCursor::after(*latest),
                    ..Buffer::default()
                });
                buffer.trims_left = MAX_BUFFER_AGE;

                // Record the change for polls and for the next notice.
                if !subscriber.changed.remove(&(*latest, id)) {
                    subscriber.added.remove(&(*latest, id));
                }
                *latest = change.revision.max(*latest);
                subscriber.changed.insert((*latest, id));
                subscriber.unsent.insert(id, *latest);
                subscriber.signal.notify_one();

                // One busy subscription must not take the memory of all others. So a buffer that
                // exceeds an equal share may grow only while half of the memory is free.
                let limit = if buffer.bytes + change.size() <= equal_share {
                    self.max_bytes
                } else {
                    self.max_bytes / 2
                };
                if self.bytes + change.size() > limit {
                    self.bytes -= buffer.discard(&FeedCursor::after(change.revision));
                }

                // After the discard above, the buffer starts beyond this change and skips it. All
                // buffers share one copy of the change.
                if change.cursor() >= buffer.start {
                    let change = shared.get_or_insert_with(|| Arc::new(change.clone().detached()));
                    if buffer
                        .changes
                        .insert(change.cursor(), change.clone())
                        .is_none()
                    {
                        buffer.bytes += change.size();
                        self.bytes += change.size();
                    }
                }
            }
        }
    }

    /// Serves `request` for the sorted, disjoint `spans`. The page ends with the change that
    /// exceeds the size limit. Returns `None` if the buffer may lack published changes.
    pub(crate) fn read(&mut self, request: &FeedRequest, spans: &[&Span]) -> Option<FeedPage> {
        let (owner, id) = request.subscription?;
        let subscription = self.subscribers.get(&owner)?.by_id.get(&id)?;
        if !spans.iter().all(|span| subscription.span.covers(span)) {
            return None;
        }

        // Without a buffer, only a read that starts after the last change can be served.
        let Some(buffer) = self.buffers.get_mut(&(owner, id)) else {
            let is_unchanged = subscription.latest < request.start.revision;
            return is_unchanged.then(|| FeedPage::empty(request.end.clone()));
        };

        // The router has the changes before `start`, so its request also acknowledges them.
        self.bytes -= buffer.discard(&request.start);
        if buffer.start > request.start {
            return None;
        }

        let mut page = FeedPage::empty(request.end.clone());
        let mut bytes = 0;
        for (cursor, change) in buffer.changes.range(..&request.end) {
            let key = change.key.as_bytes();
            let started = &spans[..spans.partition_point(|span| span.start() <= key)];
            if started.last().is_some_and(|span| span.contains(key)) {
                if bytes > request.max_bytes as usize {
                    page.end = cursor.clone();
                    break;
                }
                let item = FeedChange::new(Change::clone(change), request.projection);
                bytes += item.change.size();
                page.changes.push(item);
            }
        }

        // If this page has the newest change, the router reads it again only if it could not use
        // all of it. So keep the buffer only briefly.
        let is_last = subscription.latest < page.end.revision;
        buffer.trims_left = if is_last { 1 } else { MAX_BUFFER_AGE };
        Some(page)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::feed::Projection;
    use holdfast_common::proto::history::ChangeKind;
    use holdfast_common::types::key::Key;

    use super::*;

    const ID: SubscriptionId = SubscriptionId(1);
    const OWNER: SubscriberId = SubscriberId(7);

    impl Subscriptions {
        fn add(&mut self, id: SubscriptionId, span: Span) {
            self.open(OWNER);
            assert!(self.update(&SubscriptionUpdate {
                subscriber: OWNER,
                added: vec![(id, span)],
                removed: Vec::new(),
            }));
        }
    }

    fn change(key: &'static str, revision: u64) -> Change {
        Change {
            key: Key::new(key).unwrap(),
            revision: Revision(revision),
            position: 0,
            kind: ChangeKind::Deleted,
            previous: None,
        }
    }

    /// Returns the revisions after `after` and up to 100 of the keys with prefix `a`.
    fn read(subscriptions: &mut Subscriptions, after: u64) -> Option<Vec<u64>> {
        let request = FeedRequest {
            ranges: Vec::new(),
            start: FeedCursor::after(Revision(after)),
            end: FeedCursor::after(Revision(100)),
            projection: Projection::default(),
            max_bytes: u32::MAX,
            subscription: Some((OWNER, ID)),
        };
        let page = subscriptions.read(&request, &[&Span::prefix("a")])?;
        Some(page.changes.iter().map(|it| it.change.revision.0).collect())
    }

    #[test]
    fn buffer_serves_only_reads_that_it_covers() {
        let mut subscriptions = Subscriptions::new(1 << 20);
        subscriptions.publish(&change("a", 3));
        subscriptions.add(ID, Span::everything());
        assert_eq!(subscriptions.take_notice(OWNER), Some(FeedNotice::Refresh));
        for (key, revision) in [("a1", 9), ("a2", 101), ("b", 7), ("a3", 5), ("a4", 2)] {
            subscriptions.publish(&change(key, revision));
        }
        assert_eq!(
            subscriptions.take_notice(OWNER),
            Some(FeedNotice::Changed(vec![(ID, Revision(101))]))
        );
        assert_eq!(read(&mut subscriptions, 2), None);
        assert_eq!(read(&mut subscriptions, 3), Some(vec![5, 9]));
        assert_eq!(read(&mut subscriptions, 5), Some(vec![9]));
        assert_eq!(read(&mut subscriptions, 3), None);
    }

    #[test]
    fn overflow_discards_only_the_buffer_above_its_share() {
        let max_bytes = 8 * change("a", 1).size();
        let mut subscriptions = Subscriptions::new(max_bytes);
        subscriptions.add(ID, Span::prefix("a"));
        subscriptions.add(SubscriptionId(2), Span::prefix("b"));
        for revision in 1..50 {
            subscriptions.publish(&change(if revision == 5 { "a" } else { "b" }, revision));
            assert!(subscriptions.usage().0 <= max_bytes);
        }
        assert_eq!(read(&mut subscriptions, 0), Some(vec![5]));
        (50..60).for_each(|revision| subscriptions.publish(&change("a", revision)));
        assert_eq!(read(&mut subscriptions, 5), None);
    }

    #[test]
    fn idle_subscription_frees_its_buffer_and_remembers_its_last_change() {
        let mut subscriptions = Subscriptions::new(1 << 20);
        subscriptions.add(ID, Span::prefix("a"));
        subscriptions.publish(&change("a", 4));
        assert_eq!(read(&mut subscriptions, 0), Some(vec![4]));
        (0..2).for_each(|_| subscriptions.trim(OWNER));
        assert_eq!(subscriptions.usage(), (0, 1));
        assert_eq!(read(&mut subscriptions, 3), None);
        assert_eq!(read(&mut subscriptions, 4), Some(vec![]));

        subscriptions.publish(&change("a", 6));
        assert_eq!(read(&mut subscriptions, 3), None);
        subscriptions.close(OWNER);
        assert_eq!(subscriptions.usage(), (0, 0));
        assert!(!subscriptions.is_watched(&Span::everything()));
    }
}
