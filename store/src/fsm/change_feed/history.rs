//! Change history: the recent changes of a range in revision order. Performs no I/O.
//!
//! The history is complete above a compact revision, which is tracked per key segment
//! ([`CompactRevisions`]). Evicting a change raises that of its segment, and changes merged in from
//! another range keep theirs. A watcher needs no position in the buffer: its revision says where to
//! resume, even after a split or merge or on another replica.

use std::collections::VecDeque;

use bytes::Bytes;
use holdfast_common::proto::feed::{Change, ChangeKind, FeedBatch};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use super::compact_revisions::CompactRevisions;
use crate::failpoint;

/// Size at which a page is full and the remaining changes go into the next one.
const PAGE_BYTES: usize = 256 << 10;

/// Maximum changes examined per page. The apply path is blocked during a read.
const MAX_VISITED: usize = 4_096;

/// Approximate memory overhead of a change beyond its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 160;

/// A buffer of changes in revision order, evicted oldest first.
#[derive(Debug)]
pub(super) struct ChangeHistory {
    changes: VecDeque<Change>,
    /// Memory used by the changes.
    bytes: usize,
    /// All changes up to this revision have been appended.
    through: Revision,
    /// Changes above this revision belong to the last entry.
    last_entry_start: Revision,
    compact_revisions: CompactRevisions,
}

/// The watcher's revision is below the compact revision of its span.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HistoryCompacted;

/// One page of changes for a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HistoryPage {
    pub(crate) item: FeedBatch,
    /// No further changes are buffered.
    pub(crate) is_last: bool,
}

impl ChangeHistory {
    /// Creates an empty history for a range whose last revision is `through`.
    pub(super) fn new(through: Revision) -> Self {
        Self::from_parts(VecDeque::new(), through, CompactRevisions::new(through))
    }

    fn from_parts(
        changes: VecDeque<Change>,
        through: Revision,
        compact_revisions: CompactRevisions,
    ) -> Self {
        Self {
            bytes: changes.iter().map(change_bytes).sum(),
            changes,
            through,
            last_entry_start: through,
            compact_revisions,
        }
    }

    /// Returns the revision that the history has reached.
    pub(super) fn through(&self) -> Revision {
        self.through
    }

    /// Returns the memory used, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends an entry's changes, possibly none. They must be in revision order, above all earlier
    /// changes and not above `through`.
    pub(super) fn append(&mut self, changes: Vec<Change>, through: Revision) {
        if !changes.is_empty() {
            self.last_entry_start = self.through;
        }
        self.bytes += changes.iter().map(change_bytes).sum::<usize>();
        self.changes.extend(changes);
        self.through = through;
    }

    /// Gives `span` its own compact revision, if the segment limit allows, so that evicting other
    /// keys does not affect it.
    pub(super) fn track_span(&mut self, span: &Span) {
        self.compact_revisions.track_span(span);
    }

    /// Evicts the oldest changes until at most `max_bytes` remain. With `keep_last_entry`, the last
    /// entry's changes are never evicted.
    pub(super) fn evict(&mut self, max_bytes: usize, keep_last_entry: bool) {
        while self.bytes > max_bytes
            && let Some(oldest) = self.changes.front()
            && !(keep_last_entry && oldest.revision > self.last_entry_start)
        {
            self.compact_revisions
                .raise(oldest.key.as_ref(), oldest.revision);
            self.bytes -= change_bytes(oldest);
            self.changes.pop_front();
        }
        // A `VecDeque` never shrinks by itself.
        if self.changes.len() < self.changes.capacity() / 4 {
            self.changes.shrink_to(2 * self.changes.len());
        }
    }

    /// Splits off the changes of the keys from `at` on.
    pub(super) fn split_off(&mut self, at: &[u8]) -> Self {
        let (last_entry_start, through) = (self.last_entry_start, self.through);
        let changes = std::mem::take(&mut self.changes).into_iter();
        let (left, right) = changes.partition(|change| change.key.as_bytes()[..] < *at);
        let compact_revisions = self.compact_revisions.split_off(at);
        *self = Self {
            last_entry_start,
            ..Self::from_parts(left, through, self.compact_revisions.clone())
        };
        Self {
            last_entry_start,
            ..Self::from_parts(right, through, compact_revisions)
        }
    }

    /// Merges in `right`, the history of the keys from `at` on. Neither last entry is protected
    /// from eviction afterwards: if they shared a revision, they would have to be sent in one page
    /// regardless of size.
    pub(super) fn merge(&mut self, at: &[u8], right: Self) {
        let mut changes: Vec<_> = std::mem::take(&mut self.changes).into();
        changes.extend(right.changes);
        changes.sort_by_key(|change| change.revision);
        self.compact_revisions.merge(at, &right.compact_revisions);
        let through = self.through.max(right.through);
        *self = Self::from_parts(changes.into(), through, self.compact_revisions.clone());
    }

    /// Returns one page of the changes in `span` after revision `after`. Changes with the same
    /// revision are never split across pages. A watcher that is ahead of the history has missed
    /// nothing.
    pub(super) fn read(
        &self,
        span: &Span,
        after: Revision,
        keys_only: bool,
    ) -> Result<HistoryPage, HistoryCompacted> {
        if self.compact_revisions.max_in(span) > after && !failpoint::feed_eviction_is_hidden() {
            return Err(HistoryCompacted);
        }
        let mut page = HistoryPage {
            item: FeedBatch {
                changes: Vec::new(),
                through: self.through.max(after),
                locks: Vec::new(),
            },
            is_last: true,
        };
        let first = self
            .changes
            .partition_point(|change| change.revision <= after);
        let (mut bytes, mut reached) = (0, after);
        for (visited, change) in self.changes.range(first..).enumerate() {
            if (bytes >= PAGE_BYTES || visited >= MAX_VISITED) && change.revision > reached {
                page.item.through = reached;
                page.is_last = false;
                break;
            }
            reached = change.revision;
            if span.contains(change.key.as_ref()) {
                let change = project(change, keys_only);
                bytes += change_bytes(&change);
                page.item.changes.push(change);
            }
        }
        Ok(page)
    }
}

fn change_bytes(change: &Change) -> usize {
    let value = match &change.kind {
        ChangeKind::Put { value, .. } => value.len(),
        ChangeKind::Deleted | ChangeKind::Expired => 0,
    };
    CHANGE_OVERHEAD_BYTES + change.key.as_bytes().len() + value
}

fn project(change: &Change, keys_only: bool) -> Change {
    match &change.kind {
        ChangeKind::Put { expires_ms, .. } if keys_only => Change {
            key: change.key.clone(),
            revision: change.revision,
            kind: ChangeKind::Put {
                value: Bytes::new(),
                expires_ms: *expires_ms,
            },
        },
        _ => change.clone(),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::key::Key;
    use proptest::prelude::*;

    use super::*;

    fn put(key: &str, revision: u64, length: usize) -> Change {
        Change {
            key: Key::new(key.to_owned()).unwrap(),
            revision: Revision(revision),
            kind: ChangeKind::Put {
                value: vec![7; length].into(),
                expires_ms: 0,
            },
        }
    }

    fn span(start: &'static str, end: &'static str) -> Span {
        Span::new(start, end).unwrap()
    }

    /// Reads pages until the last one and returns all changes.
    fn read_all(
        history: &ChangeHistory,
        span: &Span,
        after: u64,
    ) -> Result<Vec<Change>, HistoryCompacted> {
        let (mut changes, mut reached) = (Vec::new(), Revision(after));
        loop {
            let page = history.read(span, reached, false)?;
            assert!(page.item.through >= reached, "the revision never decreases");
            reached = page.item.through;
            changes.extend(page.item.changes);
            if page.is_last {
                return Ok(changes);
            }
        }
    }

    #[test]
    fn read_resumes_after_a_revision_and_reports_progress() {
        let mut history = ChangeHistory::new(Revision(10));
        history.append(vec![put("a", 11, 1), put("m", 12, 1)], Revision(12));
        history.append(Vec::new(), Revision(20));
        let read = |span: Span, after| history.read(&span, Revision(after), false).unwrap().item;
        let both = [put("a", 11, 1), put("m", 12, 1)];
        for (span, after, changes, through) in [
            (span("", ""), 10, &both[..], 20),
            (span("b", ""), 10, &both[1..], 20),
            (span("", ""), 11, &both[1..], 20),
            (span("x", "y"), 10, &[], 20),
            (span("", ""), 99, &[], 99),
        ] {
            let item = read(span, after);
            assert_eq!(
                (&item.changes[..], item.through),
                (changes, Revision(through))
            );
        }
        assert_eq!(
            history.read(&span("x", "y"), Revision(9), false),
            Err(HistoryCompacted)
        );
    }

    #[test]
    fn keys_only_omits_values() {
        let mut history = ChangeHistory::new(Revision(10));
        history.append(vec![put("a", 11, 100)], Revision(11));
        let page = history
            .read(&Span::everything(), Revision(10), true)
            .unwrap();
        assert_eq!(page.item.changes, [put("a", 11, 0)]);
    }

    #[test]
    fn pages_are_bounded_and_never_split_a_revision() {
        let mut history = ChangeHistory::new(Revision(10));
        let large = ["a", "b"].map(|key| put(key, 11, PAGE_BYTES));
        history.append(large.to_vec(), Revision(11));
        history.append(vec![put("c", 12, 1)], Revision(12));
        let everything = Span::everything();
        let first = history.read(&everything, Revision(10), false).unwrap();
        assert_eq!(
            (first.item.changes.len(), first.item.through),
            (2, Revision(11))
        );
        assert!(!first.is_last);
        let second = history.read(&everything, Revision(11), false).unwrap();
        assert_eq!((second.item.changes.len(), second.is_last), (1, true));
    }

    #[test]
    fn page_without_matches_still_reports_progress() {
        let mut history = ChangeHistory::new(Revision(0));
        let count = 2 * MAX_VISITED as u64 + 1;
        for revision in 1..=count {
            history.append(vec![put("hot", revision, 1)], Revision(revision));
        }
        let page = history.read(&span("a", "b"), Revision(0), false).unwrap();
        assert_eq!((page.item.changes.len(), page.is_last), (0, false));
        assert_eq!(page.item.through, Revision(MAX_VISITED as u64));
        let all = read_all(&history, &span("hot", ""), 0).unwrap();
        assert_eq!(all.len() as u64, count);
    }

    #[test]
    fn eviction_is_oldest_first_and_can_keep_the_last_entry() {
        let mut history = ChangeHistory::new(Revision(10));
        history.append(vec![put("a", 11, 100)], Revision(11));
        history.append(vec![put("b", 12, 100), put("c", 13, 100)], Revision(13));
        history.append(Vec::new(), Revision(14));
        history.evict(0, true);
        let everything = Span::everything();
        assert_eq!(read_all(&history, &everything, 10), Err(HistoryCompacted));
        assert_eq!(read_all(&history, &everything, 11).unwrap().len(), 2);
        history.evict(0, false);
        assert_eq!(history.bytes(), 0);
        assert_eq!(read_all(&history, &everything, 12), Err(HistoryCompacted));
        assert_eq!(read_all(&history, &everything, 13), Ok(Vec::new()));
    }

    /// The watcher was disconnected while other keys changed heavily.
    #[test]
    fn watcher_of_a_tracked_cold_span_can_resume() {
        let mut history = ChangeHistory::new(Revision(10));
        history.track_span(&span("m", "n"));
        for revision in 11..20 {
            history.append(
                vec![put("a", revision, 1), put("x", revision, 1)],
                Revision(revision),
            );
        }
        history.append(vec![put("m", 20, 1)], Revision(20));
        history.evict(CHANGE_OVERHEAD_BYTES + 2, false);
        assert_eq!(
            read_all(&history, &span("m", "n"), 10),
            Ok(vec![put("m", 20, 1)])
        );
        for (start, end) in [("a", "b"), ("x", ""), ("", "")] {
            assert_eq!(
                read_all(&history, &span(start, end), 18),
                Err(HistoryCompacted)
            );
        }
    }

    /// Memory accounting ignores the queue's unused capacity.
    #[test]
    fn eviction_shrinks_the_queue() {
        let mut history = ChangeHistory::new(Revision(0));
        for revision in 1..=10_000 {
            history.append(vec![put("a", revision, 1)], Revision(revision));
        }
        history.evict(100 * CHANGE_OVERHEAD_BYTES, true);
        let (len, capacity) = (history.changes.len(), history.changes.capacity());
        assert!(len > 0 && capacity <= 4 * len, "{capacity} for {len}");
    }

    /// An operation on a range or on the neighbor that splits from it and merges back.
    #[derive(Clone, Debug)]
    enum Event {
        /// An entry that changes these keys, all at one revision or each at its own.
        Entry { keys: Vec<u8>, same_revision: bool },
        /// Evicts all but this many bytes.
        Evict(usize),
        /// Splits at this key if there is no neighbor, and otherwise merges the neighbor back.
        SplitOrMerge(u8),
        /// A watcher subscribes to this key.
        TrackSpan(u8),
    }

    fn any_event() -> impl Strategy<Value = Event> {
        prop_oneof![
            6 => (prop::collection::btree_set(0u8..9, 0..4), any::<bool>())
                .prop_map(|(keys, same_revision)| Event::Entry {
                    keys: keys.into_iter().collect(),
                    same_revision,
                }),
            1 => (0usize..2_000).prop_map(Event::Evict),
            2 => (1u8..9).prop_map(Event::SplitOrMerge),
            1 => (0u8..9).prop_map(Event::TrackSpan),
        ]
    }

    fn name(key: u8) -> String {
        char::from(b'a' + key).to_string()
    }

    proptest! {
        #[test]
        fn read_returns_exactly_the_changes_or_compacted(
            events in prop::collection::vec(any_event(), 1..60),
            from in 0u8..9,
            length in 1u8..9,
        ) {
            let mut range = ChangeHistory::new(Revision(1));
            let (mut neighbor, mut all, mut last) =
                (None::<(u8, ChangeHistory)>, Vec::new(), 1u64);
            let mut has_evicted = false;
            for event in events {
                match event {
                    Event::Entry { keys, same_revision } => {
                        let before = last;
                        let (mut len, mut right) = (Vec::new(), Vec::new());
                        for (count, key) in (1..).zip(keys) {
                            last = if same_revision { before + 1 } else { before + count };
                            let change = put(&name(key), last, 10);
                            all.push(change.clone());
                            let is_right = neighbor.as_ref().is_some_and(|(at, _)| key >= *at);
                            if is_right { right.push(change) } else { len.push(change) }
                        }
                        last += 1;
                        range.append(len, Revision(last));
                        if let Some((_, neighbor)) = &mut neighbor {
                            neighbor.append(right, Revision(last));
                        }
                    }
                    Event::Evict(max_bytes) => {
                        has_evicted |= range.bytes() > max_bytes;
                        range.evict(max_bytes, false);
                    }
                    Event::SplitOrMerge(key) => match neighbor.take() {
                        None => neighbor = Some((key, range.split_off(name(key).as_bytes()))),
                        Some((at, right)) => range.merge(name(at).as_bytes(), right),
                    },
                    Event::TrackSpan(key) => {
                        range.track_span(&Span::new(name(key), name(key + 1)).unwrap())
                    }
                }
            }
            if let Some((at, right)) = neighbor {
                range.merge(name(at).as_bytes(), right);
            }
            let wanted = Span::new(name(from), name(from + length)).unwrap();
            for after in 1..=last {
                let expected: Vec<_> = all
                    .iter()
                    .filter(|change| {
                        change.revision.0 > after && wanted.contains(change.key.as_ref())
                    })
                    .cloned()
                    .collect();
                match read_all(&range, &wanted, after) {
                    Ok(item) => prop_assert_eq!(item, expected),
                    Err(HistoryCompacted) => prop_assert!(has_evicted, "nothing was evicted"),
                }
            }
        }
    }
}
