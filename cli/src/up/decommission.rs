//! Deletes a store from the local cluster of `holdfast up`: decommissions it, then has the launcher
//! remove its process and data. The *launcher* supervises that cluster's processes, which are
//! called *members* here, whatever their role.
//!
//! Decommissioning can be slow, so it runs outside the launcher's main loop, which keeps handling
//! member exits and other requests.

use std::time::Duration;

use holdfast_client::Error;
use holdfast_client::admin::store::StoreState;
use holdfast_common::env::clock;
use tokio::sync::mpsc;

use super::cluster_file::{MemberEntry, ProcessState};
use super::control::{ControlAction, ControlError, ControlRequest, submit};
use super::plan::MemberRole;
use super::ready::ReadinessProbe;

/// Maximum time to wait for a store to be decommissioned.
const DECOMMISSION_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Delay between requests to the placement driver.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Decommissions a store, stops its process and deletes its data directory. Returns the removed
/// entry.
pub(super) async fn delete_store(
    launcher: &mpsc::Sender<ControlRequest>,
    probe: &ReadinessProbe,
    name: &str,
) -> Result<Vec<MemberEntry>, ControlError> {
    let members = submit(launcher, ControlAction::List).await?;
    let member = members.iter().find(|member| member.name == name);
    let member = member.ok_or_else(|| ControlError::NotFound(name.to_owned()))?;
    if member.role != MemberRole::Store {
        return Err(ControlError::Conflict(format!(
            "{name} is not a store: only stores can be deleted, other members can be stopped"
        )));
    }
    let result = clock::timeout(
        DECOMMISSION_TIMEOUT,
        wait_until_removed(launcher, probe, name),
    )
    .await;
    result.map_err(|_| {
        ControlError::Failed(format!(
            "{name} still holds data after {DECOMMISSION_TIMEOUT:?}"
        ))
    })??;
    submit(launcher, ControlAction::Remove(name.to_owned())).await
}

/// Result of one decommission request.
#[derive(Debug, PartialEq, Eq)]
enum DecommissionStatus {
    /// The store was removed from the cluster.
    Removed,
    /// The store is not removed yet, or its state is unknown.
    Retry,
    /// The store cannot be decommissioned, for this reason.
    Rejected(String),
}

/// Requests decommissioning until the cluster has no store with this name.
async fn wait_until_removed(
    launcher: &mpsc::Sender<ControlRequest>,
    probe: &ReadinessProbe,
    name: &str,
) -> Result<(), ControlError> {
    loop {
        for member in submit(launcher, ControlAction::List).await? {
            if member.role != MemberRole::Placement || member.state != ProcessState::Running {
                continue;
            }
            match parse_status(request_decommission(probe, &member.http, name).await) {
                DecommissionStatus::Removed => return Ok(()),
                DecommissionStatus::Rejected(reason) => return Err(ControlError::Conflict(reason)),
                DecommissionStatus::Retry => {}
            }
        }
        clock::sleep(RETRY_DELAY).await;
    }
}

/// Requests decommissioning of the store that currently has this name. The ID is looked up each
/// time: a rebuilt store has a new ID, and its directory must not be deleted while it holds data.
async fn request_decommission(
    probe: &ReadinessProbe,
    placement: &str,
    name: &str,
) -> Result<StoreState, Error> {
    let ids = probe.store_ids(placement).await?;
    let Some((_, id)) = ids.iter().find(|(other, _)| other == name) else {
        return Ok(StoreState::Removed);
    };
    let admin = probe.client(placement)?.with_timeout(DECOMMISSION_TIMEOUT);
    let wait_until_removed = true;
    Ok(admin.decommission(*id, wait_until_removed).await?.state)
}

fn parse_status(result: Result<StoreState, Error>) -> DecommissionStatus {
    match result {
        Ok(StoreState::Removed) => DecommissionStatus::Removed,
        // The wait has ended because someone activated or drained the store. In both cases, it
        // keeps its replicas.
        Ok(StoreState::Up | StoreState::Unknown | StoreState::Suspect | StoreState::Draining) => {
            DecommissionStatus::Rejected(
                "decommissioning was cancelled: the store was returned to service".to_owned(),
            )
        }
        Err(Error::Rejected(problem)) => match problem.status {
            // The store was removed, or its name was reused, after the ID lookup. The next lookup
            // resolves this.
            404 => DecommissionStatus::Retry,
            401 | 403 => DecommissionStatus::Rejected(
                "the placement driver requires an admin token: start `holdfast up` with \
                 HOLDFAST_TOKEN set"
                    .to_owned(),
            ),
            400..500 => DecommissionStatus::Rejected(problem.detail),
            _ => DecommissionStatus::Retry,
        },
        _ => DecommissionStatus::Retry,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_removed_state_completes_decommission() {
        let rejected = |status: u16, detail: &str| {
            let problem = json!({"status": status, "code": "", "detail": detail, "request_id": ""});
            parse_status(Err(Error::Rejected(
                serde_json::from_value(problem).unwrap(),
            )))
        };
        assert_eq!(
            parse_status(Ok(StoreState::Removed)),
            DecommissionStatus::Removed
        );
        assert_eq!(
            rejected(404, "store 4 not found"),
            DecommissionStatus::Retry
        );
        assert!(matches!(rejected(401, ""), DecommissionStatus::Rejected(_)));
        assert_eq!(
            parse_status(Ok(StoreState::Decommissioning)),
            DecommissionStatus::Retry,
            "placement leader changed"
        );
        assert_eq!(
            parse_status(Err(Error::Unavailable("no leader".into()))),
            DecommissionStatus::Retry
        );
        assert!(matches!(
            parse_status(Ok(StoreState::Up)),
            DecommissionStatus::Rejected(_)
        ));
        let conflict = "store 1 can't leave: 3 stores are needed";
        assert_eq!(
            rejected(409, conflict),
            DecommissionStatus::Rejected("store 1 can't leave: 3 stores are needed".into())
        );
    }
}
