//! Peer status: health flags that stores broadcast to each other ([disk almost
//! full](crate::health::disk_status), [slow disk](crate::health::slow_disk),
//! [stopping](crate::server::graceful_shutdown)).
//!
//! A store rebroadcasts its status while the condition holds and sends one message when it clears.
//! Entries expire if they are not refreshed; a store with no entry is assumed healthy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::types::ids::StoreId;
use parking_lot::Mutex;

/// Time after which a status that was not refreshed expires.
pub(crate) const STATUS_TTL: Duration = Duration::from_secs(10);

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

/// Slow-disk status of this store and its peers.
#[derive(Debug, Default)]
pub(crate) struct SlowDisks {
    local: AtomicBool,
    /// Status reported by peer stores.
    pub peers: PeerStatus,
}

impl SlowDisks {
    /// Returns true if this store's disk is slow.
    pub(crate) fn is_local_slow(&self) -> bool {
        self.local.load(Ordering::Relaxed)
    }

    /// Sets the status of this store's disk and returns the previous one.
    pub(crate) fn set_local_slow(&self, is_slow: bool) -> bool {
        self.local.swap(is_slow, Ordering::Relaxed)
    }

    /// Returns true if `store` reports a slow disk.
    pub(crate) fn is_peer_slow(&self, store: StoreId, now: Instant) -> bool {
        self.peers.affected_stores(now).contains(&store)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    #[test]
    fn status_lasts_until_cleared_or_expired() {
        let peer_status = PeerStatus::default();
        let start = clock::now();
        let (one, other) = (StoreId(1), StoreId(2));
        peer_status.record(one, true, start);
        peer_status.record(other, true, start + Duration::from_secs(1));
        assert_eq!(
            peer_status.affected_stores(start + Duration::from_secs(1)),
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
