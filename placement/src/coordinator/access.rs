//! Commits changes to the access rules, for the admin API and for routers.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::access::{AccessChange, AccessError};
use holdfast_common::proto::placement::Error;

use super::member::Member;
use crate::cluster::view::ClusterView;
use crate::fsm::command::{Command, PlacementResult};

/// Maximum time that a change waits for the routers, and the interval at which it checks them.
const ROUTER_WAIT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Commits a change, and waits until the routers have it, because the client's next request may go
/// to any of them. Safe to repeat with the same `nonce`.
pub(crate) async fn commit(
    member: &Member,
    change: &AccessChange,
    nonce: u64,
) -> Result<Result<u64, AccessError>, Error> {
    let command = Command::ChangeAccess(Box::new(change.clone()), (clock::wall_ms(), nonce));
    let PlacementResult::Access(result) = member.group.propose(&command).await? else {
        return Err(Error::Unavailable("unexpected command result".to_owned()));
    };

    let version = member.state().access.rules.version;
    let deadline = clock::now() + ROUTER_WAIT;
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
