//! `holdfast kv put`: writes one key.

use std::ffi::OsString;
use std::io::Read;

use clap::Args;
use holdfast_client::{Condition, PutResponse};
use holdfast_common::text::units::Unit;
use serde_json::json;

use super::arg_bytes;
use crate::args::DataArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct PutArgs {
    /// Key to write
    key: OsString,
    /// Value, or `-` to read it from stdin
    value: OsString,
    /// Write only if the key does not exist
    #[arg(long, conflicts_with = "if_revision")]
    if_absent: bool,
    /// Write only if the key has this revision (compare-and-set)
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,
    /// Time to live, in seconds or with a unit, such as 90s or 12h
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = |text: &str| Unit::Seconds.parse::<u64>(text),
    )]
    ttl: Option<u64>,
    /// Attach the key to this lease
    #[arg(long, value_name = "ID", conflicts_with = "ttl", value_parser = crate::lease::parse_id)]
    lease: Option<u64>,
    #[command(flatten)]
    data: DataArgs,
}

/// Writes the value and prints its new revision.
pub(crate) async fn run(args: PutArgs) -> CliResult {
    let client = args.data.conn.client()?;
    let value = match arg_bytes(&args.value) {
        b"-" => {
            let mut value = Vec::new();
            std::io::stdin().read_to_end(&mut value)?;
            value
        }
        bytes => bytes.to_vec(),
    };

    let mut write = client.write(arg_bytes(&args.key), value);
    if let Some(seconds) = args.ttl {
        write = write.ttl(seconds);
    }
    if let Some(id) = args.lease {
        write = write.lease(id);
    }
    if args.if_absent {
        write = write.only_if(Condition::Absent);
    }
    if let Some(revision) = args.if_revision {
        write = write.only_if(Condition::Revision(revision));
    }

    let result = write.send().await;
    let PutResponse { created, revision } =
        result.map_err(|error| match error.current_revision() {
            Some(revision) if args.if_absent => CliError::new(
                ExitKind::PreconditionFailed,
                format!("key already exists (revision {revision})"),
            ),
            _ => error.into(),
        })?;

    let verb = if created { "created" } else { "replaced" };
    let text = format!("{verb} at revision {revision}");
    let json = json!({"created": created, "revision": revision.to_string()});
    output::summary(args.data.output, &json, text)
}
