//! Following what was begun to its end.
//!
//! The placement driver does it without whoever waits: a member that restarts, or a leadership that moves, ends neither the change nor the wait.

use std::time::Duration;

use holdfast_common::env::clock;
use indicatif::{ProgressBar, ProgressStyle};
use reqwest::Method;
use serde_json::Value;

use super::cell;
use crate::api::Api;
use crate::args::ChangeArgs;
use crate::exit::{Exit, Failure, Outcome};
use crate::output::{self, Format};

/// The pause before the first look at a change, and the longest: it doubles.
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// How long one answer may take.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// How long nobody may answer before the wait is given up.
const SILENCE: Duration = Duration::from_secs(120);

/// Sends a change and, unless told not to, stays until its operator has ended; fails when the operator did.
pub(super) async fn change(args: &ChangeArgs, path: &str, body: &Value) -> Outcome {
    let api = args.admin.api()?;
    let progress = ProgressBar::new_spinner()
        .with_style(ProgressStyle::with_template("{spinner} {msg} {elapsed}").map_err(anyhow::Error::from)?);
    progress.enable_steady_tick(Duration::from_millis(100));
    progress.set_message("under way");
    let mut operator = api.change(Method::POST, path, body).await?;
    if !args.no_wait {
        operator = ended(&api, operator).await?;
    }
    progress.finish_and_clear();
    report(args.admin.output, &operator)?;
    match operator["state"].as_str() {
        Some("failed" | "cancelled" | "timed_out") => Err(Failure::new(
            Exit::Other,
            format!(
                "operator {} ended as {}: {}",
                cell(&operator["id"]),
                cell(&operator["state"]),
                cell(&operator["reason"])
            ),
        )),
        _ => Ok(()),
    }
}

/// An operator as it is once it has ended.
pub(super) async fn ended(api: &Api, mut operator: Value) -> Outcome<Value> {
    let path = format!("/v1/operators/{}", cell(&operator["id"]));
    let mut pause = FIRST_PAUSE;
    while operator["state"] == "running" {
        clock::sleep(pause).await;
        pause = (2 * pause).min(LONGEST_PAUSE);
        operator = look(api, &path).await?;
    }
    Ok(operator)
}

/// What the placement driver says at `path` of something that was begun, as soon as it says anything.
pub(super) async fn look(api: &Api, path: &str) -> Outcome<Value> {
    let until = clock::now() + SILENCE;
    loop {
        let why = match clock::timeout(ANSWER_WITHIN, api.get(path)).await {
            Ok(Ok(said)) => return Ok(said),
            Ok(Err(failure)) if is_final(failure.exit()) => return Err(failure),
            Ok(Err(failure)) => failure.to_string(),
            Err(_) => format!("no answer within {} s", ANSWER_WITHIN.as_secs()),
        };
        if clock::now() >= until {
            let message = format!("it was begun, and nobody tells how it goes on: {why}");
            return Err(Failure::new(Exit::OutcomeUnknown, message));
        }
        clock::sleep(LONGEST_PAUSE).await;
    }
}

/// Whether a question that failed so need not be asked again.
fn is_final(exit: Exit) -> bool {
    matches!(exit, Exit::Usage | Exit::NotFound | Exit::Precondition)
}

fn report(format: Format, operator: &Value) -> Outcome {
    match format {
        Format::Json => output::json(operator),
        Format::Table => output::line(format!(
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
    use crate::api::Login;
    use crate::args::AdminArgs;

    /// How the change ends if the placement driver says these things, one after the other.
    async fn told(said: Vec<(StatusCode, Value)>) -> Result<(), Exit> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let turn = std::sync::Arc::new(AtomicUsize::new(0));
        let answer = move || {
            let (status, body) = said[turn.fetch_add(1, Ordering::Relaxed)].clone();
            async move { (status, Json(body)) }
        };
        tokio::spawn(async move { axum::serve(listener, Router::new().fallback(answer)).await });
        let admin = AdminArgs {
            output: Format::Json,
            url,
            login: Login::default(),
        };
        let args = ChangeArgs {
            no_wait: false,
            admin,
        };
        let changed = change(&args, "/v1/ranges/1/move", &json!({})).await;
        changed.map_err(|failure| failure.exit())
    }

    #[tokio::test]
    async fn a_change_is_followed_through_whatever_becomes_of_the_members() {
        let begun = (StatusCode::ACCEPTED, json!({"id": 7, "state": "running"}));
        let nobody = (StatusCode::SERVICE_UNAVAILABLE, json!({"detail": "no leader"}));
        let still = (StatusCode::OK, begun.1.clone());
        let end = |state: &str| (StatusCode::OK, json!({"id": 7, "state": state}));
        let through = |end| vec![begun.clone(), nobody.clone(), still.clone(), end];
        assert_eq!(told(through(end("done"))).await, Ok(()));
        assert_eq!(told(through(end("failed"))).await, Err(Exit::Other));
        let forgotten = (StatusCode::NOT_FOUND, json!({"detail": "there is no operator 7"}));
        assert_eq!(told(vec![begun.clone(), forgotten]).await, Err(Exit::NotFound));
    }
}
