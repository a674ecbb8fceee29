//! Reads a page of changes from all ranges of a span, with one request per store.
//!
//! The reader tracks the keys that it still has to read, not ranges. A split, a merge or a new
//! leader only changes where it sends the next attempt.
//!
//! Each response is complete through some revision, and the merged page only through the lowest of
//! them. For a read after revision 10 and through 20:
//!
//! ```text
//!                changes           through
//! keys [a, m)    b@12 c@18         20
//! keys [m, z)    x@11 y@12         15        stopped by its size limit
//! merged         x@11 b@12 y@12    15
//! ```
//!
//! `c@18` is dropped and read again with the next page, because `[m, z)` may have a change at 16 or
//! 17 that must come first. The transaction at 12 wrote to both ranges and is in one page. Only
//! a revision that does not fit in a page is divided.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use holdfast_common::env::clock::Instant;
use holdfast_common::env::{clock, table_limit};
use holdfast_common::proto::feed::{
    FeedCursor, FeedPage, FeedRequest, FeedResponse, MAX_FEED_PAGE_BYTES, MAX_FEED_RANGES,
    SubscriptionId,
};
use holdfast_common::proto::sequencer::DISCARD_GAP;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::security::budget::Budget;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::MAX_DEADLINE;
use holdfast_common::types::revision::Revision;

use super::WatchFilter;
use super::inbox::{Batch, PAGE_BYTES, UNRESERVED_BYTES, reserve_spare};
use crate::dispatch::retry::{AttemptFailure, restart_backoff};
use crate::dispatch::sender::{RequestError, RequestSender, transport_failure};
use crate::routing::directory::{Destination, ReplicaSelector, RouteKey, remaining_span};

/// Maximum number of concurrent requests of one read.
const MAX_IN_FLIGHT: usize = 8;

/// Timeout of a request. It doubles after each timeout of the same keys, at most three times.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum backoff per feed task and watcher, so that the retries of thousands of watches do not
/// overload the stores during an election.
const BACKOFF_PER_TASK: Duration = Duration::from_micros(25);

/// Maximum age of the last check of the compact revision when a page is returned.
const COMPACT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Reads consecutive pages for one feed or watcher.
pub(super) struct Reader {
    pub sender: Arc<RequestSender>,
    pub budget: Budget,
    /// Number of ranges that served the last read.
    pub ranges: u32,
    filter: WatchFilter,
    subscription: Option<SubscriptionId>,
    /// Number of revisions to request while there is a backlog. Without this limit, ranges with few
    /// changes would read far beyond the end of every page.
    window: Option<u64>,
    compact_checked_at: Instant,
}

/// Keys that have not been read yet.
struct Part {
    span: Span,
    /// Stores that have failed for these keys.
    tried: Vec<StoreId>,
    timeouts: u32,
}

impl Part {
    fn new(span: Span) -> Self {
        Self {
            span,
            tried: Vec::new(),
            timeouts: 0,
        }
    }
}

/// The parts of one request. Never empty.
type Group = Vec<(Part, Destination)>;

impl Reader {
    /// Creates a reader. The caller has just checked its start against the compact revision.
    pub(super) fn new(
        sender: Arc<RequestSender>,
        filter: WatchFilter,
        budget: Budget,
        subscription: Option<SubscriptionId>,
    ) -> Self {
        Self {
            sender,
            budget,
            ranges: 0,
            filter,
            subscription,
            window: None,
            compact_checked_at: clock::now(),
        }
    }

    /// Returns the changes from `start` on. The page ends after `start`, and at `end` or earlier.
    /// Retries for as long as the changes are retained.
    ///
    /// # Errors
    /// The changes are compacted, a store rejects the request as invalid, or the sequencer is
    /// unavailable for a minute.
    pub(super) async fn read(
        &mut self,
        start: &FeedCursor,
        end: &FeedCursor,
    ) -> Result<Batch, RequestError> {
        let (after, through) = (start.last_whole(), end.last_started());

        // Pages are large only for a backlog. Without spare memory the read still proceeds, with a
        // small page. Inside a revision, the watchers may hold that memory until they get the rest.
        let memory = self
            .window
            .and_then(|_| reserve_spare(&self.budget, MAX_FEED_PAGE_BYTES))
            .or_else(|| reserve_spare(&self.budget, PAGE_BYTES));
        let max_bytes = match &memory {
            Some(memory) => memory.amount(),
            None if start.last_started() > after => PAGE_BYTES,
            None => UNRESERVED_BYTES,
        };
        // The simulation divides some revisions. Tiny pages for all of them would make it slow.
        let max_bytes = match after.0 % 8 {
            0 => table_limit(max_bytes, 1),
            _ => max_bytes,
        };
        let mut page = FeedPage::empty(self.page_limit(start).min(end.clone()));

        // The page is complete only when every key has been read. Returning it earlier would move
        // the watchers past the changes of the missing ranges.
        let span = start.narrow(&self.filter.span, &page.end);
        let (mut parts, mut failures) = (Vec::from_iter(span.map(Part::new)), 0);
        self.ranges = 0;
        while !parts.is_empty() {
            if failures > 1 {
                let tasks = task_count(&self.sender);
                let backoff = restart_backoff(failures - 1).max(BACKOFF_PER_TASK * tasks);
                clock::sleep(clock::jittered(backoff)).await;
            }

            let served = self.ranges;
            parts = self.attempt(parts, start, &mut page, max_bytes).await?;

            // Only the sequencer knows if an unsafe recovery or a restore has discarded changes. A
            // watcher that is catching up checks every page. A feed checks periodically, after a
            // failed attempt (as during a recovery), and after a large revision gap (as after a
            // restore).
            if (parts.is_empty() && (failures > 0 || self.subscription.is_none()))
                || through.0.saturating_sub(after.0) >= DISCARD_GAP
                || self.compact_checked_at.elapsed() >= COMPACT_CHECK_INTERVAL
            {
                self.check_retained(after).await?;
            }

            // Progress resets the backoff. The first retry is immediate, because the rejection has
            // usually corrected the route.
            failures = if self.ranges > served {
                1
            } else {
                failures + 1
            };
        }

        let revisions = page.end.last_started().0 - after.0;
        self.window = (page.end < *end).then_some(revisions.saturating_mul(2));
        drop(memory);
        Ok(Batch::new(start.clone(), page, &self.budget))
    }

    /// Returns the cursor up to which to request the page that begins at `start`.
    fn page_limit(&self, start: &FeedCursor) -> FeedCursor {
        // A span delete continues in key order, so finish the current range first. All other ranges
        // would read pages that are dropped. A stale route only changes where the page ends.
        let (routing, key) = (self.sender.routing(), RouteKey::At(&start.key));
        if !start.key.is_empty()
            && let Ok(to) = routing.select(key, ReplicaSelector::Leader, &[])
            && *to.route.span.start() < start.key
        {
            return match to.route.span.end().clone() {
                key if key.is_empty() => start.next_position(),
                key => FeedCursor { key, ..*start },
            };
        }
        let window = self.window.unwrap_or(u64::MAX);
        FeedCursor::at(Revision(start.revision.0.saturating_add(window)), 0)
    }

    async fn check_retained(&mut self, after: Revision) -> Result<(), RequestError> {
        let now = clock::now();
        let bounds = self.sender.revision_bounds(now + MAX_DEADLINE).await?;
        if after.next() < bounds.retained {
            return Err(RequestError::compacted(bounds.compact));
        }
        self.compact_checked_at = now;
        Ok(())
    }

    /// Requests each part once, merges the changes into `page` and returns the parts that failed.
    async fn attempt(
        &mut self,
        parts: Vec<Part>,
        start: &FeedCursor,
        page: &mut FeedPage,
        max_bytes: usize,
    ) -> Result<Vec<Part>, RequestError> {
        let (sender, end) = (&*self.sender, &page.end.clone());
        let (projection, subscription) = (self.filter.projection, self.subscription);
        let (groups, mut failed) = route(sender, parts);
        let calls = stream::iter(groups).map(|group: Group| async move {
            let ranges = group
                .iter()
                .map(|(part, to)| (to.route.target(), part.span.clone()));
            let request = FeedRequest {
                ranges: ranges.collect(),
                start: start.clone(),
                end: end.clone(),
                projection,
                max_bytes: max_bytes as u32,
                subscription,
            };
            (call(sender, &group, request).await, group)
        });

        let mut responses = calls.buffer_unordered(MAX_IN_FLIGHT);
        while let Some((response, group)) = responses.next().await {
            let mut failures = vec![response.as_ref().err().copied(); group.len()];
            if let Ok(response) = response {
                page.merge(response.page, max_bytes);

                // A lock holds back the page until its transaction ends. If the coordinator has
                // failed, no other request may ever run into it.
                for lock in &response.locks {
                    sender.report_lock(lock);
                }
                for (index, error) in response.failures {
                    failures[index] = Some(sender.on_rejection(&group[index].1, &error));
                }
            }

            // Only the failed parts are requested again, so no change is merged twice.
            for ((part, destination), failure) in group.into_iter().zip(failures) {
                if let Some(failure) = failure {
                    failed.push(prepare_retry(sender, part, &destination, failure)?);
                } else {
                    sender.routing().confirm_leader(&destination);
                    self.ranges += 1;
                }
            }
        }
        Ok(failed)
    }
}

/// Returns the approximate number of feed tasks and watchers on this worker, which share `sender`.
pub(super) fn task_count(sender: &Arc<RequestSender>) -> u32 {
    Arc::strong_count(sender) as u32
}

/// Divides `parts` at range bounds and groups them by store. Also returns those without a route.
fn route(sender: &RequestSender, mut parts: Vec<Part>) -> (Vec<Group>, Vec<Part>) {
    let (mut groups, mut unrouted) = (Vec::new(), Vec::new());
    let mut by_store = BTreeMap::<StoreId, Group>::new();
    while let Some(mut part) = parts.pop() {
        let key = RouteKey::At(part.span.start());
        let selected = sender
            .routing()
            .select(key, ReplicaSelector::Leader, &part.tried);
        let routed = selected
            .ok()
            .and_then(|to| Some((part.span.intersection(&to.route.span)?, to)));
        let Some((span, destination)) = routed else {
            part.tried.clear();
            unrouted.push(part);
            continue;
        };
        parts.extend(remaining_span(&part.span, &span, false).map(Part::new));
        let group = by_store.entry(destination.store).or_default();
        if group.len() == MAX_FEED_RANGES {
            groups.push(std::mem::take(group));
        }
        group.push((Part { span, ..part }, destination));
    }
    groups.extend(by_store.into_values());
    (groups, unrouted)
}

async fn call(
    sender: &RequestSender,
    group: &Group,
    request: FeedRequest,
) -> Result<FeedResponse, AttemptFailure> {
    let (part, destination) = &group[0];
    let is_live = request.subscription.is_some() && request.max_bytes as usize <= PAGE_BYTES;
    let lane = if is_live { Lane::Fast } else { Lane::Bulk };
    let deadline = clock::now() + REQUEST_TIMEOUT * (1 << part.timeouts.min(3));
    let body = sender
        .peer(&destination.connections, lane)
        .call(method::KV_FEED, proto::encode(&request), deadline)
        .await
        .map_err(|error| transport_failure(destination, &error))?;
    let response = proto::decode(&body).ok();
    response
        .filter(|response| is_valid(&request, response))
        .ok_or(AttemptFailure::InvalidResponse)
}

fn is_valid(request: &FeedRequest, FeedResponse { page, failures, .. }: &FeedResponse) -> bool {
    page.end > request.start
        && page
            .changes
            .iter()
            .all(|item| item.change.cursor() >= request.start)
        && failures
            .iter()
            .all(|(index, _)| *index < request.ranges.len())
}

/// Records a failure of `part`, or returns the error that ends the read.
fn prepare_retry(
    sender: &RequestSender,
    mut part: Part,
    destination: &Destination,
    failure: AttemptFailure,
) -> Result<Part, RequestError> {
    use AttemptFailure as F;
    match failure {
        F::Compacted(_) | F::Unsupported | F::InvalidRequest | F::InvalidResponse => {
            return Err(failure.into());
        }
        F::Unreachable | F::SendTimeout | F::ResponseTimeout | F::ConnectionLost => {
            sender.routing().invalidate_leader(destination);
        }
        _ => {}
    }

    // A store that failed for the old range may lead the new one.
    let key = RouteKey::At(part.span.start());
    let next = sender.routing().select(key, ReplicaSelector::Leader, &[]);
    if next.is_ok_and(|next| next.route.target() != destination.route.target()) {
        part.tried.clear();
    } else if failure.should_try_another_store() {
        part.tried.push(destination.store);
    }
    part.timeouts += u32::from(failure == F::ResponseTimeout);
    sender.metrics().retries[failure.retry_reason()].increment(1);
    Ok(part)
}
