//! The status of this store, and the statuses that its peers [broadcast](crate::health).
//!
//! A store repeats its status while it has a problem, and sends one message when that clears. A
//! status expires if it is not refreshed, and a store without one is assumed to be healthy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::store_status::StoreStatus;
use holdfast_common::types::ids::StoreId;
use parking_lot::Mutex;

/// Time after which a status that was not refreshed expires.
pub(crate) const STATUS_TTL: Duration = Duration::from_secs(10);

/// The known statuses.
#[derive(Debug, Default)]
pub(crate) struct StoreStatuses {
    local: Mutex<StoreStatus>,
    low_since: Mutex<Option<Instant>>,
    peers: Mutex<BTreeMap<StoreId, (StoreStatus, Instant)>>,
}

impl StoreStatuses {
    /// Returns this store's status.
    pub(crate) fn local(&self) -> StoreStatus {
        *self.local.lock()
    }

    /// Changes this store's status. The next tick broadcasts it.
    pub(crate) fn update_local(&self, change: impl FnOnce(&mut StoreStatus)) {
        let mut local = self.local.lock();
        change(&mut local);
        let mut low_since = self.low_since.lock();
        *low_since = local.is_low.then(|| low_since.unwrap_or_else(clock::now));
    }

    /// Returns the time since which this store's status reports a low disk, if it does.
    pub(crate) fn low_since(&self) -> Option<Instant> {
        *self.low_since.lock()
    }

    /// Records the status of a peer.
    pub(crate) fn record(&self, store: StoreId, status: StoreStatus, now: Instant) {
        self.peers.lock().insert(store, (status, now));
    }

    /// Forgets the statuses that have expired.
    pub(crate) fn expire(&self, now: Instant) {
        self.peers
            .lock()
            .retain(|_, (_, at)| now < *at + STATUS_TTL);
    }

    /// Returns the status of a peer.
    pub(crate) fn of(&self, store: StoreId) -> StoreStatus {
        self.peers
            .lock()
            .get(&store)
            .map(|(status, _)| *status)
            .unwrap_or_default()
    }

    /// Returns the peers that should receive entries only if a quorum needs them.
    pub(crate) fn peers_to_pause(&self) -> BTreeSet<StoreId> {
        let peers = self.peers.lock();
        let to_pause = peers
            .iter()
            .filter(|(_, (status, _))| status.is_almost_full || status.is_write_stalled);
        to_pause.map(|(store, _)| *store).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_expires_unless_it_is_refreshed() {
        let statuses = StoreStatuses::default();
        let full = StoreStatus {
            is_almost_full: true,
            ..StoreStatus::default()
        };
        let start = holdfast_common::env::clock::now();
        statuses.record(StoreId(1), full, start);
        statuses.record(StoreId(2), full, start);
        statuses.record(StoreId(2), full, start + STATUS_TTL / 2);
        statuses.expire(start + STATUS_TTL);
        assert_eq!(statuses.peers_to_pause(), [StoreId(2)].into());
    }
}
