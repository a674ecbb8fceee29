//! `holdfast range recover`: unsafe recovery of ranges that have permanently lost quorum.

use clap::Args;
use holdfast_client::admin::AdminClient;
use holdfast_client::admin::operator::OperatorState::{Done, Running};
use holdfast_client::admin::recovery::{
    RangeRecovery, Recovery, RecoveryRequest, RecoveryVerdict as Verdict,
};

use super::names::StoreNames;
use super::print::{self, optional};
use crate::args::ChangeArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// Range ID [default: all ranges that lost quorum because of the lost stores]
    id: Option<u64>,
    /// Name or ID of a permanently lost store; repeat for every lost store
    #[arg(long = "lost-store", required = true, value_name = "STORE")]
    lost_stores: Vec<String>,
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
    let api = args.change.admin.api()?;
    let names = StoreNames::fetch(&api).await?;
    let request = RecoveryRequest {
        lost_stores: names.ids(&args.lost_stores)?,
        create_empty: args.create_empty,
    };
    let mut response = api.recover(args.id, &request, args.dry_run).await?;
    let wait_result = if args.change.no_wait {
        Ok(())
    } else {
        wait_for_operators(&api, &mut response).await
    };

    // Print the potential data loss even if waiting for the operators failed.
    print::report(&args.change.admin, &response, |it| print_report(it, &names))?;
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

/// Waits for every recovery operator to finish and records its final state in `response`. The
/// placement driver retains only recently finished operators, so it may have forgotten one while
/// this was waiting for others. That operator keeps its original entry.
async fn wait_for_operators(api: &AdminClient, response: &mut Recovery) -> CliResult {
    for operator in response.operators.iter_mut().flatten() {
        match api.wait(operator.clone()).await {
            Err(error) if error.is_not_found() => {}
            result => *operator = result?,
        }
    }

    // The response's `state`, if it has one, repeats that of the first operator.
    let first = response.operators.iter().flatten().next();
    response.state = response.state.and(first.map(|operator| operator.state));
    Ok(())
}

/// Counts the ranges that cannot be recovered or whose recovery failed.
fn count_unrecovered(response: &Recovery) -> usize {
    let items = response.items.iter();
    let operators = response.operators.iter().flatten();
    let stuck = items.filter(|item| matches!(item.verdict, Verdict::Gone | Verdict::Wait));
    let failed = operators.filter(|operator| !matches!(operator.state, Done | Running));
    stuck.count() + failed.count()
}

fn print_report(response: &Recovery, names: &StoreNames) -> CliResult {
    for item in &response.items {
        let span = match print::bounds(&item.span) {
            _ if item.span.system => "(sequencer)".to_owned(),
            (start, end) => format!("[{start}, {end})"),
        };
        output::line(format!(
            "range {} {span}: {}",
            item.range_id,
            action(item, names)
        ))?;
    }
    output::line(format!("warning: {}", response.warning))
}

fn action(item: &RangeRecovery, names: &StoreNames) -> String {
    let store = names.optional(item.from_store);
    match (item.verdict, item.survivors.first()) {
        (Verdict::RecreateEmpty, _) => format!("recreate empty on store {store}"),
        (Verdict::Recover, Some(best)) => {
            let lag = optional(item.last_known_lag_entries.map(|entries| {
                format!(", {entries} entries behind the lost leader at its last heartbeat")
            }));
            format!(
                "recover from the replica on store {store} (last log index {}, term {}){lag}",
                best.log_end.index, best.log_end.term
            )
        }
        (verdict, _) => format!("{verdict}: {}", optional(item.reason.as_ref())),
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};
    use serde_json::json;

    use super::*;
    use crate::admin::mock::{not_found, operator};
    use crate::auth::AuthArgs;

    fn recovery(verdicts: &[&str], states: [&str; 2]) -> Recovery {
        let item = |verdict| json!({"range_id": 1, "verdict": verdict, "survivors": []});
        let items = Vec::from_iter(verdicts.iter().map(item));
        let operators = [operator(1, states[0]), operator(2, states[1])];
        serde_json::from_value(json!({"items": items, "operators": operators, "warning": ""}))
            .unwrap()
    }

    #[test]
    fn unrecovered_ranges_are_counted() {
        let response = recovery(&["recover", "has_quorum", "gone"], ["done", "failed"]);
        assert_eq!(count_unrecovered(&response), 2);
    }

    #[tokio::test]
    async fn expired_operator_does_not_abort_the_wait() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let done = || async { Json(operator(2, "done")) };
        let (status, problem) = not_found();
        let routes = Router::new()
            .route("/v1/operators/2", get(done))
            .fallback((status, Json(problem)));
        tokio::spawn(async move { axum::serve(listener, routes).await });
        let api = AuthArgs::default().admin_client(&url).unwrap();
        let mut response = recovery(&[], ["running"; 2]);
        wait_for_operators(&api, &mut response).await.unwrap();
        assert_eq!(response.operators.as_ref().unwrap()[1].state, Done);
        assert_eq!(count_unrecovered(&response), 0);
    }
}
