//! `holdfast store drain|decommission|resume`: takes stores out of service and puts them back.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::text::escape;
use indicatif::{ProgressBar, ProgressStyle};
use reqwest::Method;
use serde_json::{Value, json};

use super::cell;
use super::wait::get_with_retry;
use crate::api::ApiClient;
use crate::args::{AdminArgs, ChangeArgs};
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

/// Interval between polls of the store's state.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Prints the plan for a drain or decommission without starting it. Fails if the plan is not
/// feasible.
pub(super) async fn dry_run(admin: &AdminArgs, id: u64, action: &str) -> CliResult {
    let path = format!("/v1/stores/{id}/{action}?dry_run=true");
    let plan = admin
        .api()?
        .send_json(Method::POST, &path, &json!({}))
        .await?;
    match admin.output {
        OutputFormat::Json => output::json(&plan)?,
        OutputFormat::Table => print_plan(id, &plan)?,
    }
    if plan["possible"] == true {
        Ok(())
    } else {
        Err(CliError::new(
            ExitKind::Other,
            format!("store {id} cannot be taken out of service now"),
        ))
    }
}

fn print_plan(id: u64, plan: &Value) -> CliResult {
    let bytes = output::bytes(plan["size_bytes"].as_u64().unwrap_or(0));
    output::line(format!(
        "store {id} has {} replicas ({bytes}) and {} leaders",
        cell(&plan["ranges"]),
        cell(&plan["leaders"])
    ))?;
    if plan["sequencer_leader"] == true {
        output::line(format!("store {id} also leads the sequencer"))?;
    } else if plan["sequencer_replica"] == true {
        output::line(format!("store {id} also has a replica of the sequencer"))?;
    }
    for planned_move in plan["moves"].as_array().into_iter().flatten() {
        let size = output::bytes(planned_move["size_bytes"].as_u64().unwrap_or(0));
        output::line(format!(
            "range {} would move to store {} ({size})",
            cell(&planned_move["range_id"]),
            cell(&planned_move["to_store"])
        ))?;
    }
    if plan["shared_zones"].as_u64().is_some_and(|count| count > 0) {
        output::line(format!(
            "{} replicas would share a zone with another replica of the same range",
            cell(&plan["shared_zones"])
        ))?;
    }
    for problem in plan["problems"].as_array().into_iter().flatten() {
        output::line(format!("problem: {}", cell(problem)))?;
    }
    Ok(())
}

/// Puts a store back into service.
pub(super) async fn resume(admin: &AdminArgs, id: u64) -> CliResult {
    let path = format!("/v1/stores/{id}/resume");
    let store = admin
        .api()?
        .send_json(Method::POST, &path, &json!({}))
        .await?;
    print_store(admin.output, &store)
}

/// Starts a drain or decommission and waits for it to finish, unless `--no-wait` is set. Fails if
/// another request changes the store's target state in the meantime.
pub(super) async fn run(args: &ChangeArgs, id: u64, action: &str) -> CliResult {
    let api = args.admin.api()?;
    let mut store = api
        .send_json(
            Method::POST,
            &format!("/v1/stores/{id}/{action}"),
            &json!({}),
        )
        .await?;
    if !args.no_wait {
        let template = "{spinner} {wide_bar} {pos}/{len} {msg} {elapsed}";
        let progress = ProgressBar::no_length()
            .with_style(ProgressStyle::with_template(template).map_err(anyhow::Error::from)?);
        let unit = if action == "drain" {
            "leaders transferred"
        } else {
            "replicas moved"
        };
        let mut total = 0;
        store = poll_store(&api, id).await?;
        while let Some(remaining) = remaining_work(&store, action)? {
            total = total.max(remaining);
            progress.set_length(total);
            progress.set_position(total - remaining);
            progress.set_message(escape::single_line(progress_message(unit, &store["drain"])));
            clock::sleep(POLL_INTERVAL).await;
            store = poll_store(&api, id).await?;
        }
        progress.finish_and_clear();
    }
    print_store(args.admin.output, &store)
}

/// Fetches a store once the placement leader has heard from all stores. A new leader does not
/// know any range leaders yet, and would report every store as drained.
async fn poll_store(api: &ApiClient, id: u64) -> CliResult<Value> {
    let awaits_reports = |cluster: Value| {
        let mut problems = cluster["problems"].as_array().into_iter().flatten();
        problems.any(|problem| problem["check"] == "not_settled")
    };
    while awaits_reports(get_with_retry(api, "/v1/cluster").await?) {
        clock::sleep(POLL_INTERVAL).await;
    }
    get_with_retry(api, &format!("/v1/stores/{id}")).await
}

/// Returns the number of leaders (drain) or replicas (decommission) left to move, or `None` once
/// the action is complete. An empty store is not decommissioned until the cluster marks it as
/// removed.
///
/// # Errors
/// Fails if the action was cancelled or replaced by another one.
fn remaining_work(store: &Value, action: &str) -> CliResult<Option<u64>> {
    let (state, drain) = (cell(&store["state"]), &store["drain"]);
    let number = |field: &Value| field.as_u64().unwrap_or_default();
    match (action, state.as_str()) {
        ("drain", _) if drain["leaders_left"] == 0 => Ok(None),
        ("drain", _) if drain.is_object() => Ok(Some(number(&drain["leaders_left"]))),
        ("decommission", "removed") => Ok(None),
        // The store's data is corrupt. It is removed once other stores have replaced its replicas.
        ("decommission", "lost") => Ok(Some(number(&store["ranges"]))),
        ("decommission", state) if drain.is_object() && state != "draining" => {
            Ok(Some(number(&drain["ranges_left"])))
        }
        _ => Err(CliError::new(
            ExitKind::PreconditionFailed,
            format!(
                "interrupted by another request: store {} is now {state}",
                cell(&store["id"])
            ),
        )),
    }
}

/// Builds the progress bar message: activity, rate, estimated time left and the first blocker.
fn progress_message(unit: &str, drain: &Value) -> String {
    let mut message = unit.to_owned();
    if let Some(bytes) = drain["bytes_per_second"]
        .as_f64()
        .filter(|bytes| *bytes >= 1.0)
    {
        message += &format!("; {}/s", output::bytes(bytes as u64));
    }
    if let Some(seconds) = drain["seconds_left"].as_f64() {
        message += &format!("; about {} s left", seconds.ceil());
    }
    if let Some(problem) = drain["problems"].get(0) {
        message += &format!("; {}", cell(problem));
    }
    message
}

fn print_store(format: OutputFormat, store: &Value) -> CliResult {
    match format {
        OutputFormat::Json => output::json(store),
        OutputFormat::Table => output::line(format!(
            "store {}: {}, {} replicas, {} leaders",
            cell(&store["id"]),
            cell(&store["state"]),
            cell(&store["ranges"]),
            cell(&store["leaders"])
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completes_only_in_the_requested_state() {
        let remaining = |action: &str, state: &str, drain: Value| {
            let store = json!({"id": 4, "state": state, "ranges": 1, "drain": drain});
            remaining_work(&store, action).map_err(|error| error.kind())
        };
        let drain =
            |leaders: u64, ranges: u64| json!({"leaders_left": leaders, "ranges_left": ranges});
        let interrupted = Err(ExitKind::PreconditionFailed);

        assert_eq!(remaining("decommission", "removed", Value::Null), Ok(None));
        assert_eq!(
            remaining("decommission", "decommissioning", drain(0, 0)),
            Ok(Some(0))
        );
        assert_eq!(remaining("decommission", "down", drain(0, 3)), Ok(Some(3)));
        assert_eq!(remaining("decommission", "lost", Value::Null), Ok(Some(1)));
        for state in ["up", "suspect", "down"] {
            assert_eq!(
                remaining("decommission", state, Value::Null),
                interrupted,
                "{state}"
            );
            assert_eq!(
                remaining("drain", state, Value::Null),
                interrupted,
                "{state}"
            );
        }
        assert_eq!(
            remaining("decommission", "draining", drain(0, 3)),
            interrupted
        );

        assert_eq!(remaining("drain", "draining", drain(2, 3)), Ok(Some(2)));
        assert_eq!(remaining("drain", "draining", drain(0, 3)), Ok(None));
    }
}
