//! Reads an export snapshot in key order, one page at a time, and prefetches the next page.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::export_snapshot::{
    ExportPage, ExportScanRequest, ExportTxnStatusRequest,
};
use holdfast_common::proto::kv::{Action, Row};
use holdfast_common::proto::txn::{LockInfo, SecondaryActions, TxnId};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Call, Lane};
use holdfast_common::types::key::Span;
use serde::de::DeserializeOwned;

use super::coverage::CoverageError;
use super::resolved_locks::apply_pending_actions;
use super::{Error, ExportSnapshot, await_response};
use crate::dispatch::retry::AttemptFailure;
use crate::routing::directory::{StoreClient, remaining_span};

/// Minimum delay before retrying an unreachable store.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Maximum size of the cache of transactions' pending actions. When it is full, the cache is
/// cleared and entries are fetched again.
const MAX_TXN_CACHE_BYTES: usize = 16 << 20;

/// Paged reader over an export snapshot.
pub(crate) struct ExportReader {
    snapshot: ExportSnapshot,
    /// Span that has not been read yet.
    remaining: Option<Span>,
    /// Size limit per page.
    max_bytes: u32,
    /// Timeout per page.
    timeout: Duration,
    /// In-flight request for the next page.
    prefetched: Option<PendingPage>,
    /// Pending actions of each committed transaction. Empty for a transaction that had not
    /// committed.
    txn_cache: HashMap<TxnId, Vec<Action>>,
    txn_cache_bytes: usize,
}

/// An in-flight page request.
struct PendingPage {
    span: Span,
    rpc: StoreRequest,
    call: Call,
}

/// A request to one store. It is safe to retry because the snapshot is immutable.
struct StoreRequest {
    store: StoreClient,
    lane: Lane,
    method: u16,
    body: Bytes,
}

impl ExportReader {
    /// Creates a reader for `span` of the snapshot, with pages of about `max_bytes` and a `timeout`
    /// per page.
    pub(crate) fn new(
        snapshot: ExportSnapshot,
        span: Span,
        max_bytes: usize,
        timeout: Duration,
    ) -> Self {
        Self {
            snapshot,
            remaining: Some(span),
            max_bytes: u32::try_from(max_bytes).unwrap_or(u32::MAX),
            timeout,
            prefetched: None,
            txn_cache: HashMap::new(),
            txn_cache_bytes: 0,
        }
    }

    /// Returns the next rows. The result is empty only at the end.
    ///
    /// # Errors
    /// A store lost the snapshot or could not be reached in time. The reader cannot continue
    /// afterwards.
    pub(crate) async fn next_page(&mut self) -> Result<Vec<Row>, Error> {
        while let Some(remaining) = self.remaining.take() {
            let pending = match self.prefetched.take() {
                Some(pending) => pending,
                None => self.request_page(&remaining)?,
            };
            let deadline = clock::now() + self.timeout;
            let page: ExportPage = pending.rpc.recv_with_retry(pending.call, deadline).await?;
            let Some(covered) = covered_span(&pending.span, &page) else {
                let store = pending.rpc.store.id;
                tracing::error!(%store, "store returned a page that contradicts the request");
                let failure = AttemptFailure::InvalidResponse;
                return Err(Error::Rpc { store, failure });
            };
            self.remaining = remaining_span(&remaining, &covered, false);
            if let Some(remaining) = &self.remaining {
                self.prefetched = Some(self.request_page(remaining)?);
            }
            let rows = self.resolve_locks(page, deadline).await?;
            if !rows.is_empty() {
                return Ok(rows);
            }
        }
        Ok(Vec::new())
    }

    /// Requests the next page from the store that holds the start of `remaining`.
    fn request_page(&self, remaining: &Span) -> Result<PendingPage, Error> {
        let part = self.snapshot.part_at(remaining.start())?;
        let span = remaining.intersection(&part.span);
        let span = span.ok_or_else(|| CoverageError::Gap(remaining.start().clone()))?;
        let request = ExportScanRequest {
            snapshot_id: self.snapshot.id(),
            span: span.clone(),
            max_bytes: self.max_bytes,
        };
        let rpc = StoreRequest {
            store: part.owner.clone(),
            lane: Lane::Bulk,
            method: method::EXPORT_SCAN,
            body: proto::encode(&request),
        };
        let call = rpc.send(clock::now() + self.timeout);
        Ok(PendingPage { span, rpc, call })
    }

    /// Returns the rows of a page, with the pending writes of committed transactions applied to
    /// locked keys.
    async fn resolve_locks(
        &mut self,
        page: ExportPage,
        deadline: Instant,
    ) -> Result<Vec<Row>, Error> {
        let mut pending = Vec::new();
        for holder in &page.locks {
            let actions = self.pending_actions(holder, deadline).await?;
            pending.extend(
                actions
                    .iter()
                    .find(|action| action.key == holder.key)
                    .cloned(),
            );
        }
        Ok(apply_pending_actions(
            page.rows,
            pending,
            self.snapshot.at_ms,
        ))
    }

    /// Returns the pending actions of the lock holder's transaction, or none if it had not
    /// committed.
    async fn pending_actions(
        &mut self,
        holder: &LockInfo,
        deadline: Instant,
    ) -> Result<&[Action], Error> {
        if !self.txn_cache.contains_key(&holder.txn) {
            let request = ExportTxnStatusRequest {
                snapshot_id: self.snapshot.id(),
                anchor: holder.anchor.clone(),
                txn: holder.txn,
            };
            let rpc = StoreRequest {
                store: self
                    .snapshot
                    .part_at(holder.anchor.as_bytes())?
                    .owner
                    .clone(),
                lane: Lane::Fast,
                method: method::EXPORT_TXN_STATUS,
                body: proto::encode(&request),
            };
            let call = rpc.send(deadline);
            let pending: Option<SecondaryActions> = rpc.recv_with_retry(call, deadline).await?;
            self.cache_txn(
                holder.txn,
                pending.map_or_else(Vec::new, |pending| pending.actions),
            );
        }
        let actions = self.txn_cache.get(&holder.txn);
        Ok(actions.map(Vec::as_slice).unwrap_or_default())
    }

    fn cache_txn(&mut self, txn: TxnId, pending: Vec<Action>) {
        let bytes = size_of::<TxnId>() + proto::encoded_len(&pending);
        if self.txn_cache_bytes + bytes > MAX_TXN_CACHE_BYTES {
            self.txn_cache.clear();
            self.txn_cache_bytes = 0;
        }
        self.txn_cache_bytes += bytes;
        self.txn_cache.insert(txn, pending);
    }
}

impl StoreRequest {
    fn send(&self, deadline: Instant) -> Call {
        let peer = self.store.peer(self.lane);
        peer.call(self.method, self.body.clone(), deadline)
    }

    /// Waits for the response and resends the request after transport errors, until `deadline`.
    async fn recv_with_retry<A: DeserializeOwned>(
        &self,
        mut call: Call,
        deadline: Instant,
    ) -> Result<A, Error> {
        loop {
            let error = match await_response(self.store.id, call).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let next = clock::now() + clock::jittered(RETRY_DELAY);
            if !error.is_transport_error() || next >= deadline {
                return Err(error);
            }
            clock::sleep_until(next).await;
            call = self.send(deadline);
        }
    }
}

/// Returns the part of `span` that `page` covers, or `None` if the page is not valid for `span`.
fn covered_span(span: &Span, page: &ExportPage) -> Option<Span> {
    let covered = match &page.resume_key {
        None => span.clone(),
        Some(resume) if resume.is_empty() => return None,
        Some(resume) => Span::new(span.start().clone(), resume.clone()).ok()?,
    };
    let (rows, locked) = (&page.rows, &page.locks);
    let is_sorted =
        rows.is_sorted_by(|a, b| a.key < b.key) && locked.is_sorted_by(|a, b| a.key < b.key);
    let mut keys = rows
        .iter()
        .map(|row| &row.key)
        .chain(locked.iter().map(|holder| &holder.key));
    let is_valid =
        span.covers(&covered) && is_sorted && keys.all(|key| covered.contains(key.as_bytes()));
    is_valid.then_some(covered)
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::kv::Record;
    use holdfast_common::types::key::Key;
    use holdfast_common::types::revision::Revision;

    use super::*;

    fn span(start: &'static str, end: &'static str) -> Span {
        Span::new(start, end).expect("valid span")
    }

    fn page(
        rows: &[&'static str],
        locked: &[&'static str],
        resume: Option<&'static str>,
    ) -> ExportPage {
        let key = |name: &&'static str| Key::new(*name).expect("valid key");
        let row = |name: &&'static str| Row {
            key: key(name),
            record: Record {
                revision: Revision(1),
                expires_ms: 0,
                value: Bytes::new(),
            },
        };
        let holder = |name: &&'static str| LockInfo {
            key: key(name),
            txn: TxnId {
                started_at: Revision(1),
                router: 1,
            },
            anchor: key(name),
        };
        ExportPage {
            rows: rows.iter().map(row).collect(),
            locks: locked.iter().map(holder).collect(),
            resume_key: resume.map(Bytes::from),
        }
    }

    #[test]
    fn page_reports_covered_span() {
        let requested = span("b", "m");
        let covered = |page: ExportPage| covered_span(&requested, &page);
        assert_eq!(
            covered(page(&["b", "c"], &["c", "d"], None)),
            Some(span("b", "m"))
        );
        assert_eq!(
            covered(page(&["b"], &["c"], Some("d"))),
            Some(span("b", "d"))
        );
        assert_eq!(covered(page(&[], &[], Some("m"))), Some(span("b", "m")));
    }

    #[test]
    fn page_that_repeats_skips_or_loops_is_invalid() {
        let requested = span("b", "m");
        for page in [
            page(&["c", "b"], &[], None),
            page(&["c", "c"], &[], None),
            page(&["a"], &[], None),
            page(&[], &["m"], None),
            page(&[], &["d", "c"], None),
            page(&["d"], &[], Some("d")),
            page(&[], &["e"], Some("d")),
            page(&[], &[], Some("b")),
            page(&[], &[], Some("n")),
            page(&[], &[], Some("")),
        ] {
            assert_eq!(covered_span(&requested, &page), None, "{page:?}");
        }
    }
}
