//! Filters, sorts and limits the rows of a Range request. Performs no I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_grpc::etcdserverpb::range_request::{SortOrder, SortTarget};
use holdfast_grpc::etcdserverpb::{RangeRequest, RangeResponse};
use holdfast_grpc::mvccpb::KeyValue;

/// Approximate memory of a buffered row beyond its key and value.
pub(super) const ROW_OVERHEAD_BYTES: usize = 256;

/// The sorted field of a row, as a number or as bytes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Ascending((i64, Bytes)),
    Descending(Reverse<(i64, Bytes)>),
}

/// The rows that sort first among those offered so far, up to the request's limit.
pub(super) struct Selection<'a> {
    request: &'a RangeRequest,
    limit: usize,
    /// Rows by rank, and then in scan order.
    rows: BTreeMap<(Rank, usize), KeyValue>,
    /// Number of rows that have passed the filters.
    matched: usize,
    bytes: usize,
}

impl<'a> Selection<'a> {
    pub(super) fn new(request: &'a RangeRequest) -> Self {
        let limit = usize::try_from(request.limit)
            .ok()
            .filter(|limit| *limit > 0);
        Self {
            request,
            limit: limit.unwrap_or(usize::MAX),
            rows: BTreeMap::new(),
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
        !self.request.keys_only || self.request.sort_target() == SortTarget::Value
    }

    /// Returns the maximum number of further rows that can affect the result.
    pub(super) fn rows_wanted(&self) -> usize {
        let wanted = match (self.request.sort_target(), self.request.sort_order()) {
            _ if self.request.count_only => 0,
            (SortTarget::Key, _) if self.matched > self.limit => 0,
            _ if self.has_filters() => usize::MAX,
            (SortTarget::Key, _) => self.limit,
            // With a target but no order, etcd sorts only the first `limit + 1` keys.
            (_, SortOrder::None) => self.limit.saturating_add(1),
            _ => usize::MAX,
        };
        wanted.saturating_sub(self.matched)
    }

    /// Returns the approximate memory of the selected rows.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Offers the next row in scan order.
    pub(super) fn offer(&mut self, row: KeyValue) {
        let mut filters = self
            .filters()
            .into_iter()
            .zip([row.mod_revision, row.create_revision]);
        if filters.any(|((min, max), revision)| revision < min || (max != 0 && revision > max)) {
            return;
        }
        let field = match self.request.sort_target() {
            SortTarget::Key => (0, Bytes::new()),
            SortTarget::Version => (row.version, Bytes::new()),
            SortTarget::Create => (row.create_revision, Bytes::new()),
            SortTarget::Mod => (row.mod_revision, Bytes::new()),
            SortTarget::Value => (0, row.value.clone()),
        };
        let rank = match self.request.sort_order() {
            SortOrder::None | SortOrder::Ascend => Rank::Ascending(field),
            SortOrder::Descend => Rank::Descending(Reverse(field)),
        };
        let size = |row: &KeyValue| ROW_OVERHEAD_BYTES + row.key.len() + row.value.len();
        self.matched += 1;
        self.bytes += size(&row);
        self.rows.insert((rank, self.matched), row);
        if self.rows.len() > self.limit
            && let Some((_, worst)) = self.rows.pop_last()
        {
            self.bytes -= size(&worst);
        }
    }

    /// Returns the response, without a header, for a span that has `count` keys.
    pub(super) fn finish(self, count: u64) -> RangeResponse {
        let matched = if self.has_filters() {
            self.matched as u64
        } else {
            count
        };
        let mut kvs = Vec::from_iter(self.rows.into_values());
        if self.request.keys_only {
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
        let request = self.request;
        [
            (request.min_mod_revision, request.max_mod_revision),
            (request.min_create_revision, request.max_create_revision),
        ]
    }

    fn has_filters(&self) -> bool {
        self.filters() != [(0, 0); 2]
    }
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
                selection.offer(KeyValue {
                    key: key.into(),
                    create_revision,
                    ..Default::default()
                });
                assert!(selection.bytes() <= 2 * (ROW_OVERHEAD_BYTES + 1));
            }
            let response = selection.finish(5);
            let found = String::from_iter(response.kvs.iter().map(|row| char::from(row.key[0])));
            let actual = (&*found, response.more, 5 - rows.len());
            assert_eq!(actual, (keys, more, read), "{request:?}");
        }
    }
}
