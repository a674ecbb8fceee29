//! `holdfast kv import`: loads rows from a CSV, TSV, JSON or NDJSON file.
//!
//! A thread reads the [`input`], splits it into records ([`parse`]) and takes a key and a value
//! from each ([`fields`]). The [`writer`] sends the rows in concurrent batches, and [`repeats`]
//! finds the keys that have several rows. A large sorted file is read in several [`parts`] at once.

mod fields;
mod input;
mod parse;
mod parts;
mod repeats;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(test)]
mod tests;
mod writer;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use clap::Args;
use holdfast_common::env::clock;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use self::parse::{ParseArgs, Sink};
use self::parts::KeyOrder;
use self::repeats::{SeenKeys, Superseded, Totals};
use self::writer::{Counts, SharedSink, Writer};
use super::etcd::{self, EtcdArgs};
use super::file_format::FileFormat;
use crate::args::ConnectionArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output::{self, OutputFormat, style};

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// Input file, or `-` for stdin; may be compressed with gzip
    #[arg(required_unless_present = "from_etcd", conflicts_with = "EtcdArgs")]
    file: Option<PathBuf>,
    #[command(flatten)]
    parse: ParseArgs,
    /// Prepend this to every key of a file; with --from-etcd, copy only the keys with this prefix
    #[arg(long)]
    prefix: Option<OsString>,
    /// Skip the rows whose key already exists
    #[arg(long, conflicts_with = "from_etcd")]
    if_absent: bool,
    /// Continue an interrupted import of a file: skip the rows that are already written
    #[arg(long, conflicts_with_all = ["from_etcd", "if_absent"])]
    resume: bool,
    /// Maximum number of concurrent batches from a file
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=64))]
    concurrency: u16,
    /// Format of the summary
    #[arg(short, long, value_enum, default_value_t, conflicts_with = "from_etcd")]
    output: OutputFormat,
    #[command(flatten)]
    conn: ConnectionArgs,
    #[command(flatten)]
    etcd: EtcdArgs,
}

/// Writes every unexpired row and stops at the first error. Importing the same file again is safe.
pub(crate) async fn run(args: ImportArgs) -> CliResult {
    let client = args.conn.client()?;
    let started = clock::now();
    let prefix = args.prefix.unwrap_or_default().into_encoded_bytes();
    let Some(file) = args.file else {
        return etcd::run(args.etcd, &prefix, client, &args.conn).await;
    };

    let mut parser = args.parse;
    parser.format = parser.format.or(FileFormat::from_name(&file, None));
    // A file is parsed completely (*verified*) before anything is written, which also finds its
    // repeated keys. A pipe can be read only once, so it is verified while its rows are written.
    let is_file = file != Path::new("-") && file.is_file();
    if args.resume && !is_file {
        return Err(CliError::usage("--resume needs a file, not a pipe"));
    }
    let mut order = KeyOrder::default();
    let verified = is_file
        .then(|| verify(&file, &parser, &prefix, &mut order))
        .transpose();
    let verified = verified.map_err(|error| failure(&Counts::default(), &error, true))?;

    // If the file is large and sorted, its consecutive rows go to one range. Reading several parts
    // of it at once keeps several ranges busy.
    let parts = verified
        .as_ref()
        .map_or(1, |(totals, _)| order.parts(*totals));
    let progress = if let Some((Totals { rows, keys }, _)) = verified {
        let template = "{bar:40} {human_pos}/{human_len} rows, {per_sec:0}, ETA {eta}";
        ProgressBar::new(if args.if_absent { rows } else { keys }).with_style(style(template))
    } else {
        ProgressBar::new_spinner().with_style(spinner_style())
    };

    // The writer runs `read`, which passes the rows to `sink`. It returns the numbers of rows and
    // distinct keys, and whether the input lacks the checksum that would reveal a truncation.
    let source = open(&file)?;
    let read = move |sink: SharedSink<'_>| {
        if let Some((totals, _)) = verified.as_ref().filter(|_| parts > 1) {
            let read = |sink: Sink<'_>| parser.read(open(&file)?, &prefix, sink);
            return Ok((*totals, parts::read_all(totals.rows, parts, read, sink)?));
        }

        let mut verified = verified;
        let mut seen = SeenKeys::default();
        let may_be_truncated = parser.read(source, &prefix, &mut |position, row| {
            // A retried write can take effect late, and overwrite a later row with the same key.
            // For a file, the verification has found the last row of each key, so send only that
            // one. With `--if-absent` the first row wins, so all are sent.
            let is_skipped = match &mut verified {
                Some((_, superseded)) => superseded.next_row()? && !args.if_absent,
                None => seen.add(&row.key).map(|()| false)?,
            };
            if is_skipped {
                Ok(())
            } else {
                sink(position, row)
            }
        })?;
        let (totals, _) = verified.map_or_else(|| seen.finish(), Ok)?;
        Ok((totals, may_be_truncated))
    };
    let writer = Writer::new(
        client,
        args.if_absent,
        args.resume,
        args.conn.timeout,
        progress,
    );
    let (counts, result) = writer.run(args.concurrency, read).await;

    for (count, rows) in [
        (counts.existing, "rows whose key already exists"),
        (counts.unchanged, "rows that were already written"),
        (counts.expired, "expired rows"),
        (counts.without_lease, "rows whose lease does not exist"),
    ] {
        if count > 0 {
            output::note(format!("skipped {count} {rows}"));
        }
    }

    let (Totals { rows, keys }, may_be_truncated) =
        result.map_err(|error| failure(&counts, &error, parts == 1))?;
    let written = counts.written;
    let seconds = (clock::now() - started).as_secs_f64();
    let rate = written as f64 / seconds;
    output::note(format!(
        "imported {written} rows in {seconds:.1} s ({rate:.0} rows/s)"
    ));
    if may_be_truncated {
        output::note("the input has no export checksum, so it was not checked for truncation");
    }

    // From a pipe, all rows of a repeated key were sent, so a retried write may have overwritten a
    // later one.
    let repeated = rows - keys;
    if repeated > 0 && counts.may_be_reordered && !is_file && !args.if_absent {
        return Err(CliError::new(
            ExitKind::OutcomeUnknown,
            "the input repeats keys and a write was retried, so a key may have the value of an \
             earlier row: import it again from a file",
        ));
    }
    if repeated > 0 {
        let winner = if args.if_absent { "first" } else { "last" };
        output::note(format!(
            "warning: {repeated} of {rows} rows have a repeated key, which leaves {keys} distinct \
             keys; the {winner} row of each key wins (see --key-field)"
        ));
    }
    if args.output == OutputFormat::Json {
        output::json(&json!({
            "rows": rows,
            "keys": keys,
            "repeated": repeated,
            "written": written,
            "existing": counts.existing,
            "unchanged": counts.unchanged,
            "expired": counts.expired,
            "without_lease": counts.without_lease,
        }))?;
    }
    Ok(())
}

/// Parses a whole file without writing anything.
fn verify(
    file: &Path,
    parser: &ParseArgs,
    prefix: &[u8],
    order: &mut KeyOrder,
) -> CliResult<(Totals, Superseded)> {
    let style = style("{bar:40} {bytes}/{total_bytes} verified, ETA {eta}");
    let progress = ProgressBar::new(file.metadata()?.len()).with_style(style);
    let mut seen = SeenKeys::default();
    parser.read(progress.wrap_read(open(file)?), prefix, &mut |_, row| {
        seen.add(&row.key)?;
        order.add(row);
        Ok(())
    })?;
    progress.finish_and_clear();
    Ok(seen.finish()?)
}

/// Adds the number of written rows to the error of the first row that failed. Once any row may have
/// been written, the import cannot report `Unavailable`, which means that nothing was applied.
fn failure(counts: &Counts, error: &CliError, is_in_order: bool) -> CliError {
    let mut message = format!("import failed, {} rows written", counts.written);
    if counts.unknown > 0 {
        message += &format!(" and possibly {} more", counts.unknown);
    }
    message += &format!(": {error}");
    if counts.written > 0 && is_in_order {
        message += "; all earlier rows were processed";
    }
    match error.kind() {
        ExitKind::Unavailable | ExitKind::OutcomeUnknown if counts.written + counts.unknown > 0 => {
            CliError::new(
                ExitKind::OutcomeUnknown,
                message + "; rerun the command to continue",
            )
        }
        kind => CliError::new(kind, message),
    }
}

fn open(file: &Path) -> CliResult<Box<dyn Read + Send>> {
    if file == Path::new("-") {
        return Ok(Box::new(io::stdin()));
    }
    let source = File::open(file).map_err(|error| CliError::file(file, error))?;
    Ok(Box::new(source))
}

/// Returns the progress style for a transfer of unknown length.
pub(super) fn spinner_style() -> ProgressStyle {
    style("{spinner} {human_pos} rows, {per_sec:0} {msg} {elapsed}")
}
