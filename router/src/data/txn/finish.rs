//! Finishes a transaction that has committed or never will: writes and releases its locked keys.
//! Any number of routers may do so at once.
//!
//! A transaction commits in the range of its *anchor*, which is its smallest key. The commit leaves
//! the locked keys unwritten, except some in that range. The range stores the remaining writes as a
//! *decision*, so that any router can apply them (`docs/internals/transactions.md`).
//!
//! The router sends one request per range and *chunk*, which is as many writes as fit in a log
//! entry. Each request names a span and carries all writes in it. The router tracks keys, not
//! ranges, so a split or a merge only changes where the next span ends.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use holdfast_common::env::clock;
use holdfast_common::proto::kv::{Action, ActionKind, WriteOutcome};
use holdfast_common::proto::txn::{SecondaryActions, TxnId, TxnStep};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::{MAX_ENTRY_BYTES, MAX_ENTRY_WRITES};
use holdfast_common::types::revision::Revision;
use holdfast_common::types::span_set::SpanSet;

use super::requests::{AnchorOp, send_despite_overload, sessionless_request};
use crate::cluster::dispatch::sender::{Operation, RequestError, RequestSender};
use crate::cluster::routing::directory::RouteKey;
use crate::cluster::routing::range_cache::CachedRoute;
use crate::data::kv::key_list::KeyLister;
use crate::data::kv::point::lane_for_size;

/// Timeout of one request that finishes a transaction.
pub(super) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout of one step of a span delete. A store with a full disk delays a step until it has
/// reclaimed the space of the previous ones.
const SPAN_DELETE_TIMEOUT: Duration = Duration::from_secs(300);

/// Maximum number of ranges that are finished concurrently. It is high, so that unavailable ranges
/// do not keep the others locked.
const MAX_CONCURRENT_RANGES: usize = 1_024;

/// The same limit for a transaction with span deletes, which buffers a page of keys per range.
const MAX_CONCURRENT_LISTINGS: usize = 16;

/// The remaining work of a transaction.
pub(super) struct Unfinished {
    id: TxnId,
    revision: Revision,
    /// The puts and deletes of single keys, in key order, each with its position in the
    /// transaction.
    writes: Vec<(u32, Action)>,
    /// The span deletes, in key order.
    span_deletes: Vec<(u32, Action)>,
    /// Keys that may be locked. The transaction's other locks in their ranges are released too.
    locked: SpanSet,
}

impl Unfinished {
    /// Collects the keys that are still to be written or released.
    ///
    /// `pending` has the actions of a committed transaction on its locked keys, and is empty for an
    /// aborted one. `locked` has spans to release even if no action names them. `finished` is the
    /// span that the commit itself has already written and released, and is left out of both.
    pub(super) fn new(
        id: TxnId,
        pending: SecondaryActions,
        locked: &[Span],
        finished: Option<&Span>,
    ) -> Self {
        let SecondaryActions {
            revision,
            mut actions,
        } = pending;
        actions.retain(|(_, it)| finished.is_none_or(|span| !span.contains(it.key.as_ref())));
        let locked = locked.iter().filter_map(|span| match finished {
            Some(finished) => span.after(finished),
            None => Some(span.clone()),
        });
        let locked = locked
            .chain(actions.iter().map(|(_, it)| it.span()))
            .collect();

        let writes = actions.into_iter().filter(|(_, it)| it.kind.is_write());
        let (span_deletes, writes) = writes.partition(|(_, it)| it.kind.is_span_delete());
        Self {
            id,
            revision,
            writes,
            span_deletes,
            locked,
        }
    }

    /// Returns true if the anchor range has a decision that the caller must `forget` afterwards.
    /// A commit stores one only if it leaves writes to be applied.
    pub(super) fn has_decision(&self) -> bool {
        !self.writes.is_empty() || !self.span_deletes.is_empty()
    }

    /// Finishes all ranges. Returns false if a key may still be locked.
    pub(super) async fn finish(&self, sender: &RequestSender, anchor: &Key) -> bool {
        let concurrency = if self.span_deletes.is_empty() {
            MAX_CONCURRENT_RANGES
        } else {
            MAX_CONCURRENT_LISTINGS
        };
        let parts = stream::iter(self.parts(sender)).map(|part| self.finish_part(sender, part));
        let results: Vec<_> = parts.buffer_unordered(concurrency).collect().await;
        if let Some(error) = results.into_iter().find_map(Result::err) {
            tracing::debug!(%anchor, %error, "cannot finish a transaction; keys stay locked for now");
            return false;
        }
        true
    }

    /// Returns disjoint spans that cover the locked keys, one for each cached range.
    fn parts(&self, sender: &RequestSender) -> Vec<Span> {
        let mut parts = Vec::new();
        let mut rest = Some(Span::everything());
        while let Some(span) = rest
            && let Some(first) = self.first_locked(&span)
        {
            let range = sender.routing.range_span(first.as_ref());
            let part = range.and_then(|range| range.intersection(&span));
            rest = part.as_ref().and_then(|part| span.after(part));
            parts.push(part.unwrap_or(span));
        }
        parts
    }

    fn first_locked(&self, span: &Span) -> Option<Key> {
        self.locked.within(span).find_map(|it| it.first_key())
    }

    /// Finishes the keys of `part` in order. For each span delete, it first finishes the keys
    /// before that span. It then lists the keys in the span, and sends each page as single deletes.
    async fn finish_part(&self, sender: &RequestSender, part: Span) -> Result<(), RequestError> {
        let mut rest = Some(part.clone());
        for (position, action) in &self.span_deletes {
            let (
                &ActionKind::DeleteSpan {
                    lease, is_expiry, ..
                },
                Some(deleted),
            ) = (&action.kind, action.span().intersection(&part))
            else {
                continue;
            };
            let preceding = rest.and_then(|rest| rest.before(deleted.start()));
            self.send(sender, preceding, &self.writes).await?;
            rest = part.after(&deleted);

            // Locked keys do not change, so a page has all the keys that are left to delete. If
            // another router has already finished the span, the page may have keys that were
            // written since. The store skips those, because the transaction has no lock on them.
            let mut lister = KeyLister::new(&[deleted], lease, None);
            while let Some((page, covered)) = lister
                .next_page(sender, clock::now() + CLEANUP_TIMEOUT)
                .await?
            {
                let delete = |(key, _)| {
                    let kind = ActionKind::removal(is_expiry);
                    (*position, Action { key, kind })
                };
                let deletes = Vec::from_iter(page.keys.into_iter().map(delete));
                self.send(sender, Some(covered), &deletes).await?;
            }
        }
        self.send(sender, rest, &self.writes).await
    }

    /// Finishes the span `rest` in chunks. The sorted `writes` include all that are in it.
    async fn send(
        &self,
        sender: &RequestSender,
        mut rest: Option<Span>,
        writes: &[(u32, Action)],
    ) -> Result<(), RequestError> {
        while let Some(span) = rest
            && let Some(first) = self.first_locked(&span)
        {
            let mut op = FinishOp {
                txn: self,
                writes: &writes[writes.partition_point(|(_, it)| it.key < first)..],
                first,
                requested: span.clone(),
                lane: Lane::Fast,
            };
            let timeout = if self.span_deletes.is_empty() {
                CLEANUP_TIMEOUT
            } else {
                SPAN_DELETE_TIMEOUT
            };
            send_despite_overload(sender, &mut op, clock::now() + timeout).await?;
            rest = span.after(&op.requested);
        }
        Ok(())
    }
}

/// Asks the anchor range to delete the decision of a transaction that is finished in all ranges.
pub(super) async fn forget(sender: &RequestSender, id: TxnId, anchor: Key) {
    failpoint::reached(CrashPoint::TxnFinished);
    let mut request = AnchorOp(anchor, TxnStep::Forget(id));
    let deadline = clock::now() + CLEANUP_TIMEOUT;
    if let Err(error) = send_despite_overload(sender, &mut request, deadline).await {
        tracing::debug!(%error, "cannot delete the decision of a finished transaction");
    }
}

/// Finishes one chunk. Each attempt narrows the span to one range and one entry's worth of writes.
struct FinishOp<'a> {
    txn: &'a Unfinished,
    /// The first key in the span that may be locked.
    first: Key,
    /// The writes from that key on.
    writes: &'a [(u32, Action)],
    requested: Span,
    lane: Lane,
}

impl Operation for FinishOp<'_> {
    type Response = WriteOutcome;
    const METHOD: u16 = method::KV_WRITE;

    fn route_key(&self) -> RouteKey<'_> {
        RouteKey::At(self.first.as_bytes())
    }

    fn lane(&self) -> Lane {
        self.lane
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        if let Some(in_range) = self.requested.intersection(&route.span) {
            self.requested = in_range;
        }

        // The span must end before the first write that the request does not carry. Otherwise that
        // key would be released without its write.
        let mut actions = Vec::new();
        let mut bytes = 0;
        for write @ (_, action) in self.writes {
            let is_full = actions.len() >= MAX_ENTRY_WRITES || bytes >= MAX_ENTRY_BYTES;
            if is_full && let Some(chunk) = self.requested.before(action.key.as_bytes()) {
                self.requested = chunk;
            }
            if !self.requested.contains(action.key.as_ref()) {
                break;
            }
            bytes += action.size();
            actions.push(write.clone());
        }

        self.lane = lane_for_size(bytes);
        let step = TxnStep::finish(
            self.txn.id,
            self.requested.clone(),
            self.txn.revision,
            actions,
        );
        proto::encode(&sessionless_request(route, &self.first, step))
    }

    fn is_valid_response(&self, outcome: &WriteOutcome) -> bool {
        // A finish step has no result of its own. The store reports its success as `WasAbsent`,
        // whether or not the keys exist.
        *outcome == WriteOutcome::WasAbsent
    }
}
