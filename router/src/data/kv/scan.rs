//! Range scans: reads a span in key order, page by page, across any number of ranges.
//!
//! A [`Scanner`] tracks the remaining span and requests one page at a time from the next range in
//! scan order. It tracks keys, not ranges, so if a range splits, merges or moves between two pages,
//! the next page is simply routed to the new owner. The pages of a snapshot scan are all read at
//! the same revision.
//!
//! To skip empty ranges, a scan probes several of them concurrently, because each costs a round
//! trip and may have to wake from hibernation.

use bytes::Bytes;
use futures::future::join_all;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Consistency, Row, ScanRequest, ScanResponse};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::{MAX_SCAN_PAGE_BYTES, MAX_SCAN_PAGE_ROWS};
use holdfast_common::types::revision::Revision;

use super::count;
use super::latest::{self, LatestRead};
use super::point::ReadConsistency;
use super::scan_cursor::ScanCursor;
use crate::cluster::dispatch::sender::{Operation, RequestError, RequestSender};
use crate::cluster::routing::directory::{ReplicaSelector, RouteKey, remaining_span};
use crate::cluster::routing::range_cache::CachedRoute;
use crate::problem::ProblemCode;

/// Maximum number of ranges that one scan probes concurrently.
const MAX_PROBE_WIDTH: usize = 16;

/// Parameters of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ScanOptions {
    /// Keys to read, or `None` if the client requested an empty span.
    pub span: Option<Span>,
    /// Read in descending key order.
    pub reverse: bool,
    /// Omit values.
    pub keys_only: bool,
    /// Consistency requirements for each page. A linearizable scan reads each page at the revision
    /// that is current then, so it is not a snapshot and can outlast the retention time. If the
    /// store chooses the revision of the first page, the other pages have that revision too.
    pub read_consistency: ReadConsistency,
    /// Maximum total number of rows.
    pub limit: usize,
}
impl ScanOptions {
    /// Returns the options that read all rows of `span` in ascending order.
    pub(crate) fn all(span: Option<Span>, read_consistency: ReadConsistency) -> Self {
        Self {
            span,
            reverse: false,
            keys_only: false,
            read_consistency,
            limit: usize::MAX,
        }
    }
}

/// State of a running scan. Buffers no rows.
#[derive(Clone, Debug)]
pub(crate) struct Scanner {
    options: ScanOptions,
    /// Span that has not been read yet, if any.
    remaining: Option<Span>,
    rows_left: usize,
    /// Number of ranges to query concurrently. Greater than one after an empty range.
    probe_width: usize,
    /// Maximum staleness of any page so far, in milliseconds.
    staleness_ms: u64,
    /// Number of keys beyond the limit that a store has counted, if the caller wants that.
    counted: Option<u64>,
}

impl Scanner {
    /// Creates a scanner positioned at the start of the scan.
    pub(in crate::data) fn new(options: ScanOptions) -> Self {
        Self {
            remaining: options.span.clone(),
            rows_left: options.limit,
            probe_width: 1,
            staleness_ms: 0,
            counted: None,
            options,
        }
    }

    /// For a caller that also needs the number of keys beyond the limit. The store that returns the
    /// last row may then count the keys that follow it in its range, which saves a request. The
    /// cursor moves past the counted keys.
    pub(crate) fn with_count(mut self) -> Self {
        self.counted = Some(0);
        self
    }

    /// Returns the number of keys between the last row and the cursor.
    pub(crate) fn counted(&self) -> u64 {
        self.counted.unwrap_or(0)
    }

    /// Reads the next page, of at most about `max_bytes`.
    ///
    /// The page is empty only if the scan is finished, or if a range failed (for example at
    /// `deadline`) after empty ranges were skipped. In that case the next call resumes after the
    /// skipped ranges and returns the error if it persists.
    pub(crate) async fn next_page(
        &mut self,
        sender: &RequestSender,
        max_bytes: usize,
        deadline: Instant,
    ) -> Result<Vec<Row>, RequestError> {
        let mut made_progress = false;
        while self.rows_left > 0
            && let Some(remaining) = self.remaining.clone()
        {
            let result = match self.probe_width {
                1 => {
                    self.read_page(sender, &remaining, max_bytes, deadline)
                        .await
                }
                _ => self
                    .skip_empty(sender, &remaining, deadline)
                    .await
                    .map(|()| Vec::new()),
            };

            // A failure after skipped ranges returns an empty page, so that the client's cursor
            // keeps the progress. A compacted snapshot cannot be resumed, so that error is always
            // returned.
            match result {
                Ok(rows) if rows.is_empty() => {
                    made_progress |= self.remaining.as_ref() != Some(&remaining)
                }
                Ok(rows) => return Ok(rows),
                Err(error) if made_progress && error.code != ProblemCode::Compacted => break,
                Err(error) => return Err(error),
            }
        }
        Ok(Vec::new())
    }

    /// Advances like [`Self::next_page`], but returns only the number of rows. The stores count
    /// them if the scan is an ascending snapshot without a limit.
    pub(crate) async fn count_next(
        &mut self,
        sender: &RequestSender,
        deadline: Instant,
    ) -> Result<u64, RequestError> {
        if let (Some(span), Some(revision)) = (&self.remaining, self.revision())
            && self.options.limit == usize::MAX
            && !self.options.reverse
        {
            let (count, rest) = count::count_next(sender, span, revision, deadline).await?;
            self.remaining = rest;
            return Ok(count);
        }
        let rows = self.next_page(sender, MAX_SCAN_PAGE_BYTES, deadline);
        Ok(rows.await?.len() as u64)
    }

    /// Reads one page from the next range in scan order.
    async fn read_page(
        &mut self,
        sender: &RequestSender,
        remaining: &Span,
        max_bytes: usize,
        deadline: Instant,
    ) -> Result<Vec<Row>, RequestError> {
        let read_consistency = self.options.read_consistency;
        let mut page = self.page_op(sender, remaining, max_bytes);
        let mut response = match read_consistency.consistency {
            // The store chooses the revision of the first page. Read all later pages at it.
            consistency if consistency.is_chosen_by_store() => {
                let (revision, response) = latest::read(sender, &mut page, deadline).await?;
                self.options.read_consistency.consistency = consistency.at(revision);
                response
            }
            _ => page.send(sender, deadline).await?,
        };

        // If the replica was too stale, first try a stale read on the leader. That is usually fresh
        // enough and, unlike a linearizable read, needs no sequencer call.
        for consistency in [Consistency::Stale, Consistency::Linearizable] {
            if read_consistency.is_exceeded_by(response.staleness_ms) {
                (page.consistency, page.selector) = (consistency, ReplicaSelector::Leader);
                response = page.send(sender, deadline).await?;
            }
        }

        // The store has counted keys after the last row, so continue after those.
        if let Some(rest) = response.rest.take() {
            (self.counted, response.resume_key) = (Some(rest.count), rest.resume_key);
        }
        self.staleness_ms = self.staleness_ms.max(response.staleness_ms);
        self.remaining = page.remaining_after(&response);
        self.rows_left -= response.rows.len().min(self.rows_left);
        // An empty page with a resume key ended among deleted rows, so the range has more to read.
        let is_range_empty = response.rows.is_empty() && response.resume_key.is_none();
        self.probe_width = if is_range_empty { 2 } else { 1 };
        Ok(response.rows)
    }

    fn page_op(&self, sender: &RequestSender, remaining: &Span, max_bytes: usize) -> ScanPageOp {
        let consistency = self.options.read_consistency.consistency;
        ScanPageOp {
            remaining: remaining.clone(),
            requested: remaining.clone(),
            reverse: self.options.reverse,
            keys_only: self.options.keys_only,
            consistency,
            selector: sender.selector_for(consistency),
            limit: self.rows_left.min(MAX_SCAN_PAGE_ROWS) as u32,
            max_bytes: max_bytes.min(MAX_SCAN_PAGE_BYTES) as u32,
            count_rest: self.counted.is_some()
                && !self.options.reverse
                && self.rows_left <= MAX_SCAN_PAGE_ROWS,
        }
    }

    /// Returns the maximum staleness of the pages read so far, in milliseconds, or `None` unless
    /// the scan is stale.
    pub(crate) fn staleness_ms(&self) -> Option<u64> {
        (self.options.read_consistency.consistency == Consistency::Stale)
            .then_some(self.staleness_ms)
    }

    /// Returns the revision of a snapshot scan, once it is known.
    pub(crate) fn revision(&self) -> Option<Revision> {
        self.options.read_consistency.revision()
    }

    /// Returns a cursor to resume from, or `None` if the whole span was read.
    pub(crate) fn cursor(&self) -> Option<ScanCursor> {
        self.remaining.as_ref().map(|remaining| ScanCursor {
            remaining: remaining.clone(),
            reverse: self.options.reverse,
            revision: self.revision(),
        })
    }

    /// Skips the rest of the span.
    pub(crate) fn finish(&mut self) {
        self.remaining = None;
    }

    /// Returns true if the whole span was read or the row limit was reached.
    pub(crate) fn is_finished(&self) -> bool {
        self.remaining.is_none() || self.rows_left == 0
    }

    /// Probes the next ranges for rows and skips the leading empty ones. If all are empty, the next
    /// call probes twice as many. The first range with rows is then read normally.
    async fn skip_empty(
        &mut self,
        sender: &RequestSender,
        remaining: &Span,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let reverse = self.options.reverse;
        let read_consistency = self.options.read_consistency;
        let parts = sender
            .routing
            .split_by_range(remaining, reverse, self.probe_width);
        let probes = parts.iter().map(|part| {
            let mut probe = ScanPageOp {
                keys_only: true,
                limit: 1,
                count_rest: false,
                ..self.page_op(sender, part, MAX_SCAN_PAGE_BYTES)
            };
            async move {
                let response = probe.send(sender, deadline).await?;
                let is_empty =
                    response.rows.is_empty() && probe.remaining_after(&response).is_none();
                Ok((is_empty, response.staleness_ms))
            }
        });

        // The scan has one position, so it can skip only the empty ranges before the first one that
        // has rows, has failed or is too stale.
        let mut skipped = 0;
        for (part, result) in parts.iter().zip(join_all(probes).await) {
            match result {
                Ok((true, staleness_ms)) if !read_consistency.is_exceeded_by(staleness_ms) => {
                    self.staleness_ms = self.staleness_ms.max(staleness_ms);
                    self.remaining = remaining_span(remaining, part, reverse);
                    skipped += 1;
                }
                Err(error) if skipped == 0 => return Err(error),
                Ok(_) | Err(_) => break,
            }
        }

        let all_empty = skipped > 0 && skipped == parts.len();
        self.probe_width = if all_empty {
            (2 * self.probe_width).min(MAX_PROBE_WIDTH)
        } else {
            1
        };
        Ok(())
    }
}

/// Request for one page from the first range, in scan order, of the remaining span.
#[derive(Debug)]
struct ScanPageOp {
    remaining: Span,
    /// Span requested by the last attempt.
    requested: Span,
    reverse: bool,
    keys_only: bool,
    consistency: Consistency,
    selector: ReplicaSelector,
    limit: u32,
    max_bytes: u32,
    /// Asks the store to count the keys after a full page. See `Scanner::with_count`.
    count_rest: bool,
}

impl ScanPageOp {
    /// Sends the request. A linearizable page is a snapshot at the current revision.
    async fn send(
        &mut self,
        sender: &RequestSender,
        deadline: Instant,
    ) -> Result<ScanResponse, RequestError> {
        if self.consistency != Consistency::Linearizable {
            return sender.send(self, deadline).await;
        }
        loop {
            self.consistency = Consistency::Current;
            match latest::read(sender, self, deadline).await {
                // The page waited for so long that its revision was compacted. Any current revision
                // will do, so try again with a new one.
                Err(error) if error.code == ProblemCode::Compacted => {}
                result => return Ok(result?.1),
            }
        }
    }

    /// Returns the span that remains to be read after `response`.
    fn remaining_after(&self, response: &ScanResponse) -> Option<Span> {
        match (&response.resume_key, self.reverse) {
            (Some(key), false) => self.remaining.starting_at(key),
            (Some(key), true) => self.remaining.before(key),
            (None, reverse) => remaining_span(&self.remaining, &self.requested, reverse),
        }
    }

    /// Returns true if `resume` is past the last row and advances the scan.
    fn is_valid_resume_key(&self, rows: &[Row], resume: &Bytes) -> bool {
        let (start, end) = (self.requested.start(), self.requested.end());
        let last = rows.last().map(|row| row.key.as_bytes());
        if self.reverse {
            resume >= start
                && (end.is_empty() || resume < end)
                && !resume.is_empty()
                && last.is_none_or(|last| resume <= last)
        } else {
            resume > start
                && (end.is_empty() || resume <= end)
                && last.is_none_or(|last| resume > last)
        }
    }
}

impl LatestRead for ScanPageOp {
    const LATEST_METHOD: u16 = method::KV_SCAN_LATEST;

    fn consistency(&mut self) -> &mut Consistency {
        &mut self.consistency
    }
}

impl Operation for ScanPageOp {
    type Response = ScanResponse;
    const METHOD: u16 = method::KV_SCAN;

    fn route_key(&self) -> RouteKey<'_> {
        if self.reverse {
            RouteKey::Before(self.remaining.end())
        } else {
            RouteKey::At(self.remaining.start())
        }
    }

    fn selector(&self) -> ReplicaSelector {
        self.selector
    }

    fn lane(&self) -> Lane {
        Lane::Bulk
    }

    fn encode_request(&mut self, route: &CachedRoute) -> Bytes {
        if let Some(in_range) = self.remaining.intersection(&route.span) {
            self.requested = in_range;
        }
        proto::encode(&ScanRequest {
            target: route.target(),
            consistency: self.consistency,
            span: self.requested.clone(),
            reverse: self.reverse,
            keys_only: self.keys_only,
            limit: self.limit,
            max_bytes: self.max_bytes,
            count_rest: self.count_rest,
        })
    }

    /// Rejects a response that would make the scan repeat keys, skip keys or never end.
    fn is_valid_response(&self, response: &ScanResponse) -> bool {
        let rows = &response.rows;
        let ordered = rows.is_sorted_by(|a, b| {
            if self.reverse {
                a.key > b.key
            } else {
                a.key < b.key
            }
        });
        let is_valid_resume = |key: &Option<Bytes>| {
            key.as_ref()
                .is_none_or(|key| self.is_valid_resume_key(rows, key))
        };
        let may_count = self.count_rest && rows.len() == self.limit as usize;
        let mut outermost = rows.first().into_iter().chain(rows.last());
        rows.len() <= self.limit as usize
            && ordered
            && outermost.all(|row| self.requested.contains(row.key.as_bytes()))
            && is_valid_resume(&response.resume_key)
            && response
                .rest
                .as_ref()
                .is_none_or(|rest| may_count && is_valid_resume(&rest.resume_key))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::kv::Record;
    use holdfast_common::types::key::Key;

    use super::*;

    fn span(start: &str, end: &str) -> Span {
        Span::new(start.to_owned(), end.to_owned()).expect("valid span")
    }

    fn page(remaining: Span, requested: Span, reverse: bool) -> ScanPageOp {
        let keys_only = false;
        let consistency = Consistency::Linearizable;
        let selector = ReplicaSelector::Leader;
        ScanPageOp {
            remaining,
            requested,
            reverse,
            keys_only,
            consistency,
            selector,
            limit: 3,
            max_bytes: 100,
            count_rest: false,
        }
    }

    fn response(keys: &[&'static str], resume: Option<&'static str>) -> ScanResponse {
        let record = Record {
            revision: Revision(1),
            create_revision: Revision(1),
            version: 1,
            expires_ms: 0,
            lease: Default::default(),
            value: Bytes::new(),
        };
        let row = |key: &&'static str| Row {
            key: Key::new(*key).expect("valid key"),
            record: record.clone(),
        };
        ScanResponse {
            rows: keys.iter().map(row).collect(),
            resume_key: resume.map(Bytes::from),
            staleness_ms: 0,
            rest: None,
        }
    }

    #[test]
    fn forward_scan_resumes_after_page() {
        let forward = page(span("b", "x"), span("b", "m"), false);
        assert_eq!(
            forward.remaining_after(&response(&["c"], Some("d"))),
            Some(span("d", "x")),
            "within the range"
        );
        assert_eq!(
            forward.remaining_after(&response(&["c"], None)),
            Some(span("m", "x")),
            "in the next range"
        );
        let last = page(span("b", "x"), span("b", "x"), false);
        assert_eq!(last.remaining_after(&response(&["c"], None)), None);
        let to_the_end = page(span("b", ""), span("m", ""), false);
        assert_eq!(to_the_end.remaining_after(&response(&[], None)), None);
        assert_eq!(
            to_the_end.remaining_after(&response(&["n"], Some("o"))),
            Some(span("o", ""))
        );
    }

    #[test]
    fn reverse_scan_resumes_before_page() {
        let reverse = page(span("b", "x"), span("m", "x"), true);
        assert_eq!(
            reverse.remaining_after(&response(&["w"], Some("w"))),
            Some(span("b", "w"))
        );
        assert_eq!(
            reverse.remaining_after(&response(&["w"], None)),
            Some(span("b", "m"))
        );
        let first = page(span("", "x"), span("", "x"), true);
        assert_eq!(first.remaining_after(&response(&["w"], None)), None);
        assert_eq!(
            first.remaining_after(&response(&["w"], Some("w"))),
            Some(span("", "w"))
        );
    }

    #[test]
    fn response_that_repeats_skips_or_loops_is_rejected() {
        let forward = page(span("b", "x"), span("b", "m"), false);
        assert!(forward.is_valid_response(&response(&["b", "c", "d"], Some("e"))));
        assert!(forward.is_valid_response(&response(&[], Some("m"))));
        assert!(forward.is_valid_response(&response(&[], None)));
        assert!(
            !forward.is_valid_response(&response(&["c", "b"], None)),
            "out of order"
        );
        assert!(
            !forward.is_valid_response(&response(&["c", "c"], None)),
            "duplicate key"
        );
        assert!(
            !forward.is_valid_response(&response(&["a"], None)),
            "outside"
        );
        assert!(
            !forward.is_valid_response(&response(&["m"], None)),
            "outside"
        );
        assert!(
            !forward.is_valid_response(&response(&["b", "c", "d", "e"], None)),
            "too many"
        );
        assert!(
            !forward.is_valid_response(&response(&["c"], Some("c"))),
            "would repeat the last row"
        );
        assert!(
            !forward.is_valid_response(&response(&[], Some("b"))),
            "no progress"
        );
        assert!(
            !forward.is_valid_response(&response(&[], Some("n"))),
            "outside the requested span"
        );

        let reverse = page(span("b", "x"), span("m", "x"), true);
        assert!(reverse.is_valid_response(&response(&["w", "n"], Some("n"))));
        assert!(reverse.is_valid_response(&response(&[], Some("m"))));
        assert!(
            !reverse.is_valid_response(&response(&["n", "w"], None)),
            "out of order"
        );
        assert!(
            !reverse.is_valid_response(&response(&["w", "n"], Some("o"))),
            "would repeat the last row"
        );
        assert!(
            !reverse.is_valid_response(&response(&[], Some("x"))),
            "no progress"
        );
        assert!(
            !reverse.is_valid_response(&response(&[], Some("a"))),
            "outside the requested span"
        );
        let whole = page(span("", ""), span("", ""), true);
        assert!(
            !whole.is_valid_response(&response(&[], Some(""))),
            "a reverse scan cannot resume at the end of the key space"
        );
    }
}
