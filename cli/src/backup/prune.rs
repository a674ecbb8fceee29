//! `holdfast backup prune`.

use std::num::NonZeroUsize;
use std::time::Duration;

use clap::Args;
use holdfast_backup::Error;
use holdfast_backup::catalog::Catalog;
use holdfast_backup::prune::{delete_before, oldest_to_keep};
use holdfast_common::env::clock;
use serde_json::json;

use super::parse_duration;
use crate::exit::CliResult;
use crate::output::{self, OutputFormat};

#[derive(Debug, Args)]
pub(crate) struct PruneArgs {
    /// Backup location: `file:///PATH` or `s3://BUCKET/PREFIX`
    #[arg(value_name = "URL")]
    location: String,
    /// Keep at least this many full backups, with their increments
    #[arg(long, value_name = "N", required_unless_present = "older_than")]
    keep: Option<NonZeroUsize>,
    /// Keep the backups that are needed to restore any time within this period
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    older_than: Option<Duration>,
    /// Print the result without deleting anything
    #[arg(long)]
    dry_run: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

pub(super) async fn run(args: PruneArgs) -> CliResult {
    let catalog = Catalog::open(&args.location).await?;
    let cutoff_ms = args.older_than.map_or(u64::MAX, |age| {
        clock::wall_ms().saturating_sub(age.as_millis() as u64)
    });
    let keep = args.keep.map_or(1, NonZeroUsize::get);
    let oldest =
        oldest_to_keep(&catalog.bases().await?.0, keep, cutoff_ms).ok_or(Error::NoBackup)?;
    let (files, bytes) = delete_before(&catalog, oldest.sequence, args.dry_run).await?;

    match args.output {
        OutputFormat::Json => output::json(&json!({
            "dry_run": args.dry_run,
            "files": files,
            "bytes": bytes,
            "oldest_revision": oldest.position.revision.to_string(),
        })),
        OutputFormat::Table => output::line(format!(
            "{} {files} files ({}) before the full backup at {}",
            if args.dry_run {
                "would delete"
            } else {
                "deleted"
            },
            output::bytes(bytes),
            oldest.position
        )),
    }
}
