//! The background loops and RPC handlers of [hibernation](super).
//!
//! [`quiesce`] hibernates idle ranges. A hibernated leader sends no heartbeats, so its leader lease
//! would expire. [`store_support`] replaces that lease for reads, and [`lease_renewal`] renews it
//! for recently written ranges.
//!
//! Hibernated followers have no election timer, so the [`failure_detector`] pings other stores, and
//! wakes the replicas that depend on a failed one through the [`wake_queue`]. If this store was
//! itself stalled, missing responses prove nothing, and the [`stall_guard`] suspends the detection.
//! See `docs/internals/hibernation.md`.

mod failure_detector;
mod lease_renewal;
mod quiesce;
mod stall_guard;
mod store_support;
mod wake_queue;

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::proto::hibernation::{
    HibernateRequest, HibernateResponse, MAX_REPLICAS, PingResponse, WakeRequest,
};
use holdfast_common::rpc::PeerInfo;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::role::Role;
use tokio_util::sync::CancellationToken;

use crate::host::Host;
use crate::metrics::WakeCause;

/// Runs the quiesce loop, the lease renewals and the failure detector until `shutdown`.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    let quiesce = async {
        if let Some(hibernate_after) = host.ctx.hibernation.hibernate_after {
            tokio::join!(
                quiesce::run(&host, hibernate_after),
                lease_renewal::run(&host)
            );
        }
    };
    let both = async { tokio::join!(quiesce, failure_detector::run(&host)) };
    shutdown.run_until_cancelled(both).await;
}

impl Host {
    /// Handles a hibernate request from a leader's store: hibernates the listed followers that
    /// agree.
    pub(crate) fn handle_hibernate(&self, request: &HibernateRequest) -> HibernateResponse {
        let hibernated = request.replicas.iter().take(MAX_REPLICAS).map(|expected| {
            let replica = self.find(expected.route.range, expected.route.to);
            replica.is_some_and(|replica| replica.hibernate_follower(expected, request.incarnation))
        });
        HibernateResponse {
            incarnation: self.ctx.hibernation.incarnation,
            hibernated: hibernated.collect(),
        }
    }

    /// Wakes a replica at the request of another replica in its group.
    pub(crate) fn handle_wake(&self, request: WakeRequest) {
        if let Some(replica) = self.find(request.route.range, request.route.to) {
            replica.wake(WakeCause::PeerRequest);
        }
    }

    /// Handles a ping from another store's failure detector.
    ///
    /// As long as this store responds, the sender's hibernated replicas keep following the leaders
    /// here. Those leaders are of no use if this store cannot reach `sender`, or cannot commit
    /// because its Raft log is stalled. So this returns `None` in both cases, and the ping fails.
    pub(crate) fn handle_ping(&self, sender: &PeerInfo) -> Option<PingResponse> {
        let hibernation = &self.ctx.hibernation;
        let now = clock::now();
        let is_reachable = |store| hibernation.liveness.is_reachable(store, now);
        let is_unreachable = sender.role == Role::Store && !is_reachable(StoreId(sender.node_id));
        (!is_unreachable && !hibernation.is_log_stalled(now)).then_some(PingResponse {
            store: self.ctx.store,
            incarnation: hibernation.incarnation,
        })
    }
}
