//! The cluster version, and finalizing an upgrade.
//!
//! Once all processes run the new release, an administrator *finalizes* the upgrade. That raises
//! the *required* version, which every binary must support. When all members and stores have
//! persisted it, the leader raises the *active* version, whose formats the processes use. See
//! `docs/internals/upgrades.md`.

use axum::Json;
use axum::response::Response;
use holdfast_api::upgrade::{UpgradeState, UpgradeStatus};
use holdfast_common::testing::failpoint::{self, CrashPoint};

use crate::api::extract::NoQuery;
use crate::api::problem::Problem;
use crate::api::response::ok_or_accepted;
use crate::api::state::LeaderContext;
use crate::cluster::upgrade;
use crate::fsm::command::Command;

/// `GET /v1/upgrade`
pub(crate) async fn show(ctx: LeaderContext, _: NoQuery) -> Json<UpgradeStatus> {
    Json(ctx.with_view(upgrade::status))
}

/// `POST /v1/upgrade/finalize`: raises the required version. The leader raises the active one in
/// the background, and the status is 202 until it has.
pub(crate) async fn finalize(ctx: LeaderContext, _: NoQuery) -> Result<Response, Problem> {
    if let Some(next) = ctx
        .with_view(upgrade::finalize)
        .map_err(Problem::conflict)?
    {
        failpoint::reached(CrashPoint::UpgradeChecked);
        ctx.propose(&Command::RaiseVersion(next)).await?;
        failpoint::reached(CrashPoint::UpgradeRequired);
        tracing::info!(version = %next.required, "finalizing the upgrade");
    }

    // A new leader knows a process's release only once that process has reported. Until all have,
    // `Current` does not prove that there is nothing to finalize, so do not report success.
    let (status, unreported) =
        ctx.with_view(|view| (upgrade::status(view), upgrade::unreported(view)));
    if let (UpgradeState::Current, Some(process)) = (status.state, unreported) {
        return Err(Problem::unavailable(format!(
            "the version of {process} is unknown: start it or remove it, and retry"
        )));
    }
    Ok(ok_or_accepted(
        status.state != UpgradeState::Finalizing,
        status,
    ))
}
