//! Keeps a server from serving as a second copy of its cluster (`docs/adr/0044-servers.md`).
//!
//! Each server keeps probing the members to which it has no connection. The probe carries an
//! *invitation*, which tells the receiver that it belongs to the sender's cluster.
//!
//! A server's *seeds* are the peers in its configuration. An unsafe *recovery* continues a cluster
//! from its survivors, and *gives up* the other members.
//!
//! Raft keeps a server that needs the votes of others from serving by itself. Three kinds of server
//! need no such votes:
//!
//! * One that has lost its disk and founded a new cluster. The old cluster's invitation stops it.
//! * One whose disk is from the time when it was alone. It asks its configured peers first.
//! * The former majority of a cluster that was recovered from a survivor. The survivor's response
//!   to their invitation stops them. This also applies to separate members, which send the probe
//!   without an invitation.
//!
//! The probes use a client that has no cluster ID and claims every version, so that any cluster
//! accepts the handshake. With TLS, both sides still need a certificate from the same CA.

use std::collections::BTreeSet;
use std::io;
use std::net::ToSocketAddrs;
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::{blocking, clock};
use holdfast_common::proto::placement::{Invitation, ProbeRequest};
use holdfast_common::rpc::{Client, Lane};
use holdfast_common::types::ids::{ClusterId, MemberId, ReplicaId};
use holdfast_common::types::server_address::{ServerAddress, ServerPort};
use holdfast_raft::log::LogEngine;
use holdfast_raft::rollback::{DiskRollback, RollbackDetector};

use crate::config::{Config, Founding};
use crate::coordinator::member::Member;
use crate::fsm::address_book::AddressBook;
use crate::fsm::snapshot::SnapshotStore;
use crate::fsm::state::ClusterState;
use crate::fsm::state_machine::PlacementStateMachine;
use crate::membership::bootstrap::{SharedStatus, probe, send_probe};
use crate::membership::raft_group::replay_log;

/// Pause between two rounds of probes. The RPC client backs off from peers that are down.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between warnings about peers that do not respond.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the `seeds` that are removed servers at the end of the log. Must be called before Raft
/// starts. The snapshot alone is not enough, because it may predate the removal.
pub(super) async fn find_removed(
    seeds: Vec<String>,
    snapshots: SnapshotStore,
    log: LogEngine,
    me: ReplicaId,
) -> io::Result<Vec<String>> {
    blocking::run(move || {
        let machine = PlacementStateMachine::open(snapshots).map_err(io::Error::other)?;
        replay_log(&log, me, &machine)?;
        let shared = machine.shared();
        let state = shared.state();
        Ok(removed_servers(seeds, &state, shared.addresses()))
    })
    .await?
}

/// Returns the `seeds` that name a server that was removed or given up, unless another member has
/// taken its address. A removed member has no record, so this goes by the server's store.
fn removed_servers(
    mut seeds: Vec<String>,
    state: &ClusterState,
    addresses: &AddressBook,
) -> Vec<String> {
    let stores = state.stores.values().filter(|store| !store.is_alive());
    let removed = stores.filter_map(|store| {
        let server = ServerAddress::from_listener(&store.rpc_address, ServerPort::StoreRpc)?;
        Some(server.at(ServerPort::PlacementRpc))
    });
    let removed: BTreeSet<_> = removed.flat_map(|it| aliases(&it)).collect();
    if removed.is_empty() {
        return Vec::new();
    }

    let mut members = addresses.names();
    members.retain(|(id, _)| !state.removed_members.contains(id));
    let taken = members.iter().filter_map(|(id, _)| addresses.address(*id));
    let taken: BTreeSet<_> = taken.flat_map(|it| aliases(&it)).collect();
    seeds.retain(|seed| {
        let names = aliases(seed);
        !names.is_disjoint(&removed) && names.is_disjoint(&taken)
    });
    seeds
}

/// Returns `address` and the IP addresses to which it resolves, if any. Blocks during the lookup.
fn aliases(address: &str) -> BTreeSet<String> {
    let resolved = address.to_socket_addrs().into_iter().flatten();
    let resolved = resolved.map(|it| it.to_string());
    resolved.chain([address.to_owned()]).collect()
}

/// Waits until each of `seeds` has shown that it knows no newer state of this sole voter. One
/// response is not enough, because that peer may have lost its disk too. The configuration may
/// still list `removed` servers, which are skipped if they do not respond.
///
/// # Errors
/// Fails if a seed has seen a newer state.
pub(super) async fn ask_seeds(
    prober: &Client,
    detector: &RollbackDetector,
    mut seeds: Vec<String>,
    (cluster, me): (ClusterId, MemberId),
    removed: &[String],
) -> Result<(), DiskRollback> {
    let mut warn_at = clock::now() + WARNING_INTERVAL;
    while let Some(seed) = seeds.last() {
        // Only another member of this cluster can know a newer state, so compare WAL positions with
        // it. Any other response settles the seed.
        let is_settled = match probe(prober, seed).await {
            Some(peer)
                if peer.cluster == Some(cluster) && peer.member.is_some_and(|id| id != me) =>
            {
                detector.check(vec![seed.as_str().into()]).await?;
                detector.is_verified_by(seed)
            }
            Some(_) => true,
            None => removed.contains(seed),
        };
        if is_settled {
            seeds.pop();
            continue;
        }

        if clock::now() >= warn_at {
            warn_at = clock::now() + WARNING_INTERVAL;
            tracing::warn!(
                ?seeds,
                "waiting for the configured peers, which may have newer data: start them, or take \
                 those that are permanently gone out of the configuration"
            );
        }
        seeds.rotate_left(1);
        clock::sleep(PROBE_INTERVAL).await;
    }
    Ok(())
}

/// Keeps inviting the members that are not connected, and checks the invitations of others. Returns
/// the reason once this server must stop.
pub(super) async fn run(
    member: &Member,
    prober: &Client,
    status: &SharedStatus,
    config: &Config,
) -> String {
    let founds_by_itself = config
        .server
        .as_ref()
        .is_some_and(|it| it.founding == Founding::Alone);
    loop {
        // An invitation from another cluster suggests that this server has founded a duplicate. But
        // the sender may instead be left over from an earlier cluster. So ignore it if a recovery
        // has given the sender up, or if this cluster has other voters. If an operator has asked
        // for this cluster to be founded, also ignore a sender without a quorum.
        if let Some(invitation) = status.take_invitation()
            && config.server.is_some()
            && let Invitation {
                cluster, sender, ..
            } = &invitation
            && *cluster != member.cluster
            && !member
                .state()
                .recovery
                .replaces
                .contains(&(*cluster, invitation.member))
            && member.is_sole_voter()
            && (invitation.has_quorum || founds_by_itself)
        {
            return format!("{sender} has a server with its name and address in cluster {cluster}");
        }

        // Probe the other members. Only a server attaches an invitation.
        let mut others = member.group.shared().addresses().names();
        others.retain(|(id, _)| *id != member.id && !member.state().removed_members.contains(id));
        let invitations = others.into_iter().map(|(id, name)| {
            let invitation = Invitation {
                name,
                cluster: member.cluster,
                sender: config.rpc_address(),
                member: member.id,
                has_quorum: !member.is_cut_off(),
            };
            let is_server = config.server.is_some();
            invite(member, prober, id, Some(invitation).filter(|_| is_server))
        });
        if let Some(reason) = join_all(invitations).await.into_iter().flatten().next() {
            return reason;
        }
        clock::sleep(PROBE_INTERVAL).await;
    }
}

/// Invites a member, unless a connection shows that it is in the cluster. Returns a reason to stop
/// if it has replaced the cluster.
async fn invite(
    member: &Member,
    prober: &Client,
    id: MemberId,
    invitation: Option<Invitation>,
) -> Option<String> {
    let address = member.group.address(id)?;
    let connection = || member.client.peer(&address, Lane::Fast).info();
    if connection().is_some_and(|peer| peer.cluster_id.is_some()) {
        return None;
    }

    let status = send_probe(prober, &address, ProbeRequest { invitation }).await?;
    if status.cluster == Some(member.cluster) {
        // The peer is in this cluster, but a connection from before it joined has no cluster ID.
        // Reconnect, or the check above would keep inviting it.
        if connection().is_some_and(|peer| !peer.cluster_id.is_some()) {
            member.client.disconnect(&address);
        }
        probe(&member.client, &address).await;
    }

    let is_replaced = status.replaces.contains(&(member.cluster, member.id));
    is_replaced.then(|| {
        format!(
            "{} is in a cluster that was recovered without it",
            status.name
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fsm::state::{MemberRecord, StoreIntent};
    use crate::tests::mock_cluster::MockCluster;

    #[test]
    fn only_removed_servers_without_a_successor_are_skipped() {
        let mut state = MockCluster::new(&["a", "b", "c"]).state;
        let intents = [StoreIntent::Active, StoreIntent::Lost, StoreIntent::Removed];
        for (store, intent) in state.stores.values_mut().zip(intents) {
            store.rpc_address = format!("localhost:{}451", store.id.0);
            store.intent = intent;
        }
        let addresses = AddressBook::default();
        let successor = MemberRecord::reserved("kv2", "127.0.0.1:2450");
        addresses.update_from_state(&[(MemberId(102), successor)].into());

        for host in ["localhost", "127.0.0.1"] {
            let seeds = (1..=3).map(|id| format!("{host}:{id}450")).collect();
            let removed = removed_servers(seeds, &state, &addresses);
            assert_eq!(removed, [format!("{host}:3450")]);
        }
    }
}
