//! What all replicas of a store share.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::raft::network::Staging;
use holdfast_common::rpc::{Client, Leases};
use holdfast_common::types::ids::StoreId;
use tokio_util::sync::CancellationToken;

use super::addresses::Addresses;
use super::flow::Flow;
use super::lock_conflicts::Meetings;
use super::proposal_queue::Bounds;
use super::range_index::Ranges;
use super::read::lease::Terms;
use crate::feed::Feeds;
use crate::health::disk_guard::DiskGuard;
use crate::health::peer_status::Complaints;
use crate::health::slow_disk::SlowDisks;
use crate::hibernate::Dormitory;
use crate::placement::heartbeat::dirty_set::News;
use crate::server::memory::Room;
use crate::storage::engine::Engine;
use crate::worker::consistency_check::Checks;
use crate::worker::export_snapshot::Cuts;

/// The store, as its replicas see it.
pub(crate) struct Site {
    /// Its id.
    pub store: StoreId,
    /// Where everything applied lies.
    pub engine: Engine,
    /// How long replicas here keep their promises.
    pub terms: Terms,
    /// How long those of other stores do.
    pub leases: Leases,
    /// For how long after the start of the process its replicas may be bound by promises of the last one.
    pub grace: Duration,
    /// Calls other stores.
    pub client: Client,
    /// Where the other stores are.
    pub addresses: Arc<Addresses>,
    /// Which parts of the key space lie here.
    pub ranges: Ranges,
    /// Snapshots on their way, and the limits on them.
    pub staging: Arc<Staging>,
    /// Refuses puts when the disk is nearly full.
    pub disk: Arc<DiskGuard>,
    /// Which of the other stores run short of room.
    pub shortages: Complaints,
    /// Which of them are about to stop.
    pub leaving: Complaints,
    /// Whose disks do not keep up.
    pub slow_disks: SlowDisks,
    /// What the placement driver should hear of soon.
    pub news: News,
    /// Bounds on what waits at one replica.
    pub waiting: Bounds,
    /// Room for the writes that wait, or are under way, at all of them.
    pub room: Room,
    /// Which of them have met a lock.
    pub meetings: Meetings,
    /// Ends the process when its state can't be trusted any more.
    pub alarm: Alarm,
    /// The store was removed from its cluster: nothing is served any more.
    pub removed: CancellationToken,
    /// Paces writes while the engine is behind.
    pub flow: Flow,
    /// Who of its replicas sleeps, and on what.
    pub dormitory: Dormitory,
    /// What is known of whether replicas hold the same.
    pub checks: Checks,
    /// What is kept for backups of one moment.
    pub cuts: Cuts,
    /// What is remembered of changes, for those who watch.
    pub feeds: Feeds,
    /// When the process started.
    pub started: Instant,
}

impl Site {
    /// What leaders here may count on.
    pub(crate) fn lease_terms(&self) -> Terms {
        self.terms.within(self.leases.shortest())
    }

    /// What is "now" for expiry: the wall clock, but never before the last write's time.
    pub(crate) fn expiry_now_ms(last_revision_ms: u64) -> u64 {
        clock::wall_ms().max(last_revision_ms)
    }
}

/// Says once that the process must exit, and why.
#[derive(Debug, Default)]
pub(crate) struct Alarm {
    raised: CancellationToken,
    reason: OnceLock<String>,
}

impl Alarm {
    /// Raises it; the first reason stays.
    pub(crate) fn raise(&self, reason: String) {
        tracing::error!(reason, "fatal: this store must stop");
        let _ = self.reason.set(reason);
        self.raised.cancel();
    }

    /// Waits until it is raised.
    pub(crate) async fn raised(&self) -> String {
        self.raised.cancelled().await;
        self.reason.get().cloned().unwrap_or_default()
    }
}
