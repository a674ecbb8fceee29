//! Reads a page of changes from all ranges of a span, with one request per store.
//!
//! A *watcher* serves one client's watch. A *feed* reads new changes once for all watchers of a
//! span, and a watcher that is behind its feed reads for itself. Both use a [`Reader`]. A *cursor*
//! is a point in the order of all changes, and may lie inside a revision. See
//! `docs/internals/watches.md`.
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
use holdfast_common::budget::Budget;
use holdfast_common::env::clock::Instant;
use holdfast_common::env::{clock, table_limit};
use holdfast_common::proto::feed::{
    FeedCursor, FeedPage, FeedRequest, FeedResponse, MAX_FEED_PAGE_BYTES, MAX_FEED_RANGES,
    SubscriberId, SubscriptionId,
};
use holdfast_common::proto::sequencer::DISCARD_GAP;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::MAX_DEADLINE;
use holdfast_common::types::revision::Revision;
use parking_lot::Mutex;

use super::WatchFilter;
use super::inbox::{Batch, PAGE_BYTES, UNRESERVED_BYTES, reserve_spare};
use super::rollback::RollbackDetector;
use super::values::Values;
use crate::cluster::dispatch::retry::{AttemptFailure, restart_backoff};
use crate::cluster::dispatch::sender::{RequestError, RequestSender, transport_failure};
use crate::cluster::routing::directory::{Destination, ReplicaSelector, RouteKey, remaining_span};

/// Maximum number of concurrent requests of one read.
const MAX_IN_FLIGHT: usize = 8;

/// Timeout of a request. It doubles after each timeout of the same keys, at most three times.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum backoff per reader on this worker, so that the retries of thousands of watches do not
/// overload the stores during an election.
const BACKOFF_PER_READER: Duration = Duration::from_micros(25);

/// Maximum age of the last check of the compact revision when a page is returned.
const COMPACT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The state that the readers on one of the router's worker threads share.
pub(super) struct Source {
    pub sender: Arc<RequestSender>,
    /// The latest *subscriber* on each store, by address: the stream on which that store notifies
    /// the feeds of new changes.
    pub subscribers: Mutex<BTreeMap<String, SubscriberId>>,
    pub values: Arc<Values>,
    pub rollbacks: Arc<RollbackDetector>,
}

impl Source {
    /// Creates the state of a router's first worker, with a cache of `value_bytes`.
    pub(super) fn new(sender: &RequestSender, value_bytes: usize) -> Self {
        Self {
            sender: Arc::new(sender.clone()),
            subscribers: Mutex::default(),
            values: Arc::new(Values::new(value_bytes)),
            rollbacks: Arc::default(),
        }
    }

    /// Returns the state of the worker that uses `sender`.
    pub(super) fn for_worker(&self, sender: &RequestSender) -> Self {
        Self {
            sender: Arc::new(sender.clone()),
            subscribers: Mutex::default(),
            values: self.values.clone(),
            rollbacks: self.rollbacks.clone(),
        }
    }
}

/// Reads consecutive pages for one feed or watcher.
pub(super) struct Reader {
    source: Arc<Source>,
    budget: Budget,
    /// Number of ranges that served the last read.
    pub ranges: u32,
    filter: Arc<WatchFilter>,
    /// The feed that this reader serves, if any.
    pub subscription: Option<SubscriptionId>,
    /// Number of revisions to request while there is a backlog. Without this limit, ranges with few
    /// changes would read far beyond the end of every page.
    window: Option<u64>,
}

/// Keys that have not been read yet.
#[derive(Clone)]
pub(super) struct Part {
    pub span: Span,
    /// Stores that have failed for these keys.
    tried: Vec<StoreId>,
    pub failures: u32,
    timeouts: u32,
}

impl Part {
    pub(super) fn new(span: Span) -> Self {
        Self {
            span,
            tried: Vec::new(),
            failures: 0,
            timeouts: 0,
        }
    }

    /// Returns the deadline of a request that starts now.
    pub(super) fn deadline(&self) -> Instant {
        clock::now() + REQUEST_TIMEOUT * (1 << self.timeouts.min(3))
    }
}

/// The parts of one request. Never empty.
pub(super) type Group = Vec<(Part, Destination)>;

impl Reader {
    /// Creates a reader without a subscription.
    pub(super) fn new(source: &Arc<Source>, filter: &Arc<WatchFilter>, budget: &Budget) -> Self {
        Self {
            source: source.clone(),
            budget: budget.clone(),
            ranges: 0,
            filter: filter.clone(),
            subscription: None,
            window: None,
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
        let after = start.last_whole();
        let through = end.last_started();
        self.source.sender.check_retained(after)?;

        // Pages are large only for a backlog. Without spare memory the read still proceeds, with a
        // small page. A page that continues a revision has the usual size even then, because the
        // watchers may hold the budget's memory until they get the rest of that revision.
        let memory = self
            .window
            .and_then(|_| reserve_spare(&self.budget, MAX_FEED_PAGE_BYTES))
            .or_else(|| reserve_spare(&self.budget, PAGE_BYTES));
        let max_bytes = match &memory {
            Some(memory) => memory.amount(),
            None if start.last_started() > after => PAGE_BYTES,
            None => UNRESERVED_BYTES,
        };
        // Some simulation runs use tiny pages, to test pages that end inside a revision. They do so
        // only for about one read in eight, because they would otherwise be slow.
        let max_bytes = match after.0 % 8 {
            0 => table_limit(max_bytes, 1),
            _ => max_bytes,
        };
        let mut page = FeedPage::empty(self.page_limit(start).min(end.clone()));

        // The page is complete only when every key has been read. Returning it earlier would move
        // the watchers past the changes of the missing ranges.
        let span = start.narrow(&self.filter.span, &page.end);
        let mut parts = Vec::from_iter(span.map(Part::new));
        let mut failures = 0;
        self.ranges = 0;
        while !parts.is_empty() {
            if failures > 1 {
                let readers = Arc::strong_count(&self.source) as u32;
                let backoff = restart_backoff(failures - 1).max(BACKOFF_PER_READER * readers);
                clock::sleep(clock::jittered(backoff)).await;
            }

            let served = self.ranges;
            parts = self.attempt(parts, start, &mut page, max_bytes).await?;

            // Only the sequencer knows if an unsafe recovery or a restore has discarded changes. A
            // watcher that is catching up checks every page. A feed checks after a failed attempt
            // (as during a recovery), and after a large revision gap (as after a restore).
            // Otherwise it relies on the router's periodic check, which costs it no round trip.
            if (parts.is_empty() && (failures > 0 || self.subscription.is_none()))
                || through.0.saturating_sub(after.0) >= DISCARD_GAP
                || !self
                    .source
                    .sender
                    .has_verified_within(COMPACT_CHECK_INTERVAL)
            {
                let deadline = clock::now() + MAX_DEADLINE;
                self.source.sender.verified_bounds(deadline).await?;
            }
            self.source.sender.check_retained(after)?;

            // Progress resets the backoff. The first retry is immediate, because the rejection has
            // usually corrected the route.
            failures = if self.ranges > served {
                1
            } else {
                failures + 1
            };
        }

        // If the page ended early, there is a backlog. Then ask for twice as many revisions as this
        // page has covered.
        let revisions = page.end.last_started().0 - after.0;
        self.window = (page.end < *end).then_some(revisions.saturating_mul(2));
        let changes = page.changes.into_iter();
        page.changes = changes.map(|item| self.source.values.share(item)).collect();
        drop(memory);
        Ok(Batch::new(start.clone(), page, &self.budget))
    }

    /// Returns the cursor up to which to request the page that begins at `start`.
    fn page_limit(&self, start: &FeedCursor) -> FeedCursor {
        // If `start` has a key, the last page ended inside a revision, such as a large span delete.
        // Its changes continue in key order, so read only to the end of that key's range. The pages
        // of all other ranges would be dropped. A stale route only changes where the page ends.
        let routing = &self.source.sender.routing;
        let key = RouteKey::At(&start.key);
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

    /// Requests each part once, merges the changes into `page` and returns the parts that failed.
    async fn attempt(
        &mut self,
        parts: Vec<Part>,
        start: &FeedCursor,
        page: &mut FeedPage,
        max_bytes: usize,
    ) -> Result<Vec<Part>, RequestError> {
        let source = &*self.source;
        let sender = &*self.source.sender;
        let end = &page.end.clone();
        let projection = self.filter.projection;
        let subscription = self.subscription;
        let (groups, mut failed) = route(sender, parts);
        let calls = stream::iter(groups).map(|group: Group| async move {
            let ranges = group
                .iter()
                .map(|(part, to)| (to.route.target(), part.span.clone()));
            let address = group[0].1.connections.address();
            let subscriber = source.subscribers.lock().get(address).copied();
            let request = FeedRequest {
                ranges: ranges.collect(),
                start: start.clone(),
                end: end.clone(),
                projection,
                max_bytes: max_bytes as u32,
                subscription: subscriber.zip(subscription),
            };
            (checked_call(source, &group, request).await, group)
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
            for ((mut part, destination), failure) in group.into_iter().zip(failures) {
                if let Some(failure) = failure {
                    prepare_retry(sender, &mut part, &destination, failure)?;
                    failed.push(part);
                } else {
                    sender.routing.confirm_leader(&destination);
                    self.ranges += 1;
                }
            }
        }
        Ok(failed)
    }
}

/// Divides `parts` at range bounds and groups them by store. Also returns those without a route.
pub(super) fn route(sender: &RequestSender, mut parts: Vec<Part>) -> (Vec<Group>, Vec<Part>) {
    let mut groups = Vec::new();
    let mut unrouted = Vec::new();
    let mut by_store = BTreeMap::<StoreId, Group>::new();
    while let Some(mut part) = parts.pop() {
        let key = RouteKey::At(part.span.start());
        let selected = sender
            .routing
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

/// Sends a request, and checks that the response does not come from disks that were restored to an
/// older state. The watch would otherwise mix two histories.
async fn checked_call(
    source: &Source,
    group: &Group,
    request: FeedRequest,
) -> Result<FeedResponse, AttemptFailure> {
    let sender = &source.sender;
    let (part, destination) = &group[0];
    let response = call(sender, destination, request, part.deadline()).await?;
    let mut served = Vec::from_iter(group.iter().map(|(_, to)| Some(to)));
    for (index, _) in &response.failures {
        served[*index] = None;
    }
    let served = served.into_iter().flatten().collect();
    let changes = &response.page.changes;
    source
        .rollbacks
        .check(sender, response.process, served, changes)
        .await?;
    Ok(response)
}

/// Sends one request and validates the response.
pub(super) async fn call(
    sender: &RequestSender,
    destination: &Destination,
    request: FeedRequest,
    deadline: Instant,
) -> Result<FeedResponse, AttemptFailure> {
    // A feed without a backlog reads small pages, which must not wait behind large transfers.
    let is_live = request.subscription.is_some() && request.max_bytes as usize <= PAGE_BYTES;
    let lane = if is_live { Lane::Fast } else { Lane::Bulk };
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
pub(super) fn prepare_retry(
    sender: &RequestSender,
    part: &mut Part,
    destination: &Destination,
    failure: AttemptFailure,
) -> Result<(), RequestError> {
    use AttemptFailure as F;
    part.failures = part.failures.saturating_add(1);
    match failure {
        F::Compacted(_) | F::Unsupported | F::InvalidRequest | F::InvalidResponse => {
            return Err(failure.into());
        }
        F::Unreachable | F::SendTimeout | F::ResponseTimeout | F::ConnectionLost => {
            sender.routing.invalidate_leader(destination);
        }
        _ => {}
    }

    // A store that failed for the old range may lead the new one.
    let key = RouteKey::At(part.span.start());
    let next = sender.routing.select(key, ReplicaSelector::Leader, &[]);
    if next.is_ok_and(|next| next.route.target() != destination.route.target()) {
        part.tried.clear();
    } else if failure.should_try_another_store() {
        part.tried.push(destination.store);
    }
    part.timeouts += u32::from(failure == F::ResponseTimeout);
    sender.metrics.retries[failure.retry_reason()].increment(1);
    Ok(())
}
