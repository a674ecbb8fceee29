//! Lease durations of peer stores, learned from connection handshakes.
//!
//! A leader serves lease reads for as long as its followers have promised not to vote for another
//! candidate. Each process takes that duration from its own configuration, and a change rolls out
//! one process at a time, so a leader relies only on the shortest duration it has seen.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::handshake::PeerInfo;
use crate::types::role::Role;

/// Lease durations of the stores that this process has connected to. Clones share state.
#[derive(Clone, Debug)]
pub struct PeerLeases(Arc<PeerLeasesInner>);

#[derive(Debug)]
struct PeerLeasesInner {
    /// The latest lease duration in milliseconds, by store ID.
    by_store: Mutex<BTreeMap<u64, u32>>,
    shortest_ms: AtomicU32,
}

impl Default for PeerLeases {
    fn default() -> Self {
        Self(Arc::new(PeerLeasesInner {
            by_store: Mutex::default(),
            shortest_ms: AtomicU32::new(u32::MAX),
        }))
    }
}

impl PeerLeases {
    /// Records a peer's handshake. Must be called before any other message from that connection is
    /// processed.
    pub(super) fn record(&self, peer: &PeerInfo) {
        // Zero means that the peer has no replicas that grant leases, so it sets no limit.
        if peer.role != Role::Store || peer.lease_ms == 0 {
            return;
        }
        let mut by_store = self.0.by_store.lock();
        by_store.insert(peer.node_id, peer.lease_ms);
        let shortest = by_store.values().copied().fold(u32::MAX, u32::min);
        self.0.shortest_ms.store(shortest, Ordering::Release);
    }

    /// Returns the shortest reported lease duration, or an effectively unlimited one if no store
    /// has reported any.
    pub fn shortest(&self) -> Duration {
        Duration::from_millis(self.0.shortest_ms.load(Ordering::Acquire).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortest_lease_uses_latest_value_per_store() {
        let leases = PeerLeases::default();
        let handshake = |store: u64, ms: u64| {
            let peer =
                PeerInfo::new(Role::Store, store, "store").with_lease(Duration::from_millis(ms));
            leases.record(&peer);
            leases.shortest().as_millis()
        };
        assert_eq!(handshake(1, 3_000), 3_000);
        assert_eq!(handshake(2, 750), 750);
        assert_eq!(handshake(3, 0), 750);
        assert_eq!(handshake(2, 4_000), 3_000);
    }
}
