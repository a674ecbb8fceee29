//! Subscriptions: buffers of the changes that this store has applied as a leader and that routers
//! have not read yet (`docs/internals/watches.md`). Performs no I/O.
//!
//! A buffer is a cache of the history on disk. It holds every *published* change to its span above
//! some revision. Each replica separately tracks the highest revision that it applied without
//! publishing, for example as a follower. A read that starts below either goes to disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_common::proto::feed::{
    FeedChange, FeedCursor, FeedNotice, FeedPage, FeedRequest, SubscriptionId,
};
use holdfast_common::proto::history::Change;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use tokio::sync::Notify;

/// Maximum number of subscriptions in a block of the index.
const MAX_BLOCK_LEN: usize = 128;

/// All subscriptions of a store.
///
/// For example, for one subscription that is added when revision 10 has been published:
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
    by_id: BTreeMap<SubscriptionId, Subscription>,
    index: SpanIndex,
    /// The highest revision published so far, to any subscription.
    published: Revision,
    bytes: usize,
    max_bytes: usize,
}

struct Subscription {
    span: Span,
    /// Sorted, because a transaction's secondary writes are applied out of revision order.
    changes: BTreeMap<FeedCursor, Arc<Change>>,
    /// `changes` holds every published change from this cursor on.
    start: FeedCursor,
    bytes: usize,
    /// The notice that has not been sent yet.
    notice: Option<FeedNotice>,
    signal: Arc<Notify>,
}

impl Subscription {
    fn notify(&mut self, notice: FeedNotice) {
        use FeedNotice::{Changed, Refresh};
        self.notice = Some(match (self.notice, notice) {
            (None, _) => notice,
            (Some(Changed(unsent)), Changed(new)) => Changed(unsent.max(new)),
            _ => Refresh,
        });
        self.signal.notify_one();
    }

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

impl Subscriptions {
    /// Creates an empty set that buffers at most `max_bytes` in total.
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            ..Self::default()
        }
    }

    /// Returns the buffered bytes and the number of subscriptions.
    pub(crate) fn usage(&self) -> (usize, usize) {
        (self.bytes, self.by_id.len())
    }

    /// Adds or replaces a subscription. The returned signal fires when it has a notice.
    pub(crate) fn add(&mut self, id: SubscriptionId, span: Span) -> Arc<Notify> {
        let signal = Arc::new(Notify::new());
        self.forget(id);
        self.index.insert(span.clone(), id);
        let mut subscription = Subscription {
            span,
            changes: BTreeMap::new(),
            start: FeedCursor::after(self.published),
            bytes: 0,
            notice: None,
            signal: signal.clone(),
        };
        subscription.notify(FeedNotice::Refresh);
        self.by_id.insert(id, subscription);
        signal
    }

    /// Removes the subscription that was added with `signal`, unless it has been replaced.
    pub(crate) fn remove(&mut self, id: SubscriptionId, signal: &Arc<Notify>) {
        if self
            .by_id
            .get(&id)
            .is_some_and(|it| Arc::ptr_eq(&it.signal, signal))
        {
            self.forget(id);
        }
    }

    fn forget(&mut self, id: SubscriptionId) {
        if let Some(old) = self.by_id.remove(&id) {
            self.bytes -= old.bytes;
            self.index.remove(&old.span, id);
        }
    }

    /// Takes a subscription's unsent notice.
    pub(crate) fn take_notice(&mut self, id: SubscriptionId) -> Option<FeedNotice> {
        self.by_id.get_mut(&id)?.notice.take()
    }

    /// Returns true if any subscription overlaps `span`.
    pub(crate) fn is_watched(&self, span: &Span) -> bool {
        self.index.overlapping(span).next().is_some()
    }

    /// Notifies the subscribers of `span` that its leader changed.
    pub(crate) fn refresh(&mut self, span: &Span) {
        for id in self.index.overlapping(span) {
            if let Some(subscription) = self.by_id.get_mut(&id) {
                subscription.notify(FeedNotice::Refresh);
            }
        }
    }

    /// Buffers a change for the subscriptions that contain its key, and notifies them.
    pub(crate) fn publish(&mut self, change: &Change) {
        self.published = self.published.max(change.revision);
        let equal_share = self.max_bytes / 2 / self.by_id.len().max(1);
        let mut shared = None;
        for id in self.index.containing(change.key.as_bytes()) {
            let Some(subscription) = self.by_id.get_mut(&id) else {
                continue;
            };
            subscription.notify(FeedNotice::Changed(change.revision));

            // Half of the memory is reserved for subscriptions within their equal share.
            let limit = match subscription.bytes + change.size() <= equal_share {
                true => self.max_bytes,
                false => self.max_bytes / 2,
            };
            if self.bytes + change.size() > limit {
                self.bytes -= subscription.discard(&FeedCursor::after(change.revision));
            }

            if change.cursor() >= subscription.start {
                let change = shared.get_or_insert_with(|| Arc::new(change.clone().detached()));
                let order = change.cursor();
                if subscription.changes.insert(order, change.clone()).is_none() {
                    subscription.bytes += change.size();
                    self.bytes += change.size();
                }
            }
        }
    }

    /// Serves `request` for the sorted, disjoint `spans`. The page ends with the change that
    /// exceeds the size limit. Returns `None` if the buffer may lack published changes.
    pub(crate) fn read(&mut self, request: &FeedRequest, spans: &[&Span]) -> Option<FeedPage> {
        let subscription = self.by_id.get_mut(&request.subscription?)?;

        // The router has the changes before `start`, so its request also acknowledges them.
        self.bytes -= subscription.discard(&request.start);
        if subscription.start > request.start
            || !spans.iter().all(|span| subscription.span.covers(span))
        {
            return None;
        }

        let (mut page, mut bytes) = (FeedPage::empty(request.end.clone()), 0);
        for (cursor, change) in subscription.changes.range(..&request.end) {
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
        Some(page)
    }
}

/// Finds subscriptions by key. An update changes one block, and a lookup skips a block with one
/// comparison.
#[derive(Default)]
struct SpanIndex {
    blocks: Vec<Block>,
}

struct Block {
    /// Never empty. Sorted by start key and ID, also across blocks.
    spans: Vec<(Span, SubscriptionId)>,
    /// The greatest end key.
    end: Bytes,
}

impl SpanIndex {
    fn insert(&mut self, span: Span, id: SubscriptionId) {
        let start = span.start().clone();
        self.update(&start, id, |spans| {
            let at = spans.partition_point(|other| (other.0.start(), other.1) < (&start, id));
            spans.insert(at, (span, id));
        });
    }

    fn remove(&mut self, span: &Span, id: SubscriptionId) {
        self.update(span.start(), id, |spans| {
            spans.retain(|other| other.1 != id)
        });
    }

    /// Edits the block for a subscription, and then splits or removes the block if necessary.
    fn update(
        &mut self,
        start: &Bytes,
        id: SubscriptionId,
        edit: impl FnOnce(&mut Vec<(Span, SubscriptionId)>),
    ) {
        let is_started =
            |block: &Block| (block.spans[0].0.start(), block.spans[0].1) <= (start, id);
        let at = self.blocks.partition_point(is_started).saturating_sub(1);
        let mut spans = match self.blocks.is_empty() {
            true => Vec::new(),
            false => self.blocks.remove(at).spans,
        };
        edit(&mut spans);
        let upper = (spans.len() > MAX_BLOCK_LEN).then(|| spans.split_off(MAX_BLOCK_LEN / 2));
        for spans in upper.into_iter().chain([spans]) {
            let ends = spans.iter().map(|(span, _)| span.end());
            if let Some(end) = ends.max_by_key(|end| (end.is_empty(), *end)).cloned() {
                self.blocks.insert(at, Block { spans, end });
            }
        }
    }

    fn containing(&self, key: &Bytes) -> impl Iterator<Item = SubscriptionId> {
        self.ending_after(key, move |start| start <= key)
    }

    fn overlapping(&self, span: &Span) -> impl Iterator<Item = SubscriptionId> {
        self.ending_after(span.start(), move |start| {
            !span.is_system() && is_before(start, span.end())
        })
    }

    /// Returns the subscriptions whose spans end after `key`, in start key order. Stops at the
    /// first start key for which `is_started` is false.
    fn ending_after(
        &self,
        key: &Bytes,
        is_started: impl Fn(&Bytes) -> bool,
    ) -> impl Iterator<Item = SubscriptionId> {
        self.blocks
            .iter()
            .filter(move |block| is_before(key, &block.end))
            .flat_map(|block| &block.spans)
            .take_while(move |(span, _)| is_started(span.start()))
            .filter(move |(span, _)| is_before(key, span.end()))
            .map(|(_, id)| *id)
    }
}

fn is_before(key: &Bytes, end: &Bytes) -> bool {
    end.is_empty() || key < end
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::feed::Projection;
    use holdfast_common::proto::history::ChangeKind;
    use holdfast_common::types::key::Key;

    use super::*;

    const ID: SubscriptionId = SubscriptionId(1);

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
            subscription: Some(ID),
        };
        let page = subscriptions.read(&request, &[&Span::prefix("a")])?;
        Some(page.changes.iter().map(|it| it.change.revision.0).collect())
    }

    #[test]
    fn buffer_serves_only_reads_that_it_covers() {
        let mut subscriptions = Subscriptions::new(1 << 20);
        subscriptions.publish(&change("a", 3));
        subscriptions.add(ID, Span::everything());
        assert_eq!(subscriptions.take_notice(ID), Some(FeedNotice::Refresh));
        for (key, revision) in [("a1", 9), ("a2", 101), ("b", 7), ("a3", 5), ("a4", 2)] {
            subscriptions.publish(&change(key, revision));
        }
        assert_eq!(
            subscriptions.take_notice(ID),
            Some(FeedNotice::Changed(Revision(101)))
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
    fn replaced_subscription_does_not_remove_its_successor() {
        let mut subscriptions = Subscriptions::new(1 << 20);
        let [old, new] = [(); 2].map(|()| subscriptions.add(ID, Span::prefix("a")));
        subscriptions.remove(ID, &old);
        subscriptions.publish(&change("a", 1));
        assert_eq!(read(&mut subscriptions, 0), Some(vec![1]));
        subscriptions.remove(ID, &new);
        assert_eq!(subscriptions.usage(), (0, 0));
        assert!(!subscriptions.is_watched(&Span::everything()));
    }

    #[test]
    fn index_agrees_with_a_linear_search() {
        let span = |n: u8| match n % 70 {
            69 => Span::new(vec![n], "").unwrap(),
            _ => Span::new(vec![n], vec![n + 1 + n % 7 * 5]).unwrap(),
        };
        let id = |n: u8| SubscriptionId(n.into());
        let mut index = SpanIndex::default();
        (0..200).rev().for_each(|n| index.insert(span(n), id(n)));
        // These have equal start keys and fill several blocks.
        let removed = (1_000..1_400).map(SubscriptionId);
        removed.clone().for_each(|id| index.insert(span(69), id));
        removed.for_each(|id| index.remove(&span(69), id));
        for probe in (0..220).map(span) {
            let overlapping = (0..200).filter(|n| span(*n).overlaps(&probe));
            assert!(index.overlapping(&probe).eq(overlapping.map(id)));
            let containing = (0..200).filter(|n| span(*n).contains(probe.start()));
            assert!(index.containing(probe.start()).eq(containing.map(id)));
        }
    }
}
