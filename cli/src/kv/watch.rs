//! `holdfast kv watch`: streams changes to keys.

use std::ffi::OsString;

use clap::Args;
use futures::TryStreamExt;
use holdfast_client::{Change, ChangeKind, Watch, WatchResponse};
use holdfast_common::text::escape;
use serde_json::{Value, json};

use super::arg_bytes;
use super::rows::{change_json, change_name, record_json};
use super::selection::KeySpanArgs;
use crate::args::DataArgs;
use crate::exit::CliResult;
use crate::output::{self, OutputFormat};

#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    /// Watch only this key
    #[arg(conflicts_with_all = ["prefix", "start", "end"])]
    key: Option<OsString>,
    #[command(flatten)]
    span: KeySpanArgs,
    /// Start at this revision (inclusive), such as the last "resume_revision" in the JSON output of
    /// an earlier watch; exits with code 4 if it was compacted
    #[arg(long, value_name = "REVISION")]
    from_revision: Option<u64>,
    /// Print only keys
    #[arg(long)]
    keys_only: bool,
    /// Also print the previous value, if the key existed
    #[arg(long)]
    prev: bool,
    /// Also print progress events, which give the revision up to which the output is complete
    #[arg(long)]
    progress: bool,
    #[command(flatten)]
    data: DataArgs,
}

/// Prints one event per line, in revision order.
pub(crate) async fn run(args: WatchArgs) -> CliResult {
    let mut watch = match &args.key {
        Some(key) => Watch::key(arg_bytes(key)),
        None => args.span.to_scan().into(),
    };
    if let Some(revision) = args.from_revision {
        watch = watch.start_revision(revision);
    }
    if args.keys_only {
        watch = watch.keys_only();
    }
    if args.prev {
        watch = watch.with_previous();
    }

    let client = args.data.conn.client()?;
    let mut responses = client.watch(watch.with_fragments()).await?;
    // Every write made after this point is delivered.
    output::note("watching; press Ctrl-C to stop");

    while let Some(response) = responses.try_next().await? {
        let is_progress = response.changes.is_empty();
        match args.data.output {
            _ if is_progress && !args.progress => {}
            OutputFormat::Json => {
                for event in to_json(&response, args.keys_only, args.prev) {
                    output::json_line(&event)?;
                }
            }
            OutputFormat::Table if is_progress => {
                output::line(format!("progress\t{}", response.revision))?
            }
            OutputFormat::Table => {
                for change in &response.changes {
                    output::line(to_text(change, args.keys_only))?;
                }
            }
        }
    }
    Ok(())
}

/// Encodes events as the API does. `resume_revision` advances only with the last event of a
/// revision, so a reader that stops within a transaction misses none of it.
fn to_json(response: &WatchResponse, keys_only: bool, prev: bool) -> Vec<Value> {
    let revision = response.revision.to_string();
    let mut events = Vec::new();
    for change in &response.changes {
        let mut event = change_json(change, keys_only);
        event["event"] = change_name(change).into();
        event["resume_revision"] = json!(revision);
        if prev {
            let record = change.previous.as_ref();
            event["prev"] = json!(record.map(|record| record_json(&change.key, record, keys_only)));
        }
        events.push(event);
    }
    if response.is_fragment {
        return events;
    }

    let progress = || json!({"event": "progress", "revision": revision});
    let mut last = events.pop().unwrap_or_else(progress);
    last["resume_revision"] = response.revision.saturating_add(1).to_string().into();
    events.push(last);
    events
}

/// Formats a change as escaped, tab-separated fields: the kind, the key, the value of a put, and
/// the previous value if there is one.
fn to_text(change: &Change, keys_only: bool) -> String {
    let mut fields = vec![change_name(change).to_owned(), escape::field(&change.key)];
    if !keys_only {
        if let ChangeKind::Put(record) = &change.kind {
            fields.push(escape::field(&record.value));
        }
        fields.extend(change.previous.iter().map(|old| escape::field(&old.value)));
    }
    fields.join("\t")
}

#[cfg(test)]
mod tests {
    use holdfast_client::Record;

    use super::*;

    #[test]
    fn event_is_printed_on_one_line() {
        let record = Record {
            value: "v\u{1b}[2J".into(),
            revision: 7,
            create_revision: 2,
            lease: None,
            version: 3,
            expires_ms: Some(1_700),
        };
        let change = |kind, previous| Change {
            key: "k\n".into(),
            revision: 7,
            kind,
            previous,
        };
        let put = change(ChangeKind::Put(record.clone()), None);
        let delete = change(ChangeKind::Deleted, Some(record));
        assert_eq!(to_text(&put, false), "put\tk\\n\tv\\x1b[2J");
        assert_eq!(to_text(&put, true), "put\tk\\n");
        assert_eq!(to_text(&delete, false), "delete\tk\\n\tv\\x1b[2J");

        let response = |changes| WatchResponse {
            revision: 7,
            changes,
            is_fragment: false,
        };
        let mut fragment = response(vec![put.clone()]);
        fragment.is_fragment = true;
        assert_eq!(to_json(&fragment, true, true)[0]["resume_revision"], "7");

        let events = to_json(&response(vec![put, delete]), true, true);
        let expected = json!({
            "event": "put",
            "key": "k\n",
            "revision": "7",
            "create_revision": "2",
            "version": 3,
            "expires_ms": 1_700,
            "prev": null,
            "resume_revision": "7",
        });
        assert_eq!(events[0], expected);
        assert_eq!(events[1]["resume_revision"], "8");
        assert_eq!(events[1]["prev"]["version"], 3);
        let progress = json!({"event": "progress", "revision": "7", "resume_revision": "8"});
        assert_eq!(to_json(&response(Vec::new()), false, false), [progress]);
    }
}
