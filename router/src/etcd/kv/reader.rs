//! The snapshot reads of one request, with their memory and scan slot.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::kv::{Consistency, Record, Row};
use holdfast_common::security::budget::{Budget, Reservation};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::MAX_SCAN_PAGE_BYTES;
use holdfast_common::types::revision::Revision;
use holdfast_grpc::etcdserverpb::RangeResponse;
use tonic::Status;

use super::key_value;
use super::request::{Range, single_key};
use super::selection::{ROW_OVERHEAD_BYTES, Selection};
use crate::dispatch::retry::FailureCode;
use crate::dispatch::sender::RequestError;
use crate::etcd::call::Call;
use crate::kv::count::{self, RemainingCount};
use crate::kv::point::{GetOp, ReadConsistency};
use crate::kv::scan::{ScanOptions, Scanner};
use crate::problem::{Problem, ProblemCode};
use crate::transport::body::SMALL_BYTES;

/// Bytes of keys and values that a request may scan before it needs a scan slot.
const SMALL_SCAN_BYTES: usize = 64 * 1024;

/// Disjoint spans in key order, each with the revision at which to read it.
pub(super) type Parts = Vec<(Span, Revision)>;

/// A growing charge to the memory budget. Unlike a [`Call`], it holds no quota slot, so it may
/// outlive the response.
pub(super) struct Memory(Budget, Option<Reservation>);

impl Memory {
    pub(super) fn new(call: &Call) -> Self {
        Self(call.memory(), None)
    }

    /// Raises the charge to `bytes`. A total of up to [`SMALL_BYTES`] needs no reservation. Returns
    /// false if the budget has no room.
    pub(super) fn reserve_total(&mut self, bytes: usize) -> bool {
        let Self(budget, reserved) = self;
        match reserved {
            Some(reserved) => reserved.grow(bytes.saturating_sub(reserved.amount())),
            None if bytes <= SMALL_BYTES => true,
            None => {
                *reserved = budget.reserve(bytes);
                reserved.is_some()
            }
        }
    }
}

/// Reads for one request. Dropping it releases the memory and the scan slot.
pub(super) struct Reader {
    call: Call,
    deadline: Instant,
    /// Records that the commit returned. The transaction has not changed them.
    pub known: BTreeMap<Key, Option<Record>>,
    /// True while the request holds locks. It then takes no scan slot, because the requests that
    /// have the slots may be waiting for those locks.
    pub holds_locks: bool,
    /// True if the client chose the revision of the running read.
    is_historical: bool,
    scanned_bytes: usize,
    scan_slot: Option<Reservation>,
    kept_bytes: usize,
    memory: Memory,
}

fn scan_options((span, revision): (Span, Revision), keys_only: bool) -> ScanOptions {
    ScanOptions {
        span: Some(span),
        reverse: false,
        keys_only,
        read_consistency: ReadConsistency::snapshot(revision),
        limit: usize::MAX,
    }
}

impl Reader {
    pub(super) fn new(call: &Call, deadline: Instant) -> Self {
        Self {
            call: call.clone(),
            deadline,
            known: BTreeMap::new(),
            holds_locks: false,
            is_historical: false,
            scanned_bytes: 0,
            scan_slot: None,
            kept_bytes: 0,
            memory: Memory::new(call),
        }
    }

    /// Serves `range`, whose span consists of `parts`. The response has no header.
    pub(super) async fn range(
        &mut self,
        range: &Range,
        mut parts: Parts,
    ) -> Result<RangeResponse, Status> {
        self.is_historical = range.revision().is_some();
        let (mut selection, mut count) = (Selection::new(&range.options), 0);
        if selection.is_reverse() {
            parts.reverse();
        }
        for (span, revision) in parts {
            let Some(key) = single_key(&span) else {
                // Boxed to keep the future of a point read small.
                count += Box::pin(self.select(&mut selection, span, revision)).await?;
                continue;
            };
            if let Some(row) = self.get(key, revision, !selection.needs_values()).await? {
                count += 1;
                if selection.rows_wanted() > 0 {
                    selection.offer(key_value(row.key, row.record));
                    self.reserve(selection.bytes())?;
                }
            }
        }
        self.kept_bytes += selection.bytes();
        Ok(selection.finish(count))
    }

    /// Scans as much of `span` as `selection` needs, and returns the number of keys in all of it.
    async fn select(
        &mut self,
        selection: &mut Selection<'_>,
        span: Span,
        revision: Revision,
    ) -> Result<u64, Status> {
        let mut scanner = Scanner::new(ScanOptions {
            reverse: selection.is_reverse(),
            limit: selection.rows_wanted(),
            ..scan_options((span.clone(), revision), !selection.needs_values())
        });
        let (mut scanned, mut last_key) = (0, None);
        while !scanner.is_finished() && selection.rows_wanted() > 0 {
            let rows = self.scan_page(&mut scanner).await?;
            scanned += rows.len() as u64;
            last_key = rows.last().map(|row| row.key.clone());
            for row in rows {
                selection.offer(key_value(row.key, row.record));
            }
            self.reserve(selection.bytes())?;
        }
        let Some(cursor) = scanner.cursor() else {
            return Ok(scanned);
        };

        // etcd reports the number of keys in the whole span, whatever the limit.
        let owner = self.call.caller();
        let count = match self
            .call
            .service
            .remaining_counts
            .take(owner, &span, revision)
        {
            Some(total) => total.saturating_sub(scanned),
            None => self.count(cursor.remaining, revision).await?,
        };

        // Cache the remaining count for the client's next page. That page starts directly after the
        // last key, which may be before the scanner's cursor.
        let next_span = last_key.map(|key| match cursor.reverse {
            false => Span::new(Span::single(&key).end().clone(), span.end().clone()),
            true => Span::new(span.start().clone(), key),
        });
        if let Some(Ok(span)) = next_span {
            let remaining_count = RemainingCount {
                owner,
                span,
                revision,
                count,
            };
            self.call.service.remaining_counts.insert(remaining_count);
        }
        Ok(scanned + count)
    }

    /// Returns the number of keys in `span` at `revision`.
    pub(super) async fn count(&mut self, span: Span, revision: Revision) -> Result<u64, Status> {
        if self.call.sender().split_by_range(&span, false, 2).len() > 1 {
            self.acquire_scan_slot().await?;
        }
        let (mut total, mut remaining) = (0, Some(span));
        while let Some(span) = remaining {
            self.call.check_credential()?;
            let counted = count::count_next(self.call.sender(), &span, revision, self.deadline);
            let (count, rest) = counted.await.map_err(|error| self.read_error(error))?;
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
            let mut scanner = Scanner::new(scan_options((span, revision), keys_only));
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
                let mut get = GetOp::new(sender, key.clone(), Consistency::Snapshot(revision));
                let response = sender.send(&mut get, self.deadline).await;
                response.map_err(|error| self.read_error(error))?.record
            }
        };
        if keys_only && let Some(record) = &mut record {
            record.value = Bytes::new();
        }
        Ok(record.map(|record| Row { key, record }))
    }

    async fn scan_page(&mut self, scanner: &mut Scanner) -> Result<Vec<Row>, Status> {
        let mut max_bytes = SMALL_SCAN_BYTES;
        if self.scanned_bytes >= SMALL_SCAN_BYTES {
            self.acquire_scan_slot().await?;
            max_bytes = MAX_SCAN_PAGE_BYTES;
        }
        self.call.check_credential()?;
        let page = scanner.next_page(self.call.sender(), max_bytes, self.deadline);
        let rows = page.await.map_err(|error| self.read_error(error))?;
        self.scanned_bytes += rows.iter().map(row_bytes).sum::<usize>();
        Ok(rows)
    }

    /// Waits for a scan slot, because etcd's clients do not retry a rejection.
    async fn acquire_scan_slot(&mut self) -> Result<(), Status> {
        if self.scan_slot.is_none() && !self.holds_locks {
            let slots = self.call.share(&self.call.service.scans);
            let slot = clock::timeout_at(self.deadline, slots.reserve_when_available(1)).await;
            self.scan_slot = Some(slot.or_else(|_| self.call.reserve_scan())?);
        }
        Ok(())
    }

    /// Charges a row that the request keeps until it ends.
    pub(super) fn keep(&mut self, row: &Row) -> Result<(), Status> {
        self.kept_bytes += ROW_OVERHEAD_BYTES + row_bytes(row);
        self.reserve(0)
    }

    /// Makes the reservation cover the kept rows and `extra_bytes`.
    fn reserve(&mut self, extra_bytes: usize) -> Result<(), Status> {
        let needed = self.kept_bytes + extra_bytes;
        if self.memory.reserve_total(needed) {
            return Ok(());
        }
        let rejection = self.call.reject(Problem::memory_exhausted());
        // The request is small enough to succeed once other requests have released their memory.
        if needed < self.call.memory().limit() / 2 {
            return Err(rejection);
        }
        let detail = "the response does not fit in the router's memory \
            (limits.max_body_bytes_in_flight): set a limit or use a smaller range";
        Err(Problem::new(ProblemCode::ResponseTooLarge, detail).into())
    }

    fn read_error(&self, mut error: RequestError) -> Status {
        if error.code == FailureCode::Compacted && !self.is_historical {
            // The router chose the revision, so the client's retry gets a newer one and can
            // succeed.
            error.code = FailureCode::Unavailable;
        }
        error.into()
    }
}

fn row_bytes(row: &Row) -> usize {
    row.key.as_bytes().len() + row.record.value.len()
}
