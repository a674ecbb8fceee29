//! Handlers for unsafe recovery of ranges that have permanently lost their quorum. See
//! `docs/operations/unsafe-recovery.md`.
//!
//! The request declares some stores *lost*. The handler asks the other stores for their replicas of
//! the affected ranges, the *survivors*. For each range, it then starts an operator that rebuilds
//! the range from the survivor with the newest log.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::response::{IntoResponse, Response};
use futures::future::join_all;
use holdfast_api::recovery::{RangeRecovery, Recovery, RecoveryRequest, RecoveryVerdict, Survivor};
use holdfast_common::env::clock;
use holdfast_common::proto::recovery::{
    MAX_STATUS_RANGES, RecoveryStatusRequest, RecoveryStatusResponse,
};
use holdfast_common::proto::{self, method};
use holdfast_common::types::ids::{OperatorId, RangeId, StoreId};
use holdfast_common::types::revision::Revision;

use super::operators::{self};
use crate::api::extract::{Id, JsonBody, RunMode};
use crate::api::problem::Problem;
use crate::api::render;
use crate::api::response::ok_or_accepted;
use crate::api::state::LeaderContext;
use crate::cluster::view::StoreHealth;
use crate::coordinator::member::Member;
use crate::operator::{OperatorIntent, OperatorKind, RecoverySpec, SYSTEM_RANGE, source};
use crate::recovery::unsafe_recovery::{
    RangeAssessment, RecoveryDecision, SurvivorReports, affected_ranges, assess, check_lost_stores,
    plan_empty_ranges, plan_sequencer,
};
use crate::schedule::{Proposal, StoreScore, decision};

/// Timeout for a store's report of its surviving replicas.
const STORE_QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Pause between two attempts of `recover_ranges_of_survivors`.
const SURVIVOR_INTERVAL: Duration = Duration::from_millis(500);

/// Scheduler name under which recoveries appear in the decision log.
const DECISION_SOURCE: &str = "recovery";

/// Warning included in every plan.
const DATA_LOSS_WARNING: &str = "acknowledged writes that reached no surviving replica are lost, \
    and unacknowledged writes may appear; data on the lost stores is abandoned, and is destroyed \
    if they return; all earlier revisions are compacted";

/// Reason given for a range without a surviving replica.
const NO_SURVIVOR_REASON: &str =
    "no replica with data remains; create_empty recreates the range without data";

/// `POST /v1/ranges/{id}/recover`
pub(crate) async fn recover_range(
    ctx: LeaderContext,
    Id(id): Id<RangeId>,
    mode: RunMode,
    JsonBody(request): JsonBody<RecoveryRequest>,
) -> Result<Response, Problem> {
    if id != SYSTEM_RANGE && ctx.state().map.get(id).is_none() {
        return Err(Problem::not_found(format!("range {id} not found")));
    }
    recover(&ctx, Some(id), mode, request).await
}

/// `POST /v1/recover`: recovers every range that lost its quorum with the given stores.
pub(crate) async fn recover_all(
    ctx: LeaderContext,
    mode: RunMode,
    JsonBody(request): JsonBody<RecoveryRequest>,
) -> Result<Response, Problem> {
    recover(&ctx, None, mode, request).await
}

/// Completes `holdfast server recover`, which continues a cluster on its surviving servers and
/// gives up the stores of the others. This loop recovers the ranges that are left without a quorum.
/// It keeps looking, because the survivors' logs may hold splits that the range map lacks.
pub(crate) async fn recover_ranges_of_survivors(member: Arc<Member>) -> Infallible {
    loop {
        clock::sleep(SURVIVOR_INTERVAL).await;
        // This ID is set only in a cluster that has been through that command.
        if !member.state().recovery.first_new_store.is_some() {
            continue;
        }

        let lost = member.state().abandoned_stores();
        let Some(leader_state) = member.leader_state().ok().filter(|_| !lost.is_empty()) else {
            continue;
        };
        let ctx = LeaderContext {
            member: member.clone(),
            leader_state,
        };
        let mode = RunMode {
            wait: false,
            dry_run: false,
        };
        let request = RecoveryRequest {
            lost_stores: lost.iter().map(|store| store.0).collect(),
            create_empty: false,
        };
        if let Err(problem) = recover(&ctx, None, mode, request).await {
            tracing::warn!(error = problem.detail(), "cannot recover the ranges yet");
        }
    }
}

/// Plans the recovery of the range `only`, or else of all affected ranges, and starts its operators
/// unless this is a dry run.
async fn recover(
    ctx: &LeaderContext,
    only: Option<RangeId>,
    RunMode { wait, dry_run }: RunMode,
    request: RecoveryRequest,
) -> Result<Response, Problem> {
    let lost = request.lost_stores.into_iter().map(StoreId).collect();
    let assessments = assess_ranges(ctx, only, &lost, request.create_empty).await?;
    let mut plan = Recovery {
        items: assessments.iter().map(render_assessment).collect(),
        warning: DATA_LOSS_WARNING.to_owned(),
        operators: None,
        state: None,
    };
    if dry_run {
        return Ok(Json(plan).into_response());
    }

    // A request for one range fails if that range cannot be recovered. A request for all ranges
    // skips such a range.
    if let (Some(_), [assessment, ..]) = (only, assessments.as_slice()) {
        match &assessment.decision {
            RecoveryDecision::Recover(_) => {}
            RecoveryDecision::HasQuorum(reason) | RecoveryDecision::Blocked(reason) => {
                return Err(Problem::conflict(reason.clone()));
            }
            RecoveryDecision::NoSurvivor => return Err(Problem::conflict(NO_SURVIVOR_REASON)),
        }
    }

    let mut started = Vec::new();
    for (assessment, item) in assessments.iter().zip(&mut plan.items) {
        if let RecoveryDecision::Recover(recovery) = &assessment.decision {
            let id = start_recovery(ctx, assessment, recovery).await?;
            item.operator_id = Some(id.0);
            started.push(id);
        }
    }
    ctx.leader_state.wake();

    let mut all_ended = wait;
    for id in started.iter().filter(|_| wait) {
        all_ended &= operators::wait_for_end(ctx, *id).await;
    }

    let found = started.iter().flat_map(|id| operators::find(ctx, *id));
    let operators: Vec<_> = found.map(|found| render::operator(&found)).collect();
    plan.state = only.and(operators.first()).map(|operator| operator.state);
    plan.operators = Some(operators);
    Ok(ok_or_accepted(all_ended, plan))
}

/// Queries the surviving stores and assesses each range from their reports.
async fn assess_ranges(
    ctx: &LeaderContext,
    only: Option<RangeId>,
    lost: &BTreeSet<StoreId>,
    create_empty: bool,
) -> Result<Vec<RangeAssessment>, Problem> {
    let prepared = ctx.with_view(|view| {
        check_lost_stores(lost, view)?;
        let mut ranges = affected_ranges(lost, view);
        if let Some(only) = only {
            // The recovery of a user range needs a working sequencer. So if the system range is
            // affected too, assess it after the requested range.
            ranges.retain(|range| *range == SYSTEM_RANGE && *range != only);
            ranges.insert(0, only);
        }
        let up = view.state.present_stores().filter(|store| {
            !lost.contains(&store.id) && view.store_health(store.id) == StoreHealth::Up
        });
        let up: Vec<_> = up
            .map(|store| (store.id, store.rpc_address.clone()))
            .collect();
        Ok::<_, String>((ranges, up))
    });
    let (ranges, up) = prepared.map_err(Problem::conflict)?;

    let queries = up
        .iter()
        .map(|(store, address)| query_survivors(ctx, *store, address, &ranges));
    let mut reports = SurvivorReports::new();
    let mut last_revision = Revision::ZERO;
    for (store, response) in join_all(queries).await.into_iter().flatten() {
        last_revision = last_revision.max(response.last_revision);
        reports.insert(store, response.replicas);
    }

    let assessments = ctx.with_view(|view| {
        // Check again, because a store may have returned during the queries.
        check_lost_stores(lost, view)?;
        let mut assessments = assess(&ranges, lost, &reports, view);
        if create_empty {
            plan_empty_ranges(&mut assessments, lost, view);
        }
        plan_sequencer(&mut assessments, last_revision, lost, view);
        Ok::<_, String>(assessments)
    });
    assessments.map_err(Problem::conflict)
}

/// Returns a store's surviving replicas of `ranges`, or `None` if it does not respond.
async fn query_survivors(
    ctx: &LeaderContext,
    store: StoreId,
    address: &str,
    ranges: &[RangeId],
) -> Option<(StoreId, RecoveryStatusResponse)> {
    let mut survivors = RecoveryStatusResponse::default();
    for ranges in ranges.chunks(MAX_STATUS_RANGES) {
        let ranges = ranges.to_vec();
        let request = (store, RecoveryStatusRequest { ranges });
        let member = &ctx.member;
        let method = method::STORE_RECOVERY_STATUS;
        let response = member.call(address, method, &request, STORE_QUERY_TIMEOUT);
        let response = response.await.map_err(|error| {
            let store = ctx.state().store_name(store);
            tracing::warn!(%store, %error, "failed to query store for surviving replicas");
        });

        let response: RecoveryStatusResponse = proto::decode(&response.ok()?).ok()?;
        survivors.replicas.extend(response.replicas);
        survivors.last_revision = response.last_revision;
    }
    Some((store, survivors))
}

/// Starts the recovery of one range, and records it in the log and the decision log.
async fn start_recovery(
    ctx: &LeaderContext,
    assessment: &RangeAssessment,
    recovery: &RecoverySpec,
) -> Result<OperatorId, Problem> {
    let range = assessment.range;
    let kind = OperatorKind::Recover(Box::new(recovery.clone()));
    let name = |store: &StoreId| ctx.state().store_name(*store);
    let lost = Vec::from_iter(recovery.lost_stores.iter().map(name)).join(", ");
    let store = name(&recovery.survivor.store);
    let last = recovery.log_end;
    // A survivor without an ID means that no replica is left, and names only a store.
    let reason = if recovery.survivor.id.is_some() {
        format!(
            "stores {lost} were declared lost; the replica on store {store} has the newest log, \
             {last}"
        )
    } else {
        format!(
            "stores {lost} were declared lost and no replica remains; recreating the range empty \
             on store {store}"
        )
    };

    let intent = OperatorIntent {
        range,
        kind: kind.clone(),
        source: source::ADMIN.to_owned(),
        reason: reason.clone(),
    };
    let started = operators::start_operator(ctx, intent).await;
    let verdict = match &started {
        Ok(id) => decision::DecisionOutcome::Started(*id),
        Err(problem) => decision::DecisionOutcome::Rejected(problem.detail().to_owned()),
    };
    tracing::warn!(
        %range,
        reason,
        lag_entries = ?assessment.lag_entries,
        ?verdict,
        "unsafe recovery: {DATA_LOSS_WARNING}"
    );

    // The decision log has a score for each candidate store. Use the survivor's rank.
    let ranked = assessment.survivors.iter().enumerate();
    let scores = ranked.map(|(rank, (store, _))| StoreScore {
        store: *store,
        score: rank as f64,
    });
    let proposal = Proposal {
        range,
        change: Some(kind),
        reason,
        scores: scores.collect(),
    };
    let decisions = &mut ctx.leader_state.scheduling.lock().decisions;
    decisions.record(DECISION_SOURCE, proposal, verdict, clock::wall_ms());
    started
}

fn render_assessment(assessment: &RangeAssessment) -> RangeRecovery {
    let no_survivor = Some(NO_SURVIVOR_REASON);
    let (verdict, reason, chosen) = match &assessment.decision {
        RecoveryDecision::HasQuorum(reason) => (RecoveryVerdict::HasQuorum, Some(&**reason), None),
        RecoveryDecision::Blocked(reason) => (RecoveryVerdict::Wait, Some(&**reason), None),
        RecoveryDecision::NoSurvivor => (RecoveryVerdict::Gone, no_survivor, None),
        RecoveryDecision::Recover(spec) if spec.survivor.id.is_some() => {
            (RecoveryVerdict::Recover, None, Some(spec))
        }
        RecoveryDecision::Recover(spec) => {
            (RecoveryVerdict::RecreateEmpty, no_survivor, Some(spec))
        }
    };

    let survivors = assessment.survivors.iter().map(|(store, found)| Survivor {
        store_id: store.0,
        replica_id: found.replica.0,
        log_end: render::log_end(found.log_end),
    });
    RangeRecovery {
        range_id: assessment.range.0,
        span: render::span(&assessment.span),
        verdict,
        reason: reason.map(str::to_owned),
        keeps: chosen.map(|spec| render::span(&spec.span)),
        from_store: chosen.map(|spec| spec.survivor.store.0),
        survivors: survivors.collect(),
        last_known_lag_entries: assessment.lag_entries,
        operator_id: None,
    }
}
