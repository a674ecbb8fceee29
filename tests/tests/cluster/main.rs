//! Process-level tests. They start real servers, write to them, kill them and restart them.
//!
//! A test uses separate roles only if it is about them, or if one role must fail alone.
//! The tests in [`router`] are the exception: they run all roles in the test's own thread.

mod audit_log;
mod authorization;
mod backup;
mod backup_acceptance;
mod bank;
mod certificate_scripts;
mod chaos;
mod client;
mod command_line;
mod compaction;
mod compat;
mod consistency_check;
mod consistent_export;
mod console_stats;
mod corruption;
mod credential_rotation;
mod damaged_files;
mod diagnostics;
mod disk_rollback;
mod du;
mod edge_cases;
mod etcd;
mod every_route;
mod exactly_once;
mod foreign_leases;
mod format_fixtures;
mod hibernation;
mod history;
mod hot_ranges;
#[cfg(target_os = "linux")]
mod huge_pages;
mod import_export;
mod import_from_etcd;
mod kill;
mod launcher;
mod leases;
mod live_corruption;
mod locks;
mod membership;
mod merge;
mod metrics;
mod operations;
mod placement_data_loss;
mod placement_failover;
mod placement_rules;
mod placement_scale_out;
mod plaintext;
mod private_data;
mod quotas;
mod readiness;
mod restore;
mod rights;
mod router;
mod scheduling;
mod sequencer;
mod servers;
mod shared;
mod startup_checks;
mod status;
mod tcp_checks;
mod unsafe_recovery;
mod usage;
mod watch;

use anyhow::Context;
use holdfast_tests::{Cluster, ClusterOptions};

/// Path to the `holdfast` binary under test.
const PROGRAM: &str = env!("CARGO_BIN_EXE_holdfast-under-test");

/// Starts a cluster and waits until its ranges are fully replicated.
async fn start_cluster(options: ClusterOptions) -> anyhow::Result<Cluster> {
    Cluster::start(PROGRAM, options).await
}

/// Reads a number from the environment variable `name`, or returns `default` if it is not set.
fn env_or(name: &str, default: u64) -> anyhow::Result<u64> {
    match std::env::var(name) {
        Ok(value) => value.parse().with_context(|| format!("{name}={value}")),
        Err(_) => Ok(default),
    }
}
