//! `holdfast backup ls` and `holdfast backup verify`. Neither needs a cluster.
//!
//! A backup consists of scans at one revision, and of *increments* with every change since the
//! previous scan or increment. A *manifest* describes each of them. An *interval* is the restorable
//! revisions of one scan, or of consecutive increments.

use clap::Args;
use holdfast_backup::catalog::Catalog;
use holdfast_backup::inspect::{Interval, Report};
use holdfast_common::text::rfc3339::format_ms;
use serde_json::json;

use super::progress::Stderr;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    /// `file:///PATH`, `s3://BUCKET/PREFIX`, or a file from `etcdctl snapshot save`
    #[arg(value_name = "URL")]
    location: String,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

/// Lists the restorable revisions. Fails if a manifest or, with `read_data`, any file is damaged.
pub(super) async fn run(args: InspectArgs, read_data: bool) -> CliResult {
    let catalog = Catalog::open(&args.location).await?;
    let report = Report::collect(&catalog, read_data, &Stderr).await?;

    // A backup of an unchanged cluster writes no manifest, and only advances the time in the
    // `LATEST` file. So prefer that time if it is for the same revision.
    let newest = report.intervals.last().map(|last| {
        let confirmed = catalog.latest.as_ref().map(|latest| latest.position);
        confirmed
            .filter(|end| end.revision == last.end.revision)
            .unwrap_or(last.end)
    });

    let items = report.intervals.iter().map(|interval| {
        json!({
            "kind": interval.kind.name(),
            "from_revision": interval.from_revision.to_string(),
            "to_revision": interval.end.revision.to_string(),
            "time": format_ms(interval.end.time_ms),
            "manifests": interval.manifests,
            "rows": interval.rows,
            "bytes": interval.bytes,
        })
    });
    let document = json!({
        "cluster": report.cluster,
        "partial": report.scope.is_partial(),
        "scope": report.scope.to_string(),
        "revision": newest.map(|end| end.revision.to_string()),
        "time": newest.map(|end| format_ms(end.time_ms)),
        "items": items.collect::<Vec<_>>(),
        "problems": report.problems,
    });

    let header = ["KIND", "RESTORABLE REVISIONS", "TIME", "ROWS", "SIZE"];
    output::print(args.output, &document, &header, |_| {
        report.intervals.iter().map(row).collect()
    })?;
    if let (OutputFormat::Table, Some(newest)) = (args.output, newest) {
        output::line(format!("cluster {}, up to {newest}", report.cluster))?;
        if report.scope.is_partial() {
            output::line(format!("the backup is partial: it has {}", report.scope))?;
        }
    }

    if !report.problems.is_empty() {
        let message = format!("the backup is damaged:\n  {}", report.problems.join("\n  "));
        return Err(CliError::new(ExitKind::Corrupt, message));
    }
    if read_data {
        output::note("all files are intact");
    }
    Ok(())
}

fn row(interval: &Interval) -> Vec<String> {
    let revisions = match (interval.from_revision, interval.end.revision) {
        (from, to) if from == to => to.to_string(),
        (from, to) => format!("{from} to {to}"),
    };
    vec![
        interval.kind.name().to_owned(),
        revisions,
        format_ms(interval.end.time_ms),
        interval.rows.to_string(),
        output::bytes(interval.bytes),
    ]
}
