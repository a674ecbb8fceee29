//! Handler for the log of scheduler decisions.

use axum::Extension;
use axum::extract::RawQuery;
use axum::response::Response;

use crate::api::pagination::PageRequest;
use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{LeaderContext, json};

/// `GET /v1/decisions`: decisions since this member became leader, newest first.
pub(crate) async fn list(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    let page = PageRequest::from_query(&Query::parse(raw_query.as_deref(), &["limit", "cursor"])?)?;
    let from = page.start_id()?.unwrap_or(u64::MAX);
    let scheduling = ctx.leader_state.scheduling();
    let decisions = scheduling
        .decisions
        .iter()
        .filter(|decision| decision.id <= from);
    Ok(page.respond(
        decisions.map(|decision| (decision.id.to_be_bytes().to_vec(), json::decision(decision))),
    ))
}
