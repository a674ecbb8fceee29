//! The snapshot reads of one etcd request, with their memory and scan slots.
//!
//! `Range` here is etcd's read request, and not a Holdfast range. The reader offers the rows that
//! it scans to a `Selection`, which applies the request's limit, filters and order.
//!
//! A *scan slot* is a permit for one store call of a large scan, and limits how many run at once.
//! Rows are *charged* to the router's memory budget (`api::memory`).
//!
//! etcd reports the number of keys in the whole span with every page of a list. Counting them each
//! time would take quadratic time, so the router caches the count that remains after a page, for
//! the client's next request (`docs/internals/etcd-api.md`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::{iter, mem};

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use holdfast_common::budget::Reservation;
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::kv::{Consistency, Record, Row};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::MAX_SCAN_PAGE_BYTES;
use holdfast_common::types::revision::Revision;
use holdfast_grpc::etcdserverpb::RangeResponse;
use parking_lot::Mutex;
use tonic::Status;

use super::key_value;
use super::request::{Range, single_key};
use super::selection::Selection;
use crate::api::etcd::call::Call;
use crate::api::request::Requester;
use crate::cluster::dispatch::sender::RequestError;
use crate::data::admission::Reads;
use crate::data::kv::count::RemainingCount;
use crate::data::kv::latest;
use crate::data::kv::point::ReadConsistency;
use crate::data::kv::scan::{ScanOptions, Scanner};
use crate::problem::ProblemCode;

/// Bytes of keys and values that a request may scan before it needs a scan slot.
const SMALL_SCAN_BYTES: usize = 64 * 1024;

/// Maximum bytes that the comparisons of a tenant (a user without the role `root`) may read under
/// locks. Those locks block other writers, even of keys that the tenant may only read. A row counts
/// as at least `MIN_ROW_BYTES`.
const MAX_COMPARED_BYTES: usize = 64 << 20;
const MIN_ROW_BYTES: usize = 512;

/// Time limit for counting the keys of a list's pages that other routers served, which are
/// subtracted from a cached count. The request does not read their ranges, so it must succeed even
/// if they are unavailable.
const SKIPPED_COUNT_TIMEOUT: Duration = Duration::from_secs(1);

/// Time limit for each page of a recent read, which the nearest replica serves at a revision that
/// it has reached. After a timeout, the leader serves the request.
const RECENT_TIMEOUT: Duration = Duration::from_millis(300);

/// Maximum number of concurrent reads of one transaction. Each may receive a value or a page before
/// it is charged.
const MAX_CONCURRENT_READS: usize = 8;

/// Disjoint spans in key order, each with the revision at which to read it.
pub(super) type Parts = Vec<(Span, Revision)>;

/// Reads for one request, and charges the rows to its response. If they do not fit, a read fails
/// and the caller passes the error to `Call::wait_for_memory`. Concurrent reads use one clone each.
#[derive(Clone)]
pub(super) struct Reader {
    call: Call,
    /// The records that a transaction's commit has already read and returned. The transaction has
    /// not changed them, so `get` uses them instead of asking a store.
    pub known: BTreeMap<Key, Option<Record>>,
    /// The transaction's deadline, while it holds locks. It then waits for no scan slot, because
    /// the requests that have the slots may be waiting for those locks.
    pub locked_until: Option<Instant>,
    /// True if the client depends on the revision of the running read, for example because it has
    /// named it. A retry at a newer revision is then no remedy if that one is compacted.
    pub is_historical: bool,
    /// True if any replica that has reached the revision may serve the reads.
    is_local: bool,
    /// True during a read with [`Consistency::Recent`].
    is_recent: bool,
    usage: Arc<Mutex<Usage>>,
    /// The part of [`Usage::charged_bytes`] that belongs to the running read, and may still change.
    selected_bytes: usize,
}

/// The totals of a [`Reader`] and its clones.
#[derive(Default)]
struct Usage {
    scanned_bytes: usize,
    compared_bytes: usize,
    /// Memory of the results of all reads.
    charged_bytes: usize,
}

/// The position of a Range request in one span.
#[derive(Clone)]
pub(super) struct SpanScan {
    scanner: Scanner,
    span: Span,
    scanned_rows: u64,
    last_key: Option<Key>,
    /// The number of keys in the span, if the client's previous page has counted them.
    known_total: Option<u64>,
}

impl SpanScan {
    /// Fails if the store was to choose the revision, and no page has been read.
    fn revision(&self) -> Result<Revision, Status> {
        let revision = self.scanner.revision();
        revision.ok_or_else(|| Status::internal("the scan has no revision"))
    }

    pub(super) fn is_finished(&self, selection: &Selection) -> bool {
        self.scanner.is_finished() || selection.rows_wanted() == 0
    }
}

/// Runs `reads` concurrently, and yields their results in order.
pub(super) fn concurrently<F: Future>(reads: Vec<F>) -> impl Stream<Item = F::Output> + Unpin {
    stream::iter(reads).buffered(MAX_CONCURRENT_READS)
}

fn scan_options((span, revision): (Span, Revision), keys_only: bool) -> ScanOptions {
    ScanOptions {
        keys_only,
        ..ScanOptions::all(Some(span), ReadConsistency::snapshot(revision))
    }
}

impl Reader {
    pub(super) fn new(call: &Call) -> Self {
        Self {
            call: call.clone(),
            known: BTreeMap::new(),
            locked_until: None,
            is_historical: false,
            is_local: false,
            is_recent: false,
            usage: Arc::default(),
            selected_bytes: 0,
        }
    }

    /// Creates a reader whose [`range`](Self::range) needs no quorum.
    pub(super) fn without_quorum(call: &Call) -> Self {
        Self {
            is_local: true,
            ..Self::new(call)
        }
    }

    /// Serves `range`, whose span consists of `parts`. The response has no header.
    pub(super) async fn range(
        &mut self,
        range: &Range,
        mut parts: Parts,
    ) -> Result<RangeResponse, Status> {
        self.is_historical = range.revision().is_some();
        let mut selection = Selection::new(&range.options);
        let mut count = 0;
        if selection.is_reverse() {
            parts.reverse();
        }
        for (span, revision) in parts {
            if self.is_local {
                count += Box::pin(self.select_local(&mut selection, span, revision)).await?;
                continue;
            }
            let Some(key) = single_key(&span) else {
                // Boxed to keep the future of a point read small.
                count += Box::pin(self.select(&mut selection, span, revision)).await?;
                continue;
            };
            if let Some(row) = self.get(key, revision, !selection.needs_values()).await? {
                count += 1;
                if selection.rows_wanted() > 0 {
                    selection.offer(iter::once(key_value(row.key, row.record)));
                    self.cover(selection.size())?;
                }
            }
        }
        self.cover(selection.size())?;
        self.selected_bytes = 0;
        Ok(selection.finish(count))
    }

    /// Serves `range`, whose keys are `span`, at a revision that the store chooses according to
    /// `consistency`. Returns that revision, and a response without a header.
    pub(super) async fn latest(
        &mut self,
        range: &Range,
        span: &Span,
        consistency: Consistency,
    ) -> Result<(Revision, RangeResponse), Status> {
        self.is_recent = consistency != Consistency::Current;
        let mut selection = Selection::new(&range.options);
        let (revision, count) = match single_key(span) {
            Some(key) => {
                let get = self.reads().get(key.clone(), consistency)?;
                let mut get = get.with_keys_only(!selection.needs_values());
                let read = latest::read(self.call.sender(), &mut get, self.deadline()).await;
                let (revision, response) = read.map_err(|error| self.read_error(error))?;

                let row = response.record.map(|record| Row { key, record });
                self.call.record_read(row.as_ref().map_or(0, row_bytes));
                let count = u64::from(row.is_some());
                let rows = row.into_iter().take(selection.rows_wanted());
                selection.offer(rows.map(|row| key_value(row.key, row.record)));
                (revision, count)
            }
            // Boxed to keep the future of a point read small.
            None => Box::pin(self.select_latest(&mut selection, span, consistency)).await?,
        };
        self.cover(selection.size())?;
        Ok((revision, selection.finish(count)))
    }

    /// Like [`select`](Self::select), and also returns the revision that the store has chosen.
    async fn select_latest(
        &mut self,
        selection: &mut Selection,
        span: &Span,
        consistency: Consistency,
    ) -> Result<(Revision, u64), Status> {
        // The store chooses the revision when it serves the first page, so a request that only
        // counts must still read a row.
        let limit = selection.rows_wanted().max(1);
        let mut scan = self.new_scan(selection, span.clone(), consistency, limit, None)?;
        self.select_page(&mut scan, selection).await?;
        while !scan.is_finished(selection) {
            self.select_page(&mut scan, selection).await?;
        }

        // If the store chose the same revision as for the client's previous page, the count that
        // was cached then is still valid.
        let revision = scan.revision()?;
        let counts = &self.call.service.remaining_counts;
        if let Some((count, None)) = counts.take(self.call.principal.id(), span, revision) {
            scan.known_total = Some(count);
        }

        // Only leaders can count keys, which may take longer than `RECENT_TIMEOUT`. So go back to
        // the request's own deadline.
        self.is_recent = false;
        Ok((revision, self.finish_scan(&scan, selection).await?))
    }

    /// Scans as much of `span` as `selection` needs, and returns the number of keys in all of it.
    async fn select(
        &mut self,
        selection: &mut Selection,
        span: Span,
        revision: Revision,
    ) -> Result<u64, Status> {
        let mut scan = self.start_scan(selection, span, revision).await?;
        while !scan.is_finished(selection) {
            self.select_page(&mut scan, selection).await?;
        }
        self.finish_scan(&scan, selection).await
    }

    /// Starts a scan of `span`, with the count that the client's previous page has left, if any.
    pub(super) async fn start_scan(
        &self,
        selection: &Selection,
        span: Span,
        revision: Revision,
    ) -> Result<SpanScan, Status> {
        let owner = self.call.principal.id();
        let counts = &self.call.service.remaining_counts;
        let known_total = match counts.take(owner, &span, revision) {
            Some((count, None)) => Some(count),
            // The cached count is from an earlier page, and other routers have served the `skipped`
            // span since. Subtract its keys, unless this is a transaction that holds locks, which
            // must not wait for other keys.
            Some((count, Some(skipped))) if self.is_historical && self.locked_until.is_none() => {
                match clock::timeout(SKIPPED_COUNT_TIMEOUT, self.count(skipped, revision)).await {
                    Ok(Ok(skipped)) => count.checked_sub(skipped),
                    _ => None,
                }
            }
            _ => None,
        };

        let (consistency, limit) = (Consistency::Snapshot(revision), selection.rows_wanted());
        self.new_scan(selection, span, consistency, limit, known_total)
    }

    fn new_scan(
        &self,
        selection: &Selection,
        span: Span,
        consistency: Consistency,
        limit: usize,
        known_total: Option<u64>,
    ) -> Result<SpanScan, Status> {
        let options = ScanOptions {
            span: Some(span.clone()),
            reverse: selection.is_reverse(),
            keys_only: !selection.needs_values(),
            read_consistency: ReadConsistency::of(consistency),
            limit,
        };
        let scanner = self.reads().scan(options)?;
        Ok(SpanScan {
            scanner: match known_total {
                Some(_) => scanner,
                None => scanner.with_count(),
            },
            span,
            scanned_rows: 0,
            last_key: None,
            known_total,
        })
    }

    /// Returns the number of keys in the whole span, which etcd reports whatever the limit. Stores
    /// the number that remain for the client's next page.
    pub(super) async fn finish_scan(
        &self,
        scan: &SpanScan,
        selection: &Selection,
    ) -> Result<u64, Status> {
        self.call.record_read(scan.scanner.counted() as usize);
        let revision = scan.revision()?;
        let counted = scan.scanned_rows + scan.scanner.counted();
        let total = match (scan.known_total, scan.scanner.cursor()) {
            (Some(total), _) => total,
            (None, Some(cursor)) => counted + self.count(cursor.remaining, revision).await?,
            (None, None) => counted,
        };

        // The client's next page starts directly after the last key.
        let count = total.saturating_sub(scan.scanned_rows);
        let next_span = match &scan.last_key {
            Some(key) if selection.is_reverse() => scan.span.before(key.as_bytes()),
            Some(key) => scan.span.after(&Span::single(key)),
            None => None,
        };
        if let Some(span) = next_span.filter(|_| count > 0) {
            self.call.service.remaining_counts.insert(RemainingCount {
                owner: self.call.principal.id(),
                span: span.copied(),
                revision,
                count,
            });
        }
        Ok(total)
    }

    /// Like [`select`](Self::select), without a quorum. Only leaders serve count requests, so this
    /// scans all keys to count them.
    async fn select_local(
        &mut self,
        selection: &mut Selection,
        span: Span,
        revision: Revision,
    ) -> Result<u64, Status> {
        let mut remaining = Some(span);
        let mut total = 0;
        while let Some(span) = remaining {
            let wanted = selection.rows_wanted();
            let mut options =
                scan_options((span, revision), wanted == 0 || !selection.needs_values());
            options.reverse = selection.is_reverse();
            options.read_consistency.consistency = Consistency::Local(revision);
            let mut scanner = self.reads().scan(options)?;
            let rows = self.scan_page(&mut scanner).await?;
            remaining = scanner.cursor().map(|cursor| cursor.remaining);

            total += rows.len() as u64;
            let rows = rows.into_iter().take(wanted);
            selection.offer(rows.map(|row| key_value(row.key, row.record)));
            self.cover(selection.size())?;
        }
        Ok(total)
    }

    /// Offers the next page of `scan` to `selection`.
    pub(super) async fn select_page(
        &mut self,
        scan: &mut SpanScan,
        selection: &mut Selection,
    ) -> Result<(), Status> {
        let rows = self.scan_page(&mut scan.scanner).await?;
        scan.scanned_rows += rows.len() as u64;
        if let Some(last) = rows.last() {
            scan.last_key = Some(last.key.copied());
        }
        let rows = rows.into_iter().take(selection.rows_wanted());
        selection.offer(rows.map(|row| key_value(row.key, row.record)));
        self.cover(selection.size())
    }

    /// Returns the number of keys in `span` at `revision`.
    pub(super) async fn count(&self, span: Span, revision: Revision) -> Result<u64, Status> {
        // A count over more than one range needs a scan slot.
        let _slot = match self
            .call
            .sender()
            .routing
            .split_by_range(&span, false, 2)
            .len()
        {
            ..=1 => None,
            _ => self.scan_slot().await?,
        };
        let mut total = 0;
        let mut remaining = Some(span);
        while let Some(span) = remaining {
            self.call.check_credential()?;
            let counted = self.reads().count_next(&span, revision, self.deadline())?;
            let (count, rest) = counted.await.map_err(|error| self.read_error(error))?;
            self.call.record_read(count as usize);
            (total, remaining) = (total + count, rest);
        }
        Ok(total)
    }

    /// Passes the rows of `parts` to `visit` in key order, until it returns false.
    pub(super) async fn for_each(
        &mut self,
        parts: Parts,
        keys_only: bool,
        mut visit: impl FnMut(&mut Self, Row) -> Result<bool, Status>,
    ) -> Result<(), Status> {
        for (span, revision) in parts {
            if let Some(key) = single_key(&span) {
                if let Some(row) = self.get(key, revision, keys_only).await?
                    && !visit(self, row)?
                {
                    return Ok(());
                }
                continue;
            }
            let mut scanner = self
                .reads()
                .scan(scan_options((span, revision), keys_only))?;
            while !scanner.is_finished() {
                for row in self.scan_page(&mut scanner).await? {
                    if !visit(self, row)? {
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }

    async fn get(
        &self,
        key: Key,
        revision: Revision,
        keys_only: bool,
    ) -> Result<Option<Row>, Status> {
        let mut record = match self.known.get(&key) {
            Some(record) => record.clone(),
            None => {
                let sender = self.call.sender();
                let mut get = self
                    .reads()
                    .get(key.clone(), Consistency::Snapshot(revision))?
                    .with_keys_only(keys_only);
                let response = sender.send(&mut get, self.deadline()).await;
                response.map_err(|error| self.read_error(error))?.record
            }
        };
        if keys_only && let Some(record) = &mut record {
            record.value = Bytes::new();
        }
        let row = record.map(|record| Row { key, record });
        self.call.record_read(row.as_ref().map_or(0, row_bytes));
        Ok(row)
    }

    async fn scan_page(&self, scanner: &mut Scanner) -> Result<Vec<Row>, Status> {
        // A scan that finds no free slot starts with a small page, which is all that most need.
        let scanned_bytes = self.usage.lock().scanned_bytes;
        let (_slot, max_bytes) = match self.call.share(&self.call.service.etcd_scans).reserve(1) {
            None if scanned_bytes < SMALL_SCAN_BYTES => (None, SMALL_SCAN_BYTES),
            None => (self.scan_slot().await?, MAX_SCAN_PAGE_BYTES),
            slot => (slot, MAX_SCAN_PAGE_BYTES),
        };

        self.call.check_credential()?;
        let page = scanner.next_page(self.call.sender(), max_bytes, self.deadline());
        let rows = page.await.map_err(|error| self.read_error(error))?;
        let bytes: usize = rows.iter().map(row_bytes).sum();
        self.usage.lock().scanned_bytes += bytes;
        self.call.record_read(bytes);
        Ok(rows)
    }

    async fn scan_slot(&self) -> Result<Option<Reservation>, Status> {
        match self.locked_until {
            Some(_) => Ok(None),
            None => self.call.scan_slot().await.map(Some),
        }
    }

    /// Returns the access check for reads, which also admits keys that the client may only write. A
    /// transaction has to read what it overwrites or deletes. `execute::admit` has already checked
    /// that the client may read the records that are returned to it.
    fn reads(&self) -> Reads<'_, Requester> {
        self.call.reads().including_writable()
    }

    fn deadline(&self) -> Instant {
        let deadline = self
            .locked_until
            .unwrap_or_else(|| self.call.read_deadline());
        if !self.is_recent {
            return deadline;
        }
        let now = clock::now();
        now + RECENT_TIMEOUT.min(deadline.saturating_duration_since(now) / 4)
    }

    /// Counts a row toward [`MAX_COMPARED_BYTES`].
    pub(super) fn charge_comparison(&self, row: &Row) -> Result<(), Status> {
        let mut usage = self.usage.lock();
        usage.compared_bytes += row_bytes(row).max(MIN_ROW_BYTES);
        if usage.compared_bytes > MAX_COMPARED_BYTES
            && self.locked_until.is_some()
            && self.call.principal.id().is_tenant()
        {
            return Err(Status::invalid_argument(
                "a transaction that writes can compare at most 131,072 keys or 64 MiB: divide it",
            ));
        }
        Ok(())
    }

    /// Charges a row that the request keeps until it ends.
    pub(super) fn keep(&mut self, row: &Row) -> Result<(), Status> {
        self.cover((1, row_bytes(row)))?;
        self.selected_bytes = 0;
        Ok(())
    }

    /// Sets the charge for the running read to `rows` with `bytes` of keys and values.
    fn cover(&mut self, (rows, bytes): (usize, usize)) -> Result<(), Status> {
        let bytes = self.call.response_bytes(rows, bytes);
        let mut usage = self.usage.lock();
        usage.charged_bytes += bytes;
        usage.charged_bytes -= mem::replace(&mut self.selected_bytes, bytes);
        Ok(self.call.response_memory.cover(usage.charged_bytes)?)
    }

    fn read_error(&self, mut error: RequestError) -> Status {
        if error.code == ProblemCode::Compacted && !self.is_historical {
            // The router chose the revision, so the client's retry gets a newer one and can
            // succeed.
            error.code = ProblemCode::Unavailable;
        }
        error.into()
    }
}

fn row_bytes(row: &Row) -> usize {
    row.key.as_bytes().len() + row.record.value.len()
}
