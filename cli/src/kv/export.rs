//! `holdfast kv export`: writes rows to an NDJSON or TSV file.

use std::fs::{File, Permissions};
use std::io::{self, BufWriter, Stdout, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use holdfast_client::{Client, Error};
use tempfile::NamedTempFile;

use super::framing::{self, Digest};
use super::rows::{self, FileFormat, RawRow, is_gzip};
use super::selection::SelectionArgs;
use crate::args::ConnectionArgs;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// Output file, or `-` for stdout; gzip-compressed if the name ends in .gz
    file: PathBuf,
    /// File format [default: from the file extension, or ndjson if there is none]
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    /// Export a consistent snapshot; pauses writes for a few milliseconds and cannot resume if
    /// interrupted
    #[arg(long, conflicts_with = "reverse")]
    one_moment: bool,
    #[command(flatten)]
    selection: SelectionArgs,
    #[command(flatten)]
    conn: ConnectionArgs,
}

/// Writes the selected rows in order. The file is renamed to its final name only once it is
/// complete and synced.
pub(crate) async fn run(args: ExportArgs) -> CliResult {
    let client = args.conn.client()?;
    let format = args.format.or_else(|| FileFormat::of(&args.file));
    let format = format.ok_or_else(|| {
        CliError::usage(format!(
            "{}: unsupported file extension: use .ndjson or .tsv, or set --format",
            args.file.display()
        ))
    })?;
    let progress =
        indicatif::ProgressBar::new_spinner().with_style(super::import::spinner_style()?);
    let mut rows = entries(&client, &args);
    let file = Some(args.file.as_path()).filter(|file| *file != Path::new("-"));
    let partial = file.map(create_partial).transpose();
    let partial =
        partial.map_err(|error| CliError::usage(format!("{}: {error}", args.file.display())))?;
    let mut out = match &partial {
        None => ExportWriter::Stdout(BufWriter::new(std::io::stdout())),
        Some(partial) => ExportWriter::create(partial.path(), is_gzip(&args.file))?,
    };
    out.write(format!("{}\n", framing::header(format)).as_bytes())?;
    let mut digest = Digest::default();
    let (mut line, mut expiring) = (Vec::new(), 0u64);
    while let Some(entry) = rows.try_next().await? {
        line.clear();
        expiring += u64::from(entry.expires_ms.is_some());
        rows::format(format, entry, &mut line);
        digest.add(&line);
        out.write(&line)?;
        progress.inc(1);
    }
    out.write(format!("{}\n", digest.trailer(format)).as_bytes())?;
    out.finish()?;
    if let Some((file, partial)) = file.zip(partial) {
        partial.persist(file).map_err(io::Error::from)?;
        let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty());
        File::open(dir.unwrap_or(Path::new(".")))?.sync_all()?;
    }
    progress.finish_and_clear();
    output::note(format!("exported {} rows", progress.position()));
    if format == FileFormat::Tsv && expiring > 0 {
        output::note(format!(
            "warning: {expiring} rows have a TTL, which TSV does not preserve; use NDJSON to keep \
             it"
        ));
    }
    Ok(())
}

/// Streams the selected rows in order.
fn entries(client: &Client, args: &ExportArgs) -> BoxStream<'static, CliResult<RawRow>> {
    let entry = |key: Bytes, value: Bytes, expires_ms| RawRow {
        key: key.into(),
        value: value.into(),
        expires_ms,
    };
    let scan = args.selection.to_scan();
    if args.one_moment {
        let rows = client.export(scan);
        let rows = rows.map_ok(move |row| entry(row.key, row.value, row.expires_ms));
        return rows.map_err(snapshot_export_error).boxed();
    }
    let rows = client.scan(scan);
    let rows = rows.map_ok(move |row| entry(row.key, row.value, row.expires_ms));
    rows.map_err(CliError::from).boxed()
}

/// Converts an error from a snapshot export, which, unlike a scan, cannot be resumed.
fn snapshot_export_error(error: Error) -> CliError {
    let error = CliError::from(error);
    match error.kind() {
        ExitKind::Unavailable => {
            let hint = "a snapshot export cannot be resumed: rerun the command to start over";
            CliError::new(ExitKind::Unavailable, format!("{error}; {hint}"))
        }
        _ => error,
    }
}

/// Destination of an export.
enum ExportWriter {
    Stdout(BufWriter<Stdout>),
    Plain(BufWriter<File>),
    Gzip(GzEncoder<BufWriter<File>>),
}

impl ExportWriter {
    fn create(file: &Path, gzip: bool) -> io::Result<Self> {
        let file = BufWriter::new(File::create(file)?);
        Ok(match gzip {
            true => Self::Gzip(GzEncoder::new(file, Compression::default())),
            false => Self::Plain(file),
        })
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Stdout(out) => out.write_all(bytes),
            Self::Plain(out) => out.write_all(bytes),
            Self::Gzip(out) => out.write_all(bytes),
        }
    }

    /// Flushes buffered data and the gzip trailer, and fsyncs the file.
    fn finish(self) -> io::Result<()> {
        let file = match self {
            Self::Stdout(mut out) => return out.flush(),
            Self::Plain(out) => out,
            Self::Gzip(out) => out.finish()?,
        };
        let file = file.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.sync_all()
    }
}

/// Creates the temporary file that will replace `file`. Its name is unique, so that concurrent
/// exports cannot mix their rows, and it is deleted if the export fails.
fn create_partial(file: &Path) -> io::Result<NamedTempFile> {
    let permissions = match file.symlink_metadata() {
        Ok(existing) if existing.is_file() => existing.permissions(),
        // The rename would replace the device, pipe or link instead of writing to it.
        Ok(_) => {
            return Err(io::Error::other(
                "not a regular file: export to `-` and redirect the output",
            ));
        }
        Err(_) => Permissions::from_mode(0o666),
    };
    tempfile::Builder::new()
        .prefix("holdfast-export-")
        .suffix(".partial")
        .permissions(permissions)
        .tempfile_in(file.parent().unwrap_or(Path::new(".")))
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use clap::Parser;

    use super::*;

    #[test]
    fn snapshot_export_conflicts_with_reverse() {
        #[derive(Parser)]
        struct TestCli {
            #[command(flatten)]
            _export: ExportArgs,
        }
        let parses = |argv: &[&str]| TestCli::try_parse_from(argv).is_ok();
        assert!(parses(&["export", "--one-moment", "--prefix", "a", "rows"]));
        assert!(!parses(&["export", "--one-moment", "--reverse", "rows"]));
    }

    #[test]
    fn interrupted_snapshot_export_suggests_rerun() {
        let error = snapshot_export_error(Error::Unavailable("connection closed".to_owned()));
        assert_eq!(error.kind(), ExitKind::Unavailable);
        assert!(error.to_string().contains("rerun the command"), "{error}");
    }

    #[test]
    fn failed_final_flush_is_an_error() {
        for gzip in [true, false] {
            let mut out = ExportWriter::create(Path::new("/dev/full"), gzip).unwrap();
            out.write(b"a row").unwrap();
            assert!(out.finish().is_err(), "gzip: {gzip}");
        }
    }

    #[test]
    fn gzip_output_round_trips() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut out = ExportWriter::create(file.path(), true).unwrap();
        out.write(b"a row").unwrap();
        out.finish().unwrap();
        let mut text = String::new();
        let mut decoder = flate2::read::GzDecoder::new(File::open(file.path()).unwrap());
        decoder.read_to_string(&mut text).unwrap();
        assert_eq!(text, "a row");
    }
}
