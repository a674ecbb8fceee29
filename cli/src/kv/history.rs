//! `holdfast kv history` and `holdfast kv revision`: inspect the retained history.

use std::ffi::OsString;
use std::pin::pin;

use clap::Args;
use futures::TryStreamExt;
use holdfast_client::{Change, ChangeKind, Revisions};
use holdfast_common::text::escape;
use serde_json::json;

use super::arg_bytes;
use super::rows::{change_json, change_name};
use super::selection::SnapshotArgs;
use crate::args::DataArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

#[derive(Debug, Args)]
pub(crate) struct HistoryArgs {
    /// Key to read
    key: OsString,
    #[command(flatten)]
    snapshot: SnapshotArgs,
    /// Maximum number of changes to print
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    limit: u64,
    #[command(flatten)]
    data: DataArgs,
}

/// Prints one change per line, as text or as the API's JSON.
pub(crate) async fn run(args: HistoryArgs) -> CliResult {
    let client = args.data.conn.client()?;
    let mut changes = pin!(client.history(arg_bytes(&args.key), args.snapshot.read_at()));
    let mut printed = 0;
    while let Some(change) = changes.try_next().await? {
        if printed == args.limit {
            output::note(format!(
                "holdfast: output truncated after {printed} changes; raise --limit to see more"
            ));
            break;
        }
        printed += 1;
        match args.data.output {
            OutputFormat::Json => {
                let mut item = change_json(&change, false);
                item["type"] = change_name(&change).into();
                output::json_line(&item)?;
            }
            OutputFormat::Table => output::line(to_text(&change))?,
        }
    }
    match printed {
        0 => Err(CliError::new(
            ExitKind::NotFound,
            "key not found in the retained history",
        )),
        _ => Ok(()),
    }
}

/// Formats a change as its revision, its kind and, for a put, the escaped value.
fn to_text(change: &Change) -> String {
    let line = format!("{}\t{}", change.revision, change_name(change));
    match &change.kind {
        ChangeKind::Put(record) => format!("{line}\t{}", escape::field(&record.value)),
        ChangeKind::Deleted | ChangeKind::Expired => line,
    }
}

/// Prints the current revision. Text output has only the number, for use in scripts.
pub(crate) async fn revision(args: DataArgs) -> CliResult {
    let Revisions { current, compact } = args.conn.client()?.revision().await?;
    let json = json!({"revision": current.to_string(), "compact_revision": compact.to_string()});
    output::summary(args.output, &json, current)
}
