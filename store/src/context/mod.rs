//! Store context: state shared by all replicas of a store (like TiKV's `PollContext`).
//!
//! The types here know nothing of replicas or the host. The loops and RPC handlers that update them
//! are in higher layers.

pub(crate) mod addresses;
pub(crate) mod dirty_set;
pub(crate) mod disk_guard;
pub(crate) mod flow;
pub(crate) mod lease_config;
pub(crate) mod range_index;
pub(crate) mod store_status;
pub(crate) mod write_limits;

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::compaction::CompactionState;
use holdfast_common::proto::txn::LockInfo;
use holdfast_common::rpc::{Client, Lane, Peer, PeerLeases};
use holdfast_common::sequencer_client::SequencerClient;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::version::VersionCell;
use holdfast_raft::network::SnapshotStaging;
use tokio::sync::{Mutex, Semaphore, watch};
use tokio_util::sync::CancellationToken;

use self::addresses::StoreAddresses;
use self::dirty_set::DirtySet;
use self::disk_guard::DiskGuard;
use self::flow::FlowControl;
use self::lease_config::LeaseConfig;
use self::range_index::RangeIndex;
use self::store_status::StoreStatuses;
use self::write_limits::QueueLimits;
use crate::consistency_check::state::ConsistencyChecker;
use crate::fsm::change_feed::Subscriptions;
use crate::hibernation::state::HibernateContext;
use crate::storage::engine::Engine;

/// Maximum number of blocking threads that read history at the same time.
pub(crate) const MAX_HISTORY_READS: usize = 4;

/// Maximum number of open scan cursors for each worker thread of the runtime.
pub(crate) const SCAN_CURSORS_PER_WORKER: usize = 4;

/// Store-wide state and services that every replica can access.
pub(crate) struct StoreContext {
    /// ID of this store.
    pub store: StoreId,
    /// The cluster version, as far as it is synced to this store's `IDENTITY`.
    pub versions: VersionCell,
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
    /// Source of revisions.
    pub sequencer: SequencerClient,
    /// The history retention from the last heartbeat response, or 0 once the sequencer service has
    /// taken it.
    pub received_retention_seconds: AtomicU64,
    /// Bytes of history to keep regardless of its age. Unlimited until the first heartbeat.
    pub retention_bytes: AtomicU64,
    /// Addresses of the other stores.
    pub addresses: Arc<StoreAddresses>,
    /// Key spans owned by local replicas.
    pub ranges: RangeIndex,
    /// Raft snapshots in transfer, and their limits.
    pub staging: Arc<SnapshotStaging>,
    /// Rejects puts when the disk is nearly full.
    pub disk: Arc<DiskGuard>,
    /// The problems of this store and its peers.
    pub statuses: StoreStatuses,
    /// Ranges to report to the placement driver early.
    pub dirty_ranges: DirtySet,
    /// Limits on the pending requests of one replica.
    pub queue_limits: QueueLimits,
    /// True if the CPU or the disk had little spare capacity at the last heartbeat.
    pub is_saturated: AtomicBool,
    /// Stops the process when its state can no longer be trusted.
    pub fatal: FatalSignal,
    /// Cancelled when the store is removed from the cluster and must stop serving.
    pub removed: CancellationToken,
    /// Admission control for writes and incoming snapshots.
    pub flow: FlowControl,
    /// Held by the scan that may skip a long run of absent keys.
    pub long_scan_mutex: Mutex<()>,
    /// Permits for open scan cursors, each of which pins a block of every SST run. A holder must
    /// not wait for `long_scan_mutex`, a transaction's lock or the network.
    pub scan_cursors: Semaphore,
    /// Locks that keep records from expiring. The next router that probes this store takes them,
    /// because only routers can resolve abandoned transactions.
    pub locks_blocking_expiry: parking_lot::Mutex<Vec<LockInfo>>,
    /// Time of the first write that a leader on this store has attempted since one last committed.
    pub uncommitted_since: parking_lot::Mutex<Option<Instant>>,
    /// Permits for reads of history on blocking threads.
    pub history_reads: Arc<Semaphore>,
    /// Permits for key counts. A count also takes a `history_reads` permit, so this lower limit
    /// leaves some of those for watches.
    pub count_reads: Semaphore,
    /// Held while a `kv du` request reads, so that all of them together use at most one thread.
    pub du_mutex: tokio::sync::Mutex<()>,
    /// State of the latest manual compaction.
    pub manual_compaction: watch::Sender<CompactionState>,
    /// Hibernation and failure detection state.
    pub hibernation: HibernateContext,
    /// State of replica consistency checks.
    pub consistency_checks: ConsistencyChecker,
    /// The routers' subscriptions to watched spans.
    pub subscriptions: Arc<parking_lot::Mutex<Subscriptions>>,
    /// Start time of the process.
    pub started: Instant,
}

impl StoreContext {
    /// Returns the control-lane connection to `store`, or `None` if its address is unknown.
    pub(crate) fn peer(&self, store: StoreId) -> Option<Peer> {
        Some(self.client.peer(&self.addresses.get(store)?, Lane::Control))
    }

    /// Returns the lease duration that local leaders may rely on: the shortest that this store or
    /// any peer grants.
    pub(crate) fn effective_lease_config(&self) -> LeaseConfig {
        self.lease_config.capped_at(self.peer_leases.shortest())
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
