//! Turns range batches into client events: emits each change once, with event IDs from which a
//! client can resume without gaps. Performs no I/O.
//!
//! An event ID is the cursor just after a change. Changes with the same revision are atomic, so
//! only the last of them carries an ID. With many ranges the ID is long, so changes carry none and
//! it is sent periodically on its own.

use std::iter::Peekable;
use std::vec;

use holdfast_common::proto::feed::{Change, FeedBatch};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use super::cursor::WatchCursor;

/// Deduplicates changes and assigns event IDs for one client.
#[derive(Debug)]
pub(crate) struct EventEmitter {
    cursor: WatchCursor,
    /// True if the cursor has advanced since the client last received an ID.
    has_advanced: bool,
    /// Pending changes, already deduplicated.
    changes: Peekable<vec::IntoIter<Change>>,
    /// Span of the current batch.
    span: Span,
    /// Revision through which the span is delivered after the last pending change.
    through: Revision,
    /// True if changes other than the batch's last may carry IDs.
    ids_within_batch: bool,
}

impl EventEmitter {
    /// Creates an emitter for a client at `cursor`.
    pub(super) fn new(cursor: WatchCursor) -> Self {
        Self {
            cursor,
            has_advanced: true,
            changes: Vec::new().into_iter().peekable(),
            span: Span::everything(),
            through: Revision::ZERO,
            ids_within_batch: false,
        }
    }

    /// Returns the client's current position.
    pub(super) fn cursor(&self) -> &WatchCursor {
        &self.cursor
    }

    /// Queues a batch of changes in `span`. The previous batch must be drained.
    pub(super) fn push_batch(&mut self, span: Span, batch: FeedBatch) {
        let FeedBatch {
            mut changes,
            through,
            ..
        } = batch;
        changes.retain(|change| change.revision > self.cursor.revision_at(change.key.as_bytes()));
        if changes.is_empty() {
            self.has_advanced |= self.cursor.advance(&span, through);
        }
        self.ids_within_batch = self.cursor.is_short();
        self.changes = changes.into_iter().peekable();
        (self.span, self.through) = (span, through);
    }

    /// Returns true if a change is pending.
    pub(crate) fn has_pending(&self) -> bool {
        self.changes.len() > 0
    }

    /// Returns the next pending change and its event ID, if it has one.
    pub(crate) fn next_change(&mut self) -> Option<(Change, Option<String>)> {
        let change = self.changes.next()?;
        let through = match self.changes.peek() {
            None => self.through,
            Some(next) if self.ids_within_batch && next.revision > change.revision => {
                change.revision
            }
            Some(_) => return Some((change, None)),
        };
        self.has_advanced |= self.cursor.advance(&self.span, through);
        let id = if self.cursor.is_short() {
            self.take_new_id()
        } else {
            None
        };
        Some((change, id))
    }

    /// Returns true if a newer ID is available than the client last received.
    pub(crate) fn has_advanced(&self) -> bool {
        self.has_advanced
    }

    /// Returns the resume ID, if it is newer than the last one sent and not too long to encode.
    /// While changes are pending, it may be behind what the client has received.
    pub(crate) fn take_new_id(&mut self) -> Option<String> {
        let has_advanced = std::mem::take(&mut self.has_advanced);
        has_advanced.then(|| self.cursor.encode()).flatten()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::feed::ChangeKind;
    use holdfast_common::types::key::Key;
    use proptest::prelude::*;

    use super::*;

    /// The change history of one range.
    struct FakeRange {
        span: Span,
        changes: Vec<Change>,
    }

    impl FakeRange {
        /// Returns a batch of at most about `max_changes` changes, with at least one revision if
        /// any remain.
        fn read(&self, after: Revision, max_changes: usize) -> FeedBatch {
            let from = self
                .changes
                .partition_point(|change| change.revision <= after);
            let rest = &self.changes[from..];
            let through = rest.get(max_changes.min(rest.len().saturating_sub(1)));
            let through = through.map_or(after, |last| last.revision);
            let delivered = rest.iter().take_while(|change| change.revision <= through);
            FeedBatch {
                changes: delivered.cloned().collect(),
                through,
                locks: Vec::new(),
            }
        }
    }

    /// Builds one range per letter. Each entry of `changes` is a range index and the number of keys
    /// changed in one revision.
    fn ranges(changes: &[(usize, u8)]) -> Vec<FakeRange> {
        let letters = ["a", "b", "c", "d"];
        let mut ranges: Vec<FakeRange> = letters
            .windows(2)
            .map(|two| FakeRange {
                span: Span::new(two[0], two[1]).expect("valid span"),
                changes: Vec::new(),
            })
            .collect();
        for (revision, (range, keys)) in (1..).zip(changes) {
            for key in 0..*keys {
                let name = format!("{}{key}", letters[*range]);
                ranges[*range].changes.push(Change {
                    key: Key::new(name).expect("valid key"),
                    revision: Revision(revision),
                    kind: ChangeKind::Deleted,
                });
            }
        }
        ranges
    }

    proptest! {
        /// A client disconnects at arbitrary points and resumes from its last ID.
        #[test]
        fn resume_delivers_every_change_exactly_once(
            changes in prop::collection::vec((0..3usize, 1..4u8), 1..60),
            steps in prop::collection::vec((0..3usize, 0..6usize, 0..20usize), 1..200),
        ) {
            let (all, ranges) = (Span::new("a", "d").expect("valid span"), ranges(&changes));
            let mut emitter = EventEmitter::new(WatchCursor::new(all.clone(), Revision::ZERO));
            let (mut acknowledged, mut delivered): (Vec<Change>, Vec<Change>) =
                (Vec::new(), Vec::new());
            let mut last_id = emitter.take_new_id().expect("the first id");
            let final_steps = (0..3).chain(0..3).map(|range| (range, 200, 1_000));
            for (range, max_changes, disconnect_after) in steps.into_iter().chain(final_steps) {
                let FakeRange { span, .. } = &ranges[range];
                let after = emitter.cursor().restrict_to(span).min_revision();
                emitter.push_batch(span.clone(), ranges[range].read(after, max_changes));
                let mut count = 0;
                while count < disconnect_after
                    && let Some((change, id)) = emitter.next_change()
                {
                    count += 1;
                    delivered.push(change);
                    if let Some(id) = id {
                        acknowledged.append(&mut delivered);
                        last_id = id;
                    }
                }
                if emitter.has_pending() {
                    delivered.clear();
                    emitter = EventEmitter::new(
                        WatchCursor::decode(last_id.as_bytes(), &all).expect("valid cursor"),
                    );
                }
            }
            for FakeRange { span, changes } in &ranges {
                let delivered = acknowledged
                    .iter()
                    .filter(|change| span.contains(change.key.as_bytes()));
                prop_assert_eq!(
                    delivered.collect::<Vec<_>>(),
                    changes.iter().collect::<Vec<_>>()
                );
            }
        }
    }

    #[test]
    fn duplicates_are_dropped_and_progress_advances_id() {
        let (all, ranges) = (
            Span::new("a", "d").expect("valid span"),
            ranges(&[(0, 2), (0, 1), (1, 1)]),
        );
        let mut emitter = EventEmitter::new(WatchCursor::new(all.clone(), Revision(2)));
        assert!(emitter.take_new_id().is_some() && emitter.take_new_id().is_none());
        emitter.push_batch(ranges[0].span.clone(), ranges[0].read(Revision::ZERO, 9));
        assert!(!emitter.has_pending() && emitter.take_new_id().is_none());
        emitter.push_batch(ranges[1].span.clone(), ranges[1].read(Revision::ZERO, 9));
        let (change, id) = emitter.next_change().expect("a change");
        assert_eq!(change.revision, Revision(3));
        let cursor =
            WatchCursor::decode(id.expect("event ID").as_bytes(), &all).expect("valid cursor");
        assert_eq!(
            (cursor.revision_at(b"a"), cursor.revision_at(b"b")),
            (Revision(2), Revision(3))
        );
        let empty_batch = FeedBatch {
            changes: Vec::new(),
            through: Revision(5),
            locks: Vec::new(),
        };
        emitter.push_batch(ranges[0].span.clone(), empty_batch);
        assert!(emitter.take_new_id().is_some());
    }

    #[test]
    fn long_id_is_sent_only_on_request() {
        let mut cursor = WatchCursor::new(Span::new("a", "d").expect("valid span"), Revision(1));
        for (start, revision) in ('a'..='z').zip(2..) {
            let span = Span::new(format!("a{start}"), "").expect("valid span");
            cursor.advance(&span, Revision(revision));
        }
        let mut emitter = EventEmitter::new(cursor);
        let changes = ranges(&[(1, 1); 99]).swap_remove(1);
        emitter.push_batch(changes.span.clone(), changes.read(Revision(98), 1));
        let event_id = emitter.next_change().map(|(_, id)| id);
        assert_eq!(event_id, Some(None));
        assert!(emitter.take_new_id().is_some() && emitter.take_new_id().is_none());
    }
}
