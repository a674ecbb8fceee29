//! Keeps a degraded store from degrading its ranges (`docs/adr/0018-fitness-to-lead.md`).
//!
//! A store broadcasts its problems to its peers. Some make it *unfit to lead*, such as a slow or
//! full disk. It then transfers its leaders to fitter stores and campaigns last. Leaders pause
//! replication to a store that is almost full or in a write stall, unless the quorum needs it.

mod slow_disk;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto;
use holdfast_common::proto::method;
use holdfast_common::proto::store_status::{Fitness, StoreStatus};
use holdfast_common::rpc::Call;
use holdfast_common::types::ids::StoreId;

use self::slow_disk::SlowDiskDetector;
use crate::host::Host;

/// Timeout for delivering a status. The next broadcast is in flight by then.
const BROADCAST_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of leadership transfers started per tick.
const MAX_TRANSFERS_PER_TICK: usize = 64;

/// The state of the previous tick.
#[derive(Debug, Default)]
pub(crate) struct HealthMonitor {
    slow_disk: SlowDiskDetector,
    status: StoreStatus,
    peers_to_pause: BTreeSet<StoreId>,
}

impl HealthMonitor {
    /// Updates the status and acts on it. Call a few times per second, and with `is_full_scan`
    /// about once per second.
    pub(crate) fn tick(&mut self, host: &Host, is_full_scan: bool, now: Instant) {
        let ctx = &host.ctx;
        let log_delay = ctx.hibernation.log_progress.oldest_append_age(now);
        self.slow_disk.record(log_delay, now);
        ctx.statuses.expire(now);
        ctx.statuses.update_local(|status| {
            status.is_slow = self.slow_disk.is_slow();
            // Two levels of disk usage: the store rejects puts, and its peers pause replication.
            status.is_low = ctx.disk.rejects_puts();
            status.is_almost_full = ctx.disk.is_almost_full();
        });

        let status = ctx.statuses.local();
        let previous = std::mem::replace(&mut self.status, status);
        // Peers assume that a store is healthy unless its status is refreshed. So send each change,
        // and repeat the status while there is a problem.
        if status != previous || (is_full_scan && status != StoreStatus::default()) {
            broadcast(host);
        }

        let fitness = status.fitness();
        host.outbound.set_campaigns_last(fitness != Fitness::Fit);
        match fitness {
            // Log only changes, and none that belong to a shutdown.
            _ if fitness == previous.fitness() || previous.is_stopping || status.is_stopping => {}
            Fitness::Fit => tracing::info!("this store is fit to lead again"),
            reason => tracing::warn!(?reason, "this store is unfit to lead"),
        }
        match fitness {
            // A shutdown makes its own transfers, because it has to wait for them.
            Fitness::Fit | Fitness::Stopping => {}
            Fitness::SlowDisk if !self.slow_disk.should_evict(log_delay, now) => {}
            _ => evict_leaders(host),
        }

        if is_full_scan {
            self.pause_followers(host, now);
        }
    }

    fn pause_followers(&mut self, host: &Host, now: Instant) {
        let peers = host.ctx.statuses.peers_to_pause();
        if peers != self.peers_to_pause {
            let stores = Vec::from_iter(peers.iter().map(|id| host.ctx.addresses.label(*id)));
            tracing::warn!(
                ?stores,
                "set of peer stores with almost full disks or write stalls changed; replication to \
                 them is paused unless needed for a quorum"
            );
        }

        // Runs once more after the set becomes empty, to resume replication.
        if !peers.is_empty() || !self.peers_to_pause.is_empty() {
            for replica in host.replicas().iter() {
                replica.check_paused_peers(&peers, now);
            }
        }
        self.peers_to_pause = peers;
    }
}

/// Sends this store's status to every store that shares a range with it.
pub(crate) fn broadcast(host: &Host) -> Vec<Call> {
    let body = proto::encode(&host.ctx.statuses.local());
    let deadline = clock::now() + BROADCAST_TIMEOUT;
    let replicas = host.replicas();
    let stores = BTreeSet::from_iter(replicas.iter().flat_map(|replica| replica.peer_stores()));
    let peers = stores.into_iter().filter_map(|store| host.ctx.peer(store));
    peers
        .map(|peer| peer.call(method::STORE_STATUS, body.clone(), deadline))
        .collect()
}

/// Starts transfers to fitter stores: first the sequencer's, then those of ranges with requests.
/// Skips a replica that is executing a *step*, such as a split or another transfer, because only
/// one may run at a time.
fn evict_leaders(host: &Host) {
    let replicas = host.replicas();
    let mut leaders = Vec::from_iter(replicas.iter().filter(|replica| {
        replica.is_leader() && !replica.step_in_progress.load(Ordering::Relaxed)
    }));
    leaders.sort_by_cached_key(|replica| (!replica.is_system(), !replica.is_recently_active()));

    let transfers = leaders
        .into_iter()
        .filter_map(|replica| Some((replica.clone(), replica.fitter_successor()?)));
    for (replica, to) in transfers.take(MAX_TRANSFERS_PER_TICK) {
        tokio::spawn(async move {
            // With a slow disk, a successful transfer usually times out here too, because this
            // store must first persist the new leader's term.
            if let Ok(_slot) = replica.begin_step()
                && let Err(error) = replica.transfer_leader(to).await
            {
                tracing::debug!(range = %replica.range, %error, "leader eviction not confirmed");
            }
        });
    }
}
