//! Seeds for messages between replicas, stores and the placement driver.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_common::proto::access::{
    Access, AccessChange, AccessUpdate, Authenticator, ChangeAccessRequest, Credential, KeyRange,
    Password, Permission, Proof, RateLimits,
};
use holdfast_common::proto::placement::{
    self, Capacity, HotKey, HotSpot, JoinRequest, LeaderStats, LoadSplit, MapEvent, MapVersion,
    PeerProgress, RangeRoute, RegisterRequest, ReplicaReport, Step, StoreHeartbeat,
    StoreHeartbeatResponse, StoreRoute, VoterChange, WatchMapRequest,
};
use holdfast_common::proto::raft::{
    self, AppendRequest, AppendResponse, Entry, GroupHeartbeat, LogId, Membership, Payload,
    RaftRejection, Route, SnapshotHeader, Vote,
};
use holdfast_common::proto::{hibernation, merge, recovery};
use holdfast_common::types::ids::{ClusterId, MemberId, RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Epoch, Replica, Role};

use super::Seed;
use super::data::{descriptor, encoded, key, message};

const ROUTE: Route = Route {
    range: RangeId(5),
    from: ReplicaId(11),
    to: ReplicaId(12),
};

const LAST: LogId = LogId {
    term: 3,
    index: 900,
};

fn membership() -> Membership {
    Membership {
        configs: vec![
            vec![ReplicaId(11), ReplicaId(12)],
            vec![ReplicaId(11), ReplicaId(13)],
        ],
        members: (11..=13)
            .map(|id| (ReplicaId(id), StoreId(id - 10)))
            .collect(),
    }
}

pub(super) fn seeds() -> Vec<Seed> {
    let mut seeds = raft();
    seeds.extend(snapshots());
    seeds.extend(placement_messages());
    seeds.extend(steps());
    seeds.extend(stores());
    seeds
}

fn raft() -> Vec<Seed> {
    let entry = |payload| Entry { term: 3, payload };
    let append = AppendRequest {
        released: 0,
        route: ROUTE,
        term: 3,
        prev: Some(LAST),
        commit: Some(LAST),
        entries: vec![
            entry(Payload::Blank),
            entry(Payload::Command(Bytes::from_static(b"command"))),
            entry(Payload::Membership(membership())),
        ],
    };
    let vote = raft::VoteRequest {
        route: ROUTE,
        term: 4,
        last: Some(LAST),
        pre_vote: true,
        transfer_from: None,
    };
    let cast_vote = Vote {
        term: 4,
        replica: ReplicaId(11),
        committed: false,
    };
    let response = raft::VoteReply {
        vote: cast_vote,
        granted: true,
        last: None,
    };
    let transfer = raft::TransferRequest {
        route: ROUTE,
        term: 3,
        target: ReplicaId(12),
        last: Some(LAST),
    };
    let heartbeat = GroupHeartbeat {
        route: ROUTE,
        term: 3,
        prev: Some(LAST),
        commit: None,
    };
    let responses = vec![
        Ok(AppendResponse::Success),
        Ok(AppendResponse::HigherVote(cast_vote)),
        Err(RaftRejection::UnknownReplica),
    ];
    vec![
        encoded("append", "", &append.encode()),
        message(
            "append-response",
            "",
            &Ok::<_, RaftRejection>(AppendResponse::Conflict(Some(LAST))),
        ),
        message("vote", "", &vote),
        message("vote-response", "", &Ok::<_, RaftRejection>(response)),
        message("transfer", "", &transfer),
        message(
            "transfer-response",
            "",
            &Ok::<_, RaftRejection>(raft::TransferResponse::LogBehind(None)),
        ),
        message(
            "heartbeats",
            "",
            &raft::HeartbeatBatch {
                heartbeats: vec![heartbeat, heartbeat],
            },
        ),
        message(
            "heartbeats-response",
            "",
            &Ok::<_, RaftRejection>(raft::HeartbeatBatchResponse { responses }),
        ),
    ]
}

fn snapshots() -> Vec<Seed> {
    let offer = SnapshotHeader {
        route: ROUTE,
        term: 3,
        transfer_id: 17,
        last: Some(LAST),
        membership_log_id: Some(LAST),
        membership: membership(),
    };
    let chunk = raft::SnapshotChunk {
        route: ROUTE,
        transfer_id: 17,
        offset: 4_096,
        data: Bytes::from_static(b"content"),
    };
    let install = raft::SnapshotMessage::Install {
        len: 1 << 30,
        checksum: 99,
        route: ROUTE,
        transfer_id: 17,
    };
    vec![
        message("snapshot", "-offer", &raft::SnapshotMessage::Offer(offer)),
        message("snapshot", "-chunk", &raft::SnapshotMessage::Chunk(chunk)),
        message("snapshot", "-install", &install),
        message(
            "snapshot-response",
            "",
            &Ok::<_, RaftRejection>(raft::SnapshotAck::Received(4_096)),
        ),
        message(
            "snapshot-response",
            "-rejected",
            &Err::<raft::SnapshotAck, _>(RaftRejection::Snapshot("why".to_owned())),
        ),
    ]
}

pub(super) fn heartbeat(sequence: u64) -> StoreHeartbeat {
    let hot = HotSpot {
        duration_seconds: 12,
        is_conclusive: true,
        split: Some(LoadSplit {
            at: key("c"),
            left_percent: 40,
            right_percent: 55,
            quantiles: vec![key("b"), key("d")],
        }),
        key: Some(HotKey {
            key: key("d"),
            percent: 60,
        }),
    };
    let leader_stats = LeaderStats {
        size_bytes: 1 << 20,
        history_bytes: 0,
        keys: 1_000,
        reads_per_second: 12.5,
        writes_per_second: 0.25,
        peers: vec![PeerProgress {
            replica: ReplicaId(12),
            lag_entries: Some(3),
            match_index: 0,
            live: true,
        }],
        read_bytes_per_second: 1e6,
        written_bytes_per_second: 1e3,
        apply_percent: 0,
        is_measured: true,
        hot: Some(Box::new(hot)),
    };
    StoreHeartbeat {
        versions: Default::default(),
        is_slow: false,
        store: StoreId(1),
        incarnation: 77,
        sequence,
        full: sequence == 1,
        capacity: Capacity {
            total: 1 << 40,
            used: 1 << 30,
            available: 1 << 39,
        },
        replicas: vec![ReplicaReport {
            replica: ReplicaId(11),
            descriptor: descriptor(),
            term: 3,
            leader_stats: Some(leader_stats),
            served: None,
        }],
        removed_replicas: vec![ReplicaId(9)],
        utilization: Default::default(),
        seen: Default::default(),
    }
}

pub(super) fn register() -> RegisterRequest {
    RegisterRequest {
        name: "s1".to_owned(),
        identity: Some((ClusterId(8), StoreId(1))),
        directory_id: 123,
        rpc_address: "10.0.0.1:7420".to_owned(),
        http_address: "10.0.0.1:7421".to_owned(),
        labels: BTreeMap::from([("zone".to_owned(), "a".to_owned())]),
    }
}

pub(super) fn join() -> JoinRequest {
    JoinRequest {
        name: "p1".to_owned(),
        members: vec!["p1".to_owned(), "p2".to_owned()],
        identity: None,
        directory_id: 321,
        rpc_address: "10.0.0.1:7400".to_owned(),
        http_address: "10.0.0.1:7410".to_owned(),
        kind: Default::default(),
    }
}

pub(super) fn access_changes() -> [AccessChange; 6] {
    let credential = Credential {
        id: 1,
        name: "reports".to_owned(),
        authenticator: Authenticator::Token([7; 32]),
        user: "token:reports".to_owned(),
        expires_ms: None,
        created_ms: 1,
        limits: RateLimits::default(),
    };
    let permission = Permission {
        access: Access::Read,
        keys: KeyRange::prefix(b"a/"),
    };
    [
        AccessChange::AddCredentialWithUser(credential.clone(), None),
        AccessChange::AddUser("app".into(), Some(Password::default()), false),
        AccessChange::AddRole("app".into(), vec![permission]),
        AccessChange::GrantRole("app".into(), "app".into()),
        AccessChange::RestoreUser("old".into(), Default::default(), vec![credential]),
        AccessChange::DeleteUser("old".into()),
    ]
}

fn placement_messages() -> Vec<Seed> {
    let version = MapVersion {
        stream: 5,
        number: 6,
    };
    let event = MapEvent {
        version,
        full: false,
        ranges: vec![RangeRoute {
            descriptor: descriptor(),
            leader: Some(StoreId(1)),
        }],
        removed_ranges: vec![RangeId(4)],
        stores: vec![StoreRoute {
            id: StoreId(1),
            name: None,
            rpc_address: "10.0.0.1:7420".to_owned(),
        }],
    };
    let mut access = holdfast_placement::fsm::access::AccessControl::default();
    for (nonce, change) in (1..).zip(access_changes()) {
        access.apply(&change, (1, nonce)).expect("valid change");
    }
    let [change, ..] = access_changes();
    let change = ChangeAccessRequest {
        change,
        nonce: 7,
        client: Proof::Login((1, 2)),
    };
    let registered = placement::RegisterResponse {
        version: Default::default(),
        cluster: ClusterId(8),
        store: StoreId(1),
    };
    let joined = placement::JoinResponse {
        version: Default::default(),
        cluster: ClusterId(8),
        member: MemberId(1),
    };
    let status = placement::MemberStatus {
        replaces: Vec::new(),
        name: "p1".to_owned(),
        cluster: Some(ClusterId(8)),
        bootstrapping: false,
        ..Default::default()
    };
    vec![
        message("register", "", &register()),
        message(
            "register-response",
            "",
            &Ok::<_, placement::Error>(registered),
        ),
        message("heartbeat", "", &heartbeat(1)),
        message(
            "watch-map",
            "",
            &WatchMapRequest {
                from: Some(version),
            },
        ),
        message("watch-map-response", "", &Ok::<_, placement::Error>(event)),
        message("join", "", &join()),
        message("join-response", "", &Ok::<_, placement::Error>(joined)),
        message("member-probe-response", "", &status),
        message(
            "watch-access-response",
            "",
            &AccessUpdate::Rules(access.rules),
        ),
        message("change-access", "", &change),
    ]
}

fn steps() -> Vec<Seed> {
    let range = RangeId(5);
    let replica = ReplicaId(14);
    let recover = recovery::RecoverRequest {
        from: ReplicaId(11),
        to: replica,
        log_end: recovery::LogEnd {
            term: 3,
            index: 900,
        },
        epoch: Epoch::default().after_unsafe_recovery(),
        span: Span::everything(),
    };
    let steps = vec![
        Step::CreateReplica { range, replica },
        Step::AddLearner {
            range,
            replica: Replica {
                id: replica,
                store: StoreId(4),
                role: Role::Learner,
            },
        },
        Step::ChangeVoters {
            range,
            change: VoterChange {
                from: vec![ReplicaId(11)],
                promote: vec![replica],
                remove: vec![ReplicaId(11)],
            },
        },
        Step::Split {
            range,
            bounds: 4,
            at: Some(key("c")),
            right: RangeId(6),
            replicas: vec![(StoreId(1), ReplicaId(21))],
        },
        Step::Recover {
            range,
            request: Box::new(recover),
        },
    ];
    let step = message("step", "", &(StoreId(1), &steps[2]));
    let response = StoreHeartbeatResponse {
        version: Default::default(),
        is_behind_relays: false,
        auth_required: Some(false),
        needs_full: true,
        interval_ms: 1_000,
        steps,
        sample_threshold: 1_000,
        move_bytes_per_second: 64 << 20,
        history_retention_seconds: 600,
        history_retention_bytes: 512 << 20,
        ids: Default::default(),
    };
    vec![
        step,
        message(
            "heartbeat-response",
            "",
            &Ok::<_, placement::Error>(response),
        ),
        message(
            "step-response",
            "",
            &Err::<(), _>(placement::StepError::Busy("why".to_owned())),
        ),
    ]
}

fn stores() -> Vec<Seed> {
    let commit_merge = merge::CommitMergeRequest {
        source: RangeId(6),
        bounds: 9,
        start: Bytes::from_static(b"n"),
        stores: vec![StoreId(1), StoreId(2)],
        freeze_index: Some(77),
    };
    let survivor = recovery::SurvivingReplica {
        replica: ReplicaId(11),
        descriptor: descriptor(),
        log_end: recovery::LogEnd {
            term: 3,
            index: 900,
        },
        configs: membership().configs,
        members: membership().members,
        has_quorum: false,
    };
    let expected_leader = hibernation::ExpectedLeader {
        route: ROUTE,
        term: 3,
    };
    let hibernate = hibernation::HibernateRequest {
        incarnation: 7,
        replicas: vec![expected_leader; 3],
    };
    let response = hibernation::HibernateResponse {
        incarnation: 8,
        hibernated: vec![true, false, true],
    };
    let ping_response = hibernation::PingResponse {
        store: StoreId(1),
        incarnation: 7,
    };
    let support_request = hibernation::SupportRequest {
        store: StoreId(1),
        replicas: vec![expected_leader; 3],
    };
    let support_response = hibernation::SupportResponse {
        store: StoreId(2),
        epoch: 9,
        fortified: vec![true, false, true],
    };
    let recovery_status = recovery::RecoveryStatusResponse {
        replicas: vec![survivor],
        ..Default::default()
    };
    vec![
        message("commit-merge", "", &commit_merge),
        message(
            "recovery-status",
            "",
            &(
                StoreId(1),
                recovery::RecoveryStatusRequest {
                    ranges: vec![RangeId(5)],
                },
            ),
        ),
        message("recovery-status-response", "", &recovery_status),
        message("hibernate", "", &(StoreId(2), hibernate)),
        message("hibernate-response", "", &response),
        message("ping-response", "", &ping_response),
        message("support", "", &support_request),
        message("support-response", "", &support_response),
    ]
}
