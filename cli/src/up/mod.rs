//! `holdfast up`: launches and supervises a local cluster, with one process per member.
//!
//! * [`launcher`] runs the main loop, and [`ready`] waits until the cluster accepts writes.
//! * [`plan`] assigns names and ports, and [`bootstrap`] decides whether to bootstrap.
//! * [`pki`] issues the certificates for `--tls`.
//! * [`member`] spawns one child process. [`members`] tracks all of them and publishes their state
//!   in [`cluster_file`].
//! * [`control`] serves the control API. The launcher executes its requests, except for the
//!   long-running [`decommission`].

mod bootstrap;
mod cluster_file;
mod control;
mod decommission;
mod launcher;
mod member;
mod members;
mod pki;
mod plan;
mod ready;

use std::fmt::Display;
use std::path::PathBuf;

use clap::Args;

use crate::exit::CliResult;

#[derive(Clone, Debug, Args)]
pub(crate) struct UpArgs {
    /// Directory for the data and logs of all processes
    #[arg(long, value_name = "DIR", default_value = "holdfast-data")]
    data_dir: PathBuf,
    /// Number of stores
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = clap::value_parser!(u16).range(1..=30),
    )]
    stores: u16,
    /// Zone labels for the stores, assigned in turn: a,b,c
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    zones: Vec<String>,
    /// Number of placement driver members (1, 3 or 5)
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = parse_placement_count)]
    placements: u16,
    /// Number of routers
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u16).range(1..=9),
    )]
    routers: u16,
    /// Base port: routers start at P, the launcher's control API is at P+9, placement members start
    /// at P+10, stores at P+20 and RPC at P+50; 0 chooses free ports
    #[arg(long, value_name = "P", default_value_t = 7400, value_parser = parse_base_port)]
    base_port: u16,
    /// Use TLS and require credentials, now and at later starts; certificates are created in
    /// DIR/pki
    #[arg(long)]
    tls: bool,
    /// Use a temporary data directory that is deleted on exit
    #[arg(long, conflicts_with = "data_dir")]
    ephemeral: bool,
    /// Automatically restart processes that exit
    #[arg(long)]
    restart: bool,
}

impl Default for UpArgs {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("holdfast-data"),
            stores: 3,
            zones: Vec::new(),
            placements: 1,
            routers: 1,
            base_port: 7400,
            tls: false,
            ephemeral: false,
            restart: false,
        }
    }
}

fn parse_base_port(text: &str) -> Result<u16, &'static str> {
    match text.parse() {
        Ok(port @ (0 | 1024..=65000)) => Ok(port),
        _ => Err("must be from 1024 to 65000, or 0 to choose free ports"),
    }
}

fn parse_placement_count(text: &str) -> Result<u16, String> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        "5" => Ok(5),
        _ => Err("must be 1, 3 or 5: an even number of members adds no fault tolerance".into()),
    }
}

/// Runs the cluster until SIGINT or SIGTERM.
pub(crate) fn run(args: UpArgs) -> CliResult {
    // The parent-death signal fires when the thread that spawned a child exits, so the launcher
    // must stay on this thread.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(anyhow::Error::from)?;
    runtime.block_on(launcher::run(args))
}

/// Prints a launcher message to stderr.
fn log(text: impl Display) {
    crate::output::note(format!("holdfast: {text}"));
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        up: UpArgs,
    }

    #[test]
    fn default_args_match_parsed_defaults() {
        let parsed = TestCli::parse_from(["up"]).up;
        assert_eq!(format!("{parsed:?}"), format!("{:?}", UpArgs::default()));
        assert!(TestCli::try_parse_from(["up", "--placements", "2"]).is_err());
    }
}
