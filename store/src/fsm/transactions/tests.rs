use holdfast_common::proto::kv::{Act, Condition, Mutation, Txn};
use holdfast_common::proto::txn::{Prepared, TxnStep};
use holdfast_common::types::ids::SessionId;

use super::*;
use crate::fsm::command::Write;

fn id(begun: u64) -> TxnId {
    TxnId {
        begun: Revision(begun),
        router: 7,
    }
}

/// A key as long as any, by its number.
fn long(number: usize) -> Key {
    Key::new(format!("{number:04096}")).unwrap()
}

fn lock(begun: u64, anchor: &Key) -> Lock {
    Lock {
        txn: id(begun),
        anchor: anchor.clone(),
        hides: true,
    }
}

fn put(key: &Key, value: Bytes) -> Action {
    let act = Act::Put { value, ttl_ms: 0 };
    Action {
        key: key.clone(),
        act,
    }
}

/// The key that somebody is said to hold who finds no room.
fn named(refused: Result<(), kv::Error>) -> Key {
    match refused {
        Err(kv::Error::Locked(holder)) => holder.key,
        other => panic!("{other:?}"),
    }
}

#[test]
fn who_finds_no_room_to_lock_is_told_whom_to_clear_up() {
    let (mut transactions, mut rows) = (Transactions::default(), Batch::default());
    let anchor = Key::new("a").unwrap();
    let many: Vec<Key> = (0..2_000).map(long).collect();
    let (near, far) = (long(5), long(90_000));
    let room = |transactions: &Transactions, near: &Key, keys: &[Key]| {
        transactions.room_for_locks(near, &anchor, keys)
    };
    assert_eq!(room(&transactions, &near, &many), Ok(()), "the first fits always");
    let mut count = 0;
    while room(&transactions, &near, &[long(2 * count)]).is_ok() {
        transactions.lock(&long(2 * count), lock(9, &anchor), &mut rows);
        count += 1;
    }
    assert!((900..1_024).contains(&count), "{count}");
    let one = [near.clone()];
    assert_eq!(named(room(&transactions, &near, &one)), long(6));
    assert_eq!(named(room(&transactions, &far, &one)), long(0));
    transactions.unlock(&long(6), &mut rows);
    assert_eq!(room(&transactions, &near, &one), Ok(()));
}

#[test]
fn decisions_are_bounded_by_what_they_leave_and_by_how_many_they_are() {
    let (mut transactions, mut rows) = (Transactions::default(), Batch::default());
    let other = Key::new("z").unwrap();
    let value = Bytes::from(vec![7; 8 << 20]);
    let large: Vec<_> = (0..9).map(|_| put(&other, value.clone())).collect();
    let small = [put(&other, Bytes::new())];
    assert_eq!(
        transactions.room_for_decision(&long(0), &large),
        Ok(()),
        "the first fits always"
    );
    let decide = |transactions: &mut Transactions, anchor: &Key, rows: &mut Batch| {
        transactions.decide(anchor, id(9), true, Revision(10), &small, rows);
    };
    decide(&mut transactions, &long(1), &mut rows);
    assert_eq!(named(transactions.room_for_decision(&long(0), &large)), long(1));
    let mut count = 2;
    while transactions.room_for_decision(&long(count), &small).is_ok() {
        decide(&mut transactions, &long(count), &mut rows);
        count += 1;
    }
    assert!(count < 1_024, "{count}");
    assert_eq!(
        named(transactions.room_for_decision(&long(count), &small)),
        long(1)
    );
    let keep = Action {
        key: other,
        act: Act::Get,
    };
    assert_eq!(
        transactions.room_for_decision(&long(count), &[keep]),
        Ok(()),
        "it is not remembered"
    );
    transactions.forget(&long(1), id(9), &mut rows);
    assert_eq!(transactions.room_for_decision(&long(count), &small), Ok(()));
    assert_eq!(transactions.validate(&Span::everything()), Ok(()));
}

#[test]
fn readers_are_told_of_the_first_hidden_key_that_they_come_to() {
    let (mut transactions, mut rows) = (Transactions::default(), Batch::default());
    let key = |name: &str| Key::new(name.to_owned()).unwrap();
    for (name, hides) in [("b", false), ("c", true), ("e", true), ("f", false)] {
        let lock = Lock {
            hides,
            ..lock(9, &key("a"))
        };
        transactions.lock(&key(name), lock, &mut rows);
    }
    let first = |start: &'static str, end: &'static str, reverse| {
        let span = Span::new(start, end).unwrap();
        let hidden = transactions.locks().first_hidden(&span, reverse);
        hidden.map(|(key, _)| key.clone())
    };
    assert_eq!(first("", "", false), Some(key("c")));
    assert_eq!(first("", "", true), Some(key("e")));
    assert_eq!(first("c", "e", true), Some(key("c")));
    assert_eq!(first("d", "e", false), None);
}

#[test]
fn a_write_need_not_wait_for_a_lock_that_it_takes_away_or_leaves_alone() {
    let (mut transactions, mut rows) = (Transactions::default(), Batch::default());
    let key = long(1);
    transactions.lock(&key, lock(9, &long(0)), &mut rows);
    let txn = || {
        Mutation::Txn(Box::new(Txn {
            conditions: Vec::new(),
            then: vec![put(&key, Bytes::new())],
            otherwise: Vec::new(),
        }))
    };
    let later = Condition::Prepared(Box::new(Prepared {
        txn: id(9),
        from: key.clone(),
        held: true,
    }));
    for (condition, mutation, waits) in [
        (Condition::None, Mutation::Delete, true),
        (Condition::Locked(id(9)), Mutation::Delete, false),
        (Condition::None, txn(), true),
        (later, txn(), false),
        (Condition::None, Mutation::Step(TxnStep::Decide(id(9))), false),
        (Condition::None, Mutation::Step(TxnStep::Forget(id(9))), false),
    ] {
        let write = Write {
            session: SessionId::NONE,
            sequence: 0,
            finished_below: 0,
            key: key.clone(),
            condition,
            mutation,
            once: None,
        };
        assert_eq!(transactions.locks().admit(&write).is_err(), waits, "{write:?}");
    }
}

#[test]
fn a_cut_or_foreign_row_is_damage() {
    let anchor = Key::new("anchor").unwrap();
    let written = lock(9, &anchor);
    let row = format::encode_lock(&written);
    assert_eq!(format::read_lock(row.clone()), Ok(written));
    let left = vec![put(&anchor, Bytes::from_static(b"value"))];
    let decided = format::encode_decision(true, Revision(10), &left);
    let decision = Decision {
        held: true,
        revision: Revision(10),
        bytes: decided.len(),
    };
    assert_eq!(format::read_decision(decided.clone()), Ok((decision, left)));
    for cut in 0..row.len() {
        assert!(format::read_lock(row.slice(..cut)).is_err(), "cut to {cut}");
    }
    for cut in 0..decided.len() {
        assert!(
            format::read_decision(decided.slice(..cut)).is_err(),
            "cut to {cut}"
        );
    }
    for row in [row, decided] {
        let mut newer = row.to_vec();
        newer[0] += 1;
        assert!(format::read_lock(newer.clone().into()).is_err());
        assert!(format::read_decision(newer.into()).is_err());
    }
    let named = Ok((keys::lock(b"k"), Bytes::from_static(b"\x01")));
    for stored in [named, Err(Damage::truncated("table"))] {
        assert!(Transactions::rebuild(Mark::default(), [stored.clone()], []).is_err());
        assert!(Transactions::rebuild(Mark::default(), [], [stored]).is_err());
    }
}
