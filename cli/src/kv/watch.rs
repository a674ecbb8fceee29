//! `holdfast kv watch`: streams changes to keys.

use clap::Args;
use futures::TryStreamExt;
use holdfast_client::{WatchEvent, WatchEventKind};
use holdfast_common::text::escape;
use serde_json::Value;

use super::rows::JsonRow;
use super::selection::KeySpanArgs;
use crate::args::DataArgs;
use crate::exit::CliResult;
use crate::output::{self, OutputFormat};

#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    #[command(flatten)]
    span: KeySpanArgs,
    /// Print only keys
    #[arg(long)]
    keys_only: bool,
    /// Resume after this cursor, taken from the "cursor" field in the JSON output of an earlier
    /// watch; exits with code 4 if the history was compacted
    #[arg(long, value_name = "CURSOR")]
    after: Option<String>,
    #[command(flatten)]
    data: DataArgs,
}

/// Prints one event per line, as JSON or as `put TAB key TAB value`, `delete TAB key` or
/// `expire TAB key`.
pub(crate) async fn run(args: WatchArgs) -> CliResult {
    let client = args.data.conn.client()?;
    let mut scan = args.span.to_scan();
    if args.keys_only {
        scan = scan.keys_only();
    }
    let mut events = match &args.after {
        Some(cursor) => client.watch_after(scan, cursor).await?,
        None => client.watch(scan).await?,
    };
    // Only writes made after this point are guaranteed to be delivered.
    output::note("watching; press Ctrl-C to stop");
    while let Some(event) = events.try_next().await? {
        match args.data.output {
            OutputFormat::Json => {
                output::json_line(&to_json(&event, args.keys_only, events.cursor())?)?
            }
            OutputFormat::Table => output::line(to_text(&event, args.keys_only))?,
        }
    }
    Ok(())
}

/// Returns the API's name for an event kind.
fn event_name(kind: &WatchEventKind) -> &'static str {
    match kind {
        WatchEventKind::Put { .. } => "put",
        WatchEventKind::Deleted => "delete",
        WatchEventKind::Expired => "expire",
    }
}

/// Encodes an event as the API does, adding the cursor that resumes after it.
fn to_json(event: &WatchEvent, keys_only: bool, cursor: Option<&str>) -> CliResult<Value> {
    let key = event.key.to_vec();
    let row = match &event.kind {
        WatchEventKind::Put { value, .. } if !keys_only => JsonRow::new(key, value.to_vec()),
        _ => JsonRow::key(key),
    };
    let mut encoded = serde_json::to_value(row).map_err(anyhow::Error::from)?;
    encoded["event"] = event_name(&event.kind).into();
    encoded["revision"] = event.revision.to_string().into();
    if let WatchEventKind::Put { expires_ms, .. } = event.kind
        && expires_ms.is_some()
    {
        encoded["expires_ms"] = expires_ms.into();
    }
    encoded["cursor"] = cursor.into();
    Ok(encoded)
}

/// Formats an event as text. Control characters are escaped.
fn to_text(event: &WatchEvent, keys_only: bool) -> String {
    let line = format!("{}\t{}", event_name(&event.kind), escape::field(&event.key));
    match &event.kind {
        WatchEventKind::Put { value, .. } if !keys_only => {
            format!("{line}\t{}", escape::field(value))
        }
        _ => line,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn event_is_printed_on_one_line() {
        let event = |kind| WatchEvent {
            key: "k\n".into(),
            revision: 7,
            kind,
        };
        let put = event(WatchEventKind::Put {
            value: "v\u{1b}[2J".into(),
            expires_ms: Some(1_700),
        });
        assert_eq!(to_text(&put, false), "put\tk\\n\tv\\x1b[2J");
        assert_eq!(to_text(&put, true), "put\tk\\n");
        assert_eq!(
            to_text(&event(WatchEventKind::Deleted), false),
            "delete\tk\\n"
        );
        let expected = json!({
            "event": "put",
            "key": "k\n",
            "revision": "7",
            "expires_ms": 1_700,
            "cursor": "t",
        });
        assert_eq!(to_json(&put, true, Some("t")).unwrap(), expected);
        let expected = json!({"event": "expire", "key": "k\n", "revision": "7", "cursor": null});
        assert_eq!(
            to_json(&event(WatchEventKind::Expired), false, None).unwrap(),
            expected
        );
    }
}
