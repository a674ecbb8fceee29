//! Handlers for unsafe recovery of ranges that have permanently lost their quorum. See
//! `docs/operations/unsafe-recovery.md`.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{Path, RawQuery};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::proto::recovery::{
    MAX_STATUS_RANGES, RecoveryStatusRequest, RecoveryStatusResponse,
};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::{OperatorId, RangeId, StoreId};
use holdfast_common::types::revision::Revision;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::operators::{self, ADMIN_SOURCE};
use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{LeaderContext, json, query};
use crate::cluster::view::StoreHealth;
use crate::operator::{OperatorIntent, OperatorKind, SYSTEM_RANGE};
use crate::recovery::unsafe_recovery::{
    RangeAssessment, RecoveryDecision, SurvivorReports, affected_ranges, assess, check_lost_stores,
    plan_empty_ranges, plan_sequencer,
};
use crate::schedule::{Proposal, StoreScore, decision};

/// Timeout for a store's report of its surviving replicas.
const STORE_QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Scheduler name under which recoveries appear in the decision log.
const DECISION_SOURCE: &str = "recovery";

/// Warning included in every plan.
const DATA_LOSS_WARNING: &str = "acknowledged writes that reached no surviving replica are lost, \
    and unacknowledged writes may appear; data on the lost stores is abandoned, and is destroyed \
    if they return; all earlier revisions are compacted";

/// Reason given for a range without a surviving replica.
const NO_SURVIVOR_REASON: &str =
    "no replica with data remains; create_empty recreates the range without data";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct UnsafeRecoveryRequest {
    lost_stores: Vec<u64>,
    #[serde(default)]
    create_empty: bool,
}

/// `POST /v1/ranges/{id}/recover`
pub(crate) async fn recover_range(
    Extension(ctx): Extension<LeaderContext>,
    Path(id): Path<String>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    let id = RangeId(query::parse_number("id", &id)?);
    if id != SYSTEM_RANGE && ctx.member.group.shared().state().map.get(id).is_none() {
        return Err(Problem::not_found(format!("range {id} not found")));
    }
    recover(&ctx, Some(id), raw_query.as_deref(), &bytes).await
}

/// `POST /v1/recover`: recovers every range that lost its quorum with the given stores.
pub(crate) async fn recover_all(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    recover(&ctx, None, raw_query.as_deref(), &bytes).await
}

async fn recover(
    ctx: &LeaderContext,
    only: Option<RangeId>,
    raw_query: Option<&str>,
    bytes: &Bytes,
) -> Result<Response, Problem> {
    let query = Query::parse(raw_query, &["wait", "dry_run"])?;
    let (wait, dry_run) = (query.flag("wait")?, query.flag("dry_run")?);
    let UnsafeRecoveryRequest {
        lost_stores,
        create_empty,
    } = query::parse_body(bytes)?;
    let lost: BTreeSet<StoreId> = lost_stores.into_iter().map(StoreId).collect();
    let assessments = assess_ranges(ctx, only, &lost, create_empty).await?;
    if dry_run {
        return Ok(Json(plan_json(&assessments, &[])).into_response());
    }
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
    for assessment in &assessments {
        if let RecoveryDecision::Recover(_) = assessment.decision {
            started.push((assessment.range, start_recovery(ctx, assessment).await?));
        }
    }
    ctx.leader_state.wake();
    let mut all_ended = wait;
    for (_, id) in started.iter().filter(|_| wait) {
        all_ended &= operators::wait_for_end(ctx, *id).await;
    }
    let status = if all_ended {
        StatusCode::OK
    } else {
        StatusCode::ACCEPTED
    };
    let mut response = plan_json(&assessments, &started);
    let operators = started
        .iter()
        .filter_map(|(_, id)| Some(json::operator(&operators::find(ctx, *id).ok()?)));
    response["operators"] = operators.collect::<Vec<_>>().into();
    if let (Some(_), Some(operator)) = (only, response["operators"].get(0)) {
        response["state"] = operator["state"].clone();
    }
    Ok((status, Json(response)).into_response())
}

/// Queries the surviving stores and assesses each range from their reports.
async fn assess_ranges(
    ctx: &LeaderContext,
    only: Option<RangeId>,
    lost: &BTreeSet<StoreId>,
    create_empty: bool,
) -> Result<Vec<RangeAssessment>, Problem> {
    let prepared = ctx.member.with_view(&ctx.leader_state, |view| {
        check_lost_stores(lost, view)?;
        let mut ranges = affected_ranges(lost, view);
        if let Some(only) = only {
            // The recovery of a user range needs a working sequencer.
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
    let (mut reports, mut last_revision) = (SurvivorReports::new(), Revision::ZERO);
    for (store, response) in join_all(queries).await.into_iter().flatten() {
        last_revision = last_revision.max(response.last_revision);
        reports.insert(store, response.replicas);
    }
    let assessments = ctx.member.with_view(&ctx.leader_state, |view| {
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
        let request = RecoveryStatusRequest {
            ranges: ranges.to_vec(),
        };
        let (body, deadline) = (proto::encode(&request), clock::now() + STORE_QUERY_TIMEOUT);
        let client = &ctx.member.client;
        let response = client
            .call(
                address,
                Lane::Fast,
                method::STORE_RECOVERY_STATUS,
                body,
                deadline,
            )
            .await;
        let response = response.map_err(
            |error| tracing::warn!(%store, %error, "failed to query store for surviving replicas"),
        );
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
) -> Result<OperatorId, Problem> {
    let RecoveryDecision::Recover(recovery) = &assessment.decision else {
        return Err(Problem::conflict("nothing to recover"));
    };
    let (range, kind) = (assessment.range, OperatorKind::Recover(recovery.clone()));
    let lost: Vec<u64> = recovery.lost_stores.iter().map(|store| store.0).collect();
    let (store, last) = (recovery.survivor.store, recovery.log_end);
    let reason = if recovery.survivor.id.is_some() {
        format!(
            "stores {lost:?} were declared lost; the replica on store {store} has the newest log, \
             {last}"
        )
    } else {
        format!(
            "stores {lost:?} were declared lost and no replica remains; recreating the range empty \
             on store {store}"
        )
    };
    let intent = OperatorIntent {
        range,
        kind: kind.clone(),
        source: ADMIN_SOURCE.to_owned(),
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
    let scores = assessment
        .survivors
        .iter()
        .enumerate()
        .map(|(rank, (store, _))| StoreScore {
            store: *store,
            score: rank as f64,
        });
    let proposal = Proposal {
        range,
        change: Some(kind),
        reason,
        scores: scores.collect(),
    };
    let now = clock::wall_ms();
    ctx.leader_state
        .scheduling()
        .decisions
        .record(DECISION_SOURCE, proposal, verdict, now);
    started
}

fn plan_json(assessments: &[RangeAssessment], started: &[(RangeId, OperatorId)]) -> Value {
    let items = assessments.iter().map(|assessment| {
        let operator = started.iter().find(|(range, _)| *range == assessment.range);
        let mut item = assessment_json(assessment);
        item["operator_id"] = json!(operator.map(|(_, id)| id));
        item
    });
    json!({"items": items.collect::<Vec<_>>(), "warning": DATA_LOSS_WARNING})
}

fn assessment_json(assessment: &RangeAssessment) -> Value {
    let mut item = Map::new();
    json::put_span(&mut item, &assessment.span);
    let (verdict, reason, chosen) = match &assessment.decision {
        RecoveryDecision::HasQuorum(reason) => ("has_quorum", Some(reason.clone()), None),
        RecoveryDecision::Blocked(reason) => ("wait", Some(reason.clone()), None),
        RecoveryDecision::NoSurvivor => ("gone", Some(NO_SURVIVOR_REASON.to_owned()), None),
        RecoveryDecision::Recover(recovery) if recovery.survivor.id.is_some() => {
            ("recover", None, Some(recovery))
        }
        RecoveryDecision::Recover(recovery) => (
            "recreate_empty",
            Some(NO_SURVIVOR_REASON.to_owned()),
            Some(recovery),
        ),
    };
    if let Some(recovery) = chosen {
        let mut kept_span = Map::new();
        json::put_span(&mut kept_span, &recovery.span);
        item.insert("keeps".to_owned(), Value::Object(kept_span));
    }
    let survivors = assessment.survivors.iter().map(|(store, survivor)| {
        json!({"store_id": store, "replica_id": survivor.replica,
               "log_end": {"term": survivor.log_end.term, "index": survivor.log_end.index}})
    });
    let fields = json!({
        "range_id": assessment.range,
        "verdict": verdict,
        "reason": reason,
        "from_store": chosen.map(|recovery| recovery.survivor.store),
        "survivors": survivors.collect::<Vec<_>>(),
        "last_known_lag_entries": assessment.lag_entries,
    });
    item.extend(fields.as_object().cloned().unwrap_or_default());
    Value::Object(item)
}
