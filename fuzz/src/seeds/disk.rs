//! Seeds for on-disk formats.
//!
//! A *seed* is a valid input from which a fuzzer starts its mutations. Each is built in the input
//! format of its target, such as `crate::wal`. The argument of `InputBuilder::new` selects the kind
//! of input, and a `section` is a byte string with a length prefix. IDs, indexes and times are
//! arbitrary, but agree with each other so that commands apply to `range_row`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_common::proto;
use holdfast_common::proto::kv::{Condition, Mutation, WriteOutcome};
use holdfast_common::proto::rollback::IdWatermarks;
use holdfast_common::types::ids::{
    ClusterId, LeaseId, MemberId, RangeId, ReplicaId, SessionId, StoreId,
};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Role;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::ClusterVersion;
use holdfast_placement::fsm::command::{Command as PlacementCommand, StateChanges};
use holdfast_placement::fsm::settings;
use holdfast_placement::fsm::snapshot::StateSnapshot;
use holdfast_placement::fsm::state::{ClusterState, MemberRecord, StoreIntent};
use holdfast_placement::operator::{OperatorIntent, OperatorKind};
use holdfast_placement::plan::Planner;
use holdfast_raft::log::records;
use holdfast_raft::types::{
    self, Entry, LogId, Membership, Node, Payload, SnapshotMeta, StoredMembership, Vote,
};
use holdfast_store::fsm::command::{BatchHeader, Command, CommitMerge, Split, Write};
use holdfast_store::fsm::range_row::RangeRow;
use holdfast_store::fsm::sessions::{SessionMeta, SessionTable, WriteId};
use holdfast_store::fsm::state::MergeState;
use holdfast_store::storage::keys;
use holdfast_store::storage::record::{Header, StoredRecord};

use super::Seed;
use super::cluster::{access_changes, heartbeat, join, register};
use super::data::{descriptor, idempotency_key, key, txn};
use crate::input::InputBuilder;
use crate::{log, placement, range, snapshots, store, wal};

pub(super) const NOW: Revision = Revision(1_000_000);
const NOW_MS: u64 = 1_790_000_000_000;

pub(super) fn seeds() -> Vec<Seed> {
    let mut seeds = log();
    seeds.extend(wal_files());
    seeds.extend(store_rows());
    seeds.extend(ranges());
    seeds.extend(snapshot_files());
    seeds.extend(placement_seeds());
    seeds
}

fn membership() -> Membership {
    let nodes: BTreeMap<_, _> = (11..=13)
        .map(|id| {
            (
                ReplicaId(id),
                Node {
                    store: StoreId(id - 10),
                },
            )
        })
        .collect();
    let voters = BTreeSet::from([ReplicaId(11), ReplicaId(12), ReplicaId(13)]);
    Membership::new(vec![voters], nodes).expect("valid membership")
}

fn log() -> Vec<Seed> {
    let entry = |name, payload| {
        let entry = Entry {
            log_id: LogId::new_term_index(3, 900),
            payload,
        };
        let mut row = Vec::new();
        records::encode_entry(&entry, &mut row);
        Seed::new(
            "log",
            name,
            InputBuilder::new(log::ENTRY).number(900).rest(&row),
        )
    };
    let vote = records::encode_vote(&Vote::new_committed(3, ReplicaId(11)));
    let purged = records::encode_purged(Some(LogId::new_term_index(3, 800)));
    vec![
        entry("blank", Payload::Blank),
        entry(
            "command",
            Payload::Normal(types::Command(writes(4).encode(ClusterVersion::V0_3))),
        ),
        entry("membership", Payload::Membership(membership())),
        Seed::new("log", "vote", InputBuilder::new(log::VOTE).rest(&vote)),
        Seed::new(
            "log",
            "purged",
            InputBuilder::new(log::PURGED).rest(&purged),
        ),
        Seed::new(
            "log",
            "nothing-purged",
            InputBuilder::new(log::PURGED).rest(&records::encode_purged(None)),
        ),
        Seed::new(
            "log",
            "term-index",
            InputBuilder::new(log::LEADERS).rest(&records::encode_term_index(&[
                LogId::new_term_index(3, 800),
                LogId::new_term_index(5, 912),
            ])),
        ),
    ]
}

/// Seeds for the WAL target. A batch starts with a byte of flags: 0x10 adds a sequence marker, 0x20
/// makes the checksum wrong, and 0x40 truncates the batch. The low three bits are the row count.
fn wal_files() -> Vec<Seed> {
    // After the flags come the step of the sequence number, the three fields of the marker, and one
    // row.
    let batch = |builder: InputBuilder, flags: u8, commit: u64| {
        builder
            .byte(0x11 | flags)
            .byte(3)
            .number(commit)
            .number(commit - 1)
            .byte(1)
            .section(b"key")
            .section(b"value")
    };
    let list = |batch_flags: &[u8]| {
        let builder = InputBuilder::new(wal::BATCHES).number(100);
        let builder = (1..)
            .zip(batch_flags)
            .fold(builder, |builder, (commit, flags)| {
                batch(builder, *flags, commit)
            });
        builder.rest(b"")
    };
    let intact = list(&[0, 0, 0]);
    // Skip the byte that selects the kind of input.
    let raw = wal::build_wal(&intact[1..]);
    vec![
        Seed::new("journal", "torn", list(&[0, 0, 0x40])),
        Seed::new("journal", "corrupt", list(&[0, 0x20, 0, 0])),
        Seed::new(
            "journal",
            "raw",
            InputBuilder::new(wal::RAW).rest(&[&raw[..], &[0; 64]].concat()),
        ),
        Seed::new("journal", "batches", intact),
    ]
}

pub(super) fn write(sequence: u64, condition: Condition, mutation: Mutation) -> Write {
    Write {
        session: SessionId(9),
        sequence,
        finished_below: 1,
        known_revision: None,
        key: key("b"),
        condition,
        mutation,
        idempotency_key: None,
        refused_leases: Default::default(),
    }
}

fn put() -> Mutation {
    Mutation::Put {
        value: Bytes::from_static(b"value"),
        ttl_ms: 60_000,
        lease: LeaseId::NONE,
    }
}

pub(super) fn batch_header(bounds: u64) -> BatchHeader {
    BatchHeader {
        first_revision: NOW.next(),
        term: 1,
        bounds,
        time_ms: NOW_MS,
        clock_ms: NOW_MS,
    }
}

/// Returns a batch with several kinds of write, for a range at bounds version `bounds`.
fn writes(bounds: u64) -> Command {
    let idempotent = Write {
        idempotency_key: Some(idempotency_key()),
        ..write(2, Condition::None, put())
    };
    let transaction = Mutation::Txn(Box::new(txn()));
    Command::Writes {
        header: batch_header(bounds),
        writes: vec![
            write(1, Condition::Absent, put()),
            idempotent,
            write(3, Condition::Revision(NOW), Mutation::Delete),
            write(4, Condition::None, transaction),
            Write::expire(key("b")),
        ],
    }
}

pub(super) fn split() -> Command {
    Command::Split(Split {
        bounds: 4,
        at: key("c"),
        right: RangeId(6),
        replicas: (1..=3)
            .map(|store| (StoreId(store), ReplicaId(20 + store)))
            .collect(),
        right_size: 500,
        right_keys: 5,
    })
}

fn commit_merge() -> Command {
    Command::CommitMerge(CommitMerge {
        bounds: 4,
        membership: 70,
        source: RangeId(6),
        freeze_index: 77,
    })
}

/// Returns the persisted state of a range at bounds version 4, with one client session.
pub(super) fn range_row() -> RangeRow {
    RangeRow {
        version: ClusterVersion::V0_3,
        sequencer: None,
        replica: ReplicaId(11),
        applied: Some(LogId::new_term_index(3, 900)),
        membership: StoredMembership::new(Some(LogId::new_term_index(2, 70)), membership()),
        bounds: 4,
        span: Span::new("a", "n").expect("valid span"),
        last_revision: NOW,
        size_bytes: 1_000,
        extension: Default::default(),
        keys: 10,
        session_floors: vec![SessionMeta {
            session: SessionId(9),
            floor: 1,
            first_index: 600,
            last_used_ms: NOW_MS,
            last_revision: NOW,
        }],
        evicted_revision: Revision(7),
        merge: MergeState::Normal,
        txn_watermarks: Default::default(),
    }
}

fn record() -> Bytes {
    let header = Header {
        revision: NOW,
        create_revision: Revision(7),
        version: 2,
        expires_ms: NOW_MS + 60_000,
        lease: LeaseId::NONE,
    };
    StoredRecord::new(header, b"value", NOW).into_bytes()
}

/// Returns the encoded outcomes of two writes.
fn outcomes() -> Bytes {
    let mut sessions = SessionTable::default();
    for sequence in [7, 8] {
        let name = WriteId {
            session: SessionId(9),
            sequence,
            finished_below: 1,
            known_revision: None,
            revision: Revision::ZERO,
        };
        let outcome = WriteOutcome::Created(NOW);
        sessions.admit(name, 700, NOW_MS, &mut Vec::new());
        sessions.record(name, 700, outcome, &mut Vec::new());
    }
    sessions.row(700).expect("entry has outcomes")
}

/// Returns an idempotency row for a client that numbers its idempotency keys.
fn idempotency_row() -> Bytes {
    let outcome = WriteOutcome::Created(NOW);
    proto::ROW.encode(&(99_u128, NOW_MS, NOW_MS + 60_000, 5_u64, outcome))
}

fn store_rows() -> Vec<Seed> {
    let seed =
        |name, kind, bytes: &[u8]| Seed::new("store", name, InputBuilder::new(kind).rest(bytes));
    let idempotency_row_key = keys::idempotency_key(b"b\0c", b"client/7");
    let session = InputBuilder::new(store::OUTCOMES)
        .number(9)
        .number(1)
        .byte(4);
    let span = range_row().span;
    let destroy_intent = proto::ROW.encode(&Some(&span));
    let recovery_intent =
        proto::ROW.encode(&(ReplicaId(11), ReplicaId(14), descriptor().epoch, span));
    let identity = concat!(
        r#"{"format":11,"version":{"active":[0,3],"required":[0,3]},"#,
        r#""name":"s1","directory":123,"#,
        r#""cluster":8,"store":1,"inode":77,"checksum":9}"#
    )
    .as_bytes();
    vec![
        seed(
            "writes",
            store::COMMAND,
            &writes(4).encode(ClusterVersion::V0_3),
        ),
        seed(
            "split",
            store::COMMAND,
            &split().encode(ClusterVersion::V0_3),
        ),
        seed(
            "commit-merge",
            store::COMMAND,
            &commit_merge().encode(ClusterVersion::V0_3),
        ),
        seed(
            "freeze",
            store::COMMAND,
            &Command::Freeze { bounds: 4 }.encode(ClusterVersion::V0_3),
        ),
        seed("range-row", store::RANGE_ROW, &range_row().encode()),
        seed("record", store::RECORD, &record()),
        seed("key-idempotency", store::KEY, &idempotency_row_key),
        seed("key-range", store::KEY, &keys::range_row(RangeId(5))),
        seed("key-outcomes", store::KEY, &keys::outcomes(RangeId(5), 700)),
        seed("to-destroy", store::DESTROY_INTENT, &destroy_intent),
        seed("to-recover", store::RECOVERY_INTENT, &recovery_intent),
        seed("identity", store::IDENTITY, identity),
        Seed::new("store", "outcomes", session.section(&outcomes()).rest(b"")),
        Seed::new(
            "store",
            "token",
            InputBuilder::new(store::IDEMPOTENCY_KEY)
                .section(&idempotency_row_key)
                .section(&idempotency_row())
                .rest(b""),
        ),
    ]
}

/// Seeds for the range target: a range's stored rows, followed by commands to apply to them. A
/// split, a freeze and an unfreeze each raise the bounds version, which later commands must name.
fn ranges() -> Vec<Seed> {
    let with_rows = |row: RangeRow| {
        InputBuilder::default()
            .section(&row.encode())
            .byte(range::OUTCOMES)
            .number(700)
            .section(&outcomes())
            .byte(range::IDEMPOTENCY_KEY)
            .section(b"b")
            .section(b"client/6")
            .section(&idempotency_row())
            .byte(range::RECORD)
            .section(b"b")
            .section(&record())
    };
    let command = |builder: InputBuilder, command: Command| {
        builder
            .byte(range::COMMAND)
            .section(&command.encode(ClusterVersion::V0_3))
    };
    let busy = [writes(4), writes(4), split(), writes(5)];
    let merging = [
        writes(4),
        Command::Freeze { bounds: 4 },
        writes(4),
        Command::Unfreeze { bounds: 5 },
        Command::Freeze { bounds: 6 },
        Command::Yield { bounds: 7 },
        commit_merge(),
    ];
    let empty = InputBuilder::default().section(&range_row().encode());
    vec![
        Seed::new("range", "writes", command(empty, writes(4)).rest(b"")),
        Seed::new(
            "range",
            "split",
            busy.into_iter()
                .fold(with_rows(range_row()), command)
                .rest(b""),
        ),
        Seed::new(
            "range",
            "merge",
            merging
                .into_iter()
                .fold(with_rows(range_row()), command)
                .rest(b""),
        ),
    ]
}

fn snapshot_files() -> Vec<Seed> {
    let (range, gc_revision) = (5u64.to_le_bytes(), 0u64.to_le_bytes());
    let header = [&range[..], &gc_revision, &range_row().encode()].concat();
    let mut rows = BytesMut::new();
    let mut count = 0u64;
    let mut bytes = 0;
    for name in ["b", "c", "d"] {
        let stored = keys::RecordKey::new(name.as_bytes());
        rows.put_u16_le(stored.as_ref().len() as u16);
        rows.put_slice(stored.as_ref());
        rows.put_u32_le(record().len() as u32);
        rows.put_slice(&record());
        count += 1;
        bytes += (stored.as_ref().len() + record().len()) as u64;
    }
    let end = [count.to_le_bytes(), bytes.to_le_bytes()].concat();
    // The block kinds are 1 for the header, 2 for rows and 3 for the end.
    let blocks = InputBuilder::new(snapshots::BLOCKS)
        .byte(1)
        .section(&header)
        .byte(2)
        .section(&rows)
        .byte(3)
        .section(&end)
        .rest(b"");
    let raw = snapshots::build_file(&blocks[1..]);
    // The target ignores invalid files, so an outdated seed would go unnoticed.
    snapshots::assert_valid(&raw);
    vec![
        Seed::new(
            "snapshots",
            "raw",
            InputBuilder::new(snapshots::RAW).rest(&raw),
        ),
        Seed::new("snapshots", "blocks", blocks),
    ]
}

fn placement_commands() -> Vec<PlacementCommand> {
    let founder = MemberRecord {
        name: "p1".to_owned(),
        directory_id: 321,
        rpc_address: "10.0.0.1:7400".to_owned(),
        http_address: "10.0.0.1:7410".to_owned(),
        is_running: true,
        is_leaving: false,
        is_server: false,
    };
    let mut new_store = register();
    new_store.identity = None;
    let mut observed = descriptor();
    (observed.id, observed.span) = (RangeId(1), Span::everything());
    for (replica, id) in observed.replicas.iter_mut().zip(2..) {
        (replica.id, replica.role) = (ReplicaId(id), Role::Voter);
    }
    let mut commands = vec![
        PlacementCommand::Bootstrap {
            version: ClusterVersion::V0_3,
            cluster: ClusterId(8),
            member_id: MemberId(1),
            member: founder,
            settings: settings::initial(MemberId(1)),
        },
        PlacementCommand::RegisterStore {
            store: new_store,
            now_ms: 1,
        },
        PlacementCommand::AdmitMember(join()),
        PlacementCommand::RestoreState {
            ids: IdWatermarks {
                range_or_replica: 64,
                ..IdWatermarks::default()
            },
            auth_required: false,
            now_ms: 2,
        },
        PlacementCommand::UpdateRanges(vec![observed]),
    ];

    let mut state = ClusterState::default();
    for command in &commands {
        state.apply(command, &mut StateChanges::default());
    }
    let mut planner = Planner::new(&state);
    let split = OperatorIntent {
        range: RangeId(1),
        kind: OperatorKind::Split { at: vec![key("c")] },
        source: "admin".to_owned(),
        reason: "asked".to_owned(),
    };
    planner.add(&split).expect("the range is idle");
    commands.extend(planner.finish(5));

    commands.extend([
        PlacementCommand::SetStoreIntent {
            store: StoreId(1),
            intent: StoreIntent::Draining,
        },
        PlacementCommand::UpdateSettings {
            expected_version: 0,
            settings: [("schedulers.hot".to_owned(), "false".to_owned())].into(),
        },
        PlacementCommand::RemoveMember {
            name: "p2".to_owned(),
        },
    ]);
    commands.extend(
        (1..)
            .zip(access_changes())
            .map(|(nonce, it)| PlacementCommand::ChangeAccess(it.into(), (1, nonce))),
    );
    commands
}

fn placement_seeds() -> Vec<Seed> {
    let append_commands = |builder: InputBuilder| {
        let placement_commands = placement_commands().into_iter();
        placement_commands.fold(builder, |builder, command| {
            builder.section(&proto::LOG.encode(&command))
        })
    };
    let mut state = ClusterState::default();
    for command in placement_commands().iter().take(8) {
        state.apply(command, &mut StateChanges::default());
    }
    let meta = SnapshotMeta {
        last_log_id: Some(LogId::new_term_index(3, 900)),
        last_membership: StoredMembership::new(Some(LogId::new_term_index(2, 70)), membership()),
    };
    let file = StateSnapshot::new(&meta, state).encode();
    // The target adds the magic, the length and the checksum itself. It needs only the format,
    // which is byte 7, and the body, which follows the header of 24 bytes.
    let checksummed = InputBuilder::new(placement::IMAGE)
        .byte(file[7])
        .section(&file[24..]);
    // Three heartbeats, 200 ms apart.
    let heartbeats = (1..4).fold(
        InputBuilder::new(placement::HEARTBEATS),
        |builder, sequence| {
            builder
                .byte(200)
                .section(&proto::encode(&heartbeat(sequence)))
        },
    );
    vec![
        Seed::new(
            "driver",
            "commands",
            append_commands(InputBuilder::new(placement::COMMANDS)).rest(b""),
        ),
        Seed::new(
            "driver",
            "raw-image",
            InputBuilder::new(placement::RAW_IMAGE).rest(&file),
        ),
        Seed::new("driver", "image", append_commands(checksummed).rest(b"")),
        Seed::new("driver", "heartbeats", heartbeats.rest(b"")),
    ]
}
