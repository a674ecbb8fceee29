//! `holdfast up`: launches and supervises a local cluster, with one process per member.
//!
//! * [`launcher`] runs the main loop, and [`ready`] waits until the cluster accepts writes.
//! * [`plan`] assigns names and ports, and [`bootstrap`] decides whether to bootstrap.
//! * [`pki`] issues the certificates for `--tls`, and [`monitoring`] runs Prometheus and Grafana.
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
mod monitoring;
mod pki;
mod plan;
mod ready;

use std::fmt::Display;
use std::path::PathBuf;

use clap::Parser;

pub(crate) use self::launcher::run;
pub(crate) use self::monitoring::exec_child;

#[derive(Clone, Debug, Parser)]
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
    /// Also run the `prometheus` and `grafana` in PATH, on ports P+90 and P+91, with Holdfast's
    /// alerts and dashboards
    #[arg(long)]
    monitoring: bool,
}

impl Default for UpArgs {
    fn default() -> Self {
        Self::parse_from(["up"])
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

/// Prints a launcher message to stderr.
fn log(text: impl Display) {
    crate::output::note(format!("holdfast: {text}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn even_number_of_placement_members_is_rejected() {
        assert!(UpArgs::try_parse_from(["up", "--placements", "3"]).is_ok());
        assert!(UpArgs::try_parse_from(["up", "--placements", "2"]).is_err());
    }
}
