//! `holdfast kv scan` and `holdfast kv count`: read a key range from one snapshot.

use std::ffi::OsString;
use std::pin::pin;

use clap::Args;
use futures::TryStreamExt;
use holdfast_client::{Count, Scan, ScanItem};
use holdfast_common::text::escape;
use serde_json::json;

use super::rows::record_json;
use super::selection::SelectionArgs;
use crate::args::DataArgs;
use crate::exit::CliResult;
use crate::output::{self, OutputFormat};

#[derive(Debug, Args)]
pub(crate) struct ScanArgs {
    /// List only the keys with this prefix; the same as --prefix
    #[arg(value_name = "PREFIX", conflicts_with_all = ["prefix", "start", "end"])]
    key_prefix: Option<OsString>,
    #[command(flatten)]
    selection: SelectionArgs,
    /// Scan in descending key order
    #[arg(long)]
    reverse: bool,
    /// Print only keys
    #[arg(long)]
    keys_only: bool,
    /// Maximum number of rows to print
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    limit: u64,
    #[command(flatten)]
    data: DataArgs,
}

#[derive(Debug, Args)]
pub(crate) struct CountArgs {
    #[command(flatten)]
    selection: SelectionArgs,
    #[command(flatten)]
    data: DataArgs,
}

/// Prints the selected rows.
pub(crate) async fn run(mut args: ScanArgs) -> CliResult {
    if args.key_prefix.is_some() {
        args.selection.span.prefix = args.key_prefix;
    }
    // Request one extra row to detect truncation.
    let mut scan = args.selection.to_scan().limit(args.limit.saturating_add(1));
    if args.reverse {
        scan = scan.reverse();
    }
    if args.keys_only {
        scan = scan.keys_only();
    }
    print(&args.data, scan, args.keys_only, args.limit).await
}

/// Prints up to `limit` rows as they arrive, one per line, as `key TAB value` or as the API's JSON.
pub(super) async fn print(data: &DataArgs, scan: Scan, keys_only: bool, limit: u64) -> CliResult {
    let client = data.conn.client()?;
    let mut rows = pin!(client.scan(scan));
    let mut printed = 0;
    while let Some(row) = rows.try_next().await? {
        if printed == limit {
            output::note(format!(
                "holdfast: output truncated after {printed} rows; raise --limit to see more"
            ));
            break;
        }
        printed += 1;
        match data.output {
            OutputFormat::Json => {
                output::json_line(&record_json(&row.key, &row.record, keys_only))?
            }
            OutputFormat::Table => output::line(to_text(&row, keys_only))?,
        }
    }
    Ok(())
}

/// Prints the number of selected keys.
pub(crate) async fn count(args: CountArgs) -> CliResult {
    let client = args.data.conn.client()?;
    let Count { keys, revision } = client.count(args.selection.to_scan()).await?;
    let json = json!({"count": keys, "revision": revision.to_string()});
    output::summary(args.data.output, &json, keys)
}

/// Formats a row as TSV that `kv import` can read. Control characters are escaped.
fn to_text(row: &ScanItem, keys_only: bool) -> String {
    let key = escape::field(&row.key);
    if keys_only {
        key
    } else {
        format!("{key}\t{}", escape::field(&row.record.value))
    }
}

#[cfg(test)]
mod tests {
    use super::super::rows::{self, LineFormat};
    use super::*;

    #[test]
    fn text_output_escapes_only_control_characters() {
        let row = |key: &'static str, value: &'static str| ScanItem {
            key: key.into(),
            record: holdfast_client::Record {
                value: value.into(),
                revision: 7,
                create_revision: 7,
                lease: None,
                version: 1,
                expires_ms: None,
            },
        };
        assert_eq!(to_text(&row("it's ü", ""), true), "it's ü");
        let forged = row("k", "v\nk2\tfake\u{1b}[2J");
        let line = to_text(&forged, false);
        assert_eq!(line, "k\tv\\nk2\\tfake\\x1b[2J");
        let parsed = rows::parse(LineFormat::Tsv, line.as_bytes()).unwrap();
        assert_eq!(
            (&parsed.key[..], &parsed.value[..]),
            (&forged.key[..], &forged.record.value[..])
        );
    }
}
