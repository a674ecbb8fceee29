//! The placement leader's part in recovering from a rollback of its own disk, which store
//! heartbeats reveal. See `docs/internals/disk-rollback.md`.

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
    let registration = state
        .stores
        .get(&heartbeat.store)
        .map(|store| registration_hash(&store.rpc_address, &store.http_address, &store.labels));
    let config = seen.config.filter(|config| config.issuer == member.id);
    let is_outdated = state.next_ids.are_behind(seen.ids)
        || config.is_some_and(|config| config.number > state.config_version())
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
/// Fails if the store is unknown or its state is not authentic.
pub(crate) async fn restore_state(
    member: &Member,
    request: RestoreStateRequest,
) -> Result<(), Error> {
    let leader = member.leader_state()?;
    let RestoreStateRequest { store, ids, config } = request;
    if !member.state().live_stores().any(|live| live.id == store) {
        return Err(Error::StateLost(store));
    }

    if ids.store.max(ids.range_or_replica) > MAX_SEEN_ID {
        return Err(Error::Invalid(format!("IDs must not exceed {MAX_SEEN_ID}")));
    }

    // The backup holds credentials, so a store must not be able to forge one. This member can
    // verify only the backups that it signed itself.
    let forged = || Error::Invalid("the configuration backup has a wrong signature".to_owned());
    let config = config
        .filter(|backup| backup.version.issuer == member.id)
        .map(|backup| member.backup_key.verify(&backup).ok_or_else(forged))
        .transpose()?;

    let command = Command::RestoreState {
        ids,
        config: config.map(Box::new),
        now_ms: clock::wall_ms(),
    };
    if member.group.propose(&command).await? == PlacementResult::Applied(true) {
        let store = member.state().store_name(store);
        tracing::warn!(%store, "disk rollback detected: a store has seen newer placement state; \
            restored it from that store, which may have missed revocations: review \
            `holdfast token ls`, and see docs/operations/runbook.md");
        leader.wake();
    }
    Ok(())
}
