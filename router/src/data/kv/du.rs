//! Counts keys and bytes by [child prefix](holdfast_common::types::du), for `holdfast kv du`. A
//! *child* of a prefix is a longer prefix that ends at the next separator, such as `/`, or a key
//! without one. Every range under the prefix is measured, because any of them can hold a large
//! child.
//!
//! To bound the work, the ranges share a *budget*: the number of SST blocks that the stores may
//! read. A range that is larger than its share reads a sample and returns an estimate. A range is
//! *mixed* if it can hold keys of several children.

use bytes::Bytes;
use futures::{StreamExt, stream};
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::kv::DuRequest;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::du::{self, Breakdown, DEFAULT_SEPARATOR, Parent, Tally};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use crate::cluster::dispatch::sender::{Operation, RequestError, RequestSender};
use crate::cluster::routing::directory::RouteKey;
use crate::cluster::routing::range_cache::CachedRoute;

/// The budget of all ranges, in blocks of 16 KiB, and the least that one range gets.
const TOTAL_BLOCKS: usize = 8_192;
const MIN_BLOCKS: usize = 16;

/// Maximum number of ranges that one request measures concurrently.
const MAX_CONCURRENT_RANGES: usize = 16;

/// A request for the largest children of a prefix.
pub(crate) struct Du<'a> {
    pub sender: &'a RequestSender,
    pub(in crate::data) parent: Parent,
    pub limit: u64,
    /// The result includes the writes up to this revision, and perhaps later ones.
    pub revision: Revision,
    pub deadline: Instant,
}

impl Du<'_> {
    /// Returns the children, largest first. Fails if any range that it needs does.
    pub(crate) async fn run(&self) -> Result<Breakdown, RequestError> {
        let routing = &self.sender.routing;
        let mut ranges = Vec::new();
        let mut rest = Some(Span::prefix(self.parent.prefix.clone()));
        while let Some(span) = rest {
            // List all ranges first, because each one's share depends on their number. A timeout is
            // ignored here: the request that follows fails with it.
            let routed = routing.wait_for_route(RouteKey::At(span.start()));
            let _ = clock::timeout_at(self.deadline, routed).await;
            let range = routing.split_by_range(&span, false, 1).pop();
            let range = range.unwrap_or_else(|| span.clone());
            rest = span.after(&range);
            ranges.push(range);
        }

        // Divide the budget among the mixed ranges. Small ones do not use up their share. If
        // dividing it among only those that sent an estimate at least doubles the share, measure
        // again for a more accurate result.
        let blocks = share(ranges.iter().filter(|range| self.is_mixed(range)).count());
        let (breakdown, estimated) = self.measure_all(&ranges, blocks).await?;
        if estimated > 0 && share(estimated) >= 2 * blocks {
            return Ok(self.measure_all(&ranges, share(estimated)).await?.0);
        }
        Ok(breakdown)
    }

    /// Returns true if `range` can have several children, so that its total size and key count are
    /// not enough.
    fn is_mixed(&self, range: &Span) -> bool {
        self.parent.enclosing_child(range).is_none()
    }

    /// Gives each mixed range `blocks`. Also returns the number of them that sent an estimate.
    async fn measure_all(
        &self,
        ranges: &[Span],
        blocks: usize,
    ) -> Result<(Breakdown, usize), RequestError> {
        let mut results = stream::iter(0..ranges.len())
            .map(|at| {
                if self.is_mixed(&ranges[at]) {
                    self.measure(ranges[at].clone(), blocks)
                } else {
                    self.measure(ranges[at].clone(), share(ranges.len()))
                }
            })
            .buffered(MAX_CONCURRENT_RANGES)
            .enumerate();
        let mut tally = Tally::new(self.parent.clone(), self.limit);
        let mut estimated = 0;
        while let Some((at, measured)) = results.next().await {
            let measured = measured?;
            estimated += usize::from(measured.total().estimated && self.is_mixed(&ranges[at]));
            tally.merge(measured);
        }
        Ok((tally.largest(), estimated))
    }

    /// Measures one range. That takes several requests if it has split.
    async fn measure(&self, span: Span, blocks: usize) -> Result<Breakdown, RequestError> {
        let mut tally = Tally::new(self.parent.clone(), self.limit);
        let mut rest = Some(span);
        while let Some(remaining) = rest {
            let mut op = DuOp {
                du: self,
                requested: remaining.clone(),
                remaining,
                blocks: blocks as u32,
            };
            tally.merge(self.sender.send(&mut op, self.deadline).await?);
            rest = op.remaining.after(&op.requested);
        }
        Ok(tally.finish())
    }
}

/// Returns the budget of each of `ranges` ranges.
fn share(ranges: usize) -> usize {
    (TOTAL_BLOCKS / ranges.max(1)).clamp(MIN_BLOCKS, du::MAX_BLOCKS)
}

/// A request to the range in which a span starts.
struct DuOp<'a> {
    du: &'a Du<'a>,
    remaining: Span,
    /// Span requested by the last attempt.
    requested: Span,
    blocks: u32,
}

impl Operation for DuOp<'_> {
    type Response = Breakdown;
    const METHOD: u16 = method::KV_DU;

    fn route_key(&self) -> RouteKey<'_> {
        RouteKey::At(self.remaining.start())
    }

    fn method(&self) -> u16 {
        match self.du.parent.separator {
            DEFAULT_SEPARATOR => method::KV_DU,
            _ => method::KV_DU_WITH_SEPARATOR,
        }
    }

    fn lane(&self) -> Lane {
        Lane::Bulk
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        if let Some(in_range) = self.remaining.intersection(&route.span) {
            self.requested = in_range;
        }
        let request = DuRequest {
            target: route.target(),
            revision: self.du.revision,
            span: self.requested.clone(),
            prefix: self.du.parent.prefix.clone(),
            limit: self.du.limit,
            blocks: self.blocks,
        };
        match self.du.parent.separator {
            DEFAULT_SEPARATOR => proto::encode(&request),
            separator => proto::encode(&(request, separator)),
        }
    }

    fn is_valid_response(&self, response: &Breakdown) -> bool {
        let mut names = response.children.iter().map(|child| &child.0);
        names.all(|name| name.starts_with(&self.du.parent.prefix))
    }
}
