//! Tests of applying the steps of two-phase commit (`docs/internals/transactions.md`).
//!
//! * `Lock` locks a transaction's keys outside the range of its anchor.
//! * The commit is a `prepared` write in the anchor's range. It stores a *decision*, which has the
//!   actions on the locked keys.
//! * `Finish` applies those actions and releases the locks, and `Forget` deletes the decision.
//! * `Decide` returns the decision. If there is none, it raises the range's *abort floor*, so that
//!   no transaction that started at or before this one can commit.
//!
//! `range.write(ms, write)` applies an entry whose time is `ms`, and `at(ms, n)` is the revision of
//! that entry's write at index `n`. `with_session(session, sequence, write)` gives a write the
//! identity under which a router retries it.

use holdfast_common::proto::kv::Action;
use holdfast_common::proto::txn::{
    LockInfo, LockKeys, PreparedTxn, SecondaryActions, TxnId, TxnStep, TxnTimestamp,
};

use super::splits::split_at;
use super::txns::{as_duplicate, committed, delete_key, get, idempotent, key, set, txn};
use super::*;
use crate::fsm::sessions::MAX_SESSIONS;

/// The revision at which [`finish`] writes.
const COMMITTED: Revision = Revision(7_500);

pub(super) fn id(started_at: u64) -> TxnId {
    TxnId {
        started_at: TxnTimestamp(started_at),
        router: 7,
    }
}

pub(super) fn lock(
    txn: TxnId,
    conditions: &[(&str, Condition)],
    reads: &[&str],
    writes: &[&str],
) -> Write {
    let keys = |names: &[&str]| names.iter().map(|name| key(name)).collect();
    let conditions = conditions
        .iter()
        .map(|(name, condition)| (key(name), condition.clone()));
    let request = LockKeys {
        txn,
        anchor: key("a"),
        conditions: conditions.collect(),
        reads: keys(reads),
        writes: keys(writes),
        spans: Vec::new(),
        grace_ms: 0,
        wait: false,
        leases: Default::default(),
    };
    let first = request.keys().next().expect("at least one key").clone();
    Write {
        key: first,
        ..step("a", TxnStep::Lock(Box::new(request)))
    }
}

pub(super) fn step(name: &str, step: TxnStep) -> Write {
    sessionless(name, Condition::None, Mutation::Step(step))
}

/// Finishes the key of one action.
pub(super) fn finish(txn: TxnId, action: Action) -> Write {
    finish_span(txn, action.span(), COMMITTED, vec![(0, action)])
}

pub(super) fn finish_span(
    txn: TxnId,
    span: Span,
    at: Revision,
    actions: Vec<(u32, Action)>,
) -> Write {
    Write {
        key: span.first_key().unwrap(),
        ..step("a", TxnStep::finish(txn, span, at, actions))
    }
}

/// Marks a transaction as prepared: all its keys at or after `from` are locked in other ranges.
pub(super) fn prepared(txn: TxnId, from: &str, conditions_met: bool, write: Write) -> Write {
    let from = key(from);
    Write {
        condition: Condition::Prepared(Box::new(PreparedTxn {
            txn,
            first_locked_key: from,
            conditions_met,
        })),
        ..write
    }
}

fn blocks_reads(range: &TestRange, name: &str) -> Option<bool> {
    let lock = range.state.transactions.lock_on(name.as_bytes());
    lock.map(|lock| lock.blocks_reads)
}

#[test]
fn lock_excludes_other_writers_until_released() {
    let mut range = TestRange::new(Span::new("m", "").unwrap());
    range.writes(5, vec![put("m", "1"), put("n", "1")]);
    let conditions = [("m", Condition::Exists), ("o", Condition::Exists)];
    let Ok(WriteOutcome::Locked(locked)) =
        range.write(6, lock(id(100), &conditions, &["n"], &["m"]))
    else {
        panic!("the keys are free");
    };
    assert!(!locked.conditions_met, "o is absent");
    assert_eq!(locked.reads[0].as_ref().expect("record exists").value, "1");
    for name in ["m", "n", "o"] {
        let conflict = Err(kv::Error::Locked(Box::new(LockInfo {
            key: key(name),
            txn: id(100),
            anchor: key("a"),
            grace_ms: 0,
        })));
        assert_eq!(range.write(7, put(name, "2")), conflict);
        let other = txn(&[], vec![set(name, "2")], vec![]);
        assert_eq!(range.write(7, other), conflict);
        assert_eq!(
            range.write(7, lock(id(101), &[], &[name], &["z"])),
            conflict
        );
        // A transaction that does not hold the lock cannot finish the key.
        range.write(7, finish(id(101), set(name, "2"))).unwrap();
        assert!(range.record(name).is_none_or(|record| record.value == "1"));
    }
    let blocking = ["m", "n", "o", "z"].map(|name| blocks_reads(&range, name));
    assert_eq!(blocking, [Some(true), Some(false), Some(false), None]);
    // Two transactions that only read a key do not conflict.
    let read = |name| {
        txn(
            &[(name, Condition::Exists)],
            vec![get(name)],
            vec![get(name)],
        )
    };
    assert!(committed(range.write(7, read("n"))).conditions_met);
    assert!(!committed(range.write(7, read("o"))).conditions_met);
    let conflict = range.write(7, read("m"));
    assert!(
        matches!(conflict, Err(kv::Error::Locked(_))),
        "{conflict:?}"
    );

    for _duplicate in 0..2 {
        range.write(8, finish(id(100), set("m", "2"))).unwrap();
        let record = range.record("m").unwrap();
        assert_eq!((record.revision, record.version), (COMMITTED, 2));
    }
    let unlock = finish(id(100), get("n"));
    assert_eq!(range.write(9, unlock), Ok(WriteOutcome::WasAbsent));
    assert_eq!(range.record("n").expect("record exists").value, "1");
    assert_eq!(
        range.write(10, put("n", "2")),
        Ok(WriteOutcome::Replaced(at(10, 0)))
    );
}

/// Returns a range in which `m` and `n` expire at time 55.
fn range_with_ttls() -> TestRange {
    let mut range = TestRange::new(Span::everything());
    let put = |name| sessionless(name, Condition::None, put_ttl("1", 50));
    range.writes(5, vec![put("m"), put("n")]);
    range
}

/// A key is *overdue* if its TTL has passed but it still exists. The write is deferred, so that the
/// leader can first delete all such keys.
#[test]
fn txn_and_lock_report_all_overdue_keys() {
    let mut range = range_with_ttls();
    let conditions = [("m", Condition::Exists)];
    let before = range.records();
    for write in [
        lock(id(100), &conditions, &["m"], &["n", "o"]),
        txn(&conditions, vec![set("o", "1")], vec![get("m"), get("n")]),
    ] {
        assert_eq!(
            range.write(55, write),
            Err(kv::Error::Deferred(vec![key("m"), key("n")]))
        );
    }
    assert_eq!(range.records(), before);
    assert_eq!(range.state.transactions, TxnTable::default());
}

/// Otherwise readers could see a record expire before the end of a transaction that saw it exist.
#[test]
fn locked_record_does_not_expire() {
    let mut range = range_with_ttls();
    range.write(6, lock(id(100), &[], &["m"], &["n"])).unwrap();
    let read_lock = range.state.transactions.lock_on(b"m").unwrap();
    assert_eq!(
        (read_lock.revision, read_lock.blocks_reads),
        (at(6, 0), false)
    );
    for write in [expire("m"), expire("n"), txn(&[], vec![get("m")], vec![])] {
        assert!(matches!(range.write(60, write), Err(kv::Error::Locked(_))));
    }
    range.write(61, finish(id(100), set("n", "2"))).unwrap();
    let record = range.record("n").unwrap();
    assert_eq!((record.revision, record.version), (COMMITTED, 2));
}

#[test]
fn key_can_be_locked_and_unlocked_in_one_entry() {
    let mut range = TestRange::new(Span::everything());
    let results = range.writes(
        5,
        vec![
            lock(id(100), &[], &[], &["m"]),
            finish(id(100), set("m", "1")),
            put("m", "2"),
        ],
    );
    assert_eq!(results[2], Ok(WriteOutcome::Replaced(at(5, 2))));
    assert_eq!(range.state.transactions, TxnTable::default());
}

#[test]
fn commit_decision_is_kept_until_the_txn_finishes() {
    let mut range = TestRange::new(Span::new("", "m").unwrap());
    range.write(5, put("b", "1")).unwrap();
    let commit = |session| {
        let then = vec![
            get("b"),
            set("a", "1"),
            set("x", "2"),
            delete_key("y"),
            get("z"),
        ];
        let write = txn(
            &[("a", Condition::Absent), ("x", Condition::Exists)],
            then,
            vec![],
        );
        with_session(session, 1, prepared(id(100), "x", true, write))
    };
    let decide = || step("a", TxnStep::Decide(id(100)));
    let mut results = range.writes(6, vec![commit(1), decide()]);
    assert!(
        matches!(results[1], Err(kv::Error::NotReady(_))),
        "the decision row is not written yet"
    );
    let first = as_duplicate(results.swap_remove(0));
    assert!(committed(first.clone()).conditions_met);
    assert_eq!(range.record("x"), None, "x belongs to another range");
    let actions = vec![(2, set("x", "2")), (3, delete_key("y")), (4, get("z"))];
    assert_eq!(
        range.write(7, decide()),
        Ok(WriteOutcome::Decided(Some(Box::new(SecondaryActions {
            revision: at(6, 0),
            actions
        }))))
    );

    // Another session cannot commit the transaction again.
    assert_eq!(range.write(8, commit(2)), Err(kv::Error::OutcomeUnknown));
    range
        .write(10, step("a", TxnStep::Forget(id(100))))
        .unwrap();
    range.write(10, delete("a")).unwrap();
    assert_eq!(range.write(11, commit(1)), first);
    assert_eq!(range.record("a"), None, "the commit was applied only once");
    assert_eq!(range.write(12, decide()), Ok(WriteOutcome::Decided(None)));
}

/// Otherwise the anchor's writes would be applied again over newer data, without those in the other
/// ranges.
#[test]
fn late_commit_is_not_reapplied_after_session_eviction() {
    let mut range = TestRange::new(Span::new("", "m").unwrap());
    let commit = |known, started_at| {
        let write = txn(&[], vec![set("a", "1"), set("x", "1")], vec![]);
        Write {
            known_revision: Some(at(known, 0)),
            ..with_session(1, started_at, prepared(id(started_at), "x", true, write))
        }
    };
    committed(range.write(5, commit(1, 100)));
    range.write(6, step("a", TxnStep::Forget(id(100)))).unwrap();
    range.write(7, put("a", "2")).unwrap();
    // Other sessions evict session 1, and with it the recorded outcome of the commit.
    let others =
        (0..MAX_SESSIONS as u64).map(|other| with_session(1_000 + other, 1, put("b", "1")));
    range.writes(8, others.collect());
    assert_eq!(
        range.write(9, commit(1, 100)),
        Err(kv::Error::SessionEvicted(at(9, 0)))
    );
    assert_eq!(range.record("a").expect("record exists").value, "2");
    // A write that was first sent after the eviction cannot be a forgotten duplicate.
    committed(range.write(10, commit(9, 101)));
}

#[test]
fn rejected_commit_writes_nothing() {
    let mut range = TestRange::new(Span::new("", "m").unwrap());
    let commit = |txn_id, from| {
        let write = txn(
            &[],
            vec![set("a", "1"), set("n", "1"), set("x", "1")],
            vec![],
        );
        prepared(txn_id, from, true, write)
    };
    // After a concurrent split, n must be locked too.
    assert_eq!(
        range.write(5, commit(id(100), "x")),
        Err(kv::Error::CrossRange)
    );
    // `Decide` aborts transaction 100, and with it every transaction that started earlier.
    let aborted = kv::Error::TxnAborted {
        floor: TxnTimestamp(100),
    };
    assert_eq!(
        range.write(6, step("a", TxnStep::Decide(id(100)))),
        Ok(WriteOutcome::Decided(None))
    );
    for started_at in [99, 100] {
        assert_eq!(
            range.write(7, commit(id(started_at), "n")),
            Err(aborted.clone())
        );
    }
    // A later transaction can commit, but only once no other holds a lock on its anchor.
    range.write(8, lock(id(200), &[], &["a"], &[])).unwrap();
    let conflict = range.write(9, commit(id(101), "n"));
    assert!(
        matches!(conflict, Err(kv::Error::Locked(_))),
        "{conflict:?}"
    );
    assert!(range.records().is_empty());
    range.write(10, finish(id(200), get("a"))).unwrap();
    assert!(committed(range.write(11, commit(id(101), "n"))).conditions_met);
}

#[test]
fn split_partitions_txn_state_and_copies_the_abort_floor() {
    let mut range = TestRange::new(Span::new("b", "y").unwrap());
    // Each future half gets a lock (on `c` or `p`) and a decision (at `cc` or `pp`).
    for name in ["c", "p"] {
        range.write(5, lock(id(100), &[], &[], &[name])).unwrap();
        let write = txn(
            &[],
            vec![set(&format!("{name}{name}"), "1"), set("z", "1")],
            vec![],
        );
        committed(range.write(6, prepared(id(101), "z", true, write)));
    }
    range.write(7, step("b", TxnStep::Decide(id(99)))).unwrap();
    let before = range.state.transactions.clone();
    let applied = range.apply(&Command::Split(split_at("m")));
    let [ApplyEffect::Split(child)] = &applied.effects[..] else {
        panic!("{:?}", applied.effects)
    };
    let right = child
        .state
        .as_ref()
        .expect("child has a replica on this store");
    assert_eq!(right.validate(), Ok(()));
    for (half, own_key, other_key) in [(&range.state, "c", "p"), (right, "p", "c")] {
        let transactions = &half.transactions;
        assert!(transactions.lock_on(own_key.as_bytes()).is_some());
        assert!(transactions.lock_on(other_key.as_bytes()).is_none());
        let decided = |name: &str| transactions.decision(&key(&format!("{name}{name}")), id(101));
        assert_eq!(
            (decided(own_key).is_some(), decided(other_key)),
            (true, None)
        );
        assert!(transactions.check_not_aborted(id(99)).is_err());
    }
    // Merging the halves restores the original state.
    let source = right.clone();
    merge::commit_merge(&mut range.state, 20, &source).expect("ranges are adjacent");
    assert_eq!(range.state.transactions, before);
}

#[test]
fn idempotency_key_covers_a_cross_range_txn() {
    let mut range = TestRange::new(Span::new("", "m").unwrap());
    let request = || {
        idempotent(
            "t",
            1_000,
            txn(&[], vec![set("a", "1"), set("x", "1")], vec![]),
        )
    };
    assert_eq!(range.write(5, request()), Err(kv::Error::CrossRange));
    committed(range.write(6, prepared(id(100), "x", true, request())));
    range.write(7, delete("a")).unwrap();
    // Another router has locked x for a retry of the same request.
    let retry = range.write(8, prepared(id(101), "x", true, request()));
    assert!(
        matches!(retry, Err(kv::Error::TxnAborted { .. })),
        "{retry:?}"
    );
    let outcome = committed(range.write(9, request()));
    assert_eq!((outcome.conditions_met, outcome.revision), (true, at(6, 0)));
    assert_eq!(range.record("a"), None);
}

/// Rows outside the range differ between stores, so reading them would make the replicas diverge.
#[test]
fn duplicate_txn_does_not_read_outside_the_range() {
    let request = || idempotent("t", 1_000, txn(&[], vec![set("a", "1"), get("x")], vec![]));
    let replica = |has_both_halves: bool| {
        let mut range = TestRange::new(Span::everything());
        range.write(5, put("x", "1")).unwrap();
        let first = as_duplicate(range.write(6, request()));
        range.apply(&Command::Split(split_at("m")));
        if !has_both_halves {
            range.rows.0.borrow_mut().remove(&keys::record(b"x"));
        }
        assert_eq!(range.write(7, with_session(3, 1, request())), first);
        range.state
    };
    assert_eq!(replica(true), replica(false));
}

#[test]
fn commit_without_remote_writes_stores_no_decision() {
    let mut range = TestRange::new(Span::new("", "m").unwrap());
    let otherwise = vec![set("a", "1"), get("x")];
    let write = txn(&[("x", Condition::Exists)], vec![set("x", "1")], otherwise);
    let done = committed(range.write(5, prepared(id(100), "x", false, write)));
    assert_eq!((done.conditions_met, done.reads), (false, Some(Vec::new())));
    assert_eq!(range.state.transactions.decision(&key("a"), id(100)), None);
}
