//! `POST /v1/plan`: a dry run of the schedulers with other placement rules, or with stores added,
//! removed or failed. Does not change the cluster.

use std::collections::BTreeSet;

use axum::{Extension, Json};
use holdfast_api::plan as api;
use holdfast_api::plan::ViolationKind;
use holdfast_common::env::blocking;
use holdfast_common::security::acl::Principal;
use holdfast_common::security::budget::Budget;
use holdfast_common::types::ids::StoreId;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::rules::remove_response_fields;
use crate::api::extract::{JsonBody, NoQuery, parse_number, parse_value};
use crate::api::problem::Problem;
use crate::api::render;
use crate::api::response::Reply;
use crate::api::state::LeaderContext;
use crate::fsm::rules::Rule;
use crate::schedule::dry_run::{DryRun, DryRunResult, FailureTarget, Scenario, Violation};

/// Maximum length of each list in the response. Further items are only counted.
const MAX_LISTED: usize = 1_000;

/// Maximum number of dry runs that are running or waiting.
pub(crate) const MAX_PENDING: usize = 16;

/// Limits concurrent dry runs, because each copies the whole cluster state.
static DRY_RUN_PERMITS: Semaphore = Semaphore::const_new(1);

/// `POST /v1/plan`
pub(crate) async fn dry_run(
    ctx: LeaderContext,
    Extension(dry_runs): Extension<Budget>,
    Extension(principal): Extension<Principal>,
    _: NoQuery,
    JsonBody(mut body): JsonBody<Value>,
) -> Reply<api::Plan> {
    if let Some(Value::Object(rules)) = body.get_mut("set_rules") {
        rules.values_mut().for_each(remove_response_fields);
    }
    let request: api::PlanRequest = parse_value(body)?;
    let rate = request.bytes_per_second;
    let scenario = scenario(request)?;

    let pending = dry_runs.share(principal.id()).reserve(1);
    let pending = pending.ok_or_else(|| Problem::unavailable("too many dry runs; retry later"))?;
    let permit = DRY_RUN_PERMITS
        .acquire()
        .await
        .map_err(|error| Problem::unavailable(error.to_string()))?;

    let prepared = ctx.with_view(|view| {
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
    Ok(Json(render_plan(report, rate)))
}

/// Converts a request into the scenario to simulate.
pub(crate) fn scenario(request: api::PlanRequest) -> Result<Scenario, Problem> {
    let failures = request.fail.iter().map(|spec| parse_failure(spec));
    let rules = request
        .set_rules
        .into_iter()
        .map(|(name, spec)| Rule::new(&name, spec));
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
        return Ok(FailureTarget::Store(StoreId(parse_number("fail", value)?)));
    }
    Ok(FailureTarget::Label(name.to_owned(), value.to_owned()))
}

fn render_plan(report: DryRunResult, bytes_per_second: u64) -> api::Plan {
    let stores: BTreeSet<&StoreId> = report.before.keys().chain(report.after.keys()).collect();
    let stores = stores.into_iter().map(|store| api::PlannedStore {
        id: store.0,
        before: report.before.get(store).copied(),
        after: report.after.get(store).copied(),
    });

    let moves = report.changes.iter().filter(|change| change.is_move());
    let changes = report.changes.iter().map(|change| api::PlannedChange {
        round: change.round,
        scheduler: change.scheduler.clone(),
        range_id: change.range.0,
        kind: change.kind.change_kind(),
        change: render::change(&change.kind),
        size_bytes: change.bytes,
        why: change.reason.clone(),
    });

    api::Plan {
        converged: report.converged,
        rounds: report.rounds,
        changes_total: report.changes.len(),
        moves_total: moves.count(),
        changes: changes.take(MAX_LISTED).collect(),
        size_bytes: report.bytes(),
        bytes_per_second,
        seconds: report.duration.as_secs_f64(),
        stores: stores.collect(),
        refused: report.rejected,
        rule_problems: report.rule_problems,
        initial_violations: render_violations(&report.initial_violations),
        violations: render_violations(&report.final_violations),
        stuck: report.blocked.into_iter().take(MAX_LISTED).collect(),
    }
}

fn render_violations(violations: &[Violation]) -> api::Violations {
    let items = violations.iter().take(MAX_LISTED).map(|violation| {
        let (rule, range_id, store_id) = match violation {
            Violation::NoQuorum(id) => (ViolationKind::NoQuorum, Some(id.0), None),
            Violation::UnderReplicated(id) => (ViolationKind::UnderReplicated, Some(id.0), None),
            Violation::PlacementRule(id) => (ViolationKind::PlacementRule, Some(id.0), None),
            Violation::SharedZone(id) => (ViolationKind::SharedZone, Some(id.0), None),
            Violation::DiskNearlyFull(id) => (ViolationKind::DiskNearlyFull, None, Some(id.0)),
            Violation::TooFewStores { .. } => (ViolationKind::TooFewStores, None, None),
        };
        api::Violation {
            rule,
            range_id,
            store_id,
        }
    });
    api::Violations {
        total: violations.len(),
        items: items.collect(),
    }
}
