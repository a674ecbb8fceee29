//! Command output on stdout, as a table or as JSON.

use std::io::Write;

use comfy_table::{Table, presets};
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
        OutputFormat::Table => line(table(header, rows(value))),
    }
}

/// Prints `value` as indented JSON.
pub(crate) fn json<T: Serialize>(value: &T) -> CliResult {
    line(serde_json::to_string_pretty(value).map_err(anyhow::Error::from)?)
}

/// Prints one line.
pub(crate) fn line(text: impl std::fmt::Display) -> CliResult {
    check_write(writeln!(std::io::stdout().lock(), "{text}"))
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
    table.add_rows(rows);
    table.trim_fmt()
}

/// Formats a byte count, for example `1.5 MiB`.
pub(crate) fn bytes(count: u64) -> String {
    indicatif::BinaryBytes(count).to_string()
}
