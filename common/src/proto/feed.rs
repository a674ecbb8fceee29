//! Change feed messages (`docs/internals/watches.md`).
//!
//! A router [reads](FeedRequest) the changes between two cursors from the ranges' leaders. It also
//! [subscribes](SubscriptionUpdate) to the span, so that the stores notify it of new changes and
//! serve its reads from memory. The result of a read never depends on a subscription. One
//! [poll](PollRequest) shows which of any number of subscriptions need no read.
//!
//! A revision is *allocated* once the sequencer has issued it. A range has *resolved* a revision
//! once it has applied every change up to it, and no other can appear. Changes are ordered by
//! revision, position and key. A change's *position* is the index of its action in its transaction.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::history::{Change, ChangeKind};
use super::kv::{self, Record, TargetRange};
use super::txn::LockInfo;
use crate::types::key::Span;
use crate::types::revision::Revision;

/// Maximum number of ranges in a [`FeedRequest`] or a [`PollRequest`].
pub const MAX_FEED_RANGES: usize = 256;

/// Upper bound on [`FeedRequest::max_bytes`].
pub const MAX_FEED_PAGE_BYTES: usize = 2 * 1024 * 1024;

/// A page omits the values of a change that is larger than this many bytes.
pub const MAX_INLINE_BYTES: usize = 64 * 1024;

/// Identifies a stream of [`FeedNotice`]s, and is the request that opens it. Chosen at random by
/// the router. The subscriber exists from the first notice until the stream closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SubscriberId(pub u64);

/// Identifies one of a subscriber's spans. Never reused for another span.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SubscriptionId(pub u64);

/// Subscribes to, and unsubscribes from, the changes that a store applies as a leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionUpdate {
    /// The owner of the subscriptions.
    pub subscriber: SubscriberId,
    /// New subscriptions, each with its keys in any number of ranges.
    pub added: Vec<(SubscriptionId, Span)>,
    /// Subscriptions to end. Unknown ones are ignored.
    pub removed: Vec<SubscriptionId>,
}

/// A hint that the subscriber should read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedNotice {
    /// A key of each subscription changed at the given revision.
    Changed(Vec<(SubscriptionId, Revision)>),
    /// Keys may have changed without a notice, because the subscriber is new or a leader changed.
    Refresh,
}

/// Finds the subscriptions that may have changes in ranges that one store leads. Unlike a read, it
/// does not wait for the locks of transactions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PollRequest {
    /// The owner of the subscriptions.
    pub subscriber: SubscriberId,
    /// At most [`MAX_FEED_RANGES`] ranges, each with its keys and the revision to start after.
    pub ranges: Vec<(TargetRange, Span, Revision)>,
    /// The last revision of interest. It must be allocated.
    pub through: Revision,
    /// Time in milliseconds after which a range that has not resolved `through` fails.
    pub wait_ms: u16,
}

/// The response to a [`PollRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PollResponse {
    /// For each range, the revision up to which `changed` is complete.
    pub ranges: Vec<Result<Revision, kv::Error>>,
    /// The subscriptions that may have changes, each with an allocated revision that none of those
    /// changes exceeds. `None` if any subscription may have changes.
    pub changed: Option<Vec<(SubscriptionId, Revision)>>,
    /// See [`FeedResponse::process`].
    pub process: u64,
}

/// The parts of a change that a watcher needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Projection {
    /// If true, all values are empty.
    pub keys_only: bool,
    /// If true, changes include the previous record.
    pub previous: bool,
}

/// A point in the order of all changes: just before the change with these fields, which need not
/// exist. It names no range, so it stays valid across splits, merges and elections.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FeedCursor {
    /// The revision.
    pub revision: Revision,
    /// The [position](Change::position) in the revision. The keys of a span delete share one.
    pub position: u32,
    /// The key, or empty for the start of the position.
    pub key: Bytes,
}

impl FeedCursor {
    /// Returns the cursor before the first change at `position`.
    pub fn at(revision: Revision, position: u32) -> Self {
        Self {
            revision,
            position,
            key: Bytes::new(),
        }
    }

    /// Returns the cursor after the last change of `revision`.
    pub fn after(revision: Revision) -> Self {
        Self::at(revision.next(), 0)
    }

    /// Returns the cursor after the last change at this cursor's position.
    #[must_use]
    pub fn next_position(&self) -> Self {
        match self.position.checked_add(1) {
            Some(next) => Self::at(self.revision, next),
            None => Self::after(self.revision),
        }
    }

    /// Returns the last revision that is entirely before the cursor.
    pub fn last_whole(&self) -> Revision {
        self.revision.previous()
    }

    /// Returns the last revision that is at least partly before the cursor.
    pub fn last_started(&self) -> Revision {
        if self.position == 0 && self.key.is_empty() {
            self.last_whole()
        } else {
            self.revision
        }
    }

    /// Returns the part of `span` that can have changes between this cursor and `end`, if any.
    pub fn narrow(&self, span: &Span, end: &Self) -> Option<Span> {
        // Changes are in key order only within one position. So the keys of the cursors narrow the
        // span only if all changes between them have the same revision and position.
        if *end > self.next_position() {
            return Some(span.clone());
        }
        let keys = Span::new(self.key.clone(), end.key.clone()).ok()?;
        keys.intersection(span)
    }
}

/// Reads one page of changes from ranges that one store leads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedRequest {
    /// At most [`MAX_FEED_RANGES`] ranges, each with the keys to read from it.
    pub ranges: Vec<(TargetRange, Span)>,
    /// The start of the page.
    pub start: FeedCursor,
    /// The latest end of the page, above `start`. The revisions before it must be allocated.
    pub end: FeedCursor,
    /// The parts of each change to return.
    pub projection: Projection,
    /// Size limit of the page. See [`FeedPage::merge`].
    pub max_bytes: u32,
    /// The subscription whose buffer may serve the read. It discards its changes before `start`.
    pub subscription: Option<(SubscriberId, SubscriptionId)>,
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
    /// The store's incarnation. If it changes, the store has restarted, possibly from an older copy
    /// of its disk. The router then checks for a rollback before it uses the response.
    pub process: u64,
}

/// A change in a [`FeedPage`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedChange {
    /// The change.
    pub change: Change,
    /// The sizes in bytes of the new and the previous value, if they were replaced by empty ones,
    /// and otherwise zero. The router reads such values separately.
    pub omitted_bytes: [usize; 2],
}

impl FeedChange {
    /// Applies `projection`, and omits the values if they exceed [`MAX_INLINE_BYTES`].
    pub fn new(mut change: Change, projection: Projection) -> Self {
        change.previous = change.previous.filter(|_| projection.previous);
        let mut projected = Self {
            change,
            omitted_bytes: [0; 2],
        };
        if projection.keys_only {
            projected.take_values();
        } else if projected.change.size() > MAX_INLINE_BYTES {
            projected.omitted_bytes = projected.take_values();
        }
        projected
    }

    /// Empties the new and the previous value, and returns their sizes in bytes.
    fn take_values(&mut self) -> [usize; 2] {
        let records = self.change.records_mut();
        records.map(|record| record.map_or(0, |it| std::mem::take(&mut it.value).len()))
    }
}

impl Change {
    /// Returns the cursor just before this change.
    pub fn cursor(&self) -> FeedCursor {
        FeedCursor {
            revision: self.revision,
            position: self.position,
            key: self.key.as_bytes().clone(),
        }
    }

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
    pub fn records_mut(&mut self) -> [Option<&mut Record>; 2] {
        let new = match &mut self.kind {
            ChangeKind::Put(record) => Some(record),
            ChangeKind::Deleted | ChangeKind::Expired => None,
        };
        [new, self.previous.as_mut()]
    }

    /// Copies the key and the small values, so that they do not pin a much larger buffer.
    #[must_use]
    pub fn detached(mut self) -> Self {
        self.key = self.key.copied();
        for record in self.records_mut().into_iter().flatten() {
            if record.value.len() <= MAX_INLINE_BYTES {
                record.value = Bytes::copy_from_slice(&record.value);
            }
        }
        self
    }
}

/// All changes to some keys between two cursors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedPage {
    /// The changes, ordered by revision, position and key.
    pub changes: Vec<FeedChange>,
    /// The start of the next page.
    pub end: FeedCursor,
}

impl FeedPage {
    /// Returns a page without changes.
    pub fn empty(end: FeedCursor) -> Self {
        let changes = Vec::new();
        Self { changes, end }
    }

    /// Returns the number of changes before `cursor`.
    pub fn count_before(&self, cursor: &FeedCursor) -> usize {
        self.changes
            .partition_point(|item| item.change.cursor() < *cursor)
    }

    /// Merges in a page that has the same start and covers other keys. The result ends no later
    /// than the shorter page, and exceeds `max_bytes` only if it has a single change. If it ends
    /// inside a revision, it has no changes of other revisions.
    pub fn merge(&mut self, other: Self, max_bytes: usize) {
        self.changes.extend(other.changes);
        self.changes.sort_by(
            |FeedChange { change: a, .. }, FeedChange { change: b, .. }| {
                (a.revision, a.position, &a.key).cmp(&(b.revision, b.position, &b.key))
            },
        );
        self.truncate(other.end);

        // Cut the page at the size limit, but keep at least one change.
        let mut bytes = 0;
        let fitting = self.changes.iter().take_while(|item| {
            bytes += item.change.size();
            bytes <= max_bytes
        });
        if let Some(excess) = self.changes.get(fitting.count().max(1)) {
            self.truncate(excess.change.cursor());
        }

        // End between revisions, or else between positions, unless no change would remain.
        for position in [0, self.end.position] {
            let boundary = FeedCursor::at(self.end.revision, position);
            if self
                .changes
                .first()
                .is_some_and(|first| first.change.cursor() < boundary)
            {
                return self.truncate(boundary);
            }
        }
    }

    fn truncate(&mut self, end: FeedCursor) {
        self.end = end.min(self.end.clone());
        self.changes.truncate(self.count_before(&self.end));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::LeaseId;
    use crate::types::key::Key;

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
            end: FeedCursor::after(Revision(through)),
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
    fn size_limit_divides_only_the_first_revision() {
        let mut merged = page(&[(2, "a"), (5, "a")], 9);
        merged.merge(page(&[(5, "x")], 9), 25_000);
        assert_eq!(merged, page(&[(2, "a")], 4));

        merged.merge(page(&[(2, "m"), (2, "n"), (3, "m")], 9), 25_000);
        assert_eq!(merged.changes, page(&[(2, "a"), (2, "m")], 2).changes);
        assert_eq!(merged.end.key, "n");
        assert_eq!(merged.end.last_whole(), Revision(1));

        merged.merge(page(&[(1, "z")], 9), usize::MAX);
        assert_eq!(merged, page(&[(1, "z")], 1));
    }
}
