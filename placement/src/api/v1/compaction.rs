//! Manual compaction of a store. The store keeps the state, so a compaction is unaffected by a
//! change of the placement leader.

use std::time::Duration;

use axum::response::Response;
use holdfast_api::store as api;
use holdfast_common::proto::compaction::{
    CompactionRequest, CompactionState, CompactionStatus, MAX_WAIT,
};
use holdfast_common::proto::{self, method};
use holdfast_common::types::ids::StoreId;

use super::stores::StorePath;
use crate::api::extract::{NoQuery, Wait};
use crate::api::problem::Problem;
use crate::api::response::ok_or_accepted;
use crate::api::state::LeaderContext;

/// Timeout for the call to the store, in addition to any time that the store waits.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// `POST /v1/stores/{id}/compact`
pub(crate) async fn start(
    ctx: LeaderContext,
    StorePath(id): StorePath,
    Wait(wait): Wait,
) -> Result<Response, Problem> {
    call_store(&ctx, id, CompactionRequest { start: true, wait }).await
}

/// `GET /v1/stores/{id}/compact`
pub(crate) async fn show(
    ctx: LeaderContext,
    StorePath(id): StorePath,
    _: NoQuery,
) -> Result<Response, Problem> {
    let request = CompactionRequest {
        start: false,
        wait: false,
    };
    call_store(&ctx, id, request).await
}

async fn call_store(
    ctx: &LeaderContext,
    id: StoreId,
    request: CompactionRequest,
) -> Result<Response, Problem> {
    let name = ctx.state().store_name(id);
    let address = ctx.with_view(|view| {
        let store = view.state.present_stores().find(|store| store.id == id);
        store.map(|store| store.rpc_address.clone())
    });
    let address = address.ok_or_else(|| Problem::not_found(format!("store {name} not found")))?;

    let timeout = if request.wait {
        STORE_TIMEOUT + MAX_WAIT
    } else {
        STORE_TIMEOUT
    };
    let member = &ctx.member;
    let method = method::STORE_COMPACT;
    let addressed = (id, &request);
    let response = member.call(&address, method, &addressed, timeout);
    let response = response.await.map_err(|error| {
        let detail = format!("store {name} did not respond: {error}");
        if request.start && !error.certainly_not_delivered() {
            Problem::outcome_unknown(detail)
        } else {
            Problem::unavailable(detail)
        }
    })?;
    let status: CompactionStatus = proto::decode(&response).map_err(|error| {
        Problem::unavailable(format!("invalid response from store {name}: {error}"))
    })?;

    let state = match status.state {
        CompactionState::Idle => api::CompactionState::Idle,
        CompactionState::Queued => api::CompactionState::Queued,
        CompactionState::Running => api::CompactionState::Running,
        CompactionState::Succeeded => api::CompactionState::Succeeded,
        CompactionState::Failed => api::CompactionState::Failed,
    };
    let body = api::Compaction {
        store_id: id.0,
        state,
        sst_bytes: status.sst_bytes,
        dead_bytes: status.dead_bytes,
    };
    let is_pending = request.start && status.state.is_pending();
    Ok(ok_or_accepted(!is_pending, body))
}
