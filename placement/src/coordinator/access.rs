//! Commits changes to the access rules, for the admin API and for routers.
//!
//! The rules include the revoked certificates. A process can also read revocations from its own
//! files, so each process keeps exchanging its list with the leader. An *adoption* replaces a lost
//! placement driver with one that has no rules, and then recovers the list from the stores.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::proto::access::{AccessChange, AccessError};
use holdfast_common::proto::placement::Error;
use holdfast_common::proto::revocation::{SyncRequest, SyncResponse};
use holdfast_common::proto::{encode, encoded_len};
use holdfast_common::rpc::PeerInfo;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::role::Role;

use super::leader_state::LeaderState;
use super::member::Member;
use crate::cluster::view::ClusterView;
use crate::fsm::access::validate;
use crate::fsm::command::{Command, PlacementResult};

/// Maximum time that a change waits for the routers, and the interval at which it checks them.
const ROUTER_WAIT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The error while [`Member::awaits_revocations`].
pub(crate) const AWAITS_REVOCATIONS: &str = "the revoked certificates were lost in an adoption, \
    and no store has sent its copy yet: start a store, or use only the ADMIN_TOKEN file";

/// Commits a change, and waits until the routers have it, because the client's next request may go
/// to any of them. Safe to repeat with the same `nonce`.
pub(crate) async fn commit(
    member: &Member,
    change: &AccessChange,
    nonce: u64,
) -> Result<Result<u64, AccessError>, Error> {
    if let Err(error) = validate(change) {
        return Ok(Err(error));
    }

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

/// Adds the revoked certificates that a process has, and returns those of the cluster as an
/// encoded `Ok` with a [`SyncResponse`].
pub(crate) async fn sync_revocations(
    member: Arc<Member>,
    request: SyncRequest,
    sender: Arc<PeerInfo>,
) -> Result<Bytes, Error> {
    let leader = member.leader_state()?;

    // `request.missing` has the sender's revocations that the last response lacked. `new` is those
    // that the cluster still lacks. `is_current` means that the sender has seen the latest list.
    let (new, is_current, is_adopting) = {
        let state = member.state();
        let rules = &state.access.rules;
        let is_current = request.version == Some(rules.version);
        let new = request.missing.without(&rules.revoked);
        (new, is_current, state.awaits_access_rules())
    };

    // An attacker with a store's private key must not be able to revoke the certificates of others.
    // So a store's additions are accepted only after an adoption, when the stores may have the only
    // copies.
    let is_store = sender.role == Role::Store;
    let count = new.count();
    if count == 0 {
        // The store has compared its list with the latest one, and has nothing to add.
        if is_store && is_adopting && is_current && request.missing.count() == 0 {
            confirm_revocations(&member, &leader, StoreId(sender.node_id));
        }
    } else {
        // Outside an adoption, the rules must not change while this member's disk may have been
        // rolled back to an older copy. Their new version would hide the rollback.
        //
        // The list has a size limit, and the sender repeats its certificates until the cluster has
        // them. Proposing those that do not fit would add a large entry to the log every second.
        let mut is_replicated = false;
        let is_allowed = is_adopting || (!is_store && member.check_not_rolled_back().is_ok());
        let bytes = encoded_len(&new);
        if is_allowed && member.state().access.has_room_for_revocations(bytes) {
            let change = AccessChange::RevokeCertificates(new);
            let result = commit(&member, &change, clock::random_id()).await?;
            let failed =
                |error: &_| tracing::error!(%error, "cannot replicate revoked certificates");
            is_replicated = result.inspect_err(failed).is_ok();
        }

        // Let the health check report the revocations that only the sender has.
        if !is_replicated {
            let unreplicated = &mut leader.reports.lock().tls.unreplicated;
            unreplicated.record(&sender.name, &count.to_string(), member.now());
        }
    }

    // A process starts to accept certificates once it has a response. After an adoption the list
    // may still be incomplete, so until then only stores get one, because they must supply it.
    if !is_store && member.awaits_revocations() {
        return Err(Error::Unavailable(AWAITS_REVOCATIONS.to_owned()));
    }
    let rules = &member.state().access.rules;
    if request.version == Some(rules.version) {
        return Ok(encode(&Ok::<SyncResponse, Error>(None)));
    }
    let response = Ok::<_, Error>(Some((rules.version, &rules.revoked)));
    let cache = &leader.encoded_revocations;
    Ok(cache.get_or_encode(rules.version, || encode(&response)))
}

/// Records that the cluster has all revoked certificates of `store`, during an adoption.
fn confirm_revocations(member: &Member, leader: &LeaderState, store: StoreId) {
    let state = member.state();
    let ranges = state.map.iter();
    leader.reports.lock().tls.confirm(store, ranges);
}
