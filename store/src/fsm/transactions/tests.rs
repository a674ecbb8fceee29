//! Tests of a range's 2PC state: its locks and decisions, their limits, and their rows.
//!
//! A *decision* is the commit record that the anchor's range keeps until the transaction's writes
//! in other ranges are finished. If a table is full, a request gets a `Locked` error that names an
//! existing entry. The router then resolves that transaction, which frees space if it was
//! abandoned.

use holdfast_common::proto::kv::{ActionKind, Condition, Mutation, Txn};
use holdfast_common::proto::txn::{PreparedTxn, TxnStep};
use holdfast_common::types::ids::{LeaseId, SessionId};

use super::*;
use crate::fsm::command::Write;

fn id(started_at: u64) -> TxnId {
    TxnId {
        started_at: TxnTimestamp(started_at),
        router: 7,
    }
}

/// Returns a maximum-length key that encodes `number`.
fn long_key(number: usize) -> Key {
    Key::new(format!("{number:04096}")).unwrap()
}

fn lock(started_at: u64, anchor: &Key) -> Lock {
    Lock {
        revision: Revision(8),
        txn: id(started_at),
        anchor: anchor.clone(),
        blocks_reads: true,
        grace_ms: 70,
        span: None,
        leases: Default::default(),
    }
}

fn put(key: &Key, value: Bytes) -> Action {
    let act = ActionKind::Put {
        value,
        ttl_ms: 0,
        lease: LeaseId::NONE,
    };
    Action {
        key: key.clone(),
        kind: act,
    }
}

/// Returns the key in the `Locked` error of a failed capacity check.
fn reported_key(result: Result<(), kv::Error>) -> Key {
    match result {
        Err(kv::Error::Locked(holder)) => holder.key,
        other => panic!("{other:?}"),
    }
}

#[test]
fn full_lock_table_reports_a_lock_to_resolve() {
    let mut transactions = TxnTable::default();
    let mut rows = WriteBatch::default();
    let anchor = Key::new("a").unwrap();
    let many: Vec<Key> = (0..2_000).map(long_key).collect();
    let (near, far) = (long_key(5), long_key(90_000));
    let check_capacity = |transactions: &TxnTable, near: &Key, keys: &[Key]| {
        let locks = keys.iter().map(|key| (key.clone(), lock(9, &anchor)));
        transactions.check_lock_capacity(near, &Vec::from_iter(locks))
    };
    assert_eq!(
        check_capacity(&transactions, &near, &many),
        Ok(()),
        "the first always fits"
    );

    // Lock even numbers until the table is full. Its 4 MiB hold just under 1,024 keys of 4 KiB.
    let mut count = 0;
    while check_capacity(&transactions, &near, &[long_key(2 * count)]).is_ok() {
        transactions.lock(&long_key(2 * count), lock(9, &anchor), &mut rows);
        count += 1;
    }
    assert!((900..1_024).contains(&count), "{count}");

    // The error names the first lock at or after the given key, and wraps around at the end.
    let one = [near.clone()];
    assert_eq!(
        reported_key(check_capacity(&transactions, &near, &one)),
        long_key(6)
    );
    assert_eq!(
        reported_key(check_capacity(&transactions, &far, &one)),
        long_key(0)
    );
    transactions.unlock(&long_key(6), &mut rows);
    assert_eq!(check_capacity(&transactions, &near, &one), Ok(()));
}

#[test]
fn decisions_are_bounded_by_size_and_count() {
    let mut transactions = TxnTable::default();
    let mut rows = WriteBatch::default();
    let other = Key::new("z").unwrap();
    // Nine values of 8 MiB exceed the limit of 64 MiB on disk.
    let value = Bytes::from(vec![7; 8 << 20]);
    let large: Vec<_> = (0..9).map(|at| (at, put(&other, value.clone()))).collect();
    let small = [(0, put(&other, Bytes::new()))];
    assert_eq!(
        transactions.check_decision_capacity(&long_key(0), &large),
        Ok(()),
        "the first always fits"
    );
    let decide = |transactions: &mut TxnTable, anchor: &Key, rows: &mut WriteBatch| {
        transactions.record_commit(anchor, id(9), true, Revision(10), &small, rows);
    };
    decide(&mut transactions, &long_key(1), &mut rows);
    assert_eq!(
        reported_key(transactions.check_decision_capacity(&long_key(0), &large)),
        long_key(1)
    );

    // Small decisions with anchors of 4 KiB reach the limit of 4 MiB in memory.
    let mut count = 2;
    while transactions
        .check_decision_capacity(&long_key(count), &small)
        .is_ok()
    {
        decide(&mut transactions, &long_key(count), &mut rows);
        count += 1;
    }
    assert!(count < 1_024, "{count}");
    assert_eq!(
        reported_key(transactions.check_decision_capacity(&long_key(count), &small)),
        long_key(1)
    );

    // A `Get` only releases a lock.
    let unlock = Action {
        key: other,
        kind: ActionKind::Get,
    };
    assert_eq!(
        transactions.check_decision_capacity(&long_key(count), &[(0, unlock)]),
        Ok(()),
        "a decision without remaining writes is not stored"
    );
    transactions.remove_decision(&long_key(1), id(9), &mut rows);
    assert_eq!(
        transactions.check_decision_capacity(&long_key(count), &small),
        Ok(())
    );
    assert_eq!(transactions.validate(&Span::everything()), Ok(()));
}

#[test]
fn scan_finds_the_first_lock_that_blocks_reads() {
    let mut transactions = TxnTable::default();
    let mut rows = WriteBatch::default();
    let key = |name: &str| Key::new(name.to_owned()).unwrap();
    for (name, blocks_reads) in [("b", false), ("c", true), ("e", true), ("f", false)] {
        let lock = Lock {
            blocks_reads,
            ..lock(9, &key("a"))
        };
        transactions.lock(&key(name), lock, &mut rows);
    }
    let first = |start: &'static str, end: &'static str, reverse| {
        let span = Span::new(start, end).unwrap();
        let mut locks = transactions.locks().blocking_reads(&span);
        let blocking = if reverse {
            locks.next_back()
        } else {
            locks.next()
        };
        blocking.map(|(key, _)| key.clone())
    };
    assert_eq!(first("", "", false), Some(key("c")));
    assert_eq!(first("", "", true), Some(key("e")));
    assert_eq!(first("c", "e", true), Some(key("c")));
    assert_eq!(first("d", "e", false), None);
}

/// The `Finish` step releases the lock. A commit with `Condition::Prepared` does not write the
/// locked key, but leaves it for that step. `Decide` and `Forget` write no key.
#[test]
fn write_is_not_blocked_by_a_lock_it_releases_or_defers() {
    let mut transactions = TxnTable::default();
    let mut rows = WriteBatch::default();
    let key = long_key(1);
    transactions.lock(&key, lock(9, &long_key(0)), &mut rows);
    let txn = || {
        Mutation::Txn(Box::new(Txn {
            conditions: Vec::new(),
            then: vec![put(&key, Bytes::new())],
            otherwise: Vec::new(),
        }))
    };
    let prepared = Condition::Prepared(Box::new(PreparedTxn {
        txn: id(9),
        first_locked_key: key.clone(),
        conditions_met: true,
    }));
    for (condition, mutation, is_blocked) in [
        (Condition::None, Mutation::Delete, true),
        (
            Condition::None,
            Mutation::Step(TxnStep::finish(
                id(9),
                Span::everything(),
                Revision(10),
                vec![],
            )),
            false,
        ),
        (Condition::None, txn(), true),
        (prepared, txn(), false),
        (
            Condition::None,
            Mutation::Step(TxnStep::Decide(id(9))),
            false,
        ),
        (
            Condition::None,
            Mutation::Step(TxnStep::Forget(id(9))),
            false,
        ),
    ] {
        let write = Write {
            session: SessionId::NONE,
            sequence: 0,
            finished_below: 0,
            known_revision: None,
            key: key.clone(),
            condition,
            mutation,
            idempotency_key: None,
            refused_leases: Default::default(),
        };
        assert_eq!(
            transactions.locks().check_write(&write).is_err(),
            is_blocked,
            "{write:?}"
        );
    }
}

#[test]
fn truncated_or_unknown_rows_are_corruption() {
    let anchor = Key::new("anchor").unwrap();
    let written = Lock {
        span: Some(Arc::new(Span::prefix("anchor"))),
        ..lock(9, &anchor)
    };
    let row = proto::ROW.encode(&written);
    assert!(format::read_lock(&Key::new("a").unwrap(), row.clone()).is_err());
    assert_eq!(format::read_lock(&anchor, row.clone()), Ok(written));
    let remaining = vec![(70_000, put(&anchor, Bytes::from_static(b"value")))];
    let decision_row = format::encode_decision(true, Revision(10), &remaining);
    let decision = TxnDecision {
        conditions_met: true,
        revision: Revision(10),
        bytes: decision_row.len(),
    };
    assert_eq!(
        format::read_decision(decision_row.clone()),
        Ok((decision, remaining))
    );
    for len in 0..row.len() {
        assert!(
            format::read_lock(&anchor, row.slice(..len)).is_err(),
            "truncated to {len} bytes"
        );
    }
    for len in 0..decision_row.len() {
        assert!(
            format::read_decision(decision_row.slice(..len)).is_err(),
            "truncated to {len} bytes"
        );
    }

    // The first byte is the format version.
    for row in [row, decision_row] {
        let mut newer = row.to_vec();
        newer[0] += 1;
        assert!(format::read_lock(&anchor, newer.clone().into()).is_err());
        assert!(format::read_decision(newer.into()).is_err());
    }
    let short_row = Ok((keys::lock(b"k"), Bytes::from_static(b"\x01")));
    for stored in [short_row, Err(Corruption::truncated("table"))] {
        assert!(TxnTable::rebuild(TxnWatermarks::default(), [stored.clone()], []).is_err());
        assert!(TxnTable::rebuild(TxnWatermarks::default(), [], [stored]).is_err());
    }
}
