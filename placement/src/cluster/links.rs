//! Broken links, as reported by the processes that use a relay in their place. Performs no I/O.
//!
//! A process that cannot connect to another reaches it through a third, the *relay*
//! (`docs/internals/relays.md`). Here, *client* and *server* are the two ends of such a connection.

use std::collections::BTreeMap;

use holdfast_common::proto::relay::REPORT_INTERVAL;
use holdfast_common::types::ids::{MemberId, StoreId};
use holdfast_common::types::role::Role;

use super::view::{ClusterView, Millis};
use crate::fsm::state::ClusterState;

/// Time for which a link counts as broken after its last report.
const BROKEN_TTL_MS: Millis = 3_000;

// Otherwise one lost report would make a broken link look repaired.
const _: () = assert!(BROKEN_TTL_MS as u128 > 2 * REPORT_INTERVAL.as_millis());

/// Time for which a report counts toward making its server unfit to lead. It is long, so that an
/// intermittent fault does not move leaders back and forth.
const LEADER_TTL_MS: Millis = 60_000;

/// One end of a link.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Process {
    Store(StoreId),
    Member(MemberId),
    Router(String),
}

impl Process {
    /// Returns the process that is registered with this role and address.
    pub(crate) fn find(role: Role, address: &str, state: &ClusterState) -> Option<Self> {
        let mut stores = state.live_stores();
        let mut members = state.members.iter();
        Some(match role {
            Role::Store => Self::Store(stores.find(|store| store.rpc_address == address)?.id),
            Role::Placement => {
                Self::Member(*members.find(|(_, member)| member.rpc_address == address)?.0)
            }
            _ => Self::Router(state.routers.get_key_value(address)?.0.clone()),
        })
    }

    /// Returns the process's name for messages, or `None` if it has left the cluster.
    pub(super) fn label(&self, state: &ClusterState) -> Option<String> {
        Some(match self {
            Self::Store(id) => format!("store {}", state.stores.get(id)?.name),
            Self::Member(id) => format!("placement member {}", state.members.get(id)?.name),
            Self::Router(address) => match &state.routers.get(address)?.name {
                name if state.is_server(name) => format!("router {name}"),
                _ => format!("router {address}"),
            },
        })
    }
}

/// For each server, the processes that cannot connect to it, and when each last reported that.
#[derive(Clone, Debug, Default)]
pub(crate) struct BrokenLinks(BTreeMap<Process, BTreeMap<Process, Millis>>);

impl BrokenLinks {
    /// Records that `client` cannot connect to `server`. Both must be registered, which bounds the
    /// table.
    pub(crate) fn record(&mut self, client: Process, server: Process, now: Millis) {
        let clients = self.0.entry(server).or_default();
        clients.retain(|_, reported| now.saturating_sub(*reported) < LEADER_TTL_MS);
        clients.insert(client, now);
    }

    /// Returns the links that are broken at `now`, as `(client, server)`.
    pub(super) fn current(&self, now: Millis) -> impl Iterator<Item = (&Process, &Process)> {
        self.0.keys().flat_map(move |server| {
            let clients = self.clients(server, now, BROKEN_TTL_MS);
            clients.map(move |client| (client, server))
        })
    }

    /// Returns the processes that have reported `server` within `ttl`.
    fn clients(
        &self,
        server: &Process,
        now: Millis,
        ttl: Millis,
    ) -> impl Iterator<Item = &Process> {
        let clients = self.0.get(server).into_iter().flatten();
        let recent = clients.filter(move |(_, reported)| now.saturating_sub(**reported) < ttl);
        recent.map(|(client, _)| client)
    }
}

impl ClusterView<'_> {
    /// Returns true if most other stores have recently needed a relay to reach `server`, which
    /// should then not lead. One link is never enough, because either end could be at fault.
    pub(crate) fn is_behind_relays(&self, server: &Process) -> bool {
        let clients = self.reports.links.clients(server, self.now, LEADER_TTL_MS);
        let affected = clients.filter(|client| matches!(client, Process::Store(_)));
        let stores = self.state.live_stores();
        let others = stores.filter(|store| Process::Store(store.id) != *server);
        let affected = affected.count();
        affected > 1 && 2 * affected > others.count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::health::ClusterHealth;
    use crate::tests::mock_cluster::MockCluster;

    #[test]
    fn health_names_a_link_and_leaders_avoid_a_store_for_longer() {
        let mut cluster = MockCluster::with_sequencer(&["a", "b", "c"]);
        let [one, two, three] = [1, 2, 3].map(|id| Process::Store(StoreId(id)));
        let reasons = |cluster: &MockCluster| {
            ClusterHealth::evaluate(&cluster.view(), Default::default()).reasons()
        };

        cluster.reports.links.record(two, one.clone(), cluster.now);
        assert!(reasons(&cluster)[0].ends_with("store store-2 cannot reach store store-1"));
        assert!(!cluster.view().is_behind_relays(&one));

        cluster
            .reports
            .links
            .record(three, one.clone(), cluster.now);
        cluster.now += BROKEN_TTL_MS;
        cluster.heartbeats();
        assert!(reasons(&cluster).is_empty());
        assert!(cluster.view().is_behind_relays(&one));

        cluster.now += LEADER_TTL_MS;
        assert!(!cluster.view().is_behind_relays(&one));
    }
}
