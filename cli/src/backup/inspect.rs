//! `holdfast backup ls` and `holdfast backup verify`. Neither needs a cluster.

use clap::Args;
use futures::{StreamExt, stream};
use serde_json::json;

use super::catalog::Catalog;
use super::format::{Kind, Manifest, OLDEST, Position, damaged, manifest_name};
use super::format_time;
use super::progress::Progress;
use super::storage::CONCURRENT_READS;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    /// Backup location: `file:///PATH` or `s3://BUCKET/PREFIX`
    #[arg(value_name = "URL")]
    location: String,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

/// Restorable revisions: those of one scan, or of consecutive increments.
pub(super) struct Interval {
    kind: Kind,
    pub(super) from_revision: u64,
    pub(super) end: Position,
    manifests: u64,
    rows: u64,
    bytes: u64,
}

/// The restorable revisions and the damage of a location.
#[derive(Default)]
pub(super) struct Report {
    cluster: String,
    pub(super) intervals: Vec<Interval>,
    pub(super) problems: Vec<String>,
    /// True if nothing was damaged since the start of the last full backup.
    is_restorable: bool,
}

impl Report {
    /// Checks all manifests and, if `read_data` is set, all data files.
    pub(super) async fn collect(catalog: &Catalog, read_data: bool) -> CliResult<Self> {
        let (mut report, mut progress) = (Self::default(), Progress::new("checking", 0));
        report.record(catalog.require_latest())?;
        report.record(catalog.storage.read::<u64>(OLDEST).await)?;
        let (mut previous, mut seen) = (None::<Manifest>, catalog.first - 1);
        // Fetch each batch of manifests completely. Read-ahead requests would not be polled while
        // the data files are read, and could time out.
        for batch in catalog.present.chunks(256) {
            let manifests: Vec<_> = catalog.manifests(batch.iter().copied()).collect().await;
            for (&sequence, manifest) in batch.iter().zip(manifests) {
                report.record(check_no_gap(seen, sequence - 1))?;
                seen = sequence;
                let Some(manifest) = report.record(manifest)? else {
                    continue;
                };
                report.is_restorable |= manifest.kind == Kind::Full;
                if let Some(previous) = previous.filter(|other| other.sequence + 1 == sequence) {
                    report.record(manifest.check_follows(&previous))?;
                }
                if read_data {
                    let mut files = stream::iter(manifest.own_files())
                        .map(|file| catalog.storage.read_checked(file))
                        .buffered(CONCURRENT_READS);
                    while let Some(contents) = files.next().await {
                        let contents = report.record(contents)?.unwrap_or_default();
                        progress.advance(0, contents.len() as u64).await;
                    }
                }
                progress.advance(manifest.rows(), 0).await;
                report.add(&manifest);
                previous = Some(manifest);
            }
        }
        report.record(check_no_gap(seen, catalog.last))?;
        Ok(report)
    }

    /// Records damage, and returns any other error.
    fn record<T>(&mut self, result: CliResult<T>) -> CliResult<Option<T>> {
        match result {
            Err(error) if error.kind() == ExitKind::Corrupt => {
                self.problems.push(error.to_string());
                self.is_restorable = false;
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    fn add(&mut self, manifest: &Manifest) {
        self.cluster.clone_from(&manifest.cluster);
        if !self.is_restorable {
            return;
        }
        let (kind, end) = (manifest.kind, manifest.end);
        let (rows, bytes) = (manifest.rows(), manifest.stored_bytes());
        let is_incremental = kind == Kind::Incremental;
        match self.intervals.last_mut() {
            Some(last) if is_incremental && last.kind == kind => {
                last.end = end;
                last.manifests += 1;
                last.rows += rows;
                last.bytes += bytes;
            }
            _ => {
                let from_revision = if is_incremental { manifest.start } else { end }.revision;
                self.intervals.push(Interval {
                    kind,
                    from_revision,
                    end,
                    manifests: 1,
                    rows,
                    bytes,
                });
            }
        }
    }

    /// Prints the report. Fails if there is damage.
    fn print(&self, catalog: &Catalog, format: OutputFormat) -> CliResult {
        // While the cluster is idle, only LATEST advances.
        let newest = self.intervals.last().map(|last| {
            let confirmed = catalog.latest.as_ref().map(|latest| latest.position);
            confirmed
                .filter(|end| end.revision == last.end.revision)
                .unwrap_or(last.end)
        });
        let items = self.intervals.iter().map(|interval| {
            json!({
                "kind": interval.kind.name(),
                "from_revision": interval.from_revision.to_string(),
                "to_revision": interval.end.revision.to_string(),
                "time": format_time(interval.end.time_ms),
                "manifests": interval.manifests,
                "rows": interval.rows,
                "bytes": interval.bytes,
            })
        });
        let document = json!({
            "cluster": self.cluster,
            "revision": newest.map(|end| end.revision.to_string()),
            "time": newest.map(|end| format_time(end.time_ms)),
            "items": items.collect::<Vec<_>>(),
            "problems": self.problems,
        });
        let header = ["KIND", "RESTORABLE REVISIONS", "TIME", "ROWS", "SIZE"];
        output::print(format, &document, &header, |_| {
            self.intervals.iter().map(row).collect()
        })?;
        if let (OutputFormat::Table, Some(newest)) = (format, newest) {
            output::line(format!("cluster {}, up to {newest}", self.cluster))?;
        }
        if self.problems.is_empty() {
            return Ok(());
        }
        let message = format!("the backup is damaged:\n  {}", self.problems.join("\n  "));
        Err(CliError::new(ExitKind::Corrupt, message))
    }
}

fn row(interval: &Interval) -> Vec<String> {
    let revisions = match (interval.from_revision, interval.end.revision) {
        (from, to) if from == to => to.to_string(),
        (from, to) => format!("{from} to {to}"),
    };
    vec![
        interval.kind.name().to_owned(),
        revisions,
        format_time(interval.end.time_ms),
        interval.rows.to_string(),
        output::bytes(interval.bytes),
    ]
}

/// Fails if the last manifest that was `seen` precedes the `expected` one.
fn check_no_gap(seen: u64, expected: u64) -> CliResult {
    if seen >= expected {
        return Ok(());
    }
    let reason = match expected - seen {
        1 => "missing".to_owned(),
        count => format!("the first of {count} consecutive missing manifests"),
    };
    Err(damaged(&manifest_name(seen + 1), reason))
}

pub(super) async fn list(args: InspectArgs) -> CliResult {
    let catalog = Catalog::open(&args.location).await?;
    Report::collect(&catalog, false)
        .await?
        .print(&catalog, args.output)
}

pub(super) async fn verify(args: InspectArgs) -> CliResult {
    let catalog = Catalog::open(&args.location).await?;
    Report::collect(&catalog, true)
        .await?
        .print(&catalog, args.output)?;
    output::note("all files are intact");
    Ok(())
}
