//! Handlers for the live settings.

use axum::Json;
use holdfast_api::settings::Settings;
use serde_json::Value;

use crate::api::extract::{JsonBody, NoQuery};
use crate::api::problem::Problem;
use crate::api::response::Reply;
use crate::api::state::LeaderContext;
use crate::fsm::command::{Command, PlacementResult};
use crate::fsm::settings::patched;

/// Maximum number of compare-and-set attempts under concurrent changes.
const MAX_ATTEMPTS: usize = 10;

/// `GET /v1/config`
pub(crate) async fn show(ctx: LeaderContext, _: NoQuery) -> Json<Settings> {
    Json(Settings::clone(&ctx.state().settings))
}

/// `PATCH /v1/config`, with a JSON merge patch.
pub(crate) async fn patch(
    ctx: LeaderContext,
    _: NoQuery,
    JsonBody(patch): JsonBody<Value>,
) -> Reply<Settings> {
    for _ in 0..MAX_ATTEMPTS {
        let (version, current) = {
            let state = ctx.state();
            (state.settings_version, state.settings.clone())
        };
        let settings =
            patched(&current, &patch).map_err(|error| Problem::invalid(error.to_string()))?;

        // The command replaces all settings, so it must not overwrite a concurrent change.
        let command = Command::UpdateSettings {
            expected_version: version,
            settings: current.values_with(&settings),
        };
        if ctx.propose(&command).await? == PlacementResult::Applied(true) {
            tracing::info!(%patch, "settings changed");
            ctx.leader_state.wake();
            return Ok(Json(settings));
        }
    }
    Err(Problem::unavailable(
        "the settings are being changed concurrently; retry",
    ))
}
