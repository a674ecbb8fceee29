//! Handlers for listing and showing stores.

use axum::extract::{Path, RawQuery};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use holdfast_common::types::ids::StoreId;

use crate::api::pagination::PageRequest;
use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{LeaderContext, json, query};
use crate::schedule::drain_progress::DrainEstimate;

/// `GET /v1/stores`
pub(crate) async fn list(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    let page = PageRequest::from_query(&Query::parse(raw_query.as_deref(), &["limit", "cursor"])?)?;
    let from = StoreId(page.start_id()?.unwrap_or(0));
    Ok(ctx.member.with_view(&ctx.leader_state, |view| {
        let leaders = view.reports.leader_counts();
        let stores = view.state.stores.range(from..).map(|(_, store)| store);
        page.respond(stores.map(|store| {
            let leader_count = leaders.get(&store.id).copied().unwrap_or(0);
            (
                store.id.0.to_be_bytes().to_vec(),
                json::store(store, leader_count, drain_estimate(&ctx, store.id), view),
            )
        }))
    }))
}

/// `GET /v1/stores/{id}`
pub(crate) async fn show(
    Extension(ctx): Extension<LeaderContext>,
    Path(id): Path<String>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let id = StoreId(query::parse_number("id", &id)?);
    let body = ctx.member.with_view(&ctx.leader_state, |view| {
        let store = view.state.stores.get(&id)?;
        let leader_count = view.reports.leader_counts().get(&id).copied().unwrap_or(0);
        Some(json::store(
            store,
            leader_count,
            drain_estimate(&ctx, store.id),
            view,
        ))
    });
    let body = body.ok_or_else(|| Problem::not_found(format!("store {id} not found")))?;
    Ok(Json(body).into_response())
}

/// Returns a store's drain rate and remaining time. Takes the scheduling lock, which is last in the
/// lock order.
pub(crate) fn drain_estimate(ctx: &LeaderContext, store: StoreId) -> Option<DrainEstimate> {
    ctx.leader_state.scheduling().drain_progress.estimate(store)
}
