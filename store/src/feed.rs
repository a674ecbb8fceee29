//! Serves change feed requests (`docs/internals/watches.md`).
//!
//! A read first resolves the requested revision in each range, as a snapshot read does. It then
//! takes the changes from the [subscription's buffer](crate::fsm::change_feed) if that is complete,
//! and from the history on disk otherwise.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::proto;
use holdfast_common::proto::feed::{
    FeedCursor, FeedPage, FeedRequest, FeedResponse, MAX_FEED_PAGE_BYTES, MAX_FEED_RANGES,
    SubscribeRequest,
};
use holdfast_common::proto::kv::{Error, TargetRange};
use holdfast_common::proto::txn::LockInfo;
use holdfast_common::rpc::{ErrorCode, Reply};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use crate::host::Host;
use crate::metrics::METRICS;
use crate::replica::Replica;
use crate::replica::read::history;

/// Maximum number of locks in a response.
const MAX_REPORTED_LOCKS: usize = 256;

/// Time after which a request starts no more disk reads, so that it responds before its deadline.
/// The router then requests the remaining ranges again.
const DISK_READ_TIME: Duration = Duration::from_millis(500);

/// Adds a subscription and sends its notices until the stream closes.
pub(crate) fn subscribe(
    host: &Host,
    SubscribeRequest { id, span }: SubscribeRequest,
    reply: Reply,
) {
    let (subscriptions, mut stream) = (host.ctx.subscriptions.clone(), reply.into_stream());
    let signal = subscriptions.lock().add(id, span);
    tokio::spawn(async move {
        loop {
            tokio::select! {
                biased;
                () = stream.closed() => break,
                () = signal.notified() => {}
            }
            let notice = subscriptions.lock().take_notice(id);
            if let Some(notice) = notice
                && stream.send(proto::encode(&notice)).await.is_err()
            {
                break;
            }
        }
        subscriptions.lock().remove(id, &signal);
    });
}

/// Serves a read. `not_found` returns the error for a range that is not on this store.
pub(crate) fn read(
    host: Arc<Host>,
    request: FeedRequest,
    not_found: fn(&Host, TargetRange, &[u8]) -> Error,
    reply: Reply,
) {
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
                    .push((index, not_found(&host, target, span.start()))),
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
    let (after, through) = (request.start.last_whole(), request.end.last_started());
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

    // A full page lowers `page.end`, so later ranges need to be read only that far. In key order,
    // only the first range of a large delete then reads any of it.
    on_disk.sort_by_key(|range| range.span.start());
    let deadline = clock::now() + DISK_READ_TIME;
    for range in on_disk {
        let page = match clock::now() < deadline {
            true => range.read_history(request, &response.page.end).await,
            false => Err(Error::Busy { retry_after_ms: 0 }),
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
        // The rows of keys that have left the range may have been deleted during the read.
        self.replica.admit_span(self.target, self.span)?;
        read
    }

    fn report_locks(&self, revision: Revision, reported: &mut Vec<LockInfo>) {
        let locks = self.replica.shared.read().locks.clone();
        let blocking = locks
            .blocking_reads(self.span)
            .filter(|(_, lock)| lock.revision < revision)
            .take(MAX_REPORTED_LOCKS - reported.len());
        reported.extend(blocking.map(|(key, lock)| *lock.holder(key)));
    }
}
