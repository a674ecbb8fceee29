//! Waiting for long-running admin operations to finish.
//!
//! The placement driver runs an operation independently of the waiting client. A member restart or
//! a leader change aborts neither the operation nor the wait.

use std::time::Duration;

use holdfast_common::env::clock;
use indicatif::{ProgressBar, ProgressStyle};
use reqwest::Method;
use serde_json::Value;

use super::cell;
use crate::api::ApiClient;
use crate::args::ChangeArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

/// Initial and maximum delay between polls. The delay doubles after each poll.
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// Timeout for a single poll request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Time without a successful response after which the wait is abandoned.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Submits a request that creates an operator and waits for the operator to finish, unless
/// `--no-wait` is set. Fails if the operator failed, was cancelled or timed out.
pub(super) async fn run_operator(args: &ChangeArgs, path: &str, body: &Value) -> CliResult {
    let api = args.admin.api()?;
    let progress = ProgressBar::new_spinner().with_style(
        ProgressStyle::with_template("{spinner} {msg} {elapsed}").map_err(anyhow::Error::from)?,
    );
    progress.enable_steady_tick(Duration::from_millis(100));
    progress.set_message("running");
    let mut operator = api.send_json(Method::POST, path, body).await?;
    if !args.no_wait {
        operator = wait_for_operator(&api, operator).await?;
    }
    progress.finish_and_clear();
    print_operator(args.admin.output, &operator)?;
    match operator["state"].as_str() {
        Some("failed" | "cancelled" | "timed_out") => Err(CliError::new(
            ExitKind::Other,
            format!(
                "operator {} did not complete ({}): {}",
                cell(&operator["id"]),
                cell(&operator["state"]),
                cell(&operator["reason"])
            ),
        )),
        _ => Ok(()),
    }
}

/// Polls an operator until it stops running and returns its final state.
pub(super) async fn wait_for_operator(api: &ApiClient, mut operator: Value) -> CliResult<Value> {
    let path = format!("/v1/operators/{}", cell(&operator["id"]));
    let mut backoff = INITIAL_BACKOFF;
    while operator["state"] == "running" {
        clock::sleep(backoff).await;
        backoff = (2 * backoff).min(MAX_BACKOFF);
        operator = get_with_retry(api, &path).await?;
    }
    Ok(operator)
}

/// Fetches the state of a started operation from `path`, retrying transient errors.
pub(super) async fn get_with_retry(api: &ApiClient, path: &str) -> CliResult<Value> {
    let deadline = clock::now() + UNREACHABLE_TIMEOUT;
    loop {
        let reason = match clock::timeout(REQUEST_TIMEOUT, api.get(path)).await {
            Ok(Ok(body)) => return Ok(body),
            Ok(Err(error)) if is_permanent(error.kind()) => return Err(error),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {} s", REQUEST_TIMEOUT.as_secs()),
        };
        if clock::now() >= deadline {
            let message =
                format!("the operation was started, but its status is unavailable: {reason}");
            return Err(CliError::new(ExitKind::OutcomeUnknown, message));
        }
        clock::sleep(MAX_BACKOFF).await;
    }
}

/// Returns true if retrying a request that failed this way cannot help.
fn is_permanent(exit: ExitKind) -> bool {
    matches!(
        exit,
        ExitKind::Usage | ExitKind::NotFound | ExitKind::PreconditionFailed
    )
}

fn print_operator(format: OutputFormat, operator: &Value) -> CliResult {
    match format {
        OutputFormat::Json => output::json(operator),
        OutputFormat::Table => output::line(format!(
            "operator {}: {} of range {}: {}",
            cell(&operator["id"]),
            cell(&operator["kind"]),
            cell(&operator["range_id"]),
            cell(&operator["state"])
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::http::StatusCode;
    use axum::{Json, Router};
    use serde_json::json;

    use super::*;
    use crate::api::AuthArgs;
    use crate::args::AdminArgs;

    /// Runs a change against a mock placement driver that returns `responses` in order.
    async fn run_with_responses(responses: Vec<(StatusCode, Value)>) -> Result<(), ExitKind> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let next_index = std::sync::Arc::new(AtomicUsize::new(0));
        let handler = move || {
            let (status, body) = responses[next_index.fetch_add(1, Ordering::Relaxed)].clone();
            async move { (status, Json(body)) }
        };
        tokio::spawn(async move { axum::serve(listener, Router::new().fallback(handler)).await });
        let admin = AdminArgs {
            output: OutputFormat::Json,
            url,
            auth: AuthArgs::default(),
        };
        let args = ChangeArgs {
            no_wait: false,
            admin,
        };
        let result = run_operator(&args, "/v1/ranges/1/move", &json!({})).await;
        result.map_err(|error| error.kind())
    }

    #[tokio::test]
    async fn wait_survives_placement_leader_change() {
        let accepted = (StatusCode::ACCEPTED, json!({"id": 7, "state": "running"}));
        let unavailable = (
            StatusCode::SERVICE_UNAVAILABLE,
            json!({"detail": "no leader"}),
        );
        let running = (StatusCode::OK, accepted.1.clone());
        let finished = |state: &str| (StatusCode::OK, json!({"id": 7, "state": state}));
        let sequence = |finished| {
            vec![
                accepted.clone(),
                unavailable.clone(),
                running.clone(),
                finished,
            ]
        };
        assert_eq!(run_with_responses(sequence(finished("done"))).await, Ok(()));
        assert_eq!(
            run_with_responses(sequence(finished("failed"))).await,
            Err(ExitKind::Other)
        );
        let not_found = (
            StatusCode::NOT_FOUND,
            json!({"code": "not_found", "detail": "operator 7 not found"}),
        );
        assert_eq!(
            run_with_responses(vec![accepted.clone(), not_found]).await,
            Err(ExitKind::NotFound)
        );
    }
}
