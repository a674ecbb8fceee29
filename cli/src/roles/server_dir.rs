//! `holdfast server init` and `holdfast server recover`: the one-time steps that make a server's
//! data directory the start of a cluster.
//!
//! `init` lets an empty directory found a new cluster. `recover` continues a cluster that has
//! permanently lost its quorum from the *survivors*, the servers whose data remains. It begins on
//! one survivor, which creates a new cluster ID, and is then run on each of the others with the
//! printed recovery ID. See `docs/operations/unsafe-recovery.md`.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::Args;
use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::env::identity::IDENTITY_FILE;
use holdfast_common::rpc::Resolver;
use holdfast_placement::config::INIT_FILE;
use holdfast_placement::server::survivor::{self, RecoveryId, RecoveryPlan, Survivor};
use holdfast_store::server::identity::DataDir;

use super::server::check_data_dir;
use super::server_config::{PLACEMENT_DIR, STORE_DIR};
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

/// Time for which another server may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

const NOTHING_CHANGED: &str = "nothing was changed: repeat without --dry-run to recover";

const POSSIBLE_LOSSES: &str = "may lose:
  acknowledged writes that had reached no survivor, even parts of a transaction
  the last changes to users, tokens, rules and settings, including revocations
  leases, and so locks
discards: all history if a range has lost its quorum, so that watchers must read their keys again";

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// The server's data directory
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// The data directory of a surviving server, placement member or store, which must be stopped
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The names of all survivors, if there are several. All other servers are given up
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    survivors: Vec<String>,
    /// Join the recovery that has begun on another survivor, which printed this ID
    #[arg(long, value_name = "ID", requires = "survivors")]
    recovery_id: Option<RecoveryId>,
    /// Recover although some ranges have no copy on any survivor
    #[arg(long, conflicts_with = "recovery_id")]
    accept_missing_ranges: bool,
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

/// The parts of the data directory of a server, or of a separate role.
struct RoleDirs {
    placement: Option<PathBuf>,
    /// Locked while the command runs.
    store: Option<DataDir>,
}

impl RoleDirs {
    fn open(dir: &Path) -> CliResult<Self> {
        // A server has a subdirectory for each role. A separate role has its identity file at the
        // top, and only a store has `data/` next to it.
        let (placement, store) = if !dir.join(IDENTITY_FILE).exists() {
            let placement = Some(dir.join(PLACEMENT_DIR)).filter(|it| it.exists());
            (placement, Some(dir.join(STORE_DIR)))
        } else if dir.join("data").exists() {
            (None, Some(dir.to_owned()))
        } else {
            (Some(dir.to_owned()), None)
        };

        // The server could not open files that another user has written.
        for dir in placement.iter().chain(&store) {
            let metadata = fs::metadata(dir);
            let metadata = metadata.with_context(|| format!("cannot read {}", dir.display()))?;
            if metadata.uid() != rustix::process::geteuid().as_raw() {
                return Err(refusal(
                    "run this command as the user that owns the data directory",
                ));
            }
        }

        let store = store
            .as_deref()
            .map(DataDir::reopen)
            .transpose()
            .map_err(refusal)?;
        if let Some(store) = &store {
            store.check_not_quarantined().map_err(refusal)?;
            store
                .ids()
                .ok_or_else(|| refusal("this server has no data"))?;
        }
        Ok(Self { placement, store })
    }

    /// Moves the store, if there is one, to the recovered cluster.
    fn finish(self, id: RecoveryId) -> CliResult {
        let changed = self.store.map(|store| store.change_cluster(id.cluster));
        changed.transpose().map_err(anyhow::Error::from)?;
        Ok(())
    }
}

/// Begins a recovery on the first survivor, or makes another survivor join it.
pub(crate) async fn recover(args: RecoverArgs) -> CliResult {
    let dirs = RoleDirs::open(&args.data_dir)?;
    match args.recovery_id {
        None => begin(dirs, &args).await,
        Some(id) => follow(dirs, id, &args).await,
    }
}

/// Recovers the first survivor as a new cluster, and prints the command for the others.
async fn begin(dirs: RoleDirs, args: &RecoverArgs) -> CliResult {
    let Some(placement) = &dirs.placement else {
        return Err(refusal(
            "this directory has no placement state: begin on a survivor that has, or see \
             docs/operations/unsafe-recovery.md if none is left",
        ));
    };
    let survivor = Survivor::open(placement).await.map_err(refusal)?;
    let store = dirs.store.as_ref().and_then(DataDir::ids).map(|(_, id)| id);
    let plan = survivor.plan(store, &args.survivors).map_err(refusal)?;

    // If an earlier run has already recovered this directory, this one only completes it. Skip the
    // checks then, because other survivors may have joined the recovery and be running.
    if !survivor.is_recovered {
        check_others_are_down(&survivor, &plan).await?;
        print_preview(&survivor, &plan)?;
        if plan.missing_ranges > 0 && !args.accept_missing_ranges {
            return Err(refusal(format!(
                "no survivor has a copy of {} ranges: name all survivors with --survivors, restore \
                 a backup, or give up those ranges with --accept-missing-ranges",
                plan.missing_ranges
            )));
        }
    }
    if args.dry_run {
        return output::line(NOTHING_CHANGED);
    }

    let id = survivor.recover(&plan).map_err(|error| anyhow!(error))?;
    dirs.finish(id)?;
    let cluster = id.cluster;
    if plan.survivors.len() == 1 {
        return output::line(format!(
            "recovered as cluster {cluster}: start this server, add new ones, and start a backup \
             in a new location"
        ));
    }
    let survivors = Vec::from_iter(plan.survivors).join(",");
    output::multiline(format!(
        "recovered as cluster {cluster}: before you start any survivor, run this on each other one:\n\
         \x20 holdfast server recover --data-dir DIR --survivors {survivors} --recovery-id {id}"
    ))
}

/// Makes another survivor join the recovery `id`.
async fn follow(dirs: RoleDirs, id: RecoveryId, args: &RecoverArgs) -> CliResult {
    if let Some(store) = &dirs.store
        && let Some((cluster, _)) = store.ids()
    {
        survivor::check_follower(store.name(), cluster, id, &args.survivors).map_err(refusal)?;
    }
    if let Some(placement) = &dirs.placement {
        let followed = survivor::follow(placement, id, &args.survivors, args.dry_run).await;
        followed.map_err(refusal)?;
    }
    if args.dry_run {
        return output::line(NOTHING_CHANGED);
    }

    dirs.finish(id)?;
    output::line(format!(
        "joined cluster {}: once this has succeeded on all survivors, start them",
        id.cluster
    ))
}

/// Fails if another process of the old cluster accepts a connection, because that cluster may then
/// still have a quorum. Any TCP listener counts, so that a missing or expired certificate cannot
/// hide a running server.
async fn check_others_are_down(survivor: &Survivor, plan: &RecoveryPlan) -> CliResult {
    // The directory can also record peers that its placement state does not list, for example after
    // a disk rollback. Only their addresses are known, so those serve as their names.
    let later = survivor.later_peers().iter().map(|it| (it, it));
    let others = plan.others.iter().map(|(name, address)| (name, address));
    let probes = others.chain(later).map(async |(name, address)| {
        let connected = clock::timeout(CONNECT_TIMEOUT, Resolver::default().connect(address)).await;
        matches!(connected, Ok(Ok(_))).then_some((name, address))
    });
    match join_all(probes).await.into_iter().flatten().next() {
        None => Ok(()),
        Some((name, address)) => Err(refusal(format!(
            "{name} is reachable at {address}, so the cluster may have a quorum: if {name} is \
             an empty replacement, stop {name} and run this again. Otherwise start this server and \
             check `holdfast status`. If there is still no quorum, stop both and run this again"
        ))),
    }
}

fn print_preview(survivor: &Survivor, plan: &RecoveryPlan) -> CliResult {
    let (term, index) = survivor.log_end;
    output::line(format!(
        "continues from: the placement state of term {term}, index {index}"
    ))?;

    let state = &survivor.state;
    let access = &state.access.rules;
    output::line(format!(
        "keeps: ranges ({}), users ({}), their tokens and roles, placement rules and settings; \
         authentication is {}",
        state.map.len() - plan.missing_ranges,
        access.users.len(),
        if access.auth_required { "on" } else { "off" },
    ))?;

    let names = BTreeSet::from_iter(plan.others.iter().map(|(name, _)| name));
    for name in names.into_iter().filter(|it| !plan.survivors.contains(*it)) {
        output::line(format!("gives up: {name}, whose data can never rejoin"))?;
    }
    if plan.missing_ranges > 0 {
        output::line(format!("loses: the keys of {} ranges", plan.missing_ranges))?;
    }
    output::multiline(POSSIBLE_LOSSES)
}

fn refusal(reason: impl ToString) -> CliError {
    CliError::new(ExitKind::PreconditionFailed, reason.to_string())
}
