//! `holdfast status`: a summary of cluster health.

use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use holdfast_client::Error;
use holdfast_client::admin::cluster::{Cluster, HealthStatus, ProcessReadiness};
use serde::Serialize;
use serde_json::{Value, json};

use super::print::{self, cells};
use crate::args::AdminArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

/// Timeout of each request. A member that has just started may wait 5 s for the stores.
const TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Routers to check if the placement member does not respond, separated by commas
    #[arg(
        long = "router",
        value_name = "URL",
        env = "HOLDFAST_ROUTER",
        value_delimiter = ','
    )]
    routers: Vec<String>,
    #[command(flatten)]
    admin: AdminArgs,
}

/// The status of a cluster whose placement leader does not respond.
#[derive(Serialize)]
struct PartialStatus {
    /// `critical` or `unknown`.
    health: &'static str,
    reasons: Vec<String>,
    processes: Vec<ProcessReadiness>,
}

/// Prints a cluster summary. Fails if health is critical or unknown.
pub(crate) async fn run(
    StatusArgs {
        routers,
        admin: args,
    }: StatusArgs,
) -> CliResult {
    let api = args.api()?.with_timeout(TIMEOUT);
    let cluster = match api.cluster().await {
        Err(error @ Error::Unavailable(_)) => {
            let processes = match api.readiness().await {
                Ok(readiness) => readiness.processes,
                Err(_) => join_all(routers.into_iter().map(|url| check_router(&args, url))).await,
            };
            return report_partial(&args, error, processes);
        }
        result => result?,
    };

    print::report(&args, &cluster, |cluster| {
        output::line(format!("cluster {}: {}", cluster.id, cluster.health))?;
        print::messages("  ", &cluster.reasons)?;
        output::print(args.output, cluster, &["FIELD", "VALUE"], rows)
    })?;
    check_health(cluster.health)
}

async fn check_router(args: &AdminArgs, url: String) -> ProcessReadiness {
    let (mut ready, mut reason) = (None, None);
    if let Ok(api) = args.auth.admin_client(&url).map(|api| api.with_timeout(TIMEOUT))
        // The client returns the same error for a 503 and for a failed connection.
        && api.get_bytes("/livez").await.is_ok()
    {
        reason = api
            .get_bytes("/ready")
            .await
            .err()
            .map(|error| error.to_string());
        ready = Some(reason.is_none());
    }
    ProcessReadiness {
        role: "router".to_owned(),
        name: url,
        ready,
        reason,
    }
}

/// Prints what the processes report about themselves. `error` is the failure to reach the leader.
fn report_partial(args: &AdminArgs, error: Error, processes: Vec<ProcessReadiness>) -> CliResult {
    if processes.iter().all(|process| process.ready.is_none()) {
        return Err(error.into());
    }

    // A router that does not respond may still serve its clients.
    let routers = processes.iter().filter(|process| process.role == "router");
    let (health, exit, finding) = match routers.filter_map(|router| router.ready).max() {
        Some(false) => (
            "critical",
            ExitKind::Critical,
            "requests fail on every router that responds",
        ),
        Some(true) => ("unknown", ExitKind::Unavailable, "a router serves requests"),
        None => ("unknown", ExitKind::Unavailable, "no router responds"),
    };
    let cause = format!("the state of the ranges is unknown without a placement leader ({error})");
    let status = PartialStatus {
        health,
        reasons: vec![finding.to_owned(), cause],
        processes,
    };

    print::report(args, &status, |status| {
        output::line(format!("cluster: {}", status.health))?;
        print::messages("  ", &status.reasons)?;
        print::table(
            args,
            &status.processes,
            &["ROLE", "NAME", "STATE", "REASON"],
            process_row,
        )
    })?;
    Err(CliError::silent(exit))
}

fn process_row(process: &ProcessReadiness) -> Vec<String> {
    let state = match process.ready {
        Some(true) => "ready",
        Some(false) => "not ready",
        None => "unreachable",
    };
    cells![
        process.role,
        process.name,
        state,
        print::optional(process.reason.as_ref())
    ]
}

/// Reports critical health through the exit code, so that scripts need not parse the output.
fn check_health(health: HealthStatus) -> CliResult {
    if health == HealthStatus::Critical {
        return Err(CliError::silent(ExitKind::Critical));
    }
    Ok(())
}

/// Builds one row for each scalar field and count of the cluster.
fn rows(cluster: &Cluster) -> Vec<Vec<String>> {
    let replicas = cluster.sequencer.iter().flat_map(|range| &range.replicas);
    let stores = print::replicas(replicas.map(|replica| (replica.store_id, replica.role)));

    let mut rows = Vec::new();
    for (name, value) in print::fields(&json!(cluster)) {
        rows.push(match (name.as_str(), value) {
            // Already printed above the table.
            ("reasons" | "problems", _) => continue,
            ("sequencer.replicas", _) => cells!["sequencer.stores", stores],
            (_, Value::Array(items)) => cells![name, items.len()],
            _ => cells![name, print::value(value)],
        });
    }
    rows
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn only_critical_health_fails() {
        let exit = |health| check_health(health).map_err(|error| error.kind());
        assert_eq!(exit(HealthStatus::Critical), Err(ExitKind::Critical));
        for health in [HealthStatus::Ok, HealthStatus::Degraded] {
            assert_eq!(exit(health), Ok(()), "{health}");
        }
    }
}
