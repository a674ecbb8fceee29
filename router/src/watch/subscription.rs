//! A watch's subscription to one range: the key span to request and the delivery progress. Performs
//! no I/O.
//!
//! After a merge, one side may have been delivered further than the other. The lagging side is then
//! caught up separately, and only as far as the rest. From there a single stream delivers the whole
//! range in log order, so no transaction is split.

use bytes::Bytes;
use holdfast_common::proto::feed::{FeedBatch, FeedRequest};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use super::cursor::WatchCursor;
use crate::dispatch::sender::Operation;
use crate::routing::directory::{ReplicaSelector, RouteKey};
use crate::routing::range_cache::CachedRoute;

/// Change feed request and progress for the watched keys in one range.
#[derive(Debug)]
pub(super) struct RangeSubscription {
    span: Span,
    /// Progress so far. For a watch that starts from now, `None` until the first batch.
    cursor: Option<WatchCursor>,
    keys_only: bool,
    /// Span of the last request: either the whole span, or a lagging part with the revision to
    /// catch up to.
    requested: Span,
    catch_up_to: Option<Revision>,
}

impl RangeSubscription {
    /// Creates a subscription to `span` that resumes from `cursor`.
    pub(super) fn new(span: Span, cursor: Option<WatchCursor>, keys_only: bool) -> Self {
        Self {
            requested: span.clone(),
            catch_up_to: None,
            span,
            cursor,
            keys_only,
        }
    }

    /// Returns the subscribed span.
    pub(super) fn span(&self) -> &Span {
        &self.span
    }

    /// Narrows this subscription to `keep` and returns a new one for `remaining`.
    pub(super) fn split(&mut self, keep: Span, remaining: Span) -> Self {
        let cursor_for = |span| {
            self.cursor
                .as_ref()
                .map(|cursor_for| cursor_for.restrict_to(span))
        };
        let (kept_cursor, split_cursor) = (cursor_for(&keep), cursor_for(&remaining));
        *self = Self::new(keep, kept_cursor, self.keys_only);
        Self::new(remaining, split_cursor, self.keys_only)
    }

    /// Returns true if the watch starts from now and has not received a batch yet.
    pub(super) fn is_new(&self) -> bool {
        self.cursor.is_none()
    }

    /// Records a batch. Returns the span that it covers, the batch truncated to the catch-up
    /// revision, and whether the same stream can be used for the next batch.
    pub(super) fn on_batch(&mut self, mut batch: FeedBatch) -> (Span, FeedBatch, bool) {
        if let Some(catch_up_to) = self.catch_up_to {
            let count = batch
                .changes
                .partition_point(|change| change.revision <= catch_up_to);
            batch.changes.truncate(count);
            batch.through = batch.through.min(catch_up_to);
        }
        let cursor = self
            .cursor
            .get_or_insert_with(|| WatchCursor::new(self.span.clone(), batch.through));
        let advanced = cursor.advance(&self.requested, batch.through);
        if !advanced
            && self
                .catch_up_to
                .is_some_and(|catch_up_to| batch.through < catch_up_to)
        {
            // The range is behind the cursor: it was recovered from a replica that lacked the
            // newest entries, on a store whose clock is behind. (With a correct clock, all earlier
            // revisions would count as compacted.) Follow the range from its current position. The
            // watch's own cursor filters out duplicates.
            *cursor = WatchCursor::new(self.span.clone(), cursor.min_revision());
        }
        (self.requested.clone(), batch, self.catch_up_to.is_none())
    }
}

impl Operation for RangeSubscription {
    type Response = FeedBatch;
    const IS_WRITE: bool = false;

    fn route_key(&self) -> RouteKey<'_> {
        RouteKey::At(self.span.start())
    }

    fn method(&self) -> u16 {
        method::KV_FEED
    }

    fn selector(&self) -> ReplicaSelector {
        ReplicaSelector::Leader
    }

    fn lane(&self) -> Lane {
        Lane::Bulk
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        let lagging = self.cursor.as_ref().and_then(WatchCursor::lagging);
        (self.requested, self.catch_up_to) = match lagging {
            Some((part, max_revision)) => (part, Some(max_revision)),
            None => (self.span.clone(), None),
        };
        let cursor = self.cursor.as_ref();
        proto::encode(&FeedRequest {
            target: route.target(),
            span: self.requested.clone(),
            after: cursor.map(|cursor| cursor.revision_at(self.requested.start())),
            keys_only: self.keys_only,
        })
    }

    fn is_valid_response(&self, batch: &FeedBatch) -> bool {
        let changes = &batch.changes;
        changes.is_sorted_by_key(|change| change.revision)
            && changes
                .last()
                .is_none_or(|last| last.revision <= batch.through)
            && changes
                .iter()
                .all(|change| self.requested.contains(change.key.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use holdfast_common::proto::feed::{Change, ChangeKind};
    use holdfast_common::types::ids::RangeId;
    use holdfast_common::types::key::Key;
    use holdfast_common::types::range::{Descriptor, Epoch};

    use super::*;

    fn span(start: &str, end: &str) -> Span {
        Span::new(start.to_owned(), end.to_owned()).expect("valid span")
    }

    fn feed_batch(changes: &[(&'static str, u64)], through: u64) -> FeedBatch {
        let change = |(key, revision): &(&'static str, u64)| Change {
            key: Key::new(*key).expect("valid key"),
            revision: Revision(*revision),
            kind: ChangeKind::Deleted,
        };
        FeedBatch {
            changes: changes.iter().map(change).collect(),
            through: Revision(through),
            locks: Vec::new(),
        }
    }

    /// Returns the span and the start revision that a subscription requests from a range that holds
    /// all keys.
    fn next_request(subscription: &mut RangeSubscription) -> (Span, Option<u64>) {
        let epoch = Epoch {
            bounds: 1,
            membership: 1,
        };
        let descriptor = Descriptor {
            id: RangeId(1),
            span: Span::everything(),
            epoch,
            replicas: Vec::new(),
        };
        let route = CachedRoute::new(Span::everything(), Arc::new(descriptor), None);
        let request: FeedRequest =
            proto::decode(&subscription.encode_request(&route)).expect("valid request");
        (request.span, request.after.map(|after| after.0))
    }

    #[test]
    fn subscription_resumes_from_its_cursor() {
        let mut subscription = RangeSubscription::new(span("a", "z"), None, false);
        assert_eq!(next_request(&mut subscription), (span("a", "z"), None));
        assert!(subscription.is_new());
        let batch = subscription.on_batch(feed_batch(&[], 5));
        assert_eq!(batch, (span("a", "z"), feed_batch(&[], 5), true));
        assert!(!subscription.is_new());
        subscription.on_batch(feed_batch(&[("b", 6), ("c", 7)], 8));
        let mut remaining = subscription.split(span("a", "m"), span("m", "z"));
        subscription.on_batch(feed_batch(&[], 9));
        assert_eq!(next_request(&mut subscription), (span("a", "m"), Some(9)));
        assert_eq!(next_request(&mut remaining), (span("m", "z"), Some(8)));
    }

    #[test]
    fn lagging_part_catches_up_before_streams_merge() {
        let mut cursor = WatchCursor::new(span("a", "z"), Revision(5));
        cursor.advance(&span("m", "z"), Revision(9));
        let mut subscription = RangeSubscription::new(span("a", "z"), Some(cursor), false);
        assert_eq!(next_request(&mut subscription), (span("a", "m"), Some(5)));
        let (covered, batch, should_continue) = subscription.on_batch(feed_batch(&[("b", 7)], 7));
        assert_eq!(
            (covered, batch, should_continue),
            (span("a", "m"), feed_batch(&[("b", 7)], 7), false)
        );
        assert_eq!(next_request(&mut subscription), (span("a", "m"), Some(7)));
        // The last change may be one half of a transaction.
        let (_, batch, _) = subscription.on_batch(feed_batch(&[("c", 8), ("d", 12)], 12));
        assert_eq!(batch, feed_batch(&[("c", 8)], 9));
        assert_eq!(next_request(&mut subscription), (span("a", "z"), Some(9)));
    }

    #[test]
    fn range_behind_cursor_is_followed_from_its_position() {
        let mut cursor = WatchCursor::new(span("a", "z"), Revision(5));
        cursor.advance(&span("m", "z"), Revision(9));
        let mut subscription = RangeSubscription::new(span("a", "z"), Some(cursor), false);
        for _ in 0..2 {
            assert_eq!(next_request(&mut subscription).0, span("a", "m"));
            subscription.on_batch(feed_batch(&[], 6));
        }
        assert_eq!(next_request(&mut subscription), (span("a", "z"), Some(6)));
    }

    #[test]
    fn out_of_order_or_out_of_span_batch_is_invalid() {
        let mut subscription = RangeSubscription::new(span("a", "m"), None, false);
        next_request(&mut subscription);
        assert!(subscription.is_valid_response(&feed_batch(&[], 0)));
        assert!(subscription.is_valid_response(&feed_batch(&[("a", 3), ("b", 3), ("a", 4)], 4)));
        assert!(
            !subscription.is_valid_response(&feed_batch(&[("a", 4), ("b", 3)], 4)),
            "out of order"
        );
        assert!(
            !subscription.is_valid_response(&feed_batch(&[("m", 3)], 4)),
            "outside"
        );
        assert!(
            !subscription.is_valid_response(&feed_batch(&[("a", 5)], 4)),
            "change is newer than the batch's revision"
        );
    }
}
