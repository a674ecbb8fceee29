//! Serves change feed requests (`docs/internals/watches.md`).
//!
//! A router has a *subscription* for each span that it watches, and its *subscriber* is the stream
//! on which it gets notices of changes. A leader *publishes* the changes that it has proposed to
//! the subscriptions' buffers. Other changes, such as those applied as a follower, are only on
//! disk.
//!
//! A *read* returns the changes between two cursors. It first *resolves* the last revision in each
//! range: it waits until every change up to that revision is applied, as a snapshot read does. It
//! then takes the changes from the [subscription's buffer](crate::fsm::change_feed) if that is
//! complete, and from the history on disk otherwise. A *poll* uses the same sources to find the
//! subscriptions that need a read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::env::table_limit;
use holdfast_common::proto;
use holdfast_common::proto::feed::{
    FeedCursor, FeedPage, FeedRequest, FeedResponse, MAX_FEED_PAGE_BYTES, MAX_FEED_RANGES,
    PollRequest, PollResponse, Projection, SubscriberId, SubscriptionId,
};
use holdfast_common::proto::kv::{Error, TargetRange};
use holdfast_common::proto::txn::LockInfo;
use holdfast_common::rpc::{ErrorCode, Reply};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use crate::fsm::change_feed::Subscriber;
use crate::host::Host;
use crate::metrics::METRICS;
use crate::replica::Replica;
use crate::replica::read::history;

/// Maximum number of locks in a response.
const MAX_REPORTED_LOCKS: usize = 256;

/// Time after which a request starts no more disk reads, so that it responds before its deadline.
/// The router then requests the remaining ranges again.
const DISK_READ_TIME: Duration = Duration::from_millis(500);

/// Interval at which unused buffers are dropped.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);

/// A poll may report a subscription without knowing that it has changes, which costs the router a
/// read. This is the maximum number of such subscriptions for a range. For more, one read of the
/// range's history is cheaper than a read for each.
const MAX_UNCERTAIN: usize = 16;

/// Maximum number of subscriptions in the response to a poll.
const MAX_REPORTED_SUBSCRIPTIONS: usize = 1 << 17;

/// Adds a subscriber and sends its notices until the stream closes.
pub(crate) fn subscribe(host: Arc<Host>, id: SubscriberId, reply: Reply) {
    let subscriptions = host.ctx.subscriptions.clone();
    let Some(signal) = subscriptions.lock().open(id) else {
        return reply.fail(ErrorCode::BadRequest, "the subscriber ID is in use");
    };
    let mut stream = reply.into_stream();
    let mut trims = clock::every(TRIM_INTERVAL);
    tokio::spawn(async move {
        loop {
            tokio::select! {
                biased;
                () = stream.closed() => break,
                _ = trims.tick() => subscriptions.lock().trim(id),
                () = signal.notified() => {}
            }
            let notice = subscriptions.lock().take_notice(id);
            if let Some(notice) = notice
                && stream.send(proto::encode(&notice)).await.is_err()
            {
                break;
            }
        }
        let _subscriber = subscriptions.lock().close(id);
    });
}

/// Serves a read.
pub(crate) fn read(host: Arc<Host>, request: FeedRequest, reply: Reply) {
    if request.ranges.len() > MAX_FEED_RANGES
        || request.max_bytes as usize > MAX_FEED_PAGE_BYTES
        || request.start >= request.end
    {
        return reply.fail(ErrorCode::BadRequest, "feed request is out of bounds");
    }

    tokio::spawn(async move {
        let mut response = FeedResponse {
            page: FeedPage::empty(request.end.clone()),
            failures: Vec::new(),
            locks: Vec::new(),
            process: host.ctx.subscriptions.lock().process,
        };

        let mut ranges = Vec::with_capacity(request.ranges.len());
        for (index, &(target, ref span)) in request.ranges.iter().enumerate() {
            match host.replica(target.range) {
                Some(replica) => ranges.push(RangeRead {
                    index,
                    replica,
                    target,
                    span,
                }),
                None => response
                    .failures
                    .push((index, host.range_not_found(target, span.start()))),
            }
        }

        // Resolve first. A write that is still in flight may have a revision within the request,
        // and a page without it would wrongly claim to be complete.
        let changed = resolve(ranges, &request, &mut response).await;
        collect(&host, changed, &request, &mut response).await;

        drop(host);
        METRICS
            .feed_changes
            .increment(response.page.changes.len() as u64);
        reply.wait_for_capacity().await;
        reply.send(proto::encode(&response));
    });
}

/// One range of a request.
struct RangeRead<'a> {
    index: usize,
    replica: Arc<Replica>,
    target: TargetRange,
    span: &'a Span,
}

/// Resolves the request's revision in all ranges, and returns those that may have changes.
async fn resolve<'a>(
    ranges: Vec<RangeRead<'a>>,
    request: &FeedRequest,
    response: &mut FeedResponse,
) -> Vec<RangeRead<'a>> {
    let after = request.start.last_whole();
    let through = request.end.last_started();
    let waits = ranges
        .iter()
        .map(|it| it.replica.resolve(it.target, it.span, through));
    let results = join_all(waits).await;
    let mut changed = Vec::new();
    for (range, result) in ranges.into_iter().zip(results) {
        if let Err(error) = result {
            if matches!(error, Error::Locked(_)) {
                range.report_locks(through, &mut response.locks);
            }
            response.failures.push((range.index, error));
        } else if range.replica.shared.read().last_revision > after {
            changed.push(range);
        }
    }
    changed
}

/// Adds the changes of the resolved `ranges` to the response.
async fn collect(
    host: &Host,
    ranges: Vec<RangeRead<'_>>,
    request: &FeedRequest,
    response: &mut FeedResponse,
) {
    let max_bytes = request.max_bytes as usize;

    // The buffer can serve a range only if it received all of the range's changes after the
    // requested revision.
    let (published, mut on_disk): (Vec<_>, Vec<_>) = ranges.into_iter().partition(|range| {
        range.replica.shared.unpublished_revision() <= request.start.last_whole()
    });
    let mut spans: Vec<_> = published.iter().map(|range| range.span).collect();
    spans.sort_by_key(|span| span.start());
    match host.ctx.subscriptions.lock().read(request, &spans) {
        Some(page) => response.page.merge(page, max_bytes),
        None => on_disk.extend(published),
    }

    // Once the page is full, `page.end` moves back to where its changes end, and later ranges are
    // read only that far. A large delete has all its changes at one revision, ordered by key. If
    // the ranges are read in key order, the first one fills the page and the others read none of
    // it.
    on_disk.sort_by_key(|range| range.span.start());
    let deadline = clock::now() + DISK_READ_TIME;
    for range in on_disk {
        let page = if clock::now() < deadline {
            range.read_history(request, &response.page.end).await
        } else {
            Err(Error::Busy { retry_after_ms: 0 })
        };
        match page {
            Ok(page) => response.page.merge(page, max_bytes),
            Err(error) => response.failures.push((range.index, error)),
        }
    }
}

impl RangeRead<'_> {
    async fn read_history(
        &self,
        request: &FeedRequest,
        end: &FeedCursor,
    ) -> Result<FeedPage, Error> {
        METRICS.feed_history_reads.increment(1);
        let max_bytes = request.max_bytes as usize;
        let read = history::changes(
            &self.replica,
            self.span,
            request.start.clone()..end.clone(),
            max_bytes,
            request.projection,
        )
        .await;
        // Keys may have left the range during the read, for example in a split, and their rows may
        // have been deleted. So check again that the replica serves the span.
        self.replica.admit_span(self.target, self.span)?;
        read
    }

    /// Adds the locks that keep the range from resolving `revision`, so that the router can resolve
    /// their transactions.
    fn report_locks(&self, revision: Revision, reported: &mut Vec<LockInfo>) {
        let locks = self.replica.shared.read().locks.clone();
        let blocking = locks
            .blocking_reads(self.span)
            .filter(|(_, lock)| lock.revision < revision)
            .take(MAX_REPORTED_LOCKS - reported.len());
        reported.extend(blocking.map(|(key, lock)| *lock.holder(key)));
    }
}

/// Serves a poll. In each range, it waits for the write batches that may have a revision up to
/// `request.through`. Unlike a read, it does not wait for the locks of transactions.
pub(crate) fn poll(host: Arc<Host>, request: PollRequest, reply: Reply) {
    if request.ranges.len() > MAX_FEED_RANGES {
        return reply.fail(ErrorCode::BadRequest, "feed poll is out of bounds");
    }

    tokio::spawn(async move {
        let wait = Duration::from_millis(request.wait_ms.into());
        let waits = request.ranges.iter().map(|(target, span, _)| async {
            let replica = host.replica(target.range);
            let replica = replica.ok_or_else(|| host.range_not_found(*target, span.start()))?;
            let applied = replica.wait_for_batches(*target, span, request.through);
            let applied = clock::timeout(wait, applied).await;
            applied.unwrap_or(Err(Error::Busy { retry_after_ms: 0 }))?;
            Ok(replica)
        });
        let replicas: Vec<Result<_, Error>> = join_all(waits).await;

        let mut poll = Poll {
            host,
            subscriber: request.subscriber,
            through: request.through,
            disk_deadline: clock::now() + DISK_READ_TIME,
            published_after: request.through,
            changed: BTreeMap::new(),
        };
        let mut ranges = Vec::new();
        for (replica, (target, span, after)) in replicas.into_iter().zip(&request.ranges) {
            ranges.push(match replica {
                Ok(replica) => {
                    let through = poll.add_range(&replica, span, *after).await;
                    // Locks and rows disappear when their keys leave the range.
                    replica.admit_span(*target, span).and(through)
                }
                Err(error) => Err(error),
            });
        }

        let response = poll.finish(ranges);
        reply.wait_for_capacity().await;
        reply.send(proto::encode(&response));
    });
}

/// Collects the subscriptions that may have changes up to a revision.
struct Poll {
    host: Arc<Host>,
    subscriber: SubscriberId,
    through: Revision,
    disk_deadline: Instant,
    /// `finish` adds the subscriptions that may have a published change above this revision. It
    /// does so once for all ranges, so this is the lowest revision that any of them needs.
    published_after: Revision,
    changed: BTreeMap<SubscriptionId, Revision>,
}

impl Poll {
    /// Adds the subscriptions that may have changes in `span` above `after`. The range's write
    /// batches up to `through` must be applied. Returns the last revision covered.
    async fn add_range(
        &mut self,
        replica: &Replica,
        span: &Span,
        after: Revision,
    ) -> Result<Revision, Error> {
        // A locked key may still be written at a revision up to `through`, so report the
        // subscriptions that overlap it. Check the locks first: if one is released meanwhile, the
        // later steps find its change.
        let locks = replica.shared.read().locks.clone();
        for (key, lock) in locks.blocking_reads(span) {
            if lock.revision < self.through {
                self.add_overlapping(&lock.extent(key), self.through);
            }
        }
        if replica.shared.read().last_revision <= after {
            return Ok(self.through);
        }

        // If the range has published all these changes, no disk read is needed. But a subscription
        // that was added after a change has not received it and must be reported too, so there must
        // be few of those.
        let few = table_limit(MAX_UNCERTAIN, 1);
        let is_published = replica.shared.unpublished_revision() <= after;
        if is_published && self.test(|it| it.added_after(after).nth(few).is_none()) {
            self.published_after = self.published_after.min(after);
            return Ok(self.through);
        }

        // Otherwise, report every subscription in the span. If there are many, first try to find
        // those with changes in the history.
        if self.test(|it| it.index.overlapping(span).nth(few).is_some()) {
            match self.add_history(replica, span, after).await {
                Ok(through) if through > after => return Ok(through),
                // The deadline passed within the first revision, or that revision is compacted. The
                // router must then read each subscription separately.
                Ok(_) | Err(Error::Compacted(_)) => {}
                Err(error) => return Err(error),
            }
        }
        self.add_overlapping(span, self.through);
        Ok(self.through)
    }

    /// Adds the changes on disk until the deadline. Returns the last revision covered.
    async fn add_history(
        &mut self,
        replica: &Replica,
        span: &Span,
        after: Revision,
    ) -> Result<Revision, Error> {
        if clock::now() >= self.disk_deadline {
            return Err(Error::Busy { retry_after_ms: 0 });
        }
        let keys = Projection {
            keys_only: true,
            previous: false,
        };
        let (mut start, end) = (FeedCursor::after(after), FeedCursor::after(self.through));
        while start < end && clock::now() < self.disk_deadline {
            METRICS.feed_history_reads.increment(1);
            let unread = start..end.clone();
            let page = history::changes(replica, span, unread, MAX_FEED_PAGE_BYTES, keys).await?;
            for item in page.changes {
                self.add_overlapping(&Span::single(&item.change.key), item.change.revision);
            }
            start = page.end;
        }
        Ok(start.last_whole())
    }

    /// Returns true if the subscriber is still open and meets `condition`.
    fn test(&self, condition: impl FnOnce(&Subscriber) -> bool) -> bool {
        let subscriptions = self.host.ctx.subscriptions.lock();
        subscriptions
            .subscriber(self.subscriber)
            .is_some_and(condition)
    }

    /// Reports that each subscription that overlaps `span` may have changes up to `revision`.
    fn add_overlapping(&mut self, span: &Span, revision: Revision) {
        let subscriptions = self.host.ctx.subscriptions.lock();
        let subscriber = subscriptions.subscriber(self.subscriber);
        for id in subscriber.iter().flat_map(|it| it.index.overlapping(span)) {
            let latest = self.changed.entry(id).or_default();
            *latest = revision.max(*latest);
        }
    }

    /// Returns the response, or `None` if the subscriber has closed. The earlier steps may then
    /// have found none of its subscriptions, and a response would wrongly report no changes.
    fn finish(self, ranges: Vec<Result<Revision, Error>>) -> Option<PollResponse> {
        let subscriptions = self.host.ctx.subscriptions.lock();
        let subscriber = subscriptions.subscriber(self.subscriber)?;
        let mut changed = Vec::from_iter(self.changed);
        if self.published_after < self.through {
            changed.extend(subscriber.changed_after(self.published_after));
            changed.extend(subscriber.added_after(self.published_after));
        }
        Some(PollResponse {
            ranges,
            changed: (changed.len() <= MAX_REPORTED_SUBSCRIPTIONS).then_some(changed),
            process: subscriptions.process,
        })
    }
}
