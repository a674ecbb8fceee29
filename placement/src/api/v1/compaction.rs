//! Manual compaction of a store. The store keeps the state, so a compaction is unaffected by a
//! change of the placement leader.

use std::time::Duration;

use axum::extract::{Path, RawQuery};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use holdfast_common::env::clock;
use holdfast_common::proto::compaction::{CompactionRequest, CompactionStatus, MAX_WAIT};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::StoreId;
use serde_json::json;

use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{LeaderContext, query};

/// Timeout for the call to the store, in addition to any time that the store waits.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// `POST /v1/stores/{id}/compact`
pub(crate) async fn start(
    Extension(ctx): Extension<LeaderContext>,
    Path(id): Path<String>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    let wait = Query::parse(raw_query.as_deref(), &["wait"])?.flag("wait")?;
    call_store(&ctx, &id, CompactionRequest { start: true, wait }).await
}

/// `GET /v1/stores/{id}/compact`
pub(crate) async fn show(
    Extension(ctx): Extension<LeaderContext>,
    Path(id): Path<String>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let request = CompactionRequest {
        start: false,
        wait: false,
    };
    call_store(&ctx, &id, request).await
}

async fn call_store(
    ctx: &LeaderContext,
    id: &str,
    request: CompactionRequest,
) -> Result<Response, Problem> {
    let id = StoreId(query::parse_number("id", id)?);
    let address = ctx.member.with_view(&ctx.leader_state, |view| {
        let store = view.state.present_stores().find(|store| store.id == id);
        store.map(|store| store.rpc_address.clone())
    });
    let address = address.ok_or_else(|| Problem::not_found(format!("store {id} not found")))?;
    let deadline = clock::now() + STORE_TIMEOUT + MAX_WAIT * u32::from(request.wait);
    let (client, body) = (&ctx.member.client, proto::encode(&request));
    let response = client.call(&address, Lane::Fast, method::STORE_COMPACT, body, deadline);
    let response = response.await.map_err(|error| {
        let detail = format!("store {id} did not respond: {error}");
        if request.start && !error.certainly_not_delivered() {
            Problem::outcome_unknown(detail)
        } else {
            Problem::unavailable(detail)
        }
    })?;
    let status: CompactionStatus = proto::decode(&response).map_err(|error| {
        Problem::unavailable(format!("invalid response from store {id}: {error}"))
    })?;
    let code = if request.start && status.state.is_pending() {
        StatusCode::ACCEPTED
    } else {
        StatusCode::OK
    };
    let body = json!({
        "store_id": id,
        "state": status.state,
        "sst_bytes": status.sst_bytes,
        "dead_bytes": status.dead_bytes,
    });
    Ok((code, Json(body)).into_response())
}
