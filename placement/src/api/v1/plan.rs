//! `POST /v1/plan`: a dry run of the schedulers with other placement rules, or with stores added,
//! removed or failed. Does not change the cluster.

use std::collections::{BTreeMap, BTreeSet};

use axum::body::Bytes;
use axum::extract::RawQuery;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use holdfast_common::env::blocking;
use holdfast_common::security::acl::Principal;
use holdfast_common::types::ids::StoreId;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::rules::parse_rule;
use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{AdminState, LeaderContext, json, query};
use crate::schedule::dry_run::{
    DryRun, DryRunResult, FailureTarget, PlannedChange, RejectedRemoval, Scenario, StoreSummary,
    Violation,
};

/// Maximum length of each list in the response. Further items are only counted.
const MAX_LISTED: usize = 1_000;

/// Maximum number of dry runs that are running or waiting.
pub(crate) const MAX_PENDING: usize = 16;

/// Limits concurrent dry runs, because each copies the whole cluster state.
static DRY_RUN_PERMITS: Semaphore = Semaphore::const_new(1);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PlanRequest {
    #[serde(default)]
    add_stores: u64,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    remove_stores: Vec<u64>,
    #[serde(default)]
    fail: Vec<String>,
    #[serde(default)]
    set_rules: BTreeMap<String, Value>,
    #[serde(default)]
    delete_rules: Vec<String>,
    bytes_per_second: Option<u64>,
}

/// `POST /v1/plan`
pub(crate) async fn dry_run(
    Extension(ctx): Extension<LeaderContext>,
    Extension(admin): Extension<AdminState>,
    Extension(principal): Extension<Principal>,
    RawQuery(raw_query): RawQuery,
    bytes: Bytes,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let request: PlanRequest = query::parse_body(&bytes)?;
    let rate = request.bytes_per_second;
    let scenario = scenario(request)?;
    let pending = admin.dry_runs.share(principal.id()).reserve(1);
    let pending = pending.ok_or_else(|| Problem::unavailable("too many dry runs; retry later"))?;
    let permit = DRY_RUN_PERMITS
        .acquire()
        .await
        .map_err(|error| Problem::unavailable(error.to_string()))?;
    let prepared = ctx.member.with_view(&ctx.leader_state, |view| {
        let rate = rate.unwrap_or(view.state.settings.move_bytes_per_second);
        view.has_all_reports()
            .then(|| (rate, DryRun::new(view, rate)))
    });
    let unsettled = || {
        Problem::unavailable(
            "the new placement leader has not received heartbeats from all stores yet",
        )
    };
    let (rate, simulator) = prepared.ok_or_else(unsettled)?;
    let result = blocking::run(move || {
        // Hold the permits until the run ends, which may be after the client disconnects.
        let _guards = (pending, permit);
        simulator.run(&scenario)
    })
    .await;
    let report = result
        .map_err(|error| Problem::unavailable(error.to_string()))?
        .map_err(|error| Problem::invalid(error.to_string()))?;
    Ok(Json(plan_json(&report, rate)).into_response())
}

/// Converts a request into the scenario to simulate.
pub(crate) fn scenario(request: PlanRequest) -> Result<Scenario, Problem> {
    let failures = request.fail.iter().map(|spec| parse_failure(spec));
    let rules = request
        .set_rules
        .into_iter()
        .map(|(name, body)| parse_rule(&name, body));
    Ok(Scenario {
        delete_rules: request.delete_rules,
        set_rules: rules.collect::<Result<_, _>>()?,
        add_stores: request.add_stores,
        labels: request.labels,
        remove_stores: request.remove_stores.into_iter().map(StoreId).collect(),
        fail: failures.collect::<Result<_, _>>()?,
    })
}

/// Parses `store=ID` or a label such as `zone=b`.
fn parse_failure(spec: &str) -> Result<FailureTarget, Problem> {
    let (name, value) = spec.split_once('=').ok_or_else(|| {
        Problem::invalid(format!(
            "fail must be store=ID or a label such as zone=a, got {spec:?}"
        ))
    })?;
    if name == "store" {
        return Ok(FailureTarget::Store(StoreId(query::parse_number(
            "fail", value,
        )?)));
    }
    Ok(FailureTarget::Label(name.to_owned(), value.to_owned()))
}

fn plan_json(report: &DryRunResult, rate: u64) -> Value {
    let stores: BTreeSet<&StoreId> = report.before.keys().chain(report.after.keys()).collect();
    let stores = stores.into_iter().map(|store| {
        json!({
            "id": store,
            "before": report.before.get(store).map(load_json),
            "after": report.after.get(store).map(load_json),
        })
    });
    let moves = report.changes.iter().filter(|change| change.is_move());
    json!({
        "converged": report.converged,
        "rounds": report.rounds,
        "refused": report.rejected.iter().map(rejection_json).collect::<Vec<_>>(),
        "rule_problems": report.rule_problems,
        "changes_total": report.changes.len(),
        "moves_total": moves.count(),
        "changes": report.changes.iter().take(MAX_LISTED).map(change_json).collect::<Vec<_>>(),
        "size_bytes": report.bytes(),
        "bytes_per_second": rate,
        "seconds": report.duration.as_secs_f64(),
        "stores": stores.collect::<Vec<_>>(),
        "initial_violations": violations_json(&report.initial_violations),
        "violations": violations_json(&report.final_violations),
        "stuck": report.blocked.iter().take(MAX_LISTED).collect::<Vec<_>>(),
    })
}

fn rejection_json(rejection: &RejectedRemoval) -> Value {
    json!({"store_id": rejection.store, "problems": rejection.problems})
}

fn change_json(change: &PlannedChange) -> Value {
    json!({
        "round": change.round,
        "scheduler": change.scheduler,
        "range_id": change.range,
        "kind": change.kind.name(),
        "change": json::change(&change.kind),
        "size_bytes": change.bytes,
        "why": change.reason,
    })
}

fn load_json(load: &StoreSummary) -> Value {
    json!({"replicas": load.replicas, "leaders": load.leaders, "size_bytes": load.bytes})
}

fn violations_json(violations: &[Violation]) -> Value {
    let items = violations.iter().take(MAX_LISTED).map(|violation| {
        let (range, store) = match violation {
            Violation::NoQuorum(range)
            | Violation::UnderReplicated(range)
            | Violation::PlacementRule(range)
            | Violation::SharedZone(range) => (Some(range), None),
            Violation::DiskNearlyFull(store) => (None, Some(store)),
            Violation::TooFewStores { .. } => (None, None),
        };
        json!({"rule": violation.name(), "range_id": range, "store_id": store})
    });
    json!({"total": violations.len(), "items": items.collect::<Vec<_>>()})
}
