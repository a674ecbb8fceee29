//! `holdfast range`: inspects and changes ranges.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use clap::{Args, Subcommand};
use holdfast_client::admin::range::{Range, ReplicaRole};

use super::heat;
use super::names::StoreNames;
use super::print::{self, cells};
use super::wait::run_operator;
use crate::args::{AdminArgs, ChangeArgs};
use crate::exit::CliResult;
use crate::output;

#[derive(Debug, Subcommand)]
pub(crate) enum RangeCommand {
    /// List ranges in key order
    Ls(LsArgs),
    /// List the hottest ranges by load
    Heat {
        /// Number of ranges to list
        #[arg(long, default_value_t = 20)]
        top: usize,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Show a range
    Show {
        /// Range ID
        id: u64,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Split a range at a key or at the midpoint of its data, or pre-split at many keys
    ///
    /// The split stays until you merge the ranges, unless you set --temporary.
    Split(SplitArgs),
    /// Merge a range with its right neighbor
    Merge {
        /// ID of the left range
        id: u64,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Move a replica from one store to another
    ///
    /// The range is then not balanced or merged for an hour. Repair and placement rules can still
    /// move it.
    Move {
        /// Range ID
        id: u64,
        /// Source store name or ID
        #[arg(long)]
        from: String,
        /// Target store name or ID
        #[arg(long)]
        to: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Transfer a range's leadership to another store
    TransferLeader {
        /// Range ID
        id: u64,
        /// Target store name or ID
        #[arg(long)]
        to: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Check that the replicas of a range are consistent
    Check(super::check::CheckArgs),
    /// Redistribute a range's replicas and leader randomly across the least loaded stores
    Scatter(super::presplit::ScatterArgs),
    /// Recover ranges that have permanently lost quorum (unsafe, see
    /// docs/operations/unsafe-recovery.md)
    Recover(super::recover::RecoverArgs),
}

#[derive(Debug, Args)]
pub(crate) struct LsArgs {
    /// Show only the range that contains this key
    #[arg(long)]
    key: Option<OsString>,
    /// Also list the system range (the sequencer)
    #[arg(long, conflicts_with = "key")]
    system: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, Args)]
pub(crate) struct SplitArgs {
    /// Split key, which becomes the first key of the right range
    #[arg(long, required_unless_present_any = ["id", "keys", "file"], conflicts_with = "id")]
    at: Option<OsString>,
    /// ID of a range to split at the midpoint of its data
    id: Option<u64>,
    #[command(flatten)]
    presplit: super::presplit::PresplitArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Runs a range command.
pub(crate) async fn run(command: RangeCommand) -> CliResult {
    match command {
        RangeCommand::Ls(args) => list(args).await,
        RangeCommand::Heat { top, admin } => heat::run(&admin, top).await,
        RangeCommand::Show { id, admin } => print(&admin, &[admin.api()?.range(id).await?]).await,
        RangeCommand::Split(args) => match (args.at, args.id) {
            (Some(key), _) => {
                run_operator(&args.change, async |api| api.split_at(key.as_bytes()).await).await
            }
            (_, Some(id)) => run_operator(&args.change, async |api| api.split(id).await).await,
            _ => super::presplit::split(&args.presplit, &args.change).await,
        },
        RangeCommand::Merge { id, change } => {
            run_operator(&change, async |api| api.merge(id).await).await
        }
        RangeCommand::Move {
            id,
            from,
            to,
            change,
        } => {
            run_operator(&change, async |api| {
                let names = StoreNames::fetch(api).await?;
                let (from, to) = (names.id(&from)?, names.id(&to)?);
                CliResult::Ok(api.move_replica(id, from, to).await?)
            })
            .await
        }
        RangeCommand::TransferLeader { id, to, change } => {
            run_operator(&change, async |api| {
                let to = StoreNames::fetch(api).await?.id(&to)?;
                CliResult::Ok(api.transfer_leader(id, to).await?)
            })
            .await
        }
        RangeCommand::Check(args) => super::check::run(args).await,
        RangeCommand::Scatter(args) => super::presplit::scatter(args).await,
        RangeCommand::Recover(args) => super::recover::run(args).await,
    }
}

async fn list(args: LsArgs) -> CliResult {
    let api = args.admin.api()?;
    let ranges = match &args.key {
        Some(key) => Vec::from_iter(api.range_of(key.as_bytes()).await?),
        None => api.ranges(args.system).await?,
    };
    print(&args.admin, &ranges).await
}

async fn print(admin: &AdminArgs, ranges: &[Range]) -> CliResult {
    let header = [
        "RANGE", "START", "END", "EPOCH", "LEADER", "STORES", "SIZE", "KEYS", "STATE",
    ];
    let names = StoreNames::fetch(&admin.api()?).await?;
    print::table(admin, ranges, &header, |range| row(range, &names))
}

fn row(range: &Range, names: &StoreNames) -> Vec<String> {
    let (start, end) = if range.span.system {
        ("(sequencer)".to_owned(), String::new())
    } else {
        print::bounds(&range.span)
    };
    let replicas = range.replicas.iter().map(|replica| match replica.role {
        ReplicaRole::Voter => names.name(replica.store_id),
        role => format!("{} ({role})", names.name(replica.store_id)),
    });
    cells![
        range.id,
        start,
        end,
        format!("{}.{}", range.epoch.bounds, range.epoch.membership),
        names.optional(range.leader_store),
        Vec::from_iter(replicas).join(" "),
        output::bytes(range.size_bytes),
        range.keys,
        range.state
    ]
}
