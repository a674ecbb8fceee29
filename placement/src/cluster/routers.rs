//! Liveness of the registered routers. Performs no I/O.
//!
//! The set of routers is replicated, so a new placement leader notices a router that is missing.
//! Their heartbeats are kept only in the leader's memory.

use holdfast_api::cluster as api;
use holdfast_common::proto::router::{HEARTBEAT_INTERVAL, RouterHeartbeat};

use super::reports::StoreReports;
use super::view::{ClusterView, Millis};

/// Time without a heartbeat after which a router is down.
const DOWN_AFTER_MS: Millis = 5_000;

// Otherwise one lost heartbeat would mark a router as down.
const _: () = assert!(DOWN_AFTER_MS as u128 > 2 * HEARTBEAT_INTERVAL.as_millis());

/// State of a registered router.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouterState<'a> {
    /// The router serves requests. Holds its latest heartbeat.
    Up(&'a RouterHeartbeat),
    /// The router is running but rejects requests, for this reason.
    NotReady(&'a str),
    /// This placement leader is new and has no heartbeat from the router yet.
    Unknown,
    /// The router stopped sending heartbeats without deregistering.
    Down,
}

impl RouterState<'_> {
    /// Returns the name used in the admin API.
    pub(crate) fn name(self) -> api::RouterState {
        match self {
            Self::Up(_) => api::RouterState::Up,
            Self::NotReady(_) => api::RouterState::NotReady,
            Self::Unknown => api::RouterState::Unknown,
            Self::Down => api::RouterState::Down,
        }
    }
}

impl StoreReports {
    /// Records a heartbeat of the router at `address`.
    pub(crate) fn record_router(
        &mut self,
        address: String,
        heartbeat: RouterHeartbeat,
        now: Millis,
    ) {
        // Another incarnation at the same address is a restart, or a second router that advertises
        // that address. Remember when the previous one was last seen, since it may still be
        // running.
        let incarnation = heartbeat.incarnation;
        if let Some((received, previous)) = self.routers.insert(address, (now, heartbeat))
            && previous.incarnation != incarnation
        {
            self.replaced_router_seen_at = self.replaced_router_seen_at.max(Some(received));
        }
    }
}

impl<'a> ClusterView<'a> {
    /// Returns true if a running router may not have `version` of the access rules yet.
    pub(crate) fn router_may_lack_access_version(&self, version: u64) -> bool {
        // If two routers advertise the same address, their heartbeats overwrite each other, and the
        // version of one is unknown. So assume the worst until the overwritten one would count as
        // down.
        let replaced = self.reports.replaced_router_seen_at;
        if replaced.is_some_and(|seen_at| self.now.saturating_sub(seen_at) < DOWN_AFTER_MS) {
            return true;
        }

        self.routers().any(|(address, state)| {
            let report = self.reports.routers.get(address);
            state != RouterState::Down
                && report.is_none_or(|(_, heartbeat)| heartbeat.access_version < version)
        })
    }

    /// Returns the address and state of every registered router.
    pub(crate) fn routers(&self) -> impl Iterator<Item = (&'a str, RouterState<'a>)> {
        let addresses = self.state.routers.keys();
        addresses.map(|address| (address.as_str(), self.router_state(address)))
    }

    /// Returns the incarnation of a down router whose server has left the cluster. Removing a
    /// server removes its router, but another heartbeat registers the router again.
    pub(crate) fn router_of_removed_server(&self) -> Option<u64> {
        let state = self.state;

        // The server has left if a store once had its name, but no current store or server has.
        let (_, router) = state.routers.iter().find(|(address, router)| {
            self.router_state(address) == RouterState::Down
                && state.stores.values().any(|store| store.name == router.name)
                && state.store_named(&router.name).is_none()
                && !state.is_server(&router.name)
        })?;
        Some(router.incarnation)
    }

    /// Returns the state of the router that is registered at `address`.
    pub(crate) fn router_state(&self, address: &str) -> RouterState<'a> {
        let report = self.reports.routers.get(address);
        let last_seen = report.map_or(self.leader_since, |(received, _)| *received);
        match report {
            _ if self.now.saturating_sub(last_seen) >= DOWN_AFTER_MS => RouterState::Down,
            None => RouterState::Unknown,
            Some((_, heartbeat)) => match &heartbeat.not_ready {
                Some(reason) => RouterState::NotReady(reason),
                None => RouterState::Up(heartbeat),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::ids::StoreId;

    use super::*;
    use crate::fsm::state::{RouterRecord, StoreIntent};
    use crate::tests::mock_cluster::{MockCluster, ROUTER};

    #[test]
    fn down_router_is_dropped_only_if_its_server_has_left() {
        for (name, is_running, expected) in [
            ("store-2", false, Some(9)),
            ("store-2", true, None),
            ("store-1", false, None),
            ("router", false, None),
        ] {
            let mut cluster = MockCluster::new(&["a", "b"]);
            cluster.state.stores.get_mut(&StoreId(2)).unwrap().intent = StoreIntent::Removed;
            let router = RouterRecord {
                name: name.to_owned(),
                incarnation: 9,
            };
            cluster.state.routers.insert(ROUTER.to_owned(), router);
            if !is_running {
                cluster.now += DOWN_AFTER_MS;
            }
            assert_eq!(
                cluster.view().router_of_removed_server(),
                expected,
                "{name}"
            );
        }
    }

    #[test]
    fn access_change_waits_for_a_router_that_shares_its_address() {
        let mut cluster = MockCluster::with_sequencer(&["a", "b", "c"]);
        for (elapsed, incarnation, access_version, is_pending) in [
            (DOWN_AFTER_MS, 1, 1, true),
            (1, 2, 2, true),
            (DOWN_AFTER_MS, 2, 2, false),
        ] {
            cluster.now += elapsed;
            let heartbeat = RouterHeartbeat {
                incarnation,
                access_version,
                ..RouterHeartbeat::default()
            };
            cluster
                .reports
                .record_router(ROUTER.into(), heartbeat, cluster.now);
            assert_eq!(cluster.view().router_may_lack_access_version(2), is_pending);
        }
    }
}
