//! Command output as text, tables or JSON.
//!
//! Every function here escapes control characters, so callers can pass keys, names and server
//! messages as they are. Commands must not print in any other way.

use std::fmt::Display;
use std::io::{IsTerminal, Write};

use comfy_table::{Table, presets};
use holdfast_common::text::escape;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

use crate::exit::CliResult;

/// Output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum OutputFormat {
    /// Human-readable text
    #[default]
    Table,
    /// JSON, as returned by the API
    Json,
}

/// Prints `value` as JSON, or as a table built by `rows`.
pub(crate) fn print<T: Serialize>(
    format: OutputFormat,
    value: &T,
    header: &[&str],
    rows: impl FnOnce(&T) -> Vec<Vec<String>>,
) -> CliResult {
    match format {
        OutputFormat::Json => json(value),
        OutputFormat::Table => multiline(table(header, rows(value))),
    }
}

/// Prints `value` as JSON, or `text` on one line.
pub(crate) fn summary(
    format: OutputFormat,
    value: &impl Serialize,
    text: impl Display,
) -> CliResult {
    match format {
        OutputFormat::Json => json(value),
        OutputFormat::Table => line(text),
    }
}

/// Prints `value` as indented JSON.
pub(crate) fn json<T: Serialize>(value: &T) -> CliResult {
    let document = serde_json::to_string_pretty(value).map_err(anyhow::Error::from)?;
    write_line(&escape::json(&document))
}

/// Prints `value` as JSON on one line.
pub(crate) fn json_line(value: &serde_json::Value) -> CliResult {
    write_line(&escape::json(&value.to_string()))
}

/// Prints one line, which may contain tabs. Newlines are escaped.
pub(crate) fn line(text: impl Display) -> CliResult {
    multiline(text.to_string().replace('\n', "\\n"))
}

/// Prints text that may span several lines.
pub(crate) fn multiline(text: impl AsRef<[u8]>) -> CliResult {
    write_line(&escape::multiline(text))
}

/// Prints a stored value: as escaped text to a terminal, and byte for byte to a file or pipe.
pub(crate) fn value(value: &[u8]) -> CliResult {
    let mut out = std::io::stdout();
    if out.is_terminal() {
        return multiline(value);
    }
    check_write(out.write_all(value).and_then(|()| out.flush()))
}

/// Prints a message to stderr. Unlike `eprintln!`, it does not panic if stderr is closed.
pub(crate) fn note(text: impl Display) {
    let _ = writeln!(std::io::stderr(), "{}", escape::multiline(text.to_string()));
}

fn write_line(escaped: &str) -> CliResult {
    check_write(writeln!(std::io::stdout().lock(), "{escaped}"))
}

/// Checks the result of a write to stdout. A broken pipe (`| head`) exits the process with code 0.
pub(crate) fn check_write(result: std::io::Result<()>) -> CliResult {
    match result {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => std::process::exit(0),
        result => Ok(result?),
    }
}

fn table(header: &[&str], rows: Vec<Vec<String>>) -> String {
    let mut table = Table::new();
    // No borders or wrapping, even on a terminal: wrapped keys and addresses cannot be copied.
    table.load_preset(presets::NOTHING);
    table.set_header(header.iter().map(|title| title.to_string()));
    table.add_rows(rows.iter().map(|row| row.iter().map(escape::single_line)));
    table.trim_fmt()
}

/// Formats a byte count, for example `1.5 MiB`.
pub(crate) fn bytes(count: u64) -> String {
    indicatif::BinaryBytes(count).to_string()
}

/// Returns a progress bar, which is shown only on a terminal and cleared when it is dropped. The
/// caller must escape its messages.
pub(crate) fn progress_bar(length: u64) -> ProgressBar {
    ProgressBar::new(length).with_style(style("{spinner} {wide_bar} {pos}/{len} {msg} {elapsed}"))
}

/// Like [`progress_bar`], for work of unknown length.
pub(crate) fn spinner() -> ProgressBar {
    ProgressBar::new_spinner().with_style(style("{spinner} {msg} {elapsed}"))
}

/// Parses a constant progress template.
pub(crate) fn style(template: &'static str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the template is valid")
}
