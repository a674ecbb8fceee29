//! Commits changes to the access rules, for the admin API and for routers.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::access::{Access, AccessChange, AccessError, AccessRules};
use holdfast_common::proto::method;
use holdfast_common::proto::placement::Error;

use super::member::Member;
use crate::cluster::view::ClusterView;
use crate::fsm::command::{Command, PlacementResult};

/// Maximum time that a change waits for the routers, and the interval at which it checks them.
const ROUTER_WAIT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Maximum time that a withdrawal of access waits for the stores. It overlaps [`ROUTER_WAIT`], and
/// must end before a router abandons its attempt after 3 s.
const STORE_WAIT: Duration = Duration::from_secs(2);

/// Commits a change, and waits until the routers have it, because the client's next request may go
/// to any of them. Safe to repeat with the same `nonce`.
///
/// A sole voter also waits until the stores have a change that withdraws access. Otherwise it
/// returns [`AccessError::NotBackedUp`], and the change stays in effect.
pub(crate) async fn commit(
    member: &Member,
    change: &AccessChange,
    nonce: u64,
) -> Result<Result<u64, AccessError>, Error> {
    let replaces = replaces_permission(change, &member.state().access.rules);
    let command = Command::ChangeAccess(Box::new(change.clone()), (clock::wall_ms(), nonce));
    let PlacementResult::Access(mut result) = member.group.propose(&command).await? else {
        return Err(Error::Unavailable("unexpected command result".to_owned()));
    };

    let version = member.state().access.rules.version;
    let deadline = clock::now() + ROUTER_WAIT;
    let withdraws = replaces || may_withdraw(change, nonce, &member.state().access.rules);
    if withdraws && is_in_effect(&result) && !wait_for_backups(member).await {
        result = Err(AccessError::NotBackedUp);
    }

    let is_pending = |view: &ClusterView<'_>| view.router_may_lack_access_version(version);
    while clock::now() < deadline
        && member
            .leader_state()
            .is_ok_and(|leader| member.with_view(&leader, is_pending))
    {
        clock::sleep(POLL_INTERVAL).await;
    }
    Ok(result)
}

/// Returns true for a grant that narrows a permission, or that may be a retry of such a grant.
fn replaces_permission(change: &AccessChange, before: &AccessRules) -> bool {
    let AccessChange::GrantPermission(name, granted) = change else {
        return false;
    };
    let role = before.roles.get(name);
    granted.access != Access::ReadWrite
        && role.is_some_and(|role| role.permissions.iter().any(|it| it.keys == granted.keys))
}

/// Returns true if the change, or an earlier attempt at it, may have withdrawn access.
fn may_withdraw(change: &AccessChange, nonce: u64, after: &AccessRules) -> bool {
    match change {
        AccessChange::EnableForRoot
        | AccessChange::SetRequired(true)
        | AccessChange::DeleteUser(_)
        | AccessChange::SetPassword(..)
        | AccessChange::RevokeRole(..)
        | AccessChange::DeleteRole(_)
        | AccessChange::RevokePermission(..)
        | AccessChange::RevokeCredential(_) => true,
        // The first credential turns authentication on.
        AccessChange::AddCredentialWithUser(added, None) => after
            .credentials
            .first()
            .is_some_and(|it| it.name == added.name),
        // The grant may have narrowed a concurrent one, which `replaces_permission` did not see.
        AccessChange::GrantPermission(name, _) => after
            .roles
            .get(name)
            .is_some_and(|it| it.generation.1 == nonce),
        AccessChange::SetRequired(false)
        | AccessChange::AddUser(..)
        | AccessChange::GrantRole(..)
        | AccessChange::AddRole(..)
        | AccessChange::AddCredential(_)
        | AccessChange::AddCredentialWithUser(_, Some(_))
        | AccessChange::RestoreUser(..) => false,
    }
}

/// Returns true if the result of a withdrawal shows that the access is gone. A client that retries
/// takes "not found" as an acknowledgment of its earlier attempt.
fn is_in_effect(result: &Result<u64, AccessError>) -> bool {
    matches!(
        result,
        Ok(_)
            | Err(AccessError::UserNotFound(_)
                | AccessError::RoleNotFound(_)
                | AccessError::CredentialNotFound(_)
                | AccessError::RoleNotGranted
                | AccessError::PermissionNotGranted)
    )
}

/// Waits until a majority of the stores with replicas has persisted a sole voter's current rules.
/// After a start, the member needs reports from half of these stores, so one of them has the rules.
/// Returns false after [`STORE_WAIT`].
async fn wait_for_backups(member: &Member) -> bool {
    if !member.is_sole_voter() {
        return true;
    }
    let Ok(leader) = member.leader_state() else {
        return false;
    };
    let version = member.state().config_version();
    let stores = Vec::from_iter(member.state().stores_with_replicas().cloned());

    // Heartbeat responses carry the backup. A periodic heartbeat makes up for a lost request.
    let method = method::STORE_REQUEST_HEARTBEAT;
    let _calls: Vec<_> = stores
        .iter()
        .map(|store| member.call(&store.rpc_address, method, &(), STORE_WAIT))
        .collect();

    let mut saved_configs = leader.saved_configs.subscribe();
    let majority = saved_configs.wait_for(|saved| {
        let numbers = stores.iter().filter_map(|store| saved.get(&store.id));
        let count = numbers.filter(|number| **number >= version).count();
        // A member stops sending backups once its group has grown.
        2 * count > stores.len() || stores.is_empty() || !member.is_sole_voter()
    });
    matches!(clock::timeout(STORE_WAIT, majority).await, Ok(Ok(_)))
}
