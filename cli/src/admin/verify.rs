//! `holdfast store verify`: an offline corruption check of a store's data directory.

use std::path::Path;

use holdfast_common::env::identity;
use holdfast_store::server::verify::{Error, VerifyReport, verify};
use indicatif::ProgressBar;

use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

/// Reads all data in a store's or a server's directory. Fails if any of it is corrupt.
pub(super) async fn run(dir: &Path, output: OutputFormat) -> CliResult {
    let of_server = dir.join("store");
    let dir = if of_server.is_dir() { &of_server } else { dir };

    let progress = ProgressBar::new_spinner();
    let spinner = progress.clone();
    let report = verify(dir, move |report: &VerifyReport| {
        let entries = report.entries;
        let records = report.records;
        spinner.set_message(format!("{entries} entries, {records} records"));
        spinner.tick();
    });
    let report = report.await;
    progress.finish_and_clear();
    let report = report.map_err(to_cli_error)?;

    let store = report
        .store
        .map_or_else(|| "-".to_owned(), |id| id.to_string());
    let counts = [
        ("store ID", store),
        ("SSTs and blob files", report.ssts.to_string()),
        ("ranges", report.ranges.to_string()),
        ("Raft logs", report.logs.to_string()),
        ("log entries", report.entries.to_string()),
        ("records", report.records.to_string()),
        ("changes in history", report.changes.to_string()),
        ("idempotency keys", report.idempotency_keys.to_string()),
        ("cached write outcomes", report.outcomes.to_string()),
        ("locked keys", report.locks.to_string()),
        ("unfinished transactions", report.decisions.to_string()),
        ("orphaned rows", report.orphans.to_string()),
        ("data size", output::bytes(report.bytes)),
        ("corrupt", report.corrupt.to_string()),
    ];
    output::print(output, &report, &["FIELD", "VALUE"], |_| {
        counts
            .into_iter()
            .map(|(name, count)| vec![name.to_owned(), count])
            .collect()
    })?;

    if report.corrupt == 0 {
        return Ok(());
    }
    Err(CliError::new(
        ExitKind::Corrupt,
        format!(
            "{} is corrupt: {}. If other stores have its replicas, move the directory aside and \
             start again with an empty one. Otherwise restore a backup",
            dir.display(),
            report.corruptions.join("; ")
        ),
    ))
}

fn to_cli_error(error: Error) -> CliError {
    match error {
        Error::Directory(error @ identity::Error::InUse(_)) => {
            CliError::new(ExitKind::Unavailable, error)
        }
        Error::Directory(identity::Error::NoIdentity(dir)) => CliError::usage(format!(
            "{} has no IDENTITY file: check that it is a store's data directory",
            dir.display()
        )),
        Error::Directory(error @ identity::Error::Corrupt(..)) => {
            CliError::new(ExitKind::Corrupt, error)
        }
        Error::Directory(error) => CliError::usage(error),
        error @ Error::Interrupted => CliError::new(ExitKind::Other, error),
    }
}
