//! Checks that this build applies a range's Raft entries exactly as earlier releases did. Otherwise
//! replicas on different releases would diverge.
//!
//! This file generates a log for a store with two user ranges and the system range. Each release
//! saves its log with checksums of the results and the state, and `replay.rs` compares them with
//! those of this build. So the cases assert nothing themselves. There are three ways to add one:
//!
//! * `log.push` adds entries on whose effect the later cases build.
//! * `log.undone` adds entries that are applied to a copy of the state.
//! * `log.limit` searches for the size at which the last write fails, and adds a case on each side.
//!
//! The unusual numbers are at or next to a limit of apply, so that a change to the limit shows.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_common::proto::kv::{
    Action, ActionKind, Condition, IdempotencyKey, Mutation, Operand, Record, Relation, Txn,
};
use holdfast_common::proto::lease::{LeaseRefusal, LeaseState};
use holdfast_common::proto::sequencer::Hold;
use holdfast_common::proto::txn::{LockKeys, PreparedTxn, TxnId, TxnStep, TxnTimestamp};
use holdfast_common::types::ids::{LeaseId, RangeId, ReplicaId, SessionId, StoreId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::{MAX_ENTRY_WRITES, MAX_KEY_BYTES};
use holdfast_common::types::principal::PrincipalId;
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::ClusterVersion;
use holdfast_raft::types::{LogId, StoredMembership};
use holdfast_store::fsm::apply::{self, ApplyEffect, CommandResult, RowReader};
use holdfast_store::fsm::command::{
    BatchHeader, Command, CommitMerge, SizeCorrection, Split, Write,
};
use holdfast_store::fsm::range_row;
use holdfast_store::fsm::sequencer::{Sample, SequencerCommand, SequencerOp};
use holdfast_store::fsm::state::RangeState;
use holdfast_store::server::testing;
use holdfast_store::storage::engine::{self, WriteBatch};
use holdfast_store::storage::keys;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::NEWEST;
use crate::replay::{self, Coverage, Entry, Log, Machine, describe};

/// The range of the keys before "x".
const FIRST: u64 = 1;
/// The range of the other keys. It is in a joint configuration.
const JOINT: u64 = 2;
const SYSTEM: u64 = 3;
/// The right half of a split.
const CHILD: u64 = 4;

const NOW_MS: u64 = 1_790_000_000_000;
const MIB: usize = 1 << 20;

#[test]
fn range_apply_rules_are_frozen() {
    replay::check::<Store>("range", |log| {
        let writer = &Writer::new();
        single_keys(log, writer);
        transactions(log, writer);
        sessions(log, writer);
        idempotency_keys(log, writer);
        size_limits(log, writer);
        lock_to_delete(log, writer);
        splits_and_merges(log, writer);
        system_range(log);
    });
}

/// An in-memory store. Released logs depend on its initial state, its log IDs and its checksum, so
/// those cannot change.
#[derive(Clone)]
struct Store {
    ranges: BTreeMap<u64, RangeState>,
    /// The value and the checksum of each row.
    rows: BTreeMap<Bytes, (Bytes, u64)>,
    index: u64,
}

impl RowReader for Store {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, engine::Error> {
        Ok(self.rows.get(key).map(|(value, _)| value.clone()))
    }
}

impl Store {
    fn write(&mut self, batch: &WriteBatch) {
        for row in batch.rows() {
            let key = Bytes::copy_from_slice(&row.key);
            match row.value.clone() {
                Some(value) => {
                    let checksum = xxh3_64_with_seed(&value, xxh3_64(&key));
                    self.rows.insert(key, (value, checksum))
                }
                None => self.rows.remove(&key),
            };
        }
    }
}

impl Machine for Store {
    fn initial() -> Self {
        let span = |start: &'static str, end: &'static str| Span::new(start, end).expect("a span");
        let ranges = [
            (FIRST, span("", "x"), Role::Voter),
            (JOINT, span("x", ""), Role::Outgoing),
            (SYSTEM, Span::system(), Role::Voter),
        ];
        let ranges = ranges.map(|(id, span, role)| {
            let replicas = [(1, Role::Voter), (2, role)].map(|(store, role)| Replica {
                id: ReplicaId(10 * id + store),
                store: StoreId(store),
                role,
            });
            let descriptor = Descriptor {
                id: RangeId(id),
                span,
                epoch: Epoch {
                    bounds: 1,
                    membership: 1,
                },
                replicas: replicas.into(),
            };
            let state = RangeState::empty(descriptor, replicas[0].id, StoreId(1));
            (id, state)
        });
        Self {
            ranges: ranges.into(),
            rows: BTreeMap::new(),
            index: 10,
        }
    }

    fn apply(&mut self, (range, entry): &Entry, coverage: &mut Coverage) -> (Bytes, Vec<String>) {
        let (stamp, command) = Command::decode(entry).expect("a released entry decodes");
        cover(&command, coverage);
        self.index += 1;
        let log_id = LogId::new_term_index(1, self.index);
        let mut state = self.ranges.remove(range).expect("the range exists");
        let output = apply::apply(&mut state, log_id, stamp, &command, self);
        let output = output.expect("intact rows");
        self.write(&output.rows);

        for effect in output.effects {
            match effect {
                ApplyEffect::Split(child) => {
                    let child = child.state.expect("the child has a local replica");
                    let mut rows = WriteBatch::default();
                    if let Some(row) = child.sessions.combined_row() {
                        let key = keys::outcomes(child.identity.range, apply::INITIAL_LOG_INDEX);
                        rows.put(key, row);
                    }
                    self.write(&rows);
                    self.ranges.insert(child.identity.range.0, child);
                }
                ApplyEffect::CommitMerge(merge) => {
                    let source = self.ranges.remove(&merge.source.0).expect("a source");
                    let merged = testing::commit_merge(&mut state, self.index, &source);
                    self.write(&merged.expect("adjacent ranges").rows);
                }
                ApplyEffect::ConsistencyCheck(..) => {}
            }
        }
        self.ranges.insert(*range, state);

        let outcomes = match &output.result {
            CommandResult::Writes(results) => results.iter().map(describe).collect(),
            other => vec![describe(other)],
        };
        (output.result.encode(), outcomes)
    }

    fn checksum(&self) -> u64 {
        let rows = self.rows.values().map(|(_, checksum)| *checksum);
        let membership = StoredMembership::default();
        let range_rows = self.ranges.values().map(|state| {
            assert_eq!(state.validate(), Ok(()));
            xxh3_64(&range_row::encode(state, None, &membership))
        });
        rows.chain(range_rows).fold(0, u64::wrapping_add)
    }
}

/// Records the enum variants that `command` uses. The test fails if the newest log omits one.
fn cover(command: &Command, coverage: &mut Coverage) {
    coverage.add(command);
    let writes = match command {
        Command::Writes { writes, .. } => writes,
        Command::Sequencer(command) => return coverage.add(&command.op),
        _ => return,
    };
    for write in writes {
        coverage.add(&write.condition);
        if let Condition::Compare(relation, operand) = &write.condition {
            coverage.add(relation);
            coverage.add(operand);
        }
        coverage.add(&write.mutation);
        match &write.mutation {
            Mutation::Txn(txn) => txn.actions().for_each(|action| coverage.add(&action.kind)),
            Mutation::Step(step) => coverage.add(step),
            _ => {}
        }
    }
}

fn entry(range: u64, command: &Command) -> Entry {
    (range, command.encode(NEWEST))
}

/// Allocates the revisions of writes.
struct Writer(Cell<u64>);

impl Writer {
    /// Starts so high that all revisions have the same encoded length. Otherwise the size at which
    /// a write reaches a limit would depend on its revision.
    fn new() -> Self {
        Self(Cell::new(1 << 28))
    }

    fn next(&self) -> Revision {
        Revision(self.0.get())
    }

    fn with(&self, range: u64, change: impl Fn(&mut BatchHeader), writes: &[Write]) -> Entry {
        let mut header = BatchHeader {
            first_revision: Revision(self.0.replace(self.0.get() + writes.len() as u64)),
            term: 1,
            bounds: 1,
            time_ms: NOW_MS,
            clock_ms: NOW_MS,
        };
        change(&mut header);
        let writes = writes.to_vec();
        entry(range, &Command::Writes { header, writes })
    }

    /// Returns entries of the first range with these writes, `after_ms` later than most others.
    fn at(&self, after_ms: i64, writes: impl IntoIterator<Item = Write>) -> Vec<Entry> {
        let now_ms = NOW_MS.saturating_add_signed(after_ms);
        let set_time = |it: &mut BatchHeader| (it.time_ms, it.clock_ms) = (now_ms, now_ms);
        let writes = Vec::from_iter(writes);
        let batches = writes.chunks(MAX_ENTRY_WRITES);
        Vec::from_iter(batches.map(|batch| self.with(FIRST, set_time, batch)))
    }

    fn now(&self, writes: impl IntoIterator<Item = Write>) -> Vec<Entry> {
        self.at(0, writes)
    }
}

fn key(name: &str) -> Key {
    Key::new(name.to_owned()).expect("a valid key")
}

fn value(len: usize) -> Bytes {
    vec![b'v'; len].into()
}

fn write(name: &str, mutation: Mutation) -> Write {
    let mut write = Write::expire(key(name));
    write.mutation = mutation;
    write
}

fn put_with(name: &str, len: usize, ttl_ms: u64, lease: u64) -> Write {
    let (value, lease) = (value(len), LeaseId(lease));
    write(
        name,
        Mutation::Put {
            value,
            ttl_ms,
            lease,
        },
    )
}

fn put(name: &str, len: usize) -> Write {
    put_with(name, len, 0, 0)
}

fn delete(name: &str) -> Write {
    write(name, Mutation::Delete)
}

fn only_if(condition: Condition, write: Write) -> Write {
    Write { condition, ..write }
}

fn refused(refusal: LeaseRefusal, mut write: Write) -> Write {
    write.refused_leases.insert(LeaseId(7), refusal);
    write
}

fn in_session(session: u64, sequence: u64, write: Write) -> Write {
    Write {
        session: SessionId(session),
        sequence,
        known_revision: Some(Revision(1)),
        ..write
    }
}

fn idempotent(id: impl Into<Bytes>, done_below: u64, mut write: Write) -> Write {
    write.idempotency_key = Some(IdempotencyKey {
        bytes: id.into(),
        window_ms: 60_000,
        done_below,
    });
    write
}

fn action(name: &str, kind: ActionKind) -> Action {
    let key = key(name);
    Action { key, kind }
}

fn get(name: &str) -> Action {
    action(name, ActionKind::Get)
}

/// Returns an action that puts a value with lease 7.
fn set(name: &str, len: usize) -> Action {
    let (value, ttl_ms, lease) = (value(len), 0, LeaseId(7));
    action(
        name,
        ActionKind::Put {
            value,
            ttl_ms,
            lease,
        },
    )
}

fn txn(anchor: &str, conditions: Vec<(Key, Condition)>, then: Vec<Action>) -> Write {
    let otherwise = vec![get("a")];
    write(
        anchor,
        Mutation::Txn(Box::new(Txn {
            conditions,
            then,
            otherwise,
        })),
    )
}

fn txn_id(number: u64) -> TxnId {
    TxnId {
        started_at: TxnTimestamp(number),
        router: 77,
    }
}

/// Commits a transaction that has locked its keys from "k" onward.
fn commit(number: u64, anchor: &str, then: Vec<Action>) -> Write {
    let prepared = Condition::Prepared(Box::new(PreparedTxn {
        txn: txn_id(number),
        first_locked_key: key("k"),
        conditions_met: true,
    }));
    only_if(prepared, txn(anchor, Vec::new(), then))
}

fn step(step: TxnStep) -> Write {
    write("a", Mutation::Step(step))
}

fn lock(number: u64, change: impl Fn(&mut LockKeys)) -> Write {
    let mut lock = LockKeys {
        txn: txn_id(number),
        anchor: key("a"),
        conditions: Vec::new(),
        reads: Vec::new(),
        writes: Vec::new(),
        spans: Vec::new(),
        leases: Default::default(),
        grace_ms: 500,
        wait: false,
    };
    change(&mut lock);
    step(TxnStep::Lock(Box::new(lock)))
}

/// Applies `actions` to the locked keys with `prefix`, as if they came from one span delete.
fn finish(writer: &Writer, number: u64, prefix: &str, actions: Vec<Action>) -> Vec<Entry> {
    let actions = actions.into_iter().map(|action| (0, action)).collect();
    let span = Span::prefix(prefix.to_owned());
    let finish = TxnStep::finish(txn_id(number), span, writer.next(), actions);
    writer.now([step(finish)])
}

fn single_keys(log: &mut Log<Store>, writer: &Writer) {
    let first = writer.next();
    let conditions = [
        Condition::Exists,
        Condition::Absent,
        Condition::Absent,
        Condition::Revision(first),
        Condition::Revision(first.next()),
        Condition::Value(value(2)),
        Condition::Value(value(1)),
        Condition::Exists,
    ];
    log.push(
        "conditions",
        writer.now(conditions.map(|it| only_if(it, put("a", 1)))),
    );
    for relation in [
        Relation::Equal,
        Relation::NotEqual,
        Relation::Less,
        Relation::Greater,
    ] {
        let operands = [
            Operand::Version(4),
            Operand::Revision(1),
            Operand::CreateRevision(i64::MAX),
            Operand::Lease(0),
            Operand::Value(value(1)),
        ];
        let conditions = operands.map(|operand| Condition::Compare(relation, operand));
        let writes = conditions.iter().flat_map(|condition| {
            ["a", "absent"].map(|name| only_if(condition.clone(), put(name, 1)))
        });
        log.undone("comparisons", writer.now(writes));
    }

    log.push(
        "deletes",
        writer.now([put("b", 0), delete("b"), delete("b")]),
    );
    // From 1,024 bytes on, a value is stored in a separate row.
    let sizes = [1_023, 1_024, 1_024, 200 << 10, 1];
    log.push(
        "separate values",
        writer.now(sizes.map(|len| put("b", len))),
    );
    let ingest = |name, revision| {
        let record = Record {
            revision,
            create_revision: Revision(3),
            version: 2,
            expires_ms: u64::MAX,
            lease: LeaseId(7),
            value: value(2_000),
        };
        write(name, Mutation::Ingest(Box::new(record)))
    };
    let ingests = [("c", writer.next()), ("c", first), ("c", first)];
    log.push(
        "ingests",
        writer.now(ingests.map(|(name, at)| ingest(name, at))),
    );
    let leased = || put_with("d", 1, 0, 7);
    let writes = [
        leased(),
        refused(LeaseRefusal::NotFound, leased()),
        put_with("d", 1, 0, 8),
    ];
    log.push("leases", writer.now(writes));

    log.push("TTL", writer.now([put_with("e", 1, 1_000, 0)]));
    for after_ms in [999, 1_000] {
        let read = txn("e", Vec::new(), vec![get("e")]);
        let writes = [
            read,
            only_if(Condition::Absent, put("e", 1)),
            Write::expire(key("e")),
        ];
        log.undone("expiry", writer.at(after_ms, writes));
    }

    let entries = [
        writer.with(FIRST, |header| header.term = 2, &[put("a", 1)]),
        writer.with(FIRST, |header| header.bounds = 2, &[put("a", 1)]),
        writer.with(JOINT, |_| {}, &[put("a", 1), put("z", 1)]),
    ];
    log.push("wrong term, bounds and range", entries);
}

fn transactions(log: &mut Log<Store>, writer: &Writer) {
    let removals = [("b", ActionKind::Delete), ("c", ActionKind::Expire)];
    let mut then = vec![get("a"), set("f", 1), get("absent")];
    then.extend(removals.map(|(name, kind)| action(name, kind)));
    let writes = [
        txn("a", vec![(key("a"), Condition::Absent)], then.clone()),
        refused(LeaseRefusal::Ended, txn("a", Vec::new(), then.clone())),
        txn("a", vec![(key("a"), Condition::Exists)], then),
        txn("a", Vec::new(), vec![get("z")]),
    ];
    log.push("transactions", writer.now(writes));

    let lock_keys = |it: &mut LockKeys| {
        it.conditions = vec![(key("k1"), Condition::Absent)];
        (it.reads, it.writes) = (vec![key("k2")], vec![key("k3")]);
    };
    let writes = [
        put("k2", 1),
        lock(10, lock_keys),
        lock(11, lock_keys),
        lock(11, |it| it.writes = vec![key("z")]),
        put("k1", 1),
        txn("a", Vec::new(), vec![get("k2")]),
        txn("a", Vec::new(), vec![get("k3")]),
    ];
    log.push("locks", writer.now(writes));

    let (end, lease, is_expiry) = (Bytes::from("zz"), LeaseId::NONE, false);
    let delete_span = action(
        "z",
        ActionKind::DeleteSpan {
            end,
            lease,
            is_expiry,
        },
    );
    let then = vec![set("a", 2), set("k3", 1), set("y", 1), delete_span];
    let decide = |number| step(TxnStep::Decide(txn_id(number)));
    let writes = [
        refused(LeaseRefusal::Ended, commit(10, "a", then.clone())),
        commit(10, "a", then.clone()),
        commit(10, "a", then.clone()),
        decide(10),
    ];
    log.push("commit", writer.now(writes));
    let writes = [
        decide(10),
        step(TxnStep::Forget(txn_id(10))),
        decide(12),
        commit(12, "a", then.clone()),
        commit(13, "a", then),
    ];
    log.push("decide, forget and abort", writer.now(writes));
    log.undone(
        "finish in the wrong range",
        finish(writer, 10, "z", Vec::new()),
    );

    // `Command::decode` rejects anything larger.
    let spans = Vec::from_iter((0..64).map(|number| Span::single(&key(&format!("p{number:02}")))));
    let largest = [
        lock(20, |it| it.spans.clone_from(&spans)),
        lock(20, |it| it.writes = vec![key("q"); 30_000]),
    ];
    log.undone("largest lock requests", writer.now(largest));

    // From 64 deletes on, the history indexes them together, as a run.
    for count in [63, 64] {
        let names = Vec::from_iter((0..count).map(|number| format!("r{number:02}")));
        let mut entries = writer.now(names.iter().map(|name| put(name, 1)));
        entries.extend(writer.now([lock(20, |it| it.spans = vec![Span::prefix("r")])]));
        let deletes = names.iter().map(|name| action(name, ActionKind::Delete));
        entries.extend(finish(writer, 20, "r", deletes.collect()));
        log.undone(&format!("run of {count} deletes"), entries);
    }
}

fn lock_to_delete(log: &mut Log<Store>, writer: &Writer) {
    let mut write = lock(60, |it| it.writes = vec![key("b")]);
    if let Mutation::Step(TxnStep::Lock(lock)) = write.mutation {
        write.mutation = Mutation::Step(TxnStep::LockToDelete(lock));
    }
    log.undone("lock to delete", writer.now([write, put("b", 1)]));
}

fn sessions(log: &mut Log<Store>, writer: &Writer) {
    let writes = [
        put("s", 1),
        put("s", 1),
        only_if(Condition::Absent, put("s", 1)),
        delete("s"),
        delete("s"),
        only_if(Condition::Exists, put("s", 1)),
        txn("a", Vec::new(), vec![get("a")]),
        txn("a", vec![(key("a"), Condition::Absent)], Vec::new()),
    ];
    let writes = Vec::from_iter((1..).zip(writes).map(|(n, it)| in_session(1, n, it)));
    log.push("session", writer.now(writes.clone()));
    log.push("session retries", writer.now(writes));
    let mut later = in_session(1, 9, delete("s"));
    later.finished_below = 3;
    let retries = [2, 3, u64::MAX].map(|sequence| in_session(1, sequence, delete("s")));
    log.push(
        "session floor",
        writer.now([later].into_iter().chain(retries)),
    );

    // A range keeps 256 sessions, and a session is idle after an hour.
    for (count, after_ms) in [(256, 0), (257, 3_599_999), (257, 3_600_000)] {
        let mut entries = writer.now((2..count).map(|id| in_session(id, 1, delete("s"))));
        let writes = [count, 1].map(|id| in_session(id, 10, delete("s")));
        entries.extend(writer.at(after_ms, writes));
        log.undone(
            &format!("{count} sessions, idle for {after_ms} ms"),
            entries,
        );
    }

    // A write of another session evicts the idle one, whose retry is then rejected.
    for after_ms in [3_599_999, 3_600_000] {
        let entries = [(2, 1), (1, 9)].map(|(session, sequence)| {
            writer.at(after_ms, [in_session(session, sequence, delete("s"))])
        });
        log.undone(
            &format!("1 session, idle for {after_ms} ms"),
            entries.concat(),
        );
    }

    // A range caches the outcomes of 16,384 writes. They are evicted by entry, so the first two are
    // in entries of their own. The last entry retries those two.
    let numbered = |sequence| in_session(2, sequence, delete("s"));
    let entries = [1..2, 2..3, 3..16_386, 1..3].map(|it| writer.now(it.map(numbered)));
    log.undone("16,385 outcomes", entries.concat());
}

fn idempotency_keys(log: &mut Log<Store>, writer: &Writer) {
    // A user can have 32,768 idempotency keys in a range.
    let short = (0..=32_768_u16).map(|id| idempotent(id.to_be_bytes().to_vec(), 0, delete("i")));
    let long_key = "i".repeat(MAX_KEY_BYTES);
    let of_tenant = (0..1_000_u16).map(|id| {
        let id = PrincipalId::Tenant(1).scope(&id.to_be_bytes());
        idempotent(id, 0, delete(&long_key))
    });
    let mut entries = writer.now(short.chain(of_tenant));
    entries.extend(writer.at(60_000, [delete("i")]));
    log.undone("full idempotency table, and its expiry", entries);

    // One write evicts at most 256 keys that its client reports as finished.
    let numbered = |number, done| idempotent(format!("client/{number}"), done, delete("i"));
    let writes = (0..257).map(|number| numbered(number, 0));
    log.undone(
        "257 finished keys",
        writer.now(writes.chain([numbered(257, 257)])),
    );

    let writes = [
        idempotent("id", 0, put("i", 1)),
        idempotent("id", 0, put("i", 1)),
        idempotent("id", 0, put("i", 2)),
        numbered(5, 5),
        numbered(4, 0),
    ];
    log.push("idempotency keys", writer.now(writes));
    // The window is a minute. It starts again if the clock goes back by more than two minutes.
    for after_ms in [59_999, 60_000, -120_000, -120_001] {
        let retry = writer.at(after_ms, [idempotent("id", 0, put("i", 1))]);
        log.undone(&format!("retry after {after_ms} ms"), retry);
    }
    for after_ms in [59_999, 60_000] {
        let mut write = idempotent("id", 0, put("i", 1));
        write.idempotency_key.as_mut().expect("a key").window_ms = 0;
        let name = format!("retry without a window after {after_ms} ms");
        log.undone(&name, writer.at(after_ms, [write]));
    }
}

fn size_limits(log: &mut Log<Store>, writer: &Writer) {
    log.limit("bytes written", 0..=9 * MIB, |len| {
        writer.now([put("v", len), put("w", 1)])
    });

    log.push("large value", writer.now([put("v1", 8 * MIB - 100)]));
    let then = |len, write| [writer.now([put("v2", len)]), writer.now([write])].concat();
    let read = |names: &[&str]| txn("a", Vec::new(), names.iter().map(|it| get(it)).collect());
    log.limit("bytes read by a transaction", 0..=999, |len| {
        then(len, read(&["v1", "v2"]))
    });
    log.limit("bytes read by a lock", 0..=999, |len| {
        then(len, lock(30, |it| it.reads = vec![key("v1"), key("v2")]))
    });
    log.limit("bytes read by an entry", 0..=999, |len| {
        let reads = writer.now([read(&["v1"]), read(&["v2"]), read(&["a"])]);
        [writer.now([put("v2", len)]), reads].concat()
    });
    log.limit("bytes compared", 0..=999, |len| {
        let names = ["v1"; 8].into_iter().chain(["v2"]);
        let conditions = names.map(|name| (key(name), Condition::Value(value(1))));
        then(len, txn("a", conditions.collect(), Vec::new()))
    });
    log.limit("bytes finished", 0..=999, |len| {
        let locked = writer.now([lock(30, |it| it.spans = vec![Span::prefix("v")])]);
        let actions = vec![
            action("v1", ActionKind::Delete),
            set("v2", len),
            set("v3", 1),
        ];
        [locked, finish(writer, 30, "v", actions)].concat()
    });

    let long_key = "a".repeat(MAX_KEY_BYTES);
    log.limit("lock memory", 1..=MAX_KEY_BYTES, |len| {
        let many = lock(30, |it| {
            it.anchor = key(&long_key);
            it.writes = (0..998).map(|it| key(&format!("l{it:03}"))).collect();
        });
        writer.now([many, lock(31, |it| it.writes = vec![key(&"m".repeat(len))])])
    });
    log.limit("decision memory", 1..=MAX_KEY_BYTES, |len| {
        let many = (100..1_099).map(|number| commit(number, &long_key, vec![set("z", 0)]));
        writer.now(many.chain([commit(99, &long_key[..len], vec![set("z", 0)])]))
    });

    let large = (40..48).map(|number| commit(number, "a", vec![set("z", 8 * MIB - 1_000)]));
    log.push(
        "large decisions",
        large.flat_map(|write| writer.now([write])),
    );
    log.limit("decision bytes", 0..=9_999, |len| {
        writer.now([commit(48, "a", vec![set("z", len)])])
    });
}

fn splits_and_merges(log: &mut Log<Store>, writer: &Writer) {
    let split = |range, bounds, at, stores: &[u64]| {
        let replicas = stores.iter().map(|id| (StoreId(*id), ReplicaId(40 + id)));
        let split = Split {
            bounds,
            at: key(at),
            right: RangeId(CHILD),
            replicas: replicas.collect(),
            right_size: 500,
            right_keys: 2,
        };
        entry(range, &Command::Split(split))
    };
    let rejected = [
        split(FIRST, 2, "m5", &[1, 2]),
        split(FIRST, 1, "y", &[1, 2]),
        split(FIRST, 1, "m5", &[1]),
        split(FIRST, 1, "m5", &[1, 1]),
        split(FIRST, 1, "m5", &[1, 3]),
        split(JOINT, 1, "y", &[1, 2]),
        split(SYSTEM, 1, "y", &[1, 2]),
    ];
    log.push("rejected splits", rejected);
    log.push(
        "span lock",
        writer.now([lock(50, |it| it.spans = vec![Span::prefix("m")])]),
    );
    log.push("split", [split(FIRST, 1, "m5", &[1, 2])]);
    let in_child = |bounds| {
        let writes = [in_session(1, 9, delete("s")), in_session(3, 1, put("s", 1))];
        writer.with(CHILD, |header| header.bounds = bounds, &writes)
    };
    log.push("writes after the split", [in_child(2)]);

    let correct = |bounds, bytes, keys| {
        let correction = SizeCorrection {
            bounds,
            bytes,
            keys,
        };
        entry(CHILD, &Command::CorrectSize(correction))
    };
    log.push("size correction", [correct(1, 9, 9), correct(2, -70, 3)]);
    log.undone("largest size correction", [correct(2, i64::MIN, i64::MAX)]);
    let recount = |bounds, indexed_keys| {
        let correction = SizeCorrection {
            bounds,
            bytes: 0,
            keys: 0,
        };
        let command = Command::Recount {
            correction,
            indexed_keys,
        };
        entry(CHILD, &command)
    };
    log.push("recount", [recount(1, 0), recount(2, 4)]);
    log.push("recount without a difference", [recount(2, 0)]);

    let freeze = |range, bounds| entry(range, &Command::Freeze { bounds });
    let unfreeze = |bounds| entry(CHILD, &Command::Unfreeze { bounds });
    let yield_range = |bounds| entry(CHILD, &Command::Yield { bounds });
    let merge = |range, bounds, membership| {
        let merge = CommitMerge {
            bounds,
            membership,
            source: RangeId(CHILD),
            freeze_index: 0,
        };
        entry(range, &Command::CommitMerge(merge))
    };
    let rejected = [
        freeze(FIRST, 2),
        freeze(JOINT, 1),
        freeze(CHILD, 1),
        yield_range(2),
    ];
    log.push("rejected freezes", rejected);
    log.push("freeze", [freeze(CHILD, 2)]);
    let rejected = [
        in_child(3),
        correct(3, 9, 9),
        freeze(CHILD, 3),
        split(CHILD, 3, "n", &[1]),
        merge(CHILD, 3, 5),
    ];
    log.push("commands while frozen", rejected);
    log.push("unfreeze", [unfreeze(2), unfreeze(3), unfreeze(4)]);
    log.push("yield", [freeze(CHILD, 4), yield_range(5), unfreeze(5)]);
    log.push(
        "merge",
        [merge(FIRST, 1, 1), merge(FIRST, 2, 2), merge(FIRST, 2, 1)],
    );

    let check = Command::ConsistencyCheck {
        check_id: 1,
        history_from: Revision(1),
    };
    log.push("consistency check", [entry(FIRST, &check)]);
    log.push("stamp", [entry(JOINT, &Command::Stamp)]);
    let late = Command::Stamp.encode(ClusterVersion::V0_4);
    log.push("earlier stamp", [(JOINT, late)]);
}

fn system_range(log: &mut Log<Store>) {
    let at = |clock_ms, op| {
        entry(
            SYSTEM,
            &Command::Sequencer(SequencerCommand { clock_ms, op }),
        )
    };
    let tick = |revision, clock_ms| {
        let sample = Sample {
            revision: Revision(revision),
            clock_ms,
            wall_ms: NOW_MS,
        };
        at(clock_ms, SequencerOp::Tick(sample))
    };
    let hold = |id, owner| {
        SequencerOp::Hold(Hold {
            id,
            owner,
            revision: Revision(50),
            ttl_ms: u64::MAX,
        })
    };
    let (tenant, admin) = (PrincipalId::Tenant(1), PrincipalId::Admin(2));

    log.push(
        "reserve",
        [at(0, SequencerOp::Reserve(Revision(9_000))), tick(100, 0)],
    );
    for (name, age_ms, op) in [
        (
            "minimum retention",
            10_000,
            SequencerOp::Compact(Revision(100)),
        ),
        (
            "grace period of watches",
            60_000,
            SequencerOp::CompactNow(Revision(100)),
        ),
        ("age of a tenant's hold", 4_200_000, hold(1, tenant)),
    ] {
        log.undone(&format!("{name}: before"), [at(age_ms - 1, op)]);
        log.undone(&format!("{name}: reached"), [at(age_ms, op)]);
    }
    log.undone("1,025 samples", (1..1_025).map(|it| tick(100 + it, it)));
    log.undone(
        "129 timelines",
        (1..=129).map(|id| at(0, SequencerOp::Mark(id))),
    );
    for owner in [tenant, admin] {
        log.limit("holds", 1..=999, |count| {
            Vec::from_iter((0..count as u64).map(|id| at(0, hold(id, owner))))
        });
    }
    for op in [
        SequencerOp::Reserve(Revision::MAX),
        SequencerOp::SetRetention(20_000),
        SequencerOp::Mark(1),
        hold(1, admin),
        SequencerOp::CompactNow(Revision(100)),
        SequencerOp::Release(1),
        hold(1, admin),
        SequencerOp::InvalidateHistory,
        SequencerOp::DiscardHistory(Revision(1)),
        SequencerOp::DiscardHistory(Revision(10_000)),
        SequencerOp::EndRestore,
        SequencerOp::BeginRestore(Revision(1)),
        SequencerOp::BeginRestore(Revision(1 << 30)),
        SequencerOp::EndRestore,
    ] {
        log.push("sequencer", [at(100_000, op)]);
    }

    // The fields of a lease command are private, so it is decoded from a tuple.
    let leases = |range, term: u64, state: Option<LeaseState>| {
        let spans = vec![Span::prefix("d")];
        let row = state.map(|state| (1_u64, tenant, 60_u64, state, Some(5_u64), spans));
        let fields = (term, Some((9_u64, 2_u64)), vec![(LeaseId(7), row)]);
        let fields = postcard::to_stdvec(&fields).expect("an encodable value");
        let command = postcard::from_bytes(&fields).expect("the fields of a lease command");
        entry(range, &Command::Leases(command))
    };
    let open = Some(LeaseState::Open);
    log.push(
        "rejected leases",
        [leases(SYSTEM, 2, open), leases(FIRST, 1, open)],
    );
    for state in [
        open,
        Some(LeaseState::Revoked),
        Some(LeaseState::Expired),
        None,
    ] {
        log.push("lease", [leases(SYSTEM, 1, state)]);
    }
}
