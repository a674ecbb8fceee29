//! The background loops and RPC handlers of [hibernation](super).
//!
//! [`quiesce`] hibernates idle ranges, and [`store_support`] and [`lease_renewal`] keep the leases
//! of their leaders valid. The [`failure_detector`] pings other stores, and wakes replicas through
//! the [`wake_queue`] unless the [`stall_guard`] finds that this store is the one that stalled.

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

    /// Handles a ping. Returns `None` if this store cannot reach `sender` or its log is stalled.
    /// Otherwise the sender's replicas would keep following leaders that cannot reach them or
    /// cannot commit.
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
