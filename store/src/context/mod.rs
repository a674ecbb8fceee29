//! Store context: state shared by all replicas of a store (like TiKV's `PollContext`).
//!
//! The types here know nothing of replicas or the host. The loops and RPC handlers that update them
//! are in higher layers.

pub(crate) mod addresses;
pub(crate) mod consistency_check;
pub(crate) mod dirty_set;
pub(crate) mod disk_guard;
pub(crate) mod flow;
pub(crate) mod hibernation;
pub(crate) mod lease_config;
pub(crate) mod lock_conflicts;
pub(crate) mod peer_status;
pub(crate) mod range_index;
pub(crate) mod write_limits;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::compaction::CompactionState;
use holdfast_common::raft::network::SnapshotStaging;
use holdfast_common::rpc::{Client, PeerLeases};
use holdfast_common::types::ids::StoreId;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

use self::addresses::StoreAddresses;
use self::consistency_check::ConsistencyChecker;
use self::dirty_set::DirtySet;
use self::disk_guard::DiskGuard;
use self::flow::FlowControl;
use self::hibernation::HibernateContext;
use self::lease_config::LeaseConfig;
use self::lock_conflicts::LockConflictCache;
use self::peer_status::{PeerStatus, SlowDisks};
use self::range_index::RangeIndex;
use self::write_limits::{MemoryQuota, QueueLimits};
use crate::fsm::change_feed::FeedManager;
use crate::storage::engine::Engine;

/// Store-wide state and services that every replica can access.
pub(crate) struct StoreContext {
    /// ID of this store.
    pub store: StoreId,
    /// Storage engine that holds the applied data of all replicas.
    pub engine: Engine,
    /// Lease duration that this store's replicas grant to their leaders.
    pub lease_config: LeaseConfig,
    /// Lease durations that the other stores grant.
    pub peer_leases: PeerLeases,
    /// Time after process start during which replicas may still be bound by leases that the
    /// previous process granted, and so don't vote.
    pub vote_embargo: Duration,
    /// RPC client for calls to other stores.
    pub client: Client,
    /// Addresses of the other stores.
    pub addresses: Arc<StoreAddresses>,
    /// Key spans owned by local replicas.
    pub ranges: RangeIndex,
    /// Raft snapshots in transfer, and their limits.
    pub staging: Arc<SnapshotStaging>,
    /// Rejects puts when the disk is nearly full.
    pub disk: Arc<DiskGuard>,
    /// Peer stores whose disks are almost full.
    pub almost_full_stores: PeerStatus,
    /// Peer stores that are shutting down.
    pub stopping_stores: PeerStatus,
    /// Slow-disk status of this store and its peers.
    pub slow_disks: SlowDisks,
    /// Ranges to report to the placement driver early.
    pub dirty_ranges: DirtySet,
    /// Limits on the pending requests of one replica.
    pub queue_limits: QueueLimits,
    /// Memory budget for pending and in-flight writes, across all replicas.
    pub write_budget: MemoryQuota,
    /// Writes that recently hit a transaction lock.
    pub lock_conflicts: LockConflictCache,
    /// Stops the process when its state can no longer be trusted.
    pub fatal: FatalSignal,
    /// Cancelled when the store is removed from the cluster and must stop serving.
    pub removed: CancellationToken,
    /// Rate-limits writes while flushes or compactions fall behind.
    pub flow: FlowControl,
    /// Held by the scan that may skip a long run of deleted or expired rows.
    pub long_scan_turn: Mutex<()>,
    /// State of the latest manual compaction.
    pub manual_compaction: watch::Sender<CompactionState>,
    /// Hibernation and failure detection state.
    pub hibernation: HibernateContext,
    /// State of replica consistency checks.
    pub consistency_checks: ConsistencyChecker,
    /// Change feeds that serve watches.
    pub feeds: FeedManager,
    /// Start time of the process.
    pub started: Instant,
}

impl StoreContext {
    /// Returns the lease duration that local leaders may rely on: the shortest that this store or
    /// any peer grants.
    pub(crate) fn effective_lease_config(&self) -> LeaseConfig {
        self.lease_config.capped_at(self.peer_leases.shortest())
    }

    /// Returns the current time for TTL expiry: the wall clock, but never earlier than the last
    /// write.
    pub(crate) fn expiry_now_ms(last_revision_ms: u64) -> u64 {
        clock::wall_ms().max(last_revision_ms)
    }
}

/// One-shot signal that the process must exit, with the reason.
#[derive(Debug, Default)]
pub(crate) struct FatalSignal {
    raised: CancellationToken,
    reason: OnceLock<String>,
}

impl FatalSignal {
    /// Signals a fatal error. Only the first reason is kept.
    pub(crate) fn raise(&self, reason: String) {
        tracing::error!(reason, "fatal error, stopping the store");
        let _ = self.reason.set(reason);
        self.raised.cancel();
    }

    /// Waits for a fatal error and returns its reason.
    pub(crate) async fn wait(&self) -> String {
        self.raised.cancelled().await;
        self.reason.get().cloned().unwrap_or_default()
    }
}
