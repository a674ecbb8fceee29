//! What an entry has changed, key by key, as readers see it. Pure.
//!
//! It follows from the writes, from what each was answered, and from the rows that came of them: all the same on every replica. Two
//! things take some care. A repeated write is answered with what became of it the first time, and has changed nothing now: its revision
//! is not larger than the last one given. And what was removed beneath a write that found nothing there had expired.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_common::proto::feed::{Change, News};
use holdfast_common::proto::kv::{self, Act, Mutation, WriteOutcome};
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;

use crate::fsm::command::Write;
use crate::storage::corruption::Damage;
use crate::storage::engine::{Batch, Row};
use crate::storage::keys;
use crate::storage::record::Header;

const WHAT: &str = "entry's rows";

/// What lies under a key in the middle of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Under {
    /// A record from before the entry, which removes it: it is not known yet at which write.
    Old,
    /// What the entry has put there.
    New,
    /// Nothing, or what the entry does not remove.
    Other,
}

/// What the writes of an entry have changed, in the order of revisions. `before` and `after` are the range's last revisions around it,
/// `rows` what it wrote.
///
/// What has expired goes with the revision `after`. A record that had, and that a transaction deletes, counts as deleted.
///
/// # Errors
/// The rows are not those of these writes: only a bug can bring that about.
pub(super) fn of_entry(
    (before, after): (Revision, Revision),
    writes: &[Write],
    answers: &[Result<WriteOutcome, kv::Error>],
    rows: &Batch,
) -> Result<Vec<Change>, Damage> {
    let is_record = |row: &&Row| row.key.first() == Some(&keys::RECORD);
    let records = || rows.rows().iter().filter(is_record);
    let mut under = BTreeMap::new();
    for row in records() {
        // Of a key's rows the first one tells: a removal only stands there if there was a record.
        let first = match row.value {
            None => Under::Old,
            Some(_) => Under::Other,
        };
        under.entry(&row.key[1..]).or_insert(first);
    }
    let mut entry = Entry {
        under,
        puts: records().filter_map(|row| row.value.as_ref()),
        changes: Vec::new(),
    };
    let mut last = before;
    for (write, answer) in writes.iter().zip(answers) {
        let Some(revision) = given(answer).filter(|revision| *revision > last) else {
            continue;
        };
        last = revision;
        match (&write.mutation, answer) {
            (Mutation::Put { .. }, _) => entry.put(&write.key, revision)?,
            (Mutation::Delete, _) => entry.delete(&write.key, revision)?,
            (Mutation::Txn(txn), Ok(WriteOutcome::Committed(committed))) => {
                for action in txn.own(&write.condition, committed.held) {
                    match &action.act {
                        Act::Put { .. } => entry.put(&action.key, revision)?,
                        Act::Delete => entry.delete(&action.key, revision)?,
                        Act::Get => {}
                    }
                }
            }
            (Mutation::Txn(_) | Mutation::Step(_), _) => {}
        }
    }
    entry.expire(after)
}

/// The revision that a write was answered with.
fn given(answer: &Result<WriteOutcome, kv::Error>) -> Option<Revision> {
    match answer.as_ref().ok()? {
        WriteOutcome::Created(revision)
        | WriteOutcome::Replaced(revision)
        | WriteOutcome::Deleted(revision) => Some(*revision),
        WriteOutcome::Committed(committed) => Some(committed.revision),
        WriteOutcome::WasAbsent
        | WriteOutcome::ConditionFailed(_)
        | WriteOutcome::Locked(_)
        | WriteOutcome::Decided(_) => None,
    }
}

/// An entry, walked through write by write.
struct Entry<'a, P> {
    under: BTreeMap<&'a [u8], Under>,
    /// The records that it has put, in the order of its writes.
    puts: P,
    changes: Vec<Change>,
}

impl<'a, P: Iterator<Item = &'a Bytes>> Entry<'a, P> {
    fn put(&mut self, key: &'a Key, revision: Revision) -> Result<(), Damage> {
        let stored = self.puts.next().ok_or_else(|| Damage::truncated(WHAT))?;
        let (header, length) = Header::read(stored)?;
        if header.revision != revision {
            return Err(Damage::new(WHAT, "they are not those of its writes"));
        }
        self.under.insert(key.as_ref(), Under::New);
        let news = News::Put {
            value: Bytes::copy_from_slice(&stored[length..]),
            expires_ms: header.expires_ms,
        };
        self.push(key.as_ref(), revision, news)
    }

    fn delete(&mut self, key: &'a Key, revision: Revision) -> Result<(), Damage> {
        match self.under.insert(key.as_ref(), Under::Other) {
            Some(Under::Old | Under::New) => self.push(key.as_ref(), revision, News::Deleted),
            Some(Under::Other) | None => Ok(()),
        }
    }

    /// What was removed, and by nobody who found it there, had expired.
    fn expire(mut self, after: Revision) -> Result<Vec<Change>, Damage> {
        let under = std::mem::take(&mut self.under).into_iter();
        for (key, _) in under.filter(|(_, under)| *under == Under::Old) {
            self.push(key, after, News::Expired)?;
        }
        Ok(self.changes)
    }

    /// Key and value have memory of their own: those of an entry may share theirs, and are kept for no longer than it takes to write them.
    fn push(&mut self, key: &[u8], revision: Revision, news: News) -> Result<(), Damage> {
        let key = Key::new(Bytes::copy_from_slice(key));
        let key = key.map_err(|error| Damage::new(WHAT, error.to_string()))?;
        self.changes.push(Change { key, revision, news });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use holdfast_common::proto::kv::{Action, Condition, Record, Txn};
    use holdfast_common::types::ids::{RangeId, ReplicaId, SessionId, StoreId};
    use holdfast_common::types::key::Span;
    use holdfast_common::types::range::{Descriptor, Epoch};
    use proptest::prelude::*;

    use super::*;
    use crate::fsm::apply;
    use crate::fsm::apply::{Answer, Reads};
    use crate::fsm::command::Command;
    use crate::fsm::state::RangeState;
    use crate::storage::{engine, record};

    #[derive(Default)]
    struct Rows(RefCell<BTreeMap<Bytes, Bytes>>);

    impl Reads for Rows {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, engine::Error> {
            Ok(self.0.borrow().get(key).cloned())
        }
    }

    /// A range, and what somebody knows of it who was told its changes alone.
    struct Range {
        state: RangeState,
        rows: Rows,
        index: u64,
        told: BTreeMap<Bytes, Record>,
    }

    impl Range {
        fn new() -> Self {
            let descriptor = Descriptor {
                id: RangeId(5),
                span: Span::everything(),
                epoch: Epoch::default(),
                replicas: Vec::new(),
            };
            Self {
                state: RangeState::empty(descriptor, ReplicaId(11), StoreId(1)),
                rows: Rows::default(),
                index: 9,
                told: BTreeMap::new(),
            }
        }

        /// Applies an entry, and tells what it has changed.
        fn entry(&mut self, ms: u64, writes: Vec<Write>) -> Vec<Change> {
            self.index += 1;
            let (stamp, before) = (Revision::at_millis(ms), self.state.last_revision);
            let now_ms = before.advance_to(stamp).millis();
            let command = Command::Writes { stamp, writes };
            let applied = apply::apply(&mut self.state, self.index, &command, &self.rows).unwrap();
            let (Command::Writes { writes, .. }, Answer::Writes(answers)) = (&command, &applied.answer)
            else {
                unreachable!("they are writes");
            };
            let after = self.state.last_revision;
            let changes = of_entry((before, after), writes, answers, &applied.rows).unwrap();
            let mut rows = self.rows.0.borrow_mut();
            for row in applied.rows.rows() {
                match &row.value {
                    Some(value) => drop(rows.insert(bytes::Bytes::copy_from_slice(&row.key), value.clone())),
                    None => drop(rows.remove(&row.key[..])),
                }
            }
            drop(rows);
            assert!(changes.is_sorted_by_key(|change| change.revision));
            for change in &changes {
                assert!(change.revision > before && change.revision <= after);
                self.learn(change, now_ms);
            }
            changes
        }

        fn learn(&mut self, change: &Change, now_ms: u64) {
            let (key, revision) = (change.key.as_bytes(), change.revision);
            let known = self.told.remove(key);
            let is_newer = known.as_ref().is_none_or(|known| known.revision < revision);
            assert!(is_newer, "{change:?} after {known:?}");
            match &change.news {
                News::Put { value, expires_ms } => {
                    let record = Record {
                        revision,
                        expires_ms: *expires_ms,
                        value: value.clone(),
                    };
                    self.told.insert(key.clone(), record);
                }
                News::Deleted => assert!(known.is_some(), "{change:?} of nothing"),
                News::Expired => {
                    let has_expired = |record: Record| record.expires_ms != 0 && record.expires_ms <= now_ms;
                    assert!(known.is_some_and(has_expired), "{change:?} too early");
                }
            }
        }

        /// The records on disk.
        fn records(&self) -> BTreeMap<Bytes, Record> {
            let rows = self.rows.0.borrow();
            let records = rows
                .iter()
                .filter_map(|(key, row)| Some((keys::user_key(key)?, row)));
            records
                .map(|(key, row)| (key, record::decode(row).unwrap()))
                .collect()
        }
    }

    fn name(key: u8) -> Key {
        Key::new(vec![b'a' + key]).unwrap()
    }

    fn write(key: u8, mutation: Mutation) -> Write {
        Write {
            session: SessionId::NONE,
            sequence: 0,
            finished_below: 0,
            key: name(key),
            condition: Condition::None,
            mutation,
            once: None,
        }
    }

    fn put(key: u8, ttl_ms: u64) -> Write {
        let value = Bytes::from_static(b"value");
        write(key, Mutation::Put { value, ttl_ms })
    }

    fn txn(then: Vec<Action>) -> Mutation {
        Mutation::Txn(Box::new(Txn {
            conditions: Vec::new(),
            then,
            otherwise: Vec::new(),
        }))
    }

    fn deletion(key: u8) -> Action {
        Action {
            key: name(key),
            act: Act::Delete,
        }
    }

    /// Key, revision less the first one's, and whether a record is there now; none if it had expired.
    fn outline(changes: &[Change]) -> Vec<(u8, u64, Option<bool>)> {
        let first = changes.first().map_or(0, |change| change.revision.0);
        let outline = changes.iter().map(|change| {
            let is_there = match change.news {
                News::Put { .. } => Some(true),
                News::Deleted => Some(false),
                News::Expired => None,
            };
            (
                change.key.as_bytes()[0] - b'a',
                change.revision.0 - first,
                is_there,
            )
        });
        outline.collect()
    }

    #[test]
    fn a_repeated_write_changes_nothing_not_even_in_the_same_entry() {
        let mut range = Range::new();
        let named = |sequence, write| Write {
            session: SessionId(7),
            sequence,
            ..write
        };
        let (first, second) = (named(1, put(0, 0)), named(2, write(0, Mutation::Delete)));
        let changes = range.entry(5, vec![first.clone(), second.clone(), first.clone()]);
        assert_eq!(outline(&changes), [(0, 0, Some(true)), (0, 1, Some(false))]);
        assert!(range.entry(6, vec![second, first]).is_empty());
    }

    #[test]
    fn a_transaction_changes_what_it_finds_at_one_revision() {
        let mut range = Range::new();
        range.entry(5, vec![put(0, 0), put(1, 0)]);
        let changes = range.entry(
            6,
            vec![
                write(0, txn(vec![deletion(0), deletion(2), deletion(1)])),
                write(0, txn(vec![deletion(0)])),
                put(0, 0),
            ],
        );
        assert_eq!(
            outline(&changes),
            [(0, 0, Some(false)), (1, 0, Some(false)), (0, 2, Some(true))]
        );
    }

    #[test]
    fn what_has_expired_is_told_when_it_is_removed_unless_it_is_written_again() {
        let mut range = Range::new();
        range.entry(5, vec![put(0, 1), put(1, 1), put(2, 1)]);
        let removals = [0, 1, 2].map(|key| write(key, Mutation::Delete));
        let changes = range.entry(9, [&removals[..], &[put(1, 0), put(3, 0)]].concat());
        assert_eq!(
            outline(&changes),
            [(1, 0, Some(true)), (3, 1, Some(true)), (0, 1, None), (2, 1, None)]
        );
    }

    #[test]
    fn a_change_has_memory_of_its_own() {
        let mut range = Range::new();
        let changes = range.entry(5, vec![put(0, 0), put(1, 0)]);
        // Whoever was told has it, too.
        range.told.clear();
        for change in changes {
            assert!(change.key.as_bytes().is_unique());
            assert!(matches!(&change.news, News::Put { value, .. } if value.is_unique()));
        }
    }

    fn any_mutation() -> impl Strategy<Value = Mutation> {
        let value = || (0u8..3).prop_map(|value| Bytes::from(vec![value; 3]));
        let ttl_ms = || prop_oneof![Just(0u64), 1u64..20];
        let act = prop_oneof![
            2 => (value(), ttl_ms()).prop_map(|(value, ttl_ms)| Act::Put { value, ttl_ms }),
            2 => Just(Act::Delete),
            1 => Just(Act::Get),
        ];
        let branch = prop::collection::btree_map(0u8..5, act, 0..4).prop_map(|acts| {
            let action = |(key, act)| Action { key: name(key), act };
            acts.into_iter().map(action).collect::<Vec<_>>()
        });
        prop_oneof![
            3 => (value(), ttl_ms()).prop_map(|(value, ttl_ms)| Mutation::Put { value, ttl_ms }),
            2 => Just(Mutation::Delete),
            2 => branch.prop_map(txn),
        ]
    }

    fn any_write() -> impl Strategy<Value = Write> {
        let condition = prop_oneof![
            4 => Just(Condition::None),
            1 => Just(Condition::Absent),
            1 => Just(Condition::Exists),
        ];
        (0u8..5, 0u64..3, 0u64..3, condition, any_mutation()).prop_map(
            |(key, session, sequence, condition, mutation)| Write {
                session: SessionId(session),
                sequence,
                condition,
                ..write(key, mutation)
            },
        )
    }

    proptest! {
        #[test]
        fn who_is_told_all_changes_knows_all_records(
            entries in prop::collection::vec((0u64..40, prop::collection::vec(any_write(), 1..8)), 1..40),
        ) {
            let mut range = Range::new();
            for (ms, writes) in entries {
                range.entry(ms, writes);
                prop_assert_eq!(&range.told, &range.records());
            }
        }
    }
}
