//! The last changes of a range, in the order of their revisions. Pure.
//!
//! It is complete above a floor, which each part of the keys has for itself ([`Floors`]): forgetting a change raises that of its part, and
//! what other ranges bring along keeps theirs. A reader needs no place of his own in it: the revision that he has reached tells where
//! to go on, also after a split, a merge, or at another replica.

use std::collections::VecDeque;

use bytes::Bytes;
use holdfast_common::proto::feed::{Change, News, Told};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use super::compact_revisions::Floors;
use crate::failpoint;

/// Bytes of changes from which on the rest goes into the next item.
const ITEM_BYTES: usize = 256 << 10;

/// Most changes that are looked at for one item: nothing is applied meanwhile.
const MAX_VISITED: usize = 4_096;

/// What a change takes beside its key and value, about.
const CHANGE_BYTES: usize = 160;

/// See the module.
#[derive(Debug)]
pub(super) struct History {
    changes: VecDeque<Change>,
    /// What they take.
    bytes: usize,
    /// No change up to here is yet to come.
    through: Revision,
    /// What lies above is the last entry's.
    last: Revision,
    floors: Floors,
}

/// A reader has not reached what is remembered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Forgotten;

/// What there is for a reader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) told: Told,
    /// Whether there is no more.
    pub(super) is_all: bool,
}

impl History {
    /// Of a range whose last revision is `through`: what comes next will be remembered.
    pub(super) fn begin(through: Revision) -> Self {
        Self::of(VecDeque::new(), through, Floors::at(through))
    }

    fn of(changes: VecDeque<Change>, through: Revision, floors: Floors) -> Self {
        Self {
            bytes: changes.iter().map(size).sum(),
            changes,
            through,
            last: through,
            floors,
        }
    }

    /// Up to which revision it has come.
    pub(super) fn through(&self) -> Revision {
        self.through
    }

    /// What it takes, bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds what an entry has changed, which may be nothing, in the order of revisions. They lie above all others, and not above `through`.
    pub(super) fn append(&mut self, changes: Vec<Change>, through: Revision) {
        if !changes.is_empty() {
            self.last = self.through;
        }
        self.bytes += changes.iter().map(size).sum::<usize>();
        self.changes.extend(changes);
        self.through = through;
    }

    /// Has it forget changes of other keys without those of a span counting as forgotten, if there is room to tell them apart.
    pub(super) fn set_apart(&mut self, span: &Span) {
        self.floors.set_apart(span);
    }

    /// Forgets the oldest changes until the others take no more than `most` bytes. If it `spares` the last entry, that one's stay.
    pub(super) fn forget(&mut self, most: usize, spares: bool) {
        while self.bytes > most
            && let Some(oldest) = self.changes.front()
            && !(spares && oldest.revision > self.last)
        {
            self.floors.raise(oldest.key.as_ref(), oldest.revision);
            self.bytes -= size(oldest);
            self.changes.pop_front();
        }
        // By itself a queue keeps all the room that it ever had.
        if self.changes.len() < self.changes.capacity() / 4 {
            self.changes.shrink_to(2 * self.changes.len());
        }
    }

    /// Cuts off what it has of the keys from `at` on.
    pub(super) fn split_off(&mut self, at: &[u8]) -> Self {
        let (last, through) = (self.last, self.through);
        let changes = std::mem::take(&mut self.changes).into_iter();
        let (left, right) = changes.partition(|change| change.key.as_bytes()[..] < *at);
        let floors = self.floors.split_off(at);
        *self = Self {
            last,
            ..Self::of(left, through, self.floors.clone())
        };
        Self {
            last,
            ..Self::of(right, through, floors)
        }
    }

    /// Takes over what `right` has of the keys from `at` on. None of their last entries is spared any more: two that had the same revision
    /// would have to be told in one item, however large both are.
    pub(super) fn join(&mut self, at: &[u8], right: Self) {
        let mut changes: Vec<_> = std::mem::take(&mut self.changes).into();
        changes.extend(right.changes);
        changes.sort_by_key(|change| change.revision);
        self.floors.join(at, &right.floors);
        let through = self.through.max(right.through);
        *self = Self::of(changes.into(), through, self.floors.clone());
    }

    /// What has changed in `span` after a revision, as much as belongs into one item; changes that share a revision are never parted. A
    /// reader who is ahead has missed nothing.
    pub(super) fn read(&self, span: &Span, after: Revision, keys_only: bool) -> Result<Found, Forgotten> {
        if self.floors.of(span) > after && !failpoint::forgetting_is_hidden() {
            return Err(Forgotten);
        }
        let mut found = Found {
            told: Told {
                changes: Vec::new(),
                through: self.through.max(after),
                held: Vec::new(),
            },
            is_all: true,
        };
        let first = self.changes.partition_point(|change| change.revision <= after);
        let (mut bytes, mut reached) = (0, after);
        for (visited, change) in self.changes.range(first..).enumerate() {
            if (bytes >= ITEM_BYTES || visited >= MAX_VISITED) && change.revision > reached {
                found.told.through = reached;
                found.is_all = false;
                break;
            }
            reached = change.revision;
            if span.contains(change.key.as_ref()) {
                let change = told(change, keys_only);
                bytes += size(&change);
                found.told.changes.push(change);
            }
        }
        Ok(found)
    }
}

fn size(change: &Change) -> usize {
    let value = match &change.news {
        News::Put { value, .. } => value.len(),
        News::Deleted | News::Expired => 0,
    };
    CHANGE_BYTES + change.key.as_bytes().len() + value
}

fn told(change: &Change, keys_only: bool) -> Change {
    match &change.news {
        News::Put { expires_ms, .. } if keys_only => Change {
            key: change.key.clone(),
            revision: change.revision,
            news: News::Put {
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
            news: News::Put {
                value: vec![7; length].into(),
                expires_ms: 0,
            },
        }
    }

    fn span(start: &'static str, end: &'static str) -> Span {
        Span::new(start, end).unwrap()
    }

    /// All that a reader gets who comes back until there is no more.
    fn read_all(history: &History, span: &Span, after: u64) -> Result<Vec<Change>, Forgotten> {
        let (mut changes, mut reached) = (Vec::new(), Revision(after));
        loop {
            let found = history.read(span, reached, false)?;
            assert!(found.told.through >= reached, "it never falls");
            reached = found.told.through;
            changes.extend(found.told.changes);
            if found.is_all {
                return Ok(changes);
            }
        }
    }

    #[test]
    fn a_reader_goes_on_where_he_was_and_comes_along_with_the_range() {
        let mut history = History::begin(Revision(10));
        history.append(vec![put("a", 11, 1), put("m", 12, 1)], Revision(12));
        history.append(Vec::new(), Revision(20));
        let read = |span: Span, after| history.read(&span, Revision(after), false).unwrap().told;
        let both = [put("a", 11, 1), put("m", 12, 1)];
        for (span, after, changes, through) in [
            (span("", ""), 10, &both[..], 20),
            (span("b", ""), 10, &both[1..], 20),
            (span("", ""), 11, &both[1..], 20),
            (span("x", "y"), 10, &[], 20),
            (span("", ""), 99, &[], 99),
        ] {
            let told = read(span, after);
            assert_eq!((&told.changes[..], told.through), (changes, Revision(through)));
        }
        assert_eq!(history.read(&span("x", "y"), Revision(9), false), Err(Forgotten));
    }

    #[test]
    fn values_stay_behind_when_only_keys_are_asked_for() {
        let mut history = History::begin(Revision(10));
        history.append(vec![put("a", 11, 100)], Revision(11));
        let found = history.read(&Span::everything(), Revision(10), true).unwrap();
        assert_eq!(found.told.changes, [put("a", 11, 0)]);
    }

    #[test]
    fn items_are_bounded_and_never_part_what_has_one_revision() {
        let mut history = History::begin(Revision(10));
        let large = ["a", "b"].map(|key| put(key, 11, ITEM_BYTES));
        history.append(large.to_vec(), Revision(11));
        history.append(vec![put("c", 12, 1)], Revision(12));
        let everything = Span::everything();
        let first = history.read(&everything, Revision(10), false).unwrap();
        assert_eq!((first.told.changes.len(), first.told.through), (2, Revision(11)));
        assert!(!first.is_all);
        let second = history.read(&everything, Revision(11), false).unwrap();
        assert_eq!((second.told.changes.len(), second.is_all), (1, true));
    }

    #[test]
    fn who_asks_for_little_among_much_is_told_how_far_he_has_come() {
        let mut history = History::begin(Revision(0));
        let count = 2 * MAX_VISITED as u64 + 1;
        for revision in 1..=count {
            history.append(vec![put("hot", revision, 1)], Revision(revision));
        }
        let found = history.read(&span("a", "b"), Revision(0), false).unwrap();
        assert_eq!((found.told.changes.len(), found.is_all), (0, false));
        assert_eq!(found.told.through, Revision(MAX_VISITED as u64));
        let all = read_all(&history, &span("hot", ""), 0).unwrap();
        assert_eq!(all.len() as u64, count);
    }

    #[test]
    fn the_oldest_are_forgotten_and_the_last_entry_may_be_spared() {
        let mut history = History::begin(Revision(10));
        history.append(vec![put("a", 11, 100)], Revision(11));
        history.append(vec![put("b", 12, 100), put("c", 13, 100)], Revision(13));
        history.append(Vec::new(), Revision(14));
        history.forget(0, true);
        let everything = Span::everything();
        assert_eq!(read_all(&history, &everything, 10), Err(Forgotten));
        assert_eq!(read_all(&history, &everything, 11).unwrap().len(), 2);
        history.forget(0, false);
        assert_eq!(history.bytes(), 0);
        assert_eq!(read_all(&history, &everything, 12), Err(Forgotten));
        assert_eq!(read_all(&history, &everything, 13), Ok(Vec::new()));
    }

    /// He was away while others changed a lot.
    #[test]
    fn who_comes_back_to_keys_that_hardly_change_is_not_too_late() {
        let mut history = History::begin(Revision(10));
        history.set_apart(&span("m", "n"));
        for revision in 11..20 {
            history.append(
                vec![put("a", revision, 1), put("x", revision, 1)],
                Revision(revision),
            );
        }
        history.append(vec![put("m", 20, 1)], Revision(20));
        history.forget(CHANGE_BYTES + 2, false);
        assert_eq!(read_all(&history, &span("m", "n"), 10), Ok(vec![put("m", 20, 1)]));
        for (start, end) in [("a", "b"), ("x", ""), ("", "")] {
            assert_eq!(read_all(&history, &span(start, end), 18), Err(Forgotten));
        }
    }

    /// What changes take is counted without the queue's room for more of them.
    #[test]
    fn whoever_forgets_gives_the_room_back() {
        let mut history = History::begin(Revision(0));
        for revision in 1..=10_000 {
            history.append(vec![put("a", revision, 1)], Revision(revision));
        }
        history.forget(100 * CHANGE_BYTES, true);
        let (left, room) = (history.changes.len(), history.changes.capacity());
        assert!(left > 0 && room <= 4 * left, "{room} for {left}");
    }

    /// What happens to a range, and to a neighbour that comes and goes.
    #[derive(Clone, Debug)]
    enum Event {
        /// An entry that changes these keys, all at one revision or each at its own.
        Entry { keys: Vec<u8>, is_one: bool },
        /// All is forgotten but so many bytes.
        Forget(usize),
        /// The keys from here on become another range's, if none is there, and their own again otherwise.
        Part(u8),
        /// Somebody watches this key.
        SetApart(u8),
    }

    fn any_event() -> impl Strategy<Value = Event> {
        prop_oneof![
            6 => (prop::collection::btree_set(0u8..9, 0..4), any::<bool>())
                .prop_map(|(keys, is_one)| Event::Entry { keys: keys.into_iter().collect(), is_one }),
            1 => (0usize..2_000).prop_map(Event::Forget),
            2 => (1u8..9).prop_map(Event::Part),
            1 => (0u8..9).prop_map(Event::SetApart),
        ]
    }

    fn name(key: u8) -> String {
        char::from(b'a' + key).to_string()
    }

    proptest! {
        #[test]
        fn what_is_told_is_what_has_changed_or_it_is_forgotten(
            events in prop::collection::vec(any_event(), 1..60),
            from in 0u8..9,
            length in 1u8..9,
        ) {
            let mut range = History::begin(Revision(1));
            let (mut neighbour, mut all, mut last) = (None::<(u8, History)>, Vec::new(), 1u64);
            let mut has_forgotten = false;
            for event in events {
                match event {
                    Event::Entry { keys, is_one } => {
                        let before = last;
                        let (mut left, mut right) = (Vec::new(), Vec::new());
                        for (count, key) in (1..).zip(keys) {
                            last = if is_one { before + 1 } else { before + count };
                            let change = put(&name(key), last, 10);
                            all.push(change.clone());
                            let is_right = neighbour.as_ref().is_some_and(|(at, _)| key >= *at);
                            if is_right { right.push(change) } else { left.push(change) }
                        }
                        last += 1;
                        range.append(left, Revision(last));
                        if let Some((_, neighbour)) = &mut neighbour {
                            neighbour.append(right, Revision(last));
                        }
                    }
                    Event::Forget(most) => {
                        has_forgotten |= range.bytes() > most;
                        range.forget(most, false);
                    }
                    Event::Part(key) => match neighbour.take() {
                        None => neighbour = Some((key, range.split_off(name(key).as_bytes()))),
                        Some((at, right)) => range.join(name(at).as_bytes(), right),
                    },
                    Event::SetApart(key) => range.set_apart(&Span::new(name(key), name(key + 1)).unwrap()),
                }
            }
            if let Some((at, right)) = neighbour {
                range.join(name(at).as_bytes(), right);
            }
            let wanted = Span::new(name(from), name(from + length)).unwrap();
            for after in 1..=last {
                let expected: Vec<_> = all
                    .iter()
                    .filter(|change| change.revision.0 > after && wanted.contains(change.key.as_ref()))
                    .cloned()
                    .collect();
                match read_all(&range, &wanted, after) {
                    Ok(told) => prop_assert_eq!(told, expected),
                    Err(Forgotten) => prop_assert!(has_forgotten, "all of it was remembered"),
                }
            }
        }
    }
}
