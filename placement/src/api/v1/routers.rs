//! Handler for removing a router that stopped without deregistering.

use axum::body::Bytes;
use axum::extract::RawQuery;
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{LeaderContext, query};
use crate::cluster::routers::RouterState;
use crate::fsm::command::Command;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RemoveRouterRequest {
    address: String,
}

/// `POST /v1/routers/remove`
pub(crate) async fn remove(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Json<Value>, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let RemoveRouterRequest { address } = query::parse_body(&bytes)?;
    let incarnation = ctx.member.with_view(&ctx.leader_state, |view| {
        match (
            view.state.routers.get(&address),
            view.router_state(&address),
        ) {
            (None, _) => Err(Problem::not_found(format!(
                "router {address} not found: `holdfast router ls` lists the addresses"
            ))),
            (Some(incarnation), RouterState::Down | RouterState::Unknown) => Ok(*incarnation),
            (Some(_), RouterState::Up(_) | RouterState::NotReady(_)) => Err(Problem::conflict(
                format!("router {address} sent a heartbeat in the last few seconds: stop it first"),
            )),
        }
    })?;
    ctx.member
        .group
        .propose(&Command::RemoveRouter { incarnation })
        .await?;
    tracing::info!(address, "router removed");
    Ok(Json(json!({"address": address, "state": "removed"})))
}
