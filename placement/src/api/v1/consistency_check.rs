//! Replica consistency checks: runs a check on demand and renders its report.

use std::time::Duration;

use axum::Json;
use holdfast_api::operator::LogPosition;
use holdfast_api::range as api;
use holdfast_common::proto::consistency_check::{
    CheckOutcome, CheckReport, ConsistencyCheckRequest,
};
use holdfast_common::proto::placement::StepError;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Error as NetError;
use holdfast_common::types::ids::RangeId;

use crate::api::extract::{Id, NoQuery};
use crate::api::problem::Problem;
use crate::api::render;
use crate::api::response::Reply;
use crate::api::state::LeaderContext;

/// Time to wait for a check. After a timeout the check continues, and its result is still reported.
const CHECK_TIMEOUT: Duration = Duration::from_secs(55);

/// `POST /v1/ranges/{id}/check`
pub(crate) async fn run(
    ctx: LeaderContext,
    Id(range): Id<RangeId>,
    _: NoQuery,
) -> Reply<api::CheckReport> {
    let address = ctx.with_view(|view| {
        if view.state.map.get(range).is_none() {
            return Err(Problem::not_found(format!("range {range} not found")));
        }
        let leader = view.leader(range);
        let store = leader.and_then(|leader| view.state.stores.get(&leader.store));
        store.map(|store| store.rpc_address.clone()).ok_or_else(|| {
            Problem::unavailable(format!("the leader of range {range} is currently unknown"))
        })
    })?;

    let request = ConsistencyCheckRequest { range };
    let method = method::STORE_CONSISTENCY_CHECK;
    let response = ctx.member.call(&address, method, &request, CHECK_TIMEOUT);
    let response = response.await.map_err(|error| rpc_problem(&error))?;

    let result: Result<CheckReport, StepError> = proto::decode(&response).map_err(|error| {
        Problem::unavailable(format!("invalid response from the range leader: {error}"))
    })?;
    let report = result.map_err(|error| Problem::unavailable(error.to_string()))?;
    Ok(Json(render_report(&report)))
}

fn rpc_problem(error: &NetError) -> Problem {
    match error {
        error if error.certainly_not_delivered() => Problem::unavailable(error.to_string()),
        error => Problem::outcome_unknown(format!(
            "{error}; the check may still be running, and any divergence will appear in /v1/cluster"
        )),
    }
}

pub(super) fn render_report(report: &CheckReport) -> api::CheckReport {
    let (verdict, suspects) = match &report.outcome {
        CheckOutcome::Consistent => (api::CheckVerdict::Agree, &[][..]),
        CheckOutcome::Inconclusive => (api::CheckVerdict::Open, &[][..]),
        CheckOutcome::Diverged { suspects } => (api::CheckVerdict::Differ, suspects.as_slice()),
    };

    let replicas = report.replicas.iter().map(|result| {
        let checksum = result.checksum.as_ref().ok();
        api::ReplicaCheck {
            replica_id: result.replica.0,
            store_id: result.store.0,
            suspect: suspects.contains(&result.replica),
            rows: checksum.map(|checksum| checksum.rows),
            bytes: checksum.map(|checksum| checksum.bytes),
            checksum: checksum.map(|checksum| format!("{:032x}", checksum.checksum)),
            entry: checksum.map(|checksum| LogPosition {
                term: checksum.applied.term,
                index: checksum.applied.index,
            }),
            epoch: checksum.map(|checksum| render::epoch(checksum.epoch)),
            unknown_reason: result.checksum.as_ref().err().cloned(),
        }
    });
    api::CheckReport {
        range_id: report.range.0,
        verdict,
        index: report.index,
        replicas: replicas.collect(),
    }
}
