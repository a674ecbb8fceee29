//! Fuzzes RPC messages: every request and response that a peer can send.

use bytes::Bytes;
use holdfast_common::proto::kv::{self, WriteOutcome};
use holdfast_common::proto::placement::{self, StepError};
use holdfast_common::proto::raft::{self, AppendRequest, RaftRejection};
use holdfast_common::proto::{
    self, access, compaction, feed, hibernation, history, merge, recovery, relay, rollback, router,
    sequencer,
};
use holdfast_raft::network::testing;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::input::Input;

/// Decodes and checks one message.
type CheckFn = fn(&[u8]);

/// All message types. Add new ones at the end, because the first byte of an input is an index into
/// this table.
pub(crate) const MESSAGES: [(&str, CheckFn); 61] = [
    ("append", append),
    ("snapshot", snapshot),
    ("get", round_trip::<kv::GetRequest>),
    (
        "get-response",
        round_trip::<Result<kv::GetResponse, kv::Error>>,
    ),
    ("write", round_trip::<kv::WriteRequest>),
    (
        "write-response",
        round_trip::<Result<WriteOutcome, kv::Error>>,
    ),
    ("scan", round_trip::<kv::ScanRequest>),
    (
        "scan-response",
        round_trip::<Result<kv::ScanResponse, kv::Error>>,
    ),
    ("idempotent-write", round_trip::<kv::IdempotentWriteRequest>),
    (
        "append-response",
        round_trip::<Result<raft::AppendResponse, RaftRejection>>,
    ),
    ("vote", round_trip::<raft::VoteRequest>),
    (
        "vote-response",
        round_trip::<Result<raft::VoteReply, RaftRejection>>,
    ),
    (
        "snapshot-response",
        round_trip::<Result<raft::SnapshotAck, RaftRejection>>,
    ),
    ("transfer", round_trip::<raft::TransferRequest>),
    (
        "transfer-response",
        round_trip::<Result<raft::TransferResponse, RaftRejection>>,
    ),
    ("heartbeats", round_trip::<raft::HeartbeatBatch>),
    (
        "heartbeats-response",
        round_trip::<Result<raft::HeartbeatBatchResponse, RaftRejection>>,
    ),
    ("register", round_trip::<placement::RegisterRequest>),
    (
        "register-response",
        round_trip::<Result<placement::RegisterResponse, placement::Error>>,
    ),
    ("heartbeat", round_trip::<placement::StoreHeartbeat>),
    (
        "heartbeat-response",
        round_trip::<Result<placement::StoreHeartbeatResponse, placement::Error>>,
    ),
    ("watch-map", round_trip::<placement::WatchMapRequest>),
    (
        "map-event",
        round_trip::<Result<placement::MapEvent, placement::Error>>,
    ),
    ("join", round_trip::<placement::JoinRequest>),
    (
        "join-response",
        round_trip::<Result<placement::JoinResponse, placement::Error>>,
    ),
    ("member-status", round_trip::<placement::MemberStatus>),
    ("access", round_trip::<access::AccessUpdate>),
    ("step", round_trip::<placement::Step>),
    ("step-response", round_trip::<Result<(), StepError>>),
    ("commit-merge", round_trip::<merge::CommitMergeRequest>),
    (
        "recovery-status",
        round_trip::<recovery::RecoveryStatusRequest>,
    ),
    (
        "recovery-status-response",
        round_trip::<recovery::RecoveryStatusResponse>,
    ),
    ("hibernate", round_trip::<hibernation::HibernateRequest>),
    (
        "hibernate-response",
        round_trip::<hibernation::HibernateResponse>,
    ),
    ("ping-response", round_trip::<hibernation::PingResponse>),
    ("support", round_trip::<hibernation::SupportRequest>),
    (
        "support-response",
        round_trip::<hibernation::SupportResponse>,
    ),
    ("feed", round_trip::<feed::FeedRequest>),
    ("feed-response", round_trip::<feed::FeedResponse>),
    ("subscribe", round_trip::<feed::SubscriptionUpdate>),
    ("feed-poll", round_trip::<feed::PollRequest>),
    ("feed-poll-response", round_trip::<feed::PollResponse>),
    ("feed-notice", round_trip::<feed::FeedNotice>),
    ("wal-position", round_trip::<raft::WalPositionReport>),
    ("restore-state", round_trip::<rollback::RestoreStateRequest>),
    ("router-heartbeat", round_trip::<router::RouterHeartbeat>),
    ("leave", round_trip::<router::LeaveRequest>),
    ("compaction", round_trip::<compaction::CompactionRequest>),
    ("store-stopping", round_trip::<placement::StoreStopping>),
    ("history", round_trip::<history::HistoryRequest>),
    (
        "history-response",
        round_trip::<Result<history::HistoryResponse, kv::Error>>,
    ),
    ("count", round_trip::<kv::CountRequest>),
    (
        "count-response",
        round_trip::<Result<kv::CountResponse, kv::Error>>,
    ),
    ("sequencer", round_trip::<sequencer::Request>),
    ("sequencer-response", round_trip::<sequencer::Response>),
    ("relay-open", round_trip::<relay::Endpoint>),
    ("relay-notice", round_trip::<relay::ConnectNotice>),
    ("link-report", round_trip::<relay::LinkReport>),
    ("keys", round_trip::<kv::KeysRequest>),
    (
        "keys-response",
        round_trip::<Result<kv::KeysResponse, kv::Error>>,
    ),
    ("change-access", round_trip::<access::ChangeAccessRequest>),
];

pub(crate) fn target(data: &[u8]) {
    let mut input = Input::new(data);
    let (_, check) = MESSAGES[usize::from(input.byte()) % MESSAGES.len()];
    check(input.rest());
}

/// Decodes a message and checks that it round-trips. Compares encodings rather than values, because
/// a float may be NaN.
fn round_trip<T: Serialize + DeserializeOwned>(body: &[u8]) {
    let Ok((message, _)) = proto::timing::decode::<T>(body) else {
        return;
    };
    let encoded = proto::encode(&message);
    let decoded: T = proto::decode(&encoded).expect("encoded value decodes");
    assert_eq!(proto::encode(&decoded), encoded);
}

/// Append requests have a custom encoding and are converted to openraft's types.
fn append(body: &[u8]) {
    let body = Bytes::copy_from_slice(body);
    let Ok(message) = AppendRequest::decode(body.clone()) else {
        return;
    };
    assert_eq!(AppendRequest::decode(message.encode()), Ok(message.clone()));
    let Ok(Some(request)) = testing::append(body) else {
        return;
    };
    assert_eq!(request.entries.len(), message.entries.len());
    let first = message.prev.map_or(0, |prev| prev.index + 1);
    for (index, entry) in (first..).zip(&request.entries) {
        assert_eq!(entry.log_id.index, index);
    }
}

/// Snapshot offers are also converted to openraft's types.
fn snapshot(body: &[u8]) {
    round_trip::<raft::SnapshotMessage>(body);
    if let Ok(raft::SnapshotMessage::Offer(header)) = proto::decode(body) {
        drop(testing::snapshot(header));
    }
}
