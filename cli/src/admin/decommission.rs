//! Taking stores out of service, and back.

use std::time::Duration;

use holdfast_common::env::clock;
use indicatif::{ProgressBar, ProgressStyle};
use reqwest::Method;
use serde_json::{Value, json};

use super::cell;
use super::wait::look;
use crate::api::Api;
use crate::args::{AdminArgs, ChangeArgs};
use crate::exit::{Exit, Failure, Outcome};
use crate::output::{self, Format};

/// How often the store is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Asks what it would take for a store to leave, and whether it can; fails when it can't.
pub(super) async fn ask(admin: &AdminArgs, id: u64, how: &str) -> Outcome {
    let path = format!("/v1/stores/{id}/{how}?dry_run=true");
    let plan = admin.api()?.change(Method::POST, &path, &json!({})).await?;
    match admin.output {
        Format::Json => output::json(&plan)?,
        Format::Table => tell(id, &plan)?,
    }
    if plan["possible"] == true {
        Ok(())
    } else {
        Err(Failure::new(Exit::Other, format!("store {id} can't leave now")))
    }
}

fn tell(id: u64, plan: &Value) -> Outcome {
    let bytes = output::bytes(plan["size_bytes"].as_u64().unwrap_or(0));
    output::line(format!(
        "store {id} holds {} replicas ({bytes}) and leads {} ranges",
        cell(&plan["ranges"]),
        cell(&plan["leaders"])
    ))?;
    for way in plan["moves"].as_array().into_iter().flatten() {
        let size = output::bytes(way["size_bytes"].as_u64().unwrap_or(0));
        output::line(format!(
            "range {} would go to store {} ({size})",
            cell(&way["range_id"]),
            cell(&way["to_store"])
        ))?;
    }
    if plan["shared_zones"].as_u64().is_some_and(|count| count > 0) {
        output::line(format!(
            "{} replicas would share a zone with another of their range",
            cell(&plan["shared_zones"])
        ))?;
    }
    for problem in plan["problems"].as_array().into_iter().flatten() {
        output::line(format!("problem: {}", cell(problem)))?;
    }
    Ok(())
}

/// Puts a store back into service.
pub(super) async fn resume(admin: &AdminArgs, id: u64) -> Outcome {
    let path = format!("/v1/stores/{id}/resume");
    let store = admin.api()?.change(Method::POST, &path, &json!({})).await?;
    report(admin.output, &store)
}

/// Has a store leave and, unless told not to, stays until it has; fails if it was told otherwise meanwhile.
pub(super) async fn leave(args: &ChangeArgs, id: u64, how: &str) -> Outcome {
    let api = args.admin.api()?;
    let mut store = api
        .change(Method::POST, &format!("/v1/stores/{id}/{how}"), &json!({}))
        .await?;
    if !args.no_wait {
        let template = "{spinner} {wide_bar} {pos}/{len} {msg} {elapsed}";
        let progress = ProgressBar::no_length()
            .with_style(ProgressStyle::with_template(template).map_err(anyhow::Error::from)?);
        let unit = if how == "drain" {
            "leaderships given away"
        } else {
            "replicas moved away"
        };
        let mut most = 0;
        store = seen(&api, id).await?;
        while let Some(left) = remainder(&store, how)? {
            most = most.max(left);
            progress.set_length(most);
            progress.set_position(most - left);
            progress.set_message(message(unit, &store["drain"]));
            clock::sleep(LOOK_EVERY).await;
            store = seen(&api, id).await?;
        }
        progress.finish_and_clear();
    }
    report(args.admin.output, &store)
}

/// A store, as the placement driver sees it once it has heard of all. A member that has just begun to lead knows of no leaderships, and would
/// call any store drained.
async fn seen(api: &Api, id: u64) -> Outcome<Value> {
    while look(api, "/v1/cluster").await?["settled"] != true {
        clock::sleep(LOOK_EVERY).await;
    }
    look(api, &format!("/v1/stores/{id}")).await
}

/// How much has to be moved before a store has left in this way; none once it has. A store that holds nothing any more is decommissioned
/// only when the cluster says so.
///
/// # Errors
/// It does not leave any more, or not in this way.
fn remainder(store: &Value, how: &str) -> Outcome<Option<u64>> {
    let (state, drain) = (cell(&store["state"]), &store["drain"]);
    let number = |field: &Value| field.as_u64().unwrap_or_default();
    match (how, state.as_str()) {
        ("drain", _) if drain["leaders_left"] == 0 => Ok(None),
        ("drain", _) if drain.is_object() => Ok(Some(number(&drain["leaders_left"]))),
        ("decommission", "removed") => Ok(None),
        // Its data is damaged: the others replace what it had, and then it is removed.
        ("decommission", "lost") => Ok(Some(number(&store["ranges"]))),
        ("decommission", state) if drain.is_object() && state != "draining" => {
            Ok(Some(number(&drain["ranges_left"])))
        }
        _ => Err(Failure::new(
            Exit::Precondition,
            format!(
                "store {} was told otherwise meanwhile: it is {state}",
                cell(&store["id"])
            ),
        )),
    }
}

/// What is being done, how fast, and what is in the way.
fn message(unit: &str, drain: &Value) -> String {
    let mut message = unit.to_owned();
    if let Some(bytes) = drain["bytes_per_second"].as_f64().filter(|bytes| *bytes >= 1.0) {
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

fn report(format: Format, store: &Value) -> Outcome {
    match format {
        Format::Json => output::json(store),
        Format::Table => output::line(format!(
            "store {}: {}, {} replicas, {} leaderships",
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
    fn only_what_has_left_has_left() {
        let left = |how: &str, state: &str, drain: Value| {
            let store = json!({"id": 4, "state": state, "ranges": 1, "drain": drain});
            remainder(&store, how).map_err(|failure| failure.exit())
        };
        let drain = |leaders: u64, ranges: u64| json!({"leaders_left": leaders, "ranges_left": ranges});
        let otherwise = Err(Exit::Precondition);

        assert_eq!(left("decommission", "removed", Value::Null), Ok(None));
        assert_eq!(left("decommission", "decommissioning", drain(0, 0)), Ok(Some(0)));
        assert_eq!(left("decommission", "down", drain(0, 3)), Ok(Some(3)));
        assert_eq!(left("decommission", "lost", Value::Null), Ok(Some(1)));
        for state in ["up", "suspect", "down"] {
            assert_eq!(left("decommission", state, Value::Null), otherwise, "{state}");
            assert_eq!(left("drain", state, Value::Null), otherwise, "{state}");
        }
        assert_eq!(left("decommission", "draining", drain(0, 3)), otherwise);

        assert_eq!(left("drain", "draining", drain(2, 3)), Ok(Some(2)));
        assert_eq!(left("drain", "draining", drain(0, 3)), Ok(None));
    }
}
