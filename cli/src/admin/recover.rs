//! `holdfast range recover`: unsafe recovery of ranges that have permanently lost quorum.

use clap::Args;
use reqwest::Method;
use serde_json::{Value, json};

use super::wait::wait_for_operator;
use super::{cell, key_cell};
use crate::api::ApiClient;
use crate::args::ChangeArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// Range ID [default: all ranges that lost quorum because of the lost stores]
    id: Option<u64>,
    /// ID of a permanently lost store; repeat for every lost store
    #[arg(long = "lost-store", required = true, value_name = "STORE")]
    lost_stores: Vec<u64>,
    /// Recreate ranges that have no surviving replica as empty ranges
    #[arg(long)]
    create_empty: bool,
    /// Show which surviving replicas would be used and what may be lost, without recovering
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    change: ChangeArgs,
}

pub(super) async fn run(args: RecoverArgs) -> CliResult {
    let path = match args.id {
        Some(id) => format!("/v1/ranges/{id}/recover"),
        None => "/v1/recover".to_owned(),
    };
    let query = if args.dry_run { "?dry_run=true" } else { "" };
    let api = args.change.admin.api()?;
    let body = json!({"lost_stores": args.lost_stores, "create_empty": args.create_empty});
    let mut response = api
        .send_json(Method::POST, &format!("{path}{query}"), &body)
        .await?;
    let wait_result = if args.change.no_wait {
        Ok(())
    } else {
        wait_for_operators(&api, &mut response).await
    };
    // Print the potential data loss even if waiting for the operators failed.
    match args.change.admin.output {
        OutputFormat::Json => output::json(&response)?,
        OutputFormat::Table => print_report(&response)?,
    }
    wait_result?;
    let unrecovered = count_unrecovered(&response);
    if unrecovered == 0 {
        return Ok(());
    }
    Err(CliError::new(
        ExitKind::PreconditionFailed,
        format!("{unrecovered} ranges could not be recovered"),
    ))
}

/// Waits for every recovery operator to finish and records its final state in `response`. An
/// operator that the placement driver no longer knows finished while this was waiting for others,
/// and keeps its original entry.
async fn wait_for_operators(api: &ApiClient, response: &mut Value) -> CliResult {
    let operators = response.get_mut("operators").and_then(Value::as_array_mut);
    for operator in operators.into_iter().flatten() {
        match wait_for_operator(api, operator.clone()).await {
            Ok(finished) => *operator = finished,
            Err(error) if error.kind() == ExitKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    let first = response["operators"][0]["state"].clone();
    if let Some(state) = response.get_mut("state") {
        *state = first;
    }
    Ok(())
}

/// Counts the ranges that cannot be recovered or whose recovery failed.
fn count_unrecovered(response: &Value) -> usize {
    let verdicts = response["items"].as_array().into_iter().flatten();
    let stuck = verdicts.filter(|item| matches!(item["verdict"].as_str(), Some("gone" | "wait")));
    let operators = response["operators"].as_array().into_iter().flatten();
    let failed = operators
        .filter(|operator| !matches!(operator["state"].as_str(), Some("done" | "running")));
    stuck.count() + failed.count()
}

fn print_report(response: &Value) -> CliResult {
    for item in response["items"].as_array().into_iter().flatten() {
        output::line(format_item(item))?;
    }
    output::line(format!("warning: {}", cell(&response["warning"])))
}

fn format_item(item: &Value) -> String {
    let range = if item["system"] == true {
        format!("range {} (sequencer)", cell(&item["range_id"]))
    } else {
        format!(
            "range {} [{}, {})",
            cell(&item["range_id"]),
            key_cell(item, "start"),
            key_cell(item, "end")
        )
    };
    if item["verdict"] == "recreate_empty" {
        return format!(
            "{range}: recreate empty on store {}",
            cell(&item["from_store"])
        );
    }
    if item["verdict"] != "recover" {
        return format!(
            "{range}: {}: {}",
            cell(&item["verdict"]),
            cell(&item["reason"])
        );
    }
    let best = &item["survivors"][0]["log_end"];
    let lag = match item["last_known_lag_entries"].as_u64() {
        Some(entries) => {
            format!(", {entries} entries behind the lost leader at its last heartbeat")
        }
        None => String::new(),
    };
    format!(
        "{range}: recover from the replica on store {} (last log index {}, term {}){lag}",
        cell(&item["from_store"]),
        cell(&best["index"]),
        cell(&best["term"])
    )
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};

    use super::*;
    use crate::api::AuthArgs;

    #[test]
    fn unrecovered_ranges_are_counted() {
        let response = json!({
            "items": [{"verdict": "recover"}, {"verdict": "has_quorum"}, {"verdict": "gone"}],
                            "operators": [{"state": "done"}, {"state": "failed"}]});
        assert_eq!(count_unrecovered(&response), 2);
    }

    #[tokio::test]
    async fn expired_operator_does_not_abort_the_wait() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let done = || async { Json(json!({"id": 2, "state": "done"})) };
        let not_found = (
            reqwest::StatusCode::NOT_FOUND,
            Json(json!({"code": "not_found"})),
        );
        let routes = Router::new()
            .route("/v1/operators/2", get(done))
            .fallback(not_found);
        tokio::spawn(async move { axum::serve(listener, routes).await });
        let api = ApiClient::new(&url, &AuthArgs::default()).unwrap();
        let running = |id: u64| json!({"id": id, "state": "running"});
        let mut response = json!({"operators": [running(1), running(2)]});
        wait_for_operators(&api, &mut response).await.unwrap();
        assert_eq!(response["operators"][1]["state"], "done");
        assert_eq!(count_unrecovered(&response), 0);
    }
}
