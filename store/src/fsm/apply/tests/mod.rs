//! Tests of applying entries to a range with in-memory rows, and the helpers of the submodules.
//!
//! A range starts with bounds version 3, and its first entry has index 10. `write(5, …)` applies an
//! entry at 5 ms, whose writes get the revisions `at(5, 0)`, `at(5, 1)` and so on. A value of 2,000
//! bytes is *separate*: it is stored in a *value row* outside its record.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use holdfast_common::proto::kv::{self, Condition, Mutation, WriteOutcome};
use holdfast_common::types::ids::{LeaseId, RangeId, ReplicaId, SessionId, StoreId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
use holdfast_common::types::revision::Revision;

use super::*;
use crate::fsm::command::{BatchHeader, Write};
use crate::fsm::sessions::SessionTable;
use crate::fsm::transactions::TxnTable;
use crate::storage::record_index::{EXPIRY_INDEX, keys_for_row};
use crate::storage::{keys, record};

/// A range with in-memory rows.
pub(super) struct TestRange {
    pub(super) state: RangeState,
    rows: MemoryRows,
    index: u64,
}

#[derive(Default)]
struct MemoryRows(RefCell<BTreeMap<Bytes, Bytes>>);

impl RowReader for MemoryRows {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, engine::Error> {
        Ok(self.0.borrow().get(key).cloned())
    }
}

pub(super) fn replica(id: u64, store: u64, role: Role) -> Replica {
    Replica {
        id: ReplicaId(id),
        store: StoreId(store),
        role,
    }
}

impl TestRange {
    pub(super) fn new(span: Span) -> Self {
        let replicas = vec![
            replica(11, 1, Role::Voter),
            replica(12, 2, Role::Voter),
            replica(13, 3, Role::Learner),
        ];
        let descriptor = Descriptor {
            id: RangeId(5),
            span,
            epoch: Epoch {
                bounds: 3,
                membership: 2,
            },
            replicas,
        };
        Self {
            state: RangeState::empty(descriptor, ReplicaId(11), StoreId(1)),
            rows: MemoryRows::default(),
            index: 9,
        }
    }

    pub(super) fn apply(&mut self, command: &Command) -> ApplyOutput {
        self.apply_stamped(ClusterVersion::V0_3, command)
    }

    fn apply_stamped(&mut self, stamp: ClusterVersion, command: &Command) -> ApplyOutput {
        self.index += 1;
        let applied = apply(
            &mut self.state,
            LogId::new_term_index(1, self.index),
            stamp,
            command,
            &self.rows,
        )
        .unwrap();
        self.persist(&applied);
        applied
    }

    /// Writes an entry's rows and checks the range's invariants.
    fn persist(&self, applied: &ApplyOutput) {
        let mut rows = self.rows.0.borrow_mut();
        for row in applied.rows.rows() {
            let exists = rows.contains_key(&row.key[..]);
            assert!(
                !row.is_new || !exists,
                "{row:?} is marked as a first write, but the key exists"
            );
            match &row.value {
                Some(value) => {
                    let mut value = value.clone();
                    if row.key[0] == keys::RECORD {
                        record::strip_separate_value(&mut value);
                    }
                    rows.insert(Bytes::copy_from_slice(&row.key), value);
                }
                None => drop(rows.remove(&row.key[..])),
            }
        }
        let indexed = rows
            .keys()
            .filter(|key| key[0] >= keys::EXPIRY)
            .map(|key| key.to_vec());
        let expected = rows
            .iter()
            .flat_map(|(key, row)| keys_for_row(key, row).map(|it| it.to_vec()));
        assert_eq!(
            BTreeSet::from_iter(indexed),
            BTreeSet::from_iter(expected),
            "the indexes match the records"
        );
        drop(rows);
        self.state.validate().unwrap();
        assert_eq!(
            self.state.transactions,
            self.rebuilt_txns(),
            "transaction state survives a restart"
        );
    }

    /// Rebuilds the transaction state from the rows.
    fn rebuilt_txns(&self) -> TxnTable {
        let rows = self.rows.0.borrow();
        let within = |interval: keys::Interval| {
            let rows = rows.iter().filter(move |(key, _)| interval.contains(key));
            rows.map(|(key, row)| Ok::<_, engine::Error>((key.clone(), row.clone())))
        };
        let span = &self.state.descriptor.span;
        let mark = self.state.transactions.watermarks();
        let locks = within(keys::locks(span));
        let decisions = within(keys::decisions(span));
        TxnTable::rebuild(mark, locks, decisions).unwrap()
    }

    /// Returns a valid header for the next entry.
    fn header(&self, time_ms: u64) -> BatchHeader {
        BatchHeader {
            first_revision: at(time_ms, 0).max(self.state.last_revision.next()),
            term: 1,
            bounds: self.state.descriptor.epoch.bounds,
            time_ms,
            clock_ms: time_ms,
        }
    }

    fn writes(&mut self, ms: u64, writes: Vec<Write>) -> WriteResults {
        self.batch(self.header(ms), writes)
    }

    fn batch(&mut self, header: BatchHeader, writes: Vec<Write>) -> WriteResults {
        match self.apply(&Command::Writes { header, writes }).result {
            CommandResult::Writes(results) => results,
            other => panic!("{other:?}"),
        }
    }

    fn write(&mut self, ms: u64, write: Write) -> Result<WriteOutcome, kv::Error> {
        self.writes(ms, vec![write]).remove(0)
    }

    fn record(&self, key: &str) -> Option<kv::Record> {
        let stored = self
            .rows
            .get(keys::RecordKey::new(key.as_bytes()).as_ref())
            .unwrap()?;
        let stored = record::StoredRecord::decode(stored).unwrap();
        Some(
            stored
                .load(key.as_bytes(), |row| self.rows.get(row))
                .unwrap(),
        )
    }

    fn records(&self) -> BTreeMap<Bytes, Bytes> {
        let rows = self.rows.0.borrow();
        rows.iter()
            .filter_map(|(key, value)| Some((keys::user_key(key)?, value.clone())))
            .collect()
    }
}

fn sessionless(key: &str, condition: Condition, mutation: Mutation) -> Write {
    let key = Key::new(key.to_owned()).unwrap();
    Write {
        session: SessionId::NONE,
        sequence: 0,
        finished_below: 0,
        known_revision: None,
        key,
        condition,
        mutation,
        idempotency_key: None,
        refused_leases: Default::default(),
    }
}

fn put_value(value: &str) -> Mutation {
    put_ttl(value, 0)
}

fn put_ttl(value: &str, ttl_ms: u64) -> Mutation {
    Mutation::Put {
        value: value.to_owned().into(),
        ttl_ms,
        lease: LeaseId::NONE,
    }
}

fn put(key: &str, value: &str) -> Write {
    sessionless(key, Condition::None, put_value(value))
}

fn delete(key: &str) -> Write {
    sessionless(key, Condition::None, Mutation::Delete)
}

fn expire(key: &str) -> Write {
    sessionless(key, Condition::None, Mutation::Expire)
}

fn with_session(session: u64, sequence: u64, write: Write) -> Write {
    Write {
        session: SessionId(session),
        sequence,
        ..write
    }
}

/// Returns the revision of a write in the first entry at time `ms`.
fn at(ms: u64, counter: u64) -> Revision {
    Revision(ms * 1_000 + counter)
}

#[test]
fn puts_and_deletes_report_their_outcome() {
    let mut range = TestRange::new(Span::everything());
    assert_eq!(range.write(5, delete("k")), Ok(WriteOutcome::WasAbsent));
    assert_eq!(
        range.write(6, put("k", "1")),
        Ok(WriteOutcome::Created(at(6, 0)))
    );
    assert_eq!(
        range.write(7, put("k", "2")),
        Ok(WriteOutcome::Replaced(at(7, 0)))
    );
    assert_eq!(range.record("k").unwrap().value, "2");
    assert_eq!(
        range.write(8, delete("k")),
        Ok(WriteOutcome::Deleted(at(8, 0)))
    );
    assert_eq!(range.record("k"), None);
}

#[test]
fn ingest_keeps_metadata_and_never_replaces_a_record() {
    use WriteOutcome::{ConditionFailed, Created};
    let record = kv::Record {
        revision: at(2, 0),
        create_revision: at(1, 0),
        version: 4,
        expires_ms: 99,
        lease: LeaseId(7),
        value: "old".into(),
    };
    let ingest = sessionless(
        "k",
        Condition::Absent,
        Mutation::Ingest(Box::new(record.clone())),
    );
    let mut range = TestRange::new(Span::everything());
    // An ingest stores a record from a backup. It fails unless the record's revision is in the
    // past.
    assert_eq!(range.write(2, ingest.clone()), Ok(ConditionFailed(None)));
    assert_eq!(
        range.writes(5, vec![ingest.clone(); 2]),
        [Ok(Created(at(5, 0))), Ok(ConditionFailed(Some(at(2, 0))))]
    );
    assert_eq!((range.record("k"), range.state.keys), (Some(record), 1));
    let history = keys::undo_rows(&Span::everything());
    assert!(
        !range
            .rows
            .0
            .borrow()
            .keys()
            .any(|key| history.contains(key))
    );

    range.write(6, put("k", "new")).unwrap();
    assert_eq!(range.write(7, ingest), Ok(ConditionFailed(Some(at(6, 0)))));
    let updated = range.record("k").unwrap();
    assert_eq!((updated.create_revision, updated.version), (at(1, 0), 5));
}

#[test]
fn separate_value_is_read_only_for_a_comparison_of_values() {
    use kv::{Operand, Relation};
    let mut range = TestRange::new(Span::everything());
    let value = "v".repeat(2_000);
    let delete_if = |operand| {
        sessionless(
            "k",
            Condition::Compare(Relation::Equal, operand),
            Mutation::Delete,
        )
    };
    range.write(1, put("k", &value)).unwrap();
    let outcome = range.write(2, delete_if(Operand::Value(value.clone().into())));
    assert_eq!(outcome, Ok(WriteOutcome::Deleted(at(2, 0))));

    // Remove the value row, so that the comparison of versions would fail if it read the value.
    range.write(3, put("k", &value)).unwrap();
    range
        .rows
        .0
        .borrow_mut()
        .remove(&keys::value_row(b"k", at(3, 0)))
        .unwrap();
    let outcome = range.write(4, delete_if(Operand::Version(1)));
    assert_eq!(outcome, Ok(WriteOutcome::Deleted(at(4, 0))));
    assert_eq!(range.state.size_bytes, 0);
}

#[test]
fn record_that_is_ingested_again_gets_another_value_row() {
    let stored = record::StoredRecord::created_at(1, &[7; 2_000]);
    let record = Box::new(record::decode(&stored.into_bytes()).unwrap());
    let ingest = sessionless("k", Condition::Absent, Mutation::Ingest(record));
    let delete = sessionless("k", Condition::None, Mutation::Delete);
    let mut range = TestRange::new(Span::everything());
    range.writes(5, vec![ingest.clone(), delete, ingest]);

    // The value row of the deleted record remains until the history is collected.
    let rows = range.rows.0.borrow();
    assert_eq!(rows.keys().filter(|key| key[0] == keys::VALUE).count(), 2);
}

#[test]
fn conditions_are_evaluated_on_the_current_record() {
    use Condition::{Absent, Exists, Value};
    let absent_key = [
        (Condition::None, true),
        (Absent, true),
        (Exists, false),
        (Value("v".into()), false),
    ];
    let absent_key = absent_key
        .into_iter()
        .chain([(Condition::Revision(Revision::ZERO), false)]);
    for (condition, holds) in absent_key {
        let mut range = TestRange::new(Span::everything());
        let outcome = range.write(5, sessionless("k", condition.clone(), put_value("new")));
        let expected = if holds {
            WriteOutcome::Created(at(5, 0))
        } else {
            WriteOutcome::ConditionFailed(None)
        };
        assert_eq!(outcome, Ok(expected), "{condition:?} on an absent key");
    }
    for (condition, holds) in [
        (Condition::None, true),
        (Absent, false),
        (Exists, true),
        (Value("v".into()), true),
        (Value("".into()), false),
        (Condition::Revision(at(1, 0)), true),
        (Condition::Revision(at(1, 1)), false),
    ] {
        for (mutation, done) in [
            (put_value("new"), WriteOutcome::Replaced(at(5, 0))),
            (Mutation::Delete, WriteOutcome::Deleted(at(5, 0))),
        ] {
            let mut range = TestRange::new(Span::everything());
            range.write(1, put("k", "v")).unwrap();
            let expected = if holds {
                done
            } else {
                WriteOutcome::ConditionFailed(Some(at(1, 0)))
            };
            assert_eq!(
                range.write(5, sessionless("k", condition.clone(), mutation)),
                Ok(expected),
                "{condition:?}"
            );
            assert_eq!(
                range.record("k").is_some_and(|record| record.value == "v"),
                !holds
            );
        }
    }
}

#[test]
fn writes_see_earlier_writes_in_the_same_entry() {
    let mut range = TestRange::new(Span::everything());
    let results = range.writes(
        5,
        vec![
            sessionless("k", Condition::Absent, put_value("1")),
            sessionless("k", Condition::Absent, put_value("2")),
            sessionless("k", Condition::Revision(at(5, 0)), put_value("3")),
            sessionless("k", Condition::Value("3".into()), Mutation::Delete),
            sessionless("k", Condition::Absent, put_value("4")),
            put("other", "5"),
        ],
    );
    let expected = [
        WriteOutcome::Created(at(5, 0)),
        WriteOutcome::ConditionFailed(Some(at(5, 0))),
        WriteOutcome::Replaced(at(5, 2)),
        WriteOutcome::Deleted(at(5, 3)),
        WriteOutcome::Created(at(5, 4)),
        WriteOutcome::Created(at(5, 5)),
    ];
    assert_eq!(results, expected.map(Ok));
    assert_eq!(range.record("k").unwrap().value, "4");
    assert_eq!(range.state.keys, 2);
}

#[test]
fn batch_of_another_term_or_bounds_changes_nothing() {
    let mut range = TestRange::new(Span::everything());
    let valid = range.header(5);
    let before = range.state.clone();
    let writes = || vec![with_session(7, 1, put("k", "1"))];
    let results = range.batch(BatchHeader { term: 0, ..valid }, writes());
    assert!(matches!(results[..], [Err(kv::Error::NotReady(_))]));
    let results = range.batch(BatchHeader { bounds: 2, ..valid }, writes());
    assert!(matches!(results[..], [Err(kv::Error::StaleEpoch { .. })]));
    assert_eq!(range.state, before);
    assert!(range.rows.0.borrow().is_empty());
}

#[test]
fn ttl_is_unaffected_by_an_earlier_wrong_clock() {
    for wrong_ms in [1, 1_000_000] {
        let mut range = TestRange::new(Span::everything());
        range.write(wrong_ms, put("k", "1")).unwrap();
        range
            .write(1_000, sessionless("k", Condition::None, put_ttl("2", 500)))
            .unwrap();
        assert_eq!(range.write(1_499, expire("k")), Ok(WriteOutcome::WasAbsent));
        range.write(1_500, expire("k")).unwrap();
        assert_eq!(range.record("k"), None);
    }
}

#[test]
fn write_to_an_overdue_key_is_applied_after_its_expiry() {
    let mut range = TestRange::new(Span::everything());
    range
        .write(1_000, sessionless("k", Condition::None, put_ttl("1", 500)))
        .unwrap();
    let create = sessionless("k", Condition::Absent, put_value("2"));
    let create = with_session(7, 1, txns::idempotent("t", 1_000, create));
    assert_eq!(
        range.writes(1_500, vec![create.clone(), expire("k"), create]),
        [
            Err(kv::Error::Deferred(vec![txns::key("k")])),
            Ok(WriteOutcome::Deleted(at(1_500, 1))),
            Ok(WriteOutcome::Created(at(1_500, 2)))
        ]
    );
}

#[test]
fn key_outside_the_range_returns_stale_epoch() {
    let mut range = TestRange::new(Span::new("b", "d").unwrap());
    let results = range.writes(
        5,
        vec![
            put("a", "1"),
            put("b", "1"),
            put("d", "1"),
            with_session(7, 1, put("x", "1")),
        ],
    );
    let outside = Err(kv::Error::StaleEpoch {
        current: vec![Descriptor::clone(&range.state.descriptor)],
    });
    assert_eq!(
        results,
        [
            outside.clone(),
            Ok(WriteOutcome::Created(at(5, 1))),
            outside.clone(),
            outside
        ]
    );
    assert_eq!(range.records().len(), 1);
    assert_eq!(
        range.state.sessions.metas().len(),
        0,
        "rejected writes create no session"
    );
}

#[test]
fn duplicate_write_is_applied_once() {
    let mut range = TestRange::new(Span::everything());
    let first = range.write(5, with_session(7, 1, put("k", "1")));
    range.write(6, put("k", "2")).unwrap();
    assert_eq!(range.write(7, with_session(7, 1, put("k", "1"))), first);
    assert_eq!(range.record("k").unwrap().value, "2");
    let mut finished = with_session(7, 2, delete("k"));
    finished.finished_below = 2;
    range.write(8, finished).unwrap();
    assert_eq!(
        range.write(9, with_session(7, 1, put("k", "1"))),
        Err(kv::Error::SequenceRetired)
    );
    assert_eq!(range.record("k"), None);
}

/// The outcomes of an entry's writes are kept for retries, in a row under the entry's index, until
/// their session declares them finished.
#[test]
fn outcome_rows_are_written_and_deleted() {
    let mut range = TestRange::new(Span::everything());
    let outcome_rows = |range: &TestRange| {
        let rows = range.rows.0.borrow();
        rows.keys()
            .filter_map(|key| keys::decode_outcomes_index(key))
            .collect::<Vec<_>>()
    };
    range.write(5, with_session(7, 1, put("k", "1"))).unwrap();
    range.write(5, with_session(7, 2, put("k", "1"))).unwrap();
    assert_eq!(outcome_rows(&range), [10, 11]);
    let mut finished = with_session(7, 3, put("k", "1"));
    finished.finished_below = 3;
    range.write(5, finished).unwrap();
    assert_eq!(outcome_rows(&range), [12]);
    let rows = range.rows.0.borrow().clone();
    let rows = rows
        .iter()
        .filter_map(|(key, row)| Some((keys::decode_outcomes_index(key)?, row.clone())));
    let rebuilt =
        SessionTable::rebuild(range.state.sessions.metas(), Revision::ZERO, rows).unwrap();
    assert_eq!(rebuilt, range.state.sessions);
}

#[test]
fn results_round_trip() {
    let results: WriteResults = vec![Ok(WriteOutcome::WasAbsent), Err(kv::Error::SequenceRetired)];
    let bytes = CommandResult::Writes(results.clone()).encode();
    assert_eq!(
        holdfast_common::proto::decode::<WriteResults>(&bytes),
        Ok(results)
    );
    let rejected: SplitResult = Err(SplitRejection::InvalidReplicas("why".into()));
    let bytes = CommandResult::Split(rejected.clone()).encode();
    assert_eq!(
        holdfast_common::proto::decode::<SplitResult>(&bytes),
        Ok(rejected)
    );
}

mod cross_range;
mod model;
mod span_locks;
mod splits;
mod txn_steps;
mod txns;

/// The window of 100 ms runs on the sequencer's clock (`clock_ms`), not the wall clock (`time_ms`).
#[test]
fn wall_clock_does_not_end_an_idempotency_window() {
    let mut range = TestRange::new(Span::everything());
    let mut send = |time_ms, clock_ms| {
        let mut write = put("a", "1");
        write.idempotency_key = Some(kv::IdempotencyKey {
            bytes: "id".into(),
            window_ms: 100,
            done_below: 0,
        });
        let header = BatchHeader {
            clock_ms,
            ..range.header(time_ms)
        };
        range.batch(header, vec![write])
    };
    let first = send(5, 1_000);
    assert_eq!(send(9_000_000, 1_099), first);
    assert_ne!(send(6, 1_100), first);
}

/// A write with a window of 0 only asks for the recorded outcome, and is never applied.
#[test]
fn write_without_a_window_only_repeats_an_outcome() {
    let mut range = TestRange::new(Span::everything());
    range.state.version = ClusterVersion::V0_4;
    let write = |window_ms| txns::idempotent("id", window_ms, put("a", "1"));
    let first = range.write(5, write(100));
    assert!(first.is_ok());
    assert_eq!(range.write(104, write(0)), first);
    let expired = range.write(105, write(0));
    assert_eq!(expired, Err(kv::Error::IdempotencyTableFull));
}

#[test]
fn size_correction_needs_the_scanned_bounds_and_an_unfrozen_range() {
    let mut range = TestRange::new(Span::new("a", "z").unwrap());
    (range.state.size_bytes, range.state.keys) = (100, 10);
    let correct = |range: &mut TestRange, bounds| {
        range.apply(&Command::CorrectSize(SizeCorrection {
            bounds,
            bytes: -30,
            keys: 2,
        }));
        (range.state.size_bytes, range.state.keys)
    };
    assert_eq!(correct(&mut range, 2), (100, 10));
    assert_eq!(correct(&mut range, 3), (70, 12));
    range.state.merge = MergeState::Frozen { freeze_index: 1 };
    assert_eq!(correct(&mut range, 3), (70, 12));
}

#[test]
fn size_is_exact_once_a_recount_finds_no_difference() {
    let mut range = TestRange::new(Span::new("a", "z").unwrap());
    let mut recount = |bounds, bytes, indexed_keys| {
        let correction = SizeCorrection {
            bounds,
            bytes,
            keys: 0,
        };
        let command = Command::Recount {
            correction,
            indexed_keys,
        };
        range.apply_stamped(ClusterVersion::V0_5, &command);
        let extension = range.state.extension;
        (extension.is_size_exact, extension.indexed_keys)
    };
    assert_eq!(recount(3, 70, 0), (false, 0));
    assert_eq!(recount(3, 0, 2), (false, 2));
    assert_eq!(recount(2, 0, 0), (false, 2), "other bounds were scanned");
    assert_eq!(recount(3, 0, 0), (true, 2));
}

/// An entry's *stamp* is the cluster version of its leader. A range records this index only from
/// version 0.5 on.
#[test]
fn range_remembers_its_last_entry_with_another_stamp() {
    let mut range = TestRange::new(Span::everything());
    for (stamp, is_remembered) in [
        (ClusterVersion::V0_4, false),
        (ClusterVersion::V0_5, true),
        (ClusterVersion::V0_5, false),
        // A new leader has not learned of 0.5 yet.
        (ClusterVersion::V0_4, true),
    ] {
        range.apply_stamped(stamp, &Command::Stamp);
        let index = range.state.extension.version_index;
        assert_eq!(index == range.index, is_remembered, "entry {}", range.index);
    }
}
