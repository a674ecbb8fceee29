//! Transactions over several ranges: messages, entries and rows.

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_common::proto::kv::{self, Condition, Mutation, WriteOutcome};
use holdfast_common::proto::txn::{Holder, Left, LockKeys, LockedKeys, Prepared, TxnId, TxnStep};
use holdfast_common::types::ids::SessionId;
use holdfast_store::fsm::command::{Command, Write};
use holdfast_store::fsm::range_row::RangeRow;
use holdfast_store::fsm::transactions::Mark;
use holdfast_store::storage::keys;

use super::data::{key, message, txn};
use super::disk::{self, NOW, range_row, split};
use super::{Seed, data};
use crate::input::Output;
use crate::{range, store};

const TXN: TxnId = TxnId {
    begun: NOW,
    router: 77,
};

pub(super) fn seeds() -> Vec<Seed> {
    let mut seeds = messages();
    seeds.extend(rows());
    seeds.push(a_range());
    seeds
}

fn lock_keys() -> Mutation {
    Mutation::Step(TxnStep::Lock(Box::new(LockKeys {
        txn: TXN,
        anchor: key("a"),
        conditions: vec![(key("b"), Condition::Absent)],
        reads: vec![key("b")],
        writes: vec![key("b"), key("e")],
    })))
}

/// Of its keys those from "d" on are locked.
fn prepared() -> Condition {
    Condition::Prepared(Box::new(Prepared {
        txn: TXN,
        from: key("d"),
        held: true,
    }))
}

fn messages() -> Vec<Seed> {
    let commit = data::write(prepared(), Mutation::Txn(Box::new(txn())));
    let lock = data::write(Condition::None, lock_keys());
    let keep = data::write(Condition::Locked(TXN), Mutation::Step(TxnStep::Keep));
    let locked = WriteOutcome::Locked(Box::new(LockedKeys {
        held: true,
        reads: vec![Some(data::record())],
    }));
    let decided = WriteOutcome::Decided(Some(Box::new(Left { actions: txn().then })));
    let met = kv::Error::Locked(Box::new(Holder {
        key: key("d"),
        txn: TXN,
        anchor: key("a"),
    }));
    let given_up = kv::Error::GivenUp { floor: NOW };
    vec![
        message("write", "-commit", &commit),
        message("write", "-lock", &lock),
        message("write", "-keep", &keep),
        message("write-answer", "-locked", &Ok::<_, kv::Error>(locked)),
        message("write-answer", "-decided", &Ok::<_, kv::Error>(decided)),
        message("write-answer", "-met", &Err::<WriteOutcome, _>(met)),
        message("write-answer", "-given-up", &Err::<WriteOutcome, _>(given_up)),
    ]
}

/// Two keys are locked, and one is let go; a transaction commits that has a key elsewhere, is asked for, and forgotten.
fn writes() -> Command {
    let step = |mutation| Write {
        session: SessionId::NONE,
        ..disk::write(0, Condition::None, mutation)
    };
    let keep = Mutation::Step(TxnStep::Keep);
    Command::Writes {
        stamp: NOW,
        writes: vec![
            step(lock_keys()),
            disk::write(5, Condition::Locked(TXN), keep),
            disk::write(6, prepared(), Mutation::Txn(Box::new(txn()))),
            step(Mutation::Step(TxnStep::Decide(TXN))),
            step(Mutation::Step(TxnStep::Forget(TXN))),
        ],
    }
}

/// The row of a key that readers have to wait for.
fn lock() -> Bytes {
    let mut row = BytesMut::new();
    row.put_u8(1);
    row.put_u64_le(TXN.begun.0);
    row.put_u64_le(TXN.router);
    row.put_u8(1);
    row.put_slice(b"\x01\0a");
    row.freeze()
}

/// The row of a transaction that has a key to delete elsewhere.
fn decision() -> Bytes {
    let mut row = BytesMut::new();
    row.put_u8(1);
    row.put_u8(1);
    row.put_u64_le(NOW.0);
    row.put_u16_le(1);
    row.put_slice(b"\x01\0z\x02");
    row.freeze()
}

fn rows() -> Vec<Seed> {
    let seed = |name, out: Output, bytes: &[u8]| Seed::new("store", name, out.rest(bytes));
    let mark = Mark {
        floor: NOW,
        committed: NOW.next(),
    };
    let marked = RangeRow {
        given_up: mark,
        ..range_row()
    };
    let (lock_key, decision_key) = (keys::lock(b"b\0c"), keys::decision(b"b\0c", TXN));
    let stored = |kind, key: &[u8], row: &[u8]| Output::new(kind).section(key).section(row);
    vec![
        seed("steps", Output::new(store::COMMAND), &writes().encode()),
        seed(
            "range-row-marked",
            Output::new(store::RANGE_ROW),
            &marked.encode(),
        ),
        seed("key-lock", Output::new(store::KEY), &lock_key),
        seed("key-decision", Output::new(store::KEY), &decision_key),
        seed("lock", stored(store::LOCK, &lock_key, &lock()), b""),
        seed(
            "decision",
            stored(store::DECISION, &decision_key, &decision()),
            b"",
        ),
    ]
}

/// One that begins with a lock and a decision, and is split among more of them.
fn a_range() -> Seed {
    let range = Output::default()
        .section(&range_row().encode())
        .byte(range::LOCK)
        .section(b"f")
        .section(&lock())
        .byte(range::DECISION)
        .section(b"b")
        .number(TXN.begun.0)
        .number(TXN.router + 1)
        .section(&decision());
    let command = |out: Output, command: Command| out.byte(range::COMMAND).section(&command.encode());
    let log = [writes(), split(), writes()];
    Seed::new(
        "range",
        "transactions",
        log.into_iter().fold(range, command).rest(b""),
    )
}
