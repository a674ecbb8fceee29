//! `holdfast kv du`: keys and bytes by child prefix.

use std::ffi::OsString;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use holdfast_client::Usage;
use holdfast_common::text::escape;
use holdfast_common::types::du::MAX_CHILDREN;
use serde_json::{Value, json};

use super::{arg_bytes, rows};
use crate::args::DataArgs;
use crate::exit::CliResult;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct DuArgs {
    /// Prefix whose children to list, such as `users/`; all keys by default
    prefix: Option<OsString>,
    /// The byte at which a child prefix ends, such as `:` or `\xfd`
    #[arg(long, value_name = "BYTE", default_value = "/")]
    #[arg(value_parser = OsStringValueParser::new().try_map(parse_separator))]
    separator: u8,
    /// Maximum number of children to list
    #[arg(long, default_value_t = 100)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=MAX_CHILDREN))]
    limit: u64,
    #[command(flatten)]
    data: DataArgs,
}

/// Accepts one byte, or its escape sequence as the output shows it.
fn parse_separator(text: OsString) -> Result<u8, &'static str> {
    let text = arg_bytes(&text);
    match (text, rows::unescape(text).as_deref()) {
        ([byte], _) | (_, Ok([byte])) => Ok(*byte),
        _ => Err("expected one byte, such as : or \\xfd"),
    }
}

/// Prints the largest children, the remainder and the total.
pub(crate) async fn run(args: DuArgs) -> CliResult {
    let prefix = args.prefix.unwrap_or_default();
    let client = args.data.conn.client()?;
    let found = client
        .du_with_separator(arg_bytes(&prefix), args.separator, args.limit)
        .await?;

    let children = found.children.iter().map(|(name, usage)| {
        let mut child = to_json(*usage);
        match str::from_utf8(name) {
            Ok(text) => child["name"] = text.into(),
            Err(_) => child["name_base64"] = STANDARD.encode(name).into(),
        }
        child
    });
    let json = json!({
        "children": Vec::from_iter(children),
        "other": to_json(found.other),
        "total": to_json(found.total),
    });

    let header = ["PREFIX", "KEYS", "SIZE", "ACCURACY"];
    output::print(args.data.output, &json, &header, |_| {
        let children = found.children.iter();
        let mut rows = Vec::from_iter(children.map(|it| to_row(&escape::field(&it.0), it.1)));
        let has_other = found.other.keys > 0 || found.other.bytes > 0;
        rows.extend(has_other.then(|| to_row("(other)", found.other)));
        rows.push(to_row("(total)", found.total));
        rows
    })
}

fn to_json(usage: Usage) -> Value {
    json!({"keys": usage.keys, "bytes": usage.bytes, "estimated": usage.estimated})
}

fn to_row(name: &str, usage: Usage) -> Vec<String> {
    let accuracy = if usage.estimated { "estimate" } else { "exact" };
    vec![
        name.to_owned(),
        usage.keys.to_string(),
        output::bytes(usage.bytes),
        accuracy.to_owned(),
    ]
}
