//! Graceful shutdown: a stopping store transfers its leaders away while it is still serving.
//!
//! During the drain, the store must keep responding to clients of the ranges it still leads, to the
//! new leaders (which is how it learns that a transfer succeeded), and to liveness probes
//! (otherwise all its ranges would hold elections at the same time). It
//! [broadcasts](crate::context::store_status) that it is stopping so that other stores do not
//! transfer leaders to it. Without that, stores that stop together would pass leaders back and
//! forth.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use holdfast_common::env::clock;

use crate::context::store_status;
use crate::health;
use crate::host::Host;
use crate::replica::Replica;

/// Maximum duration of the drain. Other stores treat this store as stopping for the same duration.
const DRAIN_TIMEOUT: Duration = store_status::STATUS_TTL;

/// The drain is abandoned if no transfer attempt completes within this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of concurrent leader transfers. A range accepts no writes during its transfer.
const MAX_CONCURRENT_TRANSFERS: usize = 32;

/// Announces the shutdown to other stores and transfers as many leaders as possible within
/// [`DRAIN_TIMEOUT`].
pub(crate) async fn begin(host: &Host) {
    announce(host, true).await;
    // The second pass covers ranges that were busy or became led by this store in the meantime.
    let drain = async { transfer_all_leaders(host).await && transfer_all_leaders(host).await };
    if clock::timeout(DRAIN_TIMEOUT, drain).await.ok() != Some(true) {
        tracing::warn!("timed out transferring leaders before shutdown");
    }
}

/// Clears the stopping status once this store no longer serves requests, so that the status does
/// not apply to the restarted process.
pub(crate) async fn end(host: &Host) {
    announce(host, false).await;
}

async fn announce(host: &Host, is_stopping: bool) {
    host.ctx
        .statuses
        .update_local(|status| status.is_stopping = is_stopping);
    let responses = join_all(health::broadcast(host));
    let _ = clock::timeout(host.ctx.hibernation.heartbeat_interval, responses).await;
}

/// Attempts one transfer per leader. Returns false if the attempts stall.
async fn transfer_all_leaders(host: &Host) -> bool {
    let replicas = host.replicas().to_vec();
    let leaders = replicas.into_iter().filter(|replica| replica.is_leader());
    let mut attempts = stream::iter(leaders)
        .map(transfer_leader)
        .buffer_unordered(MAX_CONCURRENT_TRANSFERS);
    loop {
        match clock::timeout(STALL_TIMEOUT, attempts.next()).await {
            Ok(Some(())) => {}
            Ok(None) => return true,
            Err(_) => return false,
        }
    }
}

async fn transfer_leader(replica: Arc<Replica>) {
    // Look for a target before waking the replica. When all stores stop, thousands of replicas
    // would otherwise wake for nothing.
    let Some(to) = replica.best_successor(&[]) else {
        return;
    };
    // Skip a range that is executing an operator step, such as a split. Otherwise wake it, and keep
    // other steps out during the transfer.
    let Ok(_slot) = replica.begin_step() else {
        return;
    };
    if let Err(error) = replica.transfer_leader(to).await {
        tracing::info!(
            range = %replica.range,
            %error,
            "leadership transfer failed during shutdown"
        );
    }
}
