//! Scan pagination: selects the rows of one page and its resume key. Performs no I/O.

use bytes::Bytes;
use holdfast_common::proto::kv::{Row, ScanRequest};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::{MAX_SCAN_PAGE_BYTES, MAX_SCAN_PAGE_ROWS};

use crate::storage::corruption::Corruption;
use crate::storage::engine::Error;
use crate::storage::keys;
use crate::storage::record::StoredRecord;

/// A scan page under construction.
#[derive(Debug)]
pub(crate) struct ScanPage {
    rows: Vec<Row>,
    bytes: usize,
    max_rows: usize,
    max_bytes: usize,
    keys_only: bool,
    reverse: bool,
    resume: Option<Bytes>,
}

impl ScanPage {
    /// Creates an empty page for `request`.
    pub(super) fn new(request: &ScanRequest) -> Self {
        Self {
            rows: Vec::new(),
            bytes: 0,
            max_rows: (request.limit as usize).clamp(1, MAX_SCAN_PAGE_ROWS),
            max_bytes: (request.max_bytes as usize).min(MAX_SCAN_PAGE_BYTES),
            keys_only: request.keys_only,
            reverse: request.reverse,
            resume: None,
        }
    }

    /// Offers the next stored row of the span. Returns false, without adding it, if the page is
    /// already full. A large value is stored in a separate *value row*, which this reads with
    /// `get`.
    ///
    /// # Errors
    /// Fails if the row is corrupt, or if `get` fails.
    pub(crate) fn offer(
        &mut self,
        key: Bytes,
        stored: Bytes,
        get: impl FnOnce(&[u8]) -> Result<Option<Bytes>, Error>,
    ) -> Result<bool, Error> {
        if self.is_full() {
            self.end_before(&key);
            return Ok(false);
        }
        let stored = StoredRecord::decode(stored)?;
        let mut key =
            Key::new(key).map_err(|error| Corruption::new("record key", error.to_string()))?;
        let record = if self.keys_only {
            // A slice of an SST block would keep the value in memory, outside the page's limit.
            key = key.copied();
            stored.without_value()
        } else {
            stored.load(key.as_bytes(), get)?
        };
        self.bytes += key.as_bytes().len() + record.value.len();
        self.rows.push(Row { key, record });
        Ok(true)
    }

    /// Ends the page so that the next one starts with `key`.
    pub(super) fn end_before(&mut self, key: &Bytes) {
        self.resume = Some(resume_key(key, self.reverse));
    }

    /// Returns the rows and the resume key for the next page.
    pub(crate) fn finish(self) -> (Vec<Row>, Option<Bytes>) {
        (self.rows, self.resume)
    }

    fn is_full(&self) -> bool {
        self.rows.len() >= self.max_rows || (self.bytes >= self.max_bytes && !self.rows.is_empty())
    }
}

/// Returns the part of `span` that a page covers if the next page starts at `resume`, or `None` if
/// that part is empty.
pub(super) fn span_before(span: &Span, resume: &Bytes, reverse: bool) -> Option<Span> {
    if reverse {
        Span::new(resume.clone(), span.end().clone()).ok()
    } else {
        Span::new(span.start().clone(), resume.clone()).ok()
    }
}

/// Returns the resume key of a page that ends just before `key` in scan order. In a forward scan,
/// that is the start of the remaining span. In a reverse scan, it is its exclusive end, and so the
/// successor of `key`.
pub(super) fn resume_key(key: &Bytes, reverse: bool) -> Bytes {
    if reverse {
        keys::successor(key)
    } else {
        key.clone()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::kv::{Consistency, TargetRange};
    use holdfast_common::types::ids::{LeaseId, RangeId};
    use holdfast_common::types::revision::Revision;

    use super::*;
    use crate::storage::record::Header;

    fn request(limit: u32, max_bytes: u32, reverse: bool) -> ScanRequest {
        ScanRequest {
            target: TargetRange {
                range: RangeId(1),
                bounds: 1,
            },
            consistency: Consistency::Stale,
            span: Span::everything(),
            reverse,
            keys_only: false,
            limit,
            max_bytes,
            count_rest: false,
        }
    }

    fn stored(value: &str, expires_ms: u64) -> Bytes {
        let header = Header {
            revision: Revision(1),
            create_revision: Revision(1),
            version: 1,
            expires_ms,
            lease: LeaseId::NONE,
        };
        StoredRecord::new(header, value.as_bytes(), header.revision).into_bytes()
    }

    /// Scans `keys` page by page and returns the keys of each page.
    fn pages(mut keys: Vec<(&'static str, Bytes)>, request: &ScanRequest) -> Vec<Vec<String>> {
        if request.reverse {
            keys.reverse();
        }
        let mut span = Some(request.span.clone());
        let mut pages = Vec::new();
        while let Some(current) = span {
            let mut page = ScanPage::new(request);
            for (key, stored) in keys
                .iter()
                .filter(|(key, _)| current.contains(key.as_bytes()))
            {
                if !page
                    .offer(Bytes::from_static(key.as_bytes()), stored.clone(), |_| {
                        Ok(None)
                    })
                    .unwrap()
                {
                    break;
                }
            }
            let (rows, resume) = page.finish();
            pages.push(rows.iter().map(|row| row.key.to_string()).collect());
            span = resume.and_then(|resume| span_before(&current, &resume, !request.reverse));
        }
        pages
    }

    fn rows() -> Vec<(&'static str, Bytes)> {
        vec![
            ("a", stored("1", 0)),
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
        let before = |all, reverse, locked: &'static str| {
            span_before(&all, &resume_key(&locked.into(), reverse), reverse)
        };
        assert_eq!(before(span("b", "y"), false, "c"), Some(span("b", "c")));
        assert_eq!(before(span("b", "y"), true, "c"), Some(span("c\0", "y")));
        assert_eq!(before(Span::everything(), true, "x"), Some(span("x\0", "")));
        // The locked key is the first in scan order.
        assert_eq!(before(span("b", "y"), false, "b"), None);
        assert_eq!(before(span("b", "x\0"), true, "x"), None);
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
        let mut page = ScanPage::new(&ScanRequest {
            keys_only: true,
            ..request(10, 100, false)
        });
        let stored = StoredRecord::decode(stored(&"v".repeat(5_000), 0))
            .unwrap()
            .disk_form();
        page.offer(Bytes::from_static(b"a"), stored, |_| {
            panic!("the value row was read")
        })
        .unwrap();
        assert!(page.finish().0[0].record.value.is_empty());
    }

    #[test]
    fn keys_only_rows_do_not_pin_their_block() {
        let mut page = ScanPage::new(&ScanRequest {
            keys_only: true,
            ..request(10, 100, false)
        });
        let block = Bytes::from([&b"a"[..], &stored("value", 0)[..]].concat());
        assert!(
            page.offer(block.slice(..1), block.slice(1..), |_| Ok(None))
                .unwrap()
        );
        assert!(block.is_unique());
        assert_eq!(page.finish().0[0].key, Key::new("a").unwrap());
    }
}
