//! `holdfast backup restore` (`docs/operations/restore.md`).
//!
//! * `cluster` loads a whole backup into an empty cluster, with the original revisions.
//! * `config` restores that cluster's settings, placement rules and tokens.
//! * `prefix` writes some of the keys into a live cluster, with new revisions.
//! * `splits` prepares the ranges for either load.
//!
//! A restore keeps no checkpoint. It resumes by comparing the backup with the cluster.

mod cluster;
mod config;
mod prefix;
mod splits;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::pin::pin;

use bytes::Bytes;
use clap::Args;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use holdfast_client::{Client, Record, Scan, ScanItem};
use holdfast_common::types::limits::MAX_BATCH_OPS;
use serde::Serialize;

use super::catalog::{Catalog, Target};
use super::progress::Progress;
use super::{ClusterArgs, parse_rate, parse_time};
use crate::api::ApiClient;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

/// Size from which a batch takes no more rows. With one more row of the maximum size, its base64
/// form is still within the router's body limit.
const BATCH_BYTES: usize = 512 << 10;

/// Maximum number of batches in flight.
const CONCURRENT_BATCHES: usize = 4;

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Backup location: `file:///PATH` or `s3://BUCKET/PREFIX`
    #[arg(value_name = "URL")]
    location: String,
    /// Restore the state at this revision instead of the newest one
    #[arg(long, value_name = "REVISION", conflicts_with = "to_time")]
    to_revision: Option<u64>,
    /// Restore the state at this time (RFC 3339)
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    to_time: Option<u64>,
    /// Restore only the keys with this prefix, into a live cluster and with new revisions
    #[arg(long)]
    prefix: Option<OsString>,
    /// Replace existing keys that differ from the backup
    #[arg(long, requires = "prefix")]
    overwrite: bool,
    /// Maximum size of the keys and values restored per second, or 0 for no limit
    #[arg(long, value_name = "SIZE", default_value = "0", value_parser = parse_rate)]
    rate_limit: u64,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    cluster: ClusterArgs,
}

impl RestoreArgs {
    fn target(&self) -> Option<Target> {
        self.to_revision
            .map(Target::Revision)
            .or(self.to_time.map(Target::Time))
    }
}

/// The backup's keys, by outcome.
#[derive(Clone, Copy, Default, PartialEq, Serialize)]
struct KeyCounts {
    restored: u64,
    /// Already equal to the backup.
    existing: u64,
    expired: u64,
    lease_ended: u64,
    /// Different in the cluster, and left unchanged.
    conflicts: u64,
}

/// The result of a restore.
#[derive(Serialize)]
struct RestoreSummary {
    revision: String,
    #[serde(flatten)]
    keys: KeyCounts,
    /// The cluster's revision after a whole restore.
    current_revision: Option<String>,
    /// The admin token that a whole restore created.
    token: Option<String>,
}

/// Runs `holdfast backup restore`.
pub(crate) async fn run(args: RestoreArgs) -> CliResult {
    let catalog = Catalog::open(&args.location).await?;
    let summary = match &args.prefix {
        Some(bytes) => prefix::restore(&args, &catalog, bytes.as_bytes()).await?,
        None => cluster::restore(&args, &catalog).await?,
    };
    match args.output {
        OutputFormat::Json => output::json(&summary)?,
        OutputFormat::Table => output::line(describe(&summary))?,
    }
    if summary.keys.conflicts > 0 {
        let message = "the restore has finished, except for keys that a client wrote meanwhile: \
                       to replace them, restore them with --prefix and --overwrite";
        return Err(CliError::new(ExitKind::PreconditionFailed, message));
    }
    Ok(())
}

fn describe(summary: &RestoreSummary) -> String {
    let RestoreSummary { revision, keys, .. } = summary;
    let mut text = format!("restored {} keys from revision {revision}", keys.restored);
    for (count, outcome) in [
        (keys.existing, "already matched the backup"),
        (keys.expired, "expired"),
        (keys.lease_ended, "skipped because their lease has ended"),
        (keys.conflicts, "skipped because a client wrote them first"),
    ] {
        if count > 0 {
            text += &format!("; {count} {outcome}");
        }
    }
    text
}

/// Connects to the placement driver of the router's cluster.
async fn admin_api(args: &RestoreArgs, client: &Client) -> CliResult<ApiClient> {
    let api = args.cluster.api()?;
    if api.get("/v1/cluster").await?["id"] != client.status().await?.cluster {
        return Err(CliError::usage(
            "--router and --placement belong to different clusters",
        ));
    }
    Ok(api)
}

async fn has_keys(client: &Client, scan: Scan) -> CliResult<bool> {
    let mut scan = pin!(client.scan(scan.keys_only().limit(1)));
    Ok(scan.try_next().await?.is_some())
}

fn row_bytes(row: &ScanItem) -> usize {
    row.key.len() + row.record.value.len()
}

fn is_expired(record: &Record, now_ms: u64) -> bool {
    record.expires_ms.is_some_and(|ms| ms <= now_ms)
}

/// Calls `process` on concurrent batches of `rows`, and adds up the results.
async fn for_each_batch(
    rows: impl Stream<Item = CliResult<ScanItem>> + Unpin,
    progress: Progress,
    process: impl AsyncFn(Vec<ScanItem>) -> CliResult<KeyCounts>,
) -> CliResult<KeyCounts> {
    let batches = stream::try_unfold(
        (rows.fuse(), progress),
        |(mut rows, mut progress)| async move {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            while batch.len() < MAX_BATCH_OPS
                && bytes < BATCH_BYTES
                && let Some(row) = rows.try_next().await?
            {
                bytes += row_bytes(&row);
                batch.push(row);
            }
            progress.advance(batch.len() as u64, bytes as u64).await;
            CliResult::Ok((!batch.is_empty()).then_some((batch, (rows, progress))))
        },
    );
    let mut results = pin!(
        batches
            .map_ok(|batch| process(batch))
            .try_buffer_unordered(CONCURRENT_BATCHES)
    );
    let mut total = KeyCounts::default();
    while let Some(counts) = results.try_next().await? {
        total.restored += counts.restored;
        total.existing += counts.existing;
        total.expired += counts.expired;
        total.lease_ended += counts.lease_ended;
        total.conflicts += counts.conflicts;
    }
    Ok(total)
}

/// Compares each of the sorted `rows` with its record in the cluster, which is the second argument
/// of `compare`. The result is `None` for an absent key.
async fn compare_with_cluster(
    client: &Client,
    rows: &[ScanItem],
    options: fn(Scan) -> Scan,
    compare: impl Fn(&Record, &Record) -> Option<bool>,
) -> CliResult<Vec<Option<bool>>> {
    let mut results = vec![None; rows.len()];
    if let (Some(first), Some(last)) = (rows.first(), rows.last()) {
        let end = Bytes::from([&last.key[..], &[0]].concat());
        let mut scan = pin!(client.scan(options(Scan::between(first.key.clone(), end))));
        while let Some(live) = scan.try_next().await? {
            if let Ok(index) = rows.binary_search_by_key(&&live.key, |row| &row.key) {
                results[index] = compare(&rows[index].record, &live.record);
            }
        }
    }
    Ok(results)
}

/// Adds instructions for resuming to an error that occurred after the first write.
fn unfinished(error: CliError, revision: u64) -> CliError {
    let message = format!(
        "{error}; the restore of revision {revision} is unfinished: run it again to resume"
    );
    CliError::new(error.kind(), message)
}
