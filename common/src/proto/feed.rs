//! Change feed messages (`docs/internals/watches.md`).
//!
//! A router [reads](FeedRequest) the changes between two revisions from the ranges' leaders. It
//! also [subscribes](SubscribeRequest) to the span, so that the stores notify it of new changes and
//! serve its reads from memory. The result of a read never depends on a subscription.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::history::{Change, ChangeKind};
use super::kv::{self, Record, TargetRange};
use super::txn::LockInfo;
use crate::types::key::Span;
use crate::types::revision::Revision;

/// Maximum number of ranges in a [`FeedRequest`].
pub const MAX_FEED_RANGES: usize = 256;

/// Upper bound on [`FeedRequest::max_bytes`].
pub const MAX_FEED_PAGE_BYTES: usize = 2 * 1024 * 1024;

/// A page omits the values of a change that is larger than this many bytes.
pub const MAX_INLINE_BYTES: usize = 64 * 1024;

/// Identifies a subscription. Chosen at random by the router.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SubscriptionId(pub u64);

/// Subscribes to the changes that a store applies as a leader. The subscription lasts as long as
/// the response stream of [`FeedNotice`]s.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscribeRequest {
    /// Replaces an earlier subscription with the same ID.
    pub id: SubscriptionId,
    /// The watched keys, in any number of ranges.
    pub span: Span,
}

/// A hint that the subscriber should read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedNotice {
    /// A key changed at this revision.
    Changed(Revision),
    /// Keys may have changed without a notice, because the subscription is new or a leader changed.
    Refresh,
}

/// The parts of a change that a watcher needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Projection {
    /// If true, all values are empty.
    pub keys_only: bool,
    /// If true, changes include the previous record.
    pub previous: bool,
}

/// Reads one page of changes from ranges that one store leads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedRequest {
    /// At most [`MAX_FEED_RANGES`] ranges, each with the keys to read from it.
    pub ranges: Vec<(TargetRange, Span)>,
    /// The page starts after this revision.
    pub after: Revision,
    /// The revision to resolve. It must be above `after` and already allocated.
    pub through: Revision,
    /// The parts of each change to return.
    pub projection: Projection,
    /// Size limit of the page. See [`FeedPage::merge`].
    pub max_bytes: u32,
    /// The subscription whose buffer may serve the read. It discards its changes up to `after`.
    pub subscription: Option<SubscriptionId>,
}

/// The response to a [`FeedRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedResponse {
    /// The changes of all ranges that did not fail.
    pub page: FeedPage,
    /// The ranges that failed, by their index in the request.
    pub failures: Vec<(usize, kv::Error)>,
    /// Locks that block the reads of the failed ranges, so that the router can resolve them in
    /// parallel.
    pub locks: Vec<LockInfo>,
}

/// A change in a [`FeedPage`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedChange {
    /// The change.
    pub change: Change,
    /// If not zero, the values are empty and this is their size. The router reads them separately.
    pub omitted_bytes: usize,
}

impl FeedChange {
    /// Applies `projection`, and omits the values if they exceed [`MAX_INLINE_BYTES`].
    pub fn new(mut change: Change, projection: Projection) -> Self {
        change.previous = change.previous.filter(|_| projection.previous);
        let mut projected = Self {
            change,
            omitted_bytes: 0,
        };
        if projection.keys_only {
            projected.take_values();
        } else if projected.change.size() > MAX_INLINE_BYTES {
            projected.omit_values();
        }
        projected
    }

    /// Empties the values, so that the router reads them separately.
    pub fn omit_values(&mut self) {
        self.omitted_bytes = self.take_values().max(self.omitted_bytes);
    }

    /// Empties the values and returns their size in bytes.
    fn take_values(&mut self) -> usize {
        let records = self.change.records_mut();
        records
            .map(|record| std::mem::take(&mut record.value).len())
            .sum()
    }
}

impl Change {
    /// Returns the approximate size in memory, in bytes.
    pub fn size(&self) -> usize {
        let value = match &self.kind {
            ChangeKind::Put(record) => record.value.len(),
            ChangeKind::Deleted | ChangeKind::Expired => 0,
        };
        let previous = self
            .previous
            .as_ref()
            .map_or(0, |record| record.value.len());
        size_of::<Self>() + self.key.as_bytes().len() + value + previous
    }

    /// Returns the new record and the previous one, where present.
    pub fn records_mut(&mut self) -> impl Iterator<Item = &mut Record> {
        let new = match &mut self.kind {
            ChangeKind::Put(record) => Some(record),
            ChangeKind::Deleted | ChangeKind::Expired => None,
        };
        new.into_iter().chain(&mut self.previous)
    }

    /// Copies the key and the small values, so that they do not pin a much larger buffer.
    #[must_use]
    pub fn detached(mut self) -> Self {
        self.key = self.key.copied();
        for record in self.records_mut() {
            if record.value.len() <= MAX_INLINE_BYTES {
                record.value = Bytes::copy_from_slice(&record.value);
            }
        }
        self
    }
}

/// All changes to some keys, from a start revision through a resolved revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedPage {
    /// The changes, ordered by revision and then by position.
    pub changes: Vec<FeedChange>,
    /// The last revision that the page covers.
    pub through: Revision,
}

impl FeedPage {
    /// Returns a page without changes.
    pub fn empty(through: Revision) -> Self {
        let changes = Vec::new();
        Self { changes, through }
    }

    /// Merges in a page that starts at the same revision and covers other keys. The result ends
    /// where the shorter page does, or before the first revision that does not fit in `max_bytes`.
    /// The first revision always stays, but without the values that do not fit.
    pub fn merge(&mut self, other: Self, max_bytes: usize) {
        self.through = self.through.min(other.through);
        self.changes.extend(other.changes);
        self.changes.sort_by(
            |FeedChange { change: a, .. }, FeedChange { change: b, .. }| {
                (a.revision, a.position, &a.key).cmp(&(b.revision, b.position, &b.key))
            },
        );
        let first = self.changes.first().map(|item| item.change.revision);
        let mut bytes = 0;
        for item in &mut self.changes {
            bytes += item.change.size();
            if bytes <= max_bytes {
                continue;
            }
            if Some(item.change.revision) != first {
                self.through = self.through.min(item.change.revision.previous());
                break;
            }
            item.omit_values();
        }
        self.changes
            .retain(|item| item.change.revision <= self.through);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::LeaseId;
    use crate::types::key::Key;
    use crate::types::limits::{MAX_SPAN_TXN_WRITES, MAX_TXN_BYTES};

    /// Returns a page of puts with values of 10,000 bytes.
    fn page(changes: &[(u64, &'static str)], through: u64) -> FeedPage {
        let put = |&(revision, key): &(u64, &'static str)| {
            let revision = Revision(revision);
            let record = Record {
                revision,
                create_revision: revision,
                version: 1,
                expires_ms: 0,
                lease: LeaseId::NONE,
                value: vec![0; 10_000].into(),
            };
            let change = Change {
                key: Key::new(key).unwrap(),
                revision,
                position: 0,
                kind: ChangeKind::Put(record),
                previous: None,
            };
            FeedChange::new(change, Projection::default())
        };
        FeedPage {
            changes: changes.iter().map(put).collect(),
            through: Revision(through),
        }
    }

    #[test]
    fn merged_page_is_ordered_and_ends_with_the_shorter_one() {
        let mut merged = page(&[(2, "x"), (8, "x")], 9);
        merged.merge(page(&[(2, "a"), (5, "a")], 6), usize::MAX);
        assert_eq!(merged, page(&[(2, "a"), (2, "x"), (5, "a")], 6));
    }

    #[test]
    fn changes_of_a_revision_are_ordered_by_position() {
        let mut merged = page(&[(2, "a")], 9);
        merged.changes[0].change.position = 1;
        merged.merge(page(&[(2, "x"), (3, "y")], 9), usize::MAX);
        let keys = merged.changes.iter().map(|it| it.change.key.as_bytes());
        assert_eq!(Vec::from_iter(keys), ["x", "a", "y"]);
    }

    #[test]
    fn largest_delete_fits_in_a_frame() {
        let mut page = page(&[(1 << 62, "a")], 1 << 62);
        let change = &mut page.changes[0].change;
        let record = change.records_mut().next().unwrap();
        (record.version, record.lease) = (1 << 40, LeaseId(u64::MAX));
        change.previous = Some(record.clone());
        change.key = Key::new(vec![1; MAX_TXN_BYTES.div_ceil(MAX_SPAN_TXN_WRITES)]).unwrap();
        (change.kind, change.position) = (ChangeKind::Deleted, MAX_SPAN_TXN_WRITES as u32);
        page.changes = vec![page.changes[0].clone(); MAX_SPAN_TXN_WRITES];
        page.merge(FeedPage::empty(page.through), MAX_FEED_PAGE_BYTES);
        assert!(crate::proto::encode(&page).len() < crate::rpc::MAX_BODY_BYTES);
    }

    #[test]
    fn size_limit_never_divides_a_revision() {
        let mut merged = page(&[(2, "a"), (5, "a")], 9);
        merged.merge(page(&[(5, "x")], 9), 25_000);
        assert_eq!(merged, page(&[(2, "a")], 4));

        merged.merge(page(&[(2, "m"), (2, "n"), (3, "m")], 9), 25_000);
        let omitted = merged.changes.iter().map(|item| item.omitted_bytes);
        assert_eq!(Vec::from_iter(omitted), [0, 0, 10_000]);
        assert_eq!(merged.through, Revision(2));
    }
}
