//! `holdfast backup prune`. It changes no file that a running backup uses, so it needs no lock.

use std::num::NonZeroUsize;
use std::time::Duration;

use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_common::env::clock;
use serde_json::json;

use super::catalog::Catalog;
use super::format::{Base, DATA, MANIFESTS, OLDEST};
use super::parse_duration;
use super::storage::no_backup;
use crate::exit::CliResult;
use crate::output::{self, OutputFormat};

const CONCURRENT_DELETES: usize = 16;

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
        oldest_to_keep(&catalog.bases().await?.0, keep, cutoff_ms).ok_or_else(no_backup)?;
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

/// Returns the oldest full backup to keep, so that at least `keep` remain and every time from
/// `cutoff_ms` on stays restorable. `bases` is sorted newest first.
pub(super) fn oldest_to_keep(bases: &[Base], keep: usize, cutoff_ms: u64) -> Option<Base> {
    let mut candidates = bases.iter().skip(keep - 1);
    candidates
        .find(|base| base.position.time_ms <= cutoff_ms)
        .or(bases.last())
        .copied()
}

/// Deletes the files before the full backup `first`, and returns their number and size. Fails
/// without deleting anything if that backup is damaged.
pub(super) async fn delete_before(
    catalog: &Catalog,
    first: u64,
    dry_run: bool,
) -> CliResult<(usize, u64)> {
    let storage = &catalog.storage;
    let select = |sequence, name: &str, size| (sequence < first).then(|| (name.to_owned(), size));
    let mut files = storage.list(DATA, select).await?;
    files.extend(storage.list(MANIFESTS, select).await?);
    let has_work = first > catalog.first || !files.is_empty();
    if has_work {
        storage
            .check(catalog.manifest(first).await?.own_files())
            .await?;
    }
    if has_work && !dry_run {
        // Readers ignore older files from here on, so an interruption leaves no visible damage.
        storage.write(OLDEST, &first).await?;
        stream::iter(&files)
            .map(Ok)
            .try_for_each_concurrent(CONCURRENT_DELETES, |(name, _)| storage.delete(name))
            .await?;
    }
    Ok((files.len(), files.iter().map(|(_, size)| size).sum()))
}
