//! `holdfast status`: a summary of cluster health.

use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use holdfast_client::Error;
use holdfast_client::admin::cluster::{
    Cluster, HealthStatus, ProcessReadiness, Readiness, RouterState,
};
use holdfast_client::admin::range::RangeHealth;
use holdfast_client::admin::store::{Store, StoreState};
use holdfast_common::text::rfc3339;
use serde::Serialize;

use super::names::is_live;
use super::print::{self, cells};
use crate::args::AdminArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

/// Maximum number of rows in a table, so that the output fits on a screen.
const MAX_ROWS: usize = 8;

/// Timeout of each request. A member that has just started may wait 5 s for the stores.
const TIMEOUT: Duration = Duration::from_secs(8);

/// Time to wait for a placement leader before reporting without one.
const ELECTION_WAIT: Duration = Duration::from_secs(3);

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

impl PartialStatus {
    /// `error` is the failure to reach the leader.
    fn new(processes: Vec<ProcessReadiness>, error: &Error) -> Self {
        let Readiness {
            processes,
            problems,
        } = Readiness::new(processes);
        let is_critical = problems
            .iter()
            .any(|it| it.severity == HealthStatus::Critical);
        let is_serving = processes
            .iter()
            .any(|it| it.is_router() && it.ready == Some(true));

        let mut reasons = Vec::from_iter(problems.into_iter().map(|problem| problem.reason));
        reasons.extend(is_serving.then(|| "a router serves requests".to_owned()));
        reasons.push(format!(
            "the state of the ranges is unknown without a placement leader ({error})"
        ));
        Self {
            health: if is_critical { "critical" } else { "unknown" },
            reasons,
            processes,
        }
    }
}

/// Prints a cluster summary. Fails if health is critical or unknown.
pub(crate) async fn run(
    StatusArgs {
        routers,
        admin: args,
    }: StatusArgs,
) -> CliResult {
    let routers = args.auth.urls(routers);
    let api = args.api()?.with_timeout(TIMEOUT);
    let cluster = match api.with_retries(ELECTION_WAIT).cluster().await {
        Err(error @ Error::Unavailable(_)) => {
            let processes = match api.readiness().await {
                Ok(readiness) => readiness.processes,
                Err(_) => join_all(routers.into_iter().map(|url| check_router(&args, url))).await,
            };
            return report_partial(&args, error, processes);
        }
        result => result?,
    };

    match args.output {
        OutputFormat::Json => print::json(&cluster)?,
        OutputFormat::Table => {
            output::line(format!("cluster {}: {}", cluster.id, cluster.health))?;
            print::messages("  ", &cluster.reasons)?;
            let (shown, rest) = cluster
                .warnings
                .split_at(cluster.warnings.len().min(MAX_ROWS));
            print::messages("  warning: ", shown)?;
            if !rest.is_empty() {
                output::line(format!("  {} more warnings: see -o json", rest.len()))?;
            }
            // The health is known, so a failure here must not change the exit code.
            print_details(&args, &cluster, api.stores().await.unwrap_or_default())?;
            if let Ok(status) = api.upgrade_status().await {
                print::messages("", &super::upgrade::summary(&status))?;
            }
        }
    }
    check_health(cluster.health)
}

async fn check_router(args: &AdminArgs, url: String) -> ProcessReadiness {
    let mut ready = None;
    let mut reason = None;
    if let Ok(api) = args.auth.admin_client(&url).map(|api| api.with_timeout(TIMEOUT))
        // The client returns the same error for a 503 from `/ready` and for a failed connection. So
        // ask `/livez` first, to tell a router that is not ready from an unreachable one.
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

    let status = PartialStatus::new(processes, &error);
    let exit = match status.health {
        "critical" => ExitKind::Critical,
        _ => ExitKind::Unavailable,
    };

    print::report(args, &status, |status| {
        output::line(format!("cluster: {}", status.health))?;
        print::messages("  ", &status.reasons)?;
        let mut processes = Vec::from_iter(&status.processes);
        processes.sort_by_key(|process| process.ready);
        let rows = processes.into_iter().map(process_row).collect();
        print_rows(args, &["ROLE", "NAME", "STATE", "REASON"], rows, "-o json")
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

/// Prints the first rows of a table. `full_list` is the way to see all of them.
fn print_rows(
    args: &AdminArgs,
    header: &[&str],
    rows: Vec<Vec<String>>,
    full_list: &str,
) -> CliResult {
    let (shown, omitted) = rows.split_at(rows.len().min(MAX_ROWS));
    output::line("")?;
    print::table(args, shown, header, Vec::clone)?;
    match omitted.len() {
        0 => Ok(()),
        count => output::line(format!(" and {count} more: see {full_list}")),
    }
}

fn print_details(args: &AdminArgs, cluster: &Cluster, stores: Vec<Store>) -> CliResult {
    let sequencer = stores.iter().filter(|store| store.sequencer_replica);
    let sequencer = Vec::from_iter(sequencer.map(|store| match store.state {
        StoreState::Up if store.sequencer_leader => format!("{} (leader)", store.name),
        StoreState::Up => store.name.clone(),
        state => format!("{} ({state})", store.name),
    }));

    let header = [
        "NAME",
        "STATE",
        "PLACEMENT",
        "RANGES",
        "LEADERS",
        "USED",
        "AVAILABLE",
    ];
    print_rows(
        args,
        &header,
        store_rows(cluster, stores),
        "`holdfast store ls`",
    )?;

    let Cluster {
        members,
        routers,
        counts,
        ..
    } = cluster;
    let reachable = members.iter().filter(|member| member.reachable).count();
    let routers_in = |state| routers.iter().filter(|it| it.state == state).count();
    let stores_in = |state| cluster.stores.get(&state).copied().unwrap_or(0);
    let stores = describe_up(
        stores_in(StoreState::Up),
        stores_in(StoreState::Unknown),
        counts.stores,
    );
    let routers = describe_up(
        routers_in(RouterState::Up),
        routers_in(RouterState::Unknown),
        routers.len(),
    );
    let backup = cluster
        .backup
        .as_ref()
        .map_or("none reported".to_owned(), |backup| {
            rfc3339::format_ms(backup.time_ms)
        });
    let lines = [
        String::new(),
        format!("stores:     {stores}"),
        format!("routers:    {routers}"),
        format!(
            "placement:  {reachable} of {} up, led by {}",
            members.len(),
            cluster.leader
        ),
        format!(
            "ranges:     {}; {} operators running",
            describe_ranges(cluster),
            counts.operators
        ),
        format!("sequencer:  {}", sequencer.join(", ")),
        format!("backup:     {backup}"),
    ];
    print::messages("", &lines)
}

/// Describes `total` processes. Those whose state is `unknown` must not appear to be down.
fn describe_up(up: usize, unknown: usize, total: usize) -> String {
    match (up, unknown) {
        (_, 0) => format!("{up} of {total} up"),
        (0, _) => format!("{total}, of which {unknown} not known yet"),
        _ => format!("{total}, of which {up} up and {unknown} not known yet"),
    }
}

/// Counts the ranges and their problems.
fn describe_ranges(cluster: &Cluster) -> String {
    let count = |health| cluster.ranges.get(&health).copied().unwrap_or(0);
    let problems = [
        (count(RangeHealth::NoLeader), "unavailable"),
        (cluster.under_replicated_ranges, "under-replicated"),
        (count(RangeHealth::LaggingReplica), "with a lagging replica"),
        (count(RangeHealth::ZoneMajority), "dependent on one zone"),
        (count(RangeHealth::Unknown), "not known yet"),
    ];
    let problems = problems.iter().filter(|(count, _)| *count > 0);
    let problems = Vec::from_iter(problems.map(|(count, label)| format!("{count} {label}")));
    let total = cluster.counts.ranges;
    if problems.is_empty() {
        format!("{total}, of which 0 under-replicated")
    } else {
        format!("{total}, of which {}", problems.join(", "))
    }
}

/// Builds a row for each server or store, starting with those that are not up.
fn store_rows(cluster: &Cluster, mut stores: Vec<Store>) -> Vec<Vec<String>> {
    stores.retain(is_live);
    stores.sort_by_key(|store| (store.state == StoreState::Up, store.name.clone()));
    let row = |store: &Store| {
        let mut servers = cluster.members.iter().filter(|member| member.server);
        let member = servers.find(|member| member.name == store.name);
        let capacity = store.capacity.as_ref();
        cells![
            store.name,
            store.state,
            member.map_or("-", |member| member.role.name()),
            store.ranges,
            print::optional((store.state != StoreState::Unknown).then_some(store.leaders)),
            print::optional(capacity.map(|it| output::bytes(it.used))),
            print::optional(capacity.map(|it| output::bytes(it.available)))
        ]
    };
    stores.iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::mock::store;

    #[test]
    fn dead_store_is_listed_first_and_once() {
        let mut stores = Vec::from_iter((1..99).map(|id| store(id, &format!("kv{id}"), "up")));
        stores.extend([store(99, "z", "lost"), store(100, "z", "down")]);
        let rows = store_rows(&Cluster::default(), stores);
        assert_eq!(rows[0][..2], ["z", "down"]);
        assert_eq!(rows[1][..2], ["kv1", "up"]);
    }

    #[test]
    fn unknown_state_is_not_reported_as_down_or_as_healthy() {
        assert_eq!(describe_up(0, 3, 3), "3, of which 3 not known yet");
        assert_eq!(describe_up(2, 0, 3), "2 of 3 up");
        let mut cluster = Cluster::default();
        cluster.counts.ranges = 4;
        cluster.ranges.insert(RangeHealth::Unknown, 4);
        assert_eq!(describe_ranges(&cluster), "4, of which 4 not known yet");
    }

    #[test]
    fn lost_majority_is_critical_and_has_a_remedy() {
        let server = |(name, ready): (&str, _)| ProcessReadiness {
            role: "server".to_owned(),
            name: name.to_owned(),
            ready,
            reason: None,
        };
        let servers = [("a", Some(false)), ("b", None), ("c", None)].map(server);
        let status = PartialStatus::new(servers.to_vec(), &Error::Unavailable(String::new()));
        assert_eq!(status.health, "critical");
        let remedy = "cannot reach server b, server c: start them";
        assert!(
            status.reasons[1].starts_with(remedy),
            "{:?}",
            status.reasons
        );
    }

    #[test]
    fn only_critical_health_fails() {
        let exit = |health| check_health(health).map_err(|error| error.kind());
        assert_eq!(exit(HealthStatus::Critical), Err(ExitKind::Critical));
        for health in [HealthStatus::Ok, HealthStatus::Degraded] {
            assert_eq!(exit(health), Ok(()), "{health}");
        }
    }
}
