//! Filters, sorts and limits the rows of a Range request. Performs no I/O.
//!
//! The caller scans the span in key order, and *offers* the rows to a `Selection` for as long as it
//! wants more. The selection keeps only the rows that can still be within the request's limit.

use std::mem;

use bytes::Bytes;
use holdfast_grpc::etcdserverpb::range_request::{SortOrder, SortTarget};
use holdfast_grpc::etcdserverpb::{RangeRequest, RangeResponse};
use holdfast_grpc::mvccpb::KeyValue;

/// The rows that can still be in the result, among those offered so far.
#[derive(Clone)]
pub(super) struct Selection {
    request: RangeRequest,
    limit: usize,
    /// Rows that sort equally are in scan order.
    rows: Vec<KeyValue>,
    /// Number of rows that have passed the filters.
    matched: usize,
    /// Size of the keys and values in `rows`.
    bytes: usize,
}

impl Selection {
    pub(super) fn new(request: &RangeRequest) -> Self {
        let limit = usize::try_from(request.limit)
            .ok()
            .filter(|limit| *limit > 0);
        Self {
            request: request.clone(),
            limit: limit.unwrap_or(usize::MAX),
            rows: Vec::new(),
            matched: 0,
            bytes: 0,
        }
    }

    /// Returns true if rows must be offered in descending key order.
    pub(super) fn is_reverse(&self) -> bool {
        self.request.sort_target() == SortTarget::Key
            && self.request.sort_order() == SortOrder::Descend
    }

    pub(super) fn needs_values(&self) -> bool {
        let request = &self.request;
        !request.count_only && (!request.keys_only || request.sort_target() == SortTarget::Value)
    }

    /// Returns the maximum number of further rows that can affect the result.
    pub(super) fn rows_wanted(&self) -> usize {
        let wanted = match (self.request.sort_target(), self.request.sort_order()) {
            _ if self.request.count_only => 0,
            // In key order, one match beyond the limit is enough to set `more`.
            (SortTarget::Key, _) if self.matched > self.limit => 0,
            // The filters may reject any number of rows.
            _ if self.has_filters() => usize::MAX,
            // Without filters, `more` follows from the count that `finish` gets.
            (SortTarget::Key, _) => self.limit,
            // With a target but no order, etcd sorts only the first `limit + 1` keys.
            (_, SortOrder::None) => self.limit.saturating_add(1),
            _ => usize::MAX,
        };
        wanted.saturating_sub(self.matched)
    }

    /// Returns the number of buffered rows, and the bytes of their keys and values.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.rows.len(), self.bytes)
    }

    /// Offers the next rows in scan order.
    pub(super) fn offer(&mut self, rows: impl ExactSizeIterator<Item = KeyValue>) {
        let is_sorted = self.request.sort_target() == SortTarget::Key;
        let [modified, created] = self.filters();
        let passes = |(min, max), revision| revision >= min && (max == 0 || revision <= max);

        if !self.has_filters() {
            self.rows.reserve(rows.len());
        }
        for row in rows {
            if passes(modified, row.mod_revision) && passes(created, row.create_revision) {
                self.matched += 1;
                if !is_sorted || self.matched <= self.limit {
                    self.bytes += row_bytes(&row);
                    self.rows.push(row);
                }
            }
        }

        // Allowing some excess rows amortizes the cost of sorting.
        if self.rows.len().saturating_sub(self.limit) > self.limit / 4 {
            self.sort_and_truncate();
        }
    }

    /// Removes the buffered rows. If the order is by key, they are the next rows of the result.
    pub(super) fn take_rows(&mut self) -> Vec<KeyValue> {
        self.bytes = 0;
        mem::take(&mut self.rows)
    }

    fn sort_and_truncate(&mut self) {
        let compare: fn(&KeyValue, &KeyValue) -> _ = match self.request.sort_target() {
            SortTarget::Key => return,
            SortTarget::Version => |a, b| a.version.cmp(&b.version),
            SortTarget::Create => |a, b| a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => |a, b| a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => |a, b| a.value.cmp(&b.value),
        };
        match self.request.sort_order() {
            SortOrder::None | SortOrder::Ascend => self.rows.sort_by(compare),
            SortOrder::Descend => self.rows.sort_by(|a, b| compare(b, a)),
        }
        self.rows.truncate(self.limit);
        self.rows.shrink_to(2 * self.rows.len());
        self.bytes = self.rows.iter().map(row_bytes).sum();
    }

    /// Returns the response, without a header, for a span that has `count` keys.
    pub(super) fn finish(mut self, count: u64) -> RangeResponse {
        let matched = if self.has_filters() {
            self.matched as u64
        } else {
            count
        };
        self.sort_and_truncate();
        let mut kvs = self.take_rows();
        if self.request.keys_only && self.needs_values() {
            kvs.iter_mut().for_each(|row| row.value = Bytes::new());
        }
        RangeResponse {
            header: None,
            kvs,
            more: !self.request.count_only && matched > self.limit as u64,
            count: count.cast_signed(),
        }
    }

    /// Returns the inclusive bounds on the mod and create revisions. Zero is no bound.
    fn filters(&self) -> [(i64, i64); 2] {
        let request = &self.request;
        [
            (request.min_mod_revision, request.max_mod_revision),
            (request.min_create_revision, request.max_create_revision),
        ]
    }

    fn has_filters(&self) -> bool {
        self.filters() != [(0, 0); 2]
    }
}

fn row_bytes(row: &KeyValue) -> usize {
    row.key.len() + row.value.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selection_reads_and_keeps_only_what_it_needs() {
        use SortOrder::{Ascend, Descend, None};
        use SortTarget::{Create, Key};
        // The target, order and maximum create revision; then the keys, `more` and the rows read.
        for (target, order, max_create_revision, keys, more, read) in [
            (Key, None, 0, "ab", true, 2),
            (Key, Descend, 0, "ed", true, 2),
            (Key, None, 5, "ab", true, 3),
            (Key, None, 3, "ce", false, 5),
            (Key, None, -1, "", false, 5),
            (Create, Ascend, 0, "ec", true, 5),
            (Create, Descend, 0, "ad", true, 5),
            (Create, Descend, 4, "bc", true, 5),
            (Create, None, 0, "cb", true, 3),
            (Create, None, 9, "ec", true, 5),
        ] {
            let request = RangeRequest {
                limit: 2,
                sort_target: target.into(),
                sort_order: order.into(),
                max_create_revision,
                ..Default::default()
            };
            let mut selection = Selection::new(&request);
            let mut rows = vec![("e", 1), ("d", 5), ("c", 3), ("b", 4), ("a", 5)];
            if selection.is_reverse() {
                rows.reverse();
            }
            while let Some((key, create_revision)) = rows.pop_if(|_| selection.rows_wanted() > 0) {
                selection.offer(std::iter::once(KeyValue {
                    key: key.into(),
                    create_revision,
                    ..Default::default()
                }));
                assert!(selection.size() <= (2, 2));
            }
            let response = selection.finish(5);
            let found = String::from_iter(response.kvs.iter().map(|row| char::from(row.key[0])));
            let actual = (&*found, response.more, 5 - rows.len());
            assert_eq!(actual, (keys, more, read), "{request:?}");
        }
    }
}
