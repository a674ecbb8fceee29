//! The output of admin commands: API responses as JSON, as tables or as summaries.

use std::fmt::Display;

use holdfast_client::admin::key::{self, Span};
use holdfast_common::text::escape;
use serde::Serialize;
use serde_json::{Value, json};

use crate::args::AdminArgs;
use crate::exit::CliResult;
use crate::output::{self, OutputFormat};

/// Builds a table row from values that implement `Display`.
macro_rules! cells {
    ($($cell:expr),* $(,)?) => { vec![$($cell.to_string()),*] };
}
pub(super) use cells;

/// Prints a response as JSON, with its fields in alphabetical order.
pub(super) fn json(response: &impl Serialize) -> CliResult {
    output::json(&json!(response))
}

/// Prints a response as JSON, or calls `text` to print it.
pub(super) fn report<T: Serialize>(
    args: &AdminArgs,
    response: &T,
    text: impl FnOnce(&T) -> CliResult,
) -> CliResult {
    match args.output {
        OutputFormat::Json => json(response),
        OutputFormat::Table => text(response),
    }
}

/// Prints a response as JSON, or a one-line summary.
pub(super) fn line(args: &AdminArgs, response: &impl Serialize, text: impl Display) -> CliResult {
    report(args, response, |_| output::line(text))
}

/// Prints a list as JSON, or as a table with a row for each item.
pub(super) fn table<T: Serialize>(
    args: &AdminArgs,
    items: &[T],
    header: &[&str],
    row: impl Fn(&T) -> Vec<String>,
) -> CliResult {
    let rows = |_: &Value| items.iter().map(row).collect();
    output::print(args.output, &json!(items), header, rows)
}

/// Prints each message on its own line, after `prefix`.
pub(super) fn messages(prefix: &str, messages: &[String]) -> CliResult {
    let print = |message| output::line(format!("{prefix}{message}"));
    messages.iter().try_for_each(print)
}

/// Formats `None` as an empty cell.
pub(super) fn optional(value: Option<impl Display>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

/// Formats a key of the admin API with the escapes of `kv scan`, as in `\xff`.
pub(super) fn key(text: Option<&String>, base64: &Option<String>) -> String {
    let bytes = key::decode(text.map_or("", String::as_str), base64.as_deref());
    escape::field(bytes.unwrap_or_default())
}

/// Formats the start and the end of a span.
pub(super) fn bounds(span: &Span) -> (String, String) {
    let start = key(span.start.as_ref(), &span.start_base64);
    (start, key(span.end.as_ref(), &span.end_base64))
}

/// Lists the fields of a document in alphabetical order, with nested ones as `outer.inner`.
pub(super) fn fields(document: &Value) -> Vec<(String, &Value)> {
    let mut fields = Vec::new();
    for (name, value) in document.as_object().into_iter().flatten() {
        let nested = |(inner, value)| (format!("{name}.{inner}"), value);
        match value {
            Value::Object(object) => fields.extend(object.iter().map(nested)),
            _ => fields.push((name.clone(), value)),
        }
    }
    fields
}

/// Formats a JSON value as a table cell: strings without quotes, null as an empty cell.
pub(super) fn value(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}
