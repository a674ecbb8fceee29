//! What watchers were told, held against what the other clients did and were told: every change from a watch's beginning on, each key's in
//! their order, and nothing that did not happen. `docs/internals/watches.md` says what a watcher may rely on.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

use super::{Act, Condition, Event, History, Micros, Outcome, Violation, lies_between};

/// What became of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum News {
    /// It was given this value.
    Put(String),
    /// It was deleted.
    Deleted,
    /// Its value's time was over.
    Expired,
}

/// A change, as it was told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// When the watcher had it.
    pub at: Micros,
    /// The key.
    pub key: String,
    /// Its revision.
    pub revision: u64,
    /// What it came to.
    pub news: News,
}

/// What came over one connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// In the order in which it came.
    pub changes: Vec<Change>,
    /// How many of them had come when the last id came. Whoever comes back with that is not told them again.
    pub settled: usize,
}

/// What a watcher was told, until something was forgotten that it had not been told, or until it had been told everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    /// The first key that it covers.
    pub from: String,
    /// Behind the last key that it covers; empty for the end of the key space.
    pub to: String,
    /// When it had the head of its first answer: what is written from then on has to be told.
    pub began: Micros,
    /// Whether it went on until there was nothing more to tell.
    pub is_whole: bool,
    /// Its connections, one after the other; none if it could not begin.
    pub connections: Vec<Connection>,
}

impl Watch {
    /// How many changes it was told.
    pub fn changes(&self) -> usize {
        let told = self.connections.iter().map(|connection| connection.changes.len());
        told.sum()
    }

    fn by_key(&self) -> BTreeMap<&str, Vec<Telling<'_>>> {
        let mut keys: BTreeMap<&str, Vec<Telling<'_>>> = BTreeMap::new();
        for (number, connection) in self.connections.iter().enumerate() {
            for (place, change) in connection.changes.iter().enumerate() {
                keys.entry(&change.key).or_default().push(Telling {
                    change,
                    connection: number,
                    is_settled: place < connection.settled,
                });
            }
        }
        keys
    }
}

/// One time that a change was told.
struct Telling<'a> {
    change: &'a Change,
    connection: usize,
    is_settled: bool,
}

/// The changes of a key by revision, each as it was told first.
type Told<'a> = BTreeMap<u64, &'a Change>;

/// What is wrong with what watchers were told; empty when nothing is.
pub fn check(history: &History) -> Vec<Violation> {
    if history.watches.is_empty() {
        return Vec::new();
    }
    let known = Known::of(history);
    let watches = history.watches.iter();
    watches
        .flat_map(|watch| known.check(watch, watch.is_whole))
        .collect()
}

/// What the clients that write and read know of each key.
pub(crate) struct Known(BTreeMap<String, Story>);

impl Known {
    pub(crate) fn of(history: &History) -> Self {
        let keys = history.by_key().into_iter();
        Self(keys.map(|(key, events)| (key, Story::of(&events))).collect())
    }

    /// What is wrong with a watch; one that is whole has been told everything.
    pub(crate) fn check(&self, watch: &Watch, is_whole: bool) -> Vec<Violation> {
        let mut violations = Vec::new();
        let mut note = |key: &str, found: Vec<String>| {
            violations.extend(found.into_iter().map(|what| Violation {
                key: key.to_owned(),
                what: format!("watched: {what}"),
            }));
        };
        let span = format!("{}..{}", watch.from, watch.to);
        if watch.connections.is_empty() {
            note(
                &span,
                vec!["it could not begin, with every fault over".to_owned()],
            );
        }
        for connection in &watch.connections {
            note(&span, parted(connection));
        }
        let mut tellings = watch.by_key();
        let covered = |key: &str| lies_between(key, &watch.from, &watch.to);
        for (key, story) in self.0.iter().filter(|(key, _)| covered(key)) {
            let tellings = tellings.remove(&**key).unwrap_or_default();
            note(key, story.check(&tellings, watch.began, is_whole));
        }
        for key in tellings.into_keys() {
            let what = "it was told, though nobody wrote it or it was not asked for";
            note(key, vec![what.to_owned()]);
        }
        violations
    }
}

/// What clients did to one key, and what they saw of it.
#[derive(Default)]
struct Story {
    /// By value.
    writes: HashMap<String, Write>,
    /// Revisions of values that were acknowledged or read, each with the start of its write.
    versions: BTreeMap<u64, Micros>,
    /// Deletions that may have been applied.
    deletions: usize,
    /// Whether a value may go by itself.
    fades: bool,
    /// When each read began, and the revision that it found.
    reads: Vec<(Micros, Option<u64>)>,
}

struct Write {
    start: Micros,
    condition: Condition,
    outcome: Outcome,
    /// As its writer was told, or as a reader saw it.
    revision: Option<u64>,
}

impl Story {
    fn of(events: &[Event]) -> Self {
        let mut story = Self::default();
        for event in events {
            match &event.act {
                Act::Read(_) => {}
                Act::Write {
                    value,
                    lifetime,
                    condition,
                    outcome,
                } => {
                    story.fades |= lifetime.is_some();
                    let revision = match outcome {
                        Outcome::Done(revision) => Some(*revision),
                        Outcome::Failed(_) | Outcome::Refused | Outcome::Maybe => None,
                    };
                    if let Some(revision) = revision {
                        story.versions.insert(revision, event.start);
                    }
                    let write = Write {
                        start: event.start,
                        condition: *condition,
                        outcome: *outcome,
                        revision,
                    };
                    story.writes.insert(value.clone(), write);
                }
                Act::Delete { outcome, .. } => {
                    story.deletions += usize::from(matches!(outcome, Outcome::Done(_) | Outcome::Maybe));
                }
            }
        }
        for event in events {
            let Act::Read(found) = &event.act else { continue };
            let revision = found.as_ref().map(|version| version.revision);
            story.reads.push((event.start, revision));
            if let Some(version) = found
                && let Some(write) = story.writes.get_mut(&version.value)
            {
                write.revision.get_or_insert(version.revision);
                story.versions.entry(version.revision).or_insert(write.start);
            }
        }
        story
    }

    fn check(&self, tellings: &[Telling<'_>], began: Micros, is_whole: bool) -> Vec<String> {
        let mut wrong = Vec::new();
        let told = in_order(tellings, &mut wrong);
        self.check_happened(&told, &mut wrong);
        self.check_missing(&told, began, is_whole, &mut wrong);
        self.check_reads(&told, is_whole, &mut wrong);
        wrong
    }

    /// What was told was done, once, and behind what was told before it.
    fn check_happened(&self, told: &Told<'_>, wrong: &mut Vec<String>) {
        let mut values = HashMap::new();
        let mut before: Option<&Change> = None;
        for (revision, change) in told {
            let was_there = before.is_none_or(|before| matches!(before.news, News::Put(_)));
            match &change.news {
                News::Put(value) => {
                    if let Some(other) = values.insert(value, revision) {
                        wrong.push(format!("{value:?} was told as {other} and as {revision}"));
                    }
                    match self.writes.get(value) {
                        None => wrong.push(format!("{value:?} was told, but never written")),
                        Some(write) => wrong.extend(
                            self.contradiction(write, *revision, before)
                                .map(|what| format!("{value:?} was told as {revision}, but {what}")),
                        ),
                    }
                }
                News::Deleted | News::Expired if !was_there => {
                    wrong.push(format!("{revision} removed what was not there"));
                }
                News::Expired if !self.fades => {
                    wrong.push(format!(
                        "{revision} says that it has expired, which it was not to"
                    ));
                }
                News::Deleted | News::Expired => {}
            }
            before = Some(*change);
        }
        let deleted = told.values().filter(|change| change.news == News::Deleted);
        let deleted = deleted.count();
        if deleted > self.deletions {
            wrong.push(format!(
                "{deleted} deletions were told, and no more than {} made",
                self.deletions
            ));
        }
    }

    /// What speaks against a write that was told as this revision, behind another change.
    fn contradiction(&self, write: &Write, revision: u64, before: Option<&Change>) -> Option<String> {
        if let Outcome::Failed(_) | Outcome::Refused = write.outcome {
            return Some("it was reported as not applied".to_owned());
        }
        if let Some(known) = write.revision.filter(|known| *known != revision) {
            return Some(format!("others know it as {known}"));
        }
        let before = before?;
        match write.condition {
            Condition::Revision(expected) if before.revision != expected => Some(format!(
                "it was to follow {expected}, and {} was told before it",
                before.revision
            )),
            Condition::Absent if !self.fades && matches!(before.news, News::Put(_)) => Some(format!(
                "it was to be the first, and nothing was told that removed {}",
                before.revision
            )),
            Condition::None | Condition::Absent | Condition::Revision(_) => None,
        }
    }

    /// Nothing is left out between the first change that was told and the last one; nor of what was written after the beginning.
    fn check_missing(&self, told: &Told<'_>, began: Micros, is_whole: bool, wrong: &mut Vec<String>) {
        let first = told.first_key_value().map_or(u64::MAX, |(revision, _)| *revision);
        let last = told.last_key_value().map_or(0, |(revision, _)| *revision);
        for (revision, start) in &self.versions {
            let is_after_beginning = *start >= began || *revision > first;
            let is_before_end = is_whole || *revision < last;
            if is_after_beginning && is_before_end && !told.contains_key(revision) {
                wrong.push(format!("{revision} was not told"));
            }
        }
    }

    /// What was told is there for every read that begins later, unless something newer is.
    fn check_reads(&self, told: &Told<'_>, is_whole: bool, wrong: &mut Vec<String>) {
        let told: Vec<&Change> = told.values().copied().collect();
        for (start, found) in &self.reads {
            let known = told.partition_point(|change| change.at < *start);
            let Some(newest) = known.checked_sub(1).map(|last| told[last]) else {
                continue;
            };
            let (at, revision) = (newest.at, newest.revision);
            match found {
                Some(found) if *found < revision => wrong.push(format!(
                    "{revision} was told at {at}, and a read that began at {start} found {found}"
                )),
                Some(_) => {}
                None => {
                    let mut since = told[known - 1..].iter();
                    let stays = since.all(|change| matches!(change.news, News::Put(_)));
                    if is_whole && stays && !self.fades {
                        wrong.push(format!(
                            "{revision} was gone for a read that began at {start}, and its end was not told"
                        ));
                    }
                }
            }
        }
    }
}

/// The changes of a key by revision. They have to come in that order; only what is not settled may come again, over another connection.
fn in_order<'a>(tellings: &[Telling<'a>], wrong: &mut Vec<String>) -> Told<'a> {
    let (mut told, mut settled) = (Told::new(), 0);
    let mut before: Option<&Telling<'a>> = None;
    for telling in tellings {
        let (change, revision) = (telling.change, telling.change.revision);
        let newest = told.last_key_value().map_or(0, |(revision, _)| *revision);
        let falls = before.is_some_and(|before| {
            before.connection == telling.connection && before.change.revision >= revision
        });
        match told.get(&revision) {
            _ if falls => wrong.push(format!("{revision} was told behind {newest}")),
            Some(first) if first.news != change.news => {
                wrong.push(format!(
                    "{revision} was told as {:?} and as {:?}",
                    first.news, change.news
                ));
            }
            Some(_) if revision <= settled => {
                wrong.push(format!(
                    "{revision} was told again, to a watcher that came back from behind it"
                ));
            }
            None if revision < newest => wrong.push(format!("{revision} was told behind {newest}")),
            Some(_) | None => {}
        }
        if telling.is_settled {
            settled = settled.max(revision);
        }
        told.entry(revision).or_insert(change);
        before = Some(telling);
    }
    told
}

/// Transactions with other changes between theirs. One writes the same value to several keys, which nobody else does.
fn parted(connection: &Connection) -> Vec<String> {
    let (mut wrong, mut last) = (Vec::new(), HashMap::new());
    for (place, change) in connection.changes.iter().enumerate() {
        if let News::Put(value) = &change.news
            && let Some(before) = last.insert((change.revision, value), place)
            && before + 1 != place
        {
            wrong.push(format!(
                "the transaction {} was told in pieces: {value:?}",
                change.revision
            ));
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use Outcome::{Done, Failed, Maybe, Refused};

    use super::*;
    use crate::history::fixtures::{cas, delete, lend, put, read, write};

    fn told(at: Micros, revision: u64, news: News) -> Change {
        Change {
            at,
            key: "k".to_owned(),
            revision,
            news,
        }
    }

    fn set(at: Micros, revision: u64, value: &str) -> Change {
        told(at, revision, News::Put(value.to_owned()))
    }

    /// A watch of everything that began at 0; each connection with how many of its changes are settled.
    fn watch<const N: usize>(connections: [(Vec<Change>, usize); N]) -> Watch {
        let connection = |(changes, settled)| Connection { changes, settled };
        Watch {
            is_whole: true,
            connections: connections.into_iter().map(connection).collect(),
            ..Watch::default()
        }
    }

    fn findings(events: &[Event], watch: Watch) -> Vec<String> {
        let history = History {
            events: events.to_vec(),
            watches: vec![watch],
            ..History::default()
        };
        check(&history).iter().map(ToString::to_string).collect()
    }

    /// The watch is refused, for this reason.
    fn refused(events: &[Event], watch: Watch, why: &str) {
        let wrong = findings(events, watch);
        assert!(wrong.iter().any(|what| what.contains(why)), "{why}: {wrong:?}");
    }

    /// A key that is written, replaced, deleted and written again, by somebody who was not told.
    fn life() -> [Event; 6] {
        [
            put(1, 2, "a", Done(10)),
            cas(3, 4, 10, "b", Done(20)),
            delete(5, 6, Condition::None, Done(0)),
            read(7, 8, None),
            write(9, 10, "c", Condition::Absent, Maybe),
            read(20, 21, Some((40, "c"))),
        ]
    }

    #[test]
    fn what_is_told_whole_and_in_order_is_accepted_though_some_of_it_comes_again() {
        let gone = told(8, 30, News::Deleted);
        let connections = [
            (vec![set(2, 10, "a"), set(4, 20, "b"), gone.clone()], 1),
            (vec![set(9, 20, "b"), gone], 2),
            (vec![set(30, 40, "c")], 0),
        ];
        assert_eq!(findings(&life(), watch(connections)), Vec::<String>::new());
    }

    #[test]
    fn whatever_is_left_out_is_found() {
        let whole = || {
            vec![
                set(2, 10, "a"),
                set(4, 20, "b"),
                told(6, 30, News::Deleted),
                set(11, 40, "c"),
            ]
        };
        assert_eq!(findings(&life(), watch([(whole(), 4)])), Vec::<String>::new());
        let reasons = [
            "10 was not told",
            "20 was not told",
            "nothing was told that removed 20",
            "40 was not told",
        ];
        for (place, why) in reasons.into_iter().enumerate() {
            let mut changes = whole();
            changes.remove(place);
            refused(&life(), watch([(changes, 3)]), why);
        }
        let last = [
            put(1, 2, "a", Done(10)),
            delete(3, 4, Condition::None, Done(0)),
            read(5, 6, None),
        ];
        refused(&last, watch([(vec![set(2, 10, "a")], 1)]), "its end was not told");
    }

    #[test]
    fn what_was_written_before_the_beginning_or_after_an_early_end_may_be_left_out() {
        let rest = vec![set(4, 20, "b"), told(6, 30, News::Deleted), set(11, 40, "c")];
        let late = Watch {
            began: 3,
            ..watch([(rest, 3)])
        };
        assert_eq!(findings(&life(), late), Vec::<String>::new());
        let early = Watch {
            is_whole: false,
            ..watch([(vec![set(2, 10, "a")], 1)])
        };
        assert_eq!(findings(&life(), early), Vec::<String>::new());
        refused(&life(), watch([]), "could not begin");
    }

    #[test]
    fn what_comes_out_of_order_or_again_without_need_is_found() {
        let events = [put(1, 2, "a", Done(10)), put(3, 4, "b", Done(20))];
        let (a, b) = (|| set(5, 10, "a"), || set(5, 20, "b"));
        refused(&events, watch([(vec![b(), a()], 2)]), "10 was told behind");
        refused(&events, watch([(vec![a(), a(), b()], 3)]), "10 was told behind");
        let late = watch([(vec![b()], 0), (vec![a(), b()], 2)]);
        refused(&events, late, "10 was told behind");
        let again = watch([(vec![a(), b()], 1), (vec![a(), b()], 2)]);
        refused(&events, again, "10 was told again");
    }

    #[test]
    fn what_did_not_happen_is_found() {
        let a = || set(5, 10, "a");
        refused(&[], watch([(vec![a()], 1)]), "nobody wrote it");
        for (event, why) in [
            (put(1, 2, "b", Maybe), "never written"),
            (put(1, 2, "a", Refused), "not applied"),
            (cas(1, 2, 3, "a", Failed(Some(5))), "not applied"),
            (put(1, 2, "a", Done(9)), "others know it as 9"),
        ] {
            refused(&[event], watch([(vec![a()], 1)]), why);
        }
        let twice = vec![a(), set(6, 11, "a")];
        refused(&[put(1, 2, "a", Maybe)], watch([(twice, 2)]), "as 10 and as 11");
        let gone = |news| vec![a(), told(6, 20, news)];
        let written = [put(1, 2, "a", Done(10))];
        refused(
            &written,
            watch([(gone(News::Deleted), 2)]),
            "1 deletions were told",
        );
        refused(&written, watch([(gone(News::Expired), 2)]), "has expired");
        let lent = [lend(1, 2, "a", (100, 200), Done(10))];
        let expired = watch([(gone(News::Expired), 2)]);
        assert_eq!(findings(&lent, expired), Vec::<String>::new());
        let deleted = [
            put(1, 2, "a", Done(10)),
            delete(3, 4, Condition::None, Maybe),
            delete(3, 4, Condition::None, Maybe),
        ];
        let mut again = gone(News::Deleted);
        again.push(told(7, 30, News::Deleted));
        refused(&deleted, watch([(again, 3)]), "what was not there");
    }

    #[test]
    fn what_is_told_before_a_read_can_find_it_is_found() {
        let events = [
            put(1, 2, "a", Done(10)),
            put(3, 20, "b", Done(20)),
            read(6, 7, Some((10, "a"))),
        ];
        let told_at = |at| watch([(vec![set(4, 10, "a"), set(at, 20, "b")], 2)]);
        assert_eq!(findings(&events, told_at(6)), Vec::<String>::new());
        refused(&events, told_at(5), "found 10");
    }

    #[test]
    fn a_transaction_that_is_told_in_pieces_is_found() {
        let at = |key: &str, mut event: Event| {
            event.key = key.to_owned();
            event
        };
        let events = [
            at("k", put(1, 2, "a", Done(10))),
            at("l", put(1, 2, "a", Done(10))),
            at("m", put(1, 2, "b", Done(10))),
        ];
        let change = |key: &str, value| Change {
            key: key.to_owned(),
            ..set(3, 10, value)
        };
        let (k, l, m) = (change("k", "a"), change("l", "a"), change("m", "b"));
        let together = watch([(vec![m.clone(), k.clone(), l.clone()], 3)]);
        assert_eq!(findings(&events, together), Vec::<String>::new());
        refused(&events, watch([(vec![k, m, l], 3)]), "in pieces");
    }
}
