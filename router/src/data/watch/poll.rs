//! Polls: one request per store shows which feeds may have changes, and advances all others.
//!
//! A *feed* reads the changes to one watched span. It *subscribes* on the stores of that span,
//! which send it a *notice* when there are new changes. An idle feed gets no notices, and a notice
//! can be lost. So the router periodically polls the watched ranges through the current revision,
//! the *poll target*. It wakes the feeds that a store reports, and then raises the range's
//! *frontier*, the revision through which it has been polled. An idle feed's position is the lowest
//! frontier of its keys (`docs/internals/watches.md`).
//!
//! Each range advances by itself. A range that has failed is polled in a separate request, so that
//! it does not delay the other ranges of its store.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::proto::feed::{PollRequest, PollResponse};
use holdfast_common::proto::sequencer::MIN_RETENTION_SECONDS;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::revision::Revision;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::feed::Feeds;
use super::reader::{Group, Part, REQUEST_TIMEOUT, prepare_retry, route};
use super::subscriber::subscribed;
use crate::cluster::dispatch::retry::{AttemptFailure, restart_backoff};
use crate::cluster::dispatch::sender::transport_failure;

/// Maximum interval between polls while the revision advances.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

// Otherwise a few failed polls would let the position of an idle watch be compacted.
const _: () = assert!(5 * POLL_INTERVAL.as_millis() <= MIN_RETENTION_SECONDS as u128 * 1_000);

/// Minimum interval between two requests for the current revision. Each new feed asks for one.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(10);

/// Minimum interval between two rounds, per cached range. It bounds their CPU time.
const ROUND_INTERVAL_PER_RANGE: Duration = Duration::from_micros(50);

/// Time in milliseconds that a range may wait for its pending writes up to the poll target: at
/// first, and after a failure.
const FIRST_WAIT_MS: u16 = 100;
const RETRY_WAIT_MS: u16 = 1_000;

/// A store, and whether the request is for ranges that have failed. A round skips a channel
/// that has a request in flight.
type Channel = (StoreId, bool);

/// Polls the watched ranges until no feed is left.
pub(super) async fn run(feeds: Arc<Feeds>) {
    let due = Notify::new();
    // Only the poller returns. `serve_queue` starts the reads of the feeds that have been woken.
    tokio::select! {
        biased;
        () = feeds.serve_queue() => {}
        () = follow_sequencer(&feeds, &due) => {}
        () = Poller::default().run(&feeds, &due) => {}
    }
}

/// Keeps the poll target near the current revision. Never returns.
async fn follow_sequencer(feeds: &Feeds, due: &Notify) {
    let interval = POLL_INTERVAL.min(feeds.progress_interval);
    loop {
        // The timeout is the normal case.
        let _ = clock::timeout(interval, feeds.refresh.notified()).await;
        let deadline = clock::now() + REQUEST_TIMEOUT;
        if let Ok(bounds) = feeds.source.sender.revision_bounds(deadline).await {
            let mut table = feeds.table.lock();
            table.poll_target = table.poll_target.max(bounds.current);
        }
        due.notify_one();
        clock::sleep(MIN_REFRESH_INTERVAL).await;
    }
}

#[derive(Default)]
struct Poller {
    /// The requests in flight. Each returns its ranges, and whether they failed.
    requests: JoinSet<(Channel, Vec<(Part, bool)>)>,
    /// The channel of each of those requests.
    busy: Vec<Channel>,
    /// The ranges whose last poll failed, by start key.
    failed: BTreeMap<Bytes, Part>,
}

impl Poller {
    async fn run(mut self, feeds: &Arc<Feeds>, due: &Notify) {
        loop {
            // Wait for a new target or a response, and record the results of all ended requests.
            let mut ended = tokio::select! {
                biased;
                () = due.notified() => None,
                Some(ended) = self.requests.join_next() => Some(ended),
            };
            while let Some(Ok((channel, parts))) =
                ended.take().or_else(|| self.requests.try_join_next())
            {
                if let Some(index) = self.busy.iter().position(|it| *it == channel) {
                    self.busy.swap_remove(index);
                }
                for (part, has_failed) in parts {
                    if has_failed {
                        self.failed.insert(part.span.start().clone(), part)
                    } else {
                        self.failed.remove(part.span.start())
                    };
                }
            }

            let Some(ranges) = self.start_round(feeds) else {
                return;
            };
            clock::sleep(ROUND_INTERVAL_PER_RANGE * ranges).await;
        }
    }

    /// Polls the watched ranges that are behind the target, unless their channel is busy. Returns
    /// the number of ranges, or `None` if no feed is left.
    fn start_round(&mut self, feeds: &Arc<Feeds>) -> Option<u32> {
        let sender = &feeds.source.sender;
        let table = &mut *feeds.table.lock();
        let spans = sender.routing.range_spans();
        // Only the ranges that are retried below stay in `self.failed`. That forgets those that
        // have since changed their bounds, caught up or lost their feeds.
        let mut failed = mem::take(&mut self.failed);
        let mut stores = BTreeSet::new();
        let mut first = Vec::new();
        let mut retries = Vec::new();

        // Sort the ranges that are behind into first attempts and retries. A range without feeds
        // needs no poll.
        for span in &spans {
            if table.index.overlapping(span).next().is_none() {
                table.frontier.raise(span, table.poll_target);
                continue;
            }

            // Subscribe on each store that has a replica of the range, because any may become its
            // leader. The subscriptions on all other stores are dropped below.
            for store in sender.routing.stores_in(span).values() {
                table.subscribers.on(feeds, store).cover(span, &table.index);
                stores.insert(store.address().to_owned());
            }

            if table.frontier.min(span) < table.poll_target {
                match failed.remove(span.start()).filter(|it| it.span == *span) {
                    Some(part) => {
                        self.failed.insert(span.start().clone(), part.clone());
                        retries.push(part);
                    }
                    None => first.push(Part::new(span.clone())),
                }
            }
        }
        table.subscribers.retain(&stores);

        // Group the ranges by store, and send each group as one request.
        let busy = self.busy.clone();
        for (parts, is_retry) in [(first, false), (retries, true)] {
            // `route` returns a range that has failed on all its stores, and clears its list of
            // tried stores. The second call therefore starts again with the first store. A range
            // that still has no route stays behind the target, so the next round tries it again.
            let (mut groups, exhausted) = route(sender, parts);
            groups.extend(route(sender, exhausted).0);
            for group in groups {
                let feeds = feeds.clone();
                let channel = (group[0].1.store, is_retry);
                if !busy.contains(&channel) {
                    self.busy.push(channel);
                    self.requests
                        .spawn(async move { (channel, poll(&feeds, group).await) });
                }
            }
        }

        table.is_polling = !table.by_id.is_empty();
        table.is_polling.then_some(spans.len() as u32)
    }
}

/// Polls ranges on one store. Returns each range, and whether it failed.
async fn poll(feeds: &Arc<Feeds>, group: Group) -> Vec<(Part, bool)> {
    let sender = &feeds.source.sender;

    // The first retry is immediate, because it usually goes to a new leader. A group backs off only
    // as long as its range with the fewest failures must.
    let failures = group.iter().map(|(part, _)| part.failures).min();
    if let Some(failures @ 2..) = failures {
        clock::sleep(clock::jittered(restart_backoff(failures))).await;
    }

    let response = call(feeds, &group).await;
    let outcomes = group
        .into_iter()
        .enumerate()
        .map(|(index, (mut part, destination))| {
            let failure = match response.as_ref().map(|it| &it.ranges[index]) {
                Ok(Ok(_)) => {
                    sender.routing.confirm_leader(&destination);
                    return (part, false);
                }
                Ok(Err(error)) => sender.on_rejection(&destination, error),
                Err(failure) => *failure,
            };
            // Keep polling whatever the error is. If it is permanent, the watchers get it from
            // their own reads.
            let _ = prepare_retry(sender, &mut part, &destination, failure);
            (part, true)
        });
    outcomes.collect()
}

/// Sends one poll and applies the response.
async fn call(feeds: &Arc<Feeds>, group: &Group) -> Result<PollResponse, AttemptFailure> {
    let sender = &feeds.source.sender;
    let (part, destination) = &group[0];

    // The store reports only the feeds that it knows. So read the target first, and then wait until
    // the store has the subscriptions. A feed that is added later starts at or after `through`, and
    // needs nothing from this poll.
    let through = feeds.poll_target();
    let spans = Vec::from_iter(group.iter().map(|(part, _)| &part.span));
    let subscribing = subscribed(feeds, &destination.connections, &spans);
    let subscriber = clock::timeout(REQUEST_TIMEOUT, subscribing).await;
    let ranges = group.iter().map(|(part, to)| {
        let after = feeds.table.lock().frontier.min(&part.span);
        (to.route.target(), part.span.clone(), after)
    });
    let request = PollRequest {
        subscriber: subscriber
            .ok()
            .flatten()
            .ok_or(AttemptFailure::Unreachable)?,
        ranges: ranges.collect(),
        through,
        // A group has only first attempts or only retries, so its first range decides.
        wait_ms: if part.failures == 0 {
            FIRST_WAIT_MS
        } else {
            RETRY_WAIT_MS
        },
    };

    let body = sender
        .peer(&destination.connections, Lane::Fast)
        .call(
            method::KV_FEED_POLL,
            proto::encode(&request),
            part.deadline(),
        )
        .await
        .map_err(|error| transport_failure(destination, &error))?;
    let response: Option<PollResponse> = proto::decode(&body).ok().flatten();
    let response = response
        .filter(|it| it.ranges.len() == group.len())
        .ok_or(AttemptFailure::ConnectionLost)?;

    // A store that has lost changes in a rollback or an unsafe recovery would report none. So check
    // for both before the response advances any feed.
    let served = group
        .iter()
        .zip(&response.ranges)
        .filter(|(_, result)| result.is_ok());
    let served = Vec::from_iter(served.map(|((_, to), _)| to));
    if !served.is_empty() {
        let detector = &feeds.source.rollbacks;
        detector
            .check(sender, response.process, served, &[])
            .await?;
        let bounds = sender.verified_bounds(part.deadline()).await;
        apply(
            feeds,
            &request,
            &response,
            bounds.map_err(|it| it.failure)?.retained,
        );
    }
    Ok(response)
}

/// Wakes the feeds that may have changes, and only then advances the frontier.
fn apply(feeds: &Arc<Feeds>, request: &PollRequest, response: &PollResponse, retained: Revision) {
    let table = &mut *feeds.table.lock();
    let mut changed = response.changed.clone().unwrap_or_default();
    let mut polled = Vec::new();
    for ((_, span, after), result) in request.ranges.iter().zip(&response.ranges) {
        let Ok(through) = result else { continue };
        // The store may be unable to say which feeds have changes, or the history after the
        // frontier may be compacted. Then wake all feeds of the span, and let their reads decide.
        if response.changed.is_none() || after.next() < retained {
            changed.extend(
                table
                    .index
                    .overlapping(span)
                    .map(|id| (id, request.through)),
            );
        }
        polled.push((span, request.through.min(*through)));
    }

    feeds.advance(table, changed);
    for (span, through) in polled {
        table.frontier.raise(span, through);
    }
    feeds.polled.send_replace(());
}
