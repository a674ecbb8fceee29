//! Handler for adding placement members.

use axum::body::Bytes;
use axum::extract::RawQuery;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::json;

use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{LeaderContext, query};
use crate::fsm::command::{Command, PlacementResult};
use crate::server::service::check_text;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct AddMembersRequest {
    members: Vec<String>,
}

/// `POST /v1/placement/add`
pub(crate) async fn add(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let AddMembersRequest { members } = query::parse_body(&bytes)?;
    for member in &members {
        check_text("NAME=RPC", member)?;
    }
    let group = &ctx.member.group;
    let make_command = || {
        let reserved = group
            .member_list()
            .plan_additions(&members, &group.shared().state());
        let reserved = reserved.map_err(|error| Problem::conflict(error.to_string()))?;
        Ok::<_, Problem>(Command::ReserveMembers(reserved))
    };
    if group.propose_serialized(make_command).await? != PlacementResult::Applied(true) {
        return Err(Problem::conflict(
            "the member list changed concurrently; retry",
        ));
    }
    Ok(
        Json(json!({"members": group.member_list().to_member_args(), "state": "added"}))
            .into_response(),
    )
}
