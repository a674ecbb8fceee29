//! Handlers for the configuration that a backup saves, and for the record of an unfinished restore.

use axum::body::Bytes;
use axum::extract::RawQuery;
use axum::{Extension, Json};
use holdfast_common::security::acl::Principal;
use serde::Deserialize;
use serde_json::{Value, json};

use super::tokens;
use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{LeaderContext, check_config_is_current, query};
use crate::fsm::command::{Command, PlacementResult, check_text};
use crate::fsm::state::RestoreRecord;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BeginRestoreRequest {
    source: String,
    revision: String,
}

/// `GET /v1/backup/config`
pub(crate) async fn config(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
) -> Result<Json<Value>, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    check_config_is_current(&ctx)?;
    let state = ctx.member.group.shared().state();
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
    let rules = state.rules.iter().map(|rule| {
        let mut item = json!(rule.spec());
        item["name"] = json!(rule.name);
        item
    });
    let access = &state.access.rules;
    Ok(Json(json!({
        "settings": state.settings,
        "rules": Vec::from_iter(rules),
        "tokens": Vec::from_iter(access.credentials.iter().map(tokens::backup_json)),
        "auth_required": access.auth_required,
    })))
}

/// `GET /v1/restore`. `anonymous` is true if enabling authentication would lock out the client.
pub(crate) async fn show(
    Extension(ctx): Extension<LeaderContext>,
    Extension(principal): Extension<Principal>,
    RawQuery(raw_query): RawQuery,
) -> Result<Json<Value>, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let state = ctx.member.group.shared().state();
    Ok(Json(json!({
        "restore": state.unfinished_restore.as_ref().map(restore_json),
        "anonymous": matches!(principal, Principal::Anonymous),
    })))
}

/// `PUT /v1/restore`
pub(crate) async fn begin(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Json<Value>, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let BeginRestoreRequest { source, revision } = query::parse_body(&bytes)?;
    check_text("source", &source)?;
    let revision = query::parse_number("revision", &revision)?;
    let restore = RestoreRecord { source, revision };
    let body = json!({"restore": restore_json(&restore)});
    match ctx
        .member
        .group
        .propose(&Command::BeginRestore(restore))
        .await?
    {
        PlacementResult::Applied(true) => Ok(Json(body)),
        _ => Err(Problem::conflict(
            "another restore is unfinished: finish it, or use a new cluster",
        )),
    }
}

/// `DELETE /v1/restore`
pub(crate) async fn end(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
) -> Result<Json<Value>, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    ctx.member.group.propose(&Command::EndRestore).await?;
    Ok(Json(json!({"restore": null})))
}

fn restore_json(restore: &RestoreRecord) -> Value {
    json!({"source": restore.source, "revision": restore.revision.to_string()})
}
