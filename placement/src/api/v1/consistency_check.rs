//! Replica consistency checks: runs a check on demand and renders its report.

use std::time::Duration;

use axum::extract::{Path, RawQuery};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use holdfast_common::env::clock;
use holdfast_common::proto::consistency_check::{
    CheckOutcome, CheckReport, ConsistencyCheckRequest, ReplicaCheckResult,
};
use holdfast_common::proto::placement::StepError;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Error as NetError, Lane};
use holdfast_common::types::ids::RangeId;
use serde_json::{Value, json};

use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::{LeaderContext, query};

/// Time to wait for a check. After a timeout the check continues, and its result is still reported.
const CHECK_TIMEOUT: Duration = Duration::from_secs(55);

/// `POST /v1/ranges/{id}/check`
pub(crate) async fn check_range(
    Extension(ctx): Extension<LeaderContext>,
    Path(id): Path<String>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    Query::parse(raw_query.as_deref(), &[])?;
    let range = RangeId(query::parse_number("id", &id)?);
    let address = ctx.member.with_view(&ctx.leader_state, |view| {
        if view.state.map.get(range).is_none() {
            return Err(Problem::not_found(format!("range {range} not found")));
        }
        let leader = view.leader(range);
        let store = leader.and_then(|leader| view.state.stores.get(&leader.store));
        store.map(|store| store.rpc_address.clone()).ok_or_else(|| {
            Problem::unavailable(format!("the leader of range {range} is currently unknown"))
        })
    })?;
    let (body, deadline) = (
        proto::encode(&ConsistencyCheckRequest { range }),
        clock::now() + CHECK_TIMEOUT,
    );
    let client = &ctx.member.client;
    let response = client
        .call(
            &address,
            Lane::Fast,
            method::STORE_CONSISTENCY_CHECK,
            body,
            deadline,
        )
        .await;
    let response = response.map_err(|error| rpc_problem(&error))?;
    let result: Result<CheckReport, StepError> = proto::decode(&response).map_err(|error| {
        Problem::unavailable(format!("invalid response from the range leader: {error}"))
    })?;
    match result {
        Ok(report) => Ok(Json(report_json(&report)).into_response()),
        Err(error) => Err(Problem::unavailable(error.to_string())),
    }
}

fn rpc_problem(error: &NetError) -> Problem {
    match error {
        error if error.certainly_not_delivered() => Problem::unavailable(error.to_string()),
        error => Problem::outcome_unknown(format!(
            "{error}; the check may still be running, and any divergence will appear in /v1/cluster"
        )),
    }
}

pub(super) fn report_json(report: &CheckReport) -> Value {
    let (verdict, suspects) = match &report.outcome {
        CheckOutcome::Consistent => ("agree", &[][..]),
        CheckOutcome::Inconclusive => ("open", &[][..]),
        CheckOutcome::Diverged { suspects } => ("differ", suspects.as_slice()),
    };
    let replicas = report.replicas.iter().map(|member| {
        let ReplicaCheckResult {
            replica,
            store,
            checksum: result,
        } = member;
        let checksum = result.as_ref().ok();
        json!({
            "replica_id": replica,
            "store_id": store,
            "suspect": suspects.contains(replica),
            "rows": checksum.map(|checksum| checksum.rows),
            "bytes": checksum.map(|checksum| checksum.bytes),
            "checksum": checksum.map(|checksum| format!("{:032x}", checksum.checksum)),
            "entry": checksum.map(|checksum| json!({
                "term": checksum.applied.term,
                "index": checksum.applied.index,
            })),
            "epoch": checksum.map(|checksum| json!({
                "bounds": checksum.epoch.bounds,
                "membership": checksum.epoch.membership,
            })),
            "unknown_reason": result.as_ref().err(),
        })
    });
    json!({
        "range_id": report.range,
        "verdict": verdict,
        "index": report.index,
        "replicas": replicas.collect::<Vec<_>>(),
    })
}
