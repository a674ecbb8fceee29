//! Hibernation (quiescence): all replicas of a range stop their Raft timers together and keep
//! serving requests.
//!
//! A Raft group ticks and sends heartbeats for two reasons: to renew the leader's read lease and to
//! detect leader failure. A quorum can confirm leadership on demand instead. Leader failure can be
//! detected per *store*, with one ping for all the ranges that two stores share.
//! `docs/internals/hibernation.md` describes the protocol and its failure modes. In short:
//!
//! - A leader that has been stable for a while asks its followers to stop their timers
//!   ([`quiesce`]) and stops its own once all agree. Replicas on unreachable stores are
//!   skipped.
//! - Hibernated replicas handle reads, writes and their own leader's messages without waking. Any
//!   other request or Raft message wakes them (`Replica::wake`), and so do requests that make no
//!   progress ([`activity`](crate::replica::leadership::activity)).
//! - Hibernated leaders serve lease reads based on support from their followers' stores
//!   ([fortification](store_support)). A few also keep the lease for writes ([`lease_renewal`]).
//! - Each store pings the stores that its hibernated replicas depend on, and wakes those whose
//!   leader's store failed or restarted ([failure detector](failure_detector),
//!   [`liveness`](crate::context::hibernation::liveness), [wake queue](wake_queue)), unless this
//!   store itself may be stalled ([stall guard](stall_guard)). The same detector triggers fast
//!   failover for active replicas.
//! - With too many active replicas, these rules change to reduce their number
//!   ([overload](crate::context::hibernation::overload)).
//!
//! The decisions are pure functions ([policy](crate::replica::leadership::policy)). Only
//! [fortification](store_support) affects safety: hibernation changes no term, log or lease, and
//! leases expire by the clock whether or not a replica hibernates.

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
