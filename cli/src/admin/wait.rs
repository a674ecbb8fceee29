//! Waiting for long-running admin operations to finish.
//!
//! The placement driver runs an operation independently of the waiting client. A member restart or
//! a leader change aborts neither the operation nor the wait.

use std::time::Duration;

use holdfast_client::admin::AdminClient;
use holdfast_client::admin::operator::{Operator, OperatorState};

use super::print::{self, optional};
use crate::args::ChangeArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

/// Submits a request that creates an operator and waits for the operator to finish, unless
/// `--no-wait` is set. Fails if the operator failed, was cancelled or timed out.
pub(super) async fn run_operator<E: Into<CliError>>(
    args: &ChangeArgs,
    start: impl AsyncFnOnce(&AdminClient) -> Result<Operator, E>,
) -> CliResult {
    let api = args.admin.api()?;
    let progress = output::spinner().with_message("running");
    progress.enable_steady_tick(Duration::from_millis(100));
    let mut operator = start(&api).await.map_err(E::into)?;
    if !args.no_wait {
        operator = api.wait(operator).await?;
    }
    progress.finish_and_clear();

    let id = operator.id;
    let state = operator.state;
    let kind = operator.kind;
    let range = operator.range_id;
    let text = format!("operator {id}: {kind} of range {range}: {state}");
    print::line(&args.admin, &operator, text)?;

    if matches!(state, OperatorState::Running | OperatorState::Done) {
        return Ok(());
    }
    let reason = optional(operator.reason);
    let message = format!("operator {id} did not complete ({state}): {reason}");
    Err(CliError::new(ExitKind::Other, message))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::http::StatusCode;
    use axum::{Json, Router};
    use serde_json::{Value, json};

    use super::*;
    use crate::admin::mock::{not_found, operator};
    use crate::args::AdminArgs;
    use crate::auth::AuthArgs;
    use crate::output::OutputFormat;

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
        let result = run_operator(&args, async |api| api.move_replica(1, 1, 2).await).await;
        result.map_err(|error| error.kind())
    }

    #[tokio::test]
    async fn wait_survives_placement_leader_change() {
        let accepted = (StatusCode::ACCEPTED, operator(7, "running"));
        let unavailable = (
            StatusCode::SERVICE_UNAVAILABLE,
            json!({"detail": "no leader"}),
        );
        let running = (StatusCode::OK, accepted.1.clone());
        let finished = |state: &str| (StatusCode::OK, operator(7, state));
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
        assert_eq!(
            run_with_responses(vec![accepted.clone(), not_found()]).await,
            Err(ExitKind::NotFound)
        );
    }
}
