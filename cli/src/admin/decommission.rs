//! `holdfast store drain|decommission|resume`: takes stores out of service and puts them back.

use std::time::Duration;

use holdfast_client::admin::AdminClient;
use holdfast_client::admin::cluster::HealthProblem;
use holdfast_client::admin::store::{DrainProgress, EvacuationPlan, Store, StoreState};
use holdfast_common::env::clock;
use holdfast_common::text::escape;

use super::names::StoreNames;
use super::print;
use crate::args::{AdminArgs, ChangeArgs};
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

/// Interval between polls of the store's state.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A way to take a store out of service.
#[derive(Clone, Copy)]
pub(super) enum Action {
    /// Moves its leaders to other stores. It keeps its replicas.
    Drain,
    /// Moves its replicas to other stores, and then removes it permanently.
    Decommission,
}

/// Prints the plan for a drain or decommission without starting it. Fails if the plan is not
/// feasible.
async fn plan(admin: &AdminArgs, id: u64, action: Action, names: &StoreNames) -> CliResult {
    let name = names.name(id);
    let plan = match action {
        Action::Drain => admin.api()?.plan_drain(id).await?,
        Action::Decommission => admin.api()?.plan_decommission(id).await?,
    };
    print::report(admin, &plan, |plan| print_plan(&name, plan, names))?;
    if plan.possible {
        return Ok(());
    }
    let message = format!("store {name} cannot be taken out of service now");
    Err(CliError::new(ExitKind::Other, message))
}

fn print_plan(name: &str, plan: &EvacuationPlan, names: &StoreNames) -> CliResult {
    let ranges = plan.ranges;
    let size = output::bytes(plan.size_bytes);
    let leaders = plan.leaders;
    output::line(format!(
        "store {name} has {ranges} replicas ({size}) and {leaders} leaders"
    ))?;
    if plan.sequencer_leader {
        output::line(format!("store {name} also leads the sequencer"))?;
    } else if plan.sequencer_replica {
        output::line(format!("store {name} also has a replica of the sequencer"))?;
    }

    for planned in &plan.moves {
        let range = planned.range_id;
        let to = names.name(planned.to_store);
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
pub(super) async fn resume(admin: &AdminArgs, store: &str) -> CliResult {
    let api = admin.api()?;
    let id = StoreNames::fetch(&api).await?.id(store)?;
    print_store(admin, &api.resume(id).await?)
}

/// Starts a drain or decommission and waits for it to finish, unless `--no-wait` is set.
pub(super) async fn run(
    args: &ChangeArgs,
    store: &str,
    action: Action,
    dry_run: bool,
) -> CliResult {
    let api = args.admin.api()?;
    let names = StoreNames::fetch(&api).await?;
    let id = names.id(store)?;
    if dry_run {
        return plan(&args.admin, id, action, &names).await;
    }

    let mut store = match action {
        Action::Drain => api.drain(id).await?,
        Action::Decommission => api.decommission(id, false).await?,
    };
    if !args.no_wait {
        store = wait(&api, id, action).await?;
    }
    print_store(&args.admin, &store)
}

/// Shows the progress of a drain or decommission until it ends. Fails if another request changes
/// the store's target state in the meantime.
pub(super) async fn wait(api: &AdminClient, id: u64, action: Action) -> CliResult<Store> {
    let unit = match action {
        Action::Drain => "leaders transferred",
        Action::Decommission => "replicas moved",
    };
    let progress = output::progress_bar(0);
    let mut total = 0;
    loop {
        let store = poll_store(api, id).await?;
        let Some(remaining) = remaining_work(&store, action)? else {
            return Ok(store);
        };
        total = total.max(remaining as u64);
        progress.set_length(total);
        progress.set_position(total - remaining as u64);
        let details = print::optional(store.drain.as_ref().map(progress_details));
        progress.set_message(escape::single_line(format!("{unit}{details}")));
        clock::sleep(POLL_INTERVAL).await;
    }
}

/// Fetches a store once the placement leader has the stores' reports. A new leader does not know
/// any range leaders yet, and would report every store as drained.
async fn poll_store(api: &AdminClient, id: u64) -> CliResult<Store> {
    let api = api.polling();
    let awaits_reports = |problem: &HealthProblem| problem.check == "not_settled";
    loop {
        if !api.cluster().await?.problems.iter().any(awaits_reports) {
            let store = api.store(id).await?;
            // Without a heartbeat from a draining store, its number of leaders is not known yet.
            if store.state != StoreState::Draining || store.last_heartbeat_age_ms.is_some() {
                return Ok(store);
            }
        }
        clock::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the number of leaders (drain) or replicas (decommission) left to move, or `None` once
/// the action is complete. An empty store is not decommissioned until the cluster marks it as
/// removed.
///
/// # Errors
/// Fails if the action was cancelled or replaced by another one.
fn remaining_work(store: &Store, action: Action) -> CliResult<Option<usize>> {
    let name = &store.name;
    let state = store.state;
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
            format!("interrupted by another request: store {name} is now {state}"),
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
        store.name, store.state, store.ranges, store.leaders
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
            let mut store = crate::admin::mock::store(4, "d", state);
            store.drain = serde_json::from_value(drain).unwrap();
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
