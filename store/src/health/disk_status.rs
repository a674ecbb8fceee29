//! Disk usage status: a store whose disk is almost full [notifies](crate::context::peer_status) its
//! peers. Their leaders then stop replicating to it unless the quorum needs it (see
//! `Replica::check_disk_full_peers`).

use std::collections::BTreeSet;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::method;
use holdfast_common::types::ids::StoreId;

use super::broadcast;
use crate::host::Host;

/// Disk status as of the previous tick.
#[derive(Debug, Default)]
pub(crate) struct DiskStatusState {
    /// True if this store's disk was almost full.
    local_almost_full: bool,
    /// Peer stores whose disks were almost full.
    almost_full_peers: BTreeSet<StoreId>,
}

/// Broadcasts this store's disk status and applies the peers' status to local leaders. Call about
/// once per second.
pub(crate) fn tick(host: &Host, last: &mut DiskStatusState, now: Instant) {
    let local_almost_full = host.ctx.disk.is_almost_full();
    if local_almost_full || last.local_almost_full {
        broadcast::send(host, method::STORE_DISK_ALMOST_FULL, local_almost_full, now);
    }
    last.local_almost_full = local_almost_full;
    let almost_full_peers = host.ctx.almost_full_stores.affected_stores(now);
    if almost_full_peers != last.almost_full_peers {
        let names = almost_full_peers
            .iter()
            .map(|id| host.ctx.addresses.label(*id));
        let stores = Vec::from_iter(names);
        tracing::warn!(
            ?stores,
            "set of peer stores with almost full disks \
            changed; replication to them is paused unless needed for a quorum"
        );
    }
    // Runs once more after the set becomes empty, to resume replication.
    if !almost_full_peers.is_empty() || !last.almost_full_peers.is_empty() {
        let replicas = host.replicas();
        replicas
            .iter()
            .for_each(|replica| replica.check_disk_full_peers(&almost_full_peers, now));
    }
    last.almost_full_peers = almost_full_peers;
}
