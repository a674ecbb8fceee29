//! `holdfast server init` and `holdfast server recover`: the one-time steps that make a server's
//! data directory the start of a cluster.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::Args;
use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::rpc::Resolver;
use holdfast_placement::config::INIT_FILE;
use holdfast_placement::server::survivor::Survivor;
use holdfast_store::server::identity::DataDir;

use super::server::check_data_dir;
use super::server_config::{PLACEMENT_DIR, STORE_DIR};
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

/// Time for which another server may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

const POSSIBLE_LOSSES: &str = "may lose:
  acknowledged writes that had not reached this server, even parts of a transaction
  the last changes to users, tokens, rules and settings, including revocations
  leases, and so locks
discards: all history, so that watchers must read their keys again";

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// The server's data directory
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// The data directory of the surviving server, which must be stopped
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Show what would be kept and what may be lost, without recovering
    #[arg(long)]
    dry_run: bool,
}

/// Lets the server of an empty data directory found a cluster.
pub(crate) fn init(InitArgs { data_dir }: InitArgs) -> CliResult {
    check_data_dir(&data_dir).map_err(refusal)?;
    let dir = data_dir.display();
    if data_dir.join(STORE_DIR).exists() {
        return Err(refusal(format!("{dir} already belongs to a cluster")));
    }

    fs::create_dir_all(&data_dir)
        .and_then(|()| fs::write(data_dir.join(INIT_FILE), ""))
        .with_context(|| format!("cannot write to {dir}"))?;
    output::line(format!(
        "a server that runs on {dir} and lists no other servers now founds a cluster"
    ))
}

/// Makes a stopped server the only one of its cluster.
pub(crate) async fn recover(RecoverArgs { data_dir, dry_run }: RecoverArgs) -> CliResult {
    // The server could not open files that another user has written.
    let store_dir = data_dir.join(STORE_DIR);
    let metadata =
        fs::metadata(&store_dir).with_context(|| format!("cannot read {}", store_dir.display()))?;
    if metadata.uid() != rustix::process::geteuid().as_raw() {
        return Err(refusal(
            "run this command as the user that owns the data directory",
        ));
    }

    let store = DataDir::reopen(&store_dir).map_err(refusal)?;
    store.check_not_quarantined().map_err(refusal)?;
    let (_, store_id) = store
        .ids()
        .ok_or_else(|| refusal("this server has no data"))?;
    let survivor = Survivor::open(&data_dir.join(PLACEMENT_DIR), store_id)
        .await
        .map_err(refusal)?;
    check_others_are_down(&survivor).await?;

    print_preview(&survivor)?;
    if dry_run {
        return output::line("nothing was changed: repeat without --dry-run to recover");
    }

    let cluster = survivor.recover().map_err(|error| anyhow!(error))?;
    store.change_cluster(cluster).map_err(anyhow::Error::from)?;
    output::line(format!(
        "recovered as cluster {cluster}: start this server, add new ones, and start a backup in a \
         new location"
    ))
}

/// Any listener counts, so that a missing or expired certificate cannot hide a running server.
async fn check_others_are_down(survivor: &Survivor) -> CliResult {
    let later = survivor.later_peers().iter().map(|it| (it, it));
    let probes = survivor
        .others()
        .into_iter()
        .chain(later)
        .map(async |(name, address)| {
            let connected =
                clock::timeout(CONNECT_TIMEOUT, Resolver::default().connect(address)).await;
            matches!(connected, Ok(Ok(_))).then_some((name, address))
        });
    match join_all(probes).await.into_iter().flatten().next() {
        None => Ok(()),
        Some((name, address)) => Err(refusal(format!(
            "{name} is reachable at {address}, so the cluster may have a quorum: start this server \
             instead, or stop {name} if its data is lost"
        ))),
    }
}

fn print_preview(survivor: &Survivor) -> CliResult {
    let state = &survivor.state;
    let access = &state.access.rules;
    output::line(format!(
        "keeps: ranges ({}), users ({}), their tokens and roles, placement rules and settings; \
         authentication is {}",
        state.map.len(),
        access.users.len(),
        if access.auth_required { "on" } else { "off" },
    ))?;

    let names = BTreeSet::from_iter(survivor.others().into_iter().map(|(name, _)| name));
    for name in names {
        output::line(format!("gives up: {name}, whose data can never rejoin"))?;
    }
    output::multiline(POSSIBLE_LOSSES)
}

fn refusal(reason: impl ToString) -> CliError {
    CliError::new(ExitKind::PreconditionFailed, reason.to_string())
}
