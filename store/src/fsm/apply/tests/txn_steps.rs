use holdfast_common::proto::txn::{Holder, Left, LockKeys, Prepared, TxnId, TxnStep};

use super::splits::split_at;
use super::txns::{committed, drop_key, get, key, once, set, txn};
use super::*;
use crate::fsm::sessions::MAX_SESSIONS;

fn id(begun: u64) -> TxnId {
    TxnId {
        begun: Revision(begun),
        router: 7,
    }
}

fn lock(txn: TxnId, conditions: &[(&str, Condition)], reads: &[&str], writes: &[&str]) -> Write {
    let keys = |names: &[&str]| names.iter().map(|name| key(name)).collect();
    let conditions = conditions
        .iter()
        .map(|(name, condition)| (key(name), condition.clone()));
    let asked = LockKeys {
        txn,
        anchor: key("a"),
        conditions: conditions.collect(),
        reads: keys(reads),
        writes: keys(writes),
    };
    let first = asked.keys().next().expect("a key").clone();
    Write {
        key: first,
        ..step("a", TxnStep::Lock(Box::new(asked)))
    }
}

fn step(name: &str, step: TxnStep) -> Write {
    nameless(name, Condition::None, Mutation::Step(step))
}

fn finish(txn: TxnId, name: &str, mutation: Mutation) -> Write {
    nameless(name, Condition::Locked(txn), mutation)
}

/// The same transaction, with all keys from `from` on locked in other ranges.
fn prepared(txn: TxnId, from: &str, held: bool, write: Write) -> Write {
    let from = key(from);
    Write {
        condition: Condition::Prepared(Box::new(Prepared { txn, from, held })),
        ..write
    }
}

fn hides(range: &Range, name: &str) -> Option<bool> {
    let lock = range.state.transactions.on(name.as_bytes());
    lock.map(|lock| lock.hides)
}

#[test]
fn a_locked_key_is_its_transactions_until_it_is_finished() {
    let mut range = Range::new(Span::new("m", "").unwrap());
    range.writes(5, vec![put("m", "1"), put("n", "1")]);
    let asked = [("m", Condition::Exists), ("o", Condition::Exists)];
    let Ok(WriteOutcome::Locked(locked)) = range.write(6, lock(id(100), &asked, &["n"], &["m"])) else {
        panic!("the keys are free");
    };
    assert!(!locked.held, "o is absent");
    assert_eq!(locked.reads[0].as_ref().expect("a record").value, "1");
    for name in ["m", "n", "o"] {
        let met = Err(kv::Error::Locked(Box::new(Holder {
            key: key(name),
            txn: id(100),
            anchor: key("a"),
        })));
        assert_eq!(range.write(7, put(name, "2")), met);
        let other = txn(&[], vec![set(name, "2")], vec![]);
        assert_eq!(range.write(7, other), met);
        assert_eq!(range.write(7, lock(id(101), &[], &[name], &["z"])), met);
        let other = range.write(7, finish(id(101), name, put_value("2")));
        assert!(matches!(other, Ok(WriteOutcome::ConditionFailed(_))), "{other:?}");
    }
    let hidden = ["m", "n", "o", "z"].map(|name| hides(&range, name));
    assert_eq!(hidden, [Some(true), Some(false), Some(false), None]);
    // Two that only read a key need not wait for each other.
    let read = |name| txn(&[(name, Condition::Exists)], vec![get(name)], vec![get(name)]);
    assert!(committed(range.write(7, read("n"))).held);
    assert!(!committed(range.write(7, read("o"))).held);
    let met = range.write(7, read("m"));
    assert!(matches!(met, Err(kv::Error::Locked(_))), "{met:?}");

    let last = || finish(id(100), "m", put_value("2"));
    assert_eq!(range.write(8, last()), Ok(WriteOutcome::Replaced(at(8, 0))));
    let late = WriteOutcome::ConditionFailed(Some(at(8, 0)));
    assert_eq!(range.write(9, last()), Ok(late), "it comes twice");
    let keep = finish(id(100), "n", Mutation::Step(TxnStep::Keep));
    assert_eq!(range.write(9, keep), Ok(WriteOutcome::WasAbsent));
    assert_eq!(range.record("n").expect("a record").value, "1");
    assert_eq!(
        range.write(10, put("n", "2")),
        Ok(WriteOutcome::Replaced(at(10, 0)))
    );
}

/// Readers would see it gone before the transaction is done that has seen it there.
#[test]
fn what_expires_is_hidden_although_it_is_only_read() {
    let mut range = Range::new(Span::everything());
    for name in ["m", "n"] {
        range
            .write(5, nameless(name, Condition::None, put_ttl("1", 50)))
            .unwrap();
    }
    let asked = lock(id(100), &[("m", Condition::Exists)], &["n"], &[]);
    assert!(range.write(6, asked).is_ok());
    assert_eq!(["m", "n"].map(|name| hides(&range, name)), [Some(true); 2]);
    // Nor is it removed.
    let removal = range.write(60, nameless("m", Condition::Absent, Mutation::Delete));
    assert!(matches!(removal, Err(kv::Error::Locked(_))), "{removal:?}");
}

#[test]
fn a_key_is_locked_and_let_go_in_one_entry() {
    let mut range = Range::new(Span::everything());
    let answers = range.writes(
        5,
        vec![
            lock(id(100), &[], &[], &["m"]),
            finish(id(100), "m", put_value("1")),
            put("m", "2"),
        ],
    );
    assert_eq!(answers[2], Ok(WriteOutcome::Replaced(at(5, 1))));
    assert_eq!(range.state.transactions, Transactions::default());
}

#[test]
fn what_a_commit_leaves_to_do_is_remembered_until_it_is_done() {
    let mut range = Range::new(Span::new("", "m").unwrap());
    range.write(5, put("b", "1")).unwrap();
    let commit = |session| {
        let then = vec![get("b"), set("a", "1"), set("x", "2"), drop_key("y"), get("z")];
        let write = txn(
            &[("a", Condition::Absent), ("x", Condition::Exists)],
            then,
            vec![],
        );
        named(session, 1, prepared(id(100), "x", true, write))
    };
    let ask = || step("a", TxnStep::Decide(id(100)));
    let mut answers = range.writes(6, vec![commit(1), ask()]);
    assert!(
        matches!(answers[1], Err(kv::Error::NotReady(_))),
        "its row is not written yet"
    );
    let first = answers.swap_remove(0);
    assert!(committed(first.clone()).held);
    assert_eq!(range.record("x"), None, "it is another range's");
    let actions = vec![set("x", "2"), drop_key("y"), get("z")];
    assert_eq!(
        range.write(7, ask()),
        Ok(WriteOutcome::Decided(Some(Box::new(Left { actions }))))
    );

    // Its session was forgotten, and it comes again.
    assert_eq!(range.write(8, commit(2)), first);
    range.write(9, put("b", "2")).unwrap();
    assert_eq!(range.write(9, commit(3)), Err(kv::Error::ReadsLost));
    range.write(10, step("a", TxnStep::Forget(id(100)))).unwrap();
    range.write(10, delete("a")).unwrap();
    for session in 1..=3 {
        assert_eq!(range.write(11, commit(session)), Err(kv::Error::ReadsLost));
    }
    assert_eq!(range.record("a"), None, "it was carried out once");
    assert_eq!(range.write(12, ask()), Ok(WriteOutcome::Decided(None)));
}

/// It was carried out once more, upon what others had written since, while its other half was not.
#[test]
fn a_commit_that_comes_late_is_not_carried_out_again_though_its_session_was_forgotten() {
    let mut range = Range::new(Span::new("", "m").unwrap());
    let commit = |session, begun| {
        let write = txn(&[], vec![set("a", "1"), set("x", "1")], vec![]);
        named(session, 1, prepared(id(begun), "x", true, write))
    };
    committed(range.write(5, commit(1, 100)));
    range.write(6, step("a", TxnStep::Forget(id(100)))).unwrap();
    range.write(7, put("a", "2")).unwrap();
    let others = (0..MAX_SESSIONS as u64).map(|other| named(1_000 + other, 1, put("b", "1")));
    range.writes(8, others.collect());
    let floor = Revision(100);
    assert_eq!(range.write(9, commit(1, 100)), Err(kv::Error::GivenUp { floor }));
    assert_eq!(range.record("a").expect("a record").value, "2");
    committed(range.write(10, commit(1, 101)));
}

/// The same where a merge leaves no room for all sessions.
#[test]
fn a_merge_that_forgets_sessions_gives_up_what_they_have_committed() {
    let mut left = Range::new(Span::new("", "m").unwrap());
    let write = txn(&[], vec![set("a", "1"), set("x", "1")], vec![]);
    committed(left.write(5, named(1, 1, prepared(id(100), "x", true, write))));
    let mut right = Range::new(Span::new("m", "").unwrap());
    let others = |count: u64| -> Vec<Write> {
        let write = |other| named(1_000 + other, 1, put("n", "1"));
        (0..count).map(write).collect()
    };
    right.writes(6, others(MAX_SESSIONS as u64 - 1));
    let mut roomy = left.state.clone();
    merge::absorb(&mut roomy, 20, &right.state).expect("they touch");
    assert_eq!(roomy.transactions.admit(id(100)), Ok(()));
    right.writes(7, others(MAX_SESSIONS as u64));
    merge::absorb(&mut left.state, 20, &right.state).expect("they touch");
    assert!(left.state.transactions.admit(id(100)).is_err());
}

#[test]
fn a_commit_is_refused_whole() {
    let mut range = Range::new(Span::new("", "m").unwrap());
    let commit = |txn_id, from| {
        let write = txn(&[], vec![set("a", "1"), set("n", "1"), set("x", "1")], vec![]);
        prepared(txn_id, from, true, write)
    };
    // A split has come between: n is to be locked, too.
    assert_eq!(range.write(5, commit(id(100), "x")), Err(kv::Error::CrossRange));
    let given_up = kv::Error::GivenUp { floor: Revision(100) };
    assert_eq!(
        range.write(6, step("a", TxnStep::Decide(id(100)))),
        Ok(WriteOutcome::Decided(None))
    );
    for begun in [99, 100] {
        assert_eq!(range.write(7, commit(id(begun), "n")), Err(given_up.clone()));
    }
    range.write(8, lock(id(200), &[], &["a"], &[])).unwrap();
    let met = range.write(9, commit(id(101), "n"));
    assert!(matches!(met, Err(kv::Error::Locked(_))), "{met:?}");
    assert!(range.records().is_empty());
    range
        .write(10, finish(id(200), "a", Mutation::Step(TxnStep::Keep)))
        .unwrap();
    assert!(committed(range.write(11, commit(id(101), "n"))).held);
}

#[test]
fn both_parts_of_a_split_know_what_is_theirs_and_whom_they_gave_up() {
    let mut range = Range::new(Span::new("b", "y").unwrap());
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
    let [Effect::Split(child)] = &applied.effects[..] else {
        panic!("{:?}", applied.effects)
    };
    let right = child.state.as_ref().expect("it has a replica here");
    assert_eq!(right.validate(), Ok(()));
    for (part, theirs, others) in [(&range.state, "c", "p"), (right, "p", "c")] {
        let transactions = &part.transactions;
        assert!(transactions.on(theirs.as_bytes()).is_some());
        assert!(transactions.on(others.as_bytes()).is_none());
        let decided = |name: &str| transactions.decided(&key(&format!("{name}{name}")), id(101));
        assert_eq!((decided(theirs).is_some(), decided(others)), (true, None));
        assert!(transactions.admit(id(99)).is_err());
    }
    let source = right.clone();
    merge::absorb(&mut range.state, 20, &source).expect("they touch");
    assert_eq!(range.state.transactions, before);
}

#[test]
fn a_clients_name_stands_for_a_transaction_over_however_many_ranges() {
    let mut range = Range::new(Span::new("", "m").unwrap());
    let asked = || once("t", 1_000, txn(&[], vec![set("a", "1"), set("x", "1")], vec![]));
    assert_eq!(range.write(5, asked()), Err(kv::Error::CrossRange));
    committed(range.write(6, prepared(id(100), "x", true, asked())));
    range.write(7, delete("a")).unwrap();
    // Another router has locked x for it.
    let again = range.write(8, prepared(id(101), "x", true, asked()));
    assert!(matches!(again, Err(kv::Error::GivenUp { .. })), "{again:?}");
    let told = committed(range.write(9, asked()));
    assert_eq!((told.held, told.revision), (true, Revision::ZERO));
    assert_eq!(range.record("a"), None);
}

/// Those rows differ from store to store; one replica remembered an outcome, and another none.
#[test]
fn a_repetition_reads_nothing_of_another_range() {
    let asked = || once("t", 1_000, txn(&[], vec![set("a", "1"), get("x")], vec![]));
    let replica = |has_both_parts: bool| {
        let mut range = Range::new(Span::everything());
        range.write(5, put("x", "1")).unwrap();
        committed(range.write(6, asked()));
        range.apply(&Command::Split(split_at("m")));
        if !has_both_parts {
            range.rows.0.borrow_mut().remove(&keys::record(b"x"));
        }
        assert_eq!(range.write(7, named(3, 1, asked())), Err(kv::Error::ReadsLost));
        range.state
    };
    assert_eq!(replica(true), replica(false));
}

#[test]
fn nothing_is_remembered_of_a_commit_that_only_reads_elsewhere() {
    let mut range = Range::new(Span::new("", "m").unwrap());
    let otherwise = vec![set("a", "1"), get("x")];
    let write = txn(&[("x", Condition::Exists)], vec![set("x", "1")], otherwise);
    let done = committed(range.write(5, prepared(id(100), "x", false, write)));
    assert_eq!((done.held, done.reads.len()), (false, 0));
    assert_eq!(range.state.transactions.decided(&key("a"), id(100)), None);
}
