//! The status that `holdfast backup create` reports for monitoring.

use axum::body::Bytes;
use axum::extract::RawQuery;
use axum::{Extension, Json};
use holdfast_common::env::clock;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{LeaderContext, query};
use crate::fsm::command::Command;
use crate::fsm::state::BackupStatus;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReportRequest {
    revision: String,
    time_ms: u64,
    continuous: bool,
}

/// `PUT /v1/backup`
pub(crate) async fn report(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Json<Value>, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let request: ReportRequest = query::parse_body(&bytes)?;
    let invalid = |_| Problem::invalid("revision must be a decimal number in a string");
    let status = BackupStatus {
        revision: request.revision.parse().map_err(invalid)?,
        // A time in the future would suppress the alert.
        time_ms: request.time_ms.min(clock::wall_ms()),
        is_continuous: request.continuous,
    };
    ctx.member
        .group
        .propose(&Command::ReportBackup(status))
        .await?;
    Ok(Json(status_json(status)))
}

pub(super) fn status_json(status: BackupStatus) -> Value {
    json!({
        "revision": status.revision.to_string(),
        "time_ms": status.time_ms,
        "continuous": status.is_continuous,
    })
}
