//! What a client is told of what ranges tell: each change once, and ids to go on from that omit nothing. Pure.
//!
//! An id is the cursor as it stands behind a change. Changes that share a revision belong together, so only the last of them has one. Where
//! ranges are many an id is long, and no change has one: it comes now and then, by itself.

use std::iter::Peekable;
use std::vec;

use holdfast_common::proto::feed::{Change, Told};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use super::cursor::Cursor;

/// See the module.
#[derive(Debug)]
pub(crate) struct Telling {
    cursor: Cursor,
    /// Whether the cursor has moved since the client got an id.
    has_moved: bool,
    /// What is on hand, all of it news.
    changes: Peekable<vec::IntoIter<Change>>,
    /// Of which keys it is.
    span: Span,
    /// Through which revision these are told behind the last of it.
    through: Revision,
    /// Whether there are ids before the last of it, too.
    has_ids_within: bool,
}

impl Telling {
    /// To a client who was told so far.
    pub(super) fn new(cursor: Cursor) -> Self {
        Self {
            cursor,
            has_moved: true,
            changes: Vec::new().into_iter().peekable(),
            span: Span::everything(),
            through: Revision::ZERO,
            has_ids_within: false,
        }
    }

    /// How far the client was told.
    pub(super) fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    /// Takes what was told of a span, once there is nothing on hand any more.
    pub(super) fn take(&mut self, span: Span, told: Told) {
        let Told {
            mut changes, through, ..
        } = told;
        changes.retain(|change| change.revision > self.cursor.at(change.key.as_bytes()));
        if changes.is_empty() {
            self.has_moved |= self.cursor.raise(&span, through);
        }
        self.has_ids_within = self.cursor.is_short();
        self.changes = changes.into_iter().peekable();
        (self.span, self.through) = (span, through);
    }

    /// Whether there is a change on hand.
    pub(crate) fn has_news(&self) -> bool {
        self.changes.len() > 0
    }

    /// The next change on hand, and the id behind it, if it has one.
    pub(crate) fn next_change(&mut self) -> Option<(Change, Option<String>)> {
        let change = self.changes.next()?;
        let through = match self.changes.peek() {
            None => self.through,
            Some(next) if self.has_ids_within && next.revision > change.revision => change.revision,
            Some(_) => return Some((change, None)),
        };
        self.has_moved |= self.cursor.raise(&self.span, through);
        let id = if self.cursor.is_short() {
            self.newer_id()
        } else {
            None
        };
        Some((change, id))
    }

    /// Whether the client has an older id than it could have.
    pub(crate) fn has_moved(&self) -> bool {
        self.has_moved
    }

    /// The id to go on from, if it is newer than the last that the client got, and not too long to be one. While something is on hand, it may
    /// stand for less than the client was told.
    pub(crate) fn newer_id(&mut self) -> Option<String> {
        let has_moved = std::mem::take(&mut self.has_moved);
        has_moved.then(|| self.cursor.token()).flatten()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::feed::News;
    use holdfast_common::types::key::Key;
    use proptest::prelude::*;

    use super::*;

    /// What has changed in a range, as its store tells it.
    struct Range {
        span: Span,
        changes: Vec<Change>,
    }

    impl Range {
        /// An item: at least one revision, if there is one, and at most about so many changes.
        fn read(&self, after: Revision, most: usize) -> Told {
            let from = self.changes.partition_point(|change| change.revision <= after);
            let rest = &self.changes[from..];
            let through = rest.get(most.min(rest.len().saturating_sub(1)));
            let through = through.map_or(after, |last| last.revision);
            let told = rest.iter().take_while(|change| change.revision <= through);
            Told {
                changes: told.cloned().collect(),
                through,
                held: Vec::new(),
            }
        }
    }

    /// Ranges that have the keys from a letter to the next; each number is a change of so many keys at once.
    fn ranges(changes: &[(usize, u8)]) -> Vec<Range> {
        let letters = ["a", "b", "c", "d"];
        let mut ranges: Vec<Range> = letters
            .windows(2)
            .map(|two| Range {
                span: Span::new(two[0], two[1]).expect("a span"),
                changes: Vec::new(),
            })
            .collect();
        for (revision, (range, keys)) in (1..).zip(changes) {
            for key in 0..*keys {
                let name = format!("{}{key}", letters[*range]);
                ranges[*range].changes.push(Change {
                    key: Key::new(name).expect("a key"),
                    revision: Revision(revision),
                    news: News::Deleted,
                });
            }
        }
        ranges
    }

    proptest! {
        /// A client that loses its connection anywhere, and comes back with the last id.
        #[test]
        fn whoever_comes_back_is_told_all_and_nothing_twice(
            changes in prop::collection::vec((0..3usize, 1..4u8), 1..60),
            steps in prop::collection::vec((0..3usize, 0..6usize, 0..20usize), 1..200),
        ) {
            let (all, ranges) = (Span::new("a", "d").expect("a span"), ranges(&changes));
            let mut telling = Telling::new(Cursor::new(all.clone(), Revision::ZERO));
            let (mut settled, mut told): (Vec<Change>, Vec<Change>) = (Vec::new(), Vec::new());
            let mut last_id = telling.newer_id().expect("the first id");
            let ends = (0..3).chain(0..3).map(|range| (range, 200, 1_000));
            for (range, most, stays_for) in steps.into_iter().chain(ends) {
                let Range { span, .. } = &ranges[range];
                let after = telling.cursor().of(span).least();
                telling.take(span.clone(), ranges[range].read(after, most));
                let mut count = 0;
                while count < stays_for && let Some((change, id)) = telling.next_change() {
                    count += 1;
                    told.push(change);
                    if let Some(id) = id {
                        settled.append(&mut told);
                        last_id = id;
                    }
                }
                if telling.has_news() {
                    told.clear();
                    telling = Telling::new(Cursor::decode(last_id.as_bytes(), &all).expect("a token"));
                }
            }
            for Range { span, changes } in &ranges {
                let told = settled.iter().filter(|change| span.contains(change.key.as_bytes()));
                prop_assert_eq!(told.collect::<Vec<_>>(), changes.iter().collect::<Vec<_>>());
            }
        }
    }

    #[test]
    fn what_is_known_is_not_told_again_and_moves_the_id_on() {
        let (all, ranges) = (
            Span::new("a", "d").expect("a span"),
            ranges(&[(0, 2), (0, 1), (1, 1)]),
        );
        let mut telling = Telling::new(Cursor::new(all.clone(), Revision(2)));
        assert!(telling.newer_id().is_some() && telling.newer_id().is_none());
        telling.take(ranges[0].span.clone(), ranges[0].read(Revision::ZERO, 9));
        assert!(!telling.has_news() && telling.newer_id().is_none());
        telling.take(ranges[1].span.clone(), ranges[1].read(Revision::ZERO, 9));
        let (change, id) = telling.next_change().expect("a change");
        assert_eq!(change.revision, Revision(3));
        let cursor = Cursor::decode(id.expect("an id").as_bytes(), &all).expect("a token");
        assert_eq!((cursor.at(b"a"), cursor.at(b"b")), (Revision(2), Revision(3)));
        let nothing = Told {
            changes: Vec::new(),
            through: Revision(5),
            held: Vec::new(),
        };
        telling.take(ranges[0].span.clone(), nothing);
        assert!(telling.newer_id().is_some());
    }

    #[test]
    fn a_long_id_comes_when_it_is_asked_for() {
        let mut cursor = Cursor::new(Span::new("a", "d").expect("a span"), Revision(1));
        for (start, revision) in ('a'..='z').zip(2..) {
            let span = Span::new(format!("a{start}"), "").expect("a span");
            cursor.raise(&span, Revision(revision));
        }
        let mut telling = Telling::new(cursor);
        let changes = ranges(&[(1, 1); 99]).swap_remove(1);
        telling.take(changes.span.clone(), changes.read(Revision(98), 1));
        let told = telling.next_change().map(|(_, id)| id);
        assert_eq!(told, Some(None));
        assert!(telling.newer_id().is_some() && telling.newer_id().is_none());
    }
}
