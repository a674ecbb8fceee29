//! Tests of applying transactions within one range, and of deduplicating retried writes.
//!
//! `range.write(ms, write)` applies an entry whose time is `ms`, and `at(ms, n)` is the revision of
//! that entry's write at index `n`. `with_session(session, sequence, write)` gives a write the
//! identity under which a router retries it.

use holdfast_common::proto::kv::{Action, ActionKind, CommittedTxn, IdempotencyKey, Txn};

use super::*;
use crate::fsm::apply::writes::MAX_APPLY_BYTES;

pub(super) fn key(name: &str) -> Key {
    Key::new(name.to_owned()).unwrap()
}

pub(super) fn get(name: &str) -> Action {
    Action {
        key: key(name),
        kind: ActionKind::Get,
    }
}

pub(super) fn set(name: &str, value: &str) -> Action {
    Action {
        key: key(name),
        kind: ActionKind::Put {
            value: value.to_owned().into(),
            ttl_ms: 0,
            lease: LeaseId::NONE,
        },
    }
}

pub(super) fn delete_key(name: &str) -> Action {
    Action {
        key: key(name),
        kind: ActionKind::Delete,
    }
}

pub(super) fn txn(
    conditions: &[(&str, Condition)],
    then: Vec<Action>,
    otherwise: Vec<Action>,
) -> Write {
    let conditions = conditions
        .iter()
        .map(|(name, condition)| (key(name), condition.clone()))
        .collect();
    let txn = Txn {
        conditions,
        then,
        otherwise,
    };
    let anchor = txn.keys().min().expect("at least one key").clone();
    Write {
        key: anchor,
        ..sessionless("a", Condition::None, Mutation::Txn(Box::new(txn)))
    }
}

pub(super) fn idempotent(id: &str, window_ms: u64, write: Write) -> Write {
    let id = id.to_owned().into();
    Write {
        idempotency_key: Some(IdempotencyKey {
            bytes: id,
            window_ms,
            done_below: 0,
        }),
        ..write
    }
}

pub(super) fn committed(result: Result<WriteOutcome, kv::Error>) -> CommittedTxn {
    match result {
        Ok(WriteOutcome::Committed(committed)) => *committed,
        other => panic!("{other:?}"),
    }
}

/// Returns the response to a duplicate of the transaction that had this result.
pub(super) fn as_duplicate(
    result: Result<WriteOutcome, kv::Error>,
) -> Result<WriteOutcome, kv::Error> {
    Ok(WriteOutcome::Committed(Box::new(CommittedTxn {
        reads: None,
        ..committed(result)
    })))
}

fn values(committed: &CommittedTxn) -> Vec<Option<&[u8]>> {
    committed
        .reads
        .iter()
        .flatten()
        .map(|read| read.as_ref().map(|record| &record.value[..]))
        .collect()
}

#[test]
fn branch_is_applied_atomically_with_one_revision() {
    let mut range = TestRange::new(Span::everything());
    range.write(5, put("from", "10")).unwrap();
    let pay = |amount: &str| {
        txn(
            &[
                ("from", Condition::Value(amount.to_owned().into())),
                ("to", Condition::Absent),
            ],
            vec![
                set("from", "0"),
                set("to", "10"),
                delete_key("note"),
                get("from"),
            ],
            vec![get("from"), get("to")],
        )
    };
    let declined = committed(range.write(6, pay("11")));
    assert_eq!(
        (declined.conditions_met, declined.revision),
        (false, at(6, 0))
    );
    assert_eq!(values(&declined), [Some(&b"10"[..]), None]);
    assert_eq!(range.record("to"), None);

    let paid = committed(range.write(7, pay("10")));
    assert_eq!((paid.conditions_met, paid.revision), (true, at(7, 0)));
    assert_eq!(
        values(&paid),
        [Some(&b"10"[..])],
        "reads see the state before the transaction"
    );
    for name in ["from", "to"] {
        assert_eq!(
            range.record(name).expect("record exists").revision,
            at(7, 0),
            "{name}"
        );
    }
    assert_eq!(range.state.keys, 2);
}

/// Rows stay in memory after they are applied. If a small row shared its buffer with a large one,
/// it would keep the whole allocation alive.
#[test]
fn small_row_does_not_pin_a_large_row_of_the_same_entry() {
    for (names, length) in [
        (["event", "state"], 100 << 10),
        (["state", "event"], 100 << 10),
        (["event", "state"], 3_000),
        (["state", "event"], 3_000),
    ] {
        let document = "x".repeat(length);
        let set = |name: &str| {
            set(
                name,
                if name == "state" {
                    &document[..]
                } else {
                    "happened"
                },
            )
        };
        let mut range = TestRange::new(Span::everything());
        let applied = range.apply(&Command::Writes {
            header: range.header(5),
            writes: vec![txn(&[], names.map(set).into(), Vec::new())],
        });
        let key = keys::record(b"event");
        let event = applied
            .rows
            .rows()
            .iter()
            .find(|row| row.key[..] == key[..]);
        let value = event
            .and_then(|row| row.value.clone())
            .expect("the row has a value");
        drop((applied, range));
        let mut buffer = value.try_into_mut().expect("the buffer is not shared");
        assert!(
            !buffer.try_reclaim(2_000),
            "{names:?}, {length}: the allocation is too large"
        );
    }
}

#[test]
fn txn_sees_earlier_writes_in_its_entry() {
    let mut range = TestRange::new(Span::everything());
    let results = range.writes(
        5,
        vec![
            put("a", "1"),
            txn(
                &[("a", Condition::Exists)],
                vec![set("b", "2"), get("a")],
                vec![],
            ),
            txn(
                &[("b", Condition::Value("2".into()))],
                vec![delete_key("a"), get("b")],
                vec![],
            ),
            put("c", "3"),
        ],
    );
    let second = committed(results[2].clone());
    assert!(second.conditions_met);
    assert_eq!(values(&second), [Some(&b"2"[..])]);
    assert_eq!(range.record("a"), None);
    assert_eq!(range.record("b").expect("record exists").revision, at(5, 1));
    assert_eq!(range.record("c").expect("record exists").revision, at(5, 3));
}

#[test]
fn txn_with_keys_outside_the_range_is_rejected() {
    let mut range = TestRange::new(Span::new("a", "m").unwrap());
    let write = txn(&[], vec![set("b", "1"), set("z", "1")], vec![]);
    assert_eq!(range.write(5, write), Err(kv::Error::CrossRange));
    let condition = txn(&[("z", Condition::Absent)], vec![set("b", "1")], vec![]);
    assert_eq!(range.write(5, condition), Err(kv::Error::CrossRange));
    assert!(range.records().is_empty());
}

#[test]
fn txn_with_an_oversized_response_is_rejected() {
    let mut range = TestRange::new(Span::everything());
    let large = "x".repeat(holdfast_common::types::limits::MAX_TXN_BYTES / 2 + 1);
    range.write(5, put("a", &large)).unwrap();
    range.write(5, put("b", &large)).unwrap();
    let write = txn(&[], vec![get("a"), get("b"), set("c", "1")], vec![]);
    assert_eq!(range.write(6, write), Err(kv::Error::ResponseTooLarge));
    assert_eq!(range.record("c"), None);
}

#[test]
fn duplicate_txn_returns_its_revision_without_reads() {
    let mut range = TestRange::new(Span::everything());
    range.write(5, put("a", "1")).unwrap();
    let write = with_session(
        7,
        1,
        txn(
            &[("a", Condition::Exists)],
            vec![get("a"), set("b", "2")],
            vec![],
        ),
    );
    let first = as_duplicate(range.write(6, write.clone()));
    assert_eq!(range.write(7, write.clone()), first);
    // The key it wrote has changed since, but the duplicate still gets the original outcome.
    range.write(8, put("b", "other")).unwrap();
    assert_eq!(range.write(9, write.clone()), first);
    range.write(10, put("a", "other")).unwrap();
    assert_eq!(range.write(11, write.clone()), first);
    range.write(12, delete("a")).unwrap();
    assert_eq!(range.write(13, write), first);
    assert_eq!(range.record("b").expect("record exists").value, "other");
}

#[test]
fn idempotency_key_deduplicates_across_sessions() {
    let mut range = TestRange::new(Span::everything());
    let write =
        |session, value: &str| with_session(session, 1, idempotent("t", 1_000, put("k", value)));
    let first = range.write(5, write(1, "1"));
    assert_eq!(first, Ok(WriteOutcome::Created(at(5, 0))));
    range.write(6, put("k", "between")).unwrap();
    assert_eq!(
        range.write(7, write(2, "1")),
        first,
        "retry through another router"
    );
    assert_eq!(
        range.write(8, write(2, "1")),
        first,
        "duplicate from that router"
    );
    assert_eq!(
        range.write(9, write(3, "2")),
        Err(kv::Error::IdempotencyKeyReused)
    );
    assert_eq!(range.record("k").expect("record exists").value, "between");
    assert_eq!(
        range.write(1_005, write(4, "2")),
        Ok(WriteOutcome::Replaced(at(1_005, 0))),
        "the idempotency window has expired"
    );
}

#[test]
fn failed_condition_is_cached_under_an_idempotency_key() {
    let mut range = TestRange::new(Span::everything());
    let write = |session| {
        with_session(
            session,
            1,
            idempotent(
                "t",
                1_000,
                sessionless("k", Condition::Exists, put_value("1")),
            ),
        )
    };
    assert_eq!(
        range.write(5, write(1)),
        Ok(WriteOutcome::ConditionFailed(None))
    );
    range.write(6, put("k", "0")).unwrap();
    assert_eq!(
        range.write(7, write(2)),
        Ok(WriteOutcome::ConditionFailed(None))
    );
}

#[test]
fn txn_supports_idempotency_keys() {
    let mut range = TestRange::new(Span::everything());
    let write = |session| {
        let write = txn(
            &[("a", Condition::Absent)],
            vec![set("a", "1"), set("b", "1")],
            vec![],
        );
        with_session(session, 1, idempotent("t", 1_000, write))
    };
    let first = range.write(5, write(1));
    assert!(committed(first.clone()).conditions_met);
    assert_eq!(range.write(6, write(2)), as_duplicate(first));
}

#[test]
fn deletes_of_large_values_are_bounded_per_entry() {
    let mut range = TestRange::new(Span::everything());
    let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
    let value = "v".repeat(MAX_APPLY_BYTES);
    for name in names {
        range.write(1, put(name, &value)).unwrap();
    }
    // The nine values of 8 MiB exceed the 64 MiB that one transaction may compare.
    let comparing = txn(
        &names.map(|name| (name, Condition::Value("v".into()))),
        vec![delete_key("a")],
        Vec::new(),
    );
    assert_eq!(range.write(2, comparing), Err(kv::Error::ResponseTooLarge));

    // A transaction cannot be divided between entries, so it deletes all nine. Its changes are too
    // large to collect in memory for watches, which read them from disk instead.
    let atomic = Command::Writes {
        header: range.header(2),
        writes: vec![txn(&[], names.map(delete_key).into(), Vec::new())],
    };
    let mut state = range.state.clone();
    let mut changes = Some(Vec::new());
    let log_id = LogId::new_term_index(1, 99);
    apply_with_changes(
        &mut state,
        log_id,
        ClusterVersion::V0_3,
        &atomic,
        &range.rows,
        &mut changes,
    )
    .unwrap();
    assert!(state.keys == 0 && changes.is_none());

    // Of nine separate deletes, the first fills the entry. The others are deferred to a later one.
    let results = range.writes(3, names.map(delete).into());
    assert_eq!(results[1..], vec![Err(kv::Error::Deferred(Vec::new())); 8]);
    assert_eq!(range.records().len(), 8);
}

#[test]
fn only_the_values_that_are_read_bound_an_entry() {
    let mut range = TestRange::new(Span::everything());
    let value = "v".repeat(MAX_APPLY_BYTES / 2);
    range.write(1, put("large", &value)).unwrap();

    // As in Kubernetes, each transaction reads only if its condition fails.
    let mut count_applied = |condition: Condition| {
        let conditions = [("large", condition)];
        let write = txn(&conditions, vec![set("a", "1")], vec![get("large")]);
        let results = range.writes(2, vec![write; 100]);
        results.iter().filter(|result| result.is_ok()).count()
    };
    assert_eq!(count_applied(Condition::Exists), 100);
    assert_eq!(count_applied(Condition::Absent), 2);
}
