//! Handlers for presplitting at many keys and for scattering ranges.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use axum::response::Response;
use futures::{StreamExt, future, stream};
use holdfast_api::operator::OperatorState;
use holdfast_api::range::Presplit;
use holdfast_common::env::clock;
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::key::Key;

use super::operators::{self, start_and_respond};
use crate::api::extract::{Id, NoQuery, Wait};
use crate::api::problem::Problem;
use crate::api::response::{Reply, ok_or_accepted};
use crate::api::state::LeaderContext;
use crate::operator::{OperatorIntent, OperatorKind, OperatorStatus, source};
use crate::schedule::{presplit, scatter};

/// Maximum number of keys per request.
pub(crate) const MAX_KEYS: usize = 1_000;

/// Maximum number of concurrent split or scatter operators per job.
const MAX_CONCURRENT_OPERATORS: usize = 16;

/// Maximum number of times a failed scatter is replanned.
const MAX_SCATTER_RETRIES: usize = 5;

/// Number of rounds without progress after which a job fails.
const MAX_IDLE_ROUNDS: usize = 60;

/// Maximum delay between rounds of a blocked job.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// `POST /v1/ranges/{id}/scatter`
pub(crate) async fn scatter_one(
    ctx: LeaderContext,
    Id(range): Id<RangeId>,
    Wait(wait): Wait,
) -> Result<Response, Problem> {
    let kind = plan_scatter(&ctx, range)
        .ok_or_else(|| Problem::not_found(format!("range {range} not found")))?;
    start_and_respond(&ctx, range, kind, wait).await
}

/// Chooses random new stores for a range. Returns `None` if the range does not exist.
fn plan_scatter(ctx: &LeaderContext, range: RangeId) -> Option<OperatorKind> {
    let mut pick = |bound: usize| {
        let bound = u64::try_from(bound.max(1)).unwrap_or(1);
        usize::try_from(clock::random_id() % bound).unwrap_or(0)
    };
    ctx.with_view(|view| Some(scatter(view.state.map.get(range)?, view, &mut pick)))
}

/// `POST /v1/ranges/split` with many keys. Returns the job: immediately with 202, or with 200 once
/// it has ended.
pub(crate) async fn split_many(
    ctx: &LeaderContext,
    keys: BTreeSet<Key>,
    scatter: bool,
    wait: bool,
) -> Result<Response, Problem> {
    if !(1..=MAX_KEYS).contains(&keys.len()) {
        return Err(Problem::invalid(format!("expected 1 to {MAX_KEYS} keys")));
    }

    // The job has its own task, so it continues if the client disconnects.
    let id = ctx.leader_state.presplits.lock().start(keys.len());
    let job = run_job(ctx.clone(), id, keys, scatter);
    let ended = ctx.leader_state.ended.clone();
    let task = tokio::spawn(ended.run_until_cancelled_owned(job));

    if wait {
        task.await
            .map_err(|error| Problem::unavailable(error.to_string()))?;
    }
    let job = find(ctx, id)?;
    Ok(ok_or_accepted(job.state != OperatorState::Running, job))
}

/// `GET /v1/presplits/{id}`
pub(crate) async fn show(ctx: LeaderContext, Id(id): Id<u64>, _: NoQuery) -> Reply<Presplit> {
    find(&ctx, id).map(Json)
}

fn find(ctx: &LeaderContext, id: u64) -> Result<Presplit, Problem> {
    let progress = ctx.leader_state.presplits.lock().get(id).cloned();
    progress.ok_or_else(|| {
        Problem::not_found(format!(
            "job {id} is unknown to the current placement leader: resubmit the same keys; \
             completed splits are skipped"
        ))
    })
}

fn update_job(ctx: &LeaderContext, id: u64, change: impl FnOnce(&mut Presplit)) {
    ctx.leader_state.presplits.lock().update(id, change);
}

async fn run_job(ctx: LeaderContext, id: u64, keys: BTreeSet<Key>, scatter: bool) {
    let mut failed = split_all(&ctx, id, &keys).await;
    if scatter && failed.is_empty() {
        failed = scatter_all(&ctx, id, &keys).await;
    }
    update_job(&ctx, id, |job| {
        job.state = if failed.is_empty() {
            OperatorState::Done
        } else {
            OperatorState::Failed
        };
        job.failed = failed;
    });
    tracing::info!(job = id, keys = keys.len(), "presplit job finished");
}

/// Splits until every key starts a range. Returns the errors if it gives up.
async fn split_all(ctx: &LeaderContext, id: u64, keys: &BTreeSet<Key>) -> Vec<String> {
    let mut changes = ctx.member.hub().scheduling.subscribe();
    let mut max_done = 0;
    let mut idle_rounds = 0;
    let mut errors = Vec::new();
    loop {
        changes.mark_unchanged();
        let done = presplit::count_done(keys, &ctx.state().map);
        let next = presplit::next_splits(keys, &ctx.state().map);
        update_job(ctx, id, |job| job.split = done);
        if done == keys.len() {
            return Vec::new();
        }

        idle_rounds = if done > max_done { 0 } else { idle_rounds + 1 };
        max_done = max_done.max(done);
        if idle_rounds > MAX_IDLE_ROUNDS {
            errors.push(format!("{} split keys were not applied", keys.len() - done));
            return errors;
        }

        let splits = stream::iter(next)
            .map(|(range, at)| run_operator(ctx, range, OperatorKind::Split { at: Some(at) }))
            .buffer_unordered(MAX_CONCURRENT_OPERATORS);
        errors = splits
            .filter_map(|result| future::ready(result.err()))
            .collect()
            .await;
        if !errors.is_empty() || idle_rounds > 0 {
            // A split failed, or the map does not have the new halves yet.
            let _ = clock::timeout(RETRY_INTERVAL, changes.changed()).await;
        }
    }
}

/// Scatters every range that starts at one of the keys. Returns the errors.
async fn scatter_all(ctx: &LeaderContext, id: u64, keys: &BTreeSet<Key>) -> Vec<String> {
    let ranges: BTreeSet<RangeId> = {
        let state = ctx.state();
        let owners = keys.iter().filter_map(|key| state.map.find(key.as_bytes()));
        owners.map(|range| range.id).collect()
    };
    update_job(ctx, id, |job| job.ranges = ranges.len());

    let scattered = stream::iter(ranges)
        .map(|range| async move {
            let result = scatter_range(ctx, range).await;
            update_job(ctx, id, |job| job.scattered += 1);
            result
        })
        .buffer_unordered(MAX_CONCURRENT_OPERATORS);
    scattered
        .filter_map(|result| future::ready(result.err()))
        .collect()
        .await
}

/// Scatters one range, replanning on failure because a scheduler may have moved it in the meantime.
async fn scatter_range(ctx: &LeaderContext, range: RangeId) -> Result<(), String> {
    let mut attempts = 0;
    // A range that no longer exists needs no scattering.
    while let Some(kind) = plan_scatter(ctx, range) {
        match run_operator(ctx, range, kind).await {
            Err(_) if attempts < MAX_SCATTER_RETRIES => attempts += 1,
            result => return result,
        }
    }
    Ok(())
}

/// Starts an operator and waits for it to end.
async fn run_operator(
    ctx: &LeaderContext,
    range: RangeId,
    kind: OperatorKind,
) -> Result<(), String> {
    let intent = OperatorIntent {
        range,
        kind,
        source: source::PRESPLIT.to_owned(),
        reason: "part of a presplit job".to_owned(),
    };
    let describe = |problem: Problem| format!("range {range}: {}", problem.detail());
    let id = operators::start_operator(ctx, intent)
        .await
        .map_err(describe)?;
    ctx.leader_state.wake();

    if !operators::wait_for_end(ctx, id).await {
        return Err(format!("stopped waiting for operator {id} before it ended"));
    }
    let operator = operators::find(ctx, id).map_err(describe)?;
    match operator.status {
        OperatorStatus::Done => Ok(()),
        other => Err(format!(
            "operator {id}: {}: {}",
            other.name(),
            other.reason().unwrap_or_default()
        )),
    }
}
