//! The cluster version, and finalizing an upgrade.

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

/// `POST /v1/upgrade/finalize`. The coordinator takes the remaining steps.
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
