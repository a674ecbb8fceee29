//! Fuzzes RPC messages: every request and response that a peer can send.

use bytes::Bytes;
use holdfast_common::proto::placement::{self as pd, StepError};
use holdfast_common::proto::raft::{self, AppendRequest, RaftRejection};
use holdfast_common::proto::{
    self, access, compaction, consistency_check as check, feed, hibernation, history, kv, lease,
    merge, method, recovery, relay, revocation, rollback, router, sequencer, store_status, txn,
};
use holdfast_common::types::du::Breakdown;
use holdfast_common::types::ids::{MemberId, RangeId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::VersionReport;
use holdfast_raft::network::testing;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::input::Input;
use crate::schema::Tracer;

/// The request or the response of an RPC method.
pub struct Message {
    /// The method's number.
    pub method: u16,
    /// The method's name, followed by `-response` for a response.
    pub name: &'static str,
    /// Returns the layout of the message.
    pub trace: fn(&mut Tracer) -> String,
    round_trip: fn(&[u8]),
}

macro_rules! methods {
    ($($method:ident $name:literal: $request:ty => $response:ty,)*) => {
        /// The request and then the response of every method. The first byte of a fuzz input is an
        /// index into this table, so new methods go at the end.
        pub const MESSAGES: &[Message] = &[$(
            message::<$request>(method::$method, $name),
            message::<$response>(method::$method, concat!($name, "-response")),
        )*];
    };
}

type Kv<T> = Result<T, kv::Error>;
type Raft<T> = Result<T, RaftRejection>;
type Pd<T> = Result<T, pd::Error>;

methods! {
    KV_GET "get": kv::GetRequest => Kv<kv::GetResponse>,
    KV_WRITE "write": kv::WriteRequest => Kv<kv::WriteOutcome>,
    KV_SCAN "scan": kv::ScanRequest => Kv<kv::ScanResponse>,
    KV_WRITE_IDEMPOTENT "idempotent-write": kv::IdempotentWriteRequest => Kv<kv::WriteOutcome>,
    KV_FEED "feed": feed::FeedRequest => feed::FeedResponse,
    KV_SUBSCRIBE "subscribe": feed::SubscriberId => feed::FeedNotice,
    KV_COUNT "count": kv::CountRequest => Kv<kv::CountResponse>,
    KV_HISTORY "history": history::HistoryRequest => Kv<history::HistoryResponse>,
    KV_PROBE "range-probe": kv::RangeProbe => Kv<()>,
    KV_KEYS "keys": kv::KeysRequest => Kv<kv::KeysResponse>,
    KV_SUBSCRIPTION_UPDATE "subscription": feed::SubscriptionUpdate => bool,
    KV_FEED_POLL "feed-poll": feed::PollRequest => Option<feed::PollResponse>,
    KV_LOCAL_REVISION "local-revision": (kv::TargetRange, Span) => Kv<Revision>,

    RAFT_APPEND "append": AppendRequest => Raft<raft::AppendResponse>,
    RAFT_VOTE "vote": raft::VoteRequest => Raft<raft::VoteReply>,
    RAFT_SNAPSHOT "snapshot": raft::SnapshotMessage => Raft<raft::SnapshotAck>,
    RAFT_TRANSFER "transfer": raft::TransferRequest => Raft<raft::TransferResponse>,
    RAFT_HEARTBEATS "heartbeats": raft::HeartbeatBatch => Raft<raft::HeartbeatBatchResponse>,
    RAFT_WAL_POSITION "wal-position": raft::WalPositionReport => Raft<raft::WalPosition>,

    PLACEMENT_REGISTER "register": pd::RegisterRequest => Pd<pd::RegisterResponse>,
    PLACEMENT_HEARTBEAT "heartbeat": pd::StoreHeartbeat => Pd<pd::StoreHeartbeatResponse>,
    PLACEMENT_WATCH_MAP "watch-map": pd::WatchMapRequest => Pd<pd::MapEvent>,
    PLACEMENT_JOIN "join": pd::JoinRequest => Pd<pd::JoinResponse>,
    PLACEMENT_PROBE "member-probe": pd::ProbeRequest => pd::MemberStatus,
    PLACEMENT_WATCH_ACCESS "watch-access": access::WatchAccessRequest => access::AccessUpdate,
    PLACEMENT_REPORT_CORRUPTION "corruption": recovery::CorruptionReport => Pd<()>,
    PLACEMENT_REPORT_DIVERGENCE "divergence": check::DivergenceReport => Pd<()>,
    PLACEMENT_HEARTBEAT_CHUNK "heartbeat-chunk": pd::StoreHeartbeat => Pd<()>,
    PLACEMENT_MEMBERS "members": () => Pd<Vec<String>>,
    PLACEMENT_RESTORE_STATE "restore-state": rollback::RestoreStateRequest => Pd<()>,
    PLACEMENT_RETIRE_MEMBER "retire-member": MemberId => Pd<()>,
    PLACEMENT_ROUTER_HEARTBEAT "router": router::RouterHeartbeat => Pd<router::ClusterSummary>,
    PLACEMENT_ROUTER_STOPPING "router-stopping": u64 => Pd<()>,
    PLACEMENT_HEALTH "health": () => Pd<router::HealthResponse>,
    PLACEMENT_LEAVE "leave": router::LeaveRequest => Pd<router::LeaveResponse>,
    PLACEMENT_STORE_STOPPING "store-stopping": pd::StoreStopping => Pd<()>,
    PLACEMENT_IS_MEMBER "is-member": (MemberId, VersionReport) => Pd<bool>,
    PLACEMENT_STORES "stores": () => Pd<Vec<router::StoreSummary>>,
    PLACEMENT_CHANGE_ACCESS "change-access": access::ChangeAccessRequest
        => Pd<Result<u64, access::AccessError>>,
    PLACEMENT_REPORT_LINKS "link-report": relay::LinkReport => Pd<()>,
    PLACEMENT_BACKUP_CONFIG "backup-config": () => Pd<String>,
    PLACEMENT_REPORT_BACKUP "report-backup": (Revision, u64) => Pd<()>,
    PLACEMENT_HAS_CAUGHT_UP "caught-up": pd::CatchUpRequest => Pd<bool>,
    PLACEMENT_SYNC_REVOCATIONS "revoked": revocation::SyncRequest => Pd<revocation::SyncResponse>,

    STORE_STEP "step": (StoreId, pd::Step) => Result<(), StepError>,
    STORE_COMMIT_MERGE "commit-merge": merge::CommitMergeRequest => Result<(), StepError>,
    STORE_RECOVERY_STATUS "recovery-status": (StoreId, recovery::RecoveryStatusRequest)
        => recovery::RecoveryStatusResponse,
    STORE_WAKE "wake": hibernation::WakeRequest => (),
    STORE_PING "ping": hibernation::PingRequest => hibernation::PingResponse,
    STORE_CONSISTENCY_CHECK "check": check::ConsistencyCheckRequest
        => Result<check::CheckReport, StepError>,
    STORE_CHECKSUM "checksum": check::ChecksumRequest => check::ChecksumResponse,
    STORE_CHECK_REPORT "check-report": check::CheckReport => (),
    STORE_HIBERNATE "hibernate": (StoreId, hibernation::HibernateRequest)
        => hibernation::HibernateResponse,
    STORE_SUPPORT "support": hibernation::SupportRequest => hibernation::SupportResponse,
    STORE_STATUS "store-status": store_status::StoreStatus => (),
    STORE_READ_INDEX "read-index": (RangeId, u64) => Option<u64>,
    STORE_PROBE "store-probe": StoreId => Vec<txn::LockInfo>,
    STORE_COMPACT "compact": (StoreId, compaction::CompactionRequest)
        => compaction::CompactionStatus,

    SEQUENCER "sequencer": sequencer::Request => sequencer::Response,
    SEQUENCER_ADVANCE "advance": sequencer::Request => sequencer::Response,
    LEASE "lease": lease::Request => Result<lease::Response, lease::Error>,
    RELAY_LISTEN "relay-listen": String => relay::ConnectNotice,
    RELAY_OPEN "relay-open": relay::Endpoint => relay::Ticket,
    KV_DU "du": kv::DuRequest => Kv<Breakdown>,
    PLACEMENT_REPORT_TLS_ERROR "tls-error": String => Pd<()>,
    KV_GET_LATEST "get-latest": kv::GetRequest => Kv<(Revision, kv::GetResponse)>,
    KV_SCAN_LATEST "scan-latest": kv::ScanRequest => Kv<(Revision, kv::ScanResponse)>,
    KV_DELETE_SPAN "delete-span": kv::DeleteSpanRequest => Kv<kv::DeleteSpanResponse>,
    STORE_RESOLVE "resolve": (kv::TargetRange, Revision, u64) => Option<u64>,
    PLACEMENT_REPORT_INDEXED_KEYS "indexed-keys": pd::IndexedKeysReport => Pd<()>,
    KV_HAS_IDEMPOTENCY_KEY "has-idempotency-key": kv::IdempotencyQuery => Kv<bool>,
    PLACEMENT_REPORT_STATS "stats": proto::stats::StatsReport => Pd<u64>,
    PLACEMENT_COPY_HISTORY "copy-history": proto::stats::HistoryRequest
        => Pd<Vec<proto::stats::HistoryItem>>,
    KV_DU_WITH_SEPARATOR "du-with-separator": (kv::DuRequest, u8) => Kv<Breakdown>,
    KV_WRITE_WITH_NONCES "write-with-nonces": kv::WriteWithNoncesRequest => Kv<kv::WriteOutcome>,
}

const fn message<T: Serialize + DeserializeOwned>(method: u16, name: &'static str) -> Message {
    Message {
        method,
        name,
        trace: Tracer::trace::<T>,
        round_trip: round_trip::<T>,
    }
}

pub(crate) fn target(data: &[u8]) {
    let mut input = Input::new(data);
    let message = &MESSAGES[usize::from(input.byte()) % MESSAGES.len()];
    let body = input.rest();
    (message.round_trip)(body);
    match message.name {
        "append" => append(body),
        "snapshot" => snapshot(body),
        _ => {}
    }
}

/// Decodes a message and checks that it round-trips. Compares encodings rather than values, because
/// a float may be NaN.
fn round_trip<T: Serialize + DeserializeOwned>(body: &[u8]) {
    // This decoder also accepts the timing trailer that a store may append to a response.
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
    if let Ok(raft::SnapshotMessage::Offer(header)) = proto::decode(body) {
        drop(testing::snapshot(header));
    }
}
