//! One page of a scan: which rows are on it, and where the next one begins. Pure.

use bytes::Bytes;
use holdfast_common::proto::kv::{Consistency, Error, Row, ScanRequest};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::{MAX_SCAN_PAGE_BYTES, MAX_SCAN_PAGE_ROWS};

use crate::failpoint;
use crate::fsm::transactions::Lock;
use crate::replica::stale_read::UNKNOWN_MS;
use crate::storage::corruption::Damage;
use crate::storage::record;

/// Most stored rows that one page looks at: expired ones are passed over, and there may be any number of them.
const MAX_VISITED: usize = 4 * MAX_SCAN_PAGE_ROWS;

/// A page being filled.
#[derive(Debug)]
pub(crate) struct Page {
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

impl Page {
    /// An empty page for a request, as of `now_ms`.
    pub(super) fn new(request: &ScanRequest, now_ms: u64) -> Self {
        Self {
            max_rows: (request.limit as usize).clamp(1, MAX_SCAN_PAGE_ROWS),
            keys_only: request.keys_only,
            reverse: request.reverse,
            ..Self::of(request.max_bytes, now_ms)
        }
    }

    /// An empty page for whole rows from the start on, as of `now_ms`; `max_bytes` as in a [`ScanRequest`].
    pub(crate) fn of(max_bytes: u32, now_ms: u64) -> Self {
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

    /// Offers the next stored row of the span. False when the page was full without it: nothing more is taken.
    ///
    /// # Errors
    /// The row does not decode.
    pub(crate) fn offer(&mut self, key: Bytes, stored: &Bytes) -> Result<bool, Damage> {
        if self.is_full() {
            self.resume = Some(if self.reverse { just_behind(&key) } else { key });
            return Ok(false);
        }
        self.visited += 1;
        let Some(mut record) = record::decode_live(stored, || self.now_ms)? else {
            return Ok(true);
        };
        if self.keys_only {
            record.value = Bytes::new();
        }
        let key = Key::new(key).map_err(|error| Damage::new("record's key", error.to_string()))?;
        self.bytes += key.as_bytes().len() + record.value.len();
        self.rows.push(Row { key, record });
        Ok(true)
    }

    /// The rows, and where a next page has to go on.
    pub(crate) fn finish(self) -> (Vec<Row>, Option<Bytes>) {
        (self.rows, self.resume)
    }

    fn is_full(&self) -> bool {
        self.rows.len() >= self.max_rows
            || self.visited >= MAX_VISITED
            || (self.bytes >= self.max_bytes && !self.rows.is_empty())
    }
}

/// The part of what was asked for that a page shows: the one that it comes to first.
#[derive(Debug)]
pub(super) struct Shown<'a> {
    request: &'a ScanRequest,
    /// That part.
    pub(super) span: Span,
    /// Where the next page goes on; none if this part is all.
    pub(super) resume: Option<Bytes>,
    /// As in the answer.
    pub(super) staleness_ms: u64,
}

impl<'a> Shown<'a> {
    /// All that is asked for.
    pub(super) fn all_of(request: &'a ScanRequest, staleness_ms: u64) -> Self {
        Self {
            request,
            span: request.span.clone(),
            resume: None,
            staleness_ms,
        }
    }

    /// Ends it where the next page goes on. False, and nothing has changed, if nothing would be left.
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

    /// Ends it before a key in it that a transaction hides. Who reads what may be stale sees the key all the same, and is told that it
    /// may be of any age.
    ///
    /// # Errors
    /// Nothing would be left.
    pub(super) fn hide(&mut self, key: &Key, lock: &Lock) -> Result<(), Error> {
        if failpoint::locks_are_ignored() {
            return Ok(());
        }
        if self.request.consistency == Consistency::Stale {
            self.staleness_ms = UNKNOWN_MS;
            return Ok(());
        }
        let hidden = key.as_bytes();
        let resume = if self.request.reverse {
            just_behind(hidden)
        } else {
            hidden.clone()
        };
        if self.end_at(resume) {
            Ok(())
        } else {
            Err(lock.met(key))
        }
    }
}

/// The exclusive end of a span that still holds `key`.
fn just_behind(key: &Bytes) -> Bytes {
    let mut end = Vec::with_capacity(key.len() + 1);
    end.extend_from_slice(key);
    end.push(0);
    Bytes::from(end)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use holdfast_common::proto::kv::Target;
    use holdfast_common::proto::txn::TxnId;
    use holdfast_common::types::ids::RangeId;
    use holdfast_common::types::revision::Revision;

    use super::*;
    use crate::storage::record::Header;

    fn request(limit: u32, max_bytes: u32, reverse: bool) -> ScanRequest {
        ScanRequest {
            target: Target {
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

    /// The part of `span` that a page which stopped at `resume` left.
    fn rest(span: &Span, resume: &Bytes, reverse: bool) -> Option<Span> {
        if reverse {
            Span::new(span.start().clone(), resume.clone()).ok()
        } else {
            Span::new(resume.clone(), span.end().clone()).ok()
        }
    }

    /// Reads all of `keys`, page by page, and says which keys each page had.
    fn pages(mut keys: Vec<(&'static str, Bytes)>, request: &ScanRequest) -> Vec<Vec<String>> {
        if request.reverse {
            keys.reverse();
        }
        let mut span = Some(request.span.clone());
        let mut pages = Vec::new();
        while let Some(current) = span {
            let mut page = Page::new(request, 1_000);
            for (key, stored) in keys.iter().filter(|(key, _)| current.contains(key.as_bytes())) {
                if !page.offer(Bytes::from_static(key.as_bytes()), stored).unwrap() {
                    break;
                }
            }
            let (rows, resume) = page.finish();
            pages.push(rows.iter().map(|row| row.key.to_string()).collect());
            span = resume.and_then(|resume| rest(&current, &resume, request.reverse));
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
    fn pages_meet_without_a_gap_or_an_overlap() {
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
        assert_eq!(pages(rows(), &request(10, 1_000, false)), [vec!["a", "c", "d"]]);
    }

    #[test]
    fn a_hidden_key_ends_the_page_before_it() {
        let span = |start: &'static str, end: &'static str| Span::new(start, end).unwrap();
        let key = |name: &'static str| Key::new(name).unwrap();
        let lock = Lock {
            txn: TxnId {
                begun: Revision(1),
                router: 1,
            },
            anchor: key("a"),
            hides: true,
        };
        let shown = |all, reverse, hidden| {
            let request = ScanRequest {
                span: all,
                ..request(10, 100, reverse)
            };
            let mut shown = Shown::all_of(&request, 0);
            let left = shown.hide(&key(hidden), &lock);
            left.map(|()| (shown.span, shown.resume.expect("it is cut")))
        };
        let all = || span("b", "y");
        assert_eq!(shown(all(), false, "c"), Ok((span("b", "c"), "c".into())));
        assert_eq!(shown(all(), true, "c"), Ok((span("c\0", "y"), "c\0".into())));
        let endless = shown(Span::everything(), true, "x");
        assert_eq!(endless, Ok((span("x\0", ""), "x\0".into())));
        // There it is the first key of all.
        assert_eq!(shown(all(), false, "b"), Err(lock.met(&key("b"))));
        assert_eq!(shown(span("b", "x\0"), true, "x"), Err(lock.met(&key("x"))));
    }

    #[test]
    fn bytes_are_exceeded_by_at_most_one_row_and_a_page_is_never_empty() {
        assert_eq!(pages(rows(), &request(10, 3, false)), [vec!["a", "c"], vec!["d"]]);
        assert_eq!(
            pages(rows(), &request(10, 0, false)),
            [vec!["a"], vec!["c"], vec!["d"]]
        );
    }

    #[test]
    fn values_stay_behind_when_only_keys_are_asked_for() {
        let mut page = Page::new(
            &ScanRequest {
                keys_only: true,
                ..request(10, 100, false)
            },
            1_000,
        );
        page.offer(Bytes::from_static(b"a"), &stored("value", 0)).unwrap();
        assert!(page.finish().0[0].record.value.is_empty());
    }

    #[test]
    fn a_page_passes_over_a_bounded_number_of_expired_rows() {
        let mut page = Page::new(&request(10, 100, false), 1_000);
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
