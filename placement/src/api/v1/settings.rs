//! Handlers for the live settings.

use axum::body::Bytes;
use axum::extract::RawQuery;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde_json::Value;

use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{LeaderContext, check_config_is_current, query};
use crate::fsm::command::{Command, PlacementResult};

/// Maximum number of compare-and-set attempts under concurrent changes.
const MAX_ATTEMPTS: usize = 10;

/// `GET /v1/config`
pub(crate) async fn show(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let settings = ctx.member.group.shared().state().settings.clone();
    Ok(Json(settings).into_response())
}

/// `PATCH /v1/config`, with a JSON merge patch.
pub(crate) async fn patch(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let patch: Value = query::parse_body(&bytes)?;
    check_config_is_current(&ctx)?;
    for _ in 0..MAX_ATTEMPTS {
        let (version, current) = {
            let state = ctx.member.group.shared().state();
            (state.settings_version, state.settings.clone())
        };
        let settings = current
            .patched(&patch)
            .map_err(|error| Problem::invalid(error.to_string()))?;
        let command = Command::UpdateSettings {
            expected_version: version,
            settings: settings.clone(),
        };
        if ctx.member.group.propose(&command).await? == PlacementResult::SettingsUpdated(true) {
            tracing::info!(%patch, "settings changed");
            ctx.leader_state.wake();
            return Ok(Json(settings).into_response());
        }
    }
    Err(Problem::unavailable(
        "the settings are being changed concurrently; retry",
    ))
}
