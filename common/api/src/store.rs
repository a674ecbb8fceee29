//! Stores: their state, draining, decommissioning and manual compaction.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A store, as `GET /v1/stores` lists it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Store {
    /// The store ID.
    pub id: u64,
    /// The store's name.
    pub name: String,
    /// Its liveness or target state.
    pub state: StoreState,
    /// Its labels, such as `zone`.
    pub labels: BTreeMap<String, String>,
    /// Its RPC address.
    pub rpc: String,
    /// Its HTTP address.
    pub http: String,
    /// Its disk space, or null until it reports to this placement leader.
    pub capacity: Option<Capacity>,
    /// Its resource use, or null until it reports to this placement leader.
    pub utilization: Option<Utilization>,
    /// Number of replicas of user ranges.
    pub ranges: usize,
    /// Number of those that are leaders.
    pub leaders: usize,
    /// True if the store has a replica of the system range, which every write needs.
    pub sequencer_replica: bool,
    /// True if that replica is the leader.
    pub sequencer_leader: bool,
    /// Number of running operators that move data to or from it.
    pub operators: usize,
    /// Time since its last heartbeat, or null until it reports to this placement leader.
    pub last_heartbeat_age_ms: Option<u64>,
    /// A random ID of its latest start. Absent until it reports to this placement leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<String>,
    /// The remaining work while it is draining or decommissioning.
    pub drain: Option<DrainProgress>,
}

/// A store's resource use in the last few seconds, from 0 to 100. The highest value counts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Utilization {
    /// Use of its CPU allowance or of its worker threads, whichever is higher.
    pub cpu_percent: u8,
    /// Share of the time in which writes were queued for the disk.
    pub disk_percent: u8,
    /// Use of its CPUs or cgroup quota by all processes.
    pub pool_percent: u8,
}

/// The disk space of a store, in bytes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Capacity {
    /// Size of the file system, or 0 while unknown.
    pub total: u64,
    /// Space used by the data directory.
    pub used: u64,
    /// Free space. At 0 the store rejects puts and snapshots.
    pub available: u64,
}

/// The remaining work on a draining or decommissioning store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DrainProgress {
    /// Number of leaders on the store.
    pub leaders_left: usize,
    /// Number of replicas on the store.
    pub ranges_left: usize,
    /// Approximate size of those replicas.
    pub bytes_left: u64,
    /// Mean rate so far.
    pub bytes_per_second: f64,
    /// Time until completion at this rate, or null if nothing has moved yet.
    pub seconds_left: Option<f64>,
    /// Reasons why the work cannot finish.
    pub problems: Vec<String>,
}

/// The response of a drain, decommission or resume with `dry_run`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EvacuationPlan {
    /// True if there are no `problems`.
    pub possible: bool,
    /// Reasons why the request would be rejected.
    pub problems: Vec<String>,
    /// Number of replicas of user ranges on the store.
    pub ranges: usize,
    /// Number of those that are leaders.
    pub leaders: usize,
    /// True if the store has a replica of the system range.
    pub sequencer_replica: bool,
    /// True if that replica is the leader.
    pub sequencer_leader: bool,
    /// Approximate size of the user replicas.
    pub size_bytes: u64,
    /// The destination of each user replica. Empty for a drain.
    pub moves: Vec<PlannedMove>,
    /// Number of replicas that would share a zone with another replica of their range.
    pub shared_zones: usize,
}

/// The planned move of a replica from a decommissioning store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlannedMove {
    /// The replica's range.
    pub range_id: u64,
    /// The destination.
    pub to_store: u64,
    /// Approximate size of the replica.
    pub size_bytes: u64,
}

/// The response of `GET` and `POST /v1/stores/{id}/compact`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Compaction {
    /// The store.
    pub store_id: u64,
    /// The state of its latest manual compaction.
    pub state: CompactionState,
    /// Size of the data engine's SSTs and blob files.
    pub sst_bytes: u64,
    /// Estimate of the part that deleted and overwritten rows take.
    pub dead_bytes: u64,
}

named_enums! {
    /// The state of a store.
    pub enum StoreState {
        /// Sends heartbeats.
        Up = "up",
        /// Has stopped, sent no heartbeat for `store_suspect_after_ms`, or missed two heartbeats
        /// while a router cannot reach it.
        Suspect = "suspect",
        /// Sent no heartbeat for `store_down_after_ms`.
        Down = "down",
        /// Transfers its leaders to other stores.
        Draining = "draining",
        /// Moves its replicas to other stores, and is then removed.
        Decommissioning = "decommissioning",
        /// Has permanently lost its data.
        Lost = "lost",
        /// Is no longer part of the cluster.
        Removed = "removed",
        /// Has not sent a heartbeat to the new placement leader yet. Shown as `suspect` before
        /// cluster version 0.5.
        Unknown = "unknown",
    }

    /// The state of a manual compaction.
    pub enum CompactionState {
        /// None was requested since the store started.
        Idle = "idle",
        /// It starts when the current compaction ends.
        Queued = "queued",
        /// It is running.
        Running = "running",
        /// It has finished.
        Succeeded = "succeeded",
        /// Some files were not rewritten, for lack of space or because compactions are too far
        /// behind.
        Failed = "failed",
    }
}
