//! Handlers for operators and scheduler decisions, and functions that start and await operators.

use std::time::Duration;

use axum::Json;
use axum::response::Response;
use holdfast_api::{Page, operator as api};
use holdfast_common::env::clock;
use holdfast_common::types::ids::{OperatorId, RangeId};

use crate::api::extract::{Id, NoQuery, Wait};
use crate::api::pagination::PageRequest;
use crate::api::problem::Problem;
use crate::api::render;
use crate::api::response::{Reply, ok_or_accepted};
use crate::api::state::LeaderContext;
use crate::coordinator::event_loop;
use crate::fsm::map_watch::wait_until;
use crate::operator::{Operator, OperatorIntent, OperatorKind, OperatorStatus, PlanError, source};

/// Maximum time to wait for an operator to end.
const MAX_WAIT: Duration = Duration::from_secs(3_600);

/// Maximum time that a request waits for an operator that a scheduler runs on the same range.
const BUSY_RANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// `GET /v1/operators`: running and recently finished operators, newest first.
pub(crate) async fn list(ctx: LeaderContext, page: PageRequest) -> Reply<Page<api::Operator>> {
    let from = OperatorId(page.start_id()?.unwrap_or(u64::MAX));
    let state = ctx.state();
    let all = state.operators.running().chain(state.operators.finished());
    let mut listed: Vec<_> = all.filter(|operator| operator.id <= from).collect();
    listed.sort_unstable_by_key(|operator| operator.id);

    let items = listed.into_iter().rev().map(render::operator);
    Ok(page.respond(items.map(|item| (item.id.to_be_bytes(), item))))
}

/// `GET /v1/decisions`: decisions since this member became leader, newest first.
pub(crate) async fn decisions(ctx: LeaderContext, page: PageRequest) -> Reply<Page<api::Decision>> {
    let from = page.start_id()?.unwrap_or(u64::MAX);
    let scheduling = ctx.leader_state.scheduling.lock();
    let listed = scheduling.decisions.iter().filter(|item| item.id <= from);
    Ok(page.respond(listed.map(|item| (item.id.to_be_bytes(), render::decision(item)))))
}

/// `GET /v1/operators/{id}`
pub(crate) async fn show(
    ctx: LeaderContext,
    Id(id): Id<OperatorId>,
    _: NoQuery,
) -> Reply<api::Operator> {
    Ok(Json(render::operator(&find(&ctx, id)?)))
}

/// `DELETE /v1/operators/{id}`
pub(crate) async fn cancel(
    ctx: LeaderContext,
    Id(id): Id<OperatorId>,
    _: Wait,
) -> Reply<api::Operator> {
    let operator = find(&ctx, id)?;
    if operator.status != OperatorStatus::Running {
        return Err(Problem::conflict(format!(
            "operator {id} has already ended: {}",
            operator.status.name()
        )));
    }
    if operator.intent.kind.is_irrevocable() {
        return Err(Problem::conflict(format!(
            "operator {id} cannot be cancelled: its change may already have been applied"
        )));
    }

    let cancelled = OperatorStatus::Cancelled("cancelled through the admin API".to_owned());
    event_loop::end_operator(&ctx.member, &ctx.leader_state, &operator, cancelled).await?;
    Ok(Json(render::operator(&find(&ctx, id)?)))
}

/// Starts an operator and returns it: immediately with 202, or with 200 once it has ended if `wait`
/// is set.
pub(crate) async fn start_and_respond(
    ctx: &LeaderContext,
    range: RangeId,
    kind: OperatorKind,
    wait: bool,
) -> Result<Response, Problem> {
    start_as(source::ADMIN, ctx, range, kind, wait).await
}

/// Like [`start_and_respond`], for an operator with this `source`.
pub(crate) async fn start_as(
    source: &str,
    ctx: &LeaderContext,
    range: RangeId,
    kind: OperatorKind,
    wait: bool,
) -> Result<Response, Problem> {
    let intent = OperatorIntent {
        range,
        kind,
        source: source.to_owned(),
        reason: "requested through the admin API".to_owned(),
    };
    let id = start_operator(ctx, intent).await?;
    ctx.leader_state.wake();

    let has_ended = wait && wait_for_end(ctx, id).await;
    Ok(ok_or_accepted(has_ended, render::operator(&find(ctx, id)?)))
}

/// Starts an operator.
///
/// The caller cannot anticipate operators that a scheduler runs on the range, so this waits a
/// bounded time for them.
pub(crate) async fn start_operator(
    ctx: &LeaderContext,
    intent: OperatorIntent,
) -> Result<OperatorId, Problem> {
    let deadline = clock::now() + BUSY_RANGE_TIMEOUT;
    loop {
        let start = event_loop::start_operators(&ctx.member, &ctx.leader_state, |planner| {
            planner.add(&intent)
        });
        let error = match start.await? {
            Ok(id) => return Ok(id),
            Err(error) => error,
        };

        let remaining = deadline.saturating_duration_since(clock::now());
        let can_retry = match &error {
            PlanError::RangeBusy(_, busy) => {
                let is_automatic =
                    find(ctx, *busy).is_ok_and(|busy| busy.intent.source != source::ADMIN);
                is_automatic
                    && clock::timeout(remaining, wait_for_end(ctx, *busy)).await == Ok(true)
            }
            _ => false,
        };
        if !can_retry {
            return Err(error.into());
        }
    }
}

/// Waits for an operator to end. Returns false if the wait times out or this member loses
/// leadership.
pub(crate) async fn wait_for_end(ctx: &LeaderContext, id: OperatorId) -> bool {
    let has_ended = || ctx.state().operators.get_running(id).is_none();
    let ended = wait_until(ctx.member.hub().scheduling.subscribe(), has_ended);
    let _ = clock::timeout(MAX_WAIT, ctx.leader_state.ended.run_until_cancelled(ended)).await;
    has_ended()
}

pub(crate) fn find(ctx: &LeaderContext, id: OperatorId) -> Result<Operator, Problem> {
    let operator = ctx.state().operators.get(id).cloned();
    operator.ok_or_else(|| {
        Problem::not_found(format!(
            "operator {id} not found; it may have ended too long ago"
        ))
    })
}
