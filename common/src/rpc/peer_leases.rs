//! What stores say of their leases, and of what they understand, as connections to them are made.
//!
//! A leader answers reads by itself for as long as its followers have promised not to vote for another. How long that is, each
//! process is told by its configuration, and one after the other when that changes: so a leader counts on no more than the
//! shortest that it has been told of. Versions change the same way, so it is noted as well which protocol each store speaks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::handshake::{PeerInfo, Role};

/// The leases and protocols of the stores that this process has been connected to. Clones are the same.
#[derive(Clone, Debug)]
pub struct Leases(Arc<Known>);

#[derive(Debug)]
struct Known {
    /// By the number of the store, the last that it said.
    told: Mutex<BTreeMap<u64, Told>>,
    shortest_ms: AtomicU32,
}

#[derive(Debug)]
struct Told {
    /// Far longer than any while it has not said.
    lease_ms: u32,
    protocol: u16,
}

impl Default for Leases {
    fn default() -> Self {
        Self(Arc::new(Known {
            told: Mutex::default(),
            shortest_ms: AtomicU32::new(u32::MAX),
        }))
    }
}

impl Leases {
    /// Notes what a peer said, before anything else is heard from it on this connection.
    pub(super) fn note(&self, peer: &PeerInfo) {
        if peer.role != Role::Store {
            return;
        }
        let mut told = self.0.told.lock();
        let store = told.entry(peer.node_id).or_insert(Told {
            lease_ms: u32::MAX,
            protocol: peer.protocol,
        });
        store.protocol = peer.protocol;
        // Zero means that the peer has no replicas that grant leases, so it sets no limit.
        if peer.lease_ms > 0 {
            store.lease_ms = peer.lease_ms;
        }
        let shortest = told.values().map(|store| store.lease_ms).min();
        self.0
            .shortest_ms
            .store(shortest.unwrap_or(u32::MAX), Ordering::Release);
    }

    /// The shortest of them; far longer than any where nobody has said.
    pub fn shortest(&self) -> Duration {
        Duration::from_millis(self.0.shortest_ms.load(Ordering::Acquire).into())
    }

    /// Returns whether `stores` support `protocol`, based on the last connection to each of them.
    ///
    /// This is the feature gate for rolling upgrades. A follower stops at a log entry that it
    /// cannot decode, so a leader must check the stores of a range before it proposes a new kind of
    /// entry. A store that was never reached does not count, because it may be down permanently.
    pub fn all_support(&self, stores: impl IntoIterator<Item = u64>, protocol: u16) -> bool {
        let told = self.0.told.lock();
        let mut known = stores.into_iter().filter_map(|store| told.get(&store));
        known.all(|store| store.protocol >= protocol)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortest_counts_of_what_each_said_last() {
        let leases = Leases::default();
        let says = |store: u64, ms: u64| {
            let peer = PeerInfo::new(Role::Store, store, "store").with_lease(Duration::from_millis(ms));
            leases.note(&peer);
            leases.shortest().as_millis()
        };
        assert_eq!(says(1, 3_000), 3_000);
        assert_eq!(says(2, 750), 750);
        assert_eq!(says(3, 0), 750);
        assert_eq!(says(2, 4_000), 3_000);
    }

    #[test]
    fn a_feature_is_enabled_once_every_known_store_supports_its_protocol() {
        let leases = Leases::default();
        let connect = |role, id, protocol| {
            let mut peer = PeerInfo::new(role, id, "peer");
            peer.protocol = protocol;
            leases.note(&peer);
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
