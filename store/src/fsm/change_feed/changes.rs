//! Extracts the per-key change events of an applied log entry. Performs no I/O.
//!
//! The events follow from the writes, their results and the rows that they produced, all of which
//! are identical on every replica. Two cases need care. A duplicate write returns its original
//! result and changes nothing; its revision is not above the last one assigned. And a row that was
//! deleted by a write that found the key absent had expired.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_common::proto::feed::{Change, ChangeKind};
use holdfast_common::proto::kv::{self, ActionKind, Mutation, WriteOutcome};
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;

use crate::fsm::command::Write;
use crate::storage::corruption::Corruption;
use crate::storage::engine::{Row, WriteBatch};
use crate::storage::keys;
use crate::storage::record::Header;

const OBJECT: &str = "write batch of an entry";

/// The state of a key partway through an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyState {
    /// A record from before the entry that the entry deletes, by a write not yet identified.
    DeletedExisting,
    /// A record written by this entry.
    Written,
    /// No record, or one that the entry does not delete.
    Unaffected,
}

/// Returns the changes made by an entry's writes, in revision order. `before` and `after` are the
/// range's last revisions around the entry, and `rows` is its write batch.
///
/// Expiry events get revision `after`. An expired record that a transaction deletes counts as
/// deleted.
///
/// # Errors
/// Fails if the rows do not match the writes, which indicates a bug.
pub(super) fn extract(
    (before, after): (Revision, Revision),
    writes: &[Write],
    results: &[Result<WriteOutcome, kv::Error>],
    rows: &WriteBatch,
) -> Result<Vec<Change>, Corruption> {
    let is_record = |row: &&Row| row.key.first() == Some(&keys::RECORD);
    let records = || rows.rows().iter().filter(is_record);
    let mut key_states = BTreeMap::new();
    for row in records() {
        // A key's first row decides: a delete is in the batch only if a record existed.
        let initial = match row.value {
            None => KeyState::DeletedExisting,
            Some(_) => KeyState::Unaffected,
        };
        key_states.entry(&row.key[1..]).or_insert(initial);
    }
    let mut collector = ChangeCollector {
        key_states,
        puts: records().filter_map(|row| row.value.as_ref()),
        changes: Vec::new(),
    };
    let mut last_revision = before;
    for (write, result) in writes.iter().zip(results) {
        let Some(revision) = assigned_revision(result).filter(|revision| *revision > last_revision)
        else {
            continue;
        };
        last_revision = revision;
        match (&write.mutation, result) {
            (Mutation::Put { .. }, _) => collector.put(&write.key, revision)?,
            (Mutation::Delete, _) => collector.delete(&write.key, revision)?,
            (Mutation::Txn(txn), Ok(WriteOutcome::Committed(committed))) => {
                for action in txn.local_actions(&write.condition, committed.conditions_met) {
                    match &action.kind {
                        ActionKind::Put { .. } => collector.put(&action.key, revision)?,
                        ActionKind::Delete => collector.delete(&action.key, revision)?,
                        ActionKind::Get => {}
                    }
                }
            }
            (Mutation::Txn(_) | Mutation::Step(_), _) => {}
        }
    }
    collector.finish(after)
}

/// Returns the revision in a write's result, if any.
fn assigned_revision(result: &Result<WriteOutcome, kv::Error>) -> Option<Revision> {
    match result.as_ref().ok()? {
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

/// Collects an entry's changes write by write.
struct ChangeCollector<'a, P> {
    key_states: BTreeMap<&'a [u8], KeyState>,
    /// The records that the entry put, in write order.
    puts: P,
    changes: Vec<Change>,
}

impl<'a, P: Iterator<Item = &'a Bytes>> ChangeCollector<'a, P> {
    fn put(&mut self, key: &'a Key, revision: Revision) -> Result<(), Corruption> {
        let stored = self
            .puts
            .next()
            .ok_or_else(|| Corruption::truncated(OBJECT))?;
        let (header, length) = Header::read(stored)?;
        if header.revision != revision {
            return Err(Corruption::new(OBJECT, "rows do not match the writes"));
        }
        self.key_states.insert(key.as_ref(), KeyState::Written);
        let kind = ChangeKind::Put {
            value: Bytes::copy_from_slice(&stored[length..]),
            expires_ms: header.expires_ms,
        };
        self.push(key.as_ref(), revision, kind)
    }

    fn delete(&mut self, key: &'a Key, revision: Revision) -> Result<(), Corruption> {
        match self.key_states.insert(key.as_ref(), KeyState::Unaffected) {
            Some(KeyState::DeletedExisting | KeyState::Written) => {
                self.push(key.as_ref(), revision, ChangeKind::Deleted)
            }
            Some(KeyState::Unaffected) | None => Ok(()),
        }
    }

    /// Emits expiry events for the deleted records that no write found live, and returns all
    /// changes.
    fn finish(mut self, after: Revision) -> Result<Vec<Change>, Corruption> {
        let states = std::mem::take(&mut self.key_states).into_iter();
        for (key, _) in states.filter(|(_, states)| *states == KeyState::DeletedExisting) {
            self.push(key, after, ChangeKind::Expired)?;
        }
        Ok(self.changes)
    }

    /// Adds an event. Keys and values are copied, because an entry's may share a buffer that should
    /// live only until they are written.
    fn push(&mut self, key: &[u8], revision: Revision, kind: ChangeKind) -> Result<(), Corruption> {
        let key = Key::new(Bytes::copy_from_slice(key));
        let key = key.map_err(|error| Corruption::new(OBJECT, error.to_string()))?;
        self.changes.push(Change {
            key,
            revision,
            kind,
        });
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
    use crate::fsm::apply::{CommandResult, RowReader};
    use crate::fsm::command::Command;
    use crate::fsm::state::RangeState;
    use crate::storage::{engine, record};

    #[derive(Default)]
    struct MockRows(RefCell<BTreeMap<Bytes, Bytes>>);

    impl RowReader for MockRows {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, engine::Error> {
            Ok(self.0.borrow().get(key).cloned())
        }
    }

    /// A range, and a mirror of it built only from its change events.
    struct MirroredRange {
        state: RangeState,
        rows: MockRows,
        index: u64,
        mirror: BTreeMap<Bytes, Record>,
    }

    impl MirroredRange {
        fn new() -> Self {
            let descriptor = Descriptor {
                id: RangeId(5),
                span: Span::everything(),
                epoch: Epoch::default(),
                replicas: Vec::new(),
            };
            Self {
                state: RangeState::empty(descriptor, ReplicaId(11), StoreId(1)),
                rows: MockRows::default(),
                index: 9,
                mirror: BTreeMap::new(),
            }
        }

        /// Applies an entry and returns its changes.
        fn apply_entry(&mut self, ms: u64, writes: Vec<Write>) -> Vec<Change> {
            self.index += 1;
            let (timestamp, before) = (Revision::at_millis(ms), self.state.last_revision);
            let now_ms = before.advance_to(timestamp).millis();
            let command = Command::Writes { timestamp, writes };
            let applied = apply::apply(&mut self.state, self.index, &command, &self.rows).unwrap();
            let (Command::Writes { writes, .. }, CommandResult::Writes(results)) =
                (&command, &applied.result)
            else {
                unreachable!("they are writes");
            };
            let after = self.state.last_revision;
            let changes = extract((before, after), writes, results, &applied.rows).unwrap();
            let mut rows = self.rows.0.borrow_mut();
            for row in applied.rows.rows() {
                match &row.value {
                    Some(value) => {
                        drop(rows.insert(bytes::Bytes::copy_from_slice(&row.key), value.clone()))
                    }
                    None => drop(rows.remove(&row.key[..])),
                }
            }
            drop(rows);
            assert!(changes.is_sorted_by_key(|change| change.revision));
            for change in &changes {
                assert!(change.revision > before && change.revision <= after);
                self.apply_to_mirror(change, now_ms);
            }
            changes
        }

        fn apply_to_mirror(&mut self, change: &Change, now_ms: u64) {
            let (key, revision) = (change.key.as_bytes(), change.revision);
            let previous = self.mirror.remove(key);
            let is_newer = previous
                .as_ref()
                .is_none_or(|previous| previous.revision < revision);
            assert!(is_newer, "{change:?} after {previous:?}");
            match &change.kind {
                ChangeKind::Put { value, expires_ms } => {
                    let record = Record {
                        revision,
                        expires_ms: *expires_ms,
                        value: value.clone(),
                    };
                    self.mirror.insert(key.clone(), record);
                }
                ChangeKind::Deleted => assert!(previous.is_some(), "{change:?} for an absent key"),
                ChangeKind::Expired => {
                    let has_expired =
                        |record: Record| record.expires_ms != 0 && record.expires_ms <= now_ms;
                    assert!(previous.is_some_and(has_expired), "{change:?} too early");
                }
            }
        }

        /// Returns the stored records.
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
            idempotency_key: None,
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
            kind: ActionKind::Delete,
        }
    }

    /// Summarizes each change as its key, its revision relative to the first change, and whether
    /// the record exists afterwards (`None` if it expired).
    fn outline(changes: &[Change]) -> Vec<(u8, u64, Option<bool>)> {
        let first = changes.first().map_or(0, |change| change.revision.0);
        let outline = changes.iter().map(|change| {
            let exists = match change.kind {
                ChangeKind::Put { .. } => Some(true),
                ChangeKind::Deleted => Some(false),
                ChangeKind::Expired => None,
            };
            (
                change.key.as_bytes()[0] - b'a',
                change.revision.0 - first,
                exists,
            )
        });
        outline.collect()
    }

    #[test]
    fn duplicate_write_emits_no_change() {
        let mut range = MirroredRange::new();
        let in_session = |sequence, write| Write {
            session: SessionId(7),
            sequence,
            ..write
        };
        let (first, second) = (
            in_session(1, put(0, 0)),
            in_session(2, write(0, Mutation::Delete)),
        );
        let changes = range.apply_entry(5, vec![first.clone(), second.clone(), first.clone()]);
        assert_eq!(outline(&changes), [(0, 0, Some(true)), (0, 1, Some(false))]);
        assert!(range.apply_entry(6, vec![second, first]).is_empty());
    }

    #[test]
    fn transaction_changes_share_one_revision() {
        let mut range = MirroredRange::new();
        range.apply_entry(5, vec![put(0, 0), put(1, 0)]);
        let changes = range.apply_entry(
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
    fn expiry_is_emitted_on_delete_unless_rewritten() {
        let mut range = MirroredRange::new();
        range.apply_entry(5, vec![put(0, 1), put(1, 1), put(2, 1)]);
        let deletes = [0, 1, 2].map(|key| write(key, Mutation::Delete));
        let changes = range.apply_entry(9, [&deletes[..], &[put(1, 0), put(3, 0)]].concat());
        assert_eq!(
            outline(&changes),
            [
                (1, 0, Some(true)),
                (3, 1, Some(true)),
                (0, 1, None),
                (2, 1, None)
            ]
        );
    }

    #[test]
    fn change_owns_its_key_and_value() {
        let mut range = MirroredRange::new();
        let changes = range.apply_entry(5, vec![put(0, 0), put(1, 0)]);
        // The mirror shares the buffers.
        range.mirror.clear();
        for change in changes {
            assert!(change.key.as_bytes().is_unique());
            assert!(matches!(&change.kind, ChangeKind::Put { value, .. } if value.is_unique()));
        }
    }

    fn any_mutation() -> impl Strategy<Value = Mutation> {
        let value = || (0u8..3).prop_map(|value| Bytes::from(vec![value; 3]));
        let ttl_ms = || prop_oneof![Just(0u64), 1u64..20];
        let act = prop_oneof![
            2 => (value(), ttl_ms()).prop_map(|(value, ttl_ms)| ActionKind::Put { value, ttl_ms }),
            2 => Just(ActionKind::Delete),
            1 => Just(ActionKind::Get),
        ];
        let branch = prop::collection::btree_map(0u8..5, act, 0..4).prop_map(|acts| {
            let action = |(key, act)| Action {
                key: name(key),
                kind: act,
            };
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
        fn replaying_changes_reproduces_the_records(
            entries in prop::collection::vec(
                (0u64..40, prop::collection::vec(any_write(), 1..8)),
                1..40,
            ),
        ) {
            let mut range = MirroredRange::new();
            for (ms, writes) in entries {
                range.apply_entry(ms, writes);
                prop_assert_eq!(&range.mirror, &range.records());
            }
        }
    }
}
