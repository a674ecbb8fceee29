//! Handlers for listing and showing stores.

use axum::Json;
use holdfast_api::Page;
use holdfast_api::store::Store;
use holdfast_common::types::ids::StoreId;

use crate::api::extract::{Id, NoQuery};
use crate::api::pagination::PageRequest;
use crate::api::problem::Problem;
use crate::api::render;
use crate::api::response::Reply;
use crate::api::state::LeaderContext;

/// `GET /v1/stores`
pub(crate) async fn list(ctx: LeaderContext, page: PageRequest) -> Reply<Page<Store>> {
    let from = StoreId(page.start_id()?.unwrap_or(0));
    Ok(ctx.with_view(|view| {
        let leaders = view.reports.leader_counts();
        page.respond(view.state.stores.range(from..).map(|(id, store)| {
            let leaders = leaders.get(id).copied().unwrap_or(0);
            let estimate = ctx.leader_state.scheduling().drain_progress.estimate(*id);
            let store = render::store(store, leaders, estimate, view);
            (id.0.to_be_bytes(), store)
        }))
    }))
}

/// `GET /v1/stores/{id}`
pub(crate) async fn show(ctx: LeaderContext, Id(id): Id<StoreId>, _: NoQuery) -> Reply<Store> {
    let store = find(&ctx, id).map(Json);
    store.ok_or_else(|| Problem::not_found(format!("store {id} not found")))
}

/// Returns the current state of a store.
pub(super) fn find(ctx: &LeaderContext, id: StoreId) -> Option<Store> {
    ctx.with_view(|view| {
        let store = view.state.stores.get(&id)?;
        let leaders = view.reports.leader_counts().get(&id).copied().unwrap_or(0);
        // The scheduling lock is last in the lock order.
        let estimate = ctx.leader_state.scheduling().drain_progress.estimate(id);
        Some(render::store(store, leaders, estimate, view))
    })
}
