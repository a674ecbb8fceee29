//! Peer status: health flags that stores broadcast to each other ([disk almost
//! full](crate::health::disk_status), [slow disk](crate::health::slow_disk),
//! [stopping](crate::server::graceful_shutdown)).
//!
//! A store rebroadcasts its status while the condition holds and sends one message when it clears.
//! Entries expire if they are not refreshed; a store with no entry is assumed healthy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto;
use holdfast_common::rpc::{Lane, Peer};
use holdfast_common::types::ids::StoreId;
use parking_lot::Mutex;

use crate::host::Host;

/// Time after which a status that was not refreshed expires.
pub(crate) const STATUS_TTL: Duration = Duration::from_secs(10);

/// Timeout for delivering a status. The next broadcast is in flight by then.
const BROADCAST_TIMEOUT: Duration = Duration::from_secs(1);

/// The peer stores that report one particular condition, with the time of each one's last report.
#[derive(Debug, Default)]
pub(crate) struct PeerStatus(Mutex<BTreeMap<StoreId, Instant>>);

impl PeerStatus {
    /// Records a status report from `store`.
    pub(crate) fn record(&self, store: StoreId, is_affected: bool, now: Instant) {
        let mut reports = self.0.lock();
        if is_affected {
            reports.insert(store, now);
        } else {
            reports.remove(&store);
        }
    }

    /// Returns the stores that currently report the condition.
    pub(crate) fn affected_stores(&self, now: Instant) -> BTreeSet<StoreId> {
        let mut reports = self.0.lock();
        reports.retain(|_, reported_at| now.saturating_duration_since(*reported_at) < STATUS_TTL);
        reports.keys().copied().collect()
    }
}

/// Sends this store's status for the condition identified by `method` to every store that shares a
/// range with it. Stores that don't support the method are unaffected.
pub(crate) fn broadcast(host: &Host, method: u16, is_affected: bool, now: Instant) {
    for peer in peer_stores(host) {
        peer.call_with(
            method,
            proto::encode(&is_affected),
            now + BROADCAST_TIMEOUT,
            drop,
        );
    }
}

/// Like [`broadcast`], but waits up to one heartbeat interval for the responses.
pub(crate) async fn broadcast_and_wait(host: &Host, method: u16, is_affected: bool) {
    let (peers, deadline) = (
        peer_stores(host),
        clock::now() + host.ctx.hibernation.heartbeat_interval,
    );
    let calls = peers
        .iter()
        .map(|peer| peer.call(method, proto::encode(&is_affected), deadline));
    join_all(calls).await;
}

fn peer_stores(host: &Host) -> Vec<Peer> {
    let (ctx, replicas) = (&host.ctx, host.replicas());
    let stores: BTreeSet<_> = replicas
        .iter()
        .flat_map(|replica| replica.peer_stores())
        .collect();
    let addresses = stores
        .into_iter()
        .filter_map(|store| ctx.addresses.get(store));
    addresses
        .map(|address| ctx.client.peer(&address, Lane::Fast))
        .collect()
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    #[test]
    fn status_lasts_until_cleared_or_expired() {
        let (peer_status, start) = (PeerStatus::default(), clock::now());
        let (one, other) = (StoreId(1), StoreId(2));
        peer_status.record(one, true, start);
        peer_status.record(other, true, start + BROADCAST_TIMEOUT);
        assert_eq!(
            peer_status.affected_stores(start + BROADCAST_TIMEOUT),
            BTreeSet::from([one, other])
        );
        assert_eq!(
            peer_status.affected_stores(start + STATUS_TTL),
            BTreeSet::from([other])
        );
        peer_status.record(other, false, start + STATUS_TTL);
        assert_eq!(
            peer_status.affected_stores(start + STATUS_TTL),
            BTreeSet::new()
        );
    }
}
