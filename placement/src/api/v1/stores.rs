//! Handlers for listing and showing stores.

use axum::Json;
use axum::extract::{FromRequestParts, Path};
use axum::http::request::Parts;
use holdfast_api::Page;
use holdfast_api::store::Store;
use holdfast_common::types::ids::StoreId;

use crate::api::extract::NoQuery;
use crate::api::pagination::PageRequest;
use crate::api::problem::Problem;
use crate::api::render;
use crate::api::response::Reply;
use crate::api::state::LeaderContext;

/// The `{id}` segment of a store's path: a number is an ID, and anything else names a live store.
pub(crate) struct StorePath(pub(super) StoreId);

impl<S: Sync> FromRequestParts<S> for StorePath {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let path = Path::<String>::from_request_parts(parts, &()).await;
        let Path(text) = path.map_err(|error| Problem::invalid(error.body_text()))?;
        let ctx = LeaderContext::from_request_parts(parts, &()).await?;
        let named = ctx.state().store_named(&text).map(|store| store.id);
        let id = text.parse().ok().map(StoreId).or(named).map(Self);
        id.ok_or_else(|| Problem::not_found(format!("store {text} not found")))
    }
}

/// `GET /v1/stores`
pub(crate) async fn list(ctx: LeaderContext, page: PageRequest) -> Reply<Page<Store>> {
    let from = StoreId(page.start_id()?.unwrap_or(0));
    Ok(ctx.with_view(|view| {
        page.respond(view.state.stores.range(from..).map(|(id, store)| {
            let store = render::store(store, &ctx.leader_state.scheduling.lock(), view);
            (id.0.to_be_bytes(), store)
        }))
    }))
}

/// `GET /v1/stores/{id}`
pub(crate) async fn show(ctx: LeaderContext, StorePath(id): StorePath, _: NoQuery) -> Reply<Store> {
    let store = find(&ctx, id).map(Json);
    store.ok_or_else(|| Problem::not_found(format!("store {id} not found")))
}

/// Returns the current state of a store.
pub(super) fn find(ctx: &LeaderContext, id: StoreId) -> Option<Store> {
    ctx.with_view(|view| {
        let store = view.state.stores.get(&id)?;
        // The scheduling lock is last in the lock order.
        let scheduling = ctx.leader_state.scheduling.lock();
        Some(render::store(store, &scheduling, view))
    })
}
