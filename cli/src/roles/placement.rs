//! `holdfast placement`: runs a placement driver member.

use std::path::PathBuf;

use clap::Args;
use serde::Serialize;

use super::ProcessArgs;
use super::process::{self, ThreadModel};
use crate::exit::CliResult;

#[derive(Debug, Args, Serialize)]
pub(crate) struct PlacementRoleArgs {
    /// Name of this member; must appear in --members
    #[arg(long)]
    name: Option<String>,
    /// Data directory
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Listen address for the admin API and the console [default: 127.0.0.1:7410]
    #[arg(long, value_name = "ADDR")]
    http: Option<String>,
    /// Listen address for internal RPC [default: 127.0.0.1:7450]
    #[arg(long, value_name = "ADDR")]
    rpc: Option<String>,
    /// RPC address to advertise to other nodes, if different from --rpc
    #[arg(long, value_name = "ADDR")]
    advertise: Option<String>,
    /// Name and RPC address of every member, including this one (1, 3 or 5 in total)
    #[arg(long, value_name = "NAME=RPC,NAME=RPC…", value_delimiter = ',')]
    members: Vec<String>,
    /// Address of the local launcher's control API
    #[arg(long, value_name = "ADDR", hide = true)]
    control: Option<String>,
    /// Initialize a new cluster; valid only once, on one member with an empty data directory
    #[arg(long)]
    bootstrap: bool,
    /// With --bootstrap, take over this existing cluster, whose placement driver data is
    /// permanently lost, instead of creating a new one
    #[arg(long, value_name = "CLUSTER_ID")]
    adopt: Option<String>,
    /// If the data is corrupt, set it aside and rejoin the other members as a new one
    #[arg(long)]
    rebuild_corrupt: bool,
    /// Keep using a data directory that was restored from an older copy; can lose acknowledged
    /// writes
    #[arg(long)]
    accept_rollback: bool,
    /// Require credentials even while authentication is off; always on if the listen address
    /// is reachable from other hosts
    #[arg(long)]
    auth: bool,
    #[command(flatten)]
    #[serde(flatten)]
    process: ProcessArgs,
}

/// Runs a placement driver member.
pub(crate) fn run(args: PlacementRoleArgs) -> CliResult {
    process::run(
        "placement",
        &args.process,
        &args,
        ThreadModel::WorkStealing,
        |config: holdfast_placement::Config, context| async move {
            Ok(holdfast_placement::run(config, context.process, context.shutdown).await?)
        },
    )
}
