//! Scan pagination: selects the rows of one page and its resume key. Performs no I/O.

use bytes::Bytes;
use holdfast_common::proto::kv::{Consistency, Error, Row, ScanRequest};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::{MAX_SCAN_PAGE_BYTES, MAX_SCAN_PAGE_ROWS};

use super::stale::UNKNOWN_STALENESS_MS;
use crate::failpoint;
use crate::fsm::transactions::Lock;
use crate::storage::corruption::Corruption;
use crate::storage::{keys, record};

/// Maximum number of stored rows visited per page. Expired rows are skipped, and their number is
/// unbounded.
const MAX_VISITED: usize = 4 * MAX_SCAN_PAGE_ROWS;

/// A scan page under construction.
#[derive(Debug)]
pub(crate) struct ScanPage {
    rows: Vec<Row>,
    bytes: usize,
    visited: usize,
    max_rows: usize,
    max_bytes: usize,
    keys_only: bool,
    reverse: bool,
    now_ms: u64,
    resume: Option<Bytes>,
}

impl ScanPage {
    /// Creates an empty page for `request`. TTLs are evaluated at `now_ms`.
    pub(super) fn new(request: &ScanRequest, now_ms: u64) -> Self {
        Self {
            max_rows: (request.limit as usize).clamp(1, MAX_SCAN_PAGE_ROWS),
            keys_only: request.keys_only,
            reverse: request.reverse,
            ..Self::with_max_bytes(request.max_bytes, now_ms)
        }
    }

    /// Creates an empty page for a forward scan with values. `max_bytes` is as in [`ScanRequest`],
    /// and TTLs are evaluated at `now_ms`.
    pub(crate) fn with_max_bytes(max_bytes: u32, now_ms: u64) -> Self {
        Self {
            rows: Vec::new(),
            bytes: 0,
            visited: 0,
            max_rows: MAX_SCAN_PAGE_ROWS,
            max_bytes: (max_bytes as usize).min(MAX_SCAN_PAGE_BYTES),
            keys_only: false,
            reverse: false,
            now_ms,
            resume: None,
        }
    }

    /// Offers the next stored row of the span. Returns false, without adding it, if the page is
    /// already full.
    ///
    /// # Errors
    /// Fails if the row is corrupt.
    pub(crate) fn offer(&mut self, key: Bytes, stored: &Bytes) -> Result<bool, Corruption> {
        if self.is_full() {
            self.end_before(&key);
            return Ok(false);
        }
        self.visited += 1;
        let Some(mut record) = record::decode_live(stored, || self.now_ms)? else {
            return Ok(true);
        };
        if self.keys_only {
            record.value = Bytes::new();
        }
        let key =
            Key::new(key).map_err(|error| Corruption::new("record key", error.to_string()))?;
        self.bytes += key.as_bytes().len() + record.value.len();
        self.rows.push(Row { key, record });
        Ok(true)
    }

    /// Ends the page so that the next one starts with `key`.
    pub(super) fn end_before(&mut self, key: &Bytes) {
        self.resume = Some(resume_key(key, self.reverse));
    }

    /// Returns the number of rows on the page.
    pub(super) fn row_count(&self) -> usize {
        self.rows.len()
    }

    /// Returns the rows and the resume key for the next page.
    pub(crate) fn finish(self) -> (Vec<Row>, Option<Bytes>) {
        (self.rows, self.resume)
    }

    fn is_full(&self) -> bool {
        self.rows.len() >= self.max_rows
            || self.visited >= MAX_VISITED
            || (self.bytes >= self.max_bytes && !self.rows.is_empty())
    }
}

/// The part of the requested span that one page covers: its first part in scan order.
#[derive(Debug)]
pub(super) struct VisibleSpan<'a> {
    request: &'a ScanRequest,
    /// The covered span.
    pub(super) span: Span,
    /// Resume key for the next page. `None` if this is the whole requested span.
    pub(super) resume: Option<Bytes>,
    /// Staleness to report in the response.
    pub(super) staleness_ms: u64,
}

impl<'a> VisibleSpan<'a> {
    /// Covers the whole requested span.
    pub(super) fn whole(request: &'a ScanRequest, staleness_ms: u64) -> Self {
        Self {
            request,
            span: request.span.clone(),
            resume: None,
            staleness_ms,
        }
    }

    /// Truncates the span at `resume`. Returns false and changes nothing if the span would be
    /// empty.
    pub(super) fn end_at(&mut self, resume: Bytes) -> bool {
        let part = if self.request.reverse {
            Span::new(resume.clone(), self.span.end().clone())
        } else {
            Span::new(self.span.start().clone(), resume.clone())
        };
        let Ok(part) = part else { return false };
        (self.span, self.resume) = (part, Some(resume));
        true
    }

    /// Truncates the span before `key`, which a transaction has locked. A stale read sees the key
    /// anyway and reports unknown staleness.
    ///
    /// # Errors
    /// Returns the lock conflict if the span would be empty.
    pub(super) fn stop_at_lock(&mut self, key: &Key, lock: &Lock) -> Result<(), Error> {
        if failpoint::locks_are_ignored() {
            return Ok(());
        }
        if self.request.consistency == Consistency::Stale {
            self.staleness_ms = UNKNOWN_STALENESS_MS;
            return Ok(());
        }
        if self.end_at(resume_key(key.as_bytes(), self.request.reverse)) {
            Ok(())
        } else {
            Err(lock.conflict_error(key))
        }
    }
}

/// Returns the resume key of a page that ends just before `key` in scan order.
pub(super) fn resume_key(key: &Bytes, reverse: bool) -> Bytes {
    if reverse {
        keys::successor(key)
    } else {
        key.clone()
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use holdfast_common::proto::kv::TargetRange;
    use holdfast_common::proto::txn::TxnId;
    use holdfast_common::types::ids::RangeId;
    use holdfast_common::types::revision::Revision;

    use super::*;
    use crate::storage::record::Header;

    fn request(limit: u32, max_bytes: u32, reverse: bool) -> ScanRequest {
        ScanRequest {
            target: TargetRange {
                range: RangeId(1),
                bounds: 1,
            },
            consistency: Consistency::Linearizable,
            span: Span::everything(),
            reverse,
            keys_only: false,
            limit,
            max_bytes,
        }
    }

    fn stored(value: &str, expires_ms: u64) -> Bytes {
        let mut buffer = BytesMut::new();
        Header {
            revision: Revision(1),
            expires_ms,
        }
        .put(&mut buffer);
        buffer.extend_from_slice(value.as_bytes());
        buffer.freeze()
    }

    /// Returns the part of `span` that remains after a page that stopped at `resume`.
    fn remaining_span(span: &Span, resume: &Bytes, reverse: bool) -> Option<Span> {
        if reverse {
            Span::new(span.start().clone(), resume.clone()).ok()
        } else {
            Span::new(resume.clone(), span.end().clone()).ok()
        }
    }

    /// Scans `keys` page by page and returns the keys of each page.
    fn pages(mut keys: Vec<(&'static str, Bytes)>, request: &ScanRequest) -> Vec<Vec<String>> {
        if request.reverse {
            keys.reverse();
        }
        let mut span = Some(request.span.clone());
        let mut pages = Vec::new();
        while let Some(current) = span {
            let mut page = ScanPage::new(request, 1_000);
            for (key, stored) in keys
                .iter()
                .filter(|(key, _)| current.contains(key.as_bytes()))
            {
                if !page
                    .offer(Bytes::from_static(key.as_bytes()), stored)
                    .unwrap()
                {
                    break;
                }
            }
            let (rows, resume) = page.finish();
            pages.push(rows.iter().map(|row| row.key.to_string()).collect());
            span = resume.and_then(|resume| remaining_span(&current, &resume, request.reverse));
        }
        pages
    }

    fn rows() -> Vec<(&'static str, Bytes)> {
        vec![
            ("a", stored("1", 0)),
            ("b", stored("2", 500)),
            ("c", stored("3", 2_000)),
            ("d", stored("4", 0)),
        ]
    }

    #[test]
    fn pages_have_no_gaps_or_overlaps() {
        assert_eq!(
            pages(rows(), &request(2, 1_000, false)),
            [vec!["a", "c"], vec!["d"]]
        );
        assert_eq!(
            pages(rows(), &request(2, 1_000, true)),
            [vec!["d", "c"], vec!["a"]]
        );
        assert_eq!(
            pages(rows(), &request(1, 1_000, true)),
            [vec!["d"], vec!["c"], vec!["a"]]
        );
        assert_eq!(
            pages(rows(), &request(10, 1_000, false)),
            [vec!["a", "c", "d"]]
        );
    }

    #[test]
    fn page_ends_before_locked_key() {
        let span = |start: &'static str, end: &'static str| Span::new(start, end).unwrap();
        let key = |name: &'static str| Key::new(name).unwrap();
        let lock = Lock {
            txn: TxnId {
                started_at: Revision(1),
                router: 1,
            },
            anchor: key("a"),
            blocks_reads: true,
        };
        let visible = |all, reverse, locked| {
            let request = ScanRequest {
                span: all,
                ..request(10, 100, reverse)
            };
            let mut visible = VisibleSpan::whole(&request, 0);
            let result = visible.stop_at_lock(&key(locked), &lock);
            result.map(|()| (visible.span, visible.resume.expect("the span is truncated")))
        };
        let all = || span("b", "y");
        assert_eq!(visible(all(), false, "c"), Ok((span("b", "c"), "c".into())));
        assert_eq!(
            visible(all(), true, "c"),
            Ok((span("c\0", "y"), "c\0".into()))
        );
        let unbounded = visible(Span::everything(), true, "x");
        assert_eq!(unbounded, Ok((span("x\0", ""), "x\0".into())));
        // The locked key is the first in scan order.
        assert_eq!(
            visible(all(), false, "b"),
            Err(lock.conflict_error(&key("b")))
        );
        assert_eq!(
            visible(span("b", "x\0"), true, "x"),
            Err(lock.conflict_error(&key("x")))
        );
    }

    #[test]
    fn page_exceeds_byte_limit_by_at_most_one_row() {
        assert_eq!(
            pages(rows(), &request(10, 3, false)),
            [vec!["a", "c"], vec!["d"]]
        );
        assert_eq!(
            pages(rows(), &request(10, 0, false)),
            [vec!["a"], vec!["c"], vec!["d"]]
        );
    }

    #[test]
    fn keys_only_omits_values() {
        let mut page = ScanPage::new(
            &ScanRequest {
                keys_only: true,
                ..request(10, 100, false)
            },
            1_000,
        );
        page.offer(Bytes::from_static(b"a"), &stored("value", 0))
            .unwrap();
        assert!(page.finish().0[0].record.value.is_empty());
    }

    #[test]
    fn page_skips_bounded_number_of_expired_rows() {
        let mut page = ScanPage::new(&request(10, 100, false), 1_000);
        let expired = stored("1", 1);
        let mut visited = 0;
        while page
            .offer(Bytes::from(format!("{visited:08}")), &expired)
            .unwrap()
        {
            visited += 1;
        }
        assert_eq!(visited, MAX_VISITED);
        let (rows, resume) = page.finish();
        assert!(rows.is_empty() && resume == Some(Bytes::from(format!("{visited:08}"))));
    }
}
