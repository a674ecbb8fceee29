//! Replacement of a store or a server by a process that has its name and an empty disk.
//!
//! The new process gets new IDs, so Raft is safe whatever becomes of the old one. The checks here
//! protect the data instead: the old disk may be the last copy of a range, and may yet come back.
//!
//! A data directory gets a random `directory_id` when it is created. A request with the recorded
//! one is a retry or a restart, and replaces nothing. `identity` is the IDs that a directory
//! already has, and is `None` for an empty one. A *clone* is a process that runs on a copy of
//! another's disk.

use std::sync::Arc;

use holdfast_common::proto::placement::{Error, JoinRequest, MemberKind, RegisterRequest};
use holdfast_common::proto::recovery::CorruptionReport;
use holdfast_common::types::ids::{MemberId, StoreId};

use super::store_failure::{check_can_lose, handle_store_lost, unresponsive_stores};
use crate::cluster::view::{ClusterView, StoreHealth};
use crate::coordinator::member::Member;
use crate::fsm::state::StoreRecord;
use crate::membership::bootstrap::probe;
use crate::membership::raft_group::replica_id;

/// If a new store has the name of an existing one, marks the existing one as lost.
///
/// # Errors
/// Fails without a change if that store is running or a range needs it.
pub(crate) async fn replace_store(member: &Member, new: &RegisterRequest) -> Result<(), Error> {
    let old = member.state().store_named(&new.name).cloned();
    let Some(old) = old.filter(|old| old.directory_id != new.directory_id) else {
        return Ok(());
    };
    let report = check_store(member, &old, old.rpc_address == new.rpc_address).await?;
    match handle_store_lost(member, &report).await {
        // An earlier attempt of this request has succeeded.
        Err(Error::UnknownStore(_)) => Ok(()),
        Err(Error::WouldLoseQuorum { .. }) => Err(probe_failed()),
        result => result,
    }
}

/// If a new server has the name of an existing one, removes the existing one's member.
///
/// # Errors
/// Fails without a change if that member is running, or if [`replace_store`] would fail afterward.
pub(crate) async fn replace_server(member: &Member, new: &JoinRequest) -> Result<(), Error> {
    let (MemberKind::Server { has_store }, None) = (new.kind, new.identity) else {
        return Ok(());
    };
    let (old, store) = {
        let state = member.state();
        let old = state.members.iter().find(|(_, old)| old.name == new.name);
        let old = old.map(|(id, old)| (*id, old.clone()));
        (old, state.store_named(&new.name).cloned())
    };
    let has_same_address = old
        .iter()
        .any(|(_, old)| old.rpc_address == new.rpc_address);
    let old = old.filter(|(_, old)| old.directory_id != new.directory_id);

    if let Some((id, old)) = &old {
        if *id == member.id || member.is_reachable(*id).await {
            return Err(still_running(&new.name, &old.rpc_address));
        }
        if member.responsive_members().contains(&replica_id(id)) {
            return Err(not_down_yet(&new.name));
        }
    }
    // If the server has lost its store's data too, its store will replace the old one next. Check
    // now that it can, so that the member is not removed in vain.
    if let Some(store) = store.filter(|_| !has_store) {
        check_store(member, &store, has_same_address).await?;
    }

    // The removal commits only if the other members have a quorum.
    match old {
        Some((id, _)) => member.remove_member(id).await,
        None => Ok(()),
    }
}

/// Removes the member `id` at the request of a process whose disk was rolled back to an old state
/// of that member. The process then joins under a new ID.
///
/// # Errors
/// Fails without a change while that member runs, because the sender is then a clone of it.
pub(crate) async fn retire_member(member: Arc<Member>, id: MemberId) -> Result<(), Error> {
    member.leader_state()?;
    if member.is_reachable(id).await {
        return Err(clone_error(id));
    }
    member.remove_member(id).await
}

/// Rejects a member's new address while another process with its ID runs at the old one, or another
/// member at the new one.
pub(crate) async fn check_not_a_clone(member: &Member, join: &JoinRequest) -> Result<(), Error> {
    let is_free = member.state().check_address_is_free(join);
    match is_free {
        Err(error) if join.identity.is_none() => return Err(error),
        // The address is recorded for another member, but the two may have exchanged their
        // addresses. Accept it if the process that responds there is the joining one.
        Err(error) => {
            let status = probe(&member.client, &join.rpc_address).await;
            if status.is_none_or(|it| it.name != join.name) {
                return Err(Error::Unavailable(error.to_string()));
            }
        }
        Ok(()) => {}
    }

    // A known member has a new address. It is a clone if a process with its ID still responds at
    // the old one, unless that is the same process, reachable under both.
    if let Some((_, id)) = join.identity
        && let Some(old) = member
            .group
            .address(id)
            .filter(|old| **old != join.rpc_address)
        && let Some(status) = probe(&member.client, &old).await
        && status.member == Some(id)
        && status.rpc_address != join.rpc_address
    {
        return Err(clone_error(id));
    }
    Ok(())
}

fn clone_error(id: MemberId) -> Error {
    Error::Unavailable(format!(
        "member {id} is still running: is this data directory a copy?"
    ))
}

/// Checks that the cluster can give up `old`, and returns the request to do so. That is the same
/// report with which a corrupt store asks to be given up.
async fn check_store(
    member: &Member,
    old: &StoreRecord,
    has_same_address: bool,
) -> Result<CorruptionReport, Error> {
    let report = CorruptionReport {
        cluster: member.cluster,
        store: old.id,
        directory_id: old.directory_id,
        reason: format!("{} was started with an empty data directory", old.name),
    };
    let unresponsive = unresponsive_stores(member).await;
    let checked = member.with_view(&*member.leader_state()?, |view| {
        check_is_down(old, has_same_address, &unresponsive, view)?;
        // A range that has no quorum without `old` according to the heartbeats rejects the
        // replacement. One that only fails because of this probe's results delays it.
        check_can_lose(&report, &[], view)?;
        check_can_lose(&report, &unresponsive, view).map_err(|_| probe_failed())
    });
    match checked {
        Ok(()) | Err(Error::UnknownStore(_)) => Ok(report),
        Err(Error::WouldLoseQuorum {
            ranges, example, ..
        }) => Err(Error::CannotReplace {
            name: old.name.clone(),
            reason: format!(
                "{ranges} ranges have no quorum without its old data (for example range \
                 {example}): restore its data directory, or start the other stores and then this \
                 one; if they are lost too, see docs/operations/unsafe-recovery.md"
            ),
        }),
        Err(error) => Err(error),
    }
}

/// Checks that `old` is not running. Performs no I/O.
///
/// A process at another address may have been given the name by mistake. It must not take over
/// while the real store restarts, so it waits until that store counts as down.
fn check_is_down(
    old: &StoreRecord,
    has_same_address: bool,
    unresponsive: &[StoreId],
    view: &ClusterView<'_>,
) -> Result<(), Error> {
    if !unresponsive.contains(&old.id) {
        return Err(still_running(&old.name, &old.rpc_address));
    }
    let is_down = view.store_health(old.id) == StoreHealth::Down
        || (has_same_address && view.is_unresponsive(old.id));
    if !is_down {
        return Err(not_down_yet(&old.name));
    }
    Ok(())
}

fn still_running(name: &str, address: &str) -> Error {
    Error::CannotReplace {
        name: name.to_owned(),
        reason: format!("it is running at {address}: stop it, or use another name"),
    }
}

/// A failed probe only delays a replacement. Heartbeats soon show whether the store is down.
fn probe_failed() -> Error {
    Error::Unavailable("a store that is needed for a quorum does not respond".to_owned())
}

fn not_down_yet(name: &str) -> Error {
    Error::Unavailable(format!("the previous {name} does not count as down yet"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::mock_cluster::MockCluster;

    #[test]
    fn store_at_another_address_waits_longer() {
        let mut cluster = MockCluster::new(&["a"]);
        let old = cluster.state.stores[&StoreId(1)].clone();
        for (elapsed, expected) in [
            (0, [false, false]),
            (5_000, [true, false]),
            (25_000, [true, true]),
        ] {
            cluster.now += elapsed;
            let view = cluster.view();
            let is_down = |is_same| check_is_down(&old, is_same, &[old.id], &view).is_ok();
            assert_eq!([true, false].map(is_down), expected);
            assert!(check_is_down(&old, true, &[], &view).is_err());
        }
    }
}
