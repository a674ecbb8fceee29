//! Deletes a store from the local cluster: decommissions it, then has the launcher remove its
//! process and data.
//!
//! Decommissioning can be slow, so it runs outside the launcher's main loop, which keeps handling
//! member exits and other requests.

use std::time::Duration;

use holdfast_common::env::clock;
use reqwest::StatusCode;
use serde_json::Value;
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
            match request_decommission(probe, &member.http, name).await {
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
) -> DecommissionStatus {
    let ids = match probe.store_ids(placement).await {
        Ok(ids) => ids,
        Err(error) => {
            return error.status().map_or(DecommissionStatus::Retry, |status| {
                parse_status(status, &Value::Null)
            });
        }
    };
    let Some((_, id)) = ids.iter().find(|(other, _)| other == name) else {
        return DecommissionStatus::Removed;
    };
    let url = format!("{placement}/v1/stores/{id}/decommission?wait=true");
    let request = probe.client.post(url).timeout(DECOMMISSION_TIMEOUT);
    let Ok(response) = request.send().await else {
        return DecommissionStatus::Retry;
    };
    let status = response.status();
    let body: Value = response.json().await.unwrap_or_default();
    parse_status(status, &body)
}

fn parse_status(status: StatusCode, body: &Value) -> DecommissionStatus {
    match (status, body["state"].as_str()) {
        (StatusCode::OK, Some("removed")) => DecommissionStatus::Removed,
        // The store was removed, or its name was reused, after the ID lookup. The next lookup
        // resolves this.
        (StatusCode::NOT_FOUND, _) => DecommissionStatus::Retry,
        (StatusCode::OK | StatusCode::ACCEPTED, Some("up" | "suspect" | "draining")) => {
            DecommissionStatus::Rejected(
                "decommissioning was cancelled: the store was returned to service".to_owned(),
            )
        }
        (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => DecommissionStatus::Rejected(
            "the placement driver requires an admin token: start `holdfast up` with \
             HOLDFAST_TOKEN set"
                .to_owned(),
        ),
        (status, _) if status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS => {
            DecommissionStatus::Rejected(
                body["detail"]
                    .as_str()
                    .unwrap_or("the placement driver rejected the request")
                    .to_owned(),
            )
        }
        _ => DecommissionStatus::Retry,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_removed_state_completes_decommission() {
        let parse =
            |status: u16, body: Value| parse_status(StatusCode::from_u16(status).unwrap(), &body);
        assert_eq!(
            parse(200, json!({"state": "removed"})),
            DecommissionStatus::Removed
        );
        assert_eq!(
            parse(404, json!({"detail": "store 4 not found"})),
            DecommissionStatus::Retry
        );
        assert!(matches!(
            parse(401, Value::Null),
            DecommissionStatus::Rejected(_)
        ));
        assert_eq!(
            parse(202, json!({"state": "decommissioning"})),
            DecommissionStatus::Retry,
            "placement leader changed"
        );
        assert_eq!(
            parse(503, json!({"detail": "no leader"})),
            DecommissionStatus::Retry
        );
        assert!(matches!(
            parse(202, json!({"state": "up"})),
            DecommissionStatus::Rejected(_)
        ));
        let conflict = json!({"detail": "store 1 can't leave: 3 stores are needed"});
        assert_eq!(
            parse(409, conflict),
            DecommissionStatus::Rejected("store 1 can't leave: 3 stores are needed".into())
        );
    }
}
