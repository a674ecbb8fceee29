//! The placement leader's part in recovering from a rollback of its own disk, which store
//! heartbeats reveal. See `docs/internals/disk-rollback.md`.
//!
//! A member whose disk is restored to an older state could allocate IDs a second time, or accept
//! revoked credentials. So the stores retain the ID counters, the version of the access rules and
//! the authentication switch that they have seen. If a heartbeat shows newer values than the leader
//! has, the leader rejects it, and the store sends back what it has retained.

use holdfast_common::env::clock;
use holdfast_common::proto::placement::{Error, StoreHeartbeat};
use holdfast_common::proto::rollback::{RestoreStateRequest, registration_hash};

use crate::coordinator::member::Member;
use crate::fsm::command::{Command, PlacementResult};
use crate::fsm::rollback::MAX_SEEN_ID;

/// Checks that the store has seen no newer state than this member has. Otherwise the heartbeat must
/// not be processed, so that the store receives no step that was planned from the old state.
pub(crate) fn check_heartbeat(member: &Member, heartbeat: &StoreHeartbeat) -> Result<(), Error> {
    let state = member.state();
    let seen = heartbeat.seen;
    // The rollback may also have lost a change of the store's addresses or labels, which the
    // heartbeat has as a hash. After the rejection, the store registers again.
    let registration = state
        .stores
        .get(&heartbeat.store)
        .map(|store| registration_hash(&store.rpc_address, &store.http_address, &store.labels));
    let is_outdated = state.is_behind(seen.ids)
        || (seen.registration.is_some() && seen.registration != registration);
    if is_outdated {
        Err(Error::StateOutdated)
    } else {
        Ok(())
    }
}

/// Restores the state that a store retained.
///
/// # Errors
/// Fails if the store is unknown or its IDs are out of range.
pub(crate) async fn restore_state(
    member: &Member,
    request: RestoreStateRequest,
) -> Result<(), Error> {
    let leader = member.leader_state()?;
    let RestoreStateRequest {
        store,
        ids,
        auth_required,
    } = request;
    if !member.state().live_stores().any(|live| live.id == store) {
        return Err(Error::StateLost(store));
    }

    // The counters continue above these values, and must not overflow.
    if ids.store.max(ids.range_or_replica).max(ids.access_version) > MAX_SEEN_ID {
        return Err(Error::Invalid(format!("IDs must not exceed {MAX_SEEN_ID}")));
    }

    let command = Command::RestoreState {
        ids,
        auth_required,
        now_ms: clock::wall_ms(),
    };
    if member.group.propose(&command).await? == PlacementResult::Applied(true) {
        let store = member.state().store_name(store);
        tracing::warn!(%store, "disk rollback detected: a store has seen newer placement state; \
            changes since the snapshot are lost, and users, roles and tokens may have been \
            deleted: see docs/operations/runbook.md");
        leader.wake();
    }
    Ok(())
}
