//! `POST /v1/plan`: a dry run of the schedulers with other placement rules, or with stores added,
//! removed or failed. Does not change the cluster.

use axum::{Extension, Json};
use holdfast_api::plan as api;
use holdfast_common::env::blocking;
use holdfast_common::security::acl::Principal;
use holdfast_common::security::budget::Budget;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::rules::remove_response_fields;
use crate::api::extract::{JsonBody, NoQuery, parse_value};
use crate::api::problem::Problem;
use crate::api::response::Reply;
use crate::api::state::LeaderContext;
use crate::cluster::view::AWAITING_HEARTBEATS;
use crate::schedule::dry_run::DryRun;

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

    let pending = dry_runs.share(principal.id()).reserve(1);
    let pending = pending.ok_or_else(|| Problem::unavailable("too many dry runs; retry later"))?;
    let permit = DRY_RUN_PERMITS
        .acquire()
        .await
        .map_err(|error| Problem::unavailable(error.to_string()))?;

    let simulator = ctx.with_view(|view| view.has_all_reports().then(|| DryRun::new(view)));
    let simulator = simulator.ok_or_else(|| Problem::unavailable(AWAITING_HEARTBEATS))?;

    let result = blocking::run(move || {
        // Hold the permits until the run ends, which may be after the client disconnects.
        let _guards = (pending, permit);
        simulator.run(&request)
    })
    .await;
    let plan = result.map_err(|error| Problem::unavailable(error.to_string()))?;
    plan.map(Json).map_err(Problem::invalid)
}
