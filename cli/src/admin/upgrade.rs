//! `holdfast upgrade status|finalize`: shows and completes a rolling upgrade.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Subcommand;
use holdfast_client::admin::AdminClient;
use holdfast_client::admin::upgrade::{UpgradeState, UpgradeStatus};
use holdfast_common::env::clock;
use holdfast_common::types::version::ClusterVersion;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::print::{self, cells};
use crate::args::{AdminArgs, ChangeArgs};
use crate::exit::CliResult;
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Show the cluster version and the release of every process
    Status(AdminArgs),
    /// Switch the cluster to the release that all processes run; this cannot be undone
    ///
    /// Afterwards, the previous release can neither start nor connect. Exits with code 4 if a
    /// process runs that release, or if a placement member or store is down. If this command is
    /// interrupted, finalizing continues: run it again to wait.
    Finalize(ChangeArgs),
}

/// Runs an upgrade command.
pub(crate) async fn run(command: UpgradeCommand) -> CliResult {
    match command {
        UpgradeCommand::Status(args) => print_status(&args, &args.api()?.upgrade_status().await?),
        UpgradeCommand::Finalize(args) => finalize(&args).await,
    }
}

/// Adds the other fields of `stored` to a `change` while the placement leader may run release 0.4,
/// which resets every field that a request lacks.
pub(super) async fn complete_for_0_4(
    api: &AdminClient,
    change: &mut Map<String, Value>,
    stored: &impl Serialize,
) -> CliResult {
    if api.upgrade_status().await?.cluster_version == ClusterVersion::V0_4.to_string()
        && let Value::Object(fields) = json!(stored)
    {
        for (name, value) in fields {
            change.entry(name).or_insert(value);
        }
    }
    Ok(())
}

async fn finalize(args: &ChangeArgs) -> CliResult {
    let api = args.admin.api()?;
    let mut status = api.finalize_upgrade().await?;
    let must_wait = !args.no_wait && status.state == UpgradeState::Finalizing;
    let mut reported = Vec::new();
    while must_wait && !is_finished(&status) {
        // Right after the request, no process has the new version yet, so all would be listed as
        // blockers. Report only the responses to later polls.
        clock::sleep(POLL_INTERVAL).await;
        status = api.polling().upgrade_status().await?;
        let blockers = status.blockers();
        if !blockers.is_empty() && blockers != reported {
            output::note(format!(
                "finalizing has begun, and waits: {}",
                blockers.join("; ")
            ));
            reported = blockers;
        }
    }
    print::line(&args.admin, &status, describe(&status))
}

/// Returns true if finalizing has ended. A new placement leader cannot tell until every process has
/// reported its release, so the state alone is not enough.
fn is_finished(status: &UpgradeStatus) -> bool {
    let mut processes = status.processes.iter();
    status.state != UpgradeState::Finalizing && processes.all(|it| it.release.is_some())
}

fn print_status(args: &AdminArgs, status: &UpgradeStatus) -> CliResult {
    print::report(args, status, |status| {
        output::line(describe(status))?;
        output::line("")?;
        let header = ["ROLE", "NAME", "RELEASE", "BLOCKS FINALIZING"];
        print::table(args, &status.processes, &header, |it| {
            let [release, blocker] = [&it.release, &it.blocker].map(Option::as_ref);
            cells![
                it.role,
                it.name,
                print::optional(release),
                print::optional(blocker)
            ]
        })
    })
}

fn describe(status: &UpgradeStatus) -> String {
    let progress = match status.state {
        UpgradeState::Current => "finalized".to_owned(),
        UpgradeState::Mixed => "an upgrade is in progress".to_owned(),
        UpgradeState::Ready => "run `holdfast upgrade finalize` to complete the upgrade".to_owned(),
        UpgradeState::Finalizing => {
            format!(
                "finalizing {}",
                print::optional(status.finalizing_to.as_ref())
            )
        }
    };
    format!("cluster version {}: {progress}", status.cluster_version)
}

/// Returns the lines for `holdfast status`. There are none if the whole cluster is on one release.
pub(super) fn summary(status: &UpgradeStatus) -> Vec<String> {
    let releases = status
        .processes
        .iter()
        .filter_map(|it| it.release.as_deref());
    let releases = Vec::from_iter(BTreeSet::from_iter(releases));
    if status.state == UpgradeState::Current && releases.len() <= 1 {
        return Vec::new();
    }
    vec![
        format!(
            "releases:   {}; see `holdfast upgrade status`",
            releases.join(", ")
        ),
        format!("upgrade:    {}", describe(status)),
    ]
}

#[cfg(test)]
mod tests {
    use holdfast_client::admin::upgrade::{UpgradeProcess, UpgradeRole};

    use super::*;

    fn status(state: UpgradeState, releases: &[Option<&str>]) -> UpgradeStatus {
        let processes = releases.iter().map(|release| UpgradeProcess {
            role: UpgradeRole::Store,
            name: "a".to_owned(),
            release: release.map(str::to_owned),
            blocker: None,
        });
        UpgradeStatus {
            cluster_version: "0.3".to_owned(),
            finalizing_to: None,
            state,
            processes: processes.collect(),
        }
    }

    #[test]
    fn summary_and_wait_depend_on_the_state_and_the_releases() {
        use UpgradeState::{Current, Finalizing, Ready};
        for (state, releases, is_shown, has_finished) in [
            (Current, [Some("0.3.0"), Some("0.3.0")], false, true),
            (Current, [Some("0.3.0"), None], false, false),
            (Current, [Some("0.3.0"), Some("0.3.1")], true, true),
            (Ready, [Some("0.4.0"), Some("0.4.0")], true, true),
            (Finalizing, [Some("0.4.0"), Some("0.4.0")], true, false),
        ] {
            let status = status(state, &releases);
            assert_eq!(!summary(&status).is_empty(), is_shown, "{status:?}");
            assert_eq!(is_finished(&status), has_finished, "{status:?}");
        }
    }
}
