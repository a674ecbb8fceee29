//! `holdfast backup`: the arguments, progress display and output of [`holdfast_backup`].

mod create;
mod inspect;
mod progress;
mod prune;
mod restore;

use std::time::Duration;

use clap::{Args, Subcommand};
use holdfast_backup::Cluster;
use holdfast_common::text::rfc3339;
use holdfast_common::text::units::{self, Unit};

use crate::args::ConnectionArgs;
use crate::exit::CliResult;

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up the cluster: in full the first time, and incrementally after that
    Create(create::CreateArgs),
    /// List the revisions that can be restored
    Ls(inspect::InspectArgs),
    /// Read and check every file; exits with code 7 if any is missing or damaged
    Verify(inspect::InspectArgs),
    /// Delete old full backups and their increments
    Prune(prune::PruneArgs),
    /// Restore an empty cluster, or one prefix of a live cluster
    Restore(restore::RestoreArgs),
}

/// Runs a backup command.
pub(crate) async fn run(command: BackupCommand) -> CliResult {
    match command {
        BackupCommand::Create(args) => create::run(args).await,
        BackupCommand::Ls(args) => inspect::run(args, false).await,
        BackupCommand::Verify(args) => inspect::run(args, true).await,
        BackupCommand::Prune(args) => prune::run(args).await,
        BackupCommand::Restore(args) => restore::run(args).await,
    }
}

/// Arguments of the commands that use both a router and the placement driver.
#[derive(Debug, Args)]
struct ClusterArgs {
    /// Admin API URL, or a comma-separated list of servers or members to fail over between
    #[arg(
        long,
        value_name = "URL",
        env = "HOLDFAST_PLACEMENT",
        default_value = "http://127.0.0.1:7410"
    )]
    placement: String,
    #[command(flatten)]
    conn: ConnectionArgs,
}

impl ClusterArgs {
    fn connect(&self) -> CliResult<Cluster> {
        Ok(Cluster {
            client: self.conn.client()?,
            admin: self.conn.auth.admin_client(&self.placement)?,
            timeout: self.conn.timeout,
            observer: Box::new(progress::Stderr),
        })
    }
}

fn parse_time(text: &str) -> Result<u64, &'static str> {
    rfc3339::parse_ms(text.as_bytes()).ok_or("expected a time such as 2026-05-04T12:00:00Z")
}

fn parse_rate(text: &str) -> Result<u64, String> {
    let bytes = Unit::Bytes.parse(text.strip_suffix("/s").unwrap_or(text));
    bytes.map_err(|error| error.to_string())
}

fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    units::parse_duration(text)
        .filter(|duration| !duration.is_zero() && duration.as_secs() <= u32::MAX.into())
        .ok_or("expected a positive duration, such as 5s or 7d")
}
