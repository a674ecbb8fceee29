//! Handlers for listing and cancelling operators, and helpers for starting and awaiting them.

use std::time::Duration;

use axum::extract::{Path, RawQuery};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use holdfast_common::env::clock;
use holdfast_common::types::ids::{OperatorId, RangeId};

use crate::api::pagination::PageRequest;
use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{LeaderContext, json, query};
use crate::coordinator::event_loop;
use crate::fsm::command::{Command, PlacementResult};
use crate::operator::{Operator, OperatorIntent, OperatorKind, OperatorStatus, PlanError};

/// Maximum time to wait for an operator to end.
const MAX_WAIT: Duration = Duration::from_secs(3_600);

/// Maximum time that a request waits for an operator that a scheduler or job is running on the same
/// range.
const BUSY_RANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// Source of operators started through the admin API.
pub(crate) const ADMIN_SOURCE: &str = "admin";

/// `GET /v1/operators`: running and recently finished operators, newest first.
pub(crate) async fn list(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    let page = PageRequest::from_query(&Query::parse(raw_query.as_deref(), &["limit", "cursor"])?)?;
    let from = OperatorId(page.start_id()?.unwrap_or(u64::MAX));
    let state = ctx.member.group.shared().state();
    let mut all: Vec<&Operator> = state
        .operators
        .running()
        .chain(state.operators.finished())
        .collect();
    all.retain(|operator| operator.id <= from);
    all.sort_unstable_by_key(|operator| std::cmp::Reverse(operator.id));
    Ok(page.respond(all.into_iter().map(|operator| {
        (
            operator.id.0.to_be_bytes().to_vec(),
            json::operator(operator),
        )
    })))
}

/// `GET /v1/operators/{id}`
pub(crate) async fn show(
    Extension(ctx): Extension<LeaderContext>,
    Path(id): Path<String>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let operator = find(&ctx, OperatorId(query::parse_number("id", &id)?))?;
    Ok(Json(json::operator(&operator)).into_response())
}

/// `DELETE /v1/operators/{id}`
pub(crate) async fn cancel(
    Extension(ctx): Extension<LeaderContext>,
    Path(id): Path<String>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &["wait"])?;
    let id = OperatorId(query::parse_number("id", &id)?);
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
    Ok(Json(json::operator(&find(&ctx, id)?)).into_response())
}

/// Starts an operator and returns it: immediately with 202, or with 200 once it has ended if `wait`
/// is set.
pub(crate) async fn start_and_respond(
    ctx: &LeaderContext,
    range: RangeId,
    kind: OperatorKind,
    wait: bool,
) -> Result<Response, Problem> {
    let (source, reason) = (
        ADMIN_SOURCE.to_owned(),
        "requested through the admin API".to_owned(),
    );
    let intent = OperatorIntent {
        range,
        kind,
        source,
        reason,
    };
    let id = start_operator(ctx, intent).await?;
    ctx.leader_state.wake();
    let has_ended = wait && wait_for_end(ctx, id).await;
    let operator = find(ctx, id)?;
    let status = if has_ended {
        StatusCode::OK
    } else {
        StatusCode::ACCEPTED
    };
    Ok((status, Json(json::operator(&operator))).into_response())
}

/// Starts an operator.
///
/// The caller cannot anticipate operators that a scheduler or job runs on the range, so this waits
/// a bounded time for them. At the `max_operators` limit a job also waits, while an admin request
/// is rejected.
pub(crate) async fn start_operator(
    ctx: &LeaderContext,
    intent: OperatorIntent,
) -> Result<OperatorId, Problem> {
    let deadline = clock::now() + BUSY_RANGE_TIMEOUT;
    loop {
        let command = Command::StartOperator {
            intent: intent.clone(),
            now_ms: clock::wall_ms(),
        };
        let error = match ctx.member.group.propose(&command).await? {
            PlacementResult::Started(Ok(id)) => return Ok(id),
            PlacementResult::Started(Err(error)) => error,
            other => {
                return Err(Problem::outcome_unknown(format!(
                    "unexpected command result: {other:?}"
                )));
            }
        };
        let remaining = deadline.saturating_duration_since(clock::now());
        let can_retry = match &error {
            PlanError::RangeBusy(_, busy) => {
                let is_automatic =
                    find(ctx, *busy).is_ok_and(|busy| busy.intent.source != ADMIN_SOURCE);
                is_automatic
                    && clock::timeout(remaining, wait_for_end(ctx, *busy)).await == Ok(true)
            }
            PlanError::TooManyOperators(_) if intent.source != ADMIN_SOURCE => {
                clock::timeout(remaining, wait_for_capacity(ctx))
                    .await
                    .is_ok()
            }
            _ => false,
        };
        if !can_retry {
            return Err(error.into());
        }
    }
}

/// Waits until the number of running operators is below `max_operators`.
async fn wait_for_capacity(ctx: &LeaderContext) {
    let mut changes = ctx.member.group.shared().hub().subscribe_scheduling();
    loop {
        changes.mark_unchanged();
        let has_capacity = {
            let state = ctx.member.group.shared().state();
            state.operators.len_for_limit() < state.settings.max_operators as usize
        };
        if has_capacity || changes.changed().await.is_err() {
            return;
        }
    }
}

/// Waits for an operator to end. Returns false if the wait times out or this member loses
/// leadership.
pub(crate) async fn wait_for_end(ctx: &LeaderContext, id: OperatorId) -> bool {
    let mut changes = ctx.member.group.shared().hub().subscribe_scheduling();
    let finished = async {
        loop {
            changes.mark_unchanged();
            if !matches!(find(ctx, id), Ok(operator) if operator.status == OperatorStatus::Running)
            {
                return true;
            }
            if changes.changed().await.is_err() {
                return false;
            }
        }
    };
    tokio::select! {
        has_ended = clock::timeout(MAX_WAIT, finished) => has_ended.unwrap_or(false),
        () = ctx.leader_state.ended() => false,
    }
}

pub(crate) fn find(ctx: &LeaderContext, id: OperatorId) -> Result<Operator, Problem> {
    let operator = ctx.member.group.shared().state().operators.get(id).cloned();
    operator.ok_or_else(|| {
        Problem::not_found(format!(
            "operator {id} not found; it may have ended too long ago"
        ))
    })
}
