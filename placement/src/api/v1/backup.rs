//! Handlers for the configuration that a backup saves, and for the status of backups and restores.

use axum::{Extension, Json};
use holdfast_api::backup::{BackupConfig, BackupStatus, Restore, RestoreStatus, SavedRule};
use holdfast_common::env::clock;
use holdfast_common::security::acl::Principal;

use super::tokens;
use crate::api::extract::{JsonBody, NoQuery, parse_number};
use crate::api::problem::Problem;
use crate::api::response::Reply;
use crate::api::state::LeaderContext;
use crate::fsm::command::{Command, PlacementResult, check_text};
use crate::fsm::state::{self, RestoreRecord};

/// `GET /v1/backup/config`
pub(crate) async fn config(ctx: LeaderContext, _: NoQuery) -> Reply<BackupConfig> {
    ctx.check_config_is_current()?;
    let state = ctx.state();
    if state.unfinished_restore.is_some() {
        return Err(Problem::conflict(
            "a restore into this cluster is unfinished: finish it before a backup",
        ));
    }
    if state.awaits_settings() {
        return Err(Problem::unavailable(
            "the cluster was adopted and has no settings or tokens to back up: restore them and \
             enable the schedulers first",
        ));
    }

    let rules = state.rules.iter().map(|rule| SavedRule {
        name: rule.name.clone(),
        spec: rule.spec(),
    });
    let access = &state.access.rules;
    Ok(Json(BackupConfig {
        settings: state.settings.clone(),
        rules: rules.collect(),
        tokens: access.credentials.iter().map(tokens::to_saved).collect(),
        auth_required: access.auth_required,
    }))
}

/// `PUT /v1/backup`
pub(crate) async fn report(
    ctx: LeaderContext,
    _: NoQuery,
    JsonBody(request): JsonBody<BackupStatus>,
) -> Reply<BackupStatus> {
    let status = state::BackupStatus {
        revision: parse_number("revision", &request.revision)?,
        // A time in the future would suppress the alert.
        time_ms: request.time_ms.min(clock::wall_ms()),
        is_continuous: request.continuous,
    };
    ctx.propose(&Command::ReportBackup(status)).await?;
    Ok(Json(render_status(status)))
}

pub(super) fn render_status(status: state::BackupStatus) -> BackupStatus {
    BackupStatus {
        revision: status.revision.to_string(),
        time_ms: status.time_ms,
        continuous: status.is_continuous,
    }
}

/// `GET /v1/restore`. `anonymous` is true if enabling authentication would lock out the client.
pub(crate) async fn show_restore(
    ctx: LeaderContext,
    Extension(principal): Extension<Principal>,
    _: NoQuery,
) -> Json<RestoreStatus> {
    Json(RestoreStatus {
        restore: ctx.state().unfinished_restore.as_ref().map(render_restore),
        anonymous: Some(matches!(principal, Principal::Anonymous)),
    })
}

/// `PUT /v1/restore`
pub(crate) async fn begin_restore(
    ctx: LeaderContext,
    _: NoQuery,
    JsonBody(Restore { source, revision }): JsonBody<Restore>,
) -> Reply<RestoreStatus> {
    check_text("source", &source)?;
    let revision = parse_number("revision", &revision)?;
    let restore = RestoreRecord { source, revision };
    let body = RestoreStatus {
        restore: Some(render_restore(&restore)),
        anonymous: None,
    };

    match ctx.propose(&Command::BeginRestore(restore)).await? {
        PlacementResult::Applied(true) => Ok(Json(body)),
        _ => Err(Problem::conflict(
            "another restore is unfinished: finish it, or use a new cluster",
        )),
    }
}

/// `DELETE /v1/restore`
pub(crate) async fn end_restore(ctx: LeaderContext, _: NoQuery) -> Reply<RestoreStatus> {
    ctx.propose(&Command::EndRestore).await?;
    Ok(Json(RestoreStatus::default()))
}

fn render_restore(restore: &RestoreRecord) -> Restore {
    Restore {
        source: restore.source.clone(),
        revision: restore.revision.to_string(),
    }
}
