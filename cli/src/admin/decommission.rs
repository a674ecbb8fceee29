//! `holdfast store drain|decommission|resume`: takes stores out of service and puts them back.

use std::time::Duration;

use holdfast_client::admin::AdminClient;
use holdfast_client::admin::cluster::HealthProblem;
use holdfast_client::admin::store::{DrainProgress, EvacuationPlan, Store, StoreState};
use holdfast_common::env::clock;
use holdfast_common::text::escape;

use super::print;
use crate::args::{AdminArgs, ChangeArgs};
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

/// Interval between polls of the store's state.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A way to take a store out of service.
#[derive(Clone, Copy)]
pub(super) enum Action {
    Drain,
    Decommission,
}

/// Prints the plan for a drain or decommission without starting it. Fails if the plan is not
/// feasible.
async fn plan(admin: &AdminArgs, id: u64, action: Action) -> CliResult {
    let plan = match action {
        Action::Drain => admin.api()?.plan_drain(id).await?,
        Action::Decommission => admin.api()?.plan_decommission(id).await?,
    };
    print::report(admin, &plan, |plan| print_plan(id, plan))?;
    if plan.possible {
        return Ok(());
    }
    let message = format!("store {id} cannot be taken out of service now");
    Err(CliError::new(ExitKind::Other, message))
}

fn print_plan(id: u64, plan: &EvacuationPlan) -> CliResult {
    let (ranges, size, leaders) = (plan.ranges, output::bytes(plan.size_bytes), plan.leaders);
    output::line(format!(
        "store {id} has {ranges} replicas ({size}) and {leaders} leaders"
    ))?;
    if plan.sequencer_leader {
        output::line(format!("store {id} also leads the sequencer"))?;
    } else if plan.sequencer_replica {
        output::line(format!("store {id} also has a replica of the sequencer"))?;
    }

    for planned in &plan.moves {
        let (range, to) = (planned.range_id, planned.to_store);
        let size = output::bytes(planned.size_bytes);
        output::line(format!("range {range} would move to store {to} ({size})"))?;
    }
    if plan.shared_zones > 0 {
        output::line(format!(
            "{} replicas would share a zone with another replica of the same range",
            plan.shared_zones
        ))?;
    }
    print::messages("problem: ", &plan.problems)
}

/// Puts a store back into service.
pub(super) async fn resume(admin: &AdminArgs, id: u64) -> CliResult {
    print_store(admin, &admin.api()?.resume(id).await?)
}

/// Starts a drain or decommission and waits for it to finish, unless `--no-wait` is set. Fails if
/// another request changes the store's target state in the meantime.
pub(super) async fn run(args: &ChangeArgs, id: u64, action: Action, dry_run: bool) -> CliResult {
    if dry_run {
        return plan(&args.admin, id, action).await;
    }

    let api = args.admin.api()?;
    let (mut store, unit) = match action {
        Action::Drain => (api.drain(id).await?, "leaders transferred"),
        Action::Decommission => (api.decommission(id, false).await?, "replicas moved"),
    };

    if !args.no_wait {
        let (progress, mut total) = (output::progress_bar(0), 0);
        store = poll_store(&api, id).await?;
        while let Some(remaining) = remaining_work(&store, action)? {
            total = total.max(remaining as u64);
            progress.set_length(total);
            progress.set_position(total - remaining as u64);
            let details = print::optional(store.drain.as_ref().map(progress_details));
            progress.set_message(escape::single_line(format!("{unit}{details}")));
            clock::sleep(POLL_INTERVAL).await;
            store = poll_store(&api, id).await?;
        }
    }
    print_store(&args.admin, &store)
}

/// Fetches a store once the placement leader has heard from all stores. A new leader does not
/// know any range leaders yet, and would report every store as drained.
async fn poll_store(api: &AdminClient, id: u64) -> CliResult<Store> {
    let api = api.polling();
    let awaits_reports = |problem: &HealthProblem| problem.check == "not_settled";
    while api.cluster().await?.problems.iter().any(awaits_reports) {
        clock::sleep(POLL_INTERVAL).await;
    }
    Ok(api.store(id).await?)
}

/// Returns the number of leaders (drain) or replicas (decommission) left to move, or `None` once
/// the action is complete. An empty store is not decommissioned until the cluster marks it as
/// removed.
///
/// # Errors
/// Fails if the action was cancelled or replaced by another one.
fn remaining_work(store: &Store, action: Action) -> CliResult<Option<usize>> {
    let Store { id, state, .. } = *store;
    match (action, state, &store.drain) {
        (Action::Drain, _, Some(drain)) => Ok(Some(drain.leaders_left).filter(|left| *left > 0)),
        (Action::Decommission, StoreState::Removed, _) => Ok(None),
        // The store's data is corrupt. It is removed once other stores have replaced its replicas.
        (Action::Decommission, StoreState::Lost, _) => Ok(Some(store.ranges)),
        (Action::Decommission, _, Some(drain)) if state != StoreState::Draining => {
            Ok(Some(drain.ranges_left))
        }
        _ => Err(CliError::new(
            ExitKind::PreconditionFailed,
            format!("interrupted by another request: store {id} is now {state}"),
        )),
    }
}

/// Formats the rate, the estimated time left and the first blocker for the progress bar.
fn progress_details(drain: &DrainProgress) -> String {
    let mut message = String::new();
    if drain.bytes_per_second >= 1.0 {
        message += &format!("; {}/s", output::bytes(drain.bytes_per_second as u64));
    }
    if let Some(seconds) = drain.seconds_left {
        message += &format!("; about {} s left", seconds.ceil());
    }
    if let Some(problem) = drain.problems.first() {
        message += &format!("; {problem}");
    }
    message
}

fn print_store(admin: &AdminArgs, store: &Store) -> CliResult {
    let text = format!(
        "store {}: {}, {} replicas, {} leaders",
        store.id, store.state, store.ranges, store.leaders
    );
    print::line(admin, store, text)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn completes_only_in_the_requested_state() {
        let remaining = |action, state: &str, drain: Value| {
            let store = json!({
                "id": 4, "state": state, "ranges": 1, "drain": drain,
                "name": "", "labels": {}, "rpc": "", "http": "", "leaders": 0, "operators": 0,
                "sequencer_replica": false, "sequencer_leader": false,
            });
            let store = serde_json::from_value(store).unwrap();
            remaining_work(&store, action).map_err(|error| error.kind())
        };
        let drain = |leaders: u64, ranges: u64| {
            json!({
                "leaders_left": leaders, "ranges_left": ranges,
                "bytes_left": 0, "bytes_per_second": 0, "problems": [],
            })
        };
        let interrupted = Err(ExitKind::PreconditionFailed);

        assert_eq!(
            remaining(Action::Decommission, "removed", Value::Null),
            Ok(None)
        );
        assert_eq!(
            remaining(Action::Decommission, "decommissioning", drain(0, 0)),
            Ok(Some(0))
        );
        assert_eq!(
            remaining(Action::Decommission, "down", drain(0, 3)),
            Ok(Some(3))
        );
        assert_eq!(
            remaining(Action::Decommission, "lost", Value::Null),
            Ok(Some(1))
        );
        for state in ["up", "suspect", "down"] {
            assert_eq!(
                remaining(Action::Decommission, state, Value::Null),
                interrupted,
                "{state}"
            );
            assert_eq!(
                remaining(Action::Drain, state, Value::Null),
                interrupted,
                "{state}"
            );
        }
        assert_eq!(
            remaining(Action::Decommission, "draining", drain(0, 3)),
            interrupted
        );

        assert_eq!(
            remaining(Action::Drain, "draining", drain(2, 3)),
            Ok(Some(2))
        );
        assert_eq!(remaining(Action::Drain, "draining", drain(0, 3)), Ok(None));
    }
}
