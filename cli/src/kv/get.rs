//! `holdfast kv get`: reads one key, or all keys with a prefix.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use holdfast_client::Scan;

use super::rows::record_json;
use super::selection::SnapshotArgs;
use super::{arg_bytes, scan};
use crate::args::DataArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// Key to read
    key: OsString,
    /// List all keys that start with KEY, with their values
    #[arg(long, conflicts_with = "stale")]
    prefix: bool,
    /// Read from any replica; the value may be stale
    #[arg(long, conflicts_with_all = ["revision", "at"])]
    stale: bool,
    #[command(flatten)]
    snapshot: SnapshotArgs,
    #[command(flatten)]
    data: DataArgs,
}

/// Staleness bound for `--stale`. The client caps it at the largest value that the API accepts.
const MAX_STALENESS: Duration = Duration::MAX;

/// Prints the value.
pub(crate) async fn run(args: GetArgs) -> CliResult {
    let key = arg_bytes(&args.key);
    if args.prefix {
        let scan = args.snapshot.apply(Scan::prefix(key.to_vec()));
        return scan::print(&args.data, scan, false, u64::MAX).await;
    }

    let client = args.data.conn.client()?;
    let record = match args.snapshot.read_at() {
        Some(at) => client.get_at(key, at).await?,
        None if args.stale => client.get_stale(key, MAX_STALENESS).await?,
        None => client.get(key).await?,
    };
    let record = record.ok_or_else(|| CliError::new(ExitKind::NotFound, "key not found"))?;
    if args.data.output == OutputFormat::Json {
        return output::json(&record_json(key, &record, false));
    }
    output::value(&record.value)
}
