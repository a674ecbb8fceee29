//! `holdfast kv get`: reads one key.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::arg_bytes;
use super::rows::JsonRow;
use crate::args::DataArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat};

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// Key to read
    key: OsString,
    /// Read from any replica; the value may be stale
    #[arg(long)]
    stale: bool,
    #[command(flatten)]
    data: DataArgs,
}

/// Staleness bound for `--stale`. The client caps it at the largest value that the API accepts.
const MAX_STALENESS: Duration = Duration::MAX;

/// Prints the value.
pub(crate) async fn run(args: GetArgs) -> CliResult {
    let client = args.data.conn.client()?;
    let key = arg_bytes(&args.key);
    let record = match args.stale {
        true => client.get_stale(key, MAX_STALENESS).await?,
        false => client.get(key).await?,
    };
    let record = record.ok_or_else(|| CliError::new(ExitKind::NotFound, "key not found"))?;
    if args.data.output == OutputFormat::Json {
        let row = JsonRow::new(key.to_vec(), record.value.to_vec()).with_expiry(record.expires_ms);
        let mut row = serde_json::to_value(row).map_err(anyhow::Error::from)?;
        row["revision"] = json!(record.revision.to_string());
        return output::json(&row);
    }
    output::value(&record.value)
}
