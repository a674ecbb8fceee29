use std::cell::RefCell;

use holdfast_common::ids::{RangeId, ReplicaId, SessionId, StoreId};
use holdfast_common::key::Span;
use holdfast_common::proto::kv::{Action, Condition, Record, Txn};
use holdfast_common::range::{Descriptor, Epoch};
use proptest::prelude::*;

use super::*;
use crate::apply::{self, Answer, Reads};
use crate::command::Command;
use crate::engine;
use crate::record;
use crate::state::RangeState;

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
        let (Command::Writes { writes, .. }, Answer::Writes(answers)) = (&command, &applied.answer) else {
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
