//! Seeds for cross-range transactions: messages, log entries and rows.
//!
//! A *seed* is a valid input from which the fuzzer starts its mutations. A transaction locks keys
//! or spans, and commits in the range of its anchor. That range stores a *decision* row with the
//! remaining writes. A `Finish` step applies those and unlocks their keys, `Decide` queries the
//! outcome, and `Forget` deletes the decision. See `docs/internals/transactions.md`.

use bytes::Bytes;
use holdfast_common::proto;
use holdfast_common::proto::kv::{self, Condition, Mutation, WriteOutcome};
use holdfast_common::proto::txn::{
    LockInfo, LockKeys, LockKeysResponse, PreparedTxn, SecondaryActions, TxnId, TxnStep,
    TxnTimestamp,
};
use holdfast_common::types::ids::SessionId;
use holdfast_common::types::key::Span;
use holdfast_common::types::version::ClusterVersion;
use holdfast_store::fsm::command::{Command, Write};
use holdfast_store::fsm::range_row::RangeRow;
use holdfast_store::fsm::transactions::{Lock, TxnWatermarks};
use holdfast_store::storage::keys;

use super::data::{key, message, txn};
use super::disk::{self, NOW, range_row, split};
use super::{Seed, data};
use crate::input::InputBuilder;
use crate::{range, store};

const TXN: TxnId = TxnId {
    started_at: TxnTimestamp(1_790_000_000_000_000),
    router: 77,
};

pub(super) fn seeds() -> Vec<Seed> {
    let mut seeds = messages();
    seeds.extend(rows());
    seeds.push(range_seed());
    seeds
}

fn lock_keys() -> Mutation {
    Mutation::Step(TxnStep::Lock(Box::new(LockKeys {
        txn: TXN,
        anchor: key("a"),
        conditions: vec![(key("b"), Condition::Absent)],
        reads: vec![key("b")],
        writes: vec![key("b"), key("e")],
        spans: Vec::new(),
        grace_ms: 0,
        wait: true,
        leases: Default::default(),
    })))
}

fn lock_spans() -> Mutation {
    Mutation::Step(TxnStep::Lock(Box::new(LockKeys {
        txn: TXN,
        anchor: key("a"),
        conditions: Vec::new(),
        reads: Vec::new(),
        writes: Vec::new(),
        spans: vec![Span::prefix("b"), Span::prefix("h")],
        grace_ms: 500,
        wait: true,
        leases: Default::default(),
    })))
}

fn finish() -> Mutation {
    let key = key("b");
    let kind = kv::ActionKind::Delete;
    let actions = vec![(0, kv::Action { key, kind })];
    Mutation::Step(TxnStep::finish(TXN, Span::prefix("b"), NOW, actions))
}

/// A prepared transaction whose keys from "d" onward are locked.
fn prepared() -> Condition {
    Condition::Prepared(Box::new(PreparedTxn {
        txn: TXN,
        first_locked_key: key("d"),
        conditions_met: true,
    }))
}

/// Returns the write requests of a transaction, and their responses.
fn messages() -> Vec<Seed> {
    let commit = data::write(prepared(), Mutation::Txn(Box::new(txn())));
    let lock = data::write(Condition::None, lock_keys());
    let keep = data::write(Condition::None, finish());
    let locked = WriteOutcome::Locked(Box::new(LockKeysResponse {
        revision: NOW,
        conditions_met: true,
        reads: vec![Some(data::record())],
    }));
    let decided = WriteOutcome::Decided(Some(Box::new(SecondaryActions {
        revision: NOW,
        actions: (0..).zip(txn().then).collect(),
    })));
    let lock_conflict = kv::Error::Locked(Box::new(LockInfo {
        key: key("d"),
        txn: TXN,
        anchor: key("a"),
        grace_ms: 0,
    }));
    let aborted = kv::Error::TxnAborted {
        floor: TXN.started_at,
    };
    vec![
        message("write", "-commit", &commit),
        message("write", "-lock", &lock),
        message("write", "-keep", &keep),
        message("write-response", "-locked", &Ok::<_, kv::Error>(locked)),
        message("write-response", "-decided", &Ok::<_, kv::Error>(decided)),
        message(
            "write-response",
            "-lock-conflict",
            &Err::<WriteOutcome, _>(lock_conflict),
        ),
        message(
            "write-response",
            "-aborted",
            &Err::<WriteOutcome, _>(aborted),
        ),
    ]
}

/// Locks two keys and releases one. Then commits a transaction that has a key in another range,
/// queries its status and forgets it. Finally locks two spans.
fn writes(bounds: u64) -> Command {
    let step = |mutation| Write {
        session: SessionId::NONE,
        ..disk::write(0, Condition::None, mutation)
    };
    Command::Writes {
        header: disk::batch_header(bounds),
        writes: vec![
            step(lock_keys()),
            step(finish()),
            disk::write(6, prepared(), Mutation::Txn(Box::new(txn()))),
            step(Mutation::Step(TxnStep::Decide(TXN))),
            step(Mutation::Step(TxnStep::Forget(TXN))),
            step(lock_spans()),
        ],
    }
}

/// Returns the row of a span lock that ends at "g".
fn lock(start: &'static [u8]) -> Bytes {
    proto::ROW.encode(&Lock {
        txn: TXN,
        anchor: key("a"),
        revision: NOW,
        blocks_reads: true,
        grace_ms: 500,
        leases: Default::default(),
        span: Some(Span::new(start, "g").expect("valid span").into()),
    })
}

/// Returns the decision row of a transaction that deletes a key in another range.
fn decision() -> Bytes {
    let delete = kv::Action {
        key: key("z"),
        kind: kv::ActionKind::Delete,
    };

    // The fields are: conditions met, commit revision, and each remaining action with its index.
    proto::ROW.encode(&(true, NOW, vec![(0_u32, delete)]))
}

/// Returns the seeds of the `store` target: a log entry, and the keys and values of rows.
fn rows() -> Vec<Seed> {
    let seed =
        |name, builder: InputBuilder, bytes: &[u8]| Seed::new("store", name, builder.rest(bytes));
    let watermarks = TxnWatermarks {
        abort_floor: TXN.started_at,
        max_committed: TxnTimestamp(TXN.started_at.0 + 1),
    };
    let row_with_watermarks = RangeRow {
        txn_watermarks: watermarks,
        ..range_row()
    };
    let lock_key = keys::lock(b"b\0c");
    let decision_key = keys::decision(b"b\0c", TXN);
    let stored = |kind, key: &[u8], row: &[u8]| InputBuilder::new(kind).section(key).section(row);
    vec![
        seed(
            "steps",
            InputBuilder::new(store::COMMAND),
            &writes(4).encode(ClusterVersion::V0_3),
        ),
        seed(
            "range-row-marked",
            InputBuilder::new(store::RANGE_ROW),
            &row_with_watermarks.encode(),
        ),
        seed("key-lock", InputBuilder::new(store::KEY), &lock_key),
        seed("key-decision", InputBuilder::new(store::KEY), &decision_key),
        seed("lock", stored(store::LOCK, &lock_key, &lock(b"b\0c")), b""),
        seed(
            "decision",
            stored(store::DECISION, &decision_key, &decision()),
            b"",
        ),
    ]
}

/// A range that starts with a lock and a decision, and is split between further transaction
/// commands.
fn range_seed() -> Seed {
    let range = InputBuilder::default()
        .section(&range_row().encode())
        .byte(range::LOCK)
        .section(b"f")
        .section(&lock(b"f"))
        .byte(range::DECISION)
        .section(b"b")
        .number(TXN.started_at.0)
        .number(TXN.router + 1)
        .section(&decision());
    let command = |builder: InputBuilder, command: Command| {
        builder
            .byte(range::COMMAND)
            .section(&command.encode(ClusterVersion::V0_3))
    };

    // The range starts at bounds version 4, and the split raises that to 5.
    let log = [writes(4), split(), writes(5)];
    Seed::new(
        "range",
        "transactions",
        log.into_iter().fold(range, command).rest(b""),
    )
}
