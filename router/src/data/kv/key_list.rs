//! Lists the current keys of some spans or of a lease, one page at a time. Unlike a scan, a listing
//! is no snapshot, so it needs no history and can read locked keys.

use bytes::Bytes;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{KeysRequest, KeysResponse};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use crate::cluster::dispatch::sender::{Operation, RequestError, RequestSender};
use crate::cluster::routing::directory::RouteKey;
use crate::cluster::routing::range_cache::CachedRoute;

/// A running listing.
pub(crate) struct KeyLister {
    /// The spans that are not listed yet, last first.
    remaining: Vec<Span>,
    lease: LeaseId,
    wait_for: Option<Revision>,
}

impl KeyLister {
    /// Starts at the first of `spans`, which must be sorted.
    ///
    /// Unless `lease` is `LeaseId::NONE`, only the keys of that lease are listed. If `wait_for` is
    /// set, each range first waits for the writes up to that revision that may attach a key to the
    /// lease or change a listed key. Otherwise it ignores all locks.
    pub(crate) fn new(spans: &[Span], lease: LeaseId, wait_for: Option<Revision>) -> Self {
        let remaining = spans.iter().rev().cloned().collect();
        Self {
            remaining,
            lease,
            wait_for,
        }
    }

    /// Returns the next page and the span that it covers, or `None` at the end. A page can be
    /// empty.
    pub(crate) async fn next_page(
        &mut self,
        sender: &RequestSender,
        deadline: Instant,
    ) -> Result<Option<(KeysResponse, Span)>, RequestError> {
        let Some(span) = self.remaining.last().cloned() else {
            return Ok(None);
        };
        let mut op = KeysOp {
            lister: self,
            requested: span.clone(),
        };
        let page = sender.send(&mut op, deadline).await?;

        // The page ends at its resume key if a limit truncated it, and otherwise where the span or
        // its first range ends. The rest of the span remains to be listed.
        let truncated = page.resume_key.as_ref().and_then(|key| span.before(key));
        let covered = truncated.unwrap_or(op.requested);
        self.remaining.pop();
        self.remaining.extend(span.after(&covered));
        Ok(Some((page, covered)))
    }
}

/// The request for one page. Each attempt narrows the span to its first range.
struct KeysOp<'a> {
    lister: &'a KeyLister,
    requested: Span,
}

impl Operation for KeysOp<'_> {
    type Response = KeysResponse;
    const METHOD: u16 = method::KV_KEYS;

    fn route_key(&self) -> RouteKey<'_> {
        RouteKey::At(self.requested.start())
    }

    fn lane(&self) -> Lane {
        Lane::Bulk
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        if let Some(in_range) = self.requested.intersection(&route.span) {
            self.requested = in_range;
        }
        proto::encode(&KeysRequest {
            target: route.target(),
            span: self.requested.clone(),
            lease: self.lister.lease,
            wait_for: self.lister.wait_for,
        })
    }

    /// Checks that the keys and the resume key ascend within the span, and that the page makes
    /// progress.
    fn is_valid_response(&self, page: &KeysResponse) -> bool {
        let keys = || {
            page.keys
                .iter()
                .map(|(key, _)| key.as_bytes())
                .chain(&page.resume_key)
        };
        keys().is_sorted_by(|a, b| a < b)
            && keys().all(|key| self.requested.contains(key))
            && page.resume_key.as_ref() != Some(self.requested.start())
    }
}
