//! Store-wide state for [hibernation](super) and failure detection.

pub(crate) mod liveness;
pub(crate) mod overload;
pub(crate) mod store_support;
pub(crate) mod suspend;

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::hibernation::PingResponse;
use holdfast_common::types::ids::StoreId;
use holdfast_common::{proto, rpc};
use holdfast_raft::log::DiskStallMonitor;

use self::liveness::StoreLiveness;
use self::overload::ActiveReplicas;
use self::store_support::StoreSupport;
use self::suspend::SuspendDetector;

/// Maximum time the Raft log may stall before this store counts as failed. Stalls of a few seconds
/// are common, and cost less than thousands of elections. Ranges with writes [move away
/// sooner](crate::health).
const MAX_LOG_STALL: Duration = Duration::from_secs(10);

/// Store-wide hibernation and failure detection state.
pub(crate) struct HibernateContext {
    /// Random ID chosen at each process start.
    pub incarnation: u64,
    /// Time a leader must be stable before it hibernates. `None` disables hibernation.
    pub hibernate_after: Option<Duration>,
    /// Number of leaders that renew their leader leases while hibernated, so that their next write
    /// need not wait for a round of heartbeats. The store chooses the ranges that were written
    /// last.
    pub renewed_leases: usize,
    /// The limit up to which that number grows, to cover the ranges that were written in the last
    /// minute.
    pub recent_leases: usize,
    /// Interval between Raft heartbeats, and between pings to a store.
    pub heartbeat_interval: Duration,
    /// Minimum election timeout.
    pub election_min: Duration,
    /// Count of replicas that are not hibernated.
    pub active_replicas: ActiveReplicas,
    /// Liveness of the other stores.
    pub liveness: StoreLiveness,
    /// *Support* given to and received from other stores: a store's promise that its followers will
    /// not vote against the other's leaders for a while. Hibernated leaders serve reads under it.
    pub support: StoreSupport,
    /// Detects suspends of the machine, which invalidate leases.
    pub suspend: SuspendDetector,
    /// Write progress of the local Raft log.
    pub log_progress: DiskStallMonitor,
    /// Result of [`is_log_stalled`](Self::is_log_stalled) at most one heartbeat interval ago,
    /// cached for hot paths.
    pub log_stalled: AtomicBool,
}

impl HibernateContext {
    /// Returns true if the Raft log's disk appears stalled. Other stores should then not rely on
    /// this store's leaders, even though the process is alive.
    pub(crate) fn is_log_stalled(&self, now: Instant) -> bool {
        self.log_stalled_for(now).is_some()
    }

    /// Returns the duration of the stall, if the log is stalled.
    pub(crate) fn log_stalled_for(&self, now: Instant) -> Option<Duration> {
        Some(self.log_progress.batch_duration(now)).filter(|stall| *stall >= MAX_LOG_STALL)
    }
}

/// Returns the incarnation in a ping response, if the ping succeeded and `store` is the responder.
pub(crate) fn decode_incarnation(
    store: StoreId,
    response: Result<Bytes, rpc::Error>,
) -> Option<u64> {
    let pong = proto::decode::<PingResponse>(&response.ok()?).ok()?;
    (pong.store == store).then_some(pong.incarnation)
}
