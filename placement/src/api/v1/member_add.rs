//! More members for the placement driver.

use axum::body::Bytes;
use axum::extract::RawQuery;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::json;

use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{Leading, query};
use crate::fsm::command::{Command, Outcome};
use crate::server::service::check_text;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Add {
    members: Vec<String>,
}

/// `POST /v1/placement/add`
pub(crate) async fn add(
    Extension(leading): Extension<Leading>,
    RawQuery(raw): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    Query::parse(raw.as_deref(), &[])?;
    let Add { members } = query::body(&bytes)?;
    for member in &members {
        check_text("NAME=RPC", member)?;
    }
    let group = &leading.member.group;
    let choose = || {
        let invited = group.places().invite(&members, &group.shared().state());
        let invited = invited.map_err(|error| Problem::conflict(error.to_string()))?;
        Ok::<_, Problem>(Command::Invite(invited))
    };
    if group.decide(choose).await? != Outcome::Found(true) {
        return Err(Problem::conflict("the members have changed meanwhile; try again"));
    }
    Ok(Json(json!({"members": group.places().named(), "state": "added"})).into_response())
}
