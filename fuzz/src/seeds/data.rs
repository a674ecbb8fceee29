//! Seeds for key-value, history, sequencer and change feed messages.

use std::fmt::Debug;

use bytes::Bytes;
use holdfast_common::proto::feed::{
    FeedChange, FeedCursor, FeedNotice, FeedPage, FeedRequest, FeedResponse, PollRequest,
    PollResponse, Projection, SubscriberId, SubscriptionId, SubscriptionUpdate,
};
use holdfast_common::proto::history::{Change, ChangeKind, HistoryRequest, HistoryResponse};
use holdfast_common::proto::kv::{
    self, Action, ActionKind, CommittedTxn, Condition, Consistency, GetRequest, GetResponse,
    IdempotencyKey, IdempotentWriteRequest, LeaderHint, Mutation, Record, Row, ScanRequest,
    ScanResponse, TargetRange, Txn, WriteOutcome, WriteRequest,
};
use holdfast_common::proto::sequencer::{self, Hold, Rejection, RevisionBounds};
use holdfast_common::proto::txn::{LockInfo, TxnId};
use holdfast_common::proto::{self};
use holdfast_common::types::ids::{LeaseId, RangeId, ReplicaId, SessionId, StoreId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::principal::PrincipalId;
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
use holdfast_common::types::revision::Revision;
use serde::Serialize;

use super::Seed;
use crate::messages::MESSAGES;

/// Builds a seed from the selector byte of `kind` and the encoded message.
pub(super) fn message<T: Serialize + Debug>(kind: &str, variant: &str, message: &T) -> Seed {
    encoded(kind, variant, &proto::encode(message))
}

pub(super) fn encoded(kind: &str, variant: &str, body: &[u8]) -> Seed {
    let selector = MESSAGES.iter().position(|message| message.name == kind);
    let selector = selector.unwrap_or_else(|| panic!("unknown message type {kind}"));
    let input = [&[selector as u8], body].concat();
    Seed::new("messages", &format!("{kind}{variant}"), input)
}

pub(super) fn key(text: &str) -> Key {
    Key::new(text.to_owned()).expect("valid key")
}

pub(super) fn descriptor() -> Descriptor {
    let replica = |id, store, role| Replica {
        id: ReplicaId(id),
        store: StoreId(store),
        role,
    };
    Descriptor {
        id: RangeId(5),
        span: Span::new("a", "n").expect("valid span"),
        epoch: Epoch {
            bounds: 4,
            membership: 70,
        },
        replicas: vec![
            replica(11, 1, Role::Voter),
            replica(12, 2, Role::Outgoing),
            replica(13, 3, Role::Learner),
        ],
    }
}

pub(super) fn txn() -> Txn {
    let action = |name: &str, kind| Action {
        key: key(name),
        kind,
    };
    let value = Bytes::from_static(b"value");
    Txn {
        conditions: vec![
            (key("b"), Condition::Revision(Revision(7))),
            (key("c"), Condition::Value(value.clone())),
        ],
        then: vec![
            action(
                "b",
                ActionKind::Put {
                    value,
                    ttl_ms: 60_000,
                    lease: LeaseId::NONE,
                },
            ),
            action("c", ActionKind::Delete),
            action("d", ActionKind::Get),
        ],
        otherwise: vec![action("d", ActionKind::Get)],
    }
}

pub(super) fn idempotency_key() -> IdempotencyKey {
    IdempotencyKey {
        bytes: Bytes::from_static(b"client/7"),
        window_ms: 86_400_000,
        done_below: 5,
    }
}

const TARGET: TargetRange = TargetRange {
    range: RangeId(5),
    bounds: 4,
};

pub(super) fn write(condition: Condition, mutation: Mutation) -> WriteRequest {
    WriteRequest {
        target: TARGET,
        origin: Default::default(),
        session: SessionId(9),
        sequence: 300,
        finished_below: 290,
        known_revision: None,
        key: key("b"),
        condition,
        mutation,
    }
}

pub(super) fn record() -> Record {
    Record {
        revision: Revision(7),
        create_revision: Revision(5),
        version: 2,
        expires_ms: 1_790_000_060_000,
        value: Bytes::from_static(b"value"),
        lease: LeaseId::NONE,
    }
}

pub(super) fn seeds() -> Vec<Seed> {
    let mut seeds = reads();
    seeds.extend(writes());
    seeds.extend(errors());
    seeds.extend(feeds());
    seeds.extend(history());
    seeds.extend(sequencer_calls());
    seeds
}

fn reads() -> Vec<Seed> {
    let get = GetRequest {
        target: TARGET,
        consistency: Consistency::Linearizable,
        key: key("b"),
        keys_only: false,
    };
    let response = GetResponse {
        record: Some(record()),
        staleness_ms: 0,
    };
    let scan = ScanRequest {
        target: TARGET,
        consistency: Consistency::Stale,
        span: Span::new("a", "n").expect("valid span"),
        reverse: true,
        keys_only: false,
        limit: 1_000,
        max_bytes: 1 << 20,
        count_rest: false,
    };
    let row = |name| Row {
        key: key(name),
        record: record(),
    };
    let page = ScanResponse {
        rows: vec![row("b"), row("c")],
        resume_key: Some(Bytes::from_static(b"c\0")),
        staleness_ms: 40,
        rest: None,
    };
    let count = kv::CountRequest {
        target: TARGET,
        revision: record().revision,
        span: scan.span.clone(),
    };
    let counted = kv::CountResponse {
        count: 2,
        resume_key: page.resume_key.clone(),
    };
    let keys = kv::KeysRequest {
        target: TARGET,
        span: scan.span.clone(),
        lease: LeaseId(7),
        wait_for: Some(record().revision),
    };
    let listed = kv::KeysResponse {
        keys: vec![(key("b"), record().revision)],
        resume_key: page.resume_key.clone(),
    };
    vec![
        message("keys", "", &keys),
        message("keys-response", "", &Ok::<_, kv::Error>(listed)),
        message("get", "", &get),
        message("get-response", "", &Ok::<_, kv::Error>(response)),
        message("count", "", &count),
        message("count-response", "", &Ok::<_, kv::Error>(counted)),
        message("scan", "", &scan),
        message("scan-response", "", &Ok::<_, kv::Error>(page)),
    ]
}

fn writes() -> Vec<Seed> {
    let put = Mutation::Put {
        value: Bytes::from_static(b"value"),
        ttl_ms: 0,
        lease: LeaseId::NONE,
    };
    let plain = write(Condition::Absent, put);
    let transaction = write(Condition::None, Mutation::Txn(Box::new(txn())));
    let idempotent = IdempotentWriteRequest {
        write: plain.clone(),
        idempotency_key: idempotency_key(),
    };
    let with_nonces = kv::WriteWithNoncesRequest {
        write: plain.clone(),
        idempotency_key: Some(idempotency_key()),
        nonces: [(LeaseId(7), 9)].into(),
    };
    let committed = WriteOutcome::Committed(Box::new(CommittedTxn {
        conditions_met: true,
        revision: Revision(8),
        reads: Some(vec![None, Some(record())]),
        finished: None,
    }));
    vec![
        message("write", "", &plain),
        message(
            "write",
            "-delete",
            &write(Condition::Revision(Revision(7)), Mutation::Delete),
        ),
        message("write", "-txn", &transaction),
        message("idempotent-write", "", &idempotent),
        message("write-with-nonces", "", &with_nonces),
        message("write-response", "", &Ok::<_, kv::Error>(committed)),
    ]
}

fn feeds() -> Vec<Seed> {
    let id = SubscriptionId(3);
    let span = Span::prefix("a");
    let subscriber = SubscriberId(2);
    let changed = vec![(id, Revision(8))];
    let request = FeedRequest {
        ranges: vec![(TARGET, span.clone())],
        start: FeedCursor::after(Revision(7)),
        end: FeedCursor::after(Revision(10)),
        projection: Projection::default(),
        max_bytes: 4_096,
        subscription: Some((subscriber, id)),
    };
    let change = Change {
        position: 1,
        key: key("a"),
        revision: Revision(8),
        kind: ChangeKind::Expired,
        previous: None,
    };
    let lock = LockInfo {
        key: key("e"),
        txn: TxnId {
            started_at: proto::txn::TxnTimestamp(9),
            router: 77,
        },
        anchor: key("a"),
        grace_ms: 0,
    };
    let response = FeedResponse {
        page: FeedPage {
            changes: vec![FeedChange::new(change, request.projection)],
            end: request.end.clone(),
        },
        failures: vec![(1, kv::Error::Compacted(Revision(9)))],
        locks: vec![lock],
        process: 5,
    };
    let poll = PollRequest {
        subscriber,
        ranges: vec![(TARGET, span.clone(), Revision(7))],
        through: Revision(10),
        wait_ms: 100,
    };
    let polled = PollResponse {
        ranges: vec![Ok(Revision(10))],
        changed: Some(changed.clone()),
        process: 5,
    };
    let update = SubscriptionUpdate {
        subscriber,
        added: vec![(id, span)],
        removed: vec![SubscriptionId(1)],
    };
    vec![
        message("feed-poll", "", &poll),
        message("feed-poll-response", "", &Some(polled)),
        message("feed", "", &request),
        message("feed-response", "", &response),
        message("subscription", "", &update),
        message("subscribe-response", "", &FeedNotice::Changed(changed)),
    ]
}

fn history() -> Vec<Seed> {
    let get = GetRequest {
        target: TARGET,
        consistency: Consistency::Snapshot(Revision(9)),
        key: key("b"),
        keys_only: false,
    };
    let request = HistoryRequest {
        target: TARGET,
        key: key("b"),
        through: Revision(9),
        compact: Revision(2),
        limit: 1,
        max_bytes: 1 << 20,
    };
    let page = HistoryResponse {
        changes: vec![Change {
            position: 1,
            key: key("b"),
            revision: Revision(7),
            kind: ChangeKind::Put(record()),
            previous: None,
        }],
        resume: Some(Revision(6)),
    };
    vec![
        message("get", "-snapshot", &get),
        message("history", "", &request),
        message("history-response", "", &Ok::<_, kv::Error>(page)),
    ]
}

fn sequencer_calls() -> Vec<Seed> {
    let (current, compact) = (Revision(9), Revision(2));
    let hold = Hold {
        id: 3,
        owner: PrincipalId::Tenant(4),
        revision: compact,
        ttl_ms: 75_000,
    };
    let not_leader = Rejection::NotLeader(Some("10.0.0.2:7420".to_owned()));
    let response =
        |variant, response: sequencer::Response| message("sequencer-response", variant, &response);
    vec![
        message(
            "sequencer",
            "",
            &sequencer::Request::Allocate(16, Vec::new()),
        ),
        message("sequencer", "-hold", &sequencer::Request::Hold(hold)),
        response(
            "",
            Ok((
                RevisionBounds {
                    current,
                    compact,
                    retained: compact,
                    ..RevisionBounds::default()
                },
                vec![Ok(())],
            )),
        ),
        response("-not-leader", Err(not_leader)),
        response("-future", Err(sequencer::Error::Future(current).into())),
    ]
}

fn errors() -> Vec<Seed> {
    let leader = LeaderHint {
        replica: ReplicaId(12),
        store: StoreId(2),
        address: Some("10.0.0.2:7420".to_owned()),
    };
    let errors = [
        (
            "not-leader",
            kv::Error::NotLeader {
                leader: Some(leader),
                descriptor: Box::new(descriptor()),
            },
        ),
        (
            "stale",
            kv::Error::StaleEpoch {
                current: vec![descriptor()],
            },
        ),
        (
            "busy",
            kv::Error::Busy {
                retry_after_ms: 100,
            },
        ),
        ("overdue", kv::Error::Deferred(vec![key("b")])),
        ("invalid", kv::Error::Invalid("why".to_owned())),
    ];
    let seeds = errors.map(|(name, error)| {
        message(
            "write-response",
            &format!("-{name}"),
            &Err::<WriteOutcome, _>(error),
        )
    });
    seeds.into()
}
