//! Lease durations and protocol versions of peer stores, learned from connection handshakes.
//!
//! A leader serves lease reads for as long as its followers have promised not to vote for another
//! candidate. Each process takes that duration from its own configuration, and a change rolls out
//! one process at a time, so a leader relies only on the shortest duration it has seen. Upgrades
//! roll out the same way, so each store's protocol version is recorded too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::handshake::PeerInfo;
use crate::types::role::Role;

/// Lease durations and protocol versions of the stores that this process has connected to. Clones
/// share state.
#[derive(Clone, Debug)]
pub struct PeerLeases(Arc<PeerLeasesInner>);

#[derive(Debug)]
struct PeerLeasesInner {
    /// The latest handshake values, by store ID.
    by_store: Mutex<BTreeMap<u64, StoreHandshake>>,
    shortest_ms: AtomicU32,
}

#[derive(Debug)]
struct StoreHandshake {
    /// `u32::MAX` until the store reports a lease duration.
    lease_ms: u32,
    protocol: u16,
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
        if peer.role != Role::Store {
            return;
        }
        let mut by_store = self.0.by_store.lock();
        let store = by_store.entry(peer.node_id).or_insert(StoreHandshake {
            lease_ms: u32::MAX,
            protocol: peer.protocol,
        });
        store.protocol = peer.protocol;
        // Zero means that the peer has no replicas that grant leases, so it sets no limit.
        if peer.lease_ms > 0 {
            store.lease_ms = peer.lease_ms;
        }
        let shortest = by_store.values().map(|store| store.lease_ms).min();
        self.0
            .shortest_ms
            .store(shortest.unwrap_or(u32::MAX), Ordering::Release);
    }

    /// Returns the shortest reported lease duration, or an effectively unlimited one if no store
    /// has reported any.
    pub fn shortest(&self) -> Duration {
        Duration::from_millis(self.0.shortest_ms.load(Ordering::Acquire).into())
    }

    /// Returns whether `stores` support `protocol`, based on the last connection to each of them.
    ///
    /// This is the feature gate for rolling upgrades. A follower stops at a log entry that it
    /// cannot decode, so a leader must check the stores of a range before it proposes a new kind of
    /// entry. A store that was never reached does not count, because it may be down permanently.
    pub fn all_support(&self, stores: impl IntoIterator<Item = u64>, protocol: u16) -> bool {
        let by_store = self.0.by_store.lock();
        let mut connected = stores.into_iter().filter_map(|store| by_store.get(&store));
        connected.all(|store| store.protocol >= protocol)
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

    #[test]
    fn feature_requires_support_from_every_known_store() {
        let leases = PeerLeases::default();
        let connect = |role, id, protocol| {
            let mut peer = PeerInfo::new(role, id, "peer");
            peer.protocol = protocol;
            leases.record(&peer);
            // Store 3 is never reached.
            leases.all_support([1, 2, 3], 8)
        };
        assert!(connect(Role::Store, 1, 8));
        assert!(connect(Role::Placement, 2, 7), "only stores count");
        assert!(connect(Role::Store, 4, 7), "only the given stores count");
        assert!(!connect(Role::Store, 2, 7));
        assert!(connect(Role::Store, 2, 9), "upgraded");
        assert!(!connect(Role::Store, 1, 7), "rolled back");
    }
}
