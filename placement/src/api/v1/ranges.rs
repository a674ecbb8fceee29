//! Handlers for listing ranges, and for manual splits, merges, replica moves and leader transfers.

use std::collections::BTreeSet;

use axum::body::Bytes;
use axum::extract::{Path, RawQuery};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::key::{Key, MAX_BOUND_BYTES};
use serde::Deserialize;

use super::operators::start_and_respond;
use super::presplit;
use crate::api::pagination::PageRequest;
use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{LeaderContext, json, query};
use crate::cluster::view::StoreHealth;
use crate::fsm::range_map::RangeMap;
use crate::operator::{OperatorKind, PlanError};

/// `GET /v1/ranges`
pub(crate) async fn list(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    let query = Query::parse(
        raw_query.as_deref(),
        &["key", "start", "system", "limit", "cursor"],
    )?;
    let page = PageRequest::from_query(&query)?;
    let key = query.key("key")?;
    let with_system = query.flag("system")?;
    let start = query.bytes("start").unwrap_or_default();
    if key.is_some() && (query.bytes("start").is_some() || page.from.is_some()) {
        return Err(Problem::invalid(
            "key cannot be combined with start or cursor",
        ));
    }
    Ok(ctx.member.with_view(&ctx.leader_state, |view| {
        let item = |range| {
            (
                view.state.map.effective_span(range).start().to_vec(),
                json::range(range, view),
            )
        };
        match &key {
            Some(key) => page.respond(view.state.map.find(key.as_bytes()).into_iter().map(item)),
            None => {
                let from = page
                    .from
                    .clone()
                    .unwrap_or_else(|| first_range_start(&view.state.map, start));
                // The system range comes last, at a position above every key.
                let system = view.state.map.system().filter(|_| with_system);
                let system =
                    system.map(|range| (vec![u8::MAX; MAX_BOUND_BYTES], json::range(range, view)));
                page.respond(view.state.map.iter_from(&from).map(item).chain(system))
            }
        }
    }))
}

/// Returns the start key of the range that contains `start`, or `start` itself if no range does.
fn first_range_start(map: &RangeMap, start: &[u8]) -> Vec<u8> {
    map.find(start)
        .map_or_else(|| start.to_vec(), |range| range.span.start().to_vec())
}

/// `GET /v1/ranges/{id}`
pub(crate) async fn show(
    Extension(ctx): Extension<LeaderContext>,
    Path(id): Path<String>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let id = RangeId(query::parse_number("id", &id)?);
    let body = ctx.member.with_view(&ctx.leader_state, |view| {
        Some(json::range(view.state.map.get(id)?, view))
    });
    let body = body.ok_or_else(|| Problem::not_found(format!("range {id} not found")))?;
    Ok(Json(body).into_response())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SplitRequest {
    key: Option<String>,
    key_base64: Option<String>,
    range_id: Option<u64>,
    #[serde(default)]
    keys: Vec<String>,
    #[serde(default)]
    keys_base64: Vec<String>,
    #[serde(default)]
    scatter: bool,
}

impl SplitRequest {
    /// Parses `keys` and `keys_base64`.
    fn presplit_keys(&self) -> Result<BTreeSet<Key>, Problem> {
        let texts = self
            .keys
            .iter()
            .map(|key| query::parse_key(Some(key), None));
        let base64 = self
            .keys_base64
            .iter()
            .map(|key| query::parse_key(None, Some(key)));
        let keys: Vec<Option<Key>> = texts.chain(base64).collect::<Result<_, _>>()?;
        Ok(keys.into_iter().flatten().collect())
    }

    /// Returns the presplit keys and the single split key. Presplit keys exclude `key` and
    /// `range_id`.
    pub(crate) fn parse_keys(&self) -> Result<(BTreeSet<Key>, Option<Key>), Problem> {
        let presplit_keys = self.presplit_keys()?;
        let at = query::parse_key(self.key.as_deref(), self.key_base64.as_deref())?;
        if (!presplit_keys.is_empty() || self.scatter) && (at.is_some() || self.range_id.is_some())
        {
            return Err(Problem::invalid(
                "keys and scatter cannot be combined with key or range_id",
            ));
        }
        Ok((presplit_keys, at))
    }
}

/// `POST /v1/ranges/split`
pub(crate) async fn split(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    let query = Query::parse(raw_query.as_deref(), &["wait"])?;
    let body: SplitRequest = query::parse_body(&bytes)?;
    let (presplit_keys, at) = body.parse_keys()?;
    if !presplit_keys.is_empty() || body.scatter {
        return presplit::split_many(&ctx, presplit_keys, body.scatter, query.flag("wait")?).await;
    }
    let range = match (&at, body.range_id) {
        (None, Some(range)) => RangeId(range),
        (Some(key), None) => {
            let owner = ctx
                .member
                .group
                .shared()
                .state()
                .map
                .find(key.as_bytes())
                .map(|range| range.id);
            owner.ok_or_else(|| {
                Problem::unavailable(format!(
                    "the range that contains {key} is currently unknown"
                ))
            })?
        }
        _ => {
            return Err(Problem::invalid(
                "specify exactly one of key, key_base64 and range_id",
            ));
        }
    };
    start_and_respond(&ctx, range, OperatorKind::Split { at }, query.flag("wait")?).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MoveReplicaRequest {
    from_store: u64,
    to_store: u64,
}

/// `POST /v1/ranges/{id}/move`
pub(crate) async fn move_replica(
    Extension(ctx): Extension<LeaderContext>,
    Path(id): Path<String>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    let query = Query::parse(raw_query.as_deref(), &["wait"])?;
    let range = RangeId(query::parse_number("id", &id)?);
    let MoveReplicaRequest {
        from_store,
        to_store,
    } = query::parse_body(&bytes)?;
    let (from, to) = (StoreId(from_store), StoreId(to_store));
    check_not_down(&ctx, to)?;
    start_and_respond(
        &ctx,
        range,
        OperatorKind::MoveReplica { from, to },
        query.flag("wait")?,
    )
    .await
}

/// `POST /v1/ranges/{id}/merge`: merges the right neighbor into this range. The operator runs on
/// the right neighbor.
pub(crate) async fn merge(
    Extension(ctx): Extension<LeaderContext>,
    Path(id): Path<String>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    let query = Query::parse(raw_query.as_deref(), &["wait"])?;
    let into = RangeId(query::parse_number("id", &id)?);
    let right = ctx.member.with_view(&ctx.leader_state, |view| {
        let range = view.state.map.get(into);
        let range = range.ok_or_else(|| Problem::not_found(format!("range {into} not found")))?;
        if range.span.is_system() {
            return Err(PlanError::SystemRange(into).into());
        }
        let end = view.state.map.effective_span(range).end().clone();
        if end.is_empty() {
            return Err(Problem::conflict(format!(
                "range {into} has no right neighbor"
            )));
        }
        let right = view
            .state
            .map
            .find(&end)
            .filter(|right| *right.span.start() == end);
        let right = right.ok_or_else(|| {
            Problem::unavailable(format!(
                "the right neighbor of range {into} is currently unknown"
            ))
        })?;
        Ok(right.id)
    })?;
    start_and_respond(
        &ctx,
        right,
        OperatorKind::Merge { into },
        query.flag("wait")?,
    )
    .await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TransferRangeLeaderRequest {
    to_store: u64,
}

/// `POST /v1/ranges/{id}/transfer-leader`
pub(crate) async fn transfer_leader(
    Extension(ctx): Extension<LeaderContext>,
    Path(id): Path<String>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    let query = Query::parse(raw_query.as_deref(), &["wait"])?;
    let range = RangeId(query::parse_number("id", &id)?);
    let TransferRangeLeaderRequest { to_store } = query::parse_body(&bytes)?;
    check_not_down(&ctx, StoreId(to_store))?;
    start_and_respond(
        &ctx,
        range,
        OperatorKind::TransferLeader {
            to: StoreId(to_store),
        },
        query.flag("wait")?,
    )
    .await
}

/// Rejects a target store that is down. The operator planner rejects unknown stores.
fn check_not_down(ctx: &LeaderContext, store: StoreId) -> Result<(), Problem> {
    ctx.member.with_view(&ctx.leader_state, |view| {
        let is_down =
            view.state.stores.contains_key(&store) && view.store_health(store) == StoreHealth::Down;
        if is_down {
            Err(Problem::conflict(format!("store {store} is down")))
        } else {
            Ok(())
        }
    })
}
