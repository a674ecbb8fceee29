//! Key counts at a revision. The stores count, so no keys cross the network.

use std::collections::VecDeque;

use bytes::Bytes;
use futures::future::join_all;
use holdfast_common::env::clock::Instant;
use holdfast_common::fair_share;
use holdfast_common::proto::kv::{CountRequest, CountResponse};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::key::Span;
use holdfast_common::types::principal::PrincipalId;
use holdfast_common::types::revision::Revision;
use parking_lot::Mutex;

use crate::cluster::dispatch::sender::{Operation, RequestError, RequestSender};
use crate::cluster::routing::directory::{RouteKey, remaining_span};
use crate::cluster::routing::range_cache::CachedRoute;
use crate::problem::ProblemCode;

/// Maximum number of ranges that one request counts concurrently.
const MAX_CONCURRENT_RANGES: usize = 16;

/// Maximum number of entries in a [`RemainingCountCache`]. Each holds two span bounds.
const MAX_REMAINING_COUNTS: usize = 256;

/// Counts the keys in the first ranges of `span`. Returns the count and the rest of the span.
///
/// # Errors
/// The revision is compacted, or a range failed before any progress was made.
pub(in crate::data) async fn count_next(
    sender: &RequestSender,
    span: &Span,
    revision: Revision,
    deadline: Instant,
) -> Result<(u64, Option<Span>), RequestError> {
    let mut parts = sender
        .routing
        .split_by_range(span, false, MAX_CONCURRENT_RANGES);
    if parts.is_empty() {
        // The sender waits for the missing route.
        parts.push(span.clone());
    }

    let counts = parts.into_iter().map(|part| async move {
        let mut op = CountOp {
            requested: part.clone(),
            remaining: part,
            revision,
            count: 0,
        };
        (op.run(sender, deadline).await, op)
    });

    // If a part has failed, the caller resumes at its first uncounted key. So discard the counts of
    // the later parts, or their keys would be counted twice.
    let mut count = 0;
    let mut rest = None;
    for (result, op) in join_all(counts).await {
        count += op.count;
        if let Err(error) = result {
            let start = op.remaining.start();
            if error.code == ProblemCode::Compacted || start == span.start() {
                return Err(error);
            }
            return Ok((count, Span::new(start.clone(), span.end().clone()).ok()));
        }
        rest = remaining_span(span, &op.remaining, false);
    }
    Ok((count, rest))
}

/// The count of one part of a span. It takes several requests if the part is large or has split.
struct CountOp {
    remaining: Span,
    /// Span requested by the last attempt.
    requested: Span,
    revision: Revision,
    count: u64,
}

impl CountOp {
    /// Counts to the end of the part. After an error, `count` covers the keys before `remaining`.
    async fn run(&mut self, sender: &RequestSender, deadline: Instant) -> Result<(), RequestError> {
        loop {
            let response = sender.send(self, deadline).await?;
            self.count += response.count;
            let rest = match response.resume_key {
                Some(start) => Span::new(start, self.remaining.end().clone()).ok(),
                None => remaining_span(&self.remaining, &self.requested, false),
            };
            match rest {
                Some(rest) => self.remaining = rest,
                None => return Ok(()),
            }
        }
    }
}

impl Operation for CountOp {
    type Response = CountResponse;
    const METHOD: u16 = method::KV_COUNT;

    fn route_key(&self) -> RouteKey<'_> {
        RouteKey::At(self.remaining.start())
    }

    fn lane(&self) -> Lane {
        Lane::Bulk
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        if let Some(in_range) = self.remaining.intersection(&route.span) {
            self.requested = in_range;
        }
        proto::encode(&CountRequest {
            target: route.target(),
            revision: self.revision,
            span: self.requested.clone(),
        })
    }

    fn is_valid_response(&self, response: &CountResponse) -> bool {
        let advances = |key: &Bytes| key > self.requested.start() && self.requested.contains(key);
        response.resume_key.as_ref().is_none_or(advances)
    }
}

/// Caches the number of keys that remain after each page of an etcd Range request, oldest entry
/// first. etcd returns the total count with every page, so without the cache the router would count
/// the rest of the span each time. A snapshot never changes, so entries stay correct.
#[derive(Debug, Default)]
pub(crate) struct RemainingCountCache(Mutex<VecDeque<RemainingCount>>);

/// The number of keys in a span at a revision.
#[derive(Debug)]
pub(crate) struct RemainingCount {
    pub owner: PrincipalId,
    pub span: Span,
    pub revision: Revision,
    pub count: u64,
}

impl RemainingCountCache {
    /// Removes the closest count that `owner` stored for this or an earlier page of the same list.
    /// Returns it with the part of its span that is outside `span`. Other routers served that part,
    /// because etcd's client sends each page to the next endpoint.
    pub(crate) fn take(
        &self,
        owner: PrincipalId,
        span: &Span,
        revision: Revision,
    ) -> Option<(u64, Option<Span>)> {
        let mut entries = self.0.lock();
        let candidates = entries.iter().enumerate().filter(|(_, entry)| {
            // The pages of a list all have the same end, or the same start if it is descending.
            let shares_bound = entry.span.end() == span.end() || entry.span.start() == span.start();
            entry.revision == revision
                && entry.owner == owner
                && shares_bound
                && entry.span.covers(span)
        });
        let (index, _) = candidates.min_by_key(|(_, entry)| entry.count)?;

        let entry = entries.remove(index)?;
        let skipped = entry.span.before(span.start()).or(entry.span.after(span));
        Some((entry.count, skipped))
    }

    /// Stores a count. If the cache is full, the principal with the most entries loses its oldest.
    pub(crate) fn insert(&self, remaining_count: RemainingCount) {
        let mut entries = self.0.lock();
        entries.push_back(remaining_count);
        if entries.len() > MAX_REMAINING_COUNTS
            && let Some(index) =
                fair_share::eviction_victim(entries.iter().map(|entry| entry.owner).zip(0..))
        {
            entries.remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_serves_later_pages_in_both_directions() {
        let span = |start: &'static str, end: &'static str| {
            Span::new(Bytes::from(start), Bytes::from(end)).unwrap()
        };
        for (page, expected) in [
            (span("c", "x"), Some((9, None))),
            (span("e", "x"), Some((9, Some(span("c", "e"))))),
            (span("c", "u"), Some((9, Some(span("u", "x"))))),
            (span("e", "u"), None),
            (span("a", "x"), None),
        ] {
            let cache = RemainingCountCache::default();
            let owner = PrincipalId::Tenant(1);
            let revision = Revision(1);
            cache.insert(RemainingCount {
                owner,
                span: span("c", "x"),
                revision,
                count: 9,
            });
            assert_eq!(cache.take(owner, &page, revision), expected);
        }
    }

    #[test]
    fn busy_tenant_evicts_only_its_own_remaining_counts() {
        let cache = RemainingCountCache::default();
        let span = Span::prefix("a");
        let (quiet, busy) = (PrincipalId::Tenant(1), PrincipalId::Tenant(2));
        for count in 0..1_000 {
            cache.insert(RemainingCount {
                owner: if count == 0 { quiet } else { busy },
                span: span.clone(),
                revision: Revision(count),
                count,
            });
        }
        assert_eq!(cache.0.lock().len(), MAX_REMAINING_COUNTS);
        assert_eq!(cache.take(busy, &span, Revision(0)), None);
        assert_eq!(cache.take(quiet, &span, Revision(0)), Some((0, None)));
        assert_eq!(cache.take(busy, &span, Revision(1)), None);
        assert_eq!(cache.take(busy, &Span::prefix("b"), Revision(999)), None);
        assert_eq!(cache.take(busy, &span, Revision(999)), Some((999, None)));
    }
}
