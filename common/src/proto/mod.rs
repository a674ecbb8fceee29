//! Internal RPC messages. The wire format is versioned and independent of openraft's types.
//!
//! A message is one version byte followed by a postcard body. Postcard is positional, so fields are
//! never added, removed or reordered after a release. A new layout needs a new variant or a new
//! method. The transport ([`crate::rpc`]) adds request IDs, deadlines and the cluster ID.

pub mod access;
pub mod compaction;
pub mod consistency_check;
pub mod feed;
mod format;
pub mod hibernation;
pub mod history;
pub mod kv;
pub mod lease;
pub mod merge;
pub mod placement;
pub mod raft;
pub mod recovery;
pub mod relay;
pub mod revocation;
pub mod rollback;
pub mod router;
pub mod sequencer;
pub mod stats;
pub mod store_status;
pub mod timing;
pub mod txn;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::format::{DecodeError, Format, HASH, LOG, ROW, TOKEN, WIRE, encoded_len};
use crate::types::role::Role;

/// RPC method numbers, with their request and response types. Numbers are never reused: a new
/// method gets the highest number of its group, which is the high byte.
///
/// Another store may listen at a store's registered address. A request that any store could
/// execute therefore starts with the recipient's `StoreId`, and other stores refuse it.
pub mod method {
    /// [`super::kv::GetRequest`] → `Result<GetResponse, kv::Error>`.
    pub const KV_GET: u16 = 0x0101;
    /// [`super::kv::WriteRequest`] → `Result<WriteOutcome, kv::Error>`.
    pub const KV_WRITE: u16 = 0x0102;
    /// [`super::kv::ScanRequest`] → `Result<ScanResponse, kv::Error>`.
    pub const KV_SCAN: u16 = 0x0103;
    /// [`super::kv::IdempotentWriteRequest`] → `Result<WriteOutcome, kv::Error>`.
    pub const KV_WRITE_IDEMPOTENT: u16 = 0x0104;
    /// [`super::feed::FeedRequest`] → [`super::feed::FeedResponse`].
    pub const KV_FEED: u16 = 0x0107;
    /// [`super::feed::SubscriberId`] → a stream of [`super::feed::FeedNotice`].
    pub const KV_SUBSCRIBE: u16 = 0x0108;
    /// [`super::kv::CountRequest`] → `Result<CountResponse, kv::Error>`.
    pub const KV_COUNT: u16 = 0x010d;
    /// [`super::history::HistoryRequest`] → `Result<HistoryResponse, kv::Error>`.
    pub const KV_HISTORY: u16 = 0x010e;
    /// [`super::kv::RangeProbe`] → `Result<(), kv::Error>`.
    pub const KV_PROBE: u16 = 0x010f;
    /// [`super::kv::KeysRequest`] → `Result<KeysResponse, kv::Error>`.
    pub const KV_KEYS: u16 = 0x0110;
    /// [`super::feed::SubscriptionUpdate`] → `bool`, which is false for an unknown subscriber.
    pub const KV_SUBSCRIPTION_UPDATE: u16 = 0x0111;
    /// [`super::feed::PollRequest`] → `Option<PollResponse>`, which is `None` for an unknown
    /// subscriber.
    pub const KV_FEED_POLL: u16 = 0x0112;
    /// A `TargetRange` and a `Span` → `Result<Revision, kv::Error>`: the highest revision at which
    /// the replica can serve [`super::kv::Consistency::Local`].
    pub const KV_LOCAL_REVISION: u16 = 0x0113;
    /// [`super::kv::DuRequest`] → `Result<Breakdown, kv::Error>`. Since cluster version 0.4.
    pub const KV_DU: u16 = 0x0114;
    /// Like [`KV_GET`], but the store chooses the revision and returns it before the response.
    /// Since cluster version 0.5.
    pub const KV_GET_LATEST: u16 = 0x0115;
    /// Like [`KV_GET_LATEST`], for [`KV_SCAN`].
    pub const KV_SCAN_LATEST: u16 = 0x0116;
    /// [`super::kv::DeleteSpanRequest`] → `Result<DeleteSpanResponse, kv::Error>`. Since cluster
    /// version 0.5.
    pub const KV_DELETE_SPAN: u16 = 0x0117;
    /// [`super::kv::IdempotencyQuery`] → `Result<bool, kv::Error>`. Since cluster version 0.5.
    pub const KV_HAS_IDEMPOTENCY_KEY: u16 = 0x0118;
    /// Like [`KV_DU`], with a separator byte after the request. Since cluster version 0.5.
    pub const KV_DU_WITH_SEPARATOR: u16 = 0x0119;
    /// [`super::kv::WriteWithNoncesRequest`] → `Result<WriteOutcome, kv::Error>`. Since cluster
    /// version 0.5.
    pub const KV_WRITE_WITH_NONCES: u16 = 0x011a;

    /// Raft AppendEntries. See [`super::raft`] for the messages between replicas.
    pub const RAFT_APPEND: u16 = 0x0201;
    /// Raft RequestVote or PreVote.
    pub const RAFT_VOTE: u16 = 0x0202;
    /// A snapshot offer, chunk or install request.
    pub const RAFT_SNAPSHOT: u16 = 0x0203;
    /// A leadership transfer.
    pub const RAFT_TRANSFER: u16 = 0x0204;
    /// A batch of Raft heartbeats for many groups, from one store to another.
    pub const RAFT_HEARTBEATS: u16 = 0x0205;
    /// [`super::raft::WalPositionReport`] → `Result<WalPosition, RaftRejection>`.
    pub const RAFT_WAL_POSITION: u16 = 0x0206;

    /// [`super::placement::RegisterRequest`] → `Result<RegisterResponse, placement::Error>`.
    pub const PLACEMENT_REGISTER: u16 = 0x0301;
    /// [`super::placement::StoreHeartbeat`] → `Result<StoreHeartbeatResponse, placement::Error>`.
    pub const PLACEMENT_HEARTBEAT: u16 = 0x0302;
    /// [`super::placement::WatchMapRequest`] → a stream of `Result<MapEvent, placement::Error>`.
    pub const PLACEMENT_WATCH_MAP: u16 = 0x0304;
    /// [`super::placement::JoinRequest`] → `Result<JoinResponse, placement::Error>`, between
    /// placement members.
    pub const PLACEMENT_JOIN: u16 = 0x0305;
    /// [`super::placement::ProbeRequest`] → [`super::placement::MemberStatus`], between placement
    /// members. A member learns from it that its cluster continues without it (fencing). That must
    /// work between any two releases, so it can never change or be removed.
    pub const PLACEMENT_PROBE: u16 = 0x0306;
    /// [`super::access::WatchAccessRequest`] → a stream of [`super::access::AccessUpdate`]: the
    /// full rules initially and after each change, and keepalives in between.
    pub const PLACEMENT_WATCH_ACCESS: u16 = 0x0307;
    /// [`super::recovery::CorruptionReport`] → `Result<(), placement::Error>`, from a store.
    pub const PLACEMENT_REPORT_CORRUPTION: u16 = 0x0308;
    /// [`super::consistency_check::DivergenceReport`] → `Result<(), placement::Error>`, from a
    /// store.
    pub const PLACEMENT_REPORT_DIVERGENCE: u16 = 0x0309;
    /// [`super::placement::StoreHeartbeat`] → `Result<(), placement::Error>`, from a store. Carries
    /// one chunk of a full heartbeat that does not fit in a single message. Only the first chunk
    /// has `full` set. The last chunk is sent as [`PLACEMENT_HEARTBEAT`], and no chunk takes effect
    /// before it arrives.
    pub const PLACEMENT_HEARTBEAT_CHUNK: u16 = 0x030a;
    /// `()` → `Result<Vec<String>, placement::Error>`: the RPC addresses of all placement members.
    pub const PLACEMENT_MEMBERS: u16 = 0x030b;
    /// [`super::rollback::RestoreStateRequest`] → `Result<(), placement::Error>`, from a store.
    pub const PLACEMENT_RESTORE_STATE: u16 = 0x0310;
    /// `MemberId` → `Result<(), placement::Error>`, from a placement member whose disk was rolled
    /// back. Removes that member.
    pub const PLACEMENT_RETIRE_MEMBER: u16 = 0x0311;
    /// [`super::router::RouterHeartbeat`] → `Result<ClusterSummary, placement::Error>`, from a
    /// router.
    pub const PLACEMENT_ROUTER_HEARTBEAT: u16 = 0x0320;
    /// The incarnation (`u64`) of a router that is shutting down → `Result<(), placement::Error>`.
    pub const PLACEMENT_ROUTER_STOPPING: u16 = 0x0321;
    /// `()` → `Result<HealthResponse, placement::Error>`, from a router.
    pub const PLACEMENT_HEALTH: u16 = 0x0322;
    /// [`super::router::LeaveRequest`] → `Result<LeaveResponse, placement::Error>`, from a router.
    pub const PLACEMENT_LEAVE: u16 = 0x0323;
    /// [`super::placement::StoreStopping`] → `Result<(), placement::Error>`, from a store.
    pub const PLACEMENT_STORE_STOPPING: u16 = 0x0324;
    /// `(MemberId, VersionReport)` → `Result<bool, placement::Error>`, from a placement member to
    /// the leader. True if the ID belongs to a current member.
    pub const PLACEMENT_IS_MEMBER: u16 = 0x0325;
    /// `()` → `Result<Vec<StoreSummary>, placement::Error>`, from a router.
    pub const PLACEMENT_STORES: u16 = 0x0326;
    /// [`super::access::ChangeAccessRequest`] → `Result<Result<u64, AccessError>,
    /// placement::Error>`, from a router. Returns a version of the rules that includes the change.
    pub const PLACEMENT_CHANGE_ACCESS: u16 = 0x0329;
    /// [`super::relay::LinkReport`] → `Result<(), placement::Error>`, from any role.
    pub const PLACEMENT_REPORT_LINKS: u16 = 0x0330;
    /// `()` → `Result<String, placement::Error>`, from a router: the JSON configuration for a
    /// backup.
    pub const PLACEMENT_BACKUP_CONFIG: u16 = 0x0331;
    /// `(Revision, u64)` → `Result<(), placement::Error>`, from a router: the revision of a backup
    /// that it has sent, and its time in milliseconds since the Unix epoch.
    pub const PLACEMENT_REPORT_BACKUP: u16 = 0x0332;
    /// [`super::placement::CatchUpRequest`] → `Result<bool, placement::Error>`, from a store or a
    /// placement member. True if the sender has caught up since its start.
    pub const PLACEMENT_HAS_CAUGHT_UP: u16 = 0x0333;
    /// [`super::revocation::SyncRequest`] → `Result<SyncResponse, placement::Error>`.
    pub const PLACEMENT_SYNC_REVOCATIONS: u16 = 0x0334;
    /// The reason (`String`) why a TLS file cannot be reloaded → `Result<(), placement::Error>`,
    /// from any role. Since cluster version 0.5.
    pub const PLACEMENT_REPORT_TLS_ERROR: u16 = 0x0335;
    /// [`super::placement::IndexedKeysReport`] → `Result<(), placement::Error>`, from a store.
    /// Since cluster version 0.5.
    pub const PLACEMENT_REPORT_INDEXED_KEYS: u16 = 0x0336;
    /// [`super::stats::StatsReport`] → `Result<u64, placement::Error>`, from any process. Since
    /// release 0.5.
    pub const PLACEMENT_REPORT_STATS: u16 = 0x0337;
    /// [`super::stats::HistoryRequest`] → `Result<Vec<HistoryItem>, placement::Error>`, from a
    /// placement member. Since release 0.5.
    pub const PLACEMENT_COPY_HISTORY: u16 = 0x0338;

    /// `StoreId` and [`super::placement::Step`] → `Result<(), StepError>`, from the placement
    /// driver to a store.
    pub const STORE_STEP: u16 = 0x0401;
    /// [`super::merge::CommitMergeRequest`] → `Result<(), StepError>`, from the leader of the merge
    /// source to the leader of its left neighbor.
    pub const STORE_COMMIT_MERGE: u16 = 0x0402;
    /// `StoreId` and [`super::recovery::RecoveryStatusRequest`] →
    /// [`super::recovery::RecoveryStatusResponse`], from the placement driver to a store.
    pub const STORE_RECOVERY_STATUS: u16 = 0x0403;
    /// [`super::hibernation::WakeRequest`] → `()`, between stores.
    pub const STORE_WAKE: u16 = 0x0405;
    /// [`super::hibernation::PingRequest`] → [`super::hibernation::PingResponse`], between stores.
    pub const STORE_PING: u16 = 0x0406;
    /// [`super::consistency_check::ConsistencyCheckRequest`] → `Result<CheckReport, StepError>`,
    /// from the placement driver to a range's leader.
    pub const STORE_CONSISTENCY_CHECK: u16 = 0x0407;
    /// [`super::consistency_check::ChecksumRequest`] →
    /// [`super::consistency_check::ChecksumResponse`], between stores.
    pub const STORE_CHECKSUM: u16 = 0x0408;
    /// [`super::consistency_check::CheckReport`] → `()`, between stores: the result of a
    /// consistency check.
    pub const STORE_CHECK_REPORT: u16 = 0x0409;
    /// `StoreId` and [`super::hibernation::HibernateRequest`] →
    /// [`super::hibernation::HibernateResponse`], between stores.
    pub const STORE_HIBERNATE: u16 = 0x040a;
    /// [`super::hibernation::SupportRequest`] → [`super::hibernation::SupportResponse`], between
    /// stores.
    pub const STORE_SUPPORT: u16 = 0x040b;
    /// The caller's [`super::store_status::StoreStatus`] → `()`, between stores.
    pub const STORE_STATUS: u16 = 0x0413;
    /// A range's ID and a follower's applied index (`u64`) → `Option<u64>`. The leader returns an
    /// index that covers all acknowledged writes. A follower applies up to it before a read. A
    /// router sends it only to check that the store still leads the range.
    pub const STORE_READ_INDEX: u16 = 0x0412;
    /// `StoreId` → `Vec<LockInfo>`, from a router that checks if it can reach the store. The
    /// response lists locks that keep records from expiring.
    pub const STORE_PROBE: u16 = 0x0430;
    /// `StoreId` and [`super::compaction::CompactionRequest`] →
    /// [`super::compaction::CompactionStatus`], from the placement driver to a store.
    pub const STORE_COMPACT: u16 = 0x0440;
    /// A `TargetRange`, an allocated `Revision` and a follower's applied index (`u64`) →
    /// `Option<u64>`. The leader returns an index after which no entry has a revision up to that
    /// one. Since cluster version 0.5.
    pub const STORE_RESOLVE: u16 = 0x0441;

    /// [`super::sequencer::Request`] → [`super::sequencer::Response`].
    pub const SEQUENCER: u16 = 0x0501;
    /// Like [`SEQUENCER`], for requests that only a store may send.
    pub const SEQUENCER_ADVANCE: u16 = 0x0502;
    /// [`super::lease::Request`] → `Result<lease::Response, lease::Error>`, from a router or store.
    pub const LEASE: u16 = 0x0503;

    /// The caller's advertised address (`String`) → a stream of [`super::relay::ConnectNotice`].
    pub const RELAY_LISTEN: u16 = 0x0601;
    /// [`super::relay::Endpoint`] → the caller's [`super::relay::Ticket`], once that server has
    /// connected to the relay.
    pub const RELAY_OPEN: u16 = 0x0602;
}

/// Returns true if a process whose certificate has the role `caller` may invoke `method` on
/// `callee`. This is the only authorization table for internal RPC. Anything not listed is denied.
/// A *member* is a placement member.
///
/// | caller | callee | methods |
/// |---|---|---|
/// | member | member | Raft, membership, range map, catch-up check, history of statistics |
/// | member | store | steps, recovery status, consistency checks, compactions |
/// | store | member | registration, heartbeats, reports, range map, member list |
/// | store | member | WAL position, restoring lost state, catch-up check |
/// | store | store | Raft, store-to-store methods, point reads |
/// | router | member | range map, member and store lists, heartbeats, health, leave |
/// | router | member | reading and changing the access rules, backup configuration and reports |
/// | router | store | reads, writes, change feeds, probes, read index |
/// | admin tool | any | nothing |
///
/// All but the admin tool may also:
///
/// * call the sequencer. Only stores may allocate revisions, and only stores and routers may use
///   client leases.
/// * connect through a relay. Only stores and placement members may accept such connections.
/// * exchange revoked certificates with the placement driver, and report broken links, TLS errors
///   and statistics to it.
pub fn is_permitted(callee: Role, caller: Role, method: u16) -> bool {
    use method::{PLACEMENT_JOIN, PLACEMENT_PROBE, PLACEMENT_RETIRE_MEMBER, PLACEMENT_WATCH_MAP};
    let between_stores = matches!(
        method,
        method::STORE_COMMIT_MERGE
            | method::STORE_HIBERNATE
            | method::STORE_WAKE
            | method::STORE_PING
            | method::STORE_SUPPORT
            | method::STORE_CHECKSUM
            | method::STORE_CHECK_REPORT
            | method::STORE_STATUS
            | method::STORE_READ_INDEX
            | method::STORE_RESOLVE
    );
    let from_routers = matches!(
        method,
        method::PLACEMENT_ROUTER_HEARTBEAT
            | method::PLACEMENT_ROUTER_STOPPING
            | method::PLACEMENT_HEALTH
            | method::PLACEMENT_BACKUP_CONFIG
            | method::PLACEMENT_REPORT_BACKUP
            | method::PLACEMENT_LEAVE
            | method::PLACEMENT_WATCH_ACCESS
            | method::PLACEMENT_CHANGE_ACCESS
            | method::PLACEMENT_STORES
            | method::STORE_PROBE
    );

    // The high byte is the method's group: 1 is data, 2 Raft, 3 placement, 4 store control and 5
    // the sequencer.
    match (callee, caller, method >> 8) {
        (_, Role::Admin, _) => false,
        _ if method == method::RELAY_LISTEN => caller != Role::Router,
        _ if method == method::RELAY_OPEN || method == method::PLACEMENT_REPORT_LINKS => true,
        _ if method == method::PLACEMENT_SYNC_REVOCATIONS => callee == Role::Placement,
        _ if method == method::PLACEMENT_REPORT_TLS_ERROR => callee == Role::Placement,
        _ if method == method::PLACEMENT_REPORT_STATS => callee == Role::Placement,
        _ if method == method::PLACEMENT_COPY_HISTORY => caller == Role::Placement,
        _ if from_routers => caller == Role::Router,
        _ if method == method::PLACEMENT_IS_MEMBER => caller == Role::Placement,
        _ if method == method::PLACEMENT_HAS_CAUGHT_UP => caller != Role::Router,
        (Role::Placement, Role::Placement, 0x02) => true,
        (Role::Placement, Role::Store, 0x02) => method == method::RAFT_WAL_POSITION,
        (Role::Placement, Role::Placement, 0x03) => {
            matches!(
                method,
                PLACEMENT_JOIN | PLACEMENT_PROBE | PLACEMENT_RETIRE_MEMBER | PLACEMENT_WATCH_MAP
            )
        }
        (Role::Placement, Role::Store, 0x03) => !matches!(
            method,
            PLACEMENT_JOIN | PLACEMENT_PROBE | PLACEMENT_RETIRE_MEMBER
        ),
        (Role::Placement, Role::Router, 0x03) => {
            matches!(method, PLACEMENT_WATCH_MAP | method::PLACEMENT_MEMBERS)
        }
        // A replica reads from its leader to check that it has missed no split or merge.
        (Role::Store, Role::Store, 0x01) => method == method::KV_GET,
        (Role::Store, Role::Store, 0x02) => true,
        (Role::Store, Role::Store, 0x04) => between_stores,
        (Role::Store, Role::Placement, 0x04) => !between_stores,
        (Role::Store, Role::Router, 0x01) => true,
        (Role::Store, Role::Router, 0x04) => method == method::STORE_READ_INDEX,
        (Role::Store, Role::Store, 0x05) => true,
        (Role::Store, Role::Router, 0x05) if method == method::LEASE => true,
        (Role::Store, Role::Router | Role::Placement, 0x05) => method == method::SEQUENCER,
        _ => false,
    }
}

/// Encodes an RPC body in the [`WIRE`] format.
pub fn encode<T: Serialize>(message: &T) -> Bytes {
    WIRE.encode(message)
}

/// Decodes an RPC body. Trailing bytes make it malformed.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    WIRE.decode(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_routers_read_and_change_the_access_rules() {
        for method in [
            method::PLACEMENT_WATCH_ACCESS,
            method::PLACEMENT_CHANGE_ACCESS,
            method::PLACEMENT_BACKUP_CONFIG,
        ] {
            for caller in [Role::Router, Role::Store, Role::Placement, Role::Admin] {
                assert_eq!(
                    is_permitted(Role::Placement, caller, method),
                    caller == Role::Router
                );
            }
        }
    }
}
