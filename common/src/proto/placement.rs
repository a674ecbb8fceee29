//! Messages between the placement driver and stores, routers and other placement members.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::proto::recovery::RecoverRequest;
use crate::proto::rollback::{IdWatermarks, SeenState};
use crate::types::ids::{ClusterId, MemberId, RangeId, ReplicaId, StoreId};
use crate::types::key::Key;
use crate::types::load::Load;
use crate::types::range::{Descriptor, Replica};
use crate::types::version::{VersionReport, VersionState};

/// An error from the placement driver.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Error {
    /// This member is not the leader. The caller should retry at `leader`, if it is set.
    #[error("not the placement leader")]
    NotLeader {
        /// The leader's RPC address.
        leader: Option<String>,
    },
    /// The member is not running in a cluster. It is starting, the cluster is new, or the member
    /// replaces a lost one and the others have no quorum.
    #[error(
        "the placement member is starting or has not joined a cluster: retry, and read its log if \
         this lasts. If most servers have lost their data, see `holdfast server recover --help`. \
         Only a new cluster needs `holdfast server init` or `holdfast placement --bootstrap`"
    )]
    NotBootstrapped,
    /// The sender's data directory belongs to another cluster.
    #[error(
        "the data directory belongs to cluster {remote}, but this is cluster {local}: connect to \
         the original cluster, or move the directory aside to join this one"
    )]
    WrongCluster {
        /// The placement driver's cluster.
        local: ClusterId,
        /// The sender's cluster.
        remote: ClusterId,
    },
    /// A different store is registered under this name.
    #[error(
        "the name {name} belongs to a store (ID {store}) with a different data directory: stop \
         one of the two processes, or use another name"
    )]
    NameTaken {
        /// The name.
        name: String,
        /// The store that has the name.
        store: StoreId,
    },
    /// The store ID is not, or is no longer, a member of the cluster.
    #[error(
        "this store (ID {0}) is not a member of the cluster: move its data directory aside to \
         join as a new store"
    )]
    UnknownStore(StoreId),
    /// The placement driver cannot serve the request now, and may or may not have applied it. All
    /// requests are idempotent, so the caller should retry.
    #[error("placement driver unavailable: {0}")]
    Unavailable(String),
    /// The request is not valid.
    #[error("invalid request: {0}")]
    Invalid(String),
    /// A placement member of this name is registered with a different data directory. Its Raft vote
    /// was lost with that directory.
    #[error(
        "placement member {name} is registered with a different data directory: restore that \
         directory, or run `holdfast placement remove {name}`, move this one aside and restart"
    )]
    MemberReplaced {
        /// The member's name.
        name: String,
    },
    /// The store was not marked as lost, because some ranges would have no quorum without it.
    #[error(
        "this store cannot be marked as lost: {ranges} of its ranges would have no quorum (for \
         example range {example}); bring the other stores back and retry, or see \
         docs/operations/unsafe-recovery.md"
    )]
    WouldLoseQuorum {
        /// The store.
        store: StoreId,
        /// Number of affected ranges.
        ranges: u64,
        /// One of the affected ranges.
        example: RangeId,
    },
    /// The store belongs to this cluster but the placement driver has no record of it, which means
    /// that the placement driver's state was lost.
    #[error(
        "the placement driver has lost its state and does not know store {0}: see \
         docs/operations/runbook.md"
    )]
    StateLost(StoreId),
    /// The leader could not commit earlier entries, so it did not propose the request.
    #[error("no quorum of placement members is reachable; the request was not applied")]
    NotProposed,
    /// A heartbeat shows that the store has seen newer state than the placement driver has. The
    /// store should send a [`RestoreStateRequest`](crate::proto::rollback::RestoreStateRequest) and
    /// register again.
    #[error("the placement driver's state is older than the state that the store has seen")]
    StateOutdated,
    /// A process with an empty data directory may not take over this name. Nothing has changed.
    #[error(
        "this data directory is empty, and cannot replace the existing {name}, because {reason}"
    )]
    CannotReplace {
        /// The name of the store or server.
        name: String,
        /// The obstacle and its remedy.
        reason: String,
    },
    /// The server with this name and data directory is no longer in the cluster.
    #[error(
        "server {0} was removed from the cluster or replaced: to join as a new server, move its \
         data directory aside and start it with --join; if its replacement was abandoned, the \
         store may still be needed, so move aside only the subdirectory `placement`"
    )]
    ServerRemoved(String),
    /// A server's placement member was removed from the cluster, but its store was not. The member
    /// must join under a new ID.
    #[error("this server's placement member was removed, but its store is still in the cluster")]
    MustRejoin,
}

/// Sent by a placement member at every start. A new member does not take part in the Raft group
/// until it gets a response: it must not vote before the leader has recorded its data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The member's name.
    pub name: String,
    /// The names of all members in configured order, which must be the same on every member.
    pub members: Vec<String>,
    /// The cluster and member IDs stored in its data directory, or `None` for a new directory.
    pub identity: Option<(ClusterId, MemberId)>,
    /// Random ID generated when the data directory was created.
    pub directory_id: u64,
    /// Advertised RPC address.
    pub rpc_address: String,
    /// Address of its admin API.
    pub http_address: String,
    /// The kind of its process.
    pub kind: MemberKind,
}

/// The kind of process that runs a placement member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberKind {
    /// `holdfast placement`. The member is listed in `--members` and always votes.
    #[default]
    Separate,
    /// `holdfast server`. The leader assigns the member's ID and decides whether it votes.
    Server {
        /// True if the server's store has its data.
        has_store: bool,
    },
}

/// Asks whether the sender's Raft replicas have caught up since its start. The sender is not ready
/// until then, so that a rolling restart does not stop the next process too early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatchUpRequest {
    /// A store, and the milliseconds since its start.
    Store(StoreId, u64),
    /// A placement member.
    Member(MemberId),
}

/// The response to a [`JoinRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinResponse {
    /// The cluster.
    pub cluster: ClusterId,
    /// The member ID, which is also its replica ID in the placement driver's Raft group.
    pub member: MemberId,
    /// The cluster version.
    pub version: VersionState,
}

/// Requests a placement member's identity. Every member responds, whatever its state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeRequest {
    /// Set if the sender's cluster has a server at this address.
    pub invitation: Option<Invitation>,
}

/// Notifies a server that the sender's cluster has a server with its name and address. If the
/// receiver has no data, it joins that cluster. If it has founded a separate cluster, it stops.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The name of the invited server.
    pub name: String,
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// The sender's RPC address.
    pub sender: String,
    /// The sender's member ID.
    pub member: MemberId,
    /// True if a leader of its cluster has recently confirmed that the sender is a member.
    pub has_quorum: bool,
}

/// The response to a [`ProbeRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The member's name.
    pub name: String,
    /// The cluster that its data directory belongs to, if any.
    pub cluster: Option<ClusterId>,
    /// True if it was started with `--bootstrap` and has not bootstrapped yet.
    pub bootstrapping: bool,
    /// Its member ID, if it has one.
    pub member: Option<MemberId>,
    /// Random ID of its data directory.
    pub directory_id: u64,
    /// Its advertised RPC address.
    pub rpc_address: String,
    /// The members that unsafe recoveries of its cluster have left out, each with its former
    /// cluster. A member that finds itself in this list must stop.
    pub replaces: Vec<(ClusterId, MemberId)>,
}

/// Sent by a store at every start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterRequest {
    /// The store's name, unique in the cluster.
    pub name: String,
    /// The cluster and store IDs stored in its data directory, or `None` for an empty directory.
    pub identity: Option<(ClusterId, StoreId)>,
    /// Random ID generated when the data directory was created. Proves that a retry of the first
    /// registration comes from the same store.
    pub directory_id: u64,
    /// Advertised RPC address.
    pub rpc_address: String,
    /// Address of its health, metrics and debug endpoints.
    pub http_address: String,
    /// Labels such as `zone=a`.
    pub labels: BTreeMap<String, String>,
}

/// The response to a [`RegisterRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterResponse {
    /// The cluster.
    pub cluster: ClusterId,
    /// The store's ID.
    pub store: StoreId,
    /// The cluster version.
    pub version: VersionState,
}

/// A store's status report. Sent every [`StoreHeartbeatResponse::interval_ms`], and immediately
/// after a leader or epoch change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StoreHeartbeat {
    /// The store.
    pub store: StoreId,
    /// Chosen at random at each process start.
    pub incarnation: u64,
    /// Incremented with each heartbeat of an incarnation. The placement driver requests a full
    /// heartbeat when it sees a gap.
    pub sequence: u64,
    /// True if `replicas` lists all of the store's replicas, or is the first chunk of such a list.
    /// False if it lists only changes.
    pub full: bool,
    /// Disk space.
    pub capacity: Capacity,
    /// Recent use of the CPU and the disk.
    pub utilization: Utilization,
    /// True if the disk does not keep up with the Raft log.
    pub is_slow: bool,
    /// Replicas that are new or changed, and leaders whose stats have changed.
    pub replicas: Vec<ReplicaReport>,
    /// Replicas that have been removed from the store.
    pub removed_replicas: Vec<ReplicaId>,
    /// The placement state that the store has seen.
    pub seen: SeenState,
    /// The store's release and versions.
    pub versions: VersionReport,
}

/// Sent by a store when it begins a graceful shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreStopping {
    /// The store.
    pub store: StoreId,
    /// The [`StoreHeartbeat::incarnation`] of the process that is stopping.
    pub incarnation: u64,
}

/// A store's disk space in bytes. Heartbeats report only usable space. That excludes the free space
/// that the store keeps in reserve, and anything above a configured limit on its size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// Size of the file system, or 0 while unknown.
    pub total: u64,
    /// Space used by the store's data directory.
    pub used: u64,
    /// Free space. At 0 the store rejects puts and snapshots.
    pub available: u64,
}

/// A store's use of its resources, averaged over a few seconds. Percentages are 0 to 100.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Utilization {
    /// CPU time of the store relative to its allowance, or the busy time of its worker threads, its
    /// log writer or its data writer if that is higher.
    pub cpu_percent: u8,
    /// Share of the time in which writes were queued for the disk or limited by flow control.
    pub disk_percent: u8,
    /// Use of the store's CPU pool by all processes. The pool is the cgroup with the lowest quota,
    /// or else the CPUs that the store may run on.
    pub pool_percent: u8,
    /// Equal for stores that share a CPU pool, or `None` if unknown.
    pub pool: Option<u64>,
}

impl Utilization {
    /// Returns the utilization that the store itself causes, in percent.
    pub fn own(&self) -> f64 {
        f64::from(self.cpu_percent.max(self.disk_percent))
    }

    /// Returns the utilization of the busiest resource, including other processes, in percent.
    pub fn total(&self) -> f64 {
        self.own().max(f64::from(self.pool_percent))
    }
}

/// The state of one replica, as reported by its store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// The replica.
    pub replica: ReplicaId,
    /// The range descriptor as applied by this replica. It has no voters until the replica has
    /// received its first snapshot.
    pub descriptor: Descriptor,
    /// Its Raft term.
    pub term: u64,
    /// Set if the replica is the leader.
    pub leader_stats: Option<LeaderStats>,
    /// The totals of the requests that the replica has served since it started, if any. Unlike the
    /// rates, they do not restart after a split or a leader change.
    pub served: Option<Box<Load>>,
}

/// Range stats that only the leader reports.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LeaderStats {
    /// Approximate bytes of keys and values.
    pub size_bytes: u64,
    /// Approximate bytes of MVCC history. It does not count toward splits and merges.
    pub history_bytes: u64,
    /// Approximate number of rows.
    pub keys: u64,
    /// Recent reads per second.
    pub reads_per_second: f64,
    /// Recent writes per second.
    pub writes_per_second: f64,
    /// Replication progress of the other replicas.
    pub peers: Vec<PeerProgress>,
    /// Recent key and value bytes read per second.
    pub read_bytes_per_second: f64,
    /// Recent key and value bytes written per second.
    pub written_bytes_per_second: f64,
    /// Recent share of the time spent applying writes, 0 to 100. A range applies them serially.
    pub apply_percent: u8,
    /// True if the replica has led the range, with its current bounds, long enough for the rates to
    /// be meaningful.
    pub is_measured: bool,
    /// Set while the range's load exceeds [`StoreHeartbeatResponse::sample_threshold`].
    pub hot: Option<Box<HotSpot>>,
}

impl LeaderStats {
    /// Returns the approximate bytes that a new replica receives and stores.
    pub fn replica_bytes(&self) -> u64 {
        self.size_bytes.saturating_add(self.history_bytes)
    }

    /// Returns the range's request and byte rates.
    pub fn load(&self) -> Load {
        Load {
            reads: self.reads_per_second,
            writes: self.writes_per_second,
            read_bytes: self.read_bytes_per_second,
            written_bytes: self.written_bytes_per_second,
        }
    }
}

/// Number of a range's keys with a TTL or a lease above which it is split. These keys are indexed,
/// and a store sorts their index rows in memory when it installs a snapshot.
pub const MAX_INDEXED_KEYS: u64 = 1 << 20;

/// The ranges that a store leads and that exceed [`MAX_INDEXED_KEYS`]. It replaces the store's
/// previous report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexedKeysReport {
    /// The store.
    pub store: StoreId,
    /// The ranges.
    pub ranges: Vec<IndexedKeys>,
}

/// A range's entries in the indexes by expiry time and by lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexedKeys {
    /// The range.
    pub range: RangeId,
    /// The bounds version for which the keys were counted.
    pub bounds: u64,
    /// Approximate number of keys with a TTL, plus those with a lease.
    pub keys: u64,
}

/// The result of sampling requests to a hot range. Shares are percentages of its requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotSpot {
    /// Time for which the range has been hot, in seconds.
    pub duration_seconds: u32,
    /// True if the sample is large enough to conclude that no split key or hot key exists when none
    /// is reported.
    pub is_conclusive: bool,
    /// The split point that would halve the load.
    pub split: Option<LoadSplit>,
    /// A single key that receives at least half of the requests.
    pub key: Option<HotKey>,
}

/// A candidate key for a load-based split.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadSplit {
    /// The first key of the right-hand range.
    pub at: Key,
    /// Percentage of requests that touch only keys before `at`.
    pub left_percent: u8,
    /// Percentage of requests that touch only keys at or after `at`.
    pub right_percent: u8,
    /// Ascending keys that divide the load into three or more parts, each about one store's fair
    /// share. Empty if there are no such keys.
    pub quantiles: Vec<Key>,
}

/// A key that receives a large share of a range's requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotKey {
    /// The key.
    pub key: Key,
    /// Its percentage of the requests.
    pub percent: u8,
}

/// The replication progress of a follower or learner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerProgress {
    /// The replica.
    pub replica: ReplicaId,
    /// Number of entries it is behind, or `None` if it has never acknowledged any.
    pub lag_entries: Option<u64>,
    /// Index of the last entry that it has acknowledged, or 0.
    pub match_index: u64,
    /// True if it has responded within the last few election timeouts.
    pub live: bool,
}

/// The response to a [`StoreHeartbeat`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StoreHeartbeatResponse {
    /// If true, the store must send a full heartbeat immediately.
    pub needs_full: bool,
    /// Heartbeat interval in milliseconds.
    pub interval_ms: u64,
    /// Pending steps for ranges led by this store, in order.
    pub steps: Vec<Step>,
    /// [Leader load](Load::leader_units) above which request keys are sampled, in units per second.
    /// It is [a fixed fraction](crate::types::load::SAMPLING_RATIO) of a store's fair share.
    pub sample_threshold: u64,
    /// Rate limit for all replica data that the store sends to move replicas, in bytes per second.
    pub move_bytes_per_second: u64,
    /// Time for which the sequencer keeps past revisions readable, in seconds. 0 means no change.
    pub history_retention_seconds: u64,
    /// Bytes of history that the store keeps regardless of its age.
    pub history_retention_bytes: u64,
    /// The placement driver's ID counters. The store retains them and reports them in
    /// [`StoreHeartbeat::seen`], which reveals a rollback of the placement driver's disk.
    pub ids: IdWatermarks,
    /// The value for the store to retain and report as [`SeenState::auth_required`].
    pub auth_required: Option<bool>,
    /// True if most other stores reach this one only through a relay.
    pub is_behind_relays: bool,
    /// The cluster version.
    pub version: VersionState,
}

/// A change to a range's voters, with the voter set that it was planned for.
///
/// Including that set lets the leader reject a change that arrives after its operator was cancelled
/// and another one planned. Applied to a different set, such a change could leave the range with
/// too few voters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterChange {
    /// The expected current voters, sorted.
    pub from: Vec<ReplicaId>,
    /// Learners to promote to voters.
    pub promote: Vec<ReplicaId>,
    /// Replicas to remove.
    pub remove: Vec<ReplicaId>,
}

/// An operator step for a store to execute. Steps are idempotent: each names the state it starts
/// from, and a completed or obsolete step does nothing. The placement driver detects completion
/// from heartbeats.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Creates the cluster's first range, covering the whole key space, with this single replica. A
    /// store executes it only if it has no replica and no tombstone of the range.
    CreateFirst {
        /// The range.
        range: RangeId,
        /// The replica.
        replica: ReplicaId,
    },
    /// Like `CreateFirst`, for the system range (the sequencer).
    CreateSystem {
        /// The range.
        range: RangeId,
        /// The replica.
        replica: ReplicaId,
    },
    /// Creates an empty replica that waits for a snapshot from the range's leader.
    CreateReplica {
        /// The range.
        range: RangeId,
        /// The replica.
        replica: ReplicaId,
    },
    /// Makes the leader add this replica as a learner. Sent once the replica exists on its store.
    AddLearner {
        /// The range.
        range: RangeId,
        /// The replica to add; its role is [`crate::types::range::Role::Learner`].
        replica: Replica,
    },
    /// Makes the leader change the voters using joint consensus. Also completes a joint
    /// configuration left by an earlier leader.
    ChangeVoters {
        /// The range.
        range: RangeId,
        /// The change.
        change: VoterChange,
    },
    /// Makes the leader transfer leadership to this voter, if the voter is live and caught up.
    TransferLeader {
        /// The range.
        range: RangeId,
        /// The new leader.
        to: ReplicaId,
    },
    /// Makes the leader split the range.
    Split {
        /// The range, which keeps the left-hand part.
        range: RangeId,
        /// The expected bounds version before the split.
        bounds: u64,
        /// The first key of the right-hand range, or `None` to split at the middle of the data.
        at: Option<Key>,
        /// The ID of the right-hand range.
        right: RangeId,
        /// Replica IDs for the right-hand range, one for each store that has a voter or learner.
        replicas: Vec<(StoreId, ReplicaId)>,
    },
    /// Destroys a replica that is no longer in any configuration of its range.
    DestroyReplica {
        /// The range.
        range: RangeId,
        /// The replica.
        replica: ReplicaId,
    },
    /// Makes the leader merge the range into its left neighbor, which must be on the same stores
    /// (`docs/internals/split-merge.md`).
    Merge {
        /// The source range, which ceases to exist.
        range: RangeId,
        /// The source's expected bounds version before the merge.
        bounds: u64,
    },
    /// Unsafe recovery: restarts the range from this store's replica alone, after the others were
    /// permanently lost.
    Recover {
        /// The range.
        range: RangeId,
        /// The recovery parameters.
        request: Box<RecoverRequest>,
    },
    /// Destroys a replica of a range that was recovered without it, even if it leads the abandoned
    /// Raft group. The name is part of the frozen format; the store calls this `force_destroy`.
    Fence {
        /// The range.
        range: RangeId,
        /// The replica.
        replica: ReplicaId,
    },
}

impl Step {
    /// Returns the range that the step applies to.
    pub fn range(&self) -> RangeId {
        match self {
            Self::CreateFirst { range, .. }
            | Self::CreateSystem { range, .. }
            | Self::CreateReplica { range, .. }
            | Self::AddLearner { range, .. }
            | Self::ChangeVoters { range, .. }
            | Self::TransferLeader { range, .. }
            | Self::Split { range, .. }
            | Self::DestroyReplica { range, .. }
            | Self::Merge { range, .. }
            | Self::Recover { range, .. }
            | Self::Fence { range, .. } => *range,
        }
    }
}

/// The reason why a store did not execute a step.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum StepError {
    /// This store's replica is not the leader.
    #[error("not the leader of range {0}")]
    NotLeader(RangeId),
    /// This store has no such range or replica.
    #[error("range {0} is not on this store")]
    NoSuchRange(RangeId),
    /// Another change is in progress. The step will be resent.
    #[error("busy: {0}")]
    Busy(String),
    /// The step can never succeed. The operator fails with this reason.
    #[error("rejected: {0}")]
    Rejected(String),
}

/// Subscribes to changes of the range map. A store receives only [`MapEvent::stores`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchMapRequest {
    /// The version that the subscriber has. The stream starts after it, or with the full map if the
    /// placement driver cannot resume from there.
    pub from: Option<MapVersion>,
}

/// A position in one placement leader's stream of map changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapVersion {
    /// Chosen at random each time a member becomes leader. Positions in different streams are not
    /// comparable.
    pub stream: u64,
    /// Incremented on each change.
    pub number: u64,
}

/// A full or incremental update of the range map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapEvent {
    /// The position after this event.
    pub version: MapVersion,
    /// True if this is the full map, so anything not listed does not exist.
    pub full: bool,
    /// Ranges that are new or changed.
    pub ranges: Vec<RangeRoute>,
    /// Ranges that no longer exist.
    pub removed_ranges: Vec<RangeId>,
    /// Stores that are new or changed.
    pub stores: Vec<StoreRoute>,
}

/// Routing information for a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeRoute {
    /// The range.
    pub descriptor: Descriptor,
    /// The leader's store, if known.
    pub leader: Option<StoreId>,
}

/// Routing information for a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreRoute {
    /// The store.
    pub id: StoreId,
    /// Its name, or `None` if it is lost or removed.
    pub name: Option<String>,
    /// Its RPC address.
    pub rpc_address: String,
}
