//! Handlers for listing ranges and for changing them manually.

use axum::Json;
use axum::extract::RawQuery;
use axum::response::Response;
use holdfast_api::Page;
use holdfast_api::operator::ReplicaMove;
use holdfast_api::range::{Range, SplitRequest, TransferRangeLeaderRequest};
use holdfast_common::env::clock;
use holdfast_common::http::query::Query;
use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::key::MAX_BOUND_BYTES;

use super::operators::{start_and_respond, start_as};
use crate::api::extract::{Id, JsonBody, NoQuery, Wait, parse_key};
use crate::api::pagination::PageRequest;
use crate::api::problem::Problem;
use crate::api::render;
use crate::api::response::Reply;
use crate::api::state::LeaderContext;
use crate::cluster::view::StoreHealth;
use crate::operator::{OperatorKind, PlanError, source};
use crate::schedule;

/// `GET /v1/ranges`
pub(crate) async fn list(ctx: LeaderContext, RawQuery(raw_query): RawQuery) -> Reply<Page<Range>> {
    let allowed = ["key", "start", "system", "limit", "cursor"];
    let query = Query::parse(raw_query.as_deref(), &allowed)?;
    let page = PageRequest::from_query(&query)?;
    let key = query.key("key")?;
    let with_system = query.flag("system")?;
    let start = query.bytes("start").unwrap_or_default();
    if key.is_some() && (query.bytes("start").is_some() || page.from.is_some()) {
        return Err(Problem::invalid(
            "key cannot be combined with start or cursor",
        ));
    }

    Ok(ctx.with_view(|view| {
        let map = &view.state.map;

        // A range's position for paging is its start key.
        let item = |range| {
            let position = map.effective_span(range).start().to_vec();
            (position, render::range(range, view))
        };
        if let Some(key) = &key {
            return page.respond(map.find(key.as_bytes()).into_iter().map(item));
        }

        // The first page begins with the range that contains `start`, if there is one.
        let first = map.find(start).map_or(start, |range| range.span.start());
        let from = page.from.as_deref().unwrap_or(first);

        // The system range comes last, at a position above every key.
        let system = map.system().filter(|_| with_system);
        let system =
            system.map(|range| (vec![u8::MAX; MAX_BOUND_BYTES], render::range(range, view)));
        page.respond(map.iter_from(from).map(item).chain(system))
    }))
}

/// `GET /v1/ranges/{id}`
pub(crate) async fn show(ctx: LeaderContext, Id(id): Id<RangeId>, _: NoQuery) -> Reply<Range> {
    let body = ctx.with_view(|view| Some(render::range(view.state.map.get(id)?, view)));
    let body = body.ok_or_else(|| Problem::not_found(format!("range {id} not found")))?;
    Ok(Json(body))
}

/// `POST /v1/ranges/split`
pub(crate) async fn split(
    ctx: LeaderContext,
    Wait(wait): Wait,
    JsonBody(body): JsonBody<SplitRequest>,
) -> Result<Response, Problem> {
    let at = parse_key(body.key.as_deref(), body.key_base64.as_deref())?;
    let range = match (&at, body.range_id) {
        (None, Some(range)) => RangeId(range),
        (Some(key), None) => {
            let owner = ctx.state().map.find(key.as_bytes()).map(|range| range.id);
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
    let at = Vec::from_iter(at);

    // The source of the operator decides whether the halves may be merged automatically. A split by
    // `ADMIN` stays until it is merged manually.
    let source = if body.temporary {
        source::PRESPLIT
    } else {
        source::ADMIN
    };
    start_as(source, &ctx, range, OperatorKind::Split { at }, wait).await
}

/// `POST /v1/ranges/{id}/move`
pub(crate) async fn move_replica(
    ctx: LeaderContext,
    Id(range): Id<RangeId>,
    Wait(wait): Wait,
    JsonBody(body): JsonBody<ReplicaMove>,
) -> Result<Response, Problem> {
    let (from, to) = (StoreId(body.from_store), StoreId(body.to_store));
    check_not_down(&ctx, to)?;
    check_sequencer_rule(&ctx, range, to)?;
    start_and_respond(&ctx, range, OperatorKind::MoveReplica { from, to }, wait).await
}

/// `POST /v1/ranges/{id}/merge`: merges the right neighbor into this range. The operator runs on
/// the right neighbor.
pub(crate) async fn merge(
    ctx: LeaderContext,
    Id(into): Id<RangeId>,
    Wait(wait): Wait,
) -> Result<Response, Problem> {
    let right = ctx.with_view(|view| {
        let range = view.state.map.get(into);
        let range = range.ok_or_else(|| Problem::not_found(format!("range {into} not found")))?;
        if range.span.is_system() {
            return Err(PlanError::SystemRange(into).into());
        }

        // The effective span excludes the keys of a split that the range has not reported yet.
        let end = view.state.map.effective_span(range).end().clone();
        if end.is_empty() {
            return Err(Problem::conflict(format!(
                "range {into} has no right neighbor"
            )));
        }

        let right = view.state.map.find(&end);
        let right = right.filter(|right| *right.span.start() == end);
        let right = right.ok_or_else(|| {
            Problem::unavailable(format!(
                "the right neighbor of range {into} is currently unknown"
            ))
        })?;
        Ok(right.id)
    })?;
    start_and_respond(&ctx, right, OperatorKind::Merge { into }, wait).await
}

/// `POST /v1/ranges/{id}/transfer-leader`
pub(crate) async fn transfer_leader(
    ctx: LeaderContext,
    Id(range): Id<RangeId>,
    Wait(wait): Wait,
    JsonBody(TransferRangeLeaderRequest { to_store }): JsonBody<TransferRangeLeaderRequest>,
) -> Result<Response, Problem> {
    let to = StoreId(to_store);
    check_not_down(&ctx, to)?;
    start_and_respond(&ctx, range, OperatorKind::TransferLeader { to }, wait).await
}

/// `POST /v1/ranges/{id}/scatter`
pub(crate) async fn scatter(
    ctx: LeaderContext,
    Id(id): Id<RangeId>,
    Wait(wait): Wait,
) -> Result<Response, Problem> {
    let mut pick = |bound: usize| clock::random_below(bound as u64) as usize;
    let kind = ctx.with_view(|view| {
        let range = view.state.map.get(id)?;
        Some(schedule::scatter(range, view, &mut pick))
    });
    let kind = kind.ok_or_else(|| Problem::not_found(format!("range {id} not found")))?;
    start_and_respond(&ctx, id, kind, wait).await
}

/// Rejects a target store that is down. The operator planner rejects unknown stores.
fn check_not_down(ctx: &LeaderContext, store: StoreId) -> Result<(), Problem> {
    ctx.with_view(|view| {
        let is_down =
            view.state.stores.contains_key(&store) && view.store_health(store) == StoreHealth::Down;
        if is_down {
            Err(Problem::conflict(format!(
                "store {store} is down",
                store = view.state.store_name(store)
            )))
        } else {
            Ok(())
        }
    })
}

/// Rejects a target store that the sequencer's rule excludes. The operator planner checks the rules
/// of user ranges.
fn check_sequencer_rule(ctx: &LeaderContext, range: RangeId, to: StoreId) -> Result<(), Problem> {
    ctx.with_view(|view| {
        let system = view.state.map.system();
        let excluded = system.filter(|system| system.id == range && !view.is_allowed(system, to));
        match excluded.and_then(|system| view.rule(system)) {
            Some(rule) => Err(Problem::conflict(format!(
                "rule {} does not allow the sequencer on store {to}",
                rule.name,
                to = view.state.store_name(to)
            ))),
            None => Ok(()),
        }
    })
}
