//! Tests of the encoding of a range's Raft commands, and of a write's *fingerprint*: the hash that
//! shows whether a write with a known idempotency key is the same request.

use holdfast_common::proto::kv::{Action, ActionKind, Operand, Record, Relation, Txn};
use holdfast_common::proto::txn::{LockKeys, PreparedTxn, TxnId, TxnTimestamp};
use holdfast_common::types::key::Span;
use proptest::prelude::*;

use super::*;

fn any_bytes(max_len: usize) -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..max_len).prop_map(Bytes::from)
}

fn any_key() -> impl Strategy<Value = Key> {
    prop::collection::vec(any::<u8>(), 1..40).prop_map(|bytes| Key::new(bytes).unwrap())
}

fn any_id() -> impl Strategy<Value = TxnId> {
    any::<(u64, u64)>().prop_map(|(started_at, router)| TxnId {
        started_at: TxnTimestamp(started_at),
        router,
    })
}

fn any_comparison() -> impl Strategy<Value = Condition> {
    use Relation::{Equal, Greater, Less, NotEqual};
    let operand = prop_oneof![
        any::<i64>().prop_map(Operand::Revision),
        any::<i64>().prop_map(Operand::CreateRevision),
        any::<i64>().prop_map(Operand::Version),
        any::<i64>().prop_map(Operand::Lease),
        any_bytes(30).prop_map(Operand::Value),
    ];
    (
        prop::sample::select(vec![Equal, NotEqual, Less, Greater]),
        operand,
    )
        .prop_map(|(relation, operand)| Condition::Compare(relation, operand))
        .boxed()
}

fn any_condition() -> impl Strategy<Value = Condition> {
    prop_oneof![
        Just(Condition::None),
        Just(Condition::Absent),
        Just(Condition::Exists),
        any::<u64>().prop_map(|revision| Condition::Revision(Revision(revision))),
        any_bytes(30).prop_map(Condition::Value),
        any_comparison(),
        (any_id(), any_key(), any::<bool>()).prop_map(|(txn, from, conditions_met)| {
            Condition::Prepared(Box::new(PreparedTxn {
                txn,
                first_locked_key: from,
                conditions_met,
            }))
        }),
    ]
}

fn any_mutation() -> impl Strategy<Value = Mutation> {
    prop_oneof![
        (any_bytes(200), any::<u64>(), (0..3u64).prop_map(LeaseId)).prop_map(
            |(value, ttl_ms, lease)| Mutation::Put {
                value,
                ttl_ms,
                lease
            }
        ),
        Just(Mutation::Delete),
        Just(Mutation::Expire),
        (any::<[u64; 5]>(), any_bytes(200)).prop_map(|(fields, value)| {
            Mutation::Ingest(Box::new(Record {
                revision: Revision(fields[0]),
                create_revision: Revision(fields[1]),
                version: fields[2],
                expires_ms: fields[3],
                lease: LeaseId(fields[4]),
                value,
            }))
        }),
        any_txn().prop_map(|txn| Mutation::Txn(Box::new(txn))),
        any_step().prop_map(Mutation::Step),
    ]
}

fn any_step() -> impl Strategy<Value = TxnStep> {
    let keys = || prop::collection::vec(any_key(), 0..4);
    let conditions = prop::collection::vec((any_key(), any_condition()), 0..4);
    let lock = (
        any_id(),
        any_key(),
        conditions,
        keys(),
        keys(),
        any::<bool>(),
    )
        .prop_map(|(txn, anchor, conditions, reads, writes, wait)| {
            TxnStep::Lock(Box::new(LockKeys {
                txn,
                anchor,
                conditions,
                reads,
                writes,
                spans: Vec::new(),
                grace_ms: 0,
                wait,
                leases: Default::default(),
            }))
        });
    let span_lock = (any_id(), any_key(), any::<u32>()).prop_map(|(txn, anchor, grace_ms)| {
        TxnStep::Lock(Box::new(LockKeys {
            txn,
            spans: vec![Span::prefix(anchor.clone())],
            anchor,
            conditions: Vec::new(),
            reads: Vec::new(),
            writes: Vec::new(),
            grace_ms,
            wait: true,
            leases: Default::default(),
        }))
    });
    prop_oneof![
        lock,
        span_lock,
        (any_id(), any_key(), any_txn()).prop_map(|(id, prefix, txn)| {
            let actions = (0..).zip(txn.then).collect();
            TxnStep::finish(id, Span::prefix(prefix), Revision(9), actions)
        }),
        any_id().prop_map(TxnStep::Decide),
        any_id().prop_map(TxnStep::Forget),
    ]
}

fn any_txn() -> impl Strategy<Value = Txn> {
    let act = prop_oneof![
        (any_bytes(9), any::<bool>()).prop_map(|(end, is_expiry)| ActionKind::DeleteSpan {
            end,
            lease: LeaseId(7),
            is_expiry
        }),
        (any_bytes(50), any::<u64>(), (0..3u64).prop_map(LeaseId)).prop_map(
            |(value, ttl_ms, lease)| ActionKind::Put {
                value,
                ttl_ms,
                lease
            }
        ),
        Just(ActionKind::Delete),
        Just(ActionKind::Get),
        Just(ActionKind::Expire),
    ];
    let action = (any_key(), act).prop_map(|(key, act)| Action { key, kind: act });
    let branch = prop::collection::vec(action, 0..4).boxed();
    let conditions = prop::collection::vec((any_key(), any_condition()), 0..4);
    (conditions, branch.clone(), branch).prop_map(|(conditions, then, otherwise)| Txn {
        conditions,
        then,
        otherwise,
    })
}

fn any_idempotency_key() -> impl Strategy<Value = Option<IdempotencyKey>> {
    prop::option::of(
        (any_bytes(40), any::<u64>(), 0..3u64).prop_map(|(id, window_ms, done)| IdempotencyKey {
            bytes: id,
            window_ms,
            done_below: done,
        }),
    )
}

fn any_write() -> impl Strategy<Value = Write> {
    (
        any::<[u64; 3]>(),
        any_key(),
        any_condition(),
        any_mutation(),
        any_idempotency_key(),
    )
        .prop_map(|(numbers, key, condition, mutation, idempotency_key)| {
            let [session, sequence, finished_below] = numbers;
            Write {
                session: SessionId(session),
                sequence,
                finished_below,
                known_revision: (sequence % 2 == 0).then_some(Revision(!sequence)),
                key,
                condition,
                mutation,
                idempotency_key,
                refused_leases: Default::default(),
            }
        })
}

fn any_split() -> impl Strategy<Value = Split> {
    (
        any::<[u64; 4]>(),
        any_key(),
        prop::collection::vec(any::<(u64, u64)>(), 0..9),
    )
        .prop_map(|(numbers, at, ids)| {
            let [bounds, right, right_size, right_keys] = numbers;
            let replicas = ids
                .into_iter()
                .map(|(store, replica)| (StoreId(store), ReplicaId(replica)))
                .collect();
            Split {
                bounds,
                at,
                right: RangeId(right),
                replicas,
                right_size,
                right_keys,
            }
        })
}

fn any_command() -> impl Strategy<Value = Command> {
    prop_oneof![
        (any::<[u64; 4]>(), prop::collection::vec(any_write(), 0..20)).prop_map(
            |([first, term, bounds, time_ms], writes)| {
                Command::Writes {
                    header: BatchHeader {
                        first_revision: Revision(first),
                        term,
                        bounds,
                        time_ms,
                        clock_ms: !time_ms,
                    },
                    writes,
                }
            }
        ),
        any_split().prop_map(Command::Split),
        any::<u64>().prop_map(|bounds| Command::Freeze { bounds }),
        any::<u64>().prop_map(|bounds| Command::Unfreeze { bounds }),
        any::<u64>().prop_map(|bounds| Command::Yield { bounds }),
        any::<[u64; 2]>().prop_map(|[check_id, from]| Command::ConsistencyCheck {
            check_id,
            history_from: Revision(from)
        }),
        any::<(u64, i64, i64)>().prop_map(|(bounds, bytes, keys)| {
            Command::CorrectSize(SizeCorrection {
                bounds,
                bytes,
                keys,
            })
        }),
        any::<[u64; 4]>().prop_map(|[bounds, membership, source, frozen]| {
            let source = RangeId(source);
            Command::CommitMerge(CommitMerge {
                bounds,
                membership,
                source,
                freeze_index: frozen,
            })
        }),
    ]
}

proptest! {
    #[test]
    fn commands_round_trip(command in any_command()) {
        let encoded = command.encode(ClusterVersion::V0_3);
        prop_assert_eq!(is_writes(&encoded), matches!(command, Command::Writes { .. }));
        prop_assert_eq!(Command::decode(&encoded), Ok((ClusterVersion::V0_3, command)));
    }

    #[test]
    fn truncated_command_is_rejected(
        command in any_command(),
        len in any::<prop::sample::Index>(),
    ) {
        let encoded = command.encode(ClusterVersion::V0_3);
        let len = len.index(encoded.len());
        prop_assert!(Command::decode(&encoded.slice(..len)).is_err());
    }

    #[test]
    fn decoding_random_bytes_never_panics(bytes in any_bytes(300), kind in 0..9u8) {
        // A valid prefix gets the bytes past the first checks: the format version, the cluster
        // version 0.3 and the command's variant.
        let garbage = [&[proto::LOG.0, 0, 3, kind], &bytes[..]].concat();
        let _ = Command::decode(&Bytes::from(garbage));
    }
}

#[test]
fn encoding_of_a_put_is_stable() {
    let write = Write {
        session: SessionId(1),
        sequence: 2,
        finished_below: 1,
        known_revision: None,
        key: Key::new("k").unwrap(),
        condition: Condition::None,
        mutation: Mutation::Put {
            value: Bytes::from_static(b"some value"),
            ttl_ms: 0,
            lease: LeaseId::NONE,
        },
        idempotency_key: None,
        refused_leases: Default::default(),
    };
    let entry = encode_writes(ClusterVersion::V0_3, BatchHeader::default(), [write].iter());
    assert_eq!(
        entry[..],
        *b"\x01\0\x03\0\0\0\0\0\0\x01\x01\x02\x01\0\x01k\0\0\x0asome value\0\0\0\0",
        "the encoding is part of the on-disk format"
    );
}

#[test]
fn fingerprint_covers_the_request_but_not_the_sender() {
    let put = |value: &'static str, ttl_ms| Mutation::Put {
        value: Bytes::from_static(value.as_bytes()),
        ttl_ms,
        lease: LeaseId::NONE,
    };
    let write = |sequence, key: &'static str, condition, mutation| Write {
        session: SessionId(sequence),
        sequence,
        finished_below: sequence,
        known_revision: None,
        key: Key::new(key).unwrap(),
        condition,
        mutation,
        idempotency_key: Some(IdempotencyKey {
            bytes: Bytes::copy_from_slice(&sequence.to_le_bytes()),
            window_ms: sequence,
            done_below: sequence,
        }),
        refused_leases: Default::default(),
    };
    let first = write(1, "k", Condition::None, put("v", 0)).fingerprint();
    assert_eq!(
        first,
        write(2, "k", Condition::None, put("v", 0)).fingerprint()
    );
    assert_eq!(
        first,
        xxh3_128(b"\x01\x01k\0\0\x01v\0\0"),
        "the fingerprint is part of the on-disk format"
    );
    for other in [
        write(1, "l", Condition::None, put("v", 0)),
        write(1, "k", Condition::Absent, put("v", 0)),
        write(1, "k", Condition::None, put("w", 0)),
        write(1, "k", Condition::None, put("v", 1)),
        write(1, "k", Condition::None, Mutation::Delete),
    ] {
        assert_ne!(first, other.fingerprint(), "{other:?}");
    }
}

/// A retry that now spans several ranges is the same request as when all its keys were in one
/// range.
#[test]
fn fingerprint_ignores_the_prepared_condition() {
    let key = Key::new("k").unwrap();
    let txn = Txn {
        conditions: vec![(key.clone(), Condition::Exists)],
        then: Vec::new(),
        otherwise: Vec::new(),
    };
    let plain = Write {
        session: SessionId(1),
        sequence: 2,
        finished_below: 1,
        known_revision: None,
        key: key.clone(),
        condition: Condition::None,
        mutation: Mutation::Txn(Box::new(txn)),
        idempotency_key: None,
        refused_leases: Default::default(),
    };
    let prepared = PreparedTxn {
        txn: TxnId {
            started_at: TxnTimestamp(9),
            router: 7,
        },
        first_locked_key: key,
        conditions_met: true,
    };
    let cross_range = Write {
        condition: Condition::Prepared(Box::new(prepared)),
        ..plain.clone()
    };
    assert_eq!(cross_range.fingerprint(), plain.fingerprint());
}
